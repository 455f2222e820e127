//! Computes a pool's return metrics from the events of the log.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Condition::{Busy, Cleaning, Maintenance, Ready};
use remuda_tests::guarantees::history::Event;

use super::{PROBE_FAILED, THRESHOLD_CAUSES};
use crate::history::observations::ReturnMetrics;
use crate::plan::pools::pool_of;

/// Returns the metrics that `pool` must report at `revision`, given the transitions of each worker.
///
/// The pool must be one in which nothing diverts a clean worker: no operator, declaration, quarantine or limit of
/// reuse.
pub(super) fn replay(transitions: &BTreeMap<&str, Vec<&Event>>, pool: &str, revision: u64) -> ReturnMetrics {
    let mut metrics = ReturnMetrics::default();
    for (_, transitions) in transitions.iter().filter(|(worker, _)| pool_of(worker) == pool) {
        let mut was_leased = false;
        let mut is_returning = false;

        for event in transitions.iter().take_while(|event| event.revision <= revision) {
            match (event.from, event.to) {
                (_, Some(Busy)) => {
                    metrics.leases += 1;
                    metrics.leases_reused += u64::from(was_leased);
                    was_leased = true;
                }
                (Some(Busy), _) => is_returning = true,
                (Some(Cleaning), Some(Cleaning)) => {}
                (Some(Cleaning), Some(Ready)) => {
                    metrics.health_passed += u64::from(is_returning);
                    metrics.returns_succeeded += u64::from(std::mem::take(&mut is_returning));
                }
                (Some(Cleaning), to) => {
                    let is_unhealthy = event.cause == PROBE_FAILED || THRESHOLD_CAUSES.contains(&event.cause.as_str());
                    metrics.health_failed += u64::from(is_returning && to == Some(Maintenance) && is_unhealthy);
                    metrics.returns_failed += u64::from(std::mem::take(&mut is_returning));
                }
                _ => {}
            }
        }

        metrics.returns_open += u64::from(is_returning);
    }
    metrics
}
