//! Loads a state from the rows in durable storage.
//!
//! Hot rows are decoded into their in-memory tables, while cold rows contribute little more than their hashes. The
//! indexes are then rebuilt. The digest is computed from the bytes that were read, so it reveals any corruption.
//!
//! # Invariants
//!
//! * Loading the rows of a state gives a state with the same digest.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::id::{AccountId, AgentId, ClientId, PoolId, RequestId, Revision, SessionId, WaiterId, WorkerId};
use crate::limits;
use crate::model::failure_policy::Culprit;
use crate::model::worker::Worker;
use crate::scheduling::selector::labels_to_arc;
use crate::store::changes::Changes;
use crate::store::deadlines::DeadlineIndex;
use crate::store::index::{Index, WorkerIndexKeys, deadline};
use crate::store::row::{RowError, Table as Tag, decode};
use crate::store::state::{LoadError, State, each_table};
use crate::store::table::{RowKey, RowKeyReader, Rows, row_hash};

/// A row's key and value.
type EncodedRow<'a> = (&'a [u8], &'a [u8]);

/// Builds a state incrementally from stored rows.
#[derive(Debug, Default)]
pub struct StateLoader {
    state: State,
}

impl StateLoader {
    /// Loads one row. Rows must be supplied in key order, each exactly once.
    ///
    /// # Errors
    /// Returns an error if the row is malformed or belongs to an unknown table. The only ordering error detected is a
    /// run that does not follow its return.
    pub fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        let tag = *key.first().ok_or(LoadError::UnknownTable(None))?;
        let loaded_row = match self.state.cold.load(key, value, &self.state.workers) {
            Some(loaded_row) => loaded_row.map(|()| 0),
            None => self.load_in_memory_row(tag, key, value).ok_or(LoadError::UnknownTable(Some(tag)))?,
        };
        let digest_delta = loaded_row.map_err(|error| LoadError::Malformed { table: tag, error })?;
        self.state.sum = self.state.sum.wrapping_add(digest_delta);
        Ok(())
    }

    /// Finishes loading and returns the state. All rows of all tables must have been supplied.
    ///
    /// # Errors
    /// Returns an error if the rows are inconsistent or were written by a later release.
    pub fn done(self) -> Result<State, LoadError> {
        let mut state = self.state;
        state.finish_loading().map_err(LoadError::Inconsistent)?;
        let level = state.group().feature_level;
        if level > limits::FEATURE_LEVEL {
            return Err(LoadError::UnknownFeatureLevel(level));
        }
        state.index = state.build_index().map_err(LoadError::Inconsistent)?;
        state.sum = state.sum.wrapping_add(state.cold.sum_row_hashes(&state.workers));
        state.pending = Changes::default();
        Ok(state)
    }

    /// Loads a row of an in-memory table and returns its contribution to the state digest. Returns `None` if the table
    /// is unknown.
    fn load_in_memory_row(&mut self, tag: u8, key: &[u8], value: &[u8]) -> Option<Result<u128, RowError>> {
        let state = &mut self.state;
        let row = (key, value);
        let mut parts = RowKeyReader(&key[1..]);

        Some(match Tag::from_repr(tag)? {
            Tag::Applied => decode(value).map(|revision| state.revision = revision).map(|()| 0),
            Tag::Group => load_table_row(&mut state.group, Some(()), row),
            Tag::Pool => load_table_row(&mut state.pools, parts.text().map(PoolId), row),
            Tag::Plan => load_table_row(&mut state.frozen, parts.text().map(PoolId).zip(parts.number()), row),
            Tag::Class => load_table_row(&mut state.classes, parts.text().map(PoolId).zip(parts.ordinal()), row),
            Tag::Agent => load_table_row(&mut state.agents, parts.text().map(AgentId), row),
            Tag::Worker => self.load_worker(parts.worker(), row),
            Tag::Waiter => load_table_row(&mut state.waiters, parts.number().map(WaiterId), row),
            Tag::Count => load_table_row(&mut state.counts, parts.number().map(WaiterId), row),
            Tag::Outcome => self.load_outcome(request_id(&mut parts), row),
            Tag::Client => load_table_row(&mut state.clients, parts.text().map(ClientId), row),
            Tag::Mark => load_table_row(&mut state.marks, parts.number().map(Revision), row),
            Tag::Statistics => load_table_row(&mut state.statistics, parts.text().map(PoolId), row),
            Tag::JobKey => load_table_row(&mut state.job_keys, parts.text().map(PoolId).zip(parts.text()), row),
            Tag::Lineage => load_table_row(&mut state.lineage, Some(()), row),
            Tag::Account => load_table_row(&mut state.accounts, parts.text().map(AccountId), row),
            Tag::Team => load_table_row(&mut state.teams, parts.text().map(AccountId), row),
            Tag::RevokedTokens => load_table_row(&mut state.revoked_tokens, parts.text().map(AccountId), row),
            Tag::Warm => load_table_row(&mut state.warm, parts.worker(), row),
            Tag::CacheResets => load_table_row(&mut state.cache_resets, parts.text().map(PoolId), row),
            Tag::Visit => load_table_row(&mut state.visits, parts.worker(), row),
            Tag::FormerHolder => load_table_row(&mut state.former_holders, parts.worker(), row),
            Tag::MovedResources => load_table_row(&mut state.moved_resources, parts.text().map(AgentId), row),
            Tag::Inheritance => load_table_row(&mut state.inheritances, parts.heir(), row),
            Tag::RestoredAt => load_table_row(&mut state.restored_at, Some(()), row),
            Tag::ReplacedClusters => load_table_row(&mut state.replaced_clusters, Some(()), row),
            Tag::LastRevocation => load_table_row(&mut state.last_revocation, Some(()), row),
            Tag::NextAnnotations => load_table_row(&mut state.next_annotations, parts.worker(), row),
            Tag::Since => load_table_row(&mut state.since, parts.number().map(WaiterId), row),
            Tag::Asked => load_table_row(&mut state.asked, parts.worker(), row),
            Tag::Usage => load_table_row(&mut state.usage, parts.text().map(PoolId).zip(parts.text()), row),
            Tag::FailedCheck => load_table_row(&mut state.failed_checks, parts.worker(), row),
            Tag::PoolChecks => load_table_row(&mut state.pool_checks, parts.text().map(PoolId), row),
            Tag::JobResults => load_table_row(&mut state.job_results, parts.text().map(PoolId), row),
            Tag::Host => load_table_row(&mut state.hosts, parts.text().map(PoolId).zip(parts.text()), row),
            Tag::HostStatus => {
                load_table_row(&mut state.host_statuses, parts.text().map(PoolId).zip(parts.text()), row)
            }
            Tag::ControllerSeen => load_table_row(&mut state.controllers_seen, parts.text().map(PoolId), row),
            Tag::PoolActivity => load_table_row(&mut state.activity, parts.text().map(PoolId), row),
            Tag::Fleet => load_table_row(&mut state.fleets, parts.text().map(PoolId), row),
            Tag::Event | Tag::Return | Tag::Run | Tag::Evidence | Tag::Job => return None,
        })
    }

    fn load_outcome(&mut self, id: Option<RequestId>, (key, value): EncodedRow<'_>) -> Result<u128, RowError> {
        let id = id.ok_or_else(|| RowError("the row's key is malformed".into()))?;
        Ok(self.state.outcomes.load(id, decode(value)?, row_hash(key, value)))
    }

    /// Loads a worker's row, and returns its contribution to the state checksum. `id` is the ID decoded from the row's
    /// key.
    ///
    /// The worker shares the strings of its own name, its pool and its agent, whose rows are loaded earlier. Without
    /// sharing, a loaded state would use a quarter more memory.
    fn load_worker(&mut self, id: Option<WorkerId>, (key, value): EncodedRow<'_>) -> Result<u128, RowError> {
        let mut worker: Worker = decode(value)?;
        if id.as_ref() != Some(&worker.id) {
            return Err(RowError("the key does not match the worker's ID".into()));
        }
        if let Some(pool) = self.state.pools.stored_key(&worker.id.pool) {
            worker.id.pool = pool.clone();
        }
        if let Some(agent) = self.state.agents.stored_key(&worker.agent) {
            worker.agent = agent.clone();
        }
        if worker.annotations.is_empty() {
            worker.annotations = labels_to_arc(&worker.annotations);
        }
        Ok(self.state.workers.load(worker.id.clone(), worker, row_hash(key, value)))
    }
}

