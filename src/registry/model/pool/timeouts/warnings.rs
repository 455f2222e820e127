//! Finds the settings that a pool's cleaning plan cannot honor, and describes what happens instead.

use super::completion::default_temp_step;
use super::{DEFAULT_RUN_TIMEOUT, custom_stop_timeout, sum};
use crate::model::plan::{Probe, StepKind};
use crate::model::pool::PoolSpec;
use crate::time::Millis;

/// The time that an agent needs for SIGKILL. It shortens a grace period that leaves less of the `stop` step.
const SHORTEST_KILL_TIME: Millis = Millis(500);
/// The most time that an agent keeps for SIGKILL when it shortens a grace period.
const KILL_RESERVE: Millis = Millis::secs(2);

impl PoolSpec {
    /// Returns a message for each setting that cannot take full effect. It starts with the setting's path.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        warnings.extend(self.grace_warning());
        warnings.extend(self.folders_warning());
        self.warn_about_late_steps(&mut warnings);
        self.warn_about_probes(&mut warnings);
        warnings
    }

    fn grace_warning(&self) -> Option<String> {
        let grace = self.cleaning.stop_grace;
        let stop = self.plan.stop_steps().find(|step| step.from_attempt <= 1)?;
        let shortened = Millis(stop.timeout.0 - (stop.timeout.0 / 4).min(KILL_RESERVE.0));

        (grace.plus(SHORTEST_KILL_TIME) > stop.timeout && shortened < grace).then(|| {
            format!(
                "lease.stop_grace: {} is in effect instead of {}, because the step `{}` times out after {}; give it {} \
                 by raising or unsetting cleaning.timeout or the step's own timeout",
                format_time(shortened),
                format_time(grace),
                stop.name,
                format_time(stop.timeout),
                format_time(custom_stop_timeout(grace)),
            )
        })
    }

    fn folders_warning(&self) -> Option<String> {
        let remedy = |otherwise| match self.given_settings() {
            Some(_) => otherwise,
            None => "apply the pool's settings again",
        };
        if self.plan.neglects_folders() {
            return Some(format!(
                "cleaning.folders: the directories are not emptied, because no step of kind `temp` runs in every \
                 attempt; {}",
                remedy("apply the pool's file again, with room for one in cleaning.steps and cleaning.timeout"),
            ));
        }

        let temp = self.plan.steps.iter().find(|step| step.kind == StepKind::Temp && step.from_attempt <= 1)?;
        let wastes_time = temp.timeout <= default_temp_step().timeout && self.spare_time() >= DEFAULT_RUN_TIMEOUT;
        (wastes_time && !self.plan.folders.is_empty()).then(|| {
            format!(
                "cleaning.folders: the step `{}` has only {} to empty the directories, although cleaning.timeout is \
                 {}; {}",
                temp.name,
                format_time(temp.timeout),
                format_time(self.cleaning.timeout),
                remedy("raise or unset the step's timeout"),
            )
        })
    }

    fn warn_about_late_steps(&self, warnings: &mut Vec<String>) {
        let attempts = self.cleaning.attempts;
        let effect = match self.maintenance.retries {
            0 => "never runs",
            _ => "runs only when a worker in Maintenance is retried automatically",
        };

        for step in self.plan.steps.iter().filter(|step| step.from_attempt > attempts) {
            warnings.push(format!(
                "cleaning.steps: the step `{}` {effect}, because its from_attempt is {} and cleaning.attempts is \
                 {attempts}",
                step.name, step.from_attempt,
            ));
        }
    }

    fn warn_about_probes(&self, warnings: &mut Vec<String>) {
        let check = format_time(self.plan.check_timeout);
        let sufficient = format_time(self.plan.time_for_tries(Probe::most_tries));
        let remedy = format!("make room for {sufficient} in health.check_timeout and cleaning.timeout, or unset both");

        let mut probes = self.plan.probes.clone();
        if !self.plan.has_time_for_probes() {
            for probe in probes.iter_mut().filter(|probe| probe.period > Probe::DEFAULT_PERIOD) {
                warnings.push(format!(
                    "health.probes: a period of {} is in effect for `{}` instead of {}, because the health check ends \
                     after {check}; remove the period, or {remedy}",
                    format_time(Probe::DEFAULT_PERIOD),
                    probe.name,
                    format_time(probe.period),
                ));
                probe.period = Probe::DEFAULT_PERIOD;
            }
        }

        let longest = sum(probes.iter().map(|probe| probe.configured_time(probe.most_tries())));
        if longest > self.plan.check_timeout {
            warnings.push(format!(
                "health.check_timeout: {check} is in effect, so a slow probe can fail before it has had all its time \
                 and tries; {remedy}"
            ));
        }
    }
}

fn format_time(time: Millis) -> String {
    if time < Millis::secs(1) {
        return time.to_string();
    }

    let seconds = format!("{}.{:03}", time.0 / 1_000, time.0 % 1_000);
    format!("{}s", seconds.trim_end_matches('0').trim_end_matches('.'))
}
