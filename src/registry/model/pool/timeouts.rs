//! Derives the timeouts that a pool's owner left unset from those that were set, and finds contradictions.
//!
//! The timeouts of a return are nested, and an outer one must not expire before those inside it:
//!
//! ```text
//!   cleaning.queue_max ── cleaning.timeout ─┬─ stop step ── lease.stop_grace
//!                                           ├─ other built-in steps, hooks, reset, root
//!                                           └─ health.check_timeout ── delays, periods and timeouts of the probes
//! ```
//!
//! An unset outer timeout grows to fit its contents. Inside a timeout that was set, the unset ones shrink. A pool
//! that was saved below feature level 7 does not record what was set, so there a value counts as unset if deriving it
//! again gives the same result.
//!
//! # Invariants
//!
//! * Raising the feature level to [`SETTINGS_LEVEL`](crate::limits::SETTINGS_LEVEL) applies these rules to stored
//!   pools. Once that level is released, changing them needs a higher one.

mod completion;
mod warnings;

use super::{PoolSpec, bounds};
use crate::model::plan::{CleaningPlan, PlanStep, Probe, ProbeAction, StepKind};
use crate::time::Millis;

/// The lowest value that `cleaning.timeout` gets if the pool does not set it. If the pool sets a lower value, the
/// timeouts of the built-in cleaning steps shrink in proportion.
const DEFAULT_RUN_TIMEOUT: Millis = Millis::mins(1);
/// The lowest value that `health.check_timeout` gets if the pool does not set it, unless `cleaning.timeout` leaves less
/// time than this.
const DEFAULT_CHECK_TIMEOUT: Millis = Millis::secs(10);
/// The default time between SIGTERM and SIGKILL when a job is stopped. The default timeout of the `stop` cleaning step
/// allows for it.
const DEFAULT_STOP_GRACE: Millis = Millis::secs(5);
/// The default timeout of a `stop` step in a custom plan.
const CUSTOM_STOP_TIMEOUT: Millis = Millis::secs(10);
/// The time that a cleaning run needs after its health checks, to scan the host for leftovers and send its report.
const REPORT_TIME: Millis = Millis::secs(5);
/// The time that a health check needs after its probes, to take measurements such as the host's free disk space.
const MEASURE_TIME: Millis = Millis::secs(1);
/// The time that each try of a probe or cleaning step needs in addition to its timeout, to start a command and kill
/// what it leaves behind.
const TRY_OVERHEAD: Millis = Millis(250);

/// The timeouts of a pool that its owner did not set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DerivedTimeouts {
    /// Whether `lease.stop_grace` is unset.
    pub stop_grace: bool,
    /// The steps whose timeouts are unset.
    pub steps: DerivedSteps,
    /// Whether `health.check_timeout` is unset.
    pub check: bool,
    /// Whether `cleaning.timeout` is unset.
    pub run: bool,
    /// Whether `cleaning.queue_max` is unset.
    pub queue: bool,
}

/// The cleaning steps whose timeouts are computed from other settings, because the pool does not set them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DerivedSteps {
    /// The built-in steps of the default plan.
    BuiltIn,
    /// The `stop` steps of a custom plan.
    Stop,
    /// No step's timeout is computed from other settings.
    None,
}

/// A pool timeout that is too short for the work that must finish within it. Each variant holds a value that would be
/// long enough.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeoutConflict {
    /// A `stop` step would time out before `lease.stop_grace` has passed.
    StopStep(Millis),
    /// `health.check_timeout` would cut a probe short.
    Check(Millis),
    /// `cleaning.timeout` is too short for the cleaning steps and the health checks together.
    Run(Millis),
}

impl PoolSpec {
    /// Computes the timeouts that `derived` marks as unset from the pool's other settings. Returns a conflict for each
    /// timeout that is still too short.
    pub fn derive_timeouts(&mut self, derived: DerivedTimeouts) -> Vec<TimeoutConflict> {
        let mut conflicts = Vec::new();

        // First give everything as much time as it can use.
        self.derive_step_timeouts(derived);
        if derived.check {
            self.plan.check_timeout = self.plan.time_for_all_tries().max(DEFAULT_CHECK_TIMEOUT);
        }
        let sufficient = self.plan.sufficient_run_timeout();

        let fits = if derived.run {
            self.cleaning.timeout = sufficient.min(bounds::CLEANING_DEADLINE_MAX);
            sufficient <= bounds::CLEANING_DEADLINE_MAX
        } else {
            self.shrink_to_run_timeout(derived)
        };
        if !fits {
            conflicts.push(TimeoutConflict::Run(sufficient));
        }
        if derived.queue {
            self.cleaning.queue_max = self.default_queue_max();
        }

        let grace = self.cleaning.stop_grace;
        if grace > Millis(0) && self.plan.stop_steps().any(|step| step.timeout <= grace) {
            conflicts.push(TimeoutConflict::StopStep(custom_stop_timeout(grace)));
        }
        if !derived.check && self.plan.check_timeout < self.plan.shortest_check_timeout() {
            conflicts.push(TimeoutConflict::Check(self.plan.time_for_all_tries()));
        }
        conflicts
    }

