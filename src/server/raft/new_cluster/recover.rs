//! Creates a new cluster from a replica that survived the loss of the majority.
//!
//! The whole log is applied, including entries that are not known to be committed, because some of them may have been
//! acknowledged.

use std::io;
use std::path::PathBuf;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use remuda_registry::{Frame, ReplicaId, Revision, State};

use super::{FirstReplica, NewClusterError, PreviousCluster, Successor, invalid_data_error, running_check, write_rows};
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::state::database::Database;
use crate::raft::state::directory::{Folder, sync_files};
use crate::raft::state::install;
use crate::raft::state::manifest::read_meta;
use crate::raft::state::record::AppliedRecord;
use crate::raft::state::shared::cluster_of;
use crate::raft::types::{Entry, EntryPayload, LogId, StoredMembership, term_of};
use crate::raft::unfinished_dir::{DataSource, PRE_RECOVERY_DIR};

/// A summary of a surviving replica's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SurvivorSummary {
    /// The id of the cluster that the replica belonged to.
    pub cluster: String,
    /// The replica's id in that cluster.
    pub replica: u64,
    /// The term of the replica's last entry.
    pub term: u64,
    /// The index of the replica's last entry. Among several survivors, the most complete one has the highest term, and
    /// then the highest index.
    pub index: u64,
    /// The time of the replica's newest entry, in milliseconds since the Unix epoch.
    pub newest_ms: u64,
    /// The id and peer endpoint of each voter.
    pub voters: Vec<(u64, String)>,
}

/// A stopped replica whose data has been loaded. Its data is not replaced until [`Survivor::recover`] is called.
pub struct Survivor {
    predecessor: PreviousCluster,
    summary: SurvivorSummary,
}

impl Survivor {
    /// Loads the data of the stopped replica.
    ///
    /// # Errors
    /// See [`NewClusterError`].
    pub async fn open(replica: &FirstReplica) -> Result<Survivor, NewClusterError> {
        let lock = replica.lock()?;
        let replica_dir = replica.replica_dir();
        if !replica_dir.exists() {
            return Err(NewClusterError::Empty(replica.data_dir.clone()));
        }
        let aside = replica.data_dir.join(PRE_RECOVERY_DIR);
        if aside.exists() {
            return Err(NewClusterError::Recovered(aside));
        }

        let mut log = LogStore::open(&replica_dir.join("log"), &LogOptions::default())?;
        replica.check_free_space(0)?;
        let directory = replica.begin_directory(DataSource::Survivor)?;
        // Work on a copy, so that the old directory is preserved.
        install::link(&newest_state_directory(&Folder::new(replica_dir.join("state")))?, &directory.database())?;
        sync_files(&directory.database())?;

        let database = Database::open(&directory.database(), false)?;
        let (mut state, mut record) = database.load()?;
        apply_log(&mut log, &database, &mut state, &mut record).await?;

        let last = log.get_log_state().await?.last_log_id.max(record.last_applied);
        let vote = log.get_log_reader().await.read_vote().await?;
        let term = last.as_ref().map_or(0, term_of).max(vote.map_or(0, |vote| vote.leader_id.term));
        let summary = SurvivorSummary {
            cluster: cluster_of(&state),
            replica: log.identity().replica,
            term: last.as_ref().map_or(0, term_of),
            index: last.map_or(0, |last| last.index),
            newest_ms: state.group().wall_ms,
            voters: voter_endpoints(&record),
        };
        if summary.cluster.is_empty() {
            return Err(NewClusterError::Empty(replica.data_dir.clone()));
        }

        Ok(Survivor { predecessor: PreviousCluster { directory, database, state, record, last, term, lock }, summary })
    }

    /// Returns a summary of the replica's data.
    pub fn summary(&self) -> &SurvivorSummary {
        &self.summary
    }

    /// Turns the replica into a new single-replica cluster. The old directory is kept next to the new one.
    ///
    /// # Errors
    /// See [`NewClusterError`]. Nothing is changed on failure, unless the file system fails in the last step.
    pub async fn recover(self, replica: &FirstReplica) -> Result<Successor, NewClusterError> {
        running_check::ensure_none_running(
            replica,
            replica.listed.iter().chain(self.summary.voters.iter().map(|(_, peer)| peer)),
        )
        .await?;
        let (directory, _lock, successor) = self.predecessor.into_new_cluster(replica).await?;
        directory.replace_existing()?;
        Ok(successor)
    }
}

fn voter_endpoints(record: &AppliedRecord) -> Vec<(u64, String)> {
    let peer = |id| record.membership.get_node(&id).map_or_else(String::new, |member| member.peer.clone());
    record.membership.voter_ids().map(|id| (id, peer(id))).collect()
}

/// Returns the directory with the newest state: the current database, or a snapshot that was being installed to replace
/// it.
fn newest_state_directory(directory: &Folder) -> io::Result<PathBuf> {
    let current =
        directory.current()?.ok_or_else(|| invalid_data_error("the state directory has no current database"))?;
    let mut found = directory.snapshots()?;
    found.push(directory.database(current));
    let with_last_log_id = |path: PathBuf| Some((read_meta(&path).ok()?.last_log_id, path));
    let newest = found.into_iter().filter_map(with_last_log_id).max_by_key(|(last, _)| last.map(|last| last.index));
    newest
        .map(|(_, path)| path)
        .ok_or_else(|| invalid_data_error("neither the state database nor a snapshot can be read"))
}

/// Applies all log entries that the state does not include yet.
async fn apply_log(
    log: &mut LogStore,
    database: &Database,
    state: &mut State,
    record: &mut AppliedRecord,
) -> io::Result<()> {
    let end = log.get_log_state().await?.last_log_id.map_or(0, |last| last.index + 1);
    let mut reader = log.get_log_reader().await;
    loop {
        let next = record.last_applied.map_or(0, |last| last.index + 1);
        if next >= end {
            return Ok(());
        }
        let entries = reader.limited_get_log_entries(next, end).await?;
        if entries.first().is_none_or(|first| first.log_id.index != next) {
            return Err(invalid_data_error(format!("entry {next} is neither in the state nor in the log")));
        }
        entries.into_iter().try_for_each(|entry| apply_entry(entry, state, record))?;
        write_rows(database, state, record)?;
    }
}

fn apply_entry(entry: Entry, state: &mut State, record: &mut AppliedRecord) -> io::Result<()> {
    let id: LogId = entry.log_id;
    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(payload) => {
            let frame = Frame::decode(payload.bytes()).map_err(|error| {
                invalid_data_error(format!("this version of remuda does not understand log entry {id}: {error}"))
            })?;
            remuda_registry::apply(state, Revision(id.index), term_of(&id), &frame);
        }
        EntryPayload::Membership(membership) => {
            if let [voters] = membership.get_joint_config().as_slice() {
                remuda_registry::apply_membership(state, voters.iter().copied().map(ReplicaId).collect());
            }
            record.membership = StoredMembership::new(Some(id), membership);
        }
    }
    record.last_applied = Some(id);
    Ok(())
}
