//! Builds the default list of cleaning steps for a pool that does not define its own, from the pool's `hooks`, `reset`
//! and `baseline` settings.
//!
//! These settings let a pool's owner add a hook without listing every step. Each one has a fixed position in the
//! default plan, shown below. The registry stores only the resulting steps. To display the settings, this module
//! recovers them from the steps and checks that they rebuild the same plan.
//!
//! ```text
//!   stop, strays, [pre-clean], mounts, {files, temp | reset}, ipc, sockets, [clean], baseline, [post-clean]
//! ```
//!
//! # Invariants
//! * The settings shown for a pool produce exactly the steps that are shown with them.

use remuda_registry::Millis;
use remuda_registry::plan::{CleaningPlan, PlanStep, StepKind};
use remuda_registry::pool::PoolSpec;

use super::{Violations, duration, plan, root, step_parameters};
use crate::v1;
use crate::v1::step::Kind;

/// Builds the default list of cleaning steps, adding the steps for the `hooks`, `reset` and `baseline` settings in
/// `settings`. If `timeout` is under a minute, the timeouts of the built-in steps shrink in proportion.
pub(super) fn build_default_cleaning_steps(
    violations: &mut Violations,
    settings: &v1::CleaningSettings,
    root: Option<&v1::RootSettings>,
    timeout: Millis,
) -> Vec<PlanStep> {
    let minute = Millis::mins(1).0;
    let mut steps = CleaningPlan::default().steps;
    for step in &mut steps {
        step.timeout = Millis((step.timeout.0 * timeout.0.min(minute) / minute).max(1));
    }
    let position_of = |steps: &[PlanStep], kind: &StepKind| steps.iter().position(|step| step.kind == *kind);
    if let Some(reset) = &settings.reset {
        let step = v1::Step {
            name: "reset".into(),
            kind: Kind::Reset.into(),
            timeout: reset.timeout,
            retries: reset.retries,
            command: reset.command.clone(),
            webhook: reset.webhook.clone(),
            ..Default::default()
        };
        let at = position_of(&steps, &StepKind::Files).unwrap_or(steps.len());
        steps.retain(|step| !matches!(step.kind, StepKind::Files | StepKind::Temp));
        steps.splice(at..at, plan::step_from_proto(violations, "cleaning.reset", &step));
    }
    if let (Some(rules), Some(at)) = (&settings.baseline, position_of(&steps, &StepKind::Baseline)) {
        let step = v1::Step { baseline: Some(rules.clone()), ..Default::default() };
        let condition = steps[at].post_condition.clone();
        let (_, parameters) =
            step_parameters::parameters_from_proto(violations, "cleaning", &step, &StepKind::Baseline, condition);
        steps[at].parameters = parameters;
    }
    if let Some(root) = root {
        let timeout = Some(duration(Millis(root::template_build_timeout(root).0 + Millis::secs(5).0)));
        let step = v1::Step { name: "root".into(), kind: Kind::Root.into(), timeout, ..Default::default() };
        let at = position_of(&steps, &StepKind::Baseline).unwrap_or(steps.len());
        steps.splice(at..at, plan::step_from_proto(violations, "root", &step));
    }
    let hooks = settings.hooks.clone().unwrap_or_default();
    let hooks = [
        ("pre_clean", hooks.pre_clean, Some(StepKind::Mounts)),
        ("clean", hooks.clean, Some(StepKind::Baseline)),
        ("post_clean", hooks.post_clean, None),
    ];
    for (field, hook, before) in hooks {
        let Some(hook) = hook else { continue };
        let name = field.replace('_', "-");
        let kind = Kind::Hook.into();
        let v1::CleaningHook { command, timeout, retries } = hook;
        let step = v1::Step { name, kind, timeout, retries, command, ..Default::default() };
        let at = before.and_then(|kind| position_of(&steps, &kind)).unwrap_or(steps.len());
        steps.splice(at..at, plan::step_from_proto(violations, &format!("cleaning.hooks.{field}"), &step));
    }
    steps
}

/// Returns the default timeout of a cleaning run: the steps' total time budget plus 15 seconds, and at least one
/// minute. Ten of the extra seconds are for the health check.
pub(super) fn default_run_timeout(plan: &CleaningPlan) -> Millis {
    Millis(plan.budget().0.saturating_add(Millis::secs(15).0)).max(Millis::mins(1))
}

/// Reconstructs the `hooks`, `reset` and `baseline` settings from which this pool's cleaning steps were generated.
/// Returns `None` if the pool has a custom list of steps.
pub(super) fn default_plan_settings_to_proto(spec: &PoolSpec) -> Option<v1::CleaningSettings> {
    let steps = plan::steps_to_proto(&spec.plan.steps);
    let find_step =
        |name: &str, kind: Kind| steps.iter().find(|step| step.name == name && step.kind() == kind).cloned();
    let hook = |name: &str| {
        let step = find_step(name, Kind::Hook)?;
        Some(v1::CleaningHook { command: step.command, timeout: step.timeout, retries: step.retries })
    };
    let hooks =
        v1::CleaningHooks { pre_clean: hook("pre-clean"), clean: hook("clean"), post_clean: hook("post-clean") };
    let reset = find_step("reset", Kind::Reset).map(|step| v1::CleaningReset {
        command: step.command,
        webhook: step.webhook,
        timeout: step.timeout,
        retries: step.retries,
    });
    let settings = v1::CleaningSettings {
        hooks: Some(hooks).filter(|hooks| *hooks != v1::CleaningHooks::default()),
        reset,
        baseline: find_step("baseline", Kind::Baseline).and_then(|step| step.baseline),
        ..Default::default()
    };
    let root = root::root_settings_to_proto(&spec.plan);
    let mut made =
        build_default_cleaning_steps(&mut Violations::default(), &settings, root.as_ref(), spec.cleaning.timeout);
    root::set_root_step_parameters(&mut Violations::default(), &mut made, spec.plan.root().cloned());
    (made == spec.plan.steps).then_some(settings)
}

/// Clears the values in `settings` that were derived from other settings, so that they are derived again after an
/// update. `replaces_steps` is `true` if the update replaces the list of steps.
pub(super) fn clear_derived_settings(spec: &PoolSpec, settings: &mut v1::PoolSpec, replaces_steps: bool) {
    let (Some(cleaning), Some(health)) = (&mut settings.cleaning, &mut settings.health) else { return };
    let uses_default_plan = default_plan_settings_to_proto(spec).is_some();
    if uses_default_plan && spec.cleaning.timeout == default_run_timeout(&spec.plan) {
        cleaning.timeout = None;
    }
    if replaces_steps {
        (cleaning.hooks, cleaning.reset, cleaning.baseline) = (None, None, None);
    } else if uses_default_plan {
        cleaning.steps.clear();
    }
    if spec.plan.check_timeout == spec.plan.default_check_timeout(spec.cleaning.timeout) {
        health.check_timeout = None;
    }
}
