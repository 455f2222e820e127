//! The registry's state: its tables, the indexes over them and the state digest.
//!
//! The tables are the source of truth and are written to durable storage. The indexes are derived from them, and the
//! methods here keep both in sync. All decisions are made in `apply`. A changed row is encoded only when the changes
//! are taken or the digest is settled, because under load most rows change again or are deleted before then.
//!
//! # Invariants
//!
//! These are verified by [`State::check`].
//!
//! * The indexes equal those rebuilt from the tables, and the digest equals the sum of all row hashes.
//! * Every Cleaning, Ready or Available worker has a live session, and no worker's token is above the counter.
//! * No waiter could be granted what it waits for, unless grants are pending in its pool. Available workers that match
//!   a multi-worker waiter are reserved for it when its turn comes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::id::{AccountId, AgentId, ClientId, PoolId, RequestId, Revision, SecretHash, Token, WaiterId, WorkerId};
use crate::limits;
use crate::model::account::Account;
use crate::model::agent::Agent;
use crate::model::failure_policy::{Breaker, Culprit, FailedCheck, JobKey, JobKeyId, JobResults, PoolChecks, bounds};
use crate::model::group::{ClusterState, Mark};
use crate::model::handover::{FormerHolder, MovedResources};
use crate::model::host::{Fleet, Host, HostId, HostStatus};
use crate::model::job::Visit;
use crate::model::lineage::Lineage;
use crate::model::pool::{Pool, PoolSpec};
use crate::model::request::{ClientRow, OutcomeRow};
use crate::model::statistics::Statistics;
use crate::model::worker::Worker;
use crate::scheduling::affinity::CacheId;
use crate::scheduling::selector::{Labels, Selector};
use crate::scheduling::sharing::usage::Usage;
use crate::scheduling::sharing::{LeaseSharingFields, Team};
use crate::scheduling::waiter::Waiter;
use crate::store::changes::Changes;
use crate::store::deadlines::DeadlineIndex;
use crate::store::digest::Digest;
use crate::store::history::HistoryRows;
use crate::store::index::{Index, WorkerIndexKeys, deadline};
use crate::store::outcomes::Outcomes;
use crate::store::row::{RowError, Table as Tag};
use crate::store::table::Table;
use crate::time::LogTime;

/// Calls a method on every [`Table`] of a state and returns the results as an array. Every new table must be listed
/// here.
macro_rules! each_table {
    ($state:ident, $method:ident $arguments:tt) => {
        each_table!($state, $method $arguments:
            group pools frozen classes agents workers waiters counts clients marks statistics job_keys lineage accounts
            teams warm visits since asked usage failed_checks pool_checks job_results revoked_tokens former_holders
            next_annotations hosts fleets moved_resources restored_at host_statuses controllers_seen)
    };
    ($state:ident, $method:ident $arguments:tt: $($table:ident)+) => { [$($state.$table.$method $arguments),+] };
}
pub(crate) use each_table;

