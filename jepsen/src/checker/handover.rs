//! Checks that a healthy holder of a lease-only worker has stopped writing before its resource is reset.
//!
//! A holder whose lease expired is excused, because it failed to renew for a whole TTL. Any other is healthy if it
//! stopped within the notice that the cluster guarantees, or if the history shows that it could have. To decide that,
//! the notice is divided into slots, and only a few may be impaired. A slot is *impaired* unless:
//!
//! * the holder's command wrote in it, so it was running, and
//! * another client on the holder's machine got a prompt response to a renewal in it, so the cluster was reachable.
//!
//! A slow machine or a partition can only impair more slots, and so makes the run inconclusive rather than invalid.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{Answer, Call, Condition, Event, Op};

use super::verdict::Finding;
use crate::history::observations::{Access, AccessKind, Detail};
use crate::plan::handover::Revocation;
use crate::plan::value_name;

/// One millisecond on the history's clock.
const MILLISECOND: u64 = 1_000_000;
/// The least time for which the cluster delays a cleaning, unless someone confirms that the holder has stopped.
const NOTICE: u64 = 10_000 * MILLISECOND;
/// The length of a slot, in which a running holder writes five times.
const SLOT: u64 = 500 * MILLISECOND;
/// The number of impaired slots that a healthy holder may have, which is enough for one failover. That leaves 7.5 s of
/// the notice. A holder needs 1 s until its next renewal, 1 s to react, and at most 5 s until it kills its command.
const MAX_IMPAIRED_SLOTS: usize = 5;
/// The longest duration of a prompt renewal. It is the client library's shortest timeout for one attempt.
const PROMPT_RENEWAL: u64 = 300 * MILLISECOND;

/// How many leases were taken from healthy holders in each way.
pub(crate) type RevocationCounts = BTreeMap<Revocation, u64>;

/// A renewal by one of the harness's clients that the cluster granted or refused.
struct Renewal {
    sent: u64,
    received: u64,
    revision: u64,
}

impl Renewal {
    /// Returns `None` if `op` is another call, or did not get a response from the log.
    fn of(op: &Op) -> Option<Self> {
        let revision = match (&op.call, &op.answer) {
            (Call::Renew { .. }, Answer::Ok { revision, .. }) => *revision,
            (Call::Renew { .. }, Answer::Refused { revision, .. }) => (*revision)?,
            _ => return None,
        };
        Some(Self { sent: op.invoked_at, received: op.returned_at?, revision })
    }
}

/// The uses of a resource that were recorded since the start of one lease.
#[derive(Default)]
struct ResourceUse {
    /// The times of the holder's writes.
    writes: BTreeSet<u64>,
    /// The token of the first cleaning run that reset the resource after this lease.
    reset_by: Option<u64>,
    /// The number of the holder's writes after that reset.
    late_writes: u64,
}

impl ResourceUse {
    /// Collects the use under the lease `epoch` from all accesses to its resource.
    fn of(epoch: u64, accesses: &[Access]) -> Self {
        let mut found = Self::default();
        for access in accesses {
            match access.kind {
                AccessKind::Reset if access.token > epoch => found.reset_by = found.reset_by.or(Some(access.token)),
                AccessKind::Write if access.token == epoch => {
                    found.writes.insert(access.time);
                    found.late_writes += u64::from(found.reset_by.is_some());
                }
                AccessKind::Reset | AccessKind::Write => {}
            }
        }
        found
    }

    /// Returns `true` if the holder, whose lease ended at the time `ended`, stopped within the notice or could have.
    fn is_healthy(&self, ended: u64, prompt_responses: &BTreeSet<u64>) -> bool {
        let has_any = |times: &BTreeSet<u64>, start: u64| times.range(start..start + SLOT).next().is_some();
        let starts = (0..NOTICE / SLOT).map(|slot| ended + slot * SLOT);
        let impaired = starts.filter(|start| !has_any(&self.writes, *start) || !has_any(prompt_responses, *start));
        // Leave a margin of one slot, because the cluster measures the notice in log time, which advances in ticks.
        let stopped_in_time = self.writes.last().is_none_or(|last| *last < ended + NOTICE - SLOT);
        stopped_in_time || impaired.count() <= MAX_IMPAIRED_SLOTS
    }
}

/// Checks every ended lease of the workload's resources. The finding is unknown unless a lease was taken from a healthy
/// holder in every way.
pub(super) fn run_checker(events: &[Event], ops: &[Op], details: &[Detail]) -> (Finding, RevocationCounts) {
    let renewals: Vec<Renewal> = ops.iter().filter_map(Renewal::of).collect();
    let prompt = renewals.iter().filter(|renewal| renewal.received - renewal.sent <= PROMPT_RENEWAL);
    let prompt_responses: BTreeSet<u64> = prompt.map(|renewal| renewal.received).collect();
    let mut accesses: BTreeMap<Revocation, Vec<Access>> = BTreeMap::new();
    for detail in details {
        if let Detail::Accessed(access) = detail {
            accesses.entry(access.resource).or_default().push(*access);
        }
    }

    let mut counts: RevocationCounts = Revocation::all().map(|revocation| (revocation, 0)).collect();
    // Runs that were stored before workers could be returned by job have no such resource.
    if !events.iter().any(|event| Revocation::of_worker(&event.worker) == Some(Revocation::ReturnByJob)) {
        counts.remove(&Revocation::ReturnByJob);
    }

    let mut violations = Vec::new();
    for end in events.iter().filter(|event| event.from == Some(Condition::Busy)) {
        let Some(resource) = Revocation::of_worker(&end.worker) else { continue };
        if end.cause == "LeaseExpired" && resource != Revocation::LeaseMax {
            continue;
        }
        let used = ResourceUse::of(end.epoch, accesses.get(&resource).map_or(&[], Vec::as_slice));
        let ended = earliest_commit_time(end.revision, &renewals);
        let Some(run) = used.reset_by.filter(|_| used.is_healthy(ended, &prompt_responses)) else { continue };
        if used.late_writes > 0 {
            let Event { worker, epoch, cause, .. } = end;
            violations.push(format!(
                "{:?} {worker}: the healthy holder of epoch {epoch} ({cause}) wrote {} times after the reset by run \
                 {run}",
                end.position(),
                used.late_writes
            ));
        }
        let was_writing = used.writes.last().is_some_and(|last| *last > ended);
        let by_holder = end.cause == "Returned" && end.actor.is_empty();
        if was_writing && !by_holder {
            *counts.entry(resource).or_default() += 1;
        }
    }
    let unexercised = counts.iter().filter(|(_, count)| **count == 0);
    let missing =
        unexercised.map(|(way, _)| format!("no lease was taken from a healthy holder by {}", value_name(*way)));
    (Finding::new("handover", counts.values().sum(), violations, missing.collect()), counts)
}

/// Returns a time at which `revision` was not committed yet: the last at which a renewal was sent that precedes it in
/// the log. No other renewal succeeded in between, so an estimate that is too early only adds impaired slots.
fn earliest_commit_time(revision: u64, renewals: &[Renewal]) -> u64 {
    renewals.iter().filter(|renewal| renewal.revision < revision).map(|renewal| renewal.sent).max().unwrap_or(0)
}
