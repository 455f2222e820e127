//! The state: every table, the indexes over them, and the digest.
//!
//! Tables are the truth and go to the durable copy; indexes are built from them. A change goes through a method here
//! that keeps both in step. Changed rows are encoded when they are taken, and when the digest is settled: under load most
//! change again before that, or go.
//!
//! Invariants (asserted by [`State::check`])
//! * The indexes equal those built anew from the tables; the digest equals the sum of all rows' hashes.
//! * Cleaning, Ready and Available have a live session; no token of a worker is above the counter.
//! * No waiter could have what it waits for, unless grants are pending in its pool. Available workers that fit one that wants
//!   several are kept for it in its turn.
//!
//! Never here: decisions; those are in `apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::account::Account;
use crate::agent::Agent;
use crate::changes::Changes;
use crate::cold::Cold;
use crate::digest::Digest;
use crate::ends::DeadlineIndex;
use crate::failure_policy::{Breaker, Culprit, FailedCheck, JobKey, JobKeyId, JobResults, PoolChecks, bounds};
use crate::group::{Group, Mark};
use crate::id::{AccountId, AgentId, ClientId, PoolId, RequestId, Revision, Token, WaiterId, WorkerId};
use crate::index::{Index, IndexKeys, deadline};
use crate::job::Visit;
use crate::limits;
use crate::lineage::Lineage;
use crate::outcomes::Outcomes;
use crate::pool::{Pool, PoolSpec};
use crate::request::{ClientRow, OutcomeRow};
use crate::row::{RowError, Table as Tag};
use crate::selector::{Labels, Selector};
use crate::sharing::usage::Usage;
use crate::sharing::{CountedLease, Team};
use crate::statistics::Statistics;
use crate::table::Table;
use crate::time::LogTime;
use crate::waiter::Waiter;
use crate::warm::CacheId;
use crate::worker::Worker;

/// Calls a method of every [`Table`] of a state, and gives the results as an array. A new table is listed here.
macro_rules! each_table {
    ($state:ident, $method:ident $arguments:tt) => {
        each_table!($state, $method $arguments:
            group pools frozen classes agents workers waiters counts clients marks statistics job_keys lineage accounts teams warm
            visits since asked usage failed_checks pool_checks job_results)
    };
    ($state:ident, $method:ident $arguments:tt: $($table:ident)+) => { [$($state.$table.$method $arguments),+] };
}
pub(crate) use each_table;

/// The whole state of a group: what is hot, in memory.
#[derive(Debug, Clone)]
pub struct State {
    pub(crate) group: Table<(), Group>,
    pub(crate) pools: Table<PoolId, Pool>,
    /// Settings that open runs froze and the pool has left behind.
    pub(crate) frozen: Table<(PoolId, u64), Arc<PoolSpec>>,
    pub(crate) classes: Table<(PoolId, u32), Arc<Labels>>,
    pub(crate) agents: Table<AgentId, Agent>,
    pub(crate) workers: Table<WorkerId, Worker>,
    /// When something is due for a worker, by the slot of its row.
    pub(crate) deadlines: DeadlineIndex<WorkerId>,
    pub(crate) waiters: Table<WaiterId, Waiter>,
    /// How many workers a waiter wants, where that is more than one.
    pub(crate) counts: Table<WaiterId, u32>,
    pub(crate) outcomes: Outcomes,
    pub(crate) clients: Table<ClientId, ClientRow>,
    pub(crate) marks: Table<Revision, Mark>,
    pub(crate) statistics: Table<PoolId, Statistics>,
    pub(crate) job_keys: Table<JobKeyId, JobKey>,
    /// Empty but in a restored cluster.
    pub(crate) lineage: Table<(), Lineage>,
    pub(crate) accounts: Table<AccountId, Account>,
    /// Of the accounts that were given one. Each other is a team of its own.
    pub(crate) teams: Table<AccountId, Arc<str>>,
    /// The caches that a worker has had lately, the newest first.
    pub(crate) warm: Table<WorkerId, Vec<CacheId>>,
    /// The last visits to a worker's jobs, the oldest first.
    pub(crate) visits: Table<WorkerId, Vec<Visit>>,
    /// In shared pools: the `since` of a line, by its first waiter.
    pub(crate) since: Table<WaiterId, LogTime>,
    /// In shared pools: the waiter to which a worker is on its way.
    pub(crate) asked: Table<WorkerId, WaiterId>,
    pub(crate) usage: Table<(PoolId, Team), Usage>,
    pub(crate) failed_checks: Table<WorkerId, FailedCheck>,
    pub(crate) pool_checks: Table<PoolId, PoolChecks>,
    pub(crate) job_results: Table<PoolId, JobResults>,
    /// Shared pools in which the command that is being applied may have given somebody a turn; empty between commands.
    pub(crate) unsettled: BTreeSet<PoolId>,
    pub(crate) cold: Cold,
    pub(crate) index: Index,
    /// Classes that fit a selector, by pool: a memory of answers, without influence on them.
    pub(crate) answers: BTreeMap<PoolId, BTreeMap<Selector, Arc<[u32]>>>,
    pub(crate) revision: Revision,
    /// The sum of all rows' hashes, as it was last settled.
    pub(crate) sum: u128,
    /// Changes of cold rows since they were last taken, and in [`State::take_changes`] of all others.
    pub(crate) pending: Changes,
    /// For the bytes of a row while it is hashed.
    pub(crate) buffer: Vec<u8>,
}

