//! Read-only queries of a state: single keys, or as much as the answer.
//!
//! Never here: scans over workers; lists come from the durable copy's rows.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::account::{Account, Role};
use crate::agent::Agent;
use crate::digest::Digest;
use crate::failure_policy::{JobKey, JobKeyId, is_suspended};
use crate::id::{
    AccountId, AgentId, ClientId, ClusterId, PoolId, RequestId, Revision, SecretHash, SessionId, Token, WaiterId,
    WorkerId,
};
use crate::outcome::Grant;
use crate::pool::{Pool, PoolSpec};
use crate::request::{ClientRow, OutcomeRow, Record};
use crate::selector::Labels;
use crate::state::State;
use crate::statistics::Statistics;
use crate::time::LogTime;
use crate::waiter::Waiter;
use crate::worker::Worker;

/// How many workers and waiters a pool has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PoolCounts {
    /// Workers by state, in the order of [`StateKind::ALL`](crate::worker::StateKind::ALL).
    pub by_state: [u64; 7],
    /// Acquires that wait.
    pub waiting: u64,
    /// Classes: distinct label sets.
    pub classes: u64,
}

impl State {
    /// The cluster's id, once bootstrapped.
    pub fn cluster(&self) -> Option<&ClusterId> {
        self.group().cluster.as_ref()
    }

    /// The feature level; 0 before bootstrap.
    pub fn feature_level(&self) -> u32 {
        self.group().feature_level
    }

    /// The leader's wall clock at a point of log time, in milliseconds of Unix time; for people. It supposes that log time has
    /// not stood still since, and will not.
    pub fn wall_ms(&self, at: LogTime) -> u64 {
        let group = self.group();
        (group.wall_ms + at.since(group.log_time).0).saturating_sub(group.log_time.since(at).0)
    }

    /// The digest that a majority of voters has at a kept mark.
    pub fn reported(&self, mark: Revision) -> Option<Digest> {
        self.marks.get(&mark)?.agreed
    }

    /// The newest digest mark whose reports are kept.
    pub fn newest_mark(&self) -> Option<Revision> {
        self.marks.iter().next_back().map(|(revision, _)| *revision)
    }

    /// Events up to and including this revision are gone.
    pub fn events_trimmed(&self) -> Revision {
        self.group().events_trimmed
    }

    /// Events kept.
    pub fn events_count(&self) -> u64 {
        self.cold.events_count()
    }

    /// A pool that is not deleted.
    pub fn pool(&self, id: &PoolId) -> Option<&Pool> {
        self.pools.get(id).filter(|pool| pool.closed.is_none())
    }

