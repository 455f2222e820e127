//! Records the leases granted to the benchmark's clients and checks them against the pool's events.
//!
//! During the run, the clients only record their requests and responses. Afterward these records are compared with the
//! pool's events, in order.
//!
//! ```text
//!   granted(worker, epoch, revision) ┐                        ┌ to Busy, from Busy, cleaned
//!   returned(revision)               ├──> check(held, events) <┘
//!   unknown(job)                     ┘        └──> descriptions of violations; empty if none
//! ```
//!
//! # Invariants
//!
//! * Every response is checked. A lease whose return got no response is still compared with the events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use parking_lot::Mutex;

/// A lease as observed by the client that held it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct HeldLease {
    /// The worker's name.
    pub(super) worker: String,
    /// The name of the job that holds the lease.
    pub(super) job: String,
    /// The lease's fencing token.
    pub(super) epoch: u64,
    /// The revision (Raft log index) at which the lease was granted.
    pub(super) granted: u64,
    /// The time at which the client received the lease. The lease began no later than this.
    pub(super) granted_at: Instant,
    /// The time at which the client first asked to return the worker. The lease lasted at least until then.
    pub(super) sent: Option<Instant>,
    /// The revision (Raft log index) at which the lease ended, if a response reported it.
    pub(super) ended: Option<u64>,
}

/// The kinds of cluster events that the benchmark's consistency checks use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EventKind {
    /// The worker was leased.
    Begun,
    /// The worker's lease ended.
    Ended,
    /// The worker's cleaning report was accepted.
    Cleaned,
}

/// A cluster event, reduced to the fields that the benchmark's consistency checks need.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct LeaseEvent {
    /// The event's revision (Raft log index). Events are ordered by revision, and then by their position within that
    /// log entry.
    pub(super) revision: u64,
    /// The kind of event.
    pub(super) what: EventKind,
    /// The worker's name.
    pub(super) worker: String,
    /// The lease's fencing token, or zero if the event does not concern a lease.
    pub(super) epoch: u64,
    /// The name of the job that holds the lease.
    pub(super) job: String,
}

/// A record of the responses that the benchmark's clients have received.
#[derive(Debug, Default)]
pub(super) struct LeaseLedger {
    records: Mutex<LedgerRecords>,
}

#[derive(Debug, Default)]
struct LedgerRecords {
    held: Vec<HeldLease>,
    /// The names of the jobs whose lease request got no response, and so may have been granted.
    unknown: BTreeSet<String>,
}

/// The position of a lease in a [`LeaseLedger`]'s list of granted leases.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseIndex(usize);

impl LeaseLedger {
    /// Records a granted lease.
    pub(super) fn record_grant(&self, held: HeldLease) -> LeaseIndex {
        let mut records = self.records();
        records.held.push(held);
        LeaseIndex(records.held.len() - 1)
    }

    /// Records an acquire that got no response and may have been granted.
    pub(super) fn record_unanswered_acquire(&self, job: &str) {
        self.records().unknown.insert(job.to_owned());
    }

    /// Records the time at which a client first asks to end the lease `entry` and give its worker back.
    pub(super) fn record_return_sent(&self, entry: LeaseIndex, at: Instant) {
        self.records().held[entry.0].sent.get_or_insert(at);
    }

    /// Records that the cluster confirmed the end of the lease `entry`, at the Raft log index `revision`.
    pub(super) fn record_return(&self, entry: LeaseIndex, revision: u64) {
        self.records().held[entry.0].ended = Some(revision);
    }

    /// Returns the highest revision (Raft log index) in any recorded response.
    pub(super) fn last_revision(&self) -> u64 {
        self.records().held.iter().map(|held| held.ended.unwrap_or(held.granted)).max().unwrap_or(0)
    }

    /// Checks the recorded leases against `events` and returns a description of each violated guarantee.
    pub(super) fn check(&self, events: &[LeaseEvent]) -> Vec<String> {
        let records = self.records();
        let mut violations = check_responses(&records.held);
        violations.extend(check_events(events));
        violations.extend(check_responses_match_events(&records.held, &records.unknown, events));
        violations
    }

    /// Returns how many leases were granted, and how many of those the cluster has confirmed as ended.
    pub(super) fn lease_and_return_counts(&self) -> (usize, usize) {
        let records = self.records();
        (records.held.len(), records.held.iter().filter(|held| held.ended.is_some()).count())
    }

    fn records(&self) -> parking_lot::MutexGuard<'_, LedgerRecords> {
        self.records.lock()
    }
}

