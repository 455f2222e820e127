//! Creates a new cluster from the state of a lost one, using either a backup or a surviving replica.
//!
//! ```text
//!   backup ──unpack──────────> replica.restoring/  ─┐
//!                                                   ├─renew, write rows and a vote──> replica/
//!   replica/ ──copy, replay──> replica.recovering/ ─┘      (the survivor's old data: replica.before-recover/)
//! ```
//!
//! The new cluster has one replica, and operators add the others. Its log holds only a vote, and Raft continues after
//! the state's last applied entry. `remuda_registry::renew` decides which parts of the state are kept.
//!
//! # Invariants
//! * No new cluster is created while a replica with data responds at an address of the previous cluster, because
//!   clients and agents would find both.
//! * The new cluster names the clusters that it replaces, whose replicas stop when they meet it. A practice restore
//!   names none.
//! * If either command is killed, it has either completed or can be repeated. `unfinished` describes how a later start
//!   treats the leftover directories: it never mistakes a partial directory for a complete one, or an interrupted
//!   restore for an empty replica.

mod recover;
mod restore;
mod running_check;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use openraft::storage::RaftLogStorage;
use remuda_daemon::io_errors::invalid_data_error;
use remuda_daemon::locked_file::LockedFile;
use remuda_registry::{ClockBehind, ClusterId, NewCluster, Revision, State};
use remuda_transport::Dialer;

use super::batch::wall_ms;
use super::data_dir::{DataDirError, take_lock};
use super::log::{LogOptions, LogStore, OpenError};
use super::state::database::Database;
use super::state::record::AppliedRecord;
use super::state::shared::cluster_of;
use super::types::{Identity, LogId, Member, Membership, ReplicaId, StoreId, StoredMembership, Vote, log_id};
use super::unfinished_dir::{DataSource, REPLICA_DIR, UnfinishedDir};
use crate::history;

pub use recover::{Survivor, SurvivorSummary};
pub use restore::{BackupSummary, examine, restore};

/// The settings of the single replica with which a new cluster starts.
#[derive(Debug, Clone)]
pub struct FirstReplica {
    /// The replica's data directory.
    pub data_dir: PathBuf,
    /// The replica's id.
    pub id: ReplicaId,
    /// The `host:port` at which other replicas reach this replica.
    pub peer: String,
    /// The `host:port` at which clients reach this replica.
    pub client: String,
    /// The peer endpoints of all replicas in the settings.
    pub listed: BTreeSet<String>,
    /// The number of bytes that must remain free on the data directory's disk.
    pub disk_reserve_bytes: u64,
    /// The operator's upper bound on the time since the state's last change. If `None`, it is derived from this
    /// machine's clock and the cluster's last timestamp, either of which may be wrong.
    pub lost: Option<Duration>,
    /// The dialer for calls to other replicas. If `None`, the calls do not use TLS.
    pub dialer: Option<Dialer>,
}

/// Information about a cluster that has just been restored or recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// The id of the new cluster.
    pub cluster: String,
    /// The time of the newest entry in the state, in milliseconds since the Unix epoch. Any later changes are lost.
    pub newest_ms: u64,
    /// The time at which the new cluster was created, in milliseconds since the Unix epoch.
    pub made_ms: u64,
}

