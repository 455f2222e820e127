//! Checks fencing and cleaning from the point of view of the workers' simulated hosts.
//!
//! * Every token that a host saw belongs to a lease of that job in the log.
//! * Every holder that a host rejected had been superseded by a later lease.
//! * A new lease finds no files from a lease that its holder returned. Expired leases are exempt, because their holder
//!   may notice late and write after the cleaning.
//! * A worker that is held for examination still has the files of its last job.
//!
//! The hosts know only tokens, so this is what a resource outside Remuda can rely on. The registry's own fencing is
//! checked by `fenced`.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{Condition, Event};

use super::verdict::Finding;
use crate::history::records::Work;

/// Checks the requests that the hosts received, in order.
pub(super) fn run_checker(work: &[Work], events: &[Event]) -> Finding {
    let granted = events.iter().filter(|event| event.to == Some(Condition::Busy));
    let leases: BTreeMap<(&str, u64), (u64, &str)> =
        granted.map(|event| ((event.worker.as_str(), event.epoch), (event.revision, event.job.as_str()))).collect();
    let returned_leases = events.iter().filter(|event| event.kind == "WorkerReturning" && event.cause == "Returned");
    let returned_leases: BTreeSet<(&str, u64)> =
        returned_leases.map(|event| (event.worker.as_str(), event.epoch)).collect();

    let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
    let mut violations = Vec::new();
    let mut rejected = 0;
    for Work { worker, token, job, taken, found, examined } in work {
        if *examined {
            if !found.contains(token) {
                violations
                    .push(format!("{worker}: held, and what the work of token {token} had left is gone: {found:?}"));
            }
            continue;
        }

        let lease = leases.get(&(worker.as_str(), *token));
        if lease.is_none_or(|(_, holder)| holder != job) {
            violations.push(format!("{worker}: {job} worked with token {token}, which the log gives to {lease:?}"));
        }
        for older in found.iter().filter(|older| returned_leases.contains(&(worker.as_str(), **older))) {
            violations
                .push(format!("{worker}: {job} got it with token {token} and what the work of token {older} had left"));
        }

        let before = newest.entry(worker).or_default();
        if *taken {
            *before = *token;
            continue;
        }

        rejected += 1;
        let by = leases.get(&(worker.as_str(), *before));
        if lease.is_some_and(|lease| by.is_none_or(|by| by.0 <= lease.0)) {
            violations.push(format!(
                "{worker}: {job} was turned away with token {token} for {before}, which is no later lease"
            ));
        }
    }

    let missing =
        if rejected == 0 { vec!["no holder was turned away: no old token was tried".to_owned()] } else { vec![] };
    Finding::new("resource", work.len() as u64, violations, missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::verdict::Validity;

    fn lease(revision: u64, epoch: u64, job: &str) -> Event {
        let worker = "p/w".to_owned();
        let job = job.to_owned();
        Event { revision, worker, job, epoch, to: Some(Condition::Busy), ..Event::default() }
    }

    fn work(token: u64, job: &str, taken: bool) -> Work {
        Work { worker: "p/w".into(), token, job: job.into(), taken, found: Vec::new(), examined: false }
    }

    #[test]
    fn accepts_host_rejecting_a_stale_token() {
        let events = [lease(3, 5, "a"), lease(9, 7, "b")];
        let requests = [work(5, "a", true), work(7, "b", true), work(5, "a", false)];
        assert_eq!(run_checker(&requests, &events).validity, Validity::Valid);
        assert_eq!(run_checker(&requests[..2], &events).validity, Validity::Unknown, "no old token was tried");
    }

    #[test]
    fn rejects_unknown_or_shared_token() {
        let events = [lease(3, 5, "a"), lease(9, 7, "b")];
        assert_eq!(run_checker(&[work(6, "a", true)], &events).validity, Validity::Invalid);
        assert_eq!(run_checker(&[work(7, "b", true), work(7, "a", true)], &events).validity, Validity::Invalid);
    }

    #[test]
    fn rejects_host_refusing_a_newer_lease() {
        let events = [lease(3, 7, "a"), lease(9, 5, "b")];
        assert_eq!(run_checker(&[work(7, "a", true), work(5, "b", false)], &events).validity, Validity::Invalid);
    }

    #[test]
    fn a_held_worker_that_was_cleaned_is_rejected() {
        let events = [lease(3, 5, "a"), lease(9, 7, "b")];
        let examined = |found| Work { found, examined: true, ..work(7, "", true) };
        let requests = |found| [work(5, "a", true), work(7, "b", true), examined(found), work(5, "a", false)];
        assert_eq!(run_checker(&requests(vec![7]), &events).validity, Validity::Valid);
        assert_eq!(run_checker(&requests(vec![]), &events).validity, Validity::Invalid);
    }

    #[test]
    fn rejects_leftovers_from_a_returned_lease() {
        let returned = |epoch, cause: &str| Event {
            kind: "WorkerReturning".into(),
            cause: cause.into(),
            to: Some(Condition::Cleaning),
            ..lease(6, epoch, "a")
        };
        let second = Work { found: vec![5], ..work(7, "b", true) };
        let requests = [work(5, "a", true), second, work(5, "a", false)];
        let events = |cause| [lease(3, 5, "a"), returned(5, cause), lease(9, 7, "b")];
        assert_eq!(run_checker(&requests, &events("Returned")).validity, Validity::Invalid);
        assert_eq!(
            run_checker(&requests, &events("Expired")).validity,
            Validity::Valid,
            "the holder's request may have arrived after the expiry"
        );
    }
}
