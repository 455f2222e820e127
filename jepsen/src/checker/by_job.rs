//! Checks that a return by worker and job ends only the lease that its caller means, however late it arrives.
//!
//! ```text
//!   a lease ends by such a call   the call's actor names that lease
//!   success                       the lease was returned, or its former holder was declared stopped, at that revision
//!   already returned              the lease was returned at that revision or earlier
//!   LEASE_ENDED                   the lease ended, but not by a return
//!   EPOCH_NEEDED                  the call had no epoch, and the worker has had several jobs with that id
//!   JOB_NOT_FOUND                 never, because the clients name only jobs that they ran within the last hour
//! ```

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{Condition, Event};

use super::verdict::Finding;
use crate::history::observations::{Detail, JobReturn, JobReturnResponse};
use crate::plan::pools::short_name;

/// The leases of a run, as reconstructed from its events.
#[derive(Default)]
struct Leases<'a> {
    /// The number of leases by worker and job id.
    grants: BTreeMap<(&'a str, &'a str), u64>,
    /// The event that ended each lease, by epoch.
    ends: BTreeMap<u64, &'a Event>,
    /// The workers and revisions at which a former holder was declared stopped.
    confirmations: BTreeSet<(&'a str, u64)>,
}

impl<'a> Leases<'a> {
    fn new(events: &'a [Event]) -> Self {
        let mut leases = Self::default();
        for event in events {
            if event.to == Some(Condition::Busy) {
                *leases.grants.entry((&event.worker, &event.job)).or_default() += 1;
            } else if event.from == Some(Condition::Busy) {
                leases.ends.insert(event.epoch, event);
            } else if event.kind == "HolderStopped" {
                leases.confirmations.insert((&event.worker, event.revision));
            }
        }
        leases
    }

    /// Returns `true` if the log agrees with this response.
    fn allows(&self, call: &JobReturn, response: JobReturnResponse) -> bool {
        let worker = short_name(&call.worker);
        let end = self.ends.get(&call.epoch);

        match response {
            JobReturnResponse::Returned { revision, epoch, return_id, already_returned, .. } => {
                let Some(end) = end.filter(|end| end.epoch == epoch && end.revision <= revision) else { return false };
                let is_its_return = end.cause == "Returned" && end.run == return_id;
                if already_returned {
                    return is_its_return;
                }

                let ended_the_wait = call.work_stopped && self.confirmations.contains(&(worker.as_str(), revision));
                ended_the_wait || (is_its_return && end.revision == revision)
            }
            JobReturnResponse::LeaseEnded => end.is_some_and(|end| end.cause != "Returned"),
            JobReturnResponse::EpochNeeded => {
                let grants = self.grants.get(&(worker.as_str(), call.job.as_str()));
                !call.sends_epoch && grants.is_some_and(|count| *count > 1)
            }
            JobReturnResponse::JobNotFound => false,
        }
    }
}

/// Checks the leases that such calls ended, and the responses. Returns `None` if the run has neither.
pub(super) fn run_checker(events: &[Event], details: &[Detail]) -> Option<Finding> {
    let leases = Leases::new(events);
    let mut checked = 0;
    let mut violations = Vec::new();

    for end in leases.ends.values() {
        let Some(intended) = JobReturn::epoch_in_actor(&end.actor) else { continue };
        checked += 1;
        if intended != end.epoch {
            let Event { worker, epoch, .. } = end;
            violations
                .push(format!("{:?} {worker}: the return of epoch {intended} ended epoch {epoch}", end.position()));
        }
    }

    for detail in details {
        let Detail::ReturnedByJob { call, response } = detail else { continue };
        checked += 1;
        if !leases.allows(call, *response) {
            let end = leases.ends.get(&call.epoch).map(|end| (end.revision, &end.cause));
            violations.push(format!("{call:?} got {response:?}, but the end of that lease in the log is {end:?}"));
        }
    }

    (checked > 0).then(|| Finding::new("by_job", checked, violations, Vec::new()))
}
