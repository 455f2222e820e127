//! Completes a pool's cleaning plan from feature level 7, so that it matches what the agent really executes.
//!
//! These rules refine the result of [`PoolSpec::derive_timeouts`], which cannot change because level 6 replays it.
//!
//! # Invariants
//!
//! * Valid settings stay valid, and no timeout that the pool's owner has set changes.

use super::{
    DEFAULT_CHECK_TIMEOUT, DEFAULT_RUN_TIMEOUT, DerivedSteps, DerivedTimeouts, MEASURE_TIME, REPORT_TIME, TRY_OVERHEAD,
    custom_stop_timeout, scaled, sum, times,
};
use crate::limits::PLAN_STEPS_MAX;
use crate::model::plan::{CleaningPlan, PlanStep, Probe, ProbeAction, StepKind};
use crate::model::pool::{PoolSpec, bounds};
use crate::time::Millis;

/// The number of tries after which agents give up on a probe that keeps flapping, unless its thresholds need more.
const FLAPPING_TRIES: u32 = 60;
/// The shortest timeout of an added `temp` step. With less time, it could fail even if the directories are empty.
const SHORTEST_TEMP_TIMEOUT: Millis = Millis(100);

impl PoolSpec {
    /// Adds a step that empties `cleaning.folders` if the plan lacks one, and gives the unused part of
    /// `cleaning.timeout` to the work that needs it.
    ///
    /// `may_grow` selects the steps whose timeouts are unset and whose work depends on how much a job leaves behind.
    pub fn complete_plan(&mut self, derived: DerivedTimeouts, may_grow: impl Fn(&PlanStep) -> bool) {
        let run_timeout = self.cleaning.timeout;
        if derived.run {
            self.cleaning.timeout = bounds::CLEANING_DEADLINE_MAX;
        }

        self.add_step_for_folders(derived.steps);
        if derived.steps != DerivedSteps::None {
            self.make_room_for_grace();
        }
        if derived.check {
            self.make_room_for_probes(derived.steps);
        }

        if derived.run {
            self.cleaning.timeout = self.plan.sufficient_run_timeout().max(run_timeout).min(self.cleaning.timeout);
        }
        if derived.queue {
            self.cleaning.queue_max = self.default_queue_max();
        }
        self.make_room_for_deletion(derived, may_grow);
    }

    /// Returns the part of `cleaning.timeout` that neither the steps, the health check nor the report can use.
    pub(super) fn spare_time(&self) -> Millis {
        let retries = sum(self.plan.steps.iter().map(|step| times(TRY_OVERHEAD, step.retries)));
        Millis(self.unassigned_time().0.saturating_sub(retries.plus(REPORT_TIME).0))
    }

    /// Returns the time that is available for essential work. This includes half of the time reserved for the report.
    fn available_time(&self) -> Millis {
        let unassigned = self.unassigned_time().0;
        Millis(unassigned - unassigned.min(REPORT_TIME.0).div_ceil(2))
    }

    fn unassigned_time(&self) -> Millis {
        Millis(self.cleaning.timeout.0.saturating_sub(self.plan.budget().plus(self.plan.check_timeout).0))
    }

    /// Shortens the steps of a default plan until the `needed` time is available. They give up at most half of their
    /// time, because ordinary cleanings would fail with less.
    fn shorten_built_in_steps(&mut self, steps: DerivedSteps, needed: Millis) {
        let scale = self.cleaning.timeout.min(DEFAULT_RUN_TIMEOUT);
        for tenths in (5..10).rev() {
            if steps != DerivedSteps::BuiltIn || self.available_time() >= needed {
                return;
            }

            let mut shorter = self.plan.clone();
            shorter.scale_built_in_steps(Millis(scale.0 * tenths / 10), Some(self.cleaning.stop_grace));
            if shorter.budget() < self.plan.budget() {
                self.plan = shorter;
            }
        }
    }

    fn add_step_for_folders(&mut self, derived: DerivedSteps) {
        if !self.plan.neglects_folders() || self.plan.steps.len() >= PLAN_STEPS_MAX {
            return;
        }

        let mut temp = default_temp_step();
        self.shorten_built_in_steps(derived, scaled(temp.timeout, self.cleaning.timeout).max(SHORTEST_TEMP_TIMEOUT));
        temp.timeout = temp.timeout.min(self.available_time());
        if temp.timeout < SHORTEST_TEMP_TIMEOUT {
            return;
        }

        let steps = &mut self.plan.steps;
        let mut number = 1;
        while steps.iter().any(|step| step.name == temp.name) {
            number += 1;
            temp.name = format!("temp-{number}").into();
        }

        // As in the default plan, earlier hooks can still read the job's files, and later ones can put new files there.
        let after_last = |kinds: &[StepKind]| {
            steps.iter().rposition(|step| step.from_attempt <= 1 && kinds.contains(&step.kind)).map(|index| index + 1)
        };
        let before_baseline = steps.iter().position(|step| step.kind == StepKind::Baseline).unwrap_or(steps.len());
        let preferred = after_last(&[StepKind::Files, StepKind::Reset]).unwrap_or(before_baseline);
        let earliest = after_last(&[StepKind::Stop, StepKind::Strays, StepKind::Mounts]).unwrap_or(0);
        steps.insert(preferred.max(earliest), temp);
    }

