//! Checks `fenced`: a request with a stale epoch, run or session has no effect, either in the registry or on the host,
//! and the caller is told what superseded it.

use std::collections::BTreeMap;

use super::Verdict;
use super::history::{Answer, Call, Condition, Deed, Effect, Event, History, Lives, Op};

/// The refusal reasons that must report which token superseded the caller's.
const STALE_REASONS: [&str; 5] = ["STALE_LEASE", "LEASE_ENDED", "STALE_RUN", "SESSION_ENDED", "STALE_INCARNATION"];

/// Checks that no stale token in `history` had an effect, and that refusals name the newer token.
pub fn judge(history: &History) -> Verdict {
    let mut verdict = Verdict::new("fenced");
    let lives = history.lives();
    for op in &history.ops {
        check_success(history, &lives, op, &mut verdict);
        if let Answer::Refused { reason, superseded_by, revision } = &op.answer
            && STALE_REASONS.contains(&reason.as_str())
            && let Some(presented) = presented(&op.call, reason)
            && !is_forgotten(history, &op.call)
        {
            let at = revision.unwrap_or(history.to_revision);
            match superseded_by {
                Some(newer) => verdict
                    .require(*newer > presented || ended_without_successor(&lives, op, *newer, at), || {
                        format!("op {}: {reason} names {newer}, which is not newer than {presented}", op.id)
                    }),
                None => verdict.require(session_has_no_successor(history, op, reason, at), || {
                    format!("op {}: {reason} names nothing newer: {:?} at {at}", op.id, op.call)
                }),
            }
        }
    }
    check_hosts(history, &mut verdict);
    verdict
}

/// Returns the token, session or incarnation in `call` that a refusal with `reason` refers to.
fn presented(call: &Call, reason: &str) -> Option<u64> {
    match call {
        Call::Renew { epoch, .. } | Call::Return { epoch, .. } => Some(*epoch),
        Call::Report { session, .. } if reason == "SESSION_ENDED" => Some(*session),
        Call::Report { run, .. } => Some(*run),
        Call::Open { incarnation, .. } => Some(*incarnation),
        Call::Acquire { .. } | Call::Cancel { .. } | Call::Operate { .. } | Call::Read { .. } => None,
    }
}

/// Returns `true` if the call refers to a lease that was lost in a restore from backup. Nothing supersedes such a
/// lease, because this cluster never knew it.
fn is_forgotten(history: &History, call: &Call) -> bool {
    match call {
        Call::Renew { epoch, .. } | Call::Return { epoch, .. } => history.forgotten.contains(epoch),
        _ => false,
    }
}

/// Returns `true` if the presented token has ended without a successor: its run was closed, or its incarnation has
/// already had a session.
fn ended_without_successor(lives: &Lives<'_>, op: &Op, named: u64, at: u64) -> bool {
    match &op.call {
        Call::Report { worker, run, .. } => {
            let last = lives.at(worker, at);
            named == *run && last.is_none_or(|last| last.to != Some(Condition::Cleaning) || last.run != *run)
        }
        Call::Open { incarnation, .. } => named == *incarnation,
        _ => false,
    }
}

/// Returns `true` if the caller's session timed out and had no successor at revision `at`. The successor only appears
/// when the agent opens a new session, and earlier commands in that same log entry do not see it yet.
fn session_has_no_successor(history: &History, op: &Op, reason: &str, at: u64) -> bool {
    let of_agent =
        |event: &&Event| event.agent == op.process && (event.kind == "SessionOpened" || event.kind == "SessionEnded");
    let last = |before: u64| history.events.iter().rev().filter(|event| event.revision < before).find(of_agent);
    let none = |before: u64| last(before).is_none_or(|event| event.kind == "SessionEnded");
    reason == "SESSION_ENDED" && (none(at) || none(at + 1))
}

/// Checks that a successful call presented the token that was current at its revision.
fn check_success(history: &History, lives: &Lives<'_>, op: &Op, verdict: &mut Verdict) {
    let Some((revision, effect)) = op.success() else { return };
    if revision < history.from_revision {
        return;
    }
    match &op.call {
        Call::Renew { worker, epoch } => {
            // The lease may have ended later in the same revision, so accept either state.
            let ended = lives
                .within(worker, revision)
                .iter()
                .any(|event| event.from == Some(Condition::Busy) && event.epoch == *epoch);
            let held = lives
                .at(worker, revision)
                .is_some_and(|event| event.to == Some(Condition::Busy) && event.epoch == *epoch);
            verdict.require(held || ended, || {
                format!("op {}: renewed epoch {epoch} of {worker} at {revision}, where it was not held", op.id)
            });
        }
        Call::Return { worker, job, epoch, .. } => {
            let began = lives.within(worker, revision).iter().any(|event| {
                event.from == Some(Condition::Busy) && event.to == Some(Condition::Cleaning) && event.epoch == *epoch
            });
            verdict.require(began, || {
                format!("op {}: return of {worker} epoch {epoch} by {job} ended no lease at {revision}", op.id)
            });
        }
        Call::Report { worker, run, .. } => {
            let accepted = matches!(effect, Effect::Judged { accepted: true });
            let passed = lives
                .of(worker)
                .iter()
                .any(|event| event.from == Some(Condition::Cleaning) && event.run == *run && ends_run(event.to));
            verdict.require(passed || !accepted, || {
                format!("op {}: run {run} of {worker} was accepted and passed nothing", op.id)
            });
        }
        Call::Acquire { .. } | Call::Cancel { .. } | Call::Open { .. } | Call::Operate { .. } | Call::Read { .. } => {}
    }
}

