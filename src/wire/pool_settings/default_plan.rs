//! Builds the default list of cleaning steps for a pool that does not define its own, from the pool's `hooks`, `reset`
//! and `baseline` settings.
//!
//! These settings let a pool's owner add a hook without listing every step. Each one has a fixed position in the
//! default plan, shown below. To display these settings with their defaults filled in, this module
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
use remuda_registry::pool::{DerivedSteps, PoolSpec};

use super::{given, timeouts};
use crate::convert::{Violations, duration, plan, root, step_parameters};
use crate::v1;
use crate::v1::step::Kind;

/// Builds the default list of cleaning steps, adding the steps for the `hooks`, `reset` and `baseline` settings in
/// `settings`. The built-in steps get their final timeouts later, from [`timeouts`].
pub(crate) fn build_default_cleaning_steps(
    violations: &mut Violations,
    settings: &v1::CleaningSettings,
    root: Option<&v1::RootSettings>,
) -> Vec<PlanStep> {
    let mut steps = CleaningPlan::default().steps;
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
        let timeout = Some(root_step_timeout(root));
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

/// Returns the default timeout of the cleaning step `root`. That step waits until the template of jobs' root file
/// systems is built, and then tests it by creating one.
pub(crate) fn root_step_timeout(root: &v1::RootSettings) -> prost_types::Duration {
    duration(root::template_build_timeout(root).plus(Millis::secs(5)))
}

/// Reconstructs the `hooks`, `reset` and `baseline` settings from which this pool's cleaning steps were generated.
/// Returns `None` if the pool has a custom list of steps.
pub(crate) fn default_plan_settings_to_proto(spec: &PoolSpec) -> Option<v1::CleaningSettings> {
    let settings = recover_settings(spec)?;

    let was_requested = given::stored(spec).is_some_and(|given| {
        let cleaning = given.cleaning.unwrap_or_default();
        cleaning.steps.is_empty() || cleaning.hooks.is_some() || cleaning.reset.is_some() || cleaning.baseline.is_some()
    });
    let is_default_plan =
        was_requested || spec.has_default_step_timeouts() || spec.derived_timeouts().steps == DerivedSteps::BuiltIn;
    is_default_plan.then_some(settings)
}

/// Returns the `hooks`, `reset` and `baseline` settings that generate this pool's steps, apart from the timeouts of the
/// built-in ones. Returns `None` if there are no such settings.
fn recover_settings(spec: &PoolSpec) -> Option<v1::CleaningSettings> {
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
    let mut made = build_default_cleaning_steps(&mut Violations::default(), &settings, root.as_ref());
    root::set_root_step_parameters(&mut Violations::default(), &mut made, spec.plan.root().cloned());

    matches_default_steps(&spec.plan.steps, &made).then_some(settings)
}

/// Returns `true` if `steps` are the `default` ones. Ignores the timeouts of the built-in steps. Also ignores the
/// `temp` step that follows a reset in a pool with `cleaning.folders`.
pub(crate) fn matches_default_steps(steps: &[PlanStep], default: &[PlanStep]) -> bool {
    let mut steps = steps.to_vec();
    steps.dedup_by(|step, previous| previous.kind == StepKind::Reset && step.kind == StepKind::Temp);
    timeouts::are_same_steps(&steps, default, DerivedSteps::BuiltIn)
}

/// If `settings` lists the steps of the pool's `current` default plan, replaces them with the `hooks`, `reset` and
/// `baseline` settings that generate them.
pub(crate) fn replace_steps_with_settings(current: &PoolSpec, settings: &mut v1::PoolSpec) {
    let Some(cleaning) = settings.cleaning.as_mut().filter(|cleaning| !cleaning.steps.is_empty()) else { return };
    let Some(recovered) = recover_settings(current) else { return };

    cleaning.steps.clear();
    (cleaning.hooks, cleaning.reset, cleaning.baseline) = (recovered.hooks, recovered.reset, recovered.baseline);
}
