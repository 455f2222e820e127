//! A new cluster goes on from the state of one that is gone: from a backup, or from a replica that has survived.
//!
//! ```text
//!   backup ──unpack──────────> replica.restoring/  ─┐
//!                                                   ├─renew, write rows and a vote──> replica/
//!   replica/ ──copy, replay──> replica.recovering/ ─┘      (a survivor's old folder: replica.before-recover/)
//! ```
//!
//! The cluster has one replica, and operators add others. Its log holds nothing but a vote: Raft begins after the entry that the
//! state stands at.
//!
//! Invariants
//! * While a replica with data answers at an address that the cluster before had, no other cluster is made: clients and agents
//!   would find both.
//! * Killed at any moment, either command can be repeated or is done. What a start makes of the folders that are left stands in
//!   `unfinished`: it never takes a half for a whole, nor a replica that was to be restored for an empty one.
//!
//! Never here: what the new cluster keeps of the state (`remuda_registry::renew`).

mod alive;
mod recover;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use openraft::storage::RaftLogStorage;
use remuda_daemon::locked_file::LockedFile;
use remuda_registry::{ClockBehind, ClusterId, NewCluster, Revision, State};
use remuda_transport::Dialer;

use super::batch::wall_ms;
use super::data_dir::{DataDirError, take_lock};
use super::log::{LogOptions, LogStore, OpenError};
use super::state::database::Database;
use super::state::record::AppliedRecord;
use super::types::{Identity, LogId, Member, Membership, ReplicaId, StoreId, StoredMembership, Vote, log_id};
use super::unfinished::{Origin, REPLICA_DIR, UnfinishedFolder};

pub use recover::{Survivor, SurvivorSummary};
pub use restore::{BackupSummary, examine, restore};

/// The only replica that a new cluster has at first.
#[derive(Debug, Clone)]
pub struct FirstReplica {
    /// Where everything is kept.
    pub data_dir: PathBuf,
    /// Its number.
    pub id: ReplicaId,
    /// Where other replicas reach it, `host:port`.
    pub peer: String,
    /// Where clients reach it, `host:port`.
    pub client: String,
    /// The peer endpoints of all replicas in the settings.
    pub listed: BTreeSet<String>,
    /// Free bytes that must be left.
    pub disk_reserve_bytes: u64,
    /// How long ago the last change was at most, where a person says it. Otherwise this machine's clock does, compared with what the
    /// cluster's showed: neither may have been right.
    pub lost: Option<Duration>,
    /// Calls other replicas; without it they are called in plain text.
    pub dialer: Option<Dialer>,
}

/// A cluster that was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// Its id.
    pub cluster: String,
    /// When the newest entry of its state was written, in milliseconds since 1970. What came later is gone.
    pub newest_ms: u64,
    /// When it was made.
    pub made_ms: u64,
}

