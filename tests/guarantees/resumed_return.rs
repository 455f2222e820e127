//! Checks `resumed_return`: after a leader change, a return continues at the step that it had reached instead of
//! starting over.
//!
//! A cleaning run may only be abandoned for a reason that the log shows: it timed out, it failed, its agent opened a
//! new session, or an operator action requires a new run. A change of term is not such a reason. Each attempt is
//! counted once, and each return ends once. A history with host records also contains every agent report, so the
//! checker then also verifies that a run only fails if its agent reported on it.

use std::collections::BTreeSet;

use super::Verdict;
use super::history::{Call, Condition, Event, History};

/// Checks that no return in `history` was restarted without a reason. The verdict's `judged` counts new cleaning runs
/// and returns that spanned more than one term.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("resumed_return");
    let opened: BTreeSet<(u64, &str)> = history
        .events
        .iter()
        .filter(|event| event.kind == "SessionOpened")
        .map(|event| (event.revision, event.agent.as_str()))
        .collect();
    let reported: BTreeSet<(&str, u64)> = history
        .ops
        .iter()
        .filter_map(|op| match &op.call {
            Call::Report { worker, run, .. } => Some((worker.as_str(), *run)),
            _ => None,
        })
        .collect();
    for (worker, transitions) in history.lives().iter() {
        let mut open: Option<&Event> = None;
        let mut began: Option<&Event> = None;
        for &event in transitions {
            match (open, event.to) {
                (Some(run), Some(Condition::Cleaning)) if event.from == Some(Condition::Cleaning) => {
                    check_new_run(worker, run, event, &opened, &mut verdict);
                    if !history.hosts.is_empty() && event.attempt > run.attempt {
                        let needs_no_report = ["TimedOut", "Replaced"].contains(&event.verdict.as_str());
                        verdict.require(needs_no_report || reported.contains(&(worker, run.run)), || {
                            let at = event.position();
                            let run = run.run;
                            let why = &event.verdict;
                            format!("{at:?} {worker}: run {run} was given up as {why:?}, which was never reported")
                        });
                    }
                    open = Some(event);
                }
                (_, Some(Condition::Cleaning)) => {
                    verdict.require(event.attempt == 1, || {
                        format!("{:?} {worker}: begins with attempt {}", event.position(), event.attempt)
                    });
                    (open, began) = (Some(event), Some(event));
                }
                (Some(run), _) => {
                    check_end(worker, began, run, event, &mut verdict);
                    (open, began) = (None, None);
                }
                (None, _) => {}
            }
        }
    }
    verdict
}

/// Checks the transition from one cleaning run to the next within the same return.
fn check_new_run(worker: &str, run: &Event, next: &Event, opened: &BTreeSet<(u64, &str)>, verdict: &mut Verdict) {
    let at = next.position();
    let session = opened.contains(&(next.revision, next.agent.as_str()));
    let by_operator = next.verdict == "Overtaken";
    verdict
        .require(next.attempt == run.attempt + 1 || (next.attempt == run.attempt && (session || by_operator)), || {
            format!("{at:?} {worker}: attempt {} after {} without a new session", next.attempt, run.attempt)
        });
    check_timeout(worker, run, next, verdict);
}

/// Checks that a cleaning run only times out after its deadline.
fn check_timeout(worker: &str, run: &Event, closing: &Event, verdict: &mut Verdict) {
    let Event { log_time, deadline, .. } = closing;
    verdict.require(closing.verdict != "TimedOut" || *deadline == 0 || log_time >= deadline, || {
        let at = closing.position();
        format!("{at:?} {worker}: run {} was late at {log_time}, its deadline {deadline}", run.run)
    });
}

/// Checks that a return is ended by its current cleaning run, regardless of the term.
fn check_end(worker: &str, began: Option<&Event>, run: &Event, end: &Event, verdict: &mut Verdict) {
    check_timeout(worker, run, end, verdict);
    let spans_terms = began.is_some_and(|began| began.term != end.term);
    if spans_terms || end.to == Some(Condition::Ready) {
        verdict.require(end.run == 0 || end.run == run.run, || {
            format!("{:?} {worker}: ended by run {}, but {} was open", end.position(), end.run, run.run)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn a_new_leader_that_starts_over_is_rejected() {
        let mut bad = valid_history();
        // The sample replaces a run after a new session. Without that session, nothing justifies the new run.
        bad.events.retain(|event| event.kind != "SessionOpened" || event.revision < 3);
        assert_rejected(judge, &bad, "without a new session");
    }

    #[test]
    fn an_attempt_counted_twice_is_rejected() {
        let mut bad = valid_history();
        let rerun = bad.events.iter().position(|event| event.verdict == "TimedOut").unwrap();
        bad.events[rerun].attempt += 1;
        assert_rejected(judge, &bad, "attempt 3 after 1");
    }

    #[test]
    fn a_run_given_up_before_its_deadline_is_rejected() {
        let mut bad = valid_history();
        let rerun = bad.events.iter().position(|event| event.verdict == "TimedOut").unwrap();
        bad.events[rerun].deadline = bad.events[rerun].log_time + 1;
        assert_rejected(judge, &bad, "was late at");
    }

    #[test]
    fn a_last_run_given_up_before_its_deadline_is_rejected() {
        let mut bad = valid_history();
        let end = bad.events.iter().rposition(|event| event.to == Some(Condition::Ready)).unwrap();
        let end = &mut bad.events[end];
        let early = end.log_time + 1;
        (end.to, end.verdict, end.deadline) = (Some(Condition::Maintenance), "TimedOut".into(), early);
        assert_rejected(judge, &bad, "was late at");
    }

    #[test]
    fn a_failure_that_nobody_reported_is_rejected() {
        let mut bad = valid_history();
        let rerun = bad.events.iter().position(|event| event.verdict == "TimedOut").unwrap();
        bad.events[rerun].verdict = "CleaningFailed".into();
        assert_rejected(judge, &bad, "which was never reported");
    }

    #[test]
    fn a_return_ended_by_another_run_is_rejected() {
        let mut bad = valid_history();
        let passed = bad.events.iter().rposition(|event| event.to == Some(Condition::Ready)).unwrap();
        bad.events[passed].run -= 1;
        assert_rejected(judge, &bad, "ended by run");
    }
}
