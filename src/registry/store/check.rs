//! Implements `State::check`, which verifies every invariant over the whole state. It takes O(rows) time and is meant
//! for tests and debugging.
//!
//! It rebuilds the indexes and the digest from the tables and compares them with the stored ones. It then checks each
//! worker and the references between tables. `apply` does not depend on this module and has its own assertions.

mod records;
mod sharing;
mod worker;

use std::collections::BTreeSet;

use crate::apply::queue_limits::with_reserve;
use crate::limits;
use crate::model::account::Role;
use crate::model::worker::StateKind;
use crate::store::digest::Digest;
use crate::store::state::State;

/// The result of a check, with a description of the violated invariant on failure.
type CheckResult = Result<(), String>;

/// Returns an error with the message from `why` unless `condition` is true.
fn ensure(condition: bool, why: impl FnOnce() -> String) -> CheckResult {
    if condition { Ok(()) } else { Err(why()) }
}

impl State {
    /// Checks every invariant of the state, and returns a description of the first one that is violated.
    pub fn check(&self) -> Result<(), String> {
        let built = self.build_index()?;
        ensure(built == self.index, || {
            format!("indexes differ from the tables:\nbuilt {built:?}\nkept  {:?}", self.index)
        })?;
        let recomputed = Digest(self.recompute_row_hash_sum().to_be_bytes());
        ensure(recomputed == self.digest(), || "the digest differs from the rows".into())?;
        self.deadlines.check(self.log_time(), |slot| self.workers.key_in_slot(slot).cloned())?;

        self.check_cluster_state()?;
        for (id, worker) in self.workers.iter() {
            self.check_worker(id, worker).map_err(|why| format!("worker {id}: {why}"))?;
        }
        for (id, visits) in self.visits.iter() {
            let fits = self.workers.get(id).is_some() && visits.len() <= limits::VISITS_PER_WORKER_MAX;
            ensure(fits, || format!("{id} has too many visits or is not a worker"))?;
        }
        for (pool, _) in self.activity.iter() {
            ensure(self.pools.get(pool).is_some(), || format!("unknown pool {pool} has a record of activity"))?;
        }
        for (pool, _) in self.cache_resets.iter() {
            ensure(self.pools.get(pool).is_some(), || format!("unknown pool {pool} has cache resets"))?;
        }

        self.check_handovers()?;
        self.check_tokens_unique()?;
        self.check_agents()?;
        self.check_accounts()?;
        self.check_pools()?;
        self.check_hosts()?;
        self.check_sharing()?;
        self.check_returns()?;
        self.check_waiters()?;
        self.check_job_keys()?;
        self.check_failure_records()?;
        self.check_outcomes()?;
        self.check_digest_marks()
    }

    /// Checks that no worker can be cleaned while a former lease holder still has time to stop using it, and that only
    /// leased workers have deferred changes to their annotations.
    fn check_handovers(&self) -> CheckResult {
        for (id, holder) in self.former_holders.iter() {
            let worker = self.workers.get(id).ok_or_else(|| format!("{id} has a former holder but is not a worker"))?;
            let is_delayed = worker.cleaning().is_none_or(|cleaning| cleaning.not_before >= holder.stops_by);
            ensure(is_delayed, || format!("{id} may be cleaned before its former holder has stopped"))?;
        }

        for (agent, moved) in self.moved_resources.iter() {
            ensure(self.agents.get(agent).is_some(), || format!("{agent} has moved resources but is not an agent"))?;
            for id in &moved.successors {
                let cleaning = self.workers.get(id).and_then(|worker| worker.cleaning());
                let is_delayed =
                    cleaning.is_none_or(|cleaning| Some(cleaning.not_before) >= self.handover_deadline(id));
                ensure(is_delayed, || format!("{id} may be cleaned while a moved resource is in use"))?;
            }
        }

        for (id, _) in self.next_annotations.iter() {
            let is_leased = self.workers.get(id).is_some_and(|worker| worker.lease().is_some());
            ensure(is_leased, || format!("{id} has postponed annotations but no lease"))?;
        }
        Ok(())
    }

    fn check_cluster_state(&self) -> CheckResult {
        let group = self.group();
        ensure(group.held_until <= group.log_time + limits::GRACE, || "the grace period exceeds its maximum".into())?;
        ensure(group.cluster.is_some() == (group.feature_level > 0), || {
            "only one of the cluster ID and the feature level is set".into()
        })?;
        ensure(group.feature_level <= limits::FEATURE_LEVEL, || "an unknown feature level".into())?;
        let begin = self.lineage.get(&()).map_or(0, |lineage| lineage.first_token.0);
        ensure(begin <= group.next_token, || "the cluster's first token is ahead of the token counter".into())
    }

    /// Checks the `single_holder` guarantee: each fencing token identifies only one cleaning run, lease, session or
    /// queued request.
    fn check_tokens_unique(&self) -> CheckResult {
        let mut seen = BTreeSet::new();
        for (id, worker) in self.workers.iter() {
            ensure(seen.insert(worker.token.0), || format!("worker {id} shares its token {}", worker.token))?;
        }
        for (session, agent) in &self.index.sessions {
            ensure(seen.insert(session.0), || format!("agent {agent} shares its session {session}"))?;
        }
        for (id, _) in self.waiters.iter() {
            ensure(seen.insert(id.0), || format!("waiter {id} shares its id"))?;
        }
        let newest = seen.last().copied();
        let next = self.group().next_token;
        ensure(newest.is_none_or(|newest| newest < next), || format!("token {newest:?} is ahead of the token counter"))
    }