    /// Returns which of the pool's timeouts count as unset, because computing them from the other settings gives their
    /// current values. These timeouts are recomputed when the other settings change.
    pub fn derived_timeouts(&self) -> DerivedTimeouts {
        let queue = self.cleaning.queue_max == self.default_queue_max();
        let all_set = DerivedTimeouts { stop_grace: false, steps: DerivedSteps::None, check: false, run: false, queue };

        // The timeouts depend on each other, so try every combination, starting with those that derive the most.
        let mut candidates = Vec::new();
        for steps in [DerivedSteps::BuiltIn, DerivedSteps::Stop, DerivedSteps::None] {
            for (run, check) in [(true, true), (true, false), (false, true), (false, false)] {
                let candidate = |stop_grace| DerivedTimeouts { stop_grace, steps, check, run, queue };
                candidates.extend([true, false].map(candidate));
            }
        }
        if !self.plan.has_built_in_steps() {
            candidates.retain(|candidate| candidate.steps != DerivedSteps::BuiltIn);
        }

        let gives_same_values = |candidate: &DerivedTimeouts| {
            let mut again = self.clone();
            again.derive_timeouts(*candidate);
            again == *self
        };
        candidates.into_iter().find(gives_same_values).unwrap_or(all_set)
    }

    /// Returns `true` if the cleaning plan has the built-in steps with their default timeouts, not adjusted for the
    /// pool's `lease.stop_grace` setting. Releases before 0.4.0 stored and printed such plans.
    pub fn has_default_step_timeouts(&self) -> bool {
        let mut default = self.plan.clone();
        default.scale_built_in_steps(self.cleaning.timeout, None);
        self.plan.has_built_in_steps() && default == self.plan
    }

    /// Returns a copy of these pool settings in which the fixed default timeouts of releases before 0.4.0 are
    /// recomputed from the other settings. Keeps the old timeouts if the new ones would exceed an explicit
    /// `cleaning.timeout`.
    #[must_use]
    pub fn with_upgraded_timeouts(&self) -> Self {
        let plan = &self.plan;
        let run_timeout = self.cleaning.timeout;
        let steps = if self.has_default_step_timeouts() {
            DerivedSteps::BuiltIn
        } else if self.derived_timeouts().steps == DerivedSteps::BuiltIn {
            // An upgraded replica has already written these settings.
            return self.clone();
        } else if plan.stop_steps().all(|step| step.timeout == CUSTOM_STOP_TIMEOUT) {
            DerivedSteps::Stop
        } else {
            DerivedSteps::None
        };
        let legacy_run_timeout = match steps {
            DerivedSteps::BuiltIn => plan.budget().plus(DEFAULT_CHECK_TIMEOUT).plus(REPORT_TIME),
            DerivedSteps::Stop | DerivedSteps::None => DEFAULT_RUN_TIMEOUT,
        };
        let derived = DerivedTimeouts {
            stop_grace: self.cleaning.stop_grace == DEFAULT_STOP_GRACE,
            steps,
            check: plan.check_timeout == plan.default_check_timeout(run_timeout),
            run: run_timeout == legacy_run_timeout.max(DEFAULT_RUN_TIMEOUT),
            queue: self.cleaning.queue_max == Self::default().cleaning.queue_max,
        };

        let mut with_periods = self.clone();
        for probe in &mut with_periods.plan.probes {
            if probe.period == Probe::LEGACY_DEFAULT_PERIOD {
                probe.period = Probe::DEFAULT_PERIOD;
            }
        }

        let mut upgraded = with_periods.clone();
        let conflicts = upgraded.derive_timeouts(derived);
        let fits = !conflicts.iter().any(|conflict| matches!(conflict, TimeoutConflict::Run(_)));
        if fits && upgraded.violations().is_empty() { upgraded } else { with_periods }
    }

