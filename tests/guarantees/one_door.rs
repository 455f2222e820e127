//! Checks `one_door`: a worker only becomes Available through Cleaning → Ready → Available, after a receipt for its
//! current cleaning run has been accepted.
//!
//! The allowed transitions are listed here independently of the registry's own table. A history with host records also
//! contains every agent report, so the checker then also verifies that a run only passes if its agent reported it
//! clean.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use super::history::Call;
use super::history::Condition::{self, Available, Busy, Cleaning, Lost, Maintenance, Ready, Retired};
use super::history::{Event, History};

/// The usual state transitions of a worker. Cleaning to Cleaning starts a new cleaning run.
const ALLOWED_TRANSITIONS: [(Condition, Condition); 22] = [
    (Cleaning, Cleaning),
    (Cleaning, Ready),
    (Cleaning, Maintenance),
    (Cleaning, Lost),
    (Cleaning, Retired),
    (Ready, Available),
    (Ready, Cleaning),
    (Ready, Maintenance),
    (Ready, Lost),
    (Ready, Retired),
    (Available, Busy),
    (Available, Ready),
    (Available, Cleaning),
    (Available, Maintenance),
    (Available, Lost),
    (Available, Retired),
    (Busy, Cleaning),
    (Maintenance, Cleaning),
    (Maintenance, Maintenance),
    (Maintenance, Retired),
    (Lost, Cleaning),
    (Lost, Retired),
];
/// Two less common transitions: a Lost worker can be put in Maintenance, and a worker that was retired for being lost
/// can register again.
const RARE_TRANSITIONS: [(Condition, Condition); 2] = [(Lost, Maintenance), (Retired, Cleaning)];

/// The kinds of event that retire a worker permanently. After `WorkerGivenUp`, by contrast, it may come back.
const PERMANENT_RETIREMENTS: [&str; 2] = ["WorkerRetired", "WorkerSpent"];

/// The kind of event with which an operator puts a worker back into service.
const RESUMED: &str = "WorkerResumed";

/// Checks that every worker in `history` only took allowed transitions and was cleaned before it became Available.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("one_door");
    for (worker, transitions) in history.lives().iter() {
        check_transitions(worker, transitions, &mut verdict);
    }
    check_declarations(history, &mut verdict);
    if !history.hosts.is_empty() {
        check_reports(history, &mut verdict);
    }
    verdict
}

/// Checks that a worker that was declared broken or not reusable passes no cleaning run until an operator resumes it.
/// Only acknowledged declarations count.
fn check_declarations(history: &History, verdict: &mut Verdict) {
    let mut declared: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for op in &history.ops {
        let (Call::Return { worker, declared: true, .. } | Call::Report { worker, declared: true, .. }) = &op.call
        else {
            continue;
        };
        if let Some((revision, _)) = op.success() {
            declared.entry(worker).or_default().insert(revision);
        }
    }
    for (worker, revisions) in declared {
        let mut coming = revisions.into_iter().peekable();
        let mut declared_at = None;
        for event in history.lives().of(worker) {
            while let Some(revision) = coming.next_if(|revision| *revision <= event.revision) {
                declared_at = Some(revision);
            }
            if event.kind == RESUMED || event.to.is_none() {
                declared_at = None;
            }
            verdict.require(event.to != Some(Ready) || declared_at.is_none(), || {
                let at = event.position();
                format!("{at:?} {worker}: passed, though it had been declared unfit at {declared_at:?}")
            });
        }
    }
}

/// Checks that a cleaning run only passes if its agent reported it clean.
fn check_reports(history: &History, verdict: &mut Verdict) {
    let reported: BTreeSet<(&str, u64)> = history
        .ops
        .iter()
        .filter_map(|op| match &op.call {
            Call::Report { worker, run, clean: true, .. } => Some((worker.as_str(), *run)),
            _ => None,
        })
        .collect();
    for event in history.events.iter().filter(|event| (event.from, event.to) == (Some(Cleaning), Some(Ready))) {
        verdict.require(reported.contains(&(event.worker.as_str(), event.run)), || {
            let at = event.position();
            format!("{at:?} {}: run {} passed, but no agent had reported it clean", event.worker, event.run)
        });
    }
}

