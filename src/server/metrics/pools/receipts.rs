//! Metrics for the agents' cleaning reports (receipts): the duration of each step, and the verdict on the worker.
//!
//! Their labels contain the names of steps and probes, which pools and custom agents choose, so both are bounded.

use hashbrown::HashSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use remuda_registry::Millis;
use remuda_registry::event::WorkerMoved;
use remuda_registry::plan::CleaningPlan;
use remuda_registry::worker::Verdict;
use remuda_wire::convert::event::format_verdict;

use super::bounded_family::BoundedFamily;
use super::millis_to_seconds;
use crate::metrics::{agent_work_histogram, cluster_wide_help};

/// The metric families that describe receipts.
pub(super) struct ReceiptMetrics {
    step_seconds: BoundedFamily<Histogram>,
    verdicts: BoundedFamily<Counter>,
}

impl Default for ReceiptMetrics {
    fn default() -> Self {
        Self {
            step_seconds: BoundedFamily::new("step", agent_work_histogram),
            verdicts: BoundedFamily::new("verdict", Counter::default),
        }
    }
}

impl ReceiptMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = cluster_wide_help("Duration of the steps of all cleaning runs, as measured by the agents");
        registry.register_with_unit("return_step", help, Unit::Seconds, self.step_seconds.family());
        let help = cluster_wide_help(
            "Cleaning reports (receipts) after a lease, by the verdict on the worker. For each pool's pass rate, use \
             `remuda_pool_health_checks_total`",
        );
        registry.register("health_checks", help, self.verdicts.family());
    }

    /// Creates one series in each family, so that the family appears in the generated reference manual.
    pub(super) fn create_empty_series(&self) {
        self.step_seconds.update("", |_| ());
        self.verdicts.update("", |_| ());
    }

    pub(super) fn count_step(&self, name: &str, took: Millis) {
        self.step_seconds.update(name, |seconds| seconds.observe(millis_to_seconds(took)));
    }

    /// Counts the result of cleaning a worker after a lease, such as clean or unhealthy. Does nothing unless the
    /// worker's state change `moved` was caused by the agent's report on such a cleaning.
    pub(super) fn count_verdict(&self, moved: &WorkerMoved) {
        let (Some(verdict), Some(_)) = (&moved.verdict, moved.epoch) else { return };
        match verdict {
            Verdict::Clean | Verdict::Stopped | Verdict::Unclean(_) | Verdict::Unhealthy(_) => {
                self.verdicts.update(&format_verdict(verdict), Counter::inc);
            }
            Verdict::TimedOut | Verdict::Replaced | Verdict::Lost | Verdict::Overtaken => {}
        }
    }

    /// Frees room in the metrics that have reached their limit on series, by removing the series of cleaning steps and
    /// health probes that none of the `plans` uses any more.
    pub(super) fn remove_unused_names<'a>(&self, plans: impl Iterator<Item = &'a CleaningPlan>) {
        if !self.step_seconds.is_full() && !self.verdicts.is_full() {
            return;
        }

        let mut names: HashSet<&str> = HashSet::new();
        for plan in plans {
            names.extend(plan.steps.iter().map(|step| &*step.name));
            names.extend(plan.probes.iter().map(|probe| &*probe.name));
        }

        if self.step_seconds.is_full() {
            self.step_seconds.retain(|step| names.contains(step));
        }
        if self.verdicts.is_full() {
            // A verdict is a fixed reason, which may be followed by a name.
            self.verdicts.retain(|verdict| verdict.split_once(' ').is_none_or(|(_, name)| names.contains(name)));
        }
    }
}