    /// Returns a copy of these settings in which the unset timeouts ignore the grace period and the probes, as they did
    /// before release 0.4.0. They may fit into `cleaning.timeout` where derived timeouts do not.
    #[must_use]
    pub fn with_fixed_timeouts(&self, unset: DerivedTimeouts) -> Self {
        let mut spec = self.clone();

        if unset.steps == DerivedSteps::BuiltIn {
            spec.plan.scale_built_in_steps(spec.cleaning.timeout, None);
        }
        if unset.run {
            let needed = sum([spec.plan.budget(), DEFAULT_CHECK_TIMEOUT, REPORT_TIME]);
            spec.cleaning.timeout = needed.max(DEFAULT_RUN_TIMEOUT);
        }
        if unset.check {
            spec.plan.check_timeout = spec.plan.default_check_timeout(spec.cleaning.timeout);
        }
        if unset.queue {
            spec.cleaning.queue_max = spec.default_queue_max();
        }
        spec
    }

    /// Returns the default `cleaning.queue_max`, which lets a cleaning run wait in the agent's queue for at least as
    /// long as one other run may take.
    fn default_queue_max(&self) -> Millis {
        self.cleaning.timeout.clamp(Self::default().cleaning.queue_max, bounds::CLEANING_DEADLINE_MAX)
    }

    /// Computes the grace period for stopping a job and the timeouts of the cleaning steps, where `derived` lists them
    /// as unset. The results may exceed the overall `cleaning.timeout`.
    fn derive_step_timeouts(&mut self, derived: DerivedTimeouts) {
        if derived.stop_grace {
            let shortest = self.plan.stop_steps().map(|step| step.timeout).min();
            let too_short =
                shortest.filter(|timeout| derived.steps == DerivedSteps::None && *timeout <= DEFAULT_STOP_GRACE);
            self.cleaning.stop_grace = too_short.map_or(DEFAULT_STOP_GRACE, |timeout| Millis(timeout.0 / 2));
        }

        let grace = self.cleaning.stop_grace;
        match derived.steps {
            DerivedSteps::BuiltIn => self.plan.scale_built_in_steps(DEFAULT_RUN_TIMEOUT, Some(grace)),
            DerivedSteps::Stop => {
                for step in self.plan.steps.iter_mut().filter(|step| step.kind == StepKind::Stop) {
                    step.timeout = custom_stop_timeout(grace);
                }
            }
            DerivedSteps::None => {}
        }
    }

    /// Shortens the timeouts that the pool left unset, so that a whole cleaning run fits into `cleaning.timeout`.
    /// Returns `false` if it still does not fit.
    fn shrink_to_run_timeout(&mut self, derived: DerivedTimeouts) -> bool {
        let run_timeout = self.cleaning.timeout;
        let shortest_check = match self.plan.shortest_check_timeout() {
            _ if !derived.check => self.plan.check_timeout,
            Millis(0) => Millis(1),
            shortest => shortest.plus(TRY_OVERHEAD),
        };

        if derived.steps == DerivedSteps::BuiltIn {
            let scale = run_timeout.min(DEFAULT_RUN_TIMEOUT);
            self.plan.scale_built_in_steps(scale, None);
            if derived.stop_grace && self.plan.stop_steps().any(|step| step.timeout <= DEFAULT_STOP_GRACE) {
                self.cleaning.stop_grace = scaled(DEFAULT_STOP_GRACE, scale);
            }

            // The built-in steps give up at most half of their time, because ordinary cleanings would fail with less.
            let usual_check = if derived.check { self.plan.default_check_timeout(run_timeout) } else { Millis(0) };
            for tenths in (5..=10).rev() {
                self.plan.scale_built_in_steps(Millis(scale.0 * tenths / 10), Some(self.cleaning.stop_grace));
                if self.plan.budget().plus(shortest_check.max(usual_check)) < run_timeout {
                    break;
                }
            }
        }

        if derived.check {
            let spare = Millis(run_timeout.0.saturating_sub(self.plan.budget().plus(REPORT_TIME).0));
            let minimum = self.plan.default_check_timeout(run_timeout).max(shortest_check);
            self.plan.check_timeout = self.plan.check_timeout.min(spare).max(minimum);
        }
        self.plan.budget().plus(self.plan.check_timeout) < run_timeout
    }
}

impl CleaningPlan {
    /// Returns `true` if `check_timeout` is long enough for the delays, periods and timeouts that are configured for
    /// the health probes.
    pub fn has_time_for_probes(&self) -> bool {
        self.shortest_check_timeout() <= self.check_timeout
    }

    fn stop_steps(&self) -> impl Iterator<Item = &PlanStep> {
        self.steps.iter().filter(|step| step.kind == StepKind::Stop)
    }