fn check_transitions(worker: &str, transitions: &[&Event], verdict: &mut Verdict) {
    let mut run = None;
    let mut retired = "";
    for event in transitions {
        let at = event.position();
        match (event.from, event.to) {
            (None, Some(to)) => verdict.require(to == Cleaning, || format!("{at:?} {worker}: registered as {to:?}")),
            (Some(from), None) => {
                verdict.require(from == Retired, || format!("{at:?} {worker}: removed while {from:?}"));
            }
            (Some(from), Some(to)) => {
                let known = ALLOWED_TRANSITIONS.contains(&(from, to))
                    || RARE_TRANSITIONS.contains(&(from, to))
                    || (from, to) == (Busy, Busy);
                verdict.require(known, || format!("{at:?} {worker}: {from:?} to {to:?} is not an allowed transition"));
            }
            (None, None) => {}
        }
        if (event.from, event.to) == (Some(Retired), Some(Cleaning)) {
            verdict.require(!PERMANENT_RETIREMENTS.contains(&retired), || {
                format!("{at:?} {worker}: back after {retired}")
            });
        }
        if event.to == Some(Retired) {
            // A worker that its own agent has given up may return.
            retired = if event.cause == "Departed" { "" } else { event.kind.as_str() };
        }
        if (event.from, event.to) == (Some(Cleaning), Some(Ready)) {
            verdict.require(run.is_none_or(|open| open == event.run), || {
                format!("{at:?} {worker}: passed by run {}, but run {run:?} was open", event.run)
            });
        }
        if event.to == Some(Cleaning) {
            run = Some(event.run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn skipping_the_ready_state_is_rejected() {
        let mut bad = valid_history();
        bad.events.retain(|event| event.to != Some(Ready));
        for event in &mut bad.events {
            if event.to == Some(Available) {
                event.from = Some(Cleaning);
            }
        }
        assert_rejected(judge, &bad, "Cleaning to Available");
    }

    #[test]
    fn a_receipt_of_an_older_run_is_rejected() {
        let mut bad = valid_history();
        let passed = bad.events.iter().rposition(|event| event.to == Some(Ready)).unwrap();
        bad.events[passed].run -= 1;
        assert_rejected(judge, &bad, "was open");
    }

    #[test]
    fn a_worker_that_passes_after_it_was_declared_unfit_is_rejected() {
        let mut bad = valid_history();
        for op in &mut bad.ops {
            if let Call::Return { job, declared, .. } = &mut op.call {
                *declared = job == "j1";
            }
        }
        assert_rejected(judge, &bad, "had been declared unfit");
        let back = bad.events.iter_mut().find(|event| event.from == Some(Busy)).unwrap();
        back.kind = RESUMED.into();
        assert!(judge(&bad).holds(), "resuming the worker overrides the declaration");
    }

    #[test]
    fn a_run_that_passed_without_a_report_is_rejected() {
        let mut bad = valid_history();
        bad.ops.retain(|op| !matches!(op.call, Call::Report { run: 14, .. }));
        assert_rejected(judge, &bad, "no agent had reported");
    }

    #[test]
    fn a_worker_that_comes_back_after_it_was_retired_for_good_is_rejected() {
        let back = |kind: &str| {
            let mut history = valid_history();
            let last = history.events.last().unwrap().clone();
            let from = last.to;
            let to = Some(Retired);
            let retired =
                Event { revision: last.revision + 1, ordinal: 0, kind: kind.into(), from, to, ..last.clone() };
            let revision = last.revision + 2;
            let kind = "WorkerRegistered".into();
            let run = last.run + 100;
            let from = Some(Retired);
            let to = Some(Cleaning);
            let again = Event { revision, ordinal: 0, kind, from, to, run, ..last };
            history.events.extend([retired, again]);
            history
        };
        assert_rejected(judge, &back("WorkerSpent"), "back after WorkerSpent");
        assert!(judge(&back("WorkerGivenUp")).holds());
        let mut history = back("WorkerRetired");
        assert_rejected(judge, &history, "back after WorkerRetired");
        history.events.iter_mut().find(|event| event.to == Some(Retired)).unwrap().cause = "Departed".into();
        assert!(judge(&history).holds());
    }

    #[test]
    fn worker_registered_as_available_is_rejected() {
        let mut bad = valid_history();
        bad.events[1].to = Some(Available);
        assert_rejected(judge, &bad, "registered as Available");
    }

    #[test]
    fn a_busy_worker_that_vanishes_is_rejected() {
        let mut bad = valid_history();
        let last = bad.events.last().unwrap().clone();
        bad.events.push(Event { revision: last.revision + 1, from: Some(Busy), to: None, ..last });
        assert_rejected(judge, &bad, "removed while Busy");
    }
}