impl State {
    /// Loads a state from all rows in durable storage, which must be supplied in key order, each exactly once.
    ///
    /// # Errors
    /// Returns the errors of [`StateLoader::row`] and [`StateLoader::done`].
    pub fn load(rows: impl Iterator<Item = (Box<[u8]>, Box<[u8]>)>) -> Result<Self, LoadError> {
        let mut loading = StateLoader::default();
        for (key, value) in rows {
            loading.row(&key, &value)?;
        }
        loading.done()
    }

    /// Sorts the loaded tables and builds their lookup structures.
    fn finish_loading(&mut self) -> Result<(), String> {
        each_table!(self, finish_loading());
        let end = |(slot, id, worker): (_, &WorkerId, _)| deadline(worker).map(|end| (slot, id.clone(), end));
        self.deadlines = DeadlineIndex::from_deadlines(self.workers.iter_slots().filter_map(end));
        self.cold.finish_loading();
        let with_unique_ids = self.pools.iter().filter(|(_, pool)| pool.spec.has_unique_job_ids());
        self.cold.job_index.track_ids_of(with_unique_ids.map(|(id, _)| id));
        let clients = &self.clients;
        self.outcomes
            .finish_loading(|id| if let RequestId::Numbered { client, .. } = id { clients.find(client) } else { None })
    }

