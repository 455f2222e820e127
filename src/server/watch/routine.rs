//! Which events are routine, and left out by default: of the log, and where people look at events.
//!
//! Workers are leased, returned, cleaned and offered again thousands of times a second, and the cluster keeps that as
//! events. The log has the rest: what operators do or may have to act on, and what happens once to a worker, a session
//! or a cluster.
//!
//! Never here: how they are logged.

use remuda_registry::Fact;
use remuda_registry::event::{Note, ReturnResult, WorkerMoved};
use remuda_registry::worker::{Cause, Step};

/// Whether the log leaves it out by default.
pub fn is_routine(fact: &Fact) -> bool {
    match fact {
        Fact::Worker(moved) => is_round(moved),
        Fact::WorkerNoted { note, .. } => matches!(note, Note::RunProgressed { .. } | Note::LeaseClaimed { .. }),
        // All other ends are logged, with the number of attempts.
        Fact::ReturnEnded(ended) => ended.result == ReturnResult::Clean,
        Fact::WaiterQueued { .. } | Fact::WaiterEnded { .. } => true,
        Fact::DigestAgreed { differing, .. } => differing.is_empty(),
        _ => false,
    }
}

/// A step of a worker's usual round. A cleaning after trouble is logged to its end, which shows that the trouble is
/// over.
fn is_round(moved: &WorkerMoved) -> bool {
    match moved.step {
        Some(Step::Acquire | Step::Admit) => true,
        Some(Step::EndLease | Step::Pass | Step::Recheck) => {
            matches!(moved.cause, Some(Cause::Joined | Cause::Returned | Cause::StaleReceipt | Cause::IdleCheck))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use remuda_registry::{AgentId, Millis, WorkerId};

    use super::*;

    fn moved(step: Step, cause: Option<Cause>) -> Fact {
        Fact::Worker(Box::new(WorkerMoved {
            worker: WorkerId::new("ci", "w-1"),
            step: Some(step),
            from: None,
            to: None,
            cause,
            reason: None,
            retired: None,
            verdict: None,
            epoch: None,
            job: None,
            run: None,
            attempt: None,
            return_id: None,
            agent: AgentId::from("agent-01"),
            session: None,
            elapsed: Millis(1),
            actor: None,
            because: None,
            evidence: None,
        }))
    }

    #[test]
    fn a_round_is_routine_and_what_breaks_it_is_not() {
        let returned = Some(Cause::Returned);
        for step in [(Step::Acquire, None), (Step::EndLease, returned), (Step::Pass, returned), (Step::Admit, None)] {
            assert!(is_routine(&moved(step.0, step.1)), "{step:?}");
        }
        for step in Step::ALL.into_iter().filter(|step| ![Step::Acquire, Step::Admit].contains(step)) {
            assert!(!is_routine(&moved(step, Some(Cause::LeaseExpired))), "{step:?}");
        }
    }
}
