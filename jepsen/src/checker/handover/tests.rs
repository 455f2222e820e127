//! Tests the `handover` checker on histories of one lease per resource. Times are in milliseconds.

use std::ops::Range;

use remuda_tests::guarantees::history::Effect;

use super::*;
use crate::checker::model::sample::lost;
use crate::checker::verdict::Validity::{self, Invalid, Unknown, Valid};
use crate::plan::pools::short_name;

const EPOCH: u64 = 7;
/// The time at which the leases end. The log has one revision per millisecond.
const END: u64 = 5_000;

/// A history in which all resources are used alike.
struct History {
    /// The cause with which the leases end.
    cause: &'static str,
    /// The actor who ends the leases, which is empty for a holder's own return.
    actor: &'static str,
    /// The resources that the run has.
    has_resource: fn(&Revocation) -> bool,
    last_write: u64,
    reset: Option<u64>,
    /// The time in which the holders do not write.
    paused: Range<u64>,
    /// The time in which no renewal gets a response.
    partitioned: Range<u64>,
    /// The duration of each renewal.
    latency: u64,
}

/// Holders that stop three seconds after the end of their leases, just before the reset.
const ORDERLY: History = History {
    cause: "Revoked",
    actor: "",
    has_resource: |_| true,
    last_write: END + 3_000,
    reset: Some(END + 3_050),
    paused: 0..0,
    partitioned: 0..0,
    latency: 20,
};

/// Holders that are still writing when the notice runs out.
const OVERDUE: History = History { last_write: END + 14_000, reset: Some(END + 10_050), ..ORDERLY };

impl History {
    fn check(&self) -> (Finding, RevocationCounts) {
        let end = |resource: Revocation| Event {
            revision: END,
            worker: short_name(&resource.worker()),
            from: Some(Condition::Busy),
            to: Some(Condition::Cleaning),
            cause: self.cause.into(),
            actor: self.actor.into(),
            epoch: EPOCH,
            ..Event::default()
        };
        let renewal = |sent: u64| Op {
            invoked_at: sent * MILLISECOND,
            returned_at: Some((sent + self.latency) * MILLISECOND),
            answer: Answer::Ok { revision: sent, effect: Effect::Done },
            ..lost(sent, Call::Renew { worker: "default/w-1".into(), epoch: 1 })
        };
        let events: Vec<Event> = Revocation::all().filter(self.has_resource).map(end).collect();
        let ops: Vec<Op> =
            (0..30_000).step_by(50).filter(|sent| !self.partitioned.contains(sent)).map(renewal).collect();
        let details: Vec<Detail> = Revocation::all().flat_map(|resource| self.accesses(resource)).collect();
        run_checker(&events, &ops, &details)
    }

    fn accesses(&self, resource: Revocation) -> Vec<Detail> {
        let access = |kind, token, time: u64| Access { resource, kind, token, time: time * MILLISECOND };
        let mut accesses = vec![access(AccessKind::Reset, EPOCH - 1, 0)];
        let writes = (1_000..=self.last_write).step_by(100).filter(|time| !self.paused.contains(time));
        accesses.extend(writes.map(|time| access(AccessKind::Write, EPOCH, time)));
        if let Some(reset) = self.reset {
            accesses.push(access(AccessKind::Reset, EPOCH + 1, reset));
            accesses.push(access(AccessKind::Write, EPOCH + 2, reset + 10));
        }
        accesses.sort_by_key(|access| access.time);
        accesses.into_iter().map(Detail::Accessed).collect()
    }

    fn validity(&self) -> Validity {
        self.check().0.validity
    }
}

#[test]
fn holders_that_stop_before_the_reset_are_valid() {
    let (finding, counts) = ORDERLY.check();
    assert_eq!(finding.validity, Valid, "{finding:?}");
    assert!(Revocation::all().all(|revocation| counts[&revocation] == 1), "{counts:?}");
}

#[test]
fn a_write_after_the_reset_is_invalid() {
    assert_eq!(History { reset: Some(END + 50), ..ORDERLY }.validity(), Invalid);
    assert_eq!(OVERDUE.validity(), Invalid);
    let (finding, _) = History { reset: Some(END + 2_950), ..ORDERLY }.check();
    assert!(finding.violations[0].contains("wrote 1 times after the reset by run 8"), "{finding:?}");
}

#[test]
fn a_holder_that_returned_its_worker_must_have_stopped() {
    assert_eq!(History { cause: "Returned", reset: Some(END + 50), ..ORDERLY }.validity(), Invalid);
}

#[test]
fn a_paused_slow_or_partitioned_holder_is_excused() {
    assert_eq!(History { paused: END + 500..END + 9_000, ..OVERDUE }.validity(), Unknown);
    assert_eq!(History { partitioned: END + 500..END + 9_000, ..OVERDUE }.validity(), Unknown);
    assert_eq!(History { partitioned: END - 2_000..END + 9_000, ..OVERDUE }.validity(), Unknown);
    assert_eq!(History { latency: 400, ..OVERDUE }.validity(), Unknown);
}

#[test]
fn a_holder_that_stops_within_the_notice_is_healthy_on_a_slow_machine() {
    let slow = History { latency: 2_000, last_write: END + 8_000, reset: Some(END + 8_050), ..ORDERLY };
    assert_eq!(slow.validity(), Valid);
    assert_eq!(History { reset: Some(END + 2_000), ..slow }.validity(), Invalid);
}

#[test]
fn a_failover_or_an_outage_after_the_notice_is_no_excuse() {
    assert_eq!(History { partitioned: END..END + 2_000, ..OVERDUE }.validity(), Invalid);
    assert_eq!(History { partitioned: END + 10_000..END + 14_000, ..OVERDUE }.validity(), Invalid);
}

#[test]
fn an_expiry_excuses_the_holder_unless_it_is_at_the_maximum() {
    let (finding, _) = History { cause: "LeaseExpired", reset: Some(END + 50), ..ORDERLY }.check();
    assert_eq!(finding.violations.len(), 1, "{finding:?}");
    assert!(finding.violations[0].contains("handover-lease-max"), "{finding:?}");
}

#[test]
fn a_run_that_takes_no_lease_from_a_writing_holder_is_unknown() {
    assert_eq!(run_checker(&[], &[], &[]).0.validity, Unknown);
    assert_eq!(History { cause: "Returned", ..ORDERLY }.validity(), Unknown);
    assert_eq!(History { last_write: END - 1_000, ..ORDERLY }.validity(), Unknown);
    assert_eq!(History { reset: None, ..ORDERLY }.validity(), Unknown);
}

#[test]
fn a_return_by_job_must_wait_for_the_holder() {
    let by_job = History { cause: "Returned", actor: "scheduler", ..ORDERLY };
    assert_eq!(by_job.validity(), Valid);
    assert_eq!(History { reset: Some(END + 50), ..by_job }.validity(), Invalid);
}

#[test]
fn a_stored_run_may_lack_only_the_resource_that_is_returned_by_job() {
    assert_eq!(History { has_resource: |resource| *resource != Revocation::ReturnByJob, ..ORDERLY }.validity(), Valid);
    assert_eq!(History { has_resource: |resource| *resource != Revocation::Stop, ..ORDERLY }.validity(), Unknown);
}
