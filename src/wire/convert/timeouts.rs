//! Has the registry derive the timeouts that a pool's settings leave unset, and turns conflicts between timeouts into
//! validation errors.
//!
//! The rules are in [`PoolSpec::derive_timeouts`].

use remuda_registry::Millis;
use remuda_registry::plan::{PlanStep, Probe, StepKind};
use remuda_registry::pool::{DerivedSteps, DerivedTimeouts, PoolSpec, TimeoutConflict, bounds};

use super::{Violations, duration};
use crate::v1;

/// Fills in the timeouts in a pool's new settings (`spec`) that the client's request (`given`) left unset, deriving
/// them from the other settings. Timeouts that contradict each other are recorded in `violations`.
///
/// Earlier releases accepted some contradictions. A pool that has one in its `current` settings may keep it, so that
/// its other settings can still be changed.
pub(super) fn derive_unset_timeouts(
    violations: &mut Violations,
    given: &v1::PoolSpec,
    current: Option<&PoolSpec>,
    spec: &mut PoolSpec,
) {
    replace_exported_default_periods(given, spec);
    let unset = unset_timeouts(given, spec);
    let conflicts = spec.derive_timeouts(unset);
    if conflicts.is_empty() {
        return;
    }

    if let Some(current) = current.filter(|current| sets_same_timeouts(spec, current, unset)) {
        spec.plan.steps.clone_from(&current.plan.steps);
        spec.plan.check_timeout = current.plan.check_timeout;
        return;
    }
    for conflict in conflicts {
        report_conflict(violations, spec, conflict);
        if let TimeoutConflict::Run(sufficient) = conflict {
            // Keep the registry's validation from reporting the same problem again under another field.
            spec.cleaning.timeout = sufficient;
        }
    }
}

/// Clears the timeouts in `settings` that only repeat a default, or a value that was derived automatically for the
/// pool's `current` settings. An update then derives them again instead of treating them as explicit.
pub(super) fn clear_derived_timeouts(current: &PoolSpec, settings: &mut v1::PoolSpec) {
    let derived = current.derived_timeouts();
    let default = PoolSpec::default();
    let clear = |setting: &mut Option<prost_types::Duration>, is_derived: bool, value: Millis| {
        setting.take_if(|setting| is_derived && *setting == duration(value));
    };

    if let Some(lease) = &mut settings.lease {
        clear(&mut lease.stop_grace, derived.stop_grace, current.cleaning.stop_grace);
        clear(&mut lease.ttl, true, default.lease.ttl);
    }
    if let Some(health) = &mut settings.health {
        clear(&mut health.check_timeout, derived.check, current.plan.check_timeout);
    }
    if let Some(maintenance) = &mut settings.maintenance {
        clear(&mut maintenance.retry_after, true, default.maintenance.retry_after);
        clear(&mut maintenance.retry_after_max, true, default.maintenance.retry_after_max);
    }

    let Some(cleaning) = &mut settings.cleaning else { return };
    clear(&mut cleaning.timeout, derived.run, current.cleaning.timeout);
    clear(&mut cleaning.queue_max, derived.queue, current.cleaning.queue_max);
    clear(&mut cleaning.backoff, true, default.cleaning.backoff);
    clear(&mut cleaning.backoff_max, true, default.cleaning.backoff_max);
    for (step, stored) in cleaning.steps.iter_mut().zip(&current.plan.steps) {
        clear(&mut step.timeout, derived.steps == DerivedSteps::Stop && stored.kind == StepKind::Stop, stored.timeout);
    }
}

/// Returns `true` if two lists of cleaning steps are equal, ignoring timeouts that are computed automatically.
/// `derived` says which kinds of step have such a timeout.
pub(super) fn are_same_steps(left: &[PlanStep], right: &[PlanStep], derived: DerivedSteps) -> bool {
    let without_derived_timeout = |step: &PlanStep| {
        let is_derived = match derived {
            DerivedSteps::BuiltIn => !matches!(step.kind, StepKind::Hook | StepKind::Reset | StepKind::Root),
            DerivedSteps::Stop => step.kind == StepKind::Stop,
            DerivedSteps::None => false,
        };
        PlanStep { timeout: if is_derived { Millis(0) } else { step.timeout }, ..step.clone() }
    };
    left.iter().map(without_derived_timeout).eq(right.iter().map(without_derived_timeout))
}

