//! The registry's state: its tables, the indexes over them and the state digest.
//!
//! The tables are the source of truth and are written to durable storage. The indexes are derived from them, and the
//! submodules keep both in sync. All decisions are made in `apply`. A changed row is encoded only when the changes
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

mod accounts;
mod inheritances;
mod pools;
mod requests;
mod workers;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::id::{AccountId, AgentId, ClientId, PoolId, Revision, SecretHash, Token, WaiterId, WorkerId};
use crate::model::account::Account;
use crate::model::activity::PoolActivity;
use crate::model::agent::Agent;
use crate::model::failure_policy::{FailedCheck, JobKey, JobKeyId, JobResults, PoolChecks};
use crate::model::group::{ClusterState, Mark};
use crate::model::handover::{FormerHolder, MovedResources};
use crate::model::host::{Fleet, Host, HostId, HostStatus};
use crate::model::inheritance::{Heir, Inheritance};
use crate::model::job::Visit;
use crate::model::lineage::Lineage;
use crate::model::pool::{Pool, PoolSpec};
use crate::model::request::ClientRow;
use crate::model::statistics::Statistics;
use crate::model::worker::Worker;
use crate::scheduling::affinity::CacheId;
use crate::scheduling::cache_resets::CacheResets;
use crate::scheduling::selector::Labels;
use crate::scheduling::sharing::Team;
use crate::scheduling::sharing::usage::Usage;
use crate::scheduling::waiter::Waiter;
use crate::store::changes::Changes;
use crate::store::deadlines::DeadlineIndex;
use crate::store::digest::Digest;
use crate::store::history::HistoryRows;
use crate::store::index::Index;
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
            next_annotations hosts fleets moved_resources restored_at host_statuses controllers_seen inheritances
            activity cache_resets replaced_clusters last_revocation)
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
    pub(crate) cache_resets: Table<PoolId, CacheResets>,
    /// The most recent visits (temporary access without the lease) to each worker's jobs, oldest first.
    pub(crate) visits: Table<WorkerId, Vec<Visit>>,
    /// The former lease holder that may still be using each lease-only worker (one that runs no commands). An entry
    /// whose deadline has passed stays until the worker's next lease ends.
    pub(crate) former_holders: Table<WorkerId, FormerHolder>,
    pub(crate) moved_resources: Table<AgentId, MovedResources>,
    /// The obligations that wait for a worker to inherit them.
    pub(crate) inheritances: Table<Heir, Inheritance>,
    /// The time at which the cluster was restored from a backup, if it was.
    pub(crate) restored_at: Table<(), LogTime>,
    pub(crate) replaced_clusters: Table<(), Vec<crate::id::ClusterId>>,
    pub(crate) last_revocation: Table<(), Revision>,
    /// The new annotations that an agent reported for a lease-only worker (one that runs no commands) while it was
    /// leased. They take effect when that lease ends.
    pub(crate) next_annotations: Table<WorkerId, Labels>,
    /// The time at which fair sharing treats a team's queued requests as having arrived, after it moved the team back
    /// in the queue. Keyed by the team's frontmost request.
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
    pub(crate) activity: Table<PoolId, PoolActivity>,
    /// The pools with fair sharing whose queues must be checked again, because the current command may have unblocked a
    /// request. Empty between commands.
    pub(crate) pools_to_serve: BTreeSet<PoolId>,
    pub(crate) cold: HistoryRows,
    pub(crate) index: Index,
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
            cache_resets: Table::new(Tag::CacheResets),
            visits: Table::new(Tag::Visit),
            former_holders: Table::new(Tag::FormerHolder),
            moved_resources: Table::new(Tag::MovedResources),
            inheritances: Table::new(Tag::Inheritance),
            restored_at: Table::new(Tag::RestoredAt),
            replaced_clusters: Table::new(Tag::ReplacedClusters),
            last_revocation: Table::new(Tag::LastRevocation),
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
            activity: Table::new(Tag::PoolActivity),
            pools_to_serve: BTreeSet::new(),
            cold: HistoryRows::default(),
            index: Index::default(),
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
}
