//! Creates a new cluster from a replica that survived the loss of the majority.
//!
//! The whole log is applied, including entries that are not known to be committed, because some of them may have been
//! acknowledged. If files are damaged, the newest state that verifies is used, with the readable entries after it.
//! If none verifies, the log is applied to an empty state, which works until its first entries have been purged.

use std::cmp::Reverse;
use std::fs;
use std::io;
use std::path::Path;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use remuda_daemon::locked_file::LockedFile;
use remuda_registry::{Frame, LoadError, ReplicaId, Revision, State};
use rustix::io::Errno;

use super::{FirstReplica, NewClusterError, PreviousCluster, Successor, invalid_data_error, running_check, write_rows};
use crate::raft::data_dir::read_identity_file;
use crate::raft::log::{LogOptions, LogStore, OpenError, Problem, SalvagedLog};
use crate::raft::state::database::Database;
use crate::raft::state::directory::{Folder, sync_files};
use crate::raft::state::install;
use crate::raft::state::manifest::read_meta;
use crate::raft::state::record::AppliedRecord;
use crate::raft::state::shared::cluster_of;
use crate::raft::types::{Entry, EntryPayload, LogId, StoreId, StoredMembership, term_of};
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
    damage: Option<String>,
}

impl Survivor {
    /// Loads the data of the stopped replica.
    ///
    /// # Errors
    /// See [`NewClusterError`].
    pub async fn open(replica: &FirstReplica) -> Result<Survivor, NewClusterError> {
        let lock = replica.lock()?;
        let aside = replica.data_dir.join(PRE_RECOVERY_DIR);
        if aside.exists() && replica.replica_dir().exists() {
            return Err(NewClusterError::Recovered(aside));
        }
        Self::load(replica, lock).await
    }

    /// Returns the [summary](Self::summary) and the [damage](Self::damage) of a stopped replica, even of one that has
    /// been recovered before.
    ///
    /// # Errors
    /// See [`NewClusterError`].
    pub async fn inspect(replica: &FirstReplica) -> Result<(SurvivorSummary, Option<String>), NewClusterError> {
        let survivor = Self::load(replica, replica.lock()?).await?;
        Ok((survivor.summary, survivor.damage))
    }

    async fn load(replica: &FirstReplica, lock: LockedFile) -> Result<Survivor, NewClusterError> {
        let replica_dir = replica.replica_dir();
        if !replica_dir.exists() {
            return Err(NewClusterError::Empty(replica.data_dir.clone()));
        }

        let log_dir = replica_dir.join("log");
        let log = match LogStore::open(&log_dir, &LogOptions::default()) {
            Err(error) if !is_log_damage(&error) => return Err(error.into()),
            log => log,
        };
        replica.check_free_space(0)?;
        let directory = replica.begin_directory(DataSource::Survivor)?;

        let copy = directory.database();
        let mut state_damage = None;
        let (database, mut state, mut record) = match load_newest_state(&Folder::new(replica_dir.join("state")), &copy)
        {
            Err(error) if is_state_damage(&error) => {
                state_damage = Some(error);
                load_database(Database::open(&copy, true)?)?
            }
            loaded => loaded?,
        };

        let (identity, vote, damage) = match log {
            Ok(mut log) => {
                let gap = apply_log(&mut log, &database, &mut state, &mut record).await?;
                (log.identity(), log.get_log_reader().await.read_vote().await?, gap)
            }
            Err(error) => {
                let identity = read_identity_file(&replica_dir.join("store"))?;
                let scratch = directory.log().with_extension("salvaged");
                apply_damaged_log(&log_dir, &scratch, identity.store, &database, &mut state, &mut record)?;
                if state.cluster().is_none() {
                    return Err(error.into());
                }
                (identity, None, Some(error.to_string()))
            }
        };

        let last = record.last_applied;
        let term = last.as_ref().map_or(0, term_of).max(vote.map_or(0, |vote| vote.leader_id.term));
        let summary = SurvivorSummary {
            cluster: cluster_of(&state),
            replica: identity.replica,
            term: last.as_ref().map_or(0, term_of),
            index: last.map_or(0, |last| last.index),
            newest_ms: state.group().wall_ms,
            voters: voter_endpoints(&record),
        };
        if summary.cluster.is_empty() {
            let Some(error) = state_damage else { return Err(NewClusterError::Empty(replica.data_dir.clone())) };
            let message = format!(
                "the state is damaged ({error}), and the log lacks the first entries from which to rebuild it. Recover \
                 another replica, or restore a backup"
            );
            return Err(invalid_data_error(message).into());
        }

        Ok(Survivor {
            predecessor: PreviousCluster { directory, database, state, record, last, term, lock },
            summary,
            damage,
        })
    }