    /// Extends a `stop` step that is too short for the job's grace period, using the spare time in `cleaning.timeout`.
    fn make_room_for_grace(&mut self) {
        let grace = self.cleaning.stop_grace;
        let spare = self.spare_time();

        let stop = self.plan.steps.iter_mut().find(|step| step.kind == StepKind::Stop && step.timeout <= grace);
        if let Some(stop) = stop {
            stop.timeout = stop.timeout.plus(share_of_try(spare, stop)).min(custom_stop_timeout(grace));
        }
    }

    fn make_room_for_probes(&mut self, steps: DerivedSteps) {
        let essential = self.plan.time_to_pass_at_once();
        let current = self.plan.check_timeout;
        self.shorten_built_in_steps(steps, Millis(essential.0.saturating_sub(current.0)));

        let for_one_pass = essential.min(current.plus(self.available_time()));
        let for_all_tries = self.plan.time_for_tries(Probe::most_tries).min(current.plus(self.spare_time()));
        self.plan.check_timeout = current.max(for_one_pass).max(for_all_tries);
    }

    fn make_room_for_deletion(&mut self, derived: DerivedTimeouts, may_grow: impl Fn(&PlanStep) -> bool) {
        let growing = self.plan.steps.iter().filter(|step| may_grow(step)).count() as u64;
        if growing == 0 {
            return;
        }

        if derived.check && !derived.run {
            // The retries of probes get at most half of the time that they compete for.
            let essential = self.plan.time_to_pass_at_once().max(self.plan.shortest_check_timeout().plus(MEASURE_TIME));
            let for_retries = self.plan.check_timeout.0.saturating_sub(essential.max(DEFAULT_CHECK_TIMEOUT).0);
            self.plan.check_timeout.0 -= for_retries.saturating_sub(self.spare_time().0) / 2;
        }

        let share = Millis(self.spare_time().0 / growing);
        for step in self.plan.steps.iter_mut().filter(|step| may_grow(step)) {
            step.timeout = step.timeout.plus(share_of_try(share, step));
        }
    }
}

impl CleaningPlan {
    /// Returns `true` if the plan has additional directories, and a cleaning can pass without emptying them.
    pub(super) fn neglects_folders(&self) -> bool {
        let always_empties_them = |step: &PlanStep| step.kind == StepKind::Temp && step.from_attempt <= 1;
        !self.folders.is_empty() && !self.steps.iter().any(always_empties_them)
    }

    /// Returns the time that the probes can take, one after the other, if none of their tries fails.
    fn time_to_pass_at_once(&self) -> Millis {
        match sum(self.probes.iter().map(|probe| probe.configured_time(probe.success_threshold))) {
            Millis(0) => Millis(0),
            time => time.plus(MEASURE_TIME),
        }
    }
}

impl Probe {
    /// Returns the highest number of tries that an agent makes. A success resets the count of failures and vice versa,
    /// so a probe can flap if both of its thresholds exceed 1.
    pub(super) fn most_tries(&self) -> u32 {
        if self.success_threshold > 1 && self.failure_threshold > 1 {
            self.success_threshold.saturating_add(self.failure_threshold).max(FLAPPING_TRIES)
        } else {
            self.success_threshold.max(self.failure_threshold)
        }
    }

    /// Returns the time that this many tries can take. A default period or timeout does not count, because it does not
    /// suggest that the probe is slow.
    pub(super) fn configured_time(&self, tries: u32) -> Millis {
        let is_plugin = matches!(self.action, ProbeAction::Exec { plugin: true, .. });
        let timeout = if self.timeout == Self::default_timeout(is_plugin) { Millis(0) } else { self.timeout };
        let period = if self.period > Self::DEFAULT_PERIOD { self.period } else { Millis(0) };
        sum([self.initial_delay, times(timeout, tries), times(period, tries.saturating_sub(1))])
    }
}

pub(super) fn default_temp_step() -> PlanStep {
    let mut steps = CleaningPlan::default().steps.into_iter();
    steps.find(|step| step.kind == StepKind::Temp).expect("the default plan has a `temp` step")
}

/// Divides `time` among the tries of a step.
fn share_of_try(time: Millis, step: &PlanStep) -> Millis {
    Millis(time.0 / (u64::from(step.retries) + 1))
}