/// Why no new cluster was made.
#[derive(Debug, thiserror::Error)]
pub enum NewClusterError {
    /// The cluster before still has a replica that runs.
    #[error("a replica of cluster {cluster} runs at {endpoint}")]
    Alive {
        /// Where it answers.
        endpoint: String,
        /// The cluster that it belongs to.
        cluster: String,
    },
    /// Something runs at the address of a replica, and cannot be asked what it is.
    #[error("what answers at {endpoint} may be a replica of the cluster before. It cannot be asked: {why}")]
    Unknown {
        /// Where it answers.
        endpoint: String,
        /// What stands between: TLS, or a certificate.
        why: String,
    },
    /// The time since the state is unknown.
    #[error(transparent)]
    ClockBehind(#[from] ClockBehind),
    /// There is too little room.
    #[error("{} has {free} bytes left, and this needs {needed}, storage.disk_reserve_bytes included", .path.display())]
    DiskLow {
        /// The data folder.
        path: PathBuf,
        /// Free bytes.
        free: u64,
        /// What is needed.
        needed: u64,
    },
    /// A restore replaces no data.
    #[error("{0} holds a replica's data. If it is not needed any more, move it away: mv {0} {0}.old")]
    Occupied(String),
    /// There is nothing to recover from.
    #[error("{} holds no data of a cluster", .0.display())]
    Empty(PathBuf),
    /// A second recovery would lose what the first has kept.
    #[error("this replica was recovered already: start it. To recover once more, first move {} away", .0.display())]
    Recovered(PathBuf),
    /// The backup is no backup, or damaged.
    #[error("{0}")]
    Backup(io::Error),
    /// The data folder cannot be used.
    #[error(transparent)]
    Folder(#[from] DataDirError),
    /// The log of the survivor, or the new one, does not open.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The file system or RocksDB.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl FirstReplica {
    /// Takes the data folder.
    fn lock(&self) -> Result<LockedFile, NewClusterError> {
        Ok(take_lock(&self.data_dir).map_err(|error| error.at(&self.data_dir))?)
    }

    /// Where its folder belongs.
    fn place(&self) -> PathBuf {
        self.data_dir.join(REPLICA_DIR)
    }

    /// Fails where less than the reserve would be left.
    fn check_room(&self, bytes: u64) -> Result<(), NewClusterError> {
        let figures = rustix::fs::statvfs(&self.data_dir).map_err(io::Error::from)?;
        let free = figures.f_bavail.saturating_mul(figures.f_frsize);
        let needed = bytes.saturating_add(self.disk_reserve_bytes);
        if free >= needed {
            return Ok(());
        }
        Err(NewClusterError::DiskLow { path: self.data_dir.clone(), free, needed })
    }

    /// Begins its folder, with a store of its own.
    fn begin_folder(&self, origin: Origin) -> Result<UnfinishedFolder, DataDirError> {
        let identity = Identity { replica: self.id, store: StoreId(uuid::Uuid::new_v4().as_u128()) };
        UnfinishedFolder::begin(&self.data_dir, origin, identity)
    }
}

/// What is left of the cluster before, in a folder that is not in its place yet.
struct Predecessor {
    // Closed before its folder is removed.
    database: Database,
    folder: UnfinishedFolder,
    state: State,
    record: AppliedRecord,
    /// The last entry that it is known to have had, and the newest term.
    last: Option<LogId>,
    term: u64,
    /// Of the data folder.
    lock: LockedFile,
}

impl Predecessor {
    /// Makes it a cluster of one replica, whose folder is complete then.
    async fn renew(
        mut self,
        replica: &FirstReplica,
    ) -> Result<(UnfinishedFolder, LockedFile, Successor), NewClusterError> {
        let cluster = uuid::Uuid::new_v4().to_string();
        let newest_ms = self.state.group().wall_ms;
        let told = replica.lost.map(|lost| u64::try_from(lost.as_millis()).unwrap_or(u64::MAX));
        let made_ms = told.map_or_else(wall_ms, |lost| newest_ms.saturating_add(lost));
        let new = NewCluster {
            id: ClusterId::from(cluster.as_str()),
            replica: remuda_registry::ReplicaId(replica.id),
            revision: Revision(self.last.map_or(0, |last| last.index)),
            term: self.term,
            wall_ms: made_ms,
        };
        remuda_registry::renew(&mut self.state, &new)?;
        let last = log_id(self.state.group().term, self.state.revision().0);
        let (peer, client) = (replica.peer.clone(), replica.client.clone());
        let member = Member { peer, client, store_id: self.folder.identity().store };
        let membership = Membership::new(vec![[replica.id].into()], BTreeMap::from([(replica.id, member)]));
        let membership = membership.expect("its only voter is a member");
        self.record.last_applied = Some(last);
        self.record.membership = StoredMembership::new(Some(last), membership);
        write_rows(&self.database, &mut self.state, &mut self.record)?;
        let mut log = LogStore::open(&self.folder.log(), &LogOptions::default())?;
        // It says that the replica is not empty. The replica elects itself in the term after.
        log.save_vote(&Vote::new(self.state.group().term, replica.id)).await?;
        drop(log);
        self.folder.complete(self.database)?;
        Ok((self.folder, self.lock, Successor { cluster, newest_ms, made_ms }))
    }
}

/// Writes what changed in the state to its database.
fn write_rows(database: &Database, state: &mut State, record: &mut AppliedRecord) -> io::Result<()> {
    let changes = state.take_changes();
    record.digest = state.digest();
    database.write(&changes, record)
}

fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}
