//! Checks what a cluster inherits when it is restored from a backup or recovered from the last surviving disk.
//!
//! ```text
//!   cluster 0 ── events ──┬── backup ──> initial workers of cluster 1 ── events of cluster 1 ── ...
//!                         └── changes after the backup: lost to the cluster, but the workers' hosts saw them
//! ```
//! * Each cluster upholds all guarantees on its own, including for the state that it inherited.
//! * Everything acknowledged before a backup is in the backup, and the next cluster does not roll it back.
//! * Revisions and tokens only grow from one cluster to the next, and a request takes effect in only one cluster.
//! * A lease continues if both its holder and the worker's agent still know it. It ends if the agent saw it superseded.
//!
//! The `resource` checker detects hosts that serve two holders and workers that are leased dirty, across all clusters.

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::{Answer, Call, Condition, Event, Op};

use super::verdict::Finding;
use crate::history::KEEPER_JOB_PREFIX;
use crate::history::replica_log::Logs;
use crate::history::store::{InheritedWorker, Succession};

/// The event cause of a lease that ended because its time to live ran out.
const EXPIRED: &str = "LeaseExpired";

/// The recorded data of a run with several successive clusters.
pub(super) struct Lineage<'a> {
    /// The log of each cluster, oldest first.
    pub(super) logs: &'a [Logs],
    /// The restore or recovery between each pair of consecutive clusters.
    pub(super) successions: &'a [Succession],
    /// The client calls to all clusters.
    pub(super) ops: &'a [Op],
}

/// A worker's state at some revision, reconstructed from the log.
#[derive(Debug, Clone, Copy)]
struct WorkerRow<'a> {
    state: Condition,
    token: u64,
    lease: Option<(u64, &'a str)>,
}

/// Replays `events` and returns the resulting state of every worker.
fn replay_workers(events: &[Event]) -> BTreeMap<&str, WorkerRow<'_>> {
    let mut workers: BTreeMap<&str, WorkerRow<'_>> = BTreeMap::new();
    for event in events.iter().filter(|event| event.moves()) {
        let Some(state) = event.to else {
            workers.remove(event.worker.as_str());
            continue;
        };
        let before = workers.get(event.worker.as_str());
        let lease = match state {
            Condition::Busy if event.from != Some(Condition::Busy) => Some((event.epoch, event.job.as_str())),
            Condition::Busy => before.and_then(|known| known.lease),
            _ => None,
        };
        let issued_token = match state {
            Condition::Busy => event.epoch,
            Condition::Cleaning => event.run,
            _ => 0,
        };
        let token = issued_token.max(before.map_or(0, |known| known.token));
        workers.insert(&event.worker, WorkerRow { state, token, lease });
    }
    workers
}

/// Converts a cluster's inherited workers into synthetic events just before its first revision, because the guarantee
/// checkers read only events.
fn inherited_events(workers: &[InheritedWorker], first: &Event) -> Vec<Event> {
    let revision = first.revision.saturating_sub(1);
    let term = first.term;
    let log_time = first.log_time;

    let mut events = Vec::new();
    for InheritedWorker { worker, state, token, lease } in workers {
        let mut moved = |from, to, more: Event| {
            let ordinal = u32::try_from(events.len()).expect("the number of events fits in a u32");
            let worker = worker.clone();
            let kind = "Inherited".to_owned();
            let from = Some(from);
            let to = Some(to);
            events.push(Event { revision, ordinal, term, log_time, kind, worker, from, to, ..more });
        };

        if let Some((epoch, job)) = lease {
            moved(Condition::Available, Condition::Busy, Event { epoch: *epoch, job: job.clone(), ..Event::default() });
            continue;
        }

        let run = Event { run: *token, attempt: 1, ..Event::default() };
        moved(Condition::Available, Condition::Cleaning, run.clone());
        if *state != Condition::Cleaning {
            moved(Condition::Cleaning, *state, run);
        }
    }
    events
}