/// Rows that are not the rows of a state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// A key of no known table.
    #[error("row of unknown table {0:?}")]
    UnknownTable(Option<u8>),
    /// A key or a value that does not decode.
    #[error("table {table}: {error}")]
    Malformed {
        /// The table's tag.
        table: u8,
        /// What is wrong.
        error: RowError,
    },
    /// Rows that contradict each other.
    #[error("rows contradict each other: {0}")]
    Inconsistent(String),
    /// A feature level that this build does not know.
    #[error("feature level {0} is unknown")]
    UnknownFeatureLevel(u32),
}

impl Default for State {
    fn default() -> Self {
        let mut group = Table::new(Tag::Group);
        group.put((), Group::default());
        let mut state = Self {
            group,
            pools: Table::new(Tag::Pool),
            frozen: Table::new(Tag::Plan),
            classes: Table::new(Tag::Class),
            agents: Table::new(Tag::Agent),
            workers: Table::new(Tag::Worker),
            deadlines: DeadlineIndex::new(),
            waiters: Table::new(Tag::Waiter),
            counts: Table::new(Tag::Count),
            outcomes: Outcomes::new(),
            clients: Table::new(Tag::Client),
            marks: Table::new(Tag::Mark),
            statistics: Table::new(Tag::Statistics),
            job_keys: Table::new(Tag::JobKey),
            lineage: Table::new(Tag::Lineage),
            accounts: Table::new(Tag::Account),
            teams: Table::new(Tag::Team),
            warm: Table::new(Tag::Warm),
            visits: Table::new(Tag::Visit),
            since: Table::new(Tag::Since),
            asked: Table::new(Tag::Asked),
            usage: Table::new(Tag::Usage),
            failed_checks: Table::new(Tag::FailedCheck),
            pool_checks: Table::new(Tag::PoolChecks),
            job_results: Table::new(Tag::JobResults),
            unsettled: BTreeSet::new(),
            cold: Cold::default(),
            index: Index::default(),
            answers: BTreeMap::new(),
            revision: Revision(0),
            sum: 0,
            pending: Changes::default(),
            buffer: Vec::new(),
        };
        state.settle_digest();
        state
    }
}

