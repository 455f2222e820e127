//! Checks the guarantee `recovers`: once faults stop, every healthy worker that no operator, job declaration or
//! configured limit has removed is back in service within a bounded time.
//!
//! By the time the clients end, the harness has undone every fault and repaired every host, so all workers with a
//! running agent are healthy. The pools' limits on retries, probation and flapping are out of reach, so they excuse no
//! worker here.

use std::collections::BTreeMap;

use remuda_tests::guarantees::history::Condition::{Available, Maintenance, Ready, Retired};
use remuda_tests::guarantees::history::{Ending, Event, Op};

use super::verdict::Finding;
use crate::plan::RECOVERY_TIMEOUT;

/// The causes with which an operator, a job's declaration or a limit of reuse takes a worker out of service.
const DELIBERATE_CAUSES: [&str; 5] = ["Operator", "Held", "DeclaredBroken", "DoNotReuse", "Spent"];

/// Checks each worker's last transition. The time limit starts with the last successful call of a client.
pub(super) fn run_checker(events: &[Event], ops: &[Op], endings: &[Ending]) -> Finding {
    let last_call = ops.iter().filter_map(Op::success).map(|(revision, _)| revision).max().unwrap_or(0);
    let quiet_since = events.iter().rfind(|event| event.revision <= last_call).map_or(0, |event| event.log_time);
    let last_transitions: BTreeMap<&str, &Event> =
        events.iter().filter(|event| event.moves()).map(|event| (event.worker.as_str(), event)).collect();

    let mut judged = 0;
    let mut violations = Vec::new();
    for Ending { worker, cordoned, .. } in endings.iter().filter(|ending| ending.agent_alive) {
        let Some(last) = last_transitions.get(worker.as_str()) else { continue };
        judged += 1;
        let took = last.log_time.saturating_sub(quiet_since);
        match last.to {
            Some(Available) if u128::from(took) <= RECOVERY_TIMEOUT.as_millis() => {}
            Some(Available) => violations.push(format!(
                "{:?} {worker}: came back {took} ms after the faults had stopped, but the limit is \
                 {RECOVERY_TIMEOUT:?}",
                last.position()
            )),
            Some(Ready) if *cordoned => {}
            Some(Maintenance | Retired) if DELIBERATE_CAUSES.contains(&last.cause.as_str()) => {}
            state => violations.push(format!(
                "{:?} {worker}: is healthy but did not come back; its last state is {state:?} with cause {:?}",
                last.position(),
                last.cause
            )),
        }
    }
    Finding::new("recovers", judged, violations, Vec::new())
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::Condition::{self, Cleaning, Lost};
    use remuda_tests::guarantees::history::{Answer, Call, Effect};

    use super::*;
    use crate::checker::model::sample::{SampleLog, lost};

    const WORKER: &str = "p/w";

    /// Returns `true` if the guarantee holds for a worker that enters its last state `seconds` after the last call.
    fn holds(state: Condition, cause: &str, seconds: u64, agent_alive: bool) -> bool {
        let mut log = SampleLog::new(&[WORKER]);
        let revision = log.note(WORKER, "AgentBack", "");
        let read = Call::Read { worker: WORKER.into(), stale: false };
        let op = Op { answer: Answer::Ok { revision, effect: Effect::Done }, ..lost(1, read) };
        log.put(WORKER, "Transition", (Some(Cleaning), Some(state)), Event { cause: cause.into(), ..Event::default() });
        log.events.last_mut().unwrap().log_time = (revision + seconds) * 1_000;
        let ending =
            Ending { worker: WORKER.into(), state: Some(state), cordoned: false, agent_alive, holder_alive: false };
        run_checker(&log.events, &[op], &[ending]).violations.is_empty()
    }

    #[test]
    fn a_healthy_worker_must_come_back_in_time() {
        assert!(holds(Available, "", RECOVERY_TIMEOUT.as_secs(), true));
        assert!(!holds(Available, "", RECOVERY_TIMEOUT.as_secs() + 1, true));
        for (state, cause) in [(Maintenance, "ProbeFailed"), (Maintenance, "JobsFailed"), (Ready, ""), (Lost, "")] {
            assert!(!holds(state, cause, 1, true), "{state:?} {cause}");
        }
    }

    #[test]
    fn a_worker_that_was_removed_on_purpose_or_has_no_agent_may_stay_out() {
        assert!(holds(Maintenance, "Operator", 1, true));
        assert!(holds(Retired, "DoNotReuse", 1, true));
        assert!(holds(Lost, "", 1, false));
    }
}