/// The in-memory state of the registry, which every replica derives from the log.
#[derive(Debug, Clone)]
pub struct State {
    pub(crate) group: Table<(), ClusterState>,
    pub(crate) pools: Table<PoolId, Pool>,
    /// Earlier versions of pool settings that cleaning runs in progress still use, by pool and version number.
    pub(crate) frozen: Table<(PoolId, u64), Arc<PoolSpec>>,
    pub(crate) classes: Table<(PoolId, u32), Arc<Labels>>,
    pub(crate) agents: Table<AgentId, Agent>,
    pub(crate) workers: Table<WorkerId, Worker>,
    /// The deadline of each worker, by the slot of its row.
    pub(crate) deadlines: DeadlineIndex<WorkerId>,
    pub(crate) waiters: Table<WaiterId, Waiter>,
    /// The number of workers that each queued request wants, stored only if it is more than one.
    pub(crate) counts: Table<WaiterId, u32>,
    pub(crate) outcomes: Outcomes,
    pub(crate) clients: Table<ClientId, ClientRow>,
    pub(crate) marks: Table<Revision, Mark>,
    pub(crate) statistics: Table<PoolId, Statistics>,
    pub(crate) job_keys: Table<JobKeyId, JobKey>,
    /// The fencing token and revision at which the cluster begins, which are present only if it was restored from a
    /// backup.
    pub(crate) lineage: Table<(), Lineage>,
    pub(crate) accounts: Table<AccountId, Account>,
    /// The team of each account that was given one. Any other account is its own team.
    pub(crate) teams: Table<AccountId, Arc<str>>,
    /// The hashes of the access tokens that each account name had before its account was deleted. They are never
    /// removed.
    pub(crate) revoked_tokens: Table<AccountId, Vec<SecretHash>>,
    /// The caches that each worker recently had, newest first.
    pub(crate) warm: Table<WorkerId, Vec<CacheId>>,
    /// The most recent visits (temporary access without the lease) to each worker's jobs, oldest first.
    pub(crate) visits: Table<WorkerId, Vec<Visit>>,
    /// The former holder that may still be using each lease-only worker. An expired row is removed when the worker's
    /// next lease ends.
    pub(crate) former_holders: Table<WorkerId, FormerHolder>,
    pub(crate) moved_resources: Table<AgentId, MovedResources>,
    /// The time at which the cluster was restored from a backup, if it was.
    pub(crate) restored_at: Table<(), LogTime>,
    /// The annotations that the agent of a lease-only worker reported during a lease, which apply once that lease ends.
    pub(crate) next_annotations: Table<WorkerId, Labels>,
    /// The effective arrival time of each team's queued requests in a pool with fair sharing, keyed by the first of
    /// those requests.
    pub(crate) since: Table<WaiterId, LogTime>,
    /// The queued request for which each preempted worker is being freed.
    pub(crate) asked: Table<WorkerId, WaiterId>,
    pub(crate) usage: Table<(PoolId, Team), Usage>,
    pub(crate) failed_checks: Table<WorkerId, FailedCheck>,
    pub(crate) pool_checks: Table<PoolId, PoolChecks>,
    pub(crate) job_results: Table<PoolId, JobResults>,
    pub(crate) hosts: Table<HostId, Host>,
    pub(crate) fleets: Table<PoolId, Fleet>,
    pub(crate) host_statuses: Table<HostId, HostStatus>,
    pub(crate) controllers_seen: Table<PoolId, LogTime>,
    /// The pools with fair sharing in which the current command may have made a queued request eligible. Empty between
    /// commands.
    pub(crate) pools_to_serve: BTreeSet<PoolId>,
    pub(crate) cold: HistoryRows,
    pub(crate) index: Index,
    /// A cache of the classes that match each selector, by pool. It never affects results.
    pub(crate) selector_cache: BTreeMap<PoolId, BTreeMap<Selector, Arc<[u32]>>>,
    pub(crate) revision: Revision,
    /// The sum of all row hashes as of the last update of the state digest.
    pub(crate) sum: u128,
    /// The changes to disk-only history rows since the last [`State::take_changes`], which adds the changes to all
    /// other rows.
    pub(crate) pending: Changes,
    /// Scratch space for encoding a row while it is hashed.
    pub(crate) buffer: Vec<u8>,
}

/// An error from loading a state from stored rows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// A row's key belongs to no known table.
    #[error("a stored row belongs to an unknown table (tag {0:?})")]
    UnknownTable(Option<u8>),
    /// A row's key or value cannot be decoded.
    #[error("cannot load the table with tag {table}: {error}")]
    Malformed {
        /// The tag of the row's table.
        table: u8,
        /// The decoding error.
        error: RowError,
    },
    /// The rows contradict each other.
    #[error("the stored state is inconsistent: {0}")]
    Inconsistent(String),
    /// The state has a feature level that this build does not support.
    #[error("feature level {0} is unknown to this build; the stored state requires a newer release")]
    UnknownFeatureLevel(u32),
}

