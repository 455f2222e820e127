//! Settings that stand in for steps: hooks, a reset and rules of comparison have places of their own in the default plan.
//!
//! A pool's owner who wants one hook names it, and does not restate the plan. The registry keeps only the steps that come of
//! it; on the way out the settings are found in them again, which is sure because it is tried.
//!
//! ```text
//!   stop, strays, [pre-clean], mounts, {files, temp | reset}, ipc, sockets, [clean], baseline, [post-clean]
//! ```
//!
//! Invariants
//! * What is shown as these settings makes the very steps that are shown beside it.
//!
//! Never here: how a step is carried out.

use remuda_registry::Millis;
use remuda_registry::plan::{CleaningPlan, PlanStep, StepKind};
use remuda_registry::pool::PoolSpec;

use super::{Violations, duration, plan, root, step_parameters};
use crate::v1;
use crate::v1::step::Kind;

/// The steps of the default plan with what these settings say; its own timeouts shrink where `timeout` is below a minute.
pub(super) fn steps_in(
    found: &mut Violations,
    given: &v1::CleaningSettings,
    root: Option<&v1::RootSettings>,
    timeout: Millis,
) -> Vec<PlanStep> {
    let minute = Millis::mins(1).0;
    let mut steps = CleaningPlan::default().steps;
    for step in &mut steps {
        step.timeout = Millis((step.timeout.0 * timeout.0.min(minute) / minute).max(1));
    }
    let place = |steps: &[PlanStep], kind: &StepKind| steps.iter().position(|step| step.kind == *kind);
    if let Some(reset) = &given.reset {
        let step = v1::Step {
            name: "reset".into(),
            kind: Kind::Reset.into(),
            timeout: reset.timeout,
            retries: reset.retries,
            command: reset.command.clone(),
            webhook: reset.webhook.clone(),
            ..Default::default()
        };
        let at = place(&steps, &StepKind::Files).unwrap_or(steps.len());
        steps.retain(|step| !matches!(step.kind, StepKind::Files | StepKind::Temp));
        steps.splice(at..at, plan::step_in(found, "cleaning.reset", &step));
    }
    if let (Some(rules), Some(at)) = (&given.baseline, place(&steps, &StepKind::Baseline)) {
        let step = v1::Step { baseline: Some(rules.clone()), ..Default::default() };
        let condition = steps[at].post_condition.clone();
        let (_, parameters) = step_parameters::parameters_in(found, "cleaning", &step, &StepKind::Baseline, condition);
        steps[at].parameters = parameters;
    }
    if let Some(root) = root {
        let timeout = Some(duration(Millis(root::timeout(root).0 + Millis::secs(5).0)));
        let step = v1::Step { name: "root".into(), kind: Kind::Root.into(), timeout, ..Default::default() };
        let at = place(&steps, &StepKind::Baseline).unwrap_or(steps.len());
        steps.splice(at..at, plan::step_in(found, "root", &step));
    }
    let hooks = given.hooks.clone().unwrap_or_default();
    let hooks = [
        ("pre_clean", hooks.pre_clean, Some(StepKind::Mounts)),
        ("clean", hooks.clean, Some(StepKind::Baseline)),
        ("post_clean", hooks.post_clean, None),
    ];
    for (field, hook, before) in hooks {
        let Some(hook) = hook else { continue };
        let (name, kind) = (field.replace('_', "-"), Kind::Hook.into());
        let v1::CleaningHook { command, timeout, retries } = hook;
        let step = v1::Step { name, kind, timeout, retries, command, ..Default::default() };
        let at = before.and_then(|kind| place(&steps, &kind)).unwrap_or(steps.len());
        steps.splice(at..at, plan::step_in(found, &format!("cleaning.hooks.{field}"), &step));
    }
    steps
}

/// The time for a run where none is named: what the steps may take and 15 s, of which the check gets ten.
pub(super) fn timeout(plan: &CleaningPlan) -> Millis {
    Millis(plan.budget().0.saturating_add(Millis::secs(15).0)).max(Millis::mins(1))
}

/// The settings by which the default plan has become this pool's: `None` where its steps are its own.
pub(super) fn settings_out(spec: &PoolSpec) -> Option<v1::CleaningSettings> {
    let steps = plan::steps_out(&spec.plan.steps);
    let named = |name: &str, kind: Kind| steps.iter().find(|step| step.name == name && step.kind() == kind).cloned();
    let hook = |name: &str| {
        let step = named(name, Kind::Hook)?;
        Some(v1::CleaningHook { command: step.command, timeout: step.timeout, retries: step.retries })
    };
    let hooks =
        v1::CleaningHooks { pre_clean: hook("pre-clean"), clean: hook("clean"), post_clean: hook("post-clean") };
    let reset = named("reset", Kind::Reset).map(|step| v1::CleaningReset {
        command: step.command,
        webhook: step.webhook,
        timeout: step.timeout,
        retries: step.retries,
    });
    let settings = v1::CleaningSettings {
        hooks: Some(hooks).filter(|hooks| *hooks != v1::CleaningHooks::default()),
        reset,
        baseline: named("baseline", Kind::Baseline).and_then(|step| step.baseline),
        ..Default::default()
    };
    let root = root::settings_out(&spec.plan);
    let mut made = steps_in(&mut Violations::default(), &settings, root.as_ref(), spec.cleaning.timeout);
    root::place(&mut Violations::default(), &mut made, spec.plan.root().cloned());
    (made == spec.plan.steps).then_some(settings)
}

/// Takes what follows from other settings out of a pool's, so that it follows from them anew once some of these have
/// changed. `steps`: the steps are among what is about to change.
pub(super) fn unwrite(spec: &PoolSpec, shown: &mut v1::PoolSpec, steps: bool) {
    let (Some(cleaning), Some(health)) = (&mut shown.cleaning, &mut shown.health) else { return };
    let follows = settings_out(spec).is_some();
    if follows && spec.cleaning.timeout == timeout(&spec.plan) {
        cleaning.timeout = None;
    }
    if steps {
        (cleaning.hooks, cleaning.reset, cleaning.baseline) = (None, None, None);
    } else if follows {
        cleaning.steps.clear();
    }
    if spec.plan.check_timeout == spec.plan.default_check_timeout(spec.cleaning.timeout) {
        health.check_timeout = None;
    }
}