    /// Describes the damage that kept part of the log from being applied. The replica may have had later entries than
    /// its summary shows. Returns `None` if the whole log has been applied.
    pub fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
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
        let (directory, _lock, successor) = self.predecessor.into_new_cluster(replica, false).await?;
        directory.replace_existing()?;
        Ok(successor)
    }
}

fn voter_endpoints(record: &AppliedRecord) -> Vec<(u64, String)> {
    let peer = |id| record.membership.get_node(&id).map_or_else(String::new, |member| member.peer.clone());
    record.membership.voter_ids().map(|id| (id, peer(id))).collect()
}

/// Returns `true` if the log's files are damaged or lost, as opposed to a problem such as a full disk.
fn is_log_damage(error: &OpenError) -> bool {
    error.is_damage()
        || match &error.problem {
            Problem::Io(error) => is_lost_file(error),
            Problem::Database(error) => is_lost_database_file(error),
            _ => false,
        }
}

/// Returns `true` if a state's files are damaged or lost. A state that needs a newer release is not damaged.
fn is_state_damage(error: &io::Error) -> bool {
    let load_error = error.get_ref().and_then(|cause| cause.downcast_ref::<LoadError>());
    let is_newer = matches!(load_error, Some(LoadError::UnknownFeatureLevel(_)));
    (error.kind() == io::ErrorKind::InvalidData && !is_newer) || is_lost_file(error)
}

/// Returns `true` if a file is missing, or the disk cannot read it.
fn is_lost_file(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::IO))
        || error.get_ref().and_then(|cause| cause.downcast_ref()).is_some_and(is_lost_database_file)
}

/// Returns `true` if RocksDB has found a file missing or unreadable. Its errors consist only of text.
fn is_lost_database_file(error: &rocksdb::Error) -> bool {
    let message = error.to_string();
    ["No such file or directory", "does not exist", "Input/output error"].iter().any(|text| message.contains(text))
}

/// Loads the newest database or snapshot that verifies. It is opened at `copy`, so that the original is preserved.
fn load_newest_state(directory: &Folder, copy: &Path) -> io::Result<(Database, State, AppliedRecord)> {
    let paths = directory.databases()?.into_iter().chain(directory.snapshots()?);
    let mut found: Vec<_> = paths.filter_map(|path| Some((read_meta(&path).ok()?.last_log_id, path))).collect();
    found.sort_by_key(|(last, _)| Reverse(last.map(|last| last.index)));

    let mut failure = invalid_data_error("neither the state database nor a snapshot can be read");
    for (_, path) in found {
        failure = match load_copy(&path, copy) {
            Ok(loaded) => return Ok(loaded),
            Err(error) => error,
        };

        if !is_state_damage(&failure) {
            break;
        }
        fs::remove_dir_all(copy)?;
    }
    Err(failure)
}

fn load_copy(original: &Path, copy: &Path) -> io::Result<(Database, State, AppliedRecord)> {
    install::link(original, copy)?;
    sync_files(copy)?;
    load_database(Database::open(copy, false)?)
}

fn load_database(database: Database) -> io::Result<(Database, State, AppliedRecord)> {
    let (state, record) = database.load()?;
    Ok((database, state, record))
}

/// Applies the entries of a damaged log that continue the state, up to the first unreadable one. `scratch` is the path
/// for a temporary directory.
fn apply_damaged_log(
    log_dir: &Path,
    scratch: &Path,
    store: StoreId,
    database: &Database,
    state: &mut State,
    record: &mut AppliedRecord,
) -> io::Result<()> {
    fs::create_dir(scratch)?;
    let rows = scratch.join("rows");
    if let Err(error) = install::link(&log_dir.join("rows"), &rows)
        && !is_lost_file(&error)
    {
        return Err(error);
    }

    let log = SalvagedLog::open(log_dir, &rows, store)?;
    loop {
        let entries = log.entries_from(record.last_applied.map_or(0, |last| last.index + 1));
        // An entry of an earlier term was overwritten in the part of the log that is lost.
        if entries.first().map(|first| first.log_id) <= record.last_applied {
            break;
        }
        entries.into_iter().try_for_each(|entry| apply_entry(entry, state, record))?;
        write_rows(database, state, record)?;
    }

    drop(log);
    fs::remove_dir_all(scratch)
}

/// Applies all log entries that the state does not include yet. Describes the gap if the log begins too late for that.
async fn apply_log(
    log: &mut LogStore,
    database: &Database,
    state: &mut State,
    record: &mut AppliedRecord,
) -> io::Result<Option<String>> {
    let end = log.get_log_state().await?.last_log_id.map_or(0, |last| last.index + 1);
    let mut reader = log.get_log_reader().await;
    loop {
        let next = record.last_applied.map_or(0, |last| last.index + 1);
        if next >= end {
            return Ok(None);
        }
        let entries = reader.limited_get_log_entries(next, end).await?;
        if entries.first().is_none_or(|first| first.log_id.index != next) {
            return Ok(Some(format!("entry {next} is neither in a readable state nor in the log")));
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