impl Lineage<'_> {
    /// Returns a cluster's events, preceded by synthetic events for its inherited state.
    pub(super) fn events(&self, cluster: usize) -> Vec<Event> {
        let own = &self.logs[cluster].events;
        let before = cluster.checked_sub(1).map(|before| &self.successions[before].workers);
        let inherited = own.first().zip(before).map(|(first, workers)| inherited_events(workers, first));
        inherited.into_iter().flatten().chain(own.iter().cloned()).collect()
    }

    /// Returns the epochs of leases that earlier clusters granted after the backup from which `cluster` descends.
    pub(super) fn forgotten(&self, cluster: usize) -> BTreeSet<u64> {
        let granted = |cluster: usize, until: u64| {
            let events = self.logs[cluster].events.iter().filter(move |event| event.revision <= until);
            let granted = events.filter(|event| event.to == Some(Condition::Busy) && event.from != event.to);
            granted.map(|event| event.epoch)
        };
        let mut known = BTreeSet::new();
        let mut descendant = cluster;
        while let Some(before) = descendant.checked_sub(1) {
            let Succession { parent, revision, .. } = &self.successions[before];
            known.extend(granted(*parent, *revision));
            descendant = *parent;
        }
        let all = (0..cluster).flat_map(|earlier| granted(earlier, u64::MAX));
        all.filter(|epoch| !known.contains(epoch)).collect()
    }

    /// Returns the calls that `cluster` responded to, identified by revision, plus the calls without a revision that it
    /// may have received.
    pub(super) fn ops(&self, cluster: usize) -> Vec<Op> {
        let of = |revision: u64| self.logs[..self.successions.len()].iter().filter(|log| log.last < revision).count();
        let from = cluster.checked_sub(1).map_or(0, |before| self.successions[before].began);
        let until = self.successions.get(cluster).map_or(u64::MAX, |next| next.ended);
        let here = |op: &&Op| match op.answer {
            Answer::Ok { revision, .. } | Answer::Refused { revision: Some(revision), .. } => of(revision) == cluster,
            _ => op.invoked_at < until && op.returned_at.is_none_or(|at| at > from),
        };
        self.ops.iter().filter(here).cloned().collect()
    }

    /// Checks that each cluster preserves what it must from its predecessors.
    pub(super) fn run_checker(&self) -> Finding {
        let mut violations = Vec::new();
        let mut checked = 0;
        for (index, succession) in self.successions.iter().enumerate() {
            let next = index + 1;
            checked += succession.workers.len() as u64;
            self.check_monotonicity(next, &mut violations);
            self.check_initial_state(next, succession, &mut violations);
            self.check_inherited_leases(next, succession, &mut violations);
            self.check_duplicate_grants(next, &mut violations);
        }
        let missing = if checked == 0 { vec!["no cluster was followed by another".to_owned()] } else { Vec::new() };
        Finding::new("lineage", checked, violations, missing)
    }

    /// Checks that revisions and tokens in cluster `next` are higher than in all earlier clusters.
    fn check_monotonicity(&self, next: usize, violations: &mut Vec<String>) {
        let before = &self.logs[..next];
        let issued_token = |event: &Event| match event.to {
            Some(Condition::Busy) if event.from != Some(Condition::Busy) => event.epoch,
            Some(Condition::Cleaning) => event.run,
            _ => 0,
        };
        let newest = before.iter().flat_map(|log| &log.events).map(issued_token).max().unwrap_or(0);
        let last = before.iter().map(|log| log.last).max().unwrap_or(0);
        let own = &self.logs[next].events;
        if let Some(first) = own.first().filter(|first| first.revision <= last) {
            violations.push(format!(
                "cluster {next} begins with revision {}, though {last} was known before",
                first.revision
            ));
        }
        if let Some(event) = own.iter().find(|event| issued_token(event) > 0 && issued_token(event) <= newest) {
            let at = event.position();
            let token = issued_token(event);
            violations.push(format!("{at:?} {}: token {token} is drawn, though {newest} was before", event.worker));
        }
    }

    /// Checks that the backup holds everything acknowledged before it, and that cluster `next` starts with the same
    /// workers. No worker may be offered before its agent has reconnected.
    fn check_initial_state(&self, next: usize, succession: &Succession, violations: &mut Vec<String>) {
        let Succession { parent, revision, acknowledged, workers, .. } = succession;
        if revision < acknowledged {
            violations
                .push(format!("cluster {next} holds {revision} of what had been acknowledged up to {acknowledged}"));
        }
        let mut events = self.events(*parent);
        events.retain(|event| event.revision <= *revision);
        let found: BTreeMap<&str, &InheritedWorker> = workers.iter().map(|one| (one.worker.as_str(), one)).collect();
        for (worker, was) in replay_workers(&events) {
            let Some(is) = found.get(worker) else {
                violations.push(format!("cluster {next} lacks {worker}, which was {:?}", was.state));
                continue;
            };
            let same = is.lease.as_ref().map(|(epoch, job)| (*epoch, job.as_str())) == was.lease;
            if is.token < was.token || (is.token == was.token && !same) {
                violations.push(format!("cluster {next} begins with {is:?}, which had been {was:?}"));
            }
            if matches!(is.state, Condition::Ready | Condition::Available) {
                violations.push(format!("cluster {next} offers {worker} before its agent was heard"));
            }
        }
    }

    /// Checks that inherited leases continue or end according to what the agents saw in the previous cluster.
    fn check_inherited_leases(&self, next: usize, succession: &Succession, violations: &mut Vec<String>) {
        let before = self.events(next - 1);
        let before = replay_workers(&before);
        let returned: BTreeSet<(&str, u64)> = self
            .ops
            .iter()
            .filter(|op| op.invoked_at < succession.ended)
            .filter_map(|op| match &op.call {
                Call::Return { worker, epoch, .. } => Some((worker.as_str(), *epoch)),
                _ => None,
            })
            .collect();

        // A client whose acquire timed out has not learned of its lease, and never renews it.
        let unanswered_jobs: BTreeSet<&str> = self
            .ops
            .iter()
            .filter_map(|op| match (&op.call, &op.answer) {
                (Call::Acquire { job, .. }, Answer::Unknown { .. }) => Some(job.as_str()),
                _ => None,
            })
            .collect();

        for InheritedWorker { worker, lease, .. } in &succession.workers {
            let Some((epoch, job)) = lease else { continue };
            let ended = |event: &&Event| event.worker == *worker && event.epoch == *epoch;
            let ended = self.logs[next]
                .events
                .iter()
                .filter(ended)
                .find(|event| event.from == Some(Condition::Busy) && event.to != Some(Condition::Busy));
            let agent_knows =
                before.get(worker.as_str()).and_then(|known| known.lease).is_some_and(|known| known.0 == *epoch);
            let holder_knows = job.starts_with(KEEPER_JOB_PREFIX)
                && !unanswered_jobs.contains(job.as_str())
                && !returned.contains(&(worker.as_str(), *epoch));

            match ended {
                Some(event) if agent_knows && holder_knows && !is_deliberate_end(event) => violations.push(format!(
                    "{:?} {worker}: the lease of {job} ended by {}, though its holder and the agent both knew it",
                    event.position(),
                    event.cause
                )),
                Some(event) if !agent_knows && event.cause == EXPIRED => violations.push(format!(
                    "{:?} {worker}: the lease of {job} went on until it expired, though the agent had seen its end",
                    event.position()
                )),
                // Only check the last cluster, because any other may have been destroyed before it could end the lease.
                None if !agent_knows && next == self.successions.len() => {
                    violations.push(format!("{worker}: the lease of {job} goes on, though the agent had seen its end"));
                }
                _ => {}
            }
        }
    }

    /// Checks that no job is granted a worker in two clusters.
    ///
    /// The manual documents one exception: if a backup is restored twice, a request made in between may take effect in
    /// both copies.
    fn check_duplicate_grants(&self, next: usize, violations: &mut Vec<String>) {
        let origin = |cluster: usize| {
            cluster.checked_sub(1).map(|before| (self.successions[before].parent, self.successions[before].revision))
        };
        let granted = |cluster: usize| {
            let events = self.logs[cluster].events.iter();
            events.filter(|event| event.to == Some(Condition::Busy) && event.from != Some(Condition::Busy))
        };
        for earlier in (0..next).filter(|earlier| origin(*earlier) != origin(next)) {
            let before: BTreeMap<&str, u64> =
                granted(earlier).map(|event| (event.job.as_str(), event.revision)).collect();
            for event in granted(next) {
                if let Some(first) = before.get(event.job.as_str()) {
                    let at = event.position();
                    violations
                        .push(format!("{at:?}: {} is granted, and was at {first} in cluster {earlier}", event.job));
                }
            }
        }
    }
}

/// Returns `true` if the lease was ended by its holder or by an operator.
fn is_deliberate_end(event: &Event) -> bool {
    ["Returned", "Drained", "Revoked"].contains(&event.cause.as_str())
}

#[cfg(test)]
mod tests;