    /// Rebuilds the indexes from the tables.
    pub(crate) fn build_index(&self) -> Result<Index, String> {
        let mut index = Index::default();
        for (id, pool) in self.pools.iter() {
            index.pools.insert(id.clone(), Default::default());
            if pool.grants_pending {
                index.pending_grants.insert(id.clone());
            }
            if pool.closed.is_some() {
                index.closed.insert(id.clone());
            }
            if pool.spec.has_unique_job_ids() {
                index.job_ids.insert(id.clone(), self.collect_live_job_ids(id));
            }
            for (culprit, breaker) in &pool.breakers {
                if let (Culprit::Probe(probe), Some(_)) = (culprit, breaker.open_since) {
                    index.suspended.insert((id.clone(), probe.clone()));
                }
            }
        }

        for ((pool, number), labels) in self.classes.iter() {
            let pool = index
                .pools
                .get_mut(pool)
                .ok_or_else(|| format!("label class {number} belongs to unknown pool {pool}"))?;
            pool.add_class(*number, labels);
        }

        for (id, agent) in self.agents.iter() {
            if let Some(session) = agent.session {
                index.sessions.insert(session, id.clone());
            }
        }

        index.other_accounts = self.accounts.iter().filter(|(_, account)| !account.role.is_per_host()).count();
        index.build_from_workers(self.workers.iter())?;
        for (id, caches) in self.warm.iter() {
            let worker = self.workers.get(id).ok_or_else(|| format!("caches belong to unknown worker {id}"))?;
            if let Some((pool, offer)) = index.pools.get_mut(&id.pool).zip(WorkerIndexKeys::from_worker(worker).offer())
            {
                pool.warm.extend(caches.iter().map(|cache| (*cache, offer, id.name.clone())));
            }
        }

        for (id, check) in self.failed_checks.iter() {
            let pool = index
                .pools
                .get_mut(&id.pool)
                .ok_or_else(|| format!("a failed check is recorded for worker {id}, whose pool does not exist"))?;
            *pool.failing.entry(check.cause.clone()).or_default() += 1;
        }

        for (id, waiter) in self.waiters.iter() {
            if !index.pools.contains_key(&waiter.pool) {
                return Err(format!("waiter {id} belongs to unknown pool {}", waiter.pool));
            }
            index.add_waiter(waiter, self.requested_worker_count(*id));
        }
        for (id, pool) in self.pools.iter().filter(|(_, pool)| pool.spec.placement.sharing.is_set()) {
            index
                .shares
                .insert(id.clone(), self.build_sharing_index(id, &index.pools[id], &pool.spec.placement.sharing));
        }

        for (id, row) in self.job_keys.iter() {
            if !index.pools.contains_key(&id.0) {
                return Err(format!("job key {} belongs to unknown pool {}", id.1, id.0));
            }
            index.add_job_key(id, row);
        }

        self.hosts.iter().for_each(|(id, host)| index.hosts.add(id, host));
        index.inheritances = self.inheritances.iter().map(|(heir, row)| (row.eviction_rank(), heir.clone())).collect();
        index.client_ends = self.clients.iter().map(|(id, row)| (row.lives_until, id.clone())).collect();
        index.account_ends =
            self.accounts.iter().filter_map(|(id, account)| Some((account.expires_at?, id.clone()))).collect();
        Ok(index)
    }

    /// Recomputes the sum of all row hashes from scratch.
    pub(crate) fn recompute_row_hash_sum(&self) -> u128 {
        let others = [self.outcomes.sum_row_hashes(), self.cold.sum_row_hashes(&self.workers)];
        each_table!(self, sum_row_hashes()).into_iter().chain(others).fold(0, u128::wrapping_add)
    }

    /// Returns the agent of a live session.
    pub(crate) fn agent_of_session(&self, session: SessionId) -> Option<&AgentId> {
        self.index.sessions.get(&session)
    }
}

fn load_table_row<K: RowKey, V: Serialize + DeserializeOwned>(
    table: &mut Rows<K, V>,
    id: Option<K>,
    (key, value): EncodedRow<'_>,
) -> Result<u128, RowError> {
    let id = id.ok_or_else(|| RowError("the row's key is malformed".into()))?;
    Ok(table.load(id, decode(value)?, row_hash(key, value)))
}

fn request_id(parts: &mut RowKeyReader<'_>) -> Option<RequestId> {
    if parts.number()? == 0 {
        let client = parts.text().map(ClientId)?;
        let seq = parts.number()?;
        Some(RequestId::Numbered { client, seq })
    } else {
        parts.text().map(RequestId::Named)
    }
}