impl Default for State {
    fn default() -> Self {
        let mut group = Table::new(Tag::Group);
        group.put((), ClusterState::default());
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
            revoked_tokens: Table::new(Tag::RevokedTokens),
            warm: Table::new(Tag::Warm),
            visits: Table::new(Tag::Visit),
            former_holders: Table::new(Tag::FormerHolder),
            moved_resources: Table::new(Tag::MovedResources),
            restored_at: Table::new(Tag::RestoredAt),
            next_annotations: Table::new(Tag::NextAnnotations),
            since: Table::new(Tag::Since),
            asked: Table::new(Tag::Asked),
            usage: Table::new(Tag::Usage),
            failed_checks: Table::new(Tag::FailedCheck),
            pool_checks: Table::new(Tag::PoolChecks),
            job_results: Table::new(Tag::JobResults),
            hosts: Table::new(Tag::Host),
            fleets: Table::new(Tag::Fleet),
            host_statuses: Table::new(Tag::HostStatus),
            controllers_seen: Table::new(Tag::ControllerSeen),
            pools_to_serve: BTreeSet::new(),
            cold: HistoryRows::default(),
            index: Index::default(),
            selector_cache: BTreeMap::new(),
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
    /// Creates the empty state that precedes the first log entry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Takes the row changes made since the last call, for writing to durable storage.
    pub fn take_changes(&mut self) -> Changes {
        self.swap_changes(Changes::default())
    }

    /// Takes the row changes like [`State::take_changes`], and reuses the empty buffer `next` for later changes.
    pub fn swap_changes(&mut self, next: Changes) -> Changes {
        let to = &mut self.pending;
        let hot = each_table!(self, write(to));
        let others = [self.outcomes.write(to), self.cold.hash_changed_rows(&self.workers, &mut self.buffer)];
        self.sum = hot.into_iter().chain(others).fold(self.sum, u128::wrapping_add);
        self.cold.write(to, &self.workers);
        to.write_row(Tag::Applied, |key| key, &self.revision);
        std::mem::replace(&mut self.pending, next)
    }

    /// Returns an upper bound on the number of row changes that [`State::take_changes`] would return.
    pub fn changes_count(&self) -> usize {
        let hot: usize = each_table!(self, changes_count()).into_iter().sum();
        self.pending.len() + self.cold.changes_count() + self.outcomes.changes_count() + hot
    }

    /// Returns the checksum of all rows that replicas compare. This encodes every row that has changed since the digest
    /// was last updated.
    pub fn digest(&self) -> Digest {
        let others = [self.outcomes.pending_digest_delta(), self.cold.pending_digest_delta(&self.workers)];
        let moves = each_table!(self, pending_digest_delta()).into_iter().chain(others);
        Digest(moves.fold(self.sum, u128::wrapping_add).to_be_bytes())
    }

    /// Returns the revision of the last applied entry.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the current log time.
    pub fn log_time(&self) -> LogTime {
        self.group().log_time
    }

    /// Returns the row of cluster-wide state.
    pub fn group(&self) -> &ClusterState {
        self.group.get(&()).expect("the row of cluster-wide state always exists")
    }

    pub(crate) fn edit_cluster_state(&mut self) -> &mut ClusterState {
        self.group.edit(&()).expect("the row of cluster-wide state always exists")
    }

    /// Issues the next fencing token from the cluster's counter.
    pub(crate) fn issue_fencing_token(&mut self) -> Token {
        let group = self.edit_cluster_state();
        let token = Token(group.next_token);
        group.next_token += 1;
        token
    }

    /// Adds the changes since the last call to the state digest. [`State::take_changes`] also does this, so a separate
    /// call is useful only if the digest is read after each entry.
    pub fn settle_digest(&mut self) {
        let buffer = &mut self.buffer;
        let hot = each_table!(self, hash_changed_rows(buffer));
        let others = [self.outcomes.hash_changed_rows(buffer), self.cold.hash_changed_rows(&self.workers, buffer)];
        self.sum = hot.into_iter().chain(others).fold(self.sum, u128::wrapping_add);
    }

    /// Adds the deadlines whose insertion was deferred to the sorted indexes, after log time has advanced.
    pub(crate) fn index_deferred_deadlines(&mut self) {
        let now = self.log_time();
        self.outcomes.index_deferred_deadlines(now);
        self.deadlines.index_deferred_deadlines(now, |slot| self.workers.key_in_slot(slot).cloned());
    }

    /// Applies `change` to a worker and updates the indexes. To change its agent, use [`State::transfer_worker`].
    pub(crate) fn change_worker<T>(&mut self, id: &WorkerId, change: impl FnOnce(&mut Worker) -> T) -> T {
        let now = self.log_time();
        let (slot, worker) = self.workers.edit_slot(id).expect("only workers that exist are changed");
        let before = WorkerIndexKeys::from_worker(worker);
        // Most clusters have no shared pool.
        let counted = (!self.index.shares.is_empty()).then(|| LeaseSharingFields::from_worker(worker));
        let result = change(worker);
        let after = WorkerIndexKeys::from_worker(worker);
        self.deadlines.set(slot, || id.clone(), deadline(worker).unwrap_or(LogTime::MAX), now);
        if let Some(counted) = counted {
            self.update_sharing_index_for_worker(id, counted);
        }
        if before != after {
            self.reindex_worker(id, Some(before), Some(after));
        }
        result
    }

    /// Returns a worker for modification. The caller must not change any indexed field.
    pub(crate) fn edit_worker(&mut self, id: &WorkerId) -> &mut Worker {
        self.workers.edit(id).expect("only workers that exist are changed")
    }

    pub(crate) fn add_worker(&mut self, worker: Worker) {
        let id = worker.id.clone();
        let after = WorkerIndexKeys::from_worker(&worker);
        self.index.add_worker_to_agent(&worker.agent, &id);
        let end = deadline(&worker).unwrap_or(LogTime::MAX);
        self.workers.put(id.clone(), worker);
        let slot = self.workers.find(&id).expect("the row was just inserted");
        self.deadlines.set(slot, || id.clone(), end, self.log_time());
        self.reindex_worker(&id, None, Some(after));
        self.update_sharing_index_for_worker(&id, None);
    }

    /// Transfers a worker to another agent.
    pub(crate) fn transfer_worker(&mut self, id: &WorkerId, agent: &AgentId) {
        let before = self.change_worker(id, |worker| std::mem::replace(&mut worker.agent, agent.clone()));
        self.index.remove_worker_from_agent(&before, id);
        self.index.add_worker_to_agent(agent, id);
    }

    /// Returns a copy of `id` that shares its strings with the worker's row, or with its pool if the worker is new.
    /// Command handlers call this first, so that rows, indexes and events share one allocation.
    pub(crate) fn intern_worker_id(&mut self, id: &WorkerId) -> WorkerId {
        if let Some(known) = self.workers.stored_key_cached(id) {
            return known.clone();
        }
        WorkerId { pool: self.pools.stored_key(&id.pool).unwrap_or(&id.pool).clone(), name: id.name.clone() }
    }

    pub(crate) fn remove_worker(&mut self, id: &WorkerId) {
        let slot = self.workers.find(id).expect("only workers that exist are removed");
        self.deadlines.set(slot, || id.clone(), LogTime::MAX, self.log_time());
        let worker = self.workers.remove(id).expect("the entry was just found in this collection");
        self.cold.put_evidence(&mut self.pending, id, None);
        self.index.remove_worker_from_agent(&worker.agent, id);
        self.reindex_worker(id, Some(WorkerIndexKeys::from_worker(&worker)), None);
        self.warm.remove(id);
        self.visits.remove(id);
        self.former_holders.remove(id);
        self.remove_agent_if_unused(&worker.agent);
    }

    /// Deletes an agent's record if it has neither a session nor any workers, since no stale request from it could
    /// affect anything.
    pub(crate) fn remove_agent_if_unused(&mut self, id: &AgentId) {
        let gone = self.agents.get(id).is_some_and(|agent| agent.session.is_none());
        if gone && !self.index.agent_workers.contains_key(id) {
            self.agents.remove(id);
            self.moved_resources.remove(id);
            self.set_agent_account_expiry(id, Some(self.log_time() + limits::AGENT_ACCOUNT_KEPT));
        }
    }

    /// Sets the expiry time of an agent's account, if it has one. The account must not expire while the agent has a
    /// row.
    pub(crate) fn set_agent_account_expiry(&mut self, id: &AgentId, expires_at: Option<LogTime>) {
        // Most clusters have no accounts.
        if self.accounts.len() > 0 {
            self.set_account_expiry(&AccountId::of_agent(id), expires_at);
        }
    }

    /// Sets the expiry time of an account, if it exists.
    pub(crate) fn set_account_expiry(&mut self, id: &AccountId, expires_at: Option<LogTime>) {
        let Some(account) = self.accounts.edit(id) else { return };
        if let Some(at) = std::mem::replace(&mut account.expires_at, expires_at) {
            self.index.account_ends.remove(&(at, id.clone()));
        }
        self.index.account_ends.extend(expires_at.map(|at| (at, id.clone())));
    }

    /// Inserts or replaces an account.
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

    fn reindex_worker(&mut self, id: &WorkerId, before: Option<WorkerIndexKeys>, after: Option<WorkerIndexKeys>) {
        self.index.reindex_worker(id, before.as_ref(), after.as_ref());
        self.update_cache_affinity_index(
            id,
            before.as_ref().and_then(WorkerIndexKeys::offer),
            after.as_ref().and_then(WorkerIndexKeys::offer),
        );
        let Some(before) = before else { return };
        if after.as_ref().is_none_or(|after| after.class() != before.class()) {
            let pool = self.index.pools.get(&id.pool).expect("every worker has a pool");
            if pool.classes.get(&before.class()).is_some_and(|class| class.members == 0) {
                self.remove_class(&id.pool, before.class());
            }
        }
        if let Some(generation) = before.cleaning_settings_generation()
            && after.is_none_or(|after| after.cleaning_settings_generation() != Some(generation))
        {
            let pool = self.index.pools.get(&id.pool).expect("every worker has a pool");
            if !pool.frozen.contains_key(&generation) {
                self.frozen.remove(&(id.pool.clone(), generation));
            }
        }
    }

    /// Returns the number of the label class (the group of workers with identical labels) for these labels, creating
    /// the class if needed.
    pub(crate) fn get_or_create_label_class(&mut self, pool: &PoolId, labels: &Labels) -> u32 {
        let index = self.index.pools.get_mut(pool).expect("the caller has found the pool");
        if let Some(class) = index.class_by_labels.get(labels) {
            return *class;
        }
        let row = self.pools.edit(pool).expect("the caller has found the pool");
        let number = row.classes_made;
        row.classes_made += 1;
        let labels = Arc::new(labels.clone());
        index.add_class(number, &labels);
        self.classes.put((pool.clone(), number), labels);
        self.selector_cache.remove(pool);
        number
    }

    fn remove_class(&mut self, pool: &PoolId, number: u32) {
        self.index.pools.get_mut(pool).expect("a class has a pool").remove_class(number);
        self.classes.remove(&(pool.clone(), number));
        self.selector_cache.remove(pool);
    }

    /// Returns the label classes (groups of workers with identical labels) that match a selector, in ascending
    /// order. The result is cached until the pool's classes change.
    pub(crate) fn matching_classes(&mut self, pool: &PoolId, selector: &Selector) -> Arc<[u32]> {
        if let Some(classes) = self.selector_cache.get(pool).and_then(|selector_cache| selector_cache.get(selector)) {
            return classes.clone();
        }
        let index = self.index.pools.get(pool).expect("the caller has found the pool");
        let fits = index.classes.iter().filter(|(_, class)| selector.matches(&class.labels));
        let classes: Arc<[u32]> = fits.map(|(number, _)| *number).collect();
        let selector_cache = self.selector_cache.entry(pool.clone()).or_default();
        let cached: usize = selector_cache.values().map(|classes| classes.len()).sum();
        if selector_cache.len() >= limits::SELECTOR_CACHE_MAX || cached >= limits::SELECTOR_CACHE_CLASSES_MAX {
            selector_cache.clear();
        }
        selector_cache.insert(selector.clone(), classes.clone());
        classes
    }

    /// Adds a queued request that wants `count` workers.
    pub(crate) fn add_waiter(&mut self, waiter: Waiter, count: u32) {
        self.index.add_waiter(&waiter, count);
        if count > 1 {
            self.counts.put(waiter.id, count);
        }
        let id = waiter.id;
        let pool = waiter.pool.clone();
        self.waiters.put(id, waiter);
        self.update_sharing_index_for_waiter(&pool, id, true);
    }

    pub(crate) fn remove_waiter(&mut self, id: WaiterId) -> Waiter {
        if !self.index.shares.is_empty() {
            let pool = self.waiters.get(&id).expect("only waiters that exist are removed").pool.clone();
            self.update_sharing_index_for_waiter(&pool, id, false);
        }
        let waiter = self.waiters.remove(&id).expect("only waiters that exist are removed");
        let count = self.counts.remove(&id).unwrap_or(1);
        self.index.remove_waiter(&waiter, count);
        waiter
    }

    /// Returns the table slot of the client that sent a request with a sequence number, if the client is known.
    pub(crate) fn client_slot_of(&self, id: &RequestId) -> Option<u32> {
        if let RequestId::Numbered { client, .. } = id { self.clients.find(client) } else { None }
    }

    /// Records or replaces the stored response of a request.
    pub(crate) fn put_outcome(&mut self, id: &RequestId, row: OutcomeRow) {
        if self.outcome(id).is_some() {
            self.change_outcome(id, |old| *old = row);
            return;
        }
        let mut id = id.clone();
        if let RequestId::Numbered { client, .. } = &mut id {
            self.change_client(client, |client| {
                client.rows += 1;
                client.extend_expiry(row.lives_until);
            });
            // Share one allocation of the client ID among all its requests.
            *client = self.clients.stored_key(client).expect("the client's row was just updated").clone();
        }
        self.outcomes.add(self.client_slot_of(&id), id, row, self.log_time());
    }

    /// Applies `change` to a request's stored response, if it has one.
    pub(crate) fn change_outcome(&mut self, id: &RequestId, change: impl FnOnce(&mut OutcomeRow)) {
        let client = self.client_slot_of(id);
        let now = self.log_time();
        let Some((before, after)) = self.outcomes.change(client, id, now, change) else { return };
        if let RequestId::Numbered { client, .. } = id
            && before != after
        {
            self.change_client(client, |client| client.extend_expiry(after));
        }
    }

    pub(crate) fn remove_outcome(&mut self, id: &RequestId) {
        if self.outcomes.remove(self.client_slot_of(id), id)
            && let RequestId::Numbered { client, .. } = id
        {
            self.change_client(client, |row| row.rows -= 1);
        }
    }

    /// Deletes the stored responses of a client's requests below `seq`.
    pub(crate) fn remove_outcomes_below(&mut self, id: &ClientId, seq: u64) {
        let removed = self.clients.find(id).map_or(0, |client| self.outcomes.remove_below_sequence(client, seq));
        if removed > 0 {
            self.change_client(id, |row| row.rows -= removed);
        }
    }

    pub(crate) fn change_client(&mut self, id: &ClientId, change: impl FnOnce(&mut ClientRow)) {
        if self.clients.stored_key_cached(id).is_none() {
            self.clients.put(id.clone(), ClientRow::default());
            self.index.client_ends.insert((ClientRow::default().lives_until, id.clone()));
        }
        let row = self.clients.edit(id).expect("the row was just inserted");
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
        self.rebuild_sharing_index(&id);
    }

    /// Marks a pool as deleted, after which it is emptied in batches.
    pub(crate) fn mark_pool_deleted(&mut self, id: &PoolId, actor: Arc<str>) {
        self.set_grants_pending(id, false);
        self.pools.edit(id).expect("the caller has found the pool").closed = Some(actor);
        self.index.closed.insert(id.clone());
    }

    /// Removes a pool that has neither workers nor queued requests.
    pub(crate) fn remove_pool(&mut self, id: &PoolId) -> Pool {
        let pool = self.pools.remove(id).expect("only pools that exist are removed");
        self.index.closed.remove(id);
        self.index.suspended.retain(|(suspended_in, _)| suspended_in != id);
        self.statistics.remove(id);
        self.pool_checks.remove(id);
        self.job_results.remove(id);
        self.fleets.remove(id);
        self.controllers_seen.remove(id);
        self.index.shares.remove(id);
        self.forget_usage(id);
        self.selector_cache.remove(id);
        let index = self.index.pools.remove(id).expect("every pool has an index");
        let empty = index.classes.is_empty() && index.wait_queues.is_empty() && index.job_keys == 0;
        assert!(empty, "a pool is removed when it is empty");
        pool
    }

    /// Sets the circuit breaker of one of a pool's probes or steps.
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
        // Drop closed breakers that were reset before the longest possible window, since they no longer affect any
        // count.
        breakers.retain(|_, row| row.open_since.is_some() || row.counts_from + bounds::BREAKER_WINDOW_MAX >= now);
    }

    pub(crate) fn set_grants_pending(&mut self, id: &PoolId, pending: bool) {
        if self.pools.get(id).is_some_and(|pool| pool.grants_pending != pending) {
            self.pools.edit(id).expect("the row was just found in this table").grants_pending = pending;
            if pending {
                self.index.pending_grants.insert(id.clone())
            } else {
                self.index.pending_grants.remove(id)
            };
        }
    }
}
