//! Creates a new cluster from a backup.

use std::fs;
use std::io::{self, Read};
use std::path::Path;

use remuda_registry::State;
use remuda_registry::limits::FEATURE_LEVEL;
use remuda_registry::worker::Worker;

use super::{FirstReplica, NewClusterError, PreviousCluster, Successor, invalid_data_error, running_check};
use crate::raft::state::archive::Archive;
use crate::raft::state::database::Database;
use crate::raft::state::directory::sync_files;
use crate::raft::state::manifest::Manifest;
use crate::raft::state::record::AppliedRecord;
use crate::raft::state::shared::cluster_of;
use crate::raft::types::term_of;
use crate::raft::unfinished_dir::DataSource;

/// A summary of a backup's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSummary {
    /// The id of the cluster that was backed up.
    pub cluster: String,
    /// The last revision that the backup includes.
    pub revision: u64,
    /// The time of the backup's last revision, in milliseconds since the Unix epoch.
    pub newest_ms: u64,
    /// The number of pools.
    pub pools: usize,
    /// The number of workers.
    pub workers: usize,
    /// The number of workers that are leased.
    pub leased: usize,
}

/// Verifies a backup by unpacking it into the empty `directory` and loading its state, as a restore would.
///
/// # Errors
/// Returns `InvalidData` if the backup could not be restored, or any file system error.
pub fn examine(backup: Archive<impl Read>, directory: &Path) -> io::Result<BackupSummary> {
    let (_, state, record) = unpack(backup, directory)?;
    Ok(BackupSummary {
        cluster: cluster_of(&state),
        revision: record.revision(),
        newest_ms: state.group().wall_ms,
        pools: state.pools().count(),
        workers: state.workers().count(),
        leased: state.workers().filter_map(Worker::lease).count(),
    })
}

/// Creates the data directory of a new single-replica cluster from a backup.
///
/// # Errors
/// See [`NewClusterError`]. Nothing is changed on failure.
pub async fn restore(replica: &FirstReplica, backup: Archive<impl Read>) -> Result<Successor, NewClusterError> {
    let lock = replica.lock()?;
    if replica.replica_dir().exists() {
        return Err(NewClusterError::Occupied(replica.replica_dir().display().to_string()));
    }
    replica.check_free_space(backup.length())?;

    // From here until the restore finishes, starting the replica reports an interrupted restore instead of starting
    // empty.
    let directory = replica.begin_directory(DataSource::Backup)?;
    running_check::ensure_none_running(replica, &replica.listed).await?;

    let path = directory.database();
    fs::create_dir(&path)?;
    let (database, state, record) = unpack(backup, &path).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => NewClusterError::Backup(error),
        _ => NewClusterError::Io(error),
    })?;

    // Skip this check if the settings list only this replica. That is a practice restore, which may run alongside the
    // original cluster.
    if replica.listed.len() > 1 {
        running_check::ensure_none_running(replica, record.membership.nodes().map(|(_, member)| &member.peer)).await?;
    }

    // A single replica at the address of a former member takes that member's place.
    let has_former_address = record.membership.nodes().any(|(_, member)| member.peer == replica.peer);
    let is_practice = replica.listed.len() == 1 && !has_former_address;

    let last = record.last_applied;
    let term = record.last_applied.as_ref().map_or(0, term_of);
    let predecessor = PreviousCluster { directory, database, state, record, last, term, lock };
    let (directory, _lock, successor) = predecessor.into_new_cluster(replica, is_practice).await?;
    directory.move_into_place()?;
    Ok(successor)
}

/// Unpacks a backup into `directory` and loads its state.
fn unpack(backup: Archive<impl Read>, directory: &Path) -> io::Result<(Database, State, AppliedRecord)> {
    let manifest = backup.unpack(Some(directory))?;
    // Sync before opening the database, because an open database may delete files at any time.
    sync_files(directory)?;
    let database = Database::open(directory, false).map_err(|error| {
        // RocksDB reports a full disk only in the message text. The backup itself may be fine.
        if error.to_string().contains("No space left on device") {
            let text = format!("{} does not have enough free space to unpack the backup", directory.display());
            return io::Error::new(io::ErrorKind::StorageFull, text);
        }
        invalid_data_error(format!("the backup cannot be opened: {error}"))
    })?;
    let (state, record) = database.load()?;
    check_state_matches_manifest(&manifest, &state, &record)?;
    Ok((database, state, record))
}

fn check_state_matches_manifest(manifest: &Manifest, state: &State, record: &AppliedRecord) -> io::Result<()> {
    let term = record.last_applied.as_ref().map_or(0, term_of);
    let cluster = cluster_of(state);
    if cluster.is_empty() {
        return Err(invalid_data_error("the backup was taken from a replica that had not joined a cluster yet"));
    }
    if state.feature_level() > FEATURE_LEVEL {
        let level = state.feature_level();
        return Err(invalid_data_error(format!(
            "the backup has feature level {level}, which needs a later release of remuda"
        )));
    }
    if (manifest.revision, manifest.term, &manifest.cluster) != (record.revision(), term, &cluster) {
        return Err(invalid_data_error("the backup is damaged: its state does not match its manifest"));
    }
    Ok(())
}