    /// Returns `true` if the plan has the default cleaning steps, ignoring any added `Hook`, `Reset` and `Root` steps.
    fn has_built_in_steps(&self) -> bool {
        let mut expected = Self::default().steps;
        if self.steps.iter().any(|step| step.kind == StepKind::Reset) {
            expected.retain(|step| !matches!(step.kind, StepKind::Files | StepKind::Temp));
        }

        let kinds = self.steps.iter().map(|step| &step.kind);
        let built_in = kinds.filter(|kind| !matches!(kind, StepKind::Hook | StepKind::Reset | StepKind::Root));
        built_in.eq(expected.iter().map(|step| &step.kind))
    }

    /// Scales the default timeouts of the built-in cleaning steps to fit a cleaning run that may take `run_timeout`.
    /// The `stop` step gets extra time if the job's `grace` period needs it.
    fn scale_built_in_steps(&mut self, run_timeout: Millis, grace: Option<Millis>) {
        let included_grace = scaled(DEFAULT_STOP_GRACE, run_timeout);
        let extra_grace = Millis(grace.map_or(0, |grace| grace.0.saturating_sub(included_grace.0)));

        for default in Self::default().steps {
            let extra = if default.kind == StepKind::Stop { extra_grace } else { Millis(0) };
            for step in self.steps.iter_mut().filter(|step| step.kind == default.kind) {
                step.timeout = scaled(default.timeout, run_timeout).plus(extra);
            }
        }
    }

    /// Returns a value for `cleaning.timeout` that lets every cleaning step and the health checks use their full
    /// timeouts.
    fn sufficient_run_timeout(&self) -> Millis {
        let retries = self.steps.iter().map(|step| times(TRY_OVERHEAD, step.retries));
        let check = self.check_timeout.max(DEFAULT_CHECK_TIMEOUT);
        sum([self.budget(), sum(retries), check, REPORT_TIME]).max(DEFAULT_RUN_TIMEOUT)
    }

    /// Returns the time that the health checks need if every probe is slow, rounded up to whole seconds. It assumes
    /// that each probe fails as often as allowed before it passes, and that every try uses its whole timeout.
    fn time_for_all_tries(&self) -> Millis {
        self.time_for_tries(|probe| probe.failure_threshold.saturating_sub(1).saturating_add(probe.success_threshold))
    }

    /// Returns the time that the health checks can take with this number of tries for each probe, in whole seconds.
    fn time_for_tries(&self, count_tries: impl Fn(&Probe) -> u32) -> Millis {
        let probes = self.probes.iter().map(|probe| {
            let tries = count_tries(probe);
            let pauses = times(probe.period, tries.saturating_sub(1));
            sum([probe.initial_delay, times(probe.timeout.plus(TRY_OVERHEAD), tries), pauses])
        });
        Millis(sum(probes).plus(MEASURE_TIME).0.div_ceil(1_000).saturating_mul(1_000))
    }

    /// Returns the shortest `check_timeout` that leaves room for the configured timing of all health probes.
    ///
    /// It covers the delays before the probes can pass. To these it adds the longest single try or the longest series
    /// of quick failures, whichever is longer. Periods and timeouts that have their default values are ignored.
    fn shortest_check_timeout(&self) -> Millis {
        let mut unavoidable = Millis(0);
        let mut longest = Millis(0);

        for probe in &self.probes {
            unavoidable = unavoidable.plus(probe.initial_delay);
            if probe.period > Probe::DEFAULT_PERIOD {
                unavoidable = unavoidable.plus(times(probe.period, probe.success_threshold.saturating_sub(1)));
                longest = longest.max(times(probe.period, probe.failure_threshold.saturating_sub(1)));
            }
            if probe.timeout != Probe::default_timeout(matches!(probe.action, ProbeAction::Exec { plugin: true, .. })) {
                longest = longest.max(probe.timeout);
            }
        }
        unavoidable.plus(longest)
    }
}

/// Returns the default timeout of a `stop` step in a custom plan with this `grace` period.
fn custom_stop_timeout(grace: Millis) -> Millis {
    CUSTOM_STOP_TIMEOUT.plus(Millis(grace.0.saturating_sub(DEFAULT_STOP_GRACE.0)))
}

/// Scales the default timeout `time` down by the ratio of `run_timeout` to the default `cleaning.timeout`. It is never
/// scaled up.
fn scaled(time: Millis, run_timeout: Millis) -> Millis {
    Millis((time.0 * run_timeout.min(DEFAULT_RUN_TIMEOUT).0 / DEFAULT_RUN_TIMEOUT.0).max(1))
}

fn times(time: Millis, count: u32) -> Millis {
    Millis(time.0.saturating_mul(count.into()))
}

fn sum(durations: impl IntoIterator<Item = Millis>) -> Millis {
    durations.into_iter().fold(Millis(0), Millis::plus)
}