fn unset_timeouts(given: &v1::PoolSpec, spec: &PoolSpec) -> DerivedTimeouts {
    let no_settings = v1::CleaningSettings::default();
    let cleaning = given.cleaning.as_ref().unwrap_or(&no_settings);

    let mut stop_steps = cleaning.steps.iter().filter(|step| step.kind() == v1::step::Kind::Stop);
    // Responses list the default steps, so many files and requests contain a copy of them.
    let steps = if cleaning.steps.is_empty() || spec.has_default_step_timeouts() {
        DerivedSteps::BuiltIn
    } else if stop_steps.all(|step| step.timeout.is_none()) {
        DerivedSteps::Stop
    } else {
        DerivedSteps::None
    };

    DerivedTimeouts {
        stop_grace: given.lease.and_then(|lease| lease.stop_grace).is_none(),
        steps,
        check: given.health.as_ref().and_then(|health| health.check_timeout).is_none(),
        run: cleaning.timeout.is_none(),
        queue: cleaning.queue_max.is_none(),
    }
}

/// Updates the health probes in `spec` from the old default `period` to the current one, if the client's settings
/// (`given`) look like an export from a release before 0.4.0. Such an export is recognized by two signs: it spells out
/// all defaults, and its `check_timeout` is too short for the old period to elapse.
fn replace_exported_default_periods(given: &v1::PoolSpec, spec: &mut PoolSpec) {
    let Some(health) = given.health.as_ref().filter(|health| health.check_timeout.is_some()) else { return };
    let is_complete = given.ready_max_age.is_some() && health.probes.iter().all(|probe| probe.initial_delay.is_some());

    if is_complete && spec.plan.check_timeout <= Probe::LEGACY_DEFAULT_PERIOD && !spec.plan.has_time_for_probes() {
        for probe in spec.plan.probes.iter_mut().filter(|probe| probe.period == Probe::LEGACY_DEFAULT_PERIOD) {
            probe.period = Probe::DEFAULT_PERIOD;
        }
    }
}

/// Returns `true` if a pool's new settings (`spec`) have the same cleaning steps, health probes and cleaning timeouts
/// as its `current` ones. Step and health check timeouts that the request left out, as listed in `unset`, are ignored.
fn sets_same_timeouts(spec: &PoolSpec, current: &PoolSpec, unset: DerivedTimeouts) -> bool {
    spec.cleaning.stop_grace == current.cleaning.stop_grace
        && spec.cleaning.timeout == current.cleaning.timeout
        && (unset.check || spec.plan.check_timeout == current.plan.check_timeout)
        && spec.plan.probes == current.plan.probes
        && are_same_steps(&spec.plan.steps, &current.plan.steps, unset.steps)
}

fn report_conflict(violations: &mut Violations, spec: &PoolSpec, conflict: TimeoutConflict) {
    let seconds = |time: Millis| format!("{:?}", std::time::Duration::from_millis(time.0));
    let remedy = |sufficient: Millis| format!("set it to {}s, or leave it unset", sufficient.0.div_ceil(1_000));
    let grace = seconds(spec.cleaning.stop_grace);

    match conflict {
        TimeoutConflict::StopStep(sufficient) => violations.add(
            "cleaning.steps",
            format!("the timeout of a `stop` step must exceed lease.stop_grace ({grace}); {}", remedy(sufficient)),
        ),
        TimeoutConflict::Check(sufficient) => violations.add(
            "health.check_timeout",
            format!("is too short for the delays, periods and timeouts of health.probes; {}", remedy(sufficient)),
        ),
        TimeoutConflict::Run(sufficient) if sufficient > bounds::CLEANING_DEADLINE_MAX => violations.add(
            "cleaning.timeout",
            format!(
                "can be at most {}, but the steps and the health check can take {}; lower their timeouts or retries",
                seconds(bounds::CLEANING_DEADLINE_MAX),
                seconds(sufficient)
            ),
        ),
        TimeoutConflict::Run(sufficient) => violations.add(
            "cleaning.timeout",
            format!(
                "is too short for lease.stop_grace ({grace}), the steps and the health check; {}",
                remedy(sufficient)
            ),
        ),
    }
}
