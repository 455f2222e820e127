//! Checks `no_lost_worker`: every registered worker is in exactly one state. Once the faults stop, every worker with a
//! running agent either becomes usable or has a reason why it is not.

use std::collections::BTreeSet;

use super::Verdict;
use super::history::Condition::{Available, Busy, Cleaning, Lost, Maintenance, Ready, Retired};
use super::history::{Ending, Event, History};

/// Checks that every worker in `history` has an unbroken sequence of states and ends in a stable one.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("no_lost_worker");
    let lives = history.lives();
    for (worker, transitions) in lives.iter() {
        check_transition_chain(history, worker, transitions, &mut verdict);
    }
    if history.endings.is_empty() {
        return verdict;
    }
    let ended: BTreeSet<&str> = history.endings.iter().map(|ending| ending.worker.as_str()).collect();
    for (worker, transitions) in lives.iter() {
        let gone = transitions.last().is_some_and(|event| event.to.is_none());
        verdict.require(gone || ended.contains(worker), || format!("{worker}: missing at the end"));
    }
    for ending in &history.endings {
        check_final_state(ending, &mut verdict);
    }
    verdict
}

/// Checks that each of a worker's transitions starts in the state in which the previous one ended.
fn check_transition_chain(history: &History, worker: &str, transitions: &[&Event], verdict: &mut Verdict) {
    let mut state = if history.from_revision == 0 { None } else { transitions.first().and_then(|event| event.from) };
    for event in transitions {
        verdict.require(event.from == state, || {
            format!("{:?} {worker}: moved from {:?}, but was {state:?}", event.position(), event.from)
        });
        state = event.to;
    }
}

/// Checks that a worker ends in a stable state. It may only remain Cleaning or Lost if its agent is down.
fn check_final_state(ending: &Ending, verdict: &mut Verdict) {
    let Ending { worker, state, cordoned, agent_alive, holder_alive } = ending;
    let at_rest = match state {
        Some(Available | Maintenance | Retired) => true,
        Some(Ready) => *cordoned,
        Some(Busy) => *holder_alive,
        Some(Cleaning | Lost) => !agent_alive,
        None => false,
    };
    verdict.require(at_rest, || {
        format!("{worker}: ended {state:?} (cordoned {cordoned}, agent {agent_alive}, holder {holder_alive})")
    });
}

#[cfg(test)]
mod tests {
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn a_transition_without_its_event_is_rejected() {
        let mut bad = valid_history();
        let admitted = bad.events.iter().position(|event| event.to == Some(Available)).unwrap();
        bad.events.remove(admitted);
        assert_rejected(judge, &bad, "but was Some(Ready)");
    }

    #[test]
    fn a_worker_that_is_gone_at_the_end_is_rejected() {
        let mut bad = valid_history();
        bad.endings.remove(0);
        bad.endings.push(Ending { worker: "p/other".into(), ..valid_history().endings[0].clone() });
        assert_rejected(judge, &bad, "missing at the end");
    }

    #[test]
    fn a_worker_stuck_in_cleaning_is_rejected() {
        let mut bad = valid_history();
        bad.endings[0].state = Some(Cleaning);
        assert_rejected(judge, &bad, "ended Some(Cleaning)");
    }

    #[test]
    fn worker_leased_to_a_dead_holder_is_rejected() {
        let mut bad = valid_history();
        bad.endings[0] = Ending { state: Some(Busy), holder_alive: false, ..bad.endings[0].clone() };
        assert_rejected(judge, &bad, "ended Some(Busy)");
    }

    #[test]
    fn a_ready_worker_that_nobody_admits_is_rejected() {
        let mut bad = valid_history();
        bad.endings[0] = Ending { state: Some(Ready), cordoned: false, ..bad.endings[0].clone() };
        assert_rejected(judge, &bad, "ended Some(Ready)");
    }
}