impl State {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self::default()
    }

    /// What changed since the last call.
    pub fn take_changes(&mut self) -> Changes {
        self.swap_changes(Changes::default())
    }

    /// As [`State::take_changes`]; the next ones go into `next`, which is empty.
    pub fn swap_changes(&mut self, next: Changes) -> Changes {
        let to = &mut self.pending;
        let hot = each_table!(self, write(to));
        let others = [self.outcomes.write(to), self.cold.settle(&self.workers, &mut self.buffer)];
        self.sum = hot.into_iter().chain(others).fold(self.sum, u128::wrapping_add);
        self.cold.write(to, &self.workers);
        to.write_row(Tag::Applied, |key| key, &self.revision);
        std::mem::replace(&mut self.pending, next)
    }

    /// How many changes of rows the next call will take, or a few more.
    pub fn changes_count(&self) -> usize {
        let hot: usize = each_table!(self, changes_count()).into_iter().sum();
        self.pending.len() + self.cold.changes_count() + self.outcomes.changes_count() + hot
    }

    /// The digest of all rows. Costs as much as to encode those that changed since it was last settled.
    pub fn digest(&self) -> Digest {
        let others = [self.outcomes.pending_digest_delta(), self.cold.pending_digest_delta(&self.workers)];
        let moves = each_table!(self, pending_digest_delta()).into_iter().chain(others);
        Digest(moves.fold(self.sum, u128::wrapping_add).to_be_bytes())
    }

    /// The revision of the last applied entry.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Log time.
    pub fn log_time(&self) -> LogTime {
        self.group().log_time
    }

    /// The group's row.
    pub fn group(&self) -> &Group {
        self.group.get(&()).expect("the group's row always exists")
    }

    pub(crate) fn edit_group(&mut self) -> &mut Group {
        self.group.edit(&()).expect("the group's row always exists")
    }

    /// Draws the next token.
    pub(crate) fn draw(&mut self) -> Token {
        let group = self.edit_group();
        let token = Token(group.next_token);
        group.next_token += 1;
        token
    }

    /// Gives the digest what changed since the last call. [`State::take_changes`] does it too; by itself it is for those who want the
    /// digest after each entry.
    pub fn settle_digest(&mut self) {
        let buffer = &mut self.buffer;
        let hot = each_table!(self, settle(buffer));
        let others = [self.outcomes.settle(buffer), self.cold.settle(&self.workers, buffer)];
        self.sum = hot.into_iter().chain(others).fold(self.sum, u128::wrapping_add);
    }

    /// Log time has gone on.
    pub(crate) fn age(&mut self) {
        let now = self.log_time();
        self.outcomes.age(now);
        self.deadlines.age(now, |slot| self.workers.key_in(slot).cloned());
    }

    /// Changes a worker's row and moves the indexes with it. Its agent is changed by [`State::give_worker`].
    pub(crate) fn change_worker<T>(&mut self, id: &WorkerId, change: impl FnOnce(&mut Worker) -> T) -> T {
        let now = self.log_time();
        let (slot, worker) = self.workers.edit_slot(id).expect("only workers that exist are changed");
        let before = IndexKeys::of(worker);
        // Most clusters have no shared pool.
        let counted = (!self.index.shares.is_empty()).then(|| CountedLease::of(worker));
        let answer = change(worker);
        let after = IndexKeys::of(worker);
        self.deadlines.set(slot, || id.clone(), deadline(worker).unwrap_or(LogTime::MAX), now);
        if let Some(counted) = counted {
            self.update_share_for_worker(id, counted);
        }
        if before != after {
            self.move_worker(id, Some(before), Some(after));
        }
        answer
    }

    /// A worker's row, to change what no index looks at.
    pub(crate) fn edit_worker(&mut self, id: &WorkerId) -> &mut Worker {
        self.workers.edit(id).expect("only workers that exist are changed")
    }

    pub(crate) fn add_worker(&mut self, worker: Worker) {
        let (id, after) = (worker.id.clone(), IndexKeys::of(&worker));
        self.index.list_worker(&worker.agent, &id);
        let end = deadline(&worker).unwrap_or(LogTime::MAX);
        self.workers.put(id.clone(), worker);
        let slot = self.workers.find(&id).expect("it was put a moment ago");
        self.deadlines.set(slot, || id.clone(), end, self.log_time());
        self.move_worker(&id, None, Some(after));
        self.update_share_for_worker(&id, None);
    }

    /// Another agent has the worker from now on.
    pub(crate) fn give_worker(&mut self, id: &WorkerId, agent: &AgentId) {
        let before = self.change_worker(id, |worker| std::mem::replace(&mut worker.agent, agent.clone()));
        self.index.unlist_worker(&before, id);
        self.index.list_worker(agent, id);
    }

    /// The name of a worker as its row has it, or will have it: rows, indexes and events share its text, and that of its pool. What
    /// a command does to a worker begins with this.
    pub(crate) fn shared_name(&mut self, id: &WorkerId) -> WorkerId {
        if let Some(known) = self.workers.turn_to(id) {
            return known.clone();
        }
        WorkerId { pool: self.pools.known(&id.pool).unwrap_or(&id.pool).clone(), name: id.name.clone() }
    }

    pub(crate) fn remove_worker(&mut self, id: &WorkerId) {
        let slot = self.workers.find(id).expect("only workers that exist are removed");
        self.deadlines.set(slot, || id.clone(), LogTime::MAX, self.log_time());
        let worker = self.workers.remove(id).expect("it was there a moment ago");
        self.cold.put_evidence(&mut self.pending, id, None);
        self.index.unlist_worker(&worker.agent, id);
        self.move_worker(id, Some(IndexKeys::of(&worker)), None);
        self.warm.remove(id);
        self.visits.remove(id);
        self.forget_agent(&worker.agent);
    }

    /// Removes the row of an agent that has neither a session nor a worker's row: there is nothing left to fence.
    pub(crate) fn forget_agent(&mut self, id: &AgentId) {
        let gone = self.agents.get(id).is_some_and(|agent| agent.session.is_none());
        if gone && !self.index.agent_workers.contains_key(id) {
            self.agents.remove(id);
            self.limit_agent_account(id, Some(self.log_time() + limits::AGENT_ACCOUNT_KEPT));
        }
    }

    /// Sets when the account of an agent ends, where it has one: never while it has a row.
    pub(crate) fn limit_agent_account(&mut self, id: &AgentId, expires_at: Option<LogTime>) {
        // Most clusters have no accounts.
        if self.accounts.len() > 0 {
            self.limit_account(&AccountId::of_agent(id), expires_at);
        }
    }

    /// Sets when an account ends, if there is one.
    pub(crate) fn limit_account(&mut self, id: &AccountId, expires_at: Option<LogTime>) {
        let Some(account) = self.accounts.edit(id) else { return };
        if let Some(at) = std::mem::replace(&mut account.expires_at, expires_at) {
            self.index.account_ends.remove(&(at, id.clone()));
        }
        self.index.account_ends.extend(expires_at.map(|at| (at, id.clone())));
    }

    /// Puts an account, whether there was one or not.
    pub(crate) fn put_account(&mut self, id: &AccountId, account: Account) {
        self.remove_account(id);
        self.index.account_ends.extend(account.expires_at.map(|at| (at, id.clone())));
        self.accounts.put(id.clone(), account);
    }

    pub(crate) fn remove_account(&mut self, id: &AccountId) {
        self.teams.remove(id);
        if let Some(at) = self.accounts.remove(id).and_then(|account| account.expires_at) {
            self.index.account_ends.remove(&(at, id.clone()));
        }
    }

    fn move_worker(&mut self, id: &WorkerId, before: Option<IndexKeys>, after: Option<IndexKeys>) {
        self.index.move_worker(id, before.as_ref(), after.as_ref());
        self.move_warm(id, before.as_ref().and_then(IndexKeys::offer), after.as_ref().and_then(IndexKeys::offer));
        let Some(before) = before else { return };
        if after.as_ref().is_none_or(|after| after.class() != before.class()) {
            let pool = self.index.pools.get(&id.pool).expect("every worker has a pool");
            if pool.classes.get(&before.class()).is_some_and(|class| class.members == 0) {
                self.remove_class(&id.pool, before.class());
            }
        }
        if let Some(generation) = before.frozen()
            && after.is_none_or(|after| after.frozen() != Some(generation))
        {
            let pool = self.index.pools.get(&id.pool).expect("every worker has a pool");
            if !pool.frozen.contains_key(&generation) {
                self.frozen.remove(&(id.pool.clone(), generation));
            }
        }
    }

    /// The class of these labels, made if it is new.
    pub(crate) fn class_of(&mut self, pool: &PoolId, labels: &Labels) -> u32 {
        let index = self.index.pools.get_mut(pool).expect("the caller has found the pool");
        if let Some(class) = index.class_of.get(labels) {
            return *class;
        }
        let row = self.pools.edit(pool).expect("the caller has found the pool");
        let number = row.classes_made;
        row.classes_made += 1;
        let labels = Arc::new(labels.clone());
        index.add_class(number, &labels);
        self.classes.put((pool.clone(), number), labels);
        self.answers.remove(pool);
        number
    }

    fn remove_class(&mut self, pool: &PoolId, number: u32) {
        self.index.pools.get_mut(pool).expect("a class has a pool").remove_class(number);
        self.classes.remove(&(pool.clone(), number));
        self.answers.remove(pool);
    }

    /// The classes that fit a selector, from memory where the pool's classes have not changed since.
    pub(crate) fn fitting(&mut self, pool: &PoolId, selector: &Selector) -> Arc<[u32]> {
        if let Some(classes) = self.answers.get(pool).and_then(|answers| answers.get(selector)) {
            return classes.clone();
        }
        let index = self.index.pools.get(pool).expect("the caller has found the pool");
        let fits = index.classes.iter().filter(|(_, class)| selector.matches(&class.labels));
        let classes: Arc<[u32]> = fits.map(|(number, _)| *number).collect();
        let answers = self.answers.entry(pool.clone()).or_default();
        if answers.len() >= crate::limits::SELECTOR_CACHE_MAX {
            answers.clear();
        }
        answers.insert(selector.clone(), classes.clone());
        classes
    }

    /// Adds a waiter for so many workers.
    pub(crate) fn add_waiter(&mut self, waiter: Waiter, count: u32) {
        self.index.add_waiter(&waiter, count);
        if count > 1 {
            self.counts.put(waiter.id, count);
        }
        let (id, pool) = (waiter.id, waiter.pool.clone());
        self.waiters.put(id, waiter);
        self.update_share_for_waiter(&pool, id, true);
    }

    pub(crate) fn remove_waiter(&mut self, id: WaiterId) -> Waiter {
        if !self.index.shares.is_empty() {
            let pool = self.waiters.get(&id).expect("only waiters that exist are removed").pool.clone();
            self.update_share_for_waiter(&pool, id, false);
        }
        let waiter = self.waiters.remove(&id).expect("only waiters that exist are removed");
        let count = self.counts.remove(&id).unwrap_or(1);
        self.index.remove_waiter(&waiter, count);
        waiter
    }

    /// The slot of a numbered request's client.
    pub(crate) fn client_of(&self, id: &RequestId) -> Option<u32> {
        if let RequestId::Numbered { client, .. } = id { self.clients.find(client) } else { None }
    }

    /// Remembers the outcome of a request.
    pub(crate) fn put_outcome(&mut self, id: &RequestId, row: OutcomeRow) {
        if self.outcome(id).is_some() {
            self.change_outcome(id, |old| *old = row);
            return;
        }
        let mut id = id.clone();
        if let RequestId::Numbered { client, .. } = &mut id {
            self.change_client(client, |client| {
                client.rows += 1;
                client.outlive(row.lives_until);
            });
            // All requests of a client share its name.
            *client = self.clients.known(client).expect("it was changed a moment ago").clone();
        }
        self.outcomes.add(self.client_of(&id), id, row, self.log_time());
    }

    /// Changes what is remembered of a request, if anything is.
    pub(crate) fn change_outcome(&mut self, id: &RequestId, change: impl FnOnce(&mut OutcomeRow)) {
        let (client, now) = (self.client_of(id), self.log_time());
        let Some((before, after)) = self.outcomes.change(client, id, now, change) else { return };
        if let RequestId::Numbered { client, .. } = id
            && before != after
        {
            self.change_client(client, |client| client.outlive(after));
        }
    }

    pub(crate) fn remove_outcome(&mut self, id: &RequestId) {
        if self.outcomes.remove(self.client_of(id), id)
            && let RequestId::Numbered { client, .. } = id
        {
            self.change_client(client, |row| row.rows -= 1);
        }
    }

    /// Forgets the requests of a client below a number.
    pub(crate) fn remove_outcomes_below(&mut self, id: &ClientId, seq: u64) {
        let removed = self.clients.find(id).map_or(0, |client| self.outcomes.remove_below(client, seq));
        if removed > 0 {
            self.change_client(id, |row| row.rows -= removed);
        }
    }

    pub(crate) fn change_client(&mut self, id: &ClientId, change: impl FnOnce(&mut ClientRow)) {
        if self.clients.turn_to(id).is_none() {
            self.clients.put(id.clone(), ClientRow::default());
            self.index.client_ends.insert((ClientRow::default().lives_until, id.clone()));
        }
        let row = self.clients.edit(id).expect("it was put a moment ago");
        let before = row.lives_until;
        change(row);
        if row.lives_until != before {
            self.index.client_ends.remove(&(before, id.clone()));
            self.index.client_ends.insert((row.lives_until, id.clone()));
        }
    }

    pub(crate) fn remove_client(&mut self, id: &ClientId) {
        let at = self.clients.find(id);
        if let Some(row) = self.clients.remove(id) {
            self.index.client_ends.remove(&(row.lives_until, id.clone()));
            at.into_iter().for_each(|at| self.outcomes.forget_client(at));
        }
    }

    pub(crate) fn add_pool(&mut self, pool: Pool) {
        self.index.pools.insert(pool.id.clone(), Default::default());
        self.statistics.put(pool.id.clone(), Statistics::default());
        let id = pool.id.clone();
        self.pools.put(id.clone(), pool);
        self.rebuild_share_index(&id);
    }

    /// Marks a pool as deleted: it is emptied from now on.
    pub(crate) fn close_pool(&mut self, id: &PoolId, actor: Arc<str>) {
        self.set_grants_pending(id, false);
        self.pools.edit(id).expect("the caller has found the pool").closed = Some(actor);
        self.index.closed.insert(id.clone());
    }

    /// Removes a pool that has neither workers nor waiters.
    pub(crate) fn remove_pool(&mut self, id: &PoolId) -> Pool {
        let pool = self.pools.remove(id).expect("only pools that exist are removed");
        self.index.closed.remove(id);
        self.index.suspended.retain(|(suspended_in, _)| suspended_in != id);
        self.statistics.remove(id);
        self.pool_checks.remove(id);
        self.job_results.remove(id);
        self.index.shares.remove(id);
        self.forget_usage(id);
        self.answers.remove(id);
        let index = self.index.pools.remove(id).expect("every pool has an index");
        let empty = index.classes.is_empty() && index.wait_queues.is_empty() && index.job_keys == 0;
        assert!(empty, "a pool is removed when it is empty");
        pool
    }

    /// Sets a pool's breaker for one of its probes or steps.
    pub(crate) fn set_breaker(&mut self, id: &PoolId, culprit: Culprit, breaker: Breaker) {
        let now = self.log_time();
        if let Culprit::Probe(probe) = &culprit {
            let probe = (id.clone(), probe.clone());
            if breaker.open_since.is_some() {
                self.index.suspended.insert(probe)
            } else {
                self.index.suspended.remove(&probe)
            };
        }
        let breakers = &mut self.pools.edit(id).expect("the caller has found the pool").breakers;
        breakers.insert(culprit, breaker);
        // What no count can reach any more is forgotten.
        breakers.retain(|_, row| row.open_since.is_some() || row.counts_from + bounds::BREAKER_WINDOW_MAX >= now);
    }

    pub(crate) fn set_grants_pending(&mut self, id: &PoolId, pending: bool) {
        if self.pools.get(id).is_some_and(|pool| pool.grants_pending != pending) {
            self.pools.edit(id).expect("it was found a moment ago").grants_pending = pending;
            if pending {
                self.index.pending_grants.insert(id.clone())
            } else {
                self.index.pending_grants.remove(id)
            };
        }
    }
}
