//! Read-only queries on the state, whose cost is proportional to the size of their result.
//!
//! Services must not scan all workers here. They list workers from durable storage instead.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use crate::id::{
    AccountId, AgentId, ClientId, ClusterId, PoolId, RequestId, Revision, SecretHash, SessionId, Token, WaiterId,
    WorkerId,
};
use crate::model::account::{Account, Role};
use crate::model::agent::Agent;
use crate::model::failure_policy::{JobKey, JobKeyId, is_suspended};
use crate::model::job::LiveJob;
use crate::model::pool::{Pool, PoolSpec};
use crate::model::request::{ClientRow, OutcomeRow, Record};
use crate::model::statistics::Statistics;
use crate::model::worker::Worker;
use crate::outcome::Grant;
use crate::scheduling::affinity::TEAM_LABEL;
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::waiter::Waiter;
use crate::store::digest::Digest;
use crate::store::job_index::{EndedJobFilter, hash_job_name};
use crate::store::state::State;
use crate::time::LogTime;

/// The numbers of workers, queued requests and distinct sets of worker labels in a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PoolCounts {
    /// The number of workers in each state, in the order of [`StateKind::ALL`](crate::model::worker::StateKind::ALL).
    pub by_state: [u64; 7],
    /// The number of waiting acquires.
    pub waiting: u64,
    /// The number of distinct label sets.
    pub classes: u64,
}

impl State {
    /// Returns the cluster's ID, or `None` before bootstrap.
    pub fn cluster(&self) -> Option<&ClusterId> {
        self.group().cluster.as_ref()
    }

    /// Returns the cluster's feature level, or 0 before bootstrap.
    pub fn feature_level(&self) -> u32 {
        self.group().feature_level
    }

    /// Converts a time on the cluster's logical clock to the leader's wall-clock time in Unix milliseconds, for
    /// display. It assumes that the logical clock does not pause between `at` and now.
    pub fn wall_ms(&self, at: LogTime) -> u64 {
        let group = self.group();
        (group.wall_ms + at.since(group.log_time).0).saturating_sub(group.log_time.since(at).0)
    }

    /// Returns the checksum that a majority of voters reported for their state at the revision `mark`. Returns `None`
    /// if no majority has agreed, or if no comparison of checksums is stored for that revision.
    pub fn reported(&self, mark: Revision) -> Option<Digest> {
        self.marks.get(&mark)?.agreed
    }

    /// Returns the revision up to and including which old events have been deleted from the event history.
    pub fn events_trimmed(&self) -> Revision {
        self.group().events_trimmed
    }

    /// Returns the number of stored events.
    pub fn events_count(&self) -> u64 {
        self.cold.events_count()
    }

    /// Searches the job history for up to `limit` jobs that may match `filter`, and returns their IDs, newest first.
    /// Only IDs below `before` are considered.
    ///
    /// A job is identified by the ID that was assigned when its worker was given back for cleaning (the return ID).
    /// Texts are compared by their hashes, so the caller must read each job's row
    /// ([`ended_job_key`](crate::row::ended_job_key)) and check it. Unlike the other queries, this scans a summary of
    /// each ended job.
    pub fn find_ended_jobs(&self, filter: EndedJobFilter<'_>, before: Token, limit: usize) -> Vec<Token> {
        self.cold.job_index.find(filter, before, limit)
    }

    /// Lists the ID and worker of each stored return whose ID is below `before`, newest first.
    pub fn returns_before(&self, before: Token) -> impl Iterator<Item = (Token, &WorkerId)> {
        self.cold.returns_before(before)
    }

    /// Lists the finished cleaning runs of a return, oldest first. Returns `None` if the return is not stored.
    pub fn runs_of_return(&self, return_id: Token) -> Option<impl Iterator<Item = Token>> {
        self.cold.runs_of(return_id)
    }

    /// Lists the workers that may be running a job with this ID, in the order of their rows. IDs are compared by their
    /// hashes, so the caller must check each worker's lease.
    pub fn workers_with_job(&self, job: &str) -> impl Iterator<Item = &WorkerId> {
        let hash = hash_job_name(job);
        let from = self.index.running_jobs.range((hash, WorkerId::new("", ""))..);
        from.take_while(move |(other, _)| *other == hash).map(|(_, worker)| worker)
    }

    /// Returns `false` if no queued request has this job ID.
    pub fn may_have_waiting_job(&self, job: &str) -> bool {
        let hash = hash_job_name(job);
        self.index.waiting_jobs.range((hash, WaiterId(0))..=(hash, WaiterId(u64::MAX))).next().is_some()
    }