    fn check_agents(&self) -> CheckResult {
        for (id, agent) in self.agents.iter() {
            let live = agent.session.is_none_or(|session| self.agent_of_session(session) == Some(id));
            ensure(live, || format!("agent {id} has a session that is not live"))?;
            let needed = agent.session.is_some() || self.index.agent_workers.contains_key(id);
            ensure(needed, || format!("agent {id} has neither a session nor a worker"))?;
        }
        let sessions = self.agents.iter().filter(|(_, agent)| agent.session.is_some()).count();
        ensure(sessions == self.index.sessions.len(), || "a session has no agent".into())
    }

    /// Checks the invariants of accounts. For example, an agent's account must have an expiry time if and only if the
    /// registry has no record of that agent.
    fn check_accounts(&self) -> CheckResult {
        let limit = limits::ACCOUNTS_MAX + limits::ACCOUNTS_RESERVED;
        ensure(self.accounts.len() <= limit, || "there are too many accounts".into())?;
        for (id, _) in self.teams.iter() {
            ensure(self.accounts.get(id).is_some(), || format!("{id} has a team but no account"))?;
        }
        for (id, account) in self.accounts.iter() {
            let agent = id.agent();
            ensure(agent.is_some() == (account.role == Role::Agent), || {
                format!("account {id} has a name that does not match its role")
            })?;
            let Some(agent) = agent else { continue };
            let row = self.agents.get(&agent);
            ensure(row.is_some() == account.expires_at.is_none(), || {
                format!("account {id} must expire exactly when its agent has no row")
            })?;
            ensure(row.is_none_or(|row| row.key == account.secret), || {
                format!("account {id} does not match its agent's key")
            })?;
        }
        Ok(())
    }

    fn check_pools(&self) -> CheckResult {
        for (id, pool) in self.pools.iter() {
            let index = &self.index.pools[id];
            ensure(pool.spec.violations().is_empty(), || format!("pool {id} has invalid settings"))?;
            ensure(index.class_by_labels.len() == index.classes.len(), || {
                format!("pool {id} has two classes with the same labels")
            })?;
            let empties = index.counts[StateKind::Retired as usize] == index.counts.iter().sum::<u64>();
            ensure(pool.closed.is_none() || (empties && !pool.grants_pending), || {
                format!("pool {id} is deleted but still in use")
            })?;

            let bounded = index.classes.len() <= limits::class_limit(self.feature_level())
                && index.wait_queues.len()
                    <= with_reserve(limits::WAITING_SELECTORS_PER_POOL_MAX, self.feature_level())
                && index.waiting <= with_reserve(limits::WAITERS_PER_POOL_MAX as usize, self.feature_level()) as u64;
            ensure(bounded, || format!("pool {id} has more classes or waiters than it may"))?;

            for (number, class) in &index.classes {
                ensure(class.members > 0, || format!("pool {id}: class {number} has no worker"))?;
            }
            for (key, queue) in &index.wait_queues {
                let scanned = index.classes.iter().filter(|(_, class)| key.0.1.matches(&class.labels));
                ensure(queue.classes.iter().eq(scanned.map(|(number, _)| *number)), || {
                    format!("pool {id}: the queue for {} lists the wrong classes", key.0.1)
                })?;

                let first = queue.waiters.first().ok_or_else(|| format!("pool {id}: a wait queue is empty"))?;
                let waits =
                    self.index.shares.contains_key(id) || self.free_workers_for_waiter(id, key, *first).is_none();
                ensure(waits || pool.grants_pending, || {
                    format!("pool {id}: waiter {} is waiting although a worker is free for it", first.1)
                })?;
            }
            self.check_statistics(id).map_err(|why| format!("pool {id}: {why}"))?;
        }

        for ((pool, generation), _) in self.frozen.iter() {
            let used = self.index.pools.get(pool).is_some_and(|index| index.frozen.contains_key(generation));
            let old = self.pools.get(pool).is_some_and(|pool| pool.generation > *generation);
            ensure(used && old, || format!("pool {pool}: settings {generation} are stored but used by no run"))?;
        }
        Ok(())
    }

    /// Checks that a pool's statistics agree with its workers.
    fn check_statistics(&self, pool: &crate::id::PoolId) -> CheckResult {
        let statistics = self.statistics.get(pool).ok_or("it has no statistics")?;
        let ended = statistics.returns_succeeded + statistics.returns_failed;
        let open = self.workers.iter().filter(|(id, worker)| {
            id.pool == *pool && worker.cleaning().is_some_and(|cleaning| cleaning.epoch.is_some())
        });
        ensure(ended + open.count() as u64 == statistics.returns_begun, || "a return is not counted".into())?;
        ensure(statistics.took.count == ended, || "a duration is not counted".into())?;
        let busy = self.workers.iter().filter(|(id, row)| id.pool == *pool && row.state.kind() == StateKind::Busy);
        let leases = statistics.returns_begun + busy.count() as u64;
        ensure(statistics.leases == leases, || "a lease did not end in a return".into())
    }
}
