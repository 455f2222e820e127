//! Converts the state of a lost cluster into the initial state of a new single-replica cluster.
//!
//! The state may be out of date: it comes from a backup, or from a replica that lacks writes that the lost replicas
//! acknowledged. Whatever the old cluster did after that point is unknown.
//!
//! | Part of the state | Result |
//! |---|---|
//! | tokens, revisions, terms, etags | raised above any value that the old cluster can have used |
//! | log time | advanced past the window of any earlier request |
//! | deadlines | shifted to keep their remaining time |
//! | accounts | expire at their original times, except those of agents, which keep their remaining time |
//! | ages of jobs, workers and managed hosts | increased by the time that has passed (`ages.rs`) |
//! | leases | kept until the worker's agent reports whether they are still current (`registration.rs`) |
//! | other workers | Lost, and therefore cleaned before they are offered |
//! | lease-only workers | not cleaned while a holder of the old cluster may be using them (`handover/restore.rs`) |
//! | orders and declarations | kept, and completed by those that the agents remember (`obligations.rs`) |
//! | managed hosts | left alone until an administrator adopts them (`hosts.rs`) |
//! | sessions, waiters, recorded outcomes, events, digest marks | deleted |
//!
//! # Invariants
//!
//! * No token, revision, term or etag is used twice, whichever states are restored in whichever order. A restore knows
//!   nothing of earlier ones, so this relies on the wall clock.
//! * No worker is Available or Ready until the new cluster has cleaned it.

mod ages;
mod obligations;

use crate::id::{
    AccountId, ClientId, ClusterId, PoolId, ReplicaId, RequestId, Revision, SessionId, Token, WaiterId, WorkerId,
};
use crate::limits;
use crate::model::account::Account;
use crate::model::lineage::Lineage;
use crate::model::worker::{Worker, WorkerState};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

use super::entry::Entry;

/// How far a counter may be ahead of the state's last timestamp and still count as following the clock. An election
/// raises the term and the revision without recording the time.
const COUNTER_SLACK: Millis = Millis::secs(1);

/// The parameters of a new cluster that continues from a restored state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    /// The new cluster's ID, which must never have been used before.
    pub id: ClusterId,
    /// The clusters whose replicas must stop when they meet the new one. A practice restore has none.
    pub replaces: Vec<ClusterId>,
    /// The new cluster's only replica.
    pub replica: ReplicaId,
    /// The last log entry that the old cluster is known to have had. The state's revision may be lower, since Raft
    /// writes entries of its own.
    pub revision: Revision,
    /// The highest term that the old cluster is known to have had.
    pub term: u64,
    /// The current wall-clock time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// The error returned when the wall clock is behind the state's newest entry, so that the time elapsed since then is
/// unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this host's clock is {by} behind the newest log entry of the state being restored")]
pub struct ClockBehind {
    /// The amount by which the clock is behind.
    pub by: Millis,
}

impl NewCluster {
    /// Converts `state` into the initial state of this new cluster, whose log begins after the resulting revision and
    /// term. `self.wall_ms` may be an operator's estimate, while `clock_ms` is the actual reading of this host's clock.
    ///
    /// # Errors
    /// Returns [`ClockBehind`] and leaves the state unchanged if `self.wall_ms` is behind the state's newest entry.
    pub fn renew_at(&self, state: &mut State, clock_ms: u64) -> Result<(), ClockBehind> {
        let newest = state.group().wall_ms;
        let Some(elapsed_ms) = self.wall_ms.checked_sub(newest) else {
            return Err(ClockBehind { by: Millis(newest - self.wall_ms) });
        };

        let skipped = limits::RESTORED_TIME;
        let shift = Millis(elapsed_ms).plus(skipped);
        advance_counters(state, self, clock_ms, elapsed_ms, shift);
        state.index_deferred_deadlines();
        forget_requests(state);

        let revision = state.revision;
        let term = state.group().term;
        let mut entry = Entry::new(state, revision, term, self.wall_ms, 0);
        // Ignore the refusal if the old cluster already had this feature level.
        drop(entry.raise_feature_level(limits::FEATURE_LEVEL));
        entry.postpone_deadlines(shift);
        entry.postpone_account_expiries(shift, skipped);
        entry.exclude_from_ages(skipped);
        entry.suspend_fleets();
        entry.end_all_sessions();
        entry.await_holders_after_restore(shift);
        entry.renew_etags();
        entry.grant_in_changed_pools();
        while state.cold.trim_events(&mut state.pending, LogTime::MAX).is_some() {}
        Ok(())
    }
}

/// Raises the revision, term, log time and fencing token counter past any value that the old cluster can have reached,
/// and records where the new cluster begins.
///
/// A counter's new value depends only on the clock, and no cluster counts as fast as that value grows. A later restore
/// therefore starts above every earlier one. A counter that is already ahead of the clock, as after a restore with a
/// wrong clock, is raised from its own value instead.
fn advance_counters(state: &mut State, new: &NewCluster, clock_ms: u64, elapsed_ms: u64, shift: Millis) {
    let saved_ms = clock_ms.min(state.group().wall_ms.saturating_add(COUNTER_SLACK.0));
    let raised = |from: u64, by: u64, per_millisecond: u64| {
        let value_at = |ms: u64| ms.saturating_mul(per_millisecond).saturating_add(by);
        if from < value_at(saved_ms) {
            value_at(clock_ms)
        } else {
            value_at(clock_ms).max(from.saturating_add(value_at(elapsed_ms)))
        }
    };

    let last = new.revision.max(state.revision);
    let revision = Revision(raised(last.0, limits::RESTORED_REVISIONS, limits::REVISIONS_PER_MILLISECOND));
    state.revision = revision;

    let group = state.edit_cluster_state();
    group.cluster = Some(new.id.clone());
    group.voters = [new.replica].into();
    group.log_time = group.log_time + shift;
    group.wall_ms = new.wall_ms;
    group.term = raised(group.term.max(new.term), limits::RESTORED_TERMS, 1);
    let tokens_per_millisecond = 1 << limits::TOKENS_PER_MILLISECOND_BITS;
    group.next_token = raised(group.next_token, limits::RESTORED_TOKENS, tokens_per_millisecond);
    // Any dispute is over, because the other replicas no longer exist.
    group.diverged = None;
    group.events_trimmed = revision;

    let first_token = Token(group.next_token);
    state.lineage.put((), Lineage { first_token, begins_after: revision });
    state.replaced_clusters.put((), new.replaces.clone());
    let marks: Vec<Revision> = state.marks.iter().map(|(mark, _)| *mark).collect();
    for mark in marks {
        state.marks.remove(&mark);
    }
}