    /// Returns `true` if a job with this ID has recently ended on the worker, or if neither the worker nor the history
    /// can rule that out. Otherwise a search of the history finds any such job.
    pub fn may_have_reused_job_id(&self, worker: &Worker, job: &str, now: LogTime) -> bool {
        let since = LogTime(now.0.saturating_sub(crate::limits::REUSED_ID_WINDOW.0));
        worker.extensions().recent_jobs.contains(job, now).unwrap_or_else(|| self.cold.may_lack_jobs_since(since))
    }

    /// Returns a pool, or `None` if it does not exist or is being deleted.
    pub fn pool(&self, id: &PoolId) -> Option<&Pool> {
        self.pools.get(id).filter(|pool| pool.closed.is_none())
    }

    /// Returns all pools, including those that are being deleted.
    pub fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().map(|(_, pool)| pool)
    }

    /// Returns the numbers of workers, queued requests and distinct sets of worker labels in a pool.
    pub fn pool_counts(&self, id: &PoolId) -> Option<PoolCounts> {
        let index = self.index.pools.get(id)?;
        Some(PoolCounts { by_state: index.counts, waiting: index.waiting, classes: index.classes.len() as u64 })
    }

    /// Returns the cumulative counters of a pool.
    pub fn statistics(&self, id: &PoolId) -> Option<&Statistics> {
        self.statistics.get(id)
    }

    /// Returns version `generation` of a pool's settings, which must be the current version or one that a cleaning run
    /// in progress uses.
    pub fn settings(&self, pool: &PoolId, generation: u64) -> Option<&Arc<PoolSpec>> {
        let present = self.pools.get(pool).filter(|pool| pool.generation == generation);
        present.map(|pool| &pool.spec).or_else(|| self.frozen.get(&(pool.clone(), generation)))
    }

    /// Returns the worker with this ID.
    pub fn worker(&self, id: &WorkerId) -> Option<&Worker> {
        self.workers.get(id)
    }

    /// Returns `true` if the worker is in Maintenance only because it failed a health probe that the pool's circuit
    /// breaker has suspended. Such a worker is retried immediately.
    pub(crate) fn waits_for_suspended_probe(&self, worker: &Worker) -> bool {
        let breakers = self.pools.get(&worker.id.pool).map(|pool| &pool.breakers);
        worker.failed_probe().zip(breakers).is_some_and(|(probe, breakers)| is_suspended(breakers, probe))
    }

    /// Returns the version number, which is also the etag, with which a new pool or worker starts.
    ///
    /// In a cluster that was restored from a backup, it exceeds any version that the old cluster can have issued,
    /// because a client may hold the etag of a pool that the backup lacks.
    pub(crate) fn first_generation(&self) -> u64 {
        self.lineage.get(&()).map_or(1, |lineage| lineage.begins_after.0)
    }

    /// Returns the clusters that this one has replaced through a restore or recovery. Their replicas must not run.
    pub fn replaced_clusters(&self) -> &[ClusterId] {
        self.replaced_clusters.get(&()).map_or(&[], Vec::as_slice)
    }

    /// Returns `true` if the lease epoch or session ID was issued by the cluster whose backup this one was restored
    /// from.
    pub fn is_epoch_from_before_restore(&self, epoch: Token) -> bool {
        self.lineage.get(&()).is_some_and(|lineage| epoch < lineage.first_token)
    }

    /// Returns `true` if the worker's lease was restored from a backup and the worker's agent has not reconnected since
    /// the restore. Only the agent knows whether that lease is still current.
    pub fn awaits_agent(&self, worker: &Worker) -> bool {
        let Some(lineage) = self.lineage.get(&()) else { return false };
        let opened = self.agents.get(&worker.agent).map(|agent| agent.opened.revision);
        let away = opened.is_some_and(|opened| opened <= lineage.begins_after);
        away && worker.lease().is_some_and(|lease| lease.epoch < lineage.first_token)
    }

    /// Returns the record of the workers that were left dirty by jobs with this key, which is a label that groups
    /// related jobs. Returns `None` if no workers are counted against the key.
    pub fn job_key(&self, id: &JobKeyId) -> Option<&JobKey> {
        self.job_keys.get(id)
    }

    /// Returns the records of all job keys. This scans the whole table and is meant for tests.
    pub fn job_keys(&self) -> impl Iterator<Item = (&JobKeyId, &JobKey)> {
        self.job_keys.iter()
    }

    /// Returns how many of a pool's job keys (labels that group related jobs) are on record for leaving workers dirty.
    pub(crate) fn job_keys_of(&self, pool: &PoolId) -> u64 {
        self.index.pools.get(pool).map_or(0, |index| index.job_keys)
    }

    /// Returns all workers. This is for tests and dumps only, and services must not call it.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.iter().map(|(_, worker)| worker)
    }

    /// Returns the labels of a worker.
    pub fn labels(&self, worker: &Worker) -> &Arc<Labels> {
        let pool = self.index.pools.get(&worker.id.pool).expect("every worker has a pool");
        &pool.classes.get(&worker.class).expect("every worker belongs to a label class").labels
    }

    /// Returns the agent with this ID.
    pub fn agent(&self, id: &AgentId) -> Option<&Agent> {
        self.agents.get(id)
    }

    /// Returns the account with this ID.
    pub fn account(&self, id: &AccountId) -> Option<&Account> {
        self.accounts.get(id)
    }

    /// Returns the team of an account, which defaults to the account's own name.
    pub fn team<'a>(&'a self, id: &'a AccountId) -> &'a str {
        self.teams.get(id).map_or(id.as_str(), |team| team)
    }

    /// Returns `true` if any account exists that has not been removed.
    pub fn has_accounts(&self) -> bool {
        self.accounts.iter().any(|(_, account)| !account.is_removed())
    }

    /// Returns the latest revision at which an account was removed, or an invite lost one of its uses. A backup from
    /// before that revision would give the access back.
    pub fn last_revocation(&self) -> Option<Revision> {
        self.last_revocation.get(&()).copied()
    }

    /// Returns `true` if this cluster has removed the account of an agent. A removal that it knows only from a backup
    /// does not count, because the agent may have joined again afterward.
    pub fn has_removed_agent(&self, id: &AccountId) -> bool {
        let begins_after = self.lineage.get(&()).map(|lineage| lineage.begins_after);
        self.accounts.get(id).is_some_and(|account| account.is_removed() && Some(account.made.revision) > begins_after)
    }

    /// Lists the waiting and then the running jobs of an account. Those of an agent are the jobs on its workers.
    ///
    /// The last account of a team also has the jobs that were kept when its predecessors were removed.
    pub fn jobs_of_account(&self, id: &AccountId) -> Vec<LiveJob> {
        let running = |worker: &Worker| Some(LiveJob::Running(worker.id.clone(), worker.lease()?.epoch));
        if let Some(agent) = id.agent() {
            return self.workers_of(&agent).filter_map(running).collect();
        }

        let team = self.team(id);
        let mut members =
            self.accounts.iter().filter(|(other, row)| row.role <= Role::Admin && self.team(other) == team);
        let is_last = members.next().is_some_and(|(first, _)| first == id) && members.next().is_none();
        let is_own = |holder: &str, labels: &Labels| match AccountId::name_in_holder(holder) {
            Some(name) => name == id.as_str() || (is_last && labels.get(TEAM_LABEL).is_some_and(|it| **it == *team)),
            None => false,
        };

        let waiting = self.waiters.iter().filter(|(_, waiter)| is_own(&waiter.holder, &waiter.job_labels));
        let leased =
            self.workers().filter(|worker| worker.lease().is_some_and(|it| is_own(&it.holder, &it.job_labels)));
        waiting.map(|(id, _)| LiveJob::Waiting(*id)).chain(leased.filter_map(running)).collect()
    }

    /// Returns the accounts that expire within `period`, earliest first. The accounts of agents are left out.
    pub fn accounts_expiring_in(&self, period: Range<LogTime>) -> impl Iterator<Item = (&AccountId, &Account)> {
        let ends = self.index.account_ends.range((period.start, AccountId::from(""))..);
        let ids = ends.take_while(move |(at, _)| *at < period.end).map(|(_, id)| id);
        ids.filter(|id| id.agent().is_none()).filter_map(|id| Some((id, self.accounts.get(id)?)))
    }

    /// Authenticates an account, returning its role and whether it has expired at `now`. Returns `None` if the secret
    /// is wrong. A known agent is authenticated by its key even without an account, since it may have joined before
    /// accounts existed.
    pub fn role_of(&self, id: &AccountId, secret: &SecretHash, now: LogTime) -> Option<(Role, bool)> {
        if let Some(account) = self.accounts.get(id) {
            return (account.secret == *secret).then(|| (account.role, account.has_expired(now)));
        }
        let agent = self.agents.get(&id.agent()?)?;
        (agent.key == *secret).then_some((Role::Agent, false))
    }

    /// Returns `true` if the account's scope includes `pool`. An agent without an account has access to the pools of
    /// its workers.
    pub fn covers(&self, id: &AccountId, pool: &PoolId) -> bool {
        match self.accounts.get(id) {
            Some(account) => account.pools.covers(pool),
            None => id.agent().is_some_and(|agent| self.workers_of(&agent).any(|worker| worker.id.pool == *pool)),
        }
    }

    /// Returns the workers that belong to an agent.
    pub fn workers_of(&self, agent: &AgentId) -> impl Iterator<Item = &Worker> {
        let ids = self.index.agent_workers.get(agent).into_iter().flatten();
        ids.map(|id| self.workers.get(id).expect("the index lists only workers that exist"))
    }

    /// Returns the number of workers that belong to the agent with this session, without scanning them.
    pub fn workers_in(&self, session: SessionId) -> usize {
        let agent = self.agent_of_session(session);
        agent.and_then(|agent| self.index.agent_workers.get(agent)).map_or(0, BTreeSet::len)
    }

    /// Returns the agent of a live session.
    pub fn session(&self, session: SessionId) -> Option<&AgentId> {
        self.agent_of_session(session)
    }

    /// Returns all live sessions with their agents.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, &AgentId)> {
        self.index.sessions.iter().map(|(session, agent)| (*session, agent))
    }

    /// Returns the queued request with this ID.
    pub fn waiter(&self, id: WaiterId) -> Option<&Waiter> {
        self.waiters.get(&id)
    }

    /// Returns the queued requests of all pools.
    pub fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.waiters.iter().map(|(_, waiter)| waiter)
    }

    /// Counts the workers of a pool that match `selector`, and `name` if it is given. Returns one count per worker
    /// state, in the order of [`StateKind::ALL`](crate::worker::StateKind::ALL).
    pub fn count_matching_workers(&self, pool: &PoolId, name: Option<&Arc<str>>, selector: &Selector) -> [u64; 7] {
        let mut counts = [0; 7];
        if let Some(name) = name {
            let worker = self.workers.get(&WorkerId { pool: pool.clone(), name: name.clone() });
            if let Some(worker) = worker.filter(|worker| selector.matches(self.labels(worker))) {
                counts[worker.state.kind() as usize] = 1;
            }
            return counts;
        }
        let Some(index) = self.index.pools.get(pool) else { return counts };
        index.workers.count(&index.labels.matching(selector))
    }

    /// Returns `true` if applying `frame` is sure to take no more than a few milliseconds.
    ///
    /// Even a small command may have to choose among all label classes and wait queues of its pool, so the result also
    /// depends on the size of the cluster.
    pub fn applies_quickly(&self, frame: &crate::Frame) -> bool {
        const MAX_QUICK_STEPS: usize = 100_000;
        let queues = self.waiters.len().min(crate::limits::WAITING_SELECTORS_PER_POOL_MAX);
        let steps = frame.requests.len() * (1 + self.classes.len()) * (1 + queues);
        steps <= MAX_QUICK_STEPS && frame.requests.iter().all(|request| request.command.is_small())
    }

    /// Returns `true` if a request for several workers is waiting in the pool. Free workers may be reserved for it.
    pub fn has_multi_worker_waiter(&self, pool: &PoolId) -> bool {
        self.index.pools.get(pool).is_some_and(|index| index.wait_queues.keys().any(|(_, count)| *count > 1))
    }

    /// Returns the ID of an acquire request's entry in its pool's queue, or `None` if the request is not waiting for a
    /// worker.
    pub fn waiter_of(&self, request: &RequestId) -> Option<WaiterId> {
        if let Record::Waiting { waiter } = self.outcome(request)?.record { Some(waiter) } else { None }
    }

    /// Returns the response that is stored for a request so that a retry gets the same result, if there is one.
    pub fn outcome(&self, request: &RequestId) -> Option<&OutcomeRow> {
        self.outcomes.get(self.client_slot_of(request), request)
    }

    /// Returns the number of stored responses.
    pub fn outcomes_count(&self) -> usize {
        self.outcomes.len()
    }

    /// Returns the number of leased workers in all pools.
    pub fn lease_count(&self) -> u64 {
        self.index.leases
    }

    /// Returns the deduplication state of a client library instance.
    pub fn client(&self, id: &ClientId) -> Option<&ClientRow> {
        self.clients.get(id)
    }

    /// Returns the sequence numbers of a client's recorded requests in ascending order.
    pub(crate) fn recorded_sequence_numbers(&self, client: &ClientId) -> impl Iterator<Item = u64> {
        self.outcomes.sequence_numbers_of(self.clients.find(client))
    }

    /// Returns the details of a worker's current lease, or `None` if the worker has no lease with the fencing token
    /// `epoch`.
    pub fn grant(&self, id: &WorkerId, epoch: Token) -> Option<Grant> {
        let worker = self.workers.get(id)?;
        let agent = worker.session.and_then(|_| self.agents.get(&worker.agent));
        let endpoint = agent.map_or_else(|| Arc::from(""), |agent| agent.endpoint.clone());
        Grant::of(worker, endpoint).filter(|grant| grant.epoch == epoch)
    }
}