/// Checks that no two clients held a worker at the same time, judging by both their clocks and the revisions in their
/// responses. Returns a description of each violation.
fn check_responses(held: &[HeldLease]) -> Vec<String> {
    let mut by_worker: BTreeMap<&str, Vec<&HeldLease>> = BTreeMap::new();
    for lease in held {
        by_worker.entry(&lease.worker).or_default().push(lease);
    }

    let mut violations = Vec::new();
    for (worker, mut leases) in by_worker {
        leases.sort_by_key(|lease| (lease.epoch, lease.granted));
        for pair in leases.windows(2) {
            let a = pair[0];
            let b = pair[1];
            let describe = |what: &str| {
                let one = (&a.job, a.epoch, a.granted);
                let other = (&b.job, b.epoch, b.granted);
                format!(
                    "single_holder: {worker} {what}: {} epoch {} at revision {}, {} epoch {} at revision {}",
                    one.0, one.1, one.2, other.0, other.1, other.2
                )
            };

            if a.epoch == b.epoch {
                violations.push(describe("was leased twice under one epoch"));
            } else if b.granted <= a.granted {
                violations.push(describe("was leased with epochs that do not increase"));
            } else if a.ended.is_some_and(|ended| b.granted <= ended) {
                violations.push(describe("was leased before its earlier lease had ended"));
            } else if a.sent.is_some_and(|sent| b.granted_at < sent) {
                violations.push(describe("was held by two jobs at once"));
            }
        }
    }
    violations
}

/// Checks the cluster's events for overlapping leases, reused fencing tokens, leases that end without having begun, and
/// workers that were cleaned while leased. Returns a description of each violation.
fn check_events(events: &[LeaseEvent]) -> Vec<String> {
    let mut open: BTreeMap<&str, u64> = BTreeMap::new();
    let mut last: BTreeMap<&str, u64> = BTreeMap::new();
    let mut violations = Vec::new();

    for event in events {
        let worker = event.worker.as_str();
        let epoch = event.epoch;
        let revision = event.revision;
        match event.what {
            EventKind::Begun => {
                if let Some(other) = open.insert(worker, epoch) {
                    violations.push(format!(
                        "single_holder: {worker} leased at revision {revision} while epoch {other} was still leased"
                    ));
                }
                if last.insert(worker, epoch).is_some_and(|before| before >= epoch) {
                    violations
                        .push(format!("single_holder: {worker}: epoch {epoch} at revision {revision} is not new"));
                }
            }
            EventKind::Ended => {
                if open.remove(worker) != Some(epoch) {
                    violations.push(format!(
                        "faithful_events: {worker}: epoch {epoch} ended at revision {revision} but never began"
                    ));
                }
            }
            EventKind::Cleaned => {
                if open.contains_key(worker) {
                    violations.push(format!("one_door: {worker} was cleaned at revision {revision} while leased"));
                }
            }
        }
    }
    violations
}

/// Checks that every response has a matching event, and that every lease in the events was requested by one of our
/// clients.
fn check_responses_match_events(
    held: &[HeldLease],
    unanswered_jobs: &BTreeSet<String>,
    events: &[LeaseEvent],
) -> Vec<String> {
    let of = |what| events.iter().filter(move |event| event.what == what);
    let begun: BTreeMap<(&str, u64), &LeaseEvent> =
        of(EventKind::Begun).map(|e| ((e.worker.as_str(), e.epoch), e)).collect();
    let ended: BTreeMap<(&str, u64), u64> =
        of(EventKind::Ended).map(|e| ((e.worker.as_str(), e.epoch), e.revision)).collect();

    let mut ours = BTreeSet::new();
    let mut violations = Vec::new();
    for lease in held {
        let key = (lease.worker.as_str(), lease.epoch);
        ours.insert(key);
        match begun.get(&key) {
            Some(event) if event.revision == lease.granted && event.job == lease.job => {}
            found => violations.push(format!("acked_is_durable: {lease:?} was granted; the events say {found:?}")),
        }

        match (lease.ended, ended.get(&key)) {
            (Some(answered), Some(event)) if answered == *event => {}
            // The return got no response, so there is nothing to compare the event with.
            (None, Some(_)) => {}
            (answered, event) => {
                violations.push(format!(
                    "no_lost_worker: {} epoch {}: its return was acknowledged at {answered:?}, its event is at \
                     {event:?}",
                    lease.worker, lease.epoch
                ));
            }
        }
    }

    for (key, event) in &begun {
        if !ours.contains(key) && !unanswered_jobs.contains(&event.job) {
            violations.push(format!("exactly_once: {event:?} was not requested by this run"));
        }
    }
    violations
}

#[cfg(test)]
mod tests;