    /// All pools.
    pub fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.iter().map(|(_, pool)| pool)
    }

    /// How many workers and waiters a pool has.
    pub fn pool_counts(&self, id: &PoolId) -> Option<PoolCounts> {
        let index = self.index.pools.get(id)?;
        Some(PoolCounts { by_state: index.counts, waiting: index.waiting, classes: index.classes.len() as u64 })
    }

    /// The counters of a pool.
    pub fn statistics(&self, id: &PoolId) -> Option<&Statistics> {
        self.statistics.get(id)
    }

    /// The settings of a pool at a generation: the present one, or one that an open run froze.
    pub fn settings(&self, pool: &PoolId, generation: u64) -> Option<&Arc<PoolSpec>> {
        let present = self.pools.get(pool).filter(|pool| pool.generation == generation);
        present.map(|pool| &pool.spec).or_else(|| self.frozen.get(&(pool.clone(), generation)))
    }

    /// A worker.
    pub fn worker(&self, id: &WorkerId) -> Option<&Worker> {
        self.workers.get(id)
    }

    /// Whether it is in Maintenance for a suspended probe alone: it is retried at once.
    pub(crate) fn waits_for_suspended_probe(&self, worker: &Worker) -> bool {
        let breakers = self.pools.get(&worker.id.pool).map(|pool| &pool.breakers);
        worker.failed_probe().zip(breakers).is_some_and(|(probe, breakers)| is_suspended(breakers, probe))
    }

    /// The generation, and so the etag, with which a pool or worker begins. In a restored cluster it is above those that the
    /// cluster before can have given: its backup may lack a pool that a client has seen.
    pub(crate) fn first_generation(&self) -> u64 {
        self.lineage.get(&()).map_or(1, |lineage| lineage.begins_after.0)
    }

    /// Whether an epoch was drawn by the cluster that this one was restored from.
    pub(crate) fn is_inherited(&self, epoch: Token) -> bool {
        self.lineage.get(&()).is_some_and(|lineage| epoch < lineage.first_token)
    }

    /// Whether a worker is under a lease from before a restore, and its agent has not opened a session since. Only the agent knows
    /// whether that lease is still the newest.
    pub fn awaits_agent(&self, worker: &Worker) -> bool {
        let Some(lineage) = self.lineage.get(&()) else { return false };
        let opened = self.agents.get(&worker.agent).map(|agent| agent.opened.revision);
        let away = opened.is_some_and(|opened| opened <= lineage.begins_after);
        away && worker.lease().is_some_and(|lease| lease.epoch < lineage.first_token)
    }

    /// What counts against a job key, if anything does.
    pub fn job_key(&self, id: &JobKeyId) -> Option<&JobKey> {
        self.job_keys.get(id)
    }

    /// Everything that counts against job keys. O(rows), for tests.
    pub fn job_keys(&self) -> impl Iterator<Item = (&JobKeyId, &JobKey)> {
        self.job_keys.iter()
    }

    /// How many job keys of a pool something counts against.
    pub fn job_keys_of(&self, pool: &PoolId) -> u64 {
        self.index.pools.get(pool).map_or(0, |index| index.job_keys)
    }

    /// All workers. For tests and dumps: no service may ask this.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.iter().map(|(_, worker)| worker)
    }

    /// The labels of a worker.
    pub fn labels(&self, worker: &Worker) -> &Arc<Labels> {
        let pool = self.index.pools.get(&worker.id.pool).expect("every worker has a pool");
        &pool.classes.get(&worker.class).expect("every worker has a class").labels
    }

    /// An agent.
    pub fn agent(&self, id: &AgentId) -> Option<&Agent> {
        self.agents.get(id)
    }

    /// An account.
    pub fn account(&self, id: &AccountId) -> Option<&Account> {
        self.accounts.get(id)
    }

    /// The team of an account: the one that it was given, or else one of its own name.
    pub fn team<'a>(&'a self, id: &'a AccountId) -> &'a str {
        self.teams.get(id).map_or(id.as_str(), |team| team)
    }

    /// Whether there is any account.
    pub fn has_accounts(&self) -> bool {
        self.accounts.iter().any(|(_, account)| !account.is_removed())
    }

    /// The role of an account, and whether its time is over at `now`; `None` where the secret is not its own. An agent with a
    /// row needs no account: it may have been there before there were any, and its key is known.
    pub fn role_of(&self, id: &AccountId, secret: &SecretHash, now: LogTime) -> Option<(Role, bool)> {
        if let Some(account) = self.accounts.get(id) {
            return (account.secret == *secret).then(|| (account.role, account.has_expired(now)));
        }
        let agent = self.agents.get(&id.agent()?)?;
        (agent.key == *secret).then_some((Role::Agent, false))
    }

    /// Whether a pool is among those of an account, or else of the workers of the agent whose it is.
    pub fn covers(&self, id: &AccountId, pool: &PoolId) -> bool {
        match self.accounts.get(id) {
            Some(account) => account.pools.covers(pool),
            None => id.agent().is_some_and(|agent| self.workers_of(&agent).any(|worker| worker.id.pool == *pool)),
        }
    }

    /// The accounts after a name, in the order of their names.
    pub fn accounts_after(&self, name: &AccountId) -> impl Iterator<Item = (&AccountId, &Account)> {
        self.accounts.range((Bound::Excluded(name.clone()), Bound::Unbounded))
    }

    /// The workers whose rows belong to an agent.
    pub fn workers_of(&self, agent: &AgentId) -> impl Iterator<Item = &Worker> {
        let ids = self.index.agent_workers.get(agent).into_iter().flatten();
        ids.map(|id| self.workers.get(id).expect("the index lists only workers that exist"))
    }

    /// How many workers the end of a session touches. O(1).
    pub fn workers_in(&self, session: SessionId) -> usize {
        let agent = self.agent_of(session);
        agent.and_then(|agent| self.index.agent_workers.get(agent)).map_or(0, BTreeSet::len)
    }

    /// The agent of a live session.
    pub fn session(&self, session: SessionId) -> Option<&AgentId> {
        self.agent_of(session)
    }

    /// All live sessions.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, &AgentId)> {
        self.index.sessions.iter().map(|(session, agent)| (*session, agent))
    }

    /// A waiter.
    pub fn waiter(&self, id: WaiterId) -> Option<&Waiter> {
        self.waiters.get(&id)
    }

    /// All waiters.
    pub fn waiters(&self) -> impl Iterator<Item = &Waiter> {
        self.waiters.iter().map(|(_, waiter)| waiter)
    }

    /// The waiter of a request, while it waits.
    pub fn waiter_of(&self, request: &RequestId) -> Option<WaiterId> {
        if let Record::Waiting { waiter } = self.outcome(request)?.record { Some(waiter) } else { None }
    }

    /// What is remembered of a request.
    pub fn outcome(&self, request: &RequestId) -> Option<&OutcomeRow> {
        self.outcomes.get(self.client_of(request), request)
    }

    /// How many outcomes are remembered.
    pub fn outcomes_count(&self) -> usize {
        self.outcomes.len()
    }

    /// What is remembered of a client library.
    pub fn client(&self, id: &ClientId) -> Option<&ClientRow> {
        self.clients.get(id)
    }

    /// The numbers of a client's remembered requests, in their order.
    pub(crate) fn outcomes_of(&self, client: &ClientId) -> impl Iterator<Item = u64> {
        self.outcomes.numbers_of(self.clients.find(client))
    }

    /// The live lease of a worker as its holder gets it; `None` where the epoch is not live.
    pub fn grant(&self, id: &WorkerId, epoch: Token) -> Option<Grant> {
        let worker = self.workers.get(id)?;
        let agent = worker.session.and_then(|_| self.agents.get(&worker.agent));
        let endpoint = agent.map_or_else(|| Arc::from(""), |agent| agent.endpoint.clone());
        Grant::of(worker, endpoint).filter(|grant| grant.epoch == epoch)
    }
}
