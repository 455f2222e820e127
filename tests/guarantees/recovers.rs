//! Checks `recovers`: once faults stop, every healthy worker is back in service within a bounded time, unless an
//! operator, a job's declaration or a configured limit has removed it.
//!
//! The caller stops all faults, waits for the bound, and passes in the state that it then observes for each worker.

use super::Verdict;
use super::history::Condition;

/// A reason for which a healthy worker may stay out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovedBy {
    /// An operator cordoned, held or retired the worker, or sent it to Maintenance.
    Operator,
    /// A job declared the worker broken or not reusable.
    Declaration,
    /// The worker reached one of its pool's limits: retries, probation, flaps, uses or age.
    Limit,
}

/// The state of a healthy worker with a running agent, observed after the recovery time has passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// The worker's name.
    pub worker: String,
    /// The worker's state. A worker in a routine idle check counts as Available.
    pub state: Condition,
    /// The reason why the worker was taken out of service, if there is one.
    pub removed_by: Option<RemovedBy>,
}

/// Checks that each observed worker is in service or has a reason not to be.
pub fn judge(workers: &[Observation]) -> Verdict {
    let mut verdict = Verdict::new("recovers");
    for Observation { worker, state, removed_by } in workers {
        let in_service = matches!(state, Condition::Available | Condition::Busy);
        verdict.require(in_service || removed_by.is_some(), || {
            format!("{worker} is healthy and nobody removed it, but it is still {state:?}")
        });
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(state: Condition, removed_by: Option<RemovedBy>) -> bool {
        judge(&[Observation { worker: "ci/w1".into(), state, removed_by }]).holds()
    }

    #[test]
    fn accepts_workers_that_are_in_service_or_were_removed() {
        assert!(holds(Condition::Available, None) && holds(Condition::Busy, None));
        assert!(holds(Condition::Maintenance, Some(RemovedBy::Limit)));
    }

    #[test]
    fn rejects_a_worker_that_stays_away_without_a_reason() {
        for state in
            [Condition::Maintenance, Condition::Cleaning, Condition::Ready, Condition::Lost, Condition::Retired]
        {
            assert!(!holds(state, None), "{state:?}");
        }
    }
}