/// An error from restoring or recovering a cluster.
#[derive(Debug, thiserror::Error)]
pub enum NewClusterError {
    /// A replica of the previous cluster is still running.
    #[error("a replica of cluster {cluster} is still running at {endpoint}")]
    Alive {
        /// The endpoint at which the replica responded.
        endpoint: String,
        /// The id of the cluster that the replica belongs to.
        cluster: String,
    },
    /// A server is running at a replica's address, but it cannot be identified.
    #[error("the server at {endpoint} may be a replica of the previous cluster, but it cannot be identified: {why}")]
    Unknown {
        /// The endpoint at which the server responded.
        endpoint: String,
        /// The TLS or certificate problem that prevents the call.
        why: String,
    },
    /// This machine's clock is behind the state's last timestamp, so the elapsed time is unknown.
    #[error(transparent)]
    ClockBehind(#[from] ClockBehind),
    /// There is not enough free disk space.
    #[error("{} has {free} bytes free, but {needed} are needed, including storage.disk_reserve_bytes", .path.display())]
    DiskLow {
        /// The path of the data directory.
        path: PathBuf,
        /// The free space in bytes.
        free: u64,
        /// The required space in bytes, including the space that must remain free afterward.
        needed: u64,
    },
    /// The directory already holds a replica's data, which a restore never overwrites.
    #[error("{0} holds a replica's data. If it is not needed any more, move it away: mv {0} {0}.old")]
    Occupied(String),
    /// The directory holds no cluster data to recover from.
    #[error("{} contains no cluster data to recover from", .0.display())]
    Empty(PathBuf),
    /// The replica has already been recovered, and a second recovery would overwrite the data that the first one moved
    /// aside.
    #[error("this replica was recovered already: start it. To recover once more, first move {} away", .0.display())]
    Recovered(PathBuf),
    /// The file is not a backup, or is damaged.
    #[error("{0}")]
    Backup(io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The Raft log of the surviving replica, or that of the new cluster, cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// A file system or RocksDB operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl FirstReplica {
    /// Locks the data directory.
    fn lock(&self) -> Result<LockedFile, NewClusterError> {
        Ok(take_lock(&self.data_dir).map_err(|error| error.at(&self.data_dir))?)
    }

    /// Returns the final path of the replica's directory.
    fn replica_dir(&self) -> PathBuf {
        self.data_dir.join(REPLICA_DIR)
    }

    /// Fails if writing `bytes` would leave less free disk space than `disk_reserve_bytes`.
    fn check_free_space(&self, bytes: u64) -> Result<(), NewClusterError> {
        let stats = rustix::fs::statvfs(&self.data_dir).map_err(io::Error::from)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        let needed = bytes.saturating_add(self.disk_reserve_bytes);
        if free >= needed {
            return Ok(());
        }
        Err(NewClusterError::DiskLow { path: self.data_dir.clone(), free, needed })
    }

    /// Starts building the replica's directory under a temporary name, with a new random directory id.
    fn begin_directory(&self, origin: DataSource) -> Result<UnfinishedDir, DataDirError> {
        let identity = Identity { replica: self.id, store: StoreId(uuid::Uuid::new_v4().as_u128()) };
        UnfinishedDir::begin(&self.data_dir, origin, identity)
    }
}

/// The state of the previous cluster, loaded into a directory that has not been moved into place yet.
struct PreviousCluster {
    // Declared first, so that the database is closed before its directory is deleted.
    database: Database,
    directory: UnfinishedDir,
    state: State,
    record: AppliedRecord,
    /// The last entry that the previous cluster is known to have had. `term` is its highest known term.
    last: Option<LogId>,
    term: u64,
    /// The lock on the data directory.
    lock: LockedFile,
}

impl PreviousCluster {
    /// Turns the previous cluster's state into a new cluster whose only member is `replica`, and finishes writing that
    /// replica's data directory. The caller must still move the directory into place. A cluster that `is_practice`
    /// does not replace the previous one.
    async fn into_new_cluster(
        mut self,
        replica: &FirstReplica,
        is_practice: bool,
    ) -> Result<(UnfinishedDir, LockedFile, Successor), NewClusterError> {
        let cluster = uuid::Uuid::new_v4().to_string();
        let newest_ms = self.state.group().wall_ms;
        let lost_ms = replica.lost.map(|lost| u64::try_from(lost.as_millis()).unwrap_or(u64::MAX));
        let clock_ms = wall_ms();
        let made_ms = lost_ms.map_or(clock_ms, |lost| newest_ms.saturating_add(lost));
        // This machine may have run a later cluster than the backup's, if that was restored before.
        let previous = [Some(cluster_of(&self.state)), history::last_cluster(&replica.data_dir)];
        let replaced: BTreeSet<_> =
            replaced_clusters(&self.state).into_iter().chain(previous.into_iter().flatten()).collect();
        let new = NewCluster {
            id: ClusterId::from(cluster.as_str()),
            replaces: replaced.iter().filter(|_| !is_practice).map(|id| ClusterId::from(id.as_str())).collect(),
            replica: remuda_registry::ReplicaId(replica.id),
            revision: Revision(self.last.map_or(0, |last| last.index)),
            term: self.term,
            wall_ms: made_ms,
        };
        new.renew_at(&mut self.state, clock_ms)?;

        let last = log_id(self.state.group().term, self.state.revision().0);
        let peer = replica.peer.clone();
        let member = Member { peer, client: replica.client.clone(), store_id: self.directory.identity().store };
        let membership = Membership::new(vec![[replica.id].into()], BTreeMap::from([(replica.id, member)]));
        let membership = membership.expect("a membership whose only voter is a member is valid");
        self.record.last_applied = Some(last);
        self.record.membership = StoredMembership::new(Some(last), membership);
        write_rows(&self.database, &mut self.state, &mut self.record)?;

        let mut log = LogStore::open(&self.directory.log(), &LogOptions::default())?;
        // The vote marks the replica as non-empty. The replica elects itself in the following term.
        log.save_vote(&Vote::new(self.state.group().term, replica.id)).await?;
        drop(log);

        self.directory.complete(self.database)?;
        Ok((self.directory, self.lock, Successor { cluster, newest_ms, made_ms }))
    }
}

/// Returns the IDs of the clusters that the cluster with this state has replaced.
pub(super) fn replaced_clusters(state: &State) -> Vec<String> {
    state.replaced_clusters().iter().map(ToString::to_string).collect()
}

/// Writes the state's pending changes to its database.
fn write_rows(database: &Database, state: &mut State, record: &mut AppliedRecord) -> io::Result<()> {
    let changes = state.take_changes();
    record.digest = state.digest();
    database.write(&changes, record)
}