fn ends_run(to: Option<Condition>) -> bool {
    matches!(to, Some(Condition::Ready | Condition::Retired | Condition::Maintenance))
}

/// Checks that a host never acts under a token once it has seen a higher one.
fn check_hosts(history: &History, verdict: &mut Verdict) {
    let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
    for record in &history.hosts {
        let (token, what) = match record.deed {
            Deed::JobStarted { epoch } => (epoch, "a job began"),
            Deed::RunActed { run } => (run, "a run acted"),
            Deed::JobGone { .. } | Deed::RunObserved { .. } | Deed::TurnedAway { .. } => continue,
        };
        let seen = newest.entry(&record.worker).or_default();
        verdict.require(token >= *seen, || format!("{}: {what} under {token} after {seen}", record.worker));
        *seen = token.max(*seen);
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::HostRecord;
    use super::super::sample::{assert_rejected, valid_history};
    use super::*;

    #[test]
    fn a_renewal_of_an_ended_lease_is_rejected() {
        let mut bad = valid_history();
        let ended = bad.events.iter().find(|event| event.from == Some(Condition::Busy)).unwrap().clone();
        let renewal = bad.ops.iter_mut().find(|op| matches!(op.call, Call::Renew { .. })).unwrap();
        renewal.answer = Answer::Ok { revision: ended.revision + 1, effect: Effect::Done };
        assert_rejected(judge, &bad, "where it was not held");
    }

    #[test]
    fn a_return_that_ended_no_lease_is_rejected() {
        let mut bad = valid_history();
        let returned = bad.ops.iter_mut().find(|op| matches!(op.call, Call::Return { .. })).unwrap();
        let Answer::Ok { revision, .. } = &mut returned.answer else {
            panic!("expected the sample's return to succeed")
        };
        *revision += 1;
        assert_rejected(judge, &bad, "ended no lease");
    }

    #[test]
    fn an_accepted_report_that_passed_nothing_is_rejected() {
        let mut bad = valid_history();
        let report = bad.ops.iter_mut().find(|op| matches!(op.call, Call::Report { .. })).unwrap();
        let Call::Report { run, .. } = &mut report.call else { unreachable!() };
        *run += 1_000;
        assert_rejected(judge, &bad, "passed nothing");
    }

    #[test]
    fn a_refusal_that_names_nothing_newer_is_rejected() {
        let mut bad = valid_history();
        for op in &mut bad.ops {
            if let Answer::Refused { superseded_by, .. } = &mut op.answer {
                *superseded_by = None;
            }
        }
        assert_rejected(judge, &bad, "names nothing newer");
    }

    #[test]
    fn refusal_naming_the_presented_token_is_rejected() {
        let mut bad = valid_history();
        for op in &mut bad.ops {
            if let (Call::Renew { epoch, .. }, Answer::Refused { superseded_by, .. }) = (&op.call, &mut op.answer) {
                *superseded_by = Some(*epoch);
            }
        }
        assert_rejected(judge, &bad, "is not newer than 11");
    }

    #[test]
    fn only_a_lease_that_was_lost_by_a_restore_may_be_refused_for_an_older_one() {
        let mut history = valid_history();
        for op in &mut history.ops {
            if let (Call::Renew { epoch, .. }, Answer::Refused { superseded_by, .. }) = (&op.call, &mut op.answer) {
                *superseded_by = Some(*epoch - 1);
            }
        }
        assert_rejected(judge, &history, "names 10, which is not newer than 11");
        history.forgotten.insert(11);
        assert!(judge(&history).holds());
    }

    #[test]
    fn timed_out_session_needs_no_successor() {
        let mut history = valid_history();
        let report = history.ops.iter_mut().find(|op| matches!(op.call, Call::Report { run: 14, .. })).unwrap();
        report.process = "a".into();
        let reason = "SESSION_ENDED".into();
        report.answer = Answer::Refused { revision: Some(12), reason, superseded_by: None };
        assert_rejected(judge, &history, "names nothing newer");
        let opened = history.events.iter().rposition(|event| event.kind == "SessionOpened").unwrap();
        history.events[opened].kind = "SessionEnded".into();
        assert!(judge(&history).holds());
    }

    #[test]
    fn old_run_acting_after_the_next_lease_is_rejected() {
        let mut bad = valid_history();
        let first = bad.hosts.iter().find(|record| matches!(record.deed, Deed::RunActed { .. })).unwrap().clone();
        bad.hosts.push(HostRecord { at: u64::MAX, ..first });
        assert_rejected(judge, &bad, "a run acted under");
    }
}