/// Deletes all queued requests and all responses stored for retries, since every request from before the restore is too
/// old to be retried.
fn forget_requests(state: &mut State) {
    let waiters: Vec<WaiterId> = state.waiters.iter().map(|(id, _)| *id).collect();
    for waiter in waiters {
        state.remove_waiter(waiter);
    }
    let requests: Vec<RequestId> = state.outcomes.iter_unordered().map(|(id, _)| id.clone()).collect();
    for request in requests {
        state.remove_outcome(&request);
    }
    let clients: Vec<ClientId> = state.clients.iter().map(|(id, _)| id.clone()).collect();
    for client in clients {
        state.remove_client(&client);
    }
}

impl Entry<'_> {
    /// Ends every session, so that no worker stays Cleaning, Ready or Available. The events are discarded, because
    /// there would be one for each worker.
    fn end_all_sessions(&mut self) {
        let sessions: Vec<SessionId> = self.state.index.sessions.keys().copied().collect();
        for session in sessions {
            self.end_session(session).expect("the index lists only live sessions");
            self.events.clear();
        }
    }

    /// Gives every pool and worker a new etag after a restore from backup, because a client with an older one may have
    /// seen a change that the restore lost. No cleaning may be in progress, since it would refer to the pool's settings
    /// by their old version number.
    fn renew_etags(&mut self) {
        let first = self.state.first_generation();
        let pools: Vec<PoolId> = self.state.pools.iter().map(|(id, _)| id.clone()).collect();
        for pool in pools {
            self.state.pools.edit(&pool).expect("the key was just listed from this table").generation = first;
        }
        let workers: Vec<WorkerId> = self.state.workers.iter().map(|(id, _)| id.clone()).collect();
        for worker in workers {
            self.state.change_worker(&worker, |worker| worker.generation = first);
        }
    }

    fn postpone_deadlines(&mut self, shift: Millis) {
        let now = self.now();
        let workers: Vec<WorkerId> = self.state.workers.iter().map(|(id, _)| id.clone()).collect();
        for worker in workers {
            self.state.change_worker(&worker, |worker| postpone_worker_deadlines(worker, now, shift));
        }

        // Nobody could fetch a job's results while the cluster was down.
        let hosts: Vec<_> = self.state.host_statuses.iter().map(|(id, _)| id.clone()).collect();
        for host in hosts {
            self.state.change_host_status(&host, |status| {
                let times = status.unread_results.values_mut().chain(&mut status.last_read_at);
                times.for_each(|at| *at = *at + shift);
            });
        }
    }

    /// Adjusts the expiry of accounts after log time has advanced by `shift`, of which `skipped` has not really passed.
    /// An agent's account expires only because the agent is absent, so the outage does not count against it.
    fn postpone_account_expiries(&mut self, shift: Millis, skipped: Millis) {
        let expiry = |(id, account): (&AccountId, &Account)| Some((id.clone(), account.expires_at?));
        let accounts: Vec<(AccountId, LogTime)> = self.state.accounts.iter().filter_map(expiry).collect();
        for (account, expires_at) in accounts {
            let delay = if account.agent().is_some() { shift } else { skipped };
            self.state.set_account_expiry(&account, Some(expires_at + delay));
            // A repeated creation is recognized by the lifetime, which is the distance between these two times.
            let created_at =
                &mut self.state.accounts.edit(&account).expect("the key was just listed from this table").made.at;
            *created_at = *created_at + delay;
        }
    }
}

/// Postpones a worker's deadlines by `shift`, the amount by which a restore from backup advanced the replicated clock.
/// Cleaning, Ready and Available workers get their deadlines later, when the restore ends their agents' sessions.
fn postpone_worker_deadlines(worker: &mut Worker, now: LogTime, shift: Millis) {
    worker.postpone_obligations(shift);
    let drained = worker.drain.as_ref().map_or(LogTime::MAX, |drain| drain.deadline);
    match &mut worker.state {
        WorkerState::Busy(lease) => {
            // The request's outcome has been deleted, and another request may reuse its ID.
            lease.request = None;
            lease.ends_by = lease.ends_by + shift;
            // The holder may have renewed the lease for its whole time to live just before the old cluster was lost.
            let kept = now + lease.ttl.max(limits::INHERITED_LEASE_MIN);
            lease.deadline = kept.min(lease.ends_by).min(drained);
        }
        WorkerState::Maintenance(maintenance) => {
            maintenance.retry_at = maintenance.retry_at.map(|at| at + shift);
            maintenance.lost_at = maintenance.lost_at.map(|at| at + shift);
        }
        WorkerState::Lost { give_up_at } => *give_up_at = *give_up_at + shift,
        WorkerState::Retired { remove_at, .. } => *remove_at = *remove_at + shift,
        WorkerState::Cleaning(_) | WorkerState::Ready { .. } | WorkerState::Available { .. } => {}
    }
}
