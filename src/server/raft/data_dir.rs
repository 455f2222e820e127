//! Creates, locks and validates a replica's data directory.
//!
//! The directory records the replica's identity, which consists of its replica id and a random store id.
//!
//! ```text
//!   <data>/LOCK               held for the life of the process, so that only one replica uses the directory
//!   <data>/replica/store      replica id, store id
//!   <data>/replica/log/       the log's database and seal   } both record the same replica id and store id
//!   <data>/replica/state/     the state's databases         }
//!   <data>/replica/diverged   why the replica must not start, if its data was found to differ from the cluster's
//!   <data>/replica/replaced   why the replica must not start, if a restore or recovery has replaced its cluster
//!   <data>/replica/reverted   why the replica must not vote, if it was found to have lost acknowledged entries
//!   <data>/replica.removed-N  the data of replica N after it was removed; deleted once this replica is a voter again
//! ```
//!
//! A new directory is moved into place only after all three parts hold the identity and are synced (see `unfinished`).
//! If a part later lacks the identity or has a different one, the directory was damaged or assembled by hand, and the
//! replica refuses to start. The cluster id is not stored here, but in the state and in each snapshot's manifest.
//!
//! # Invariants
//! * A store id is generated once per directory and never reused. It tells the other replicas that this one still has
//!   its votes and entries. Only an empty directory can be recreated with a different replica id.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::files;
use remuda_daemon::locked_file::LockedFile;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::unfinished_dir::{DataSource, REPLICA_DIR, UnfinishedDir, finish_interrupted_recovery, remove_unfinished};
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::state::database::Database;
use crate::raft::state::directory::write_atomically;
use crate::raft::types::{ASSIGNED_FROM, Identity, ReplicaId, StoreId};

/// The name prefix of the directories that hold the data of a removed member.
const REMOVED_DIR_PREFIX: &str = "replica.removed-";
/// The file that keeps a replica from starting once its data has been found to differ from the cluster's.
const DIVERGED_FILE: &str = "diverged";
/// The file that keeps a replica from starting once it has met the successor of its cluster.
const REPLACED_FILE: &str = "replaced";

/// An error from opening or creating a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process has locked the directory.
    #[error("data directory {} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// This process runs as root, but the directory is used by another user, who could not read the files that root
    /// would create.
    #[error(
        "{} is used by user {owner}, who could not access files that root creates there: run this as \
         `sudo -u '#{owner}' remuda ..`. If root is to use it from now on: `chown -R root {}`",
         .path.display(), .path.display()
    )]
    OtherUser {
        /// The path of the data directory.
        path: PathBuf,
        /// The id of the user who uses the directory.
        owner: u32,
    },
    /// The directory contains a file that belongs to another user and that this process cannot access.
    #[error(
        "{} belongs to user {owner}, and the current user cannot access it. This happens after the replica was run \
         as root. To take the files back: `sudo chown -R '#{me}' {}`", .path.display(), .root.display()
    )]
    Foreign {
        /// The path of the inaccessible file or directory.
        path: PathBuf,
        /// The id of the user who owns `path`.
        owner: u32,
        /// The effective user id of this process.
        me: u32,
        /// The path of the data directory.
        root: PathBuf,
    },
    /// The directory belongs to a different replica than the settings specify.
    #[error(
        "the data directory belongs to replica {found}, but `replica_id` is {configured}. Set that to {found}, or \
         leave it out. If the data is there by mistake, move the directory `replica` out of `data_dir`"
    )]
    OtherReplica {
        /// The replica id stored in the directory.
        found: ReplicaId,
        /// The replica id in the settings.
        configured: ReplicaId,
    },
    /// The directory holds the data of a cluster that a restore or recovery has replaced.
    #[error(
        "CLUSTER_REPLACED: {reason}. This replica keeps its data, and does not start while {} exists",
        .marker.display()
    )]
    Replaced {
        /// A description of the successor.
        reason: String,
        /// The file that records the reason.
        marker: PathBuf,
    },
    /// A restore into the directory was interrupted. Starting empty instead could create a second cluster.
    #[error(
        "a restore of this replica was interrupted: repeat `remuda backup restore`, or remove {} to start \
         without its data",
        .0.display()
    )]
    HalfRestored(PathBuf),
    /// The directory's identity file, Raft log or state database is invalid, or they disagree about which replica they
    /// belong to.
    #[error("the data directory is damaged: {0}")]
    Damaged(String),
    /// A file system or RocksDB operation failed.
    #[error("cannot {what}: {error}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The underlying error.
        error: io::Error,
    },
}

/// A data directory that this process has locked.
#[derive(Debug)]
pub struct DataDir {
    /// The replica id and the directory's own random id (store id), as recorded in the directory.
    pub identity: Identity,
    /// The directory named by the `data_dir` setting.
    root: PathBuf,
    /// The lock on the directory. The kernel releases it when the process exits, even after a crash.
    _lock: LockedFile,
}

impl DataDir {
    /// Locks the data directory at `root`, creating it if necessary.
    ///
    /// `configured` is the replica id from the settings, if any. An empty directory takes that id, and a directory that
    /// belongs to a different founder is rejected.
    ///
    /// # Errors
    /// Returns [`DataDirError`]. Nothing is changed in that case, except for the leftovers of an interrupted creation.
    pub fn open(root: &Path, configured: Option<ReplicaId>) -> Result<DataDir, DataDirError> {
        Self::lock(root, configured).map_err(|error| error.at(root))
    }

    fn lock(root: &Path, configured: Option<ReplicaId>) -> Result<DataDir, DataDirError> {
        let lock = take_lock(root)?;
        let replica_dir = root.join(REPLICA_DIR);
        if replica_dir.exists() {
            if let Err(error) = remove_unfinished(root) {
                tracing::warn!(%error, "cannot remove an unfinished data directory, which wastes disk space");
            }
        } else {
            let restoring = DataSource::Backup.path(root);
            if restoring.exists() {
                return Err(DataDirError::HalfRestored(restoring));
            }
            create(root, new_identity(configured))?;
        }

        if let Ok(reason) = fs::read(replica_dir.join(DIVERGED_FILE)) {
            return Err(DataDirError::Damaged(String::from_utf8_lossy(&reason).into_owned()));
        }

        let marker = replica_dir.join(REPLACED_FILE);
        if let Ok(reason) = fs::read_to_string(&marker) {
            return Err(DataDirError::Replaced { reason, marker });
        }

        let identity = read_identity_file(&replica_dir.join("store"))?;
        let is_founder = (1..ASSIGNED_FROM).contains(&identity.replica);
        let data_dir = DataDir { identity, root: root.to_owned(), _lock: lock };
        match configured.filter(|configured| is_founder && *configured != identity.replica) {
            None => Ok(data_dir),
            // The id in the settings was corrected before the replica voted or stored an entry.
            Some(configured) if data_dir.is_empty() => data_dir.renumber(configured),
            Some(configured) => Err(DataDirError::OtherReplica { found: identity.replica, configured }),
        }
    }

    /// Returns `true` if the replica has neither voted nor stored an entry. Returns `false` if the log cannot be
    /// opened.
    fn is_empty(&self) -> bool {
        LogStore::open(&self.log(), &LogOptions::default()).is_ok_and(|log| log.is_empty())
    }

    /// Recreates the directory with the replica id that the cluster assigned, keeping the directory's random store id.
    /// The log must be empty, and no database may be open.
    ///
    /// # Errors
    /// Returns any file system error. After a crash partway through, the next start creates a new store id, as if the
    /// disk had been lost.
    pub(crate) fn renumber(mut self, replica: ReplicaId) -> Result<DataDir, DataDirError> {
        self.identity.replica = replica;
        let renamed = fs::rename(self.root.join("replica"), DataSource::Nothing.path(&self.root));
        renamed.map_err(io_error("remove an empty data directory"))?;
        create(&self.root, self.identity)?;
        Ok(self)
    }

    /// Moves the replica's data aside and creates an empty data directory with a new random id. No database may be
    /// open.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn start_anew(mut self, configured: Option<ReplicaId>) -> Result<DataDir, DataDirError> {
        let aside = self.root.join(format!("{REMOVED_DIR_PREFIX}{}", self.identity.replica));
        if aside.exists() {
            // This is older data of the same replica.
            fs::remove_dir_all(&aside).map_err(io_error("remove an old data directory"))?;
        }
        fs::rename(self.root.join("replica"), &aside).map_err(io_error("set the data directory aside"))?;
        tracing::warn!(folder = %aside.display(), "moved the data of a former cluster member aside");
        self.identity = new_identity(configured);
        create(&self.root, self.identity)?;
        Ok(self)
    }

    /// Durably records why no replica may start with this data.
    pub(super) fn mark_as_diverged(&self, reason: &str) {
        if let Err(error) = write_atomically(&self.root.join(REPLICA_DIR).join(DIVERGED_FILE), reason.as_bytes()) {
            tracing::error!(%error, "cannot record that this replica has diverged: do not start it with this data");
        }
    }

    /// Durably records that this replica's cluster has been replaced, and returns the error that later starts report.
    pub(super) fn mark_as_replaced(&self, reason: &str) -> DataDirError {
        let marker = self.root.join(REPLICA_DIR).join(REPLACED_FILE);
        if let Err(error) = write_atomically(&marker, reason.as_bytes()) {
            tracing::error!(%error, "cannot record that this replica's cluster was replaced: do not start it again");
        }
        DataDirError::Replaced { reason: reason.to_owned(), marker }
    }

    /// Durably records that this replica has lost acknowledged entries, so that it does not vote after a restart.
    pub(super) fn mark_as_reverted(&self, reason: &str) {
        if let Err(error) = write_atomically(&self.reverted_file(), reason.as_bytes()) {
            tracing::error!(%error, "cannot record that this replica has lost entries: do not restart it");
        }
    }

    /// Returns `true` if this replica was removed from a cluster and has not become a voter again.
    pub(crate) fn was_removed(&self) -> bool {
        let mut items = fs::read_dir(&self.root).into_iter().flatten().flatten();
        items.any(|item| item.file_name().to_string_lossy().starts_with(REMOVED_DIR_PREFIX))
    }

    /// Deletes the data that was moved aside when this replica was removed from a cluster.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn delete_removed(&self) -> io::Result<()> {
        for item in fs::read_dir(&self.root)? {
            let item = item?;
            if item.file_name().to_string_lossy().starts_with(REMOVED_DIR_PREFIX) {
                fs::remove_dir_all(item.path())?;
                tracing::info!(folder = %item.path().display(), "deleted the data of a former member");
            }
        }
        Ok(())
    }

    /// Returns the directory named by the `data_dir` setting.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of the file that holds the replica's identity.
    pub(super) fn identity_file(&self) -> PathBuf {
        self.root.join("replica/store")
    }

    /// Returns the path of the file that keeps a replica from voting once it has lost acknowledged entries.
    pub(super) fn reverted_file(&self) -> PathBuf {
        self.root.join("replica/reverted")
    }

    /// Returns the directory of the Raft log.
    pub fn log(&self) -> PathBuf {
        self.root.join("replica/log")
    }

    /// Returns the directory of the state machine's databases.
    pub fn state(&self) -> PathBuf {
        self.root.join("replica/state")
    }

    /// Checks that `found`, the identity stored in `part` (`log` or `state`), matches the identity of this directory.
    ///
    /// # Errors
    /// Returns [`DataDirError::Damaged`] if it is missing or different.
    pub fn check(&self, part: &'static str, found: Option<Identity>) -> Result<(), DataDirError> {
        match found {
            Some(found) if found == self.identity => Ok(()),
            Some(found) => Err(DataDirError::Damaged(format!(
                "{part} belongs to {found:?}, but the directory belongs to {:?}",
                self.identity
            ))),
            None => Err(DataDirError::Damaged(format!("{part} does not record which replica it belongs to"))),
        }
    }
}

/// Returns the id of the replica whose data is in the data directory `root`, or `None` if there is no readable one. The
/// directory is not locked.
pub fn stored_replica_id(root: &Path) -> Option<ReplicaId> {
    let identity = read_identity_file(&root.join("replica/store")).ok()?;
    Some(identity.replica).filter(|id| *id != 0)
}

/// Locks the data directory for this process, creating the directory if it does not exist.
pub(super) fn take_lock(root: &Path) -> Result<LockedFile, DataDirError> {
    // Other users on this machine must not be able to read the state.
    files::make_private_folder(root).map_err(io_error("create the data directory"))?;
    reject_root_in_other_users_directory(root)?;
    let lock = File::create(root.join("LOCK")).map_err(io_error("open the lock file"))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(fs::TryLockError::WouldBlock) => return Err(DataDirError::InUse(root.to_owned())),
        Err(fs::TryLockError::Error(error)) => return Err(io_error("lock the data directory")(error)),
    }
    let lock = LockedFile(lock);
    finish_interrupted_recovery(root).map_err(io_error("finish an interrupted recovery"))?;
    Ok(lock)
}

/// Fails if this process runs as root in another user's directory, where it would create files that the user cannot
/// read.
fn reject_root_in_other_users_directory(root: &Path) -> Result<(), DataDirError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    // The owner of the lock file is the user who first used the directory. The directory itself may have a different
    // owner, as in a container.
    let used = fs::metadata(root.join("LOCK")).or_else(|_| fs::metadata(root));
    match used.map_or(0, |file| file.uid()) {
        0 => Ok(()),
        owner => Err(DataDirError::OtherUser { path: root.to_owned(), owner }),
    }
}

/// Searches the data directory for a file that the replica needs but this user cannot access, typically because root
/// created it. Returns an error that describes the first one.
pub(super) fn find_inaccessible_file(root: &Path) -> Option<DataDirError> {
    const REQUIRED_DIRECTORY_ACCESS: Access = Access::READ_OK.union(Access::WRITE_OK).union(Access::EXEC_OK);
    // Check only the replica's own files. The directory may contain others, such as the `lost+found` of a mount.
    let mut pending = vec![(root.join(REPLICA_DIR), REQUIRED_DIRECTORY_ACCESS), (root.join("LOCK"), Access::WRITE_OK)];
    while let Some((path, needed)) = pending.pop() {
        if access(&path, needed) == Err(Errno::ACCESS) {
            let owner = fs::symlink_metadata(&path).ok()?.uid();
            let me = rustix::process::geteuid().as_raw();
            return Some(DataDirError::Foreign { path, owner, me, root: root.to_owned() });
        }
        for item in fs::read_dir(&path).into_iter().flatten().flatten() {
            let is_dir = item.file_type().is_ok_and(|kind| kind.is_dir());
            pending.push((item.path(), if is_dir { REQUIRED_DIRECTORY_ACCESS } else { Access::READ_OK }));
        }
    }
    None
}

/// Generates the identity for a new data directory, with a random store id.
fn new_identity(configured: Option<ReplicaId>) -> Identity {
    Identity { replica: configured.unwrap_or(0), store: StoreId(uuid::Uuid::new_v4().as_u128()) }
}

/// Creates the files of an empty replica under `root`.
fn create(root: &Path, identity: Identity) -> Result<(), DataDirError> {
    let unfinished = UnfinishedDir::begin(root, DataSource::Nothing, identity)?;
    let database = Database::open(&unfinished.database(), true).map_err(io_error("create the state database"))?;
    unfinished.complete(database)?;
    unfinished.move_into_place()
}

pub(super) fn read_identity_file(path: &Path) -> Result<Identity, DataDirError> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(DataDirError::Damaged("the file `replica/store` is missing".to_owned()));
        }
        Err(error) => return Err(io_error("read the store file")(error)),
    };
    let mut lines = text.lines();
    let parsed = (lines.next() == Some("remuda store 1"))
        .then(|| {
            let replica = lines.next()?.strip_prefix("replica ")?.parse().ok()?;
            let store = lines.next()?.strip_prefix("store ")?.parse().ok()?;
            lines.next().is_none().then_some(Identity { replica, store })
        })
        .flatten();
    parsed.ok_or_else(|| DataDirError::Damaged("the file `replica/store` has an unknown format".to_owned()))
}

impl DataDirError {
    /// Adds the directory's path and the likely cause to an I/O error. Other errors are returned unchanged.
    pub(super) fn at(self, root: &Path) -> Self {
        let Self::Io { what, error } = self else { return self };
        if error.kind() == io::ErrorKind::PermissionDenied
            && let Some(foreign) = find_inaccessible_file(root)
        {
            return foreign;
        }
        Self::Io { what, error: remuda_daemon::hidden::explain(root, &error) }
    }
}

pub(super) fn io_error(operation: &'static str) -> impl FnOnce(io::Error) -> DataDirError {
    move |error| DataDirError::Io { what: operation, error }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::state::directory::Folder;
    use crate::raft::types::Vote;
    use openraft::storage::RaftLogStorage as _;

    #[test]
    fn directory_keeps_its_identity_and_is_locked_exclusively() {
        let temporary = tempfile::tempdir().unwrap();
        let first = DataDir::open(temporary.path(), Some(2)).unwrap();
        assert!(matches!(DataDir::open(temporary.path(), Some(2)), Err(DataDirError::InUse(_))));
        let identity = first.identity;
        drop(first);
        let second = DataDir::open(temporary.path(), None).unwrap();
        assert_eq!(second.identity, identity);
        let state = Database::open(&Folder::new(second.state()).database(1), false).unwrap();
        second.check("state", state.identity().unwrap()).unwrap();
    }

    #[tokio::test]
    async fn replica_id_can_change_until_the_first_vote() {
        let temporary = tempfile::tempdir().unwrap();
        let created = DataDir::open(temporary.path(), Some(1)).unwrap().identity;
        let corrected = DataDir::open(temporary.path(), Some(2)).unwrap();
        assert_eq!(corrected.identity, Identity { replica: 2, store: created.store });
        let mut log = LogStore::open(&corrected.log(), &LogOptions::default()).unwrap();
        log.save_vote(&Vote::new(1, 2)).await.unwrap();
        drop((log, corrected));
        let other = DataDir::open(temporary.path(), Some(3));
        assert!(matches!(other, Err(DataDirError::OtherReplica { found: 2, configured: 3 })));
    }

    #[test]
    fn root_creates_no_files_in_another_users_directory() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can give a directory to another user");
        }
        let temporary = tempfile::tempdir().unwrap();
        let set_owner = |name: &str, to| std::os::unix::fs::chown(temporary.path().join(name), Some(to), None).unwrap();
        set_owner("", 65_534);
        let refused =
            || matches!(DataDir::open(temporary.path(), None), Err(DataDirError::OtherUser { owner: 65_534, .. }));
        assert!(refused() && fs::read_dir(temporary.path()).unwrap().next().is_none());
        // In a container, root may use a directory that belongs to another user on the host.
        fs::write(temporary.path().join("LOCK"), "").unwrap();
        drop(DataDir::open(temporary.path(), None).unwrap());
        set_owner("LOCK", 65_534);
        assert!(refused());
    }

    #[test]
    fn reports_inaccessible_files_created_by_root() {
        use std::os::unix::fs::PermissionsExt as _;
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can give a directory to another user");
        }

        let temporary = tempfile::tempdir().unwrap();
        drop(DataDir::open(temporary.path(), None).unwrap());
        for name in ["", "LOCK", "replica"] {
            std::os::unix::fs::chown(temporary.path().join(name), Some(65_534), None).unwrap();
        }

        let log = temporary.path().join("replica/log");
        let lost_and_found = temporary.path().join("lost+found");
        fs::create_dir(&lost_and_found).unwrap();
        for data_dir in [&log, &lost_and_found] {
            fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700)).unwrap();
        }

        let root = temporary.path().to_owned();
        // Switch only this thread to the other user.
        let found = std::thread::spawn(move || {
            let nobody = rustix::process::Uid::from_raw(65_534);
            rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
            // Taking the lock succeeds, although the log is inaccessible.
            (DataDir::open(&root, None).map(drop), find_inaccessible_file(&root))
        });

        match found.join().unwrap() {
            (Ok(()), Some(DataDirError::Foreign { path, owner: 0, me: 65_534, .. })) => {
                assert!(path.starts_with(log.parent().unwrap()), "{path:?}");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn renumbering_keeps_the_store_id() {
        let temporary = tempfile::tempdir().unwrap();
        let created = DataDir::open(temporary.path(), Some(3)).unwrap();
        let store = created.identity.store;
        let numbered = created.renumber(1_342).unwrap().identity;
        assert_eq!(numbered, Identity { replica: 1_342, store });
        // The founder id in the settings is ignored once the cluster has assigned an id.
        let opened = DataDir::open(temporary.path(), Some(3)).unwrap();
        let log = LogStore::open(&opened.log(), &LogOptions::default()).unwrap();
        assert_eq!((opened.identity, log.identity()), (numbered, numbered));
    }

    #[test]
    fn removed_member_data_is_kept_until_deleted() {
        let temporary = tempfile::tempdir().unwrap();
        let aside = temporary.path().join("replica.removed-3");
        let mut stores = std::collections::BTreeSet::new();
        let mut data_dir = DataDir::open(temporary.path(), Some(3)).unwrap();
        for _ in 0..2 {
            stores.insert(data_dir.identity.store);
            data_dir = data_dir.start_anew(Some(3)).unwrap();
            assert!(aside.join("log").exists());
        }
        stores.insert(data_dir.identity.store);
        assert_eq!(stores.len(), 3, "each store ID must be unique");
        assert!(data_dir.was_removed());
        data_dir.delete_removed().unwrap();
        assert!(!aside.exists() && data_dir.log().exists() && !data_dir.was_removed());
    }

    #[test]
    fn missing_or_invalid_store_file_is_reported_as_damage() {
        let temporary = tempfile::tempdir().unwrap();
        drop(DataDir::open(temporary.path(), Some(1)).unwrap());
        let store = temporary.path().join("replica/store");
        for text in [None, Some(""), Some("remuda store 1\nreplica 1\n"), Some("remuda store 2\nreplica 1\nstore 0\n")]
        {
            match text {
                Some(text) => fs::write(&store, text).unwrap(),
                None => fs::remove_file(&store).unwrap(),
            }
            assert!(matches!(DataDir::open(temporary.path(), Some(1)), Err(DataDirError::Damaged(_))), "{text:?}");
        }
    }

    #[test]
    fn interrupted_creation_starts_over() {
        let temporary = tempfile::tempdir().unwrap();
        fs::create_dir_all(temporary.path().join("replica.making/state/db-00000001")).unwrap();
        fs::write(temporary.path().join("replica.making/store"), "half").unwrap();
        drop(DataDir::open(temporary.path(), Some(1)).unwrap());
        assert!(!temporary.path().join("replica.making").exists());
    }

    #[test]
    fn unfinished_directory_is_not_mistaken_for_a_recovery() {
        let temporary = tempfile::tempdir().unwrap();
        let replica_dir = temporary.path().join("replica");
        let making = temporary.path().join("replica.making");
        // Simulate a directory left by an earlier recovery.
        fs::create_dir(temporary.path().join("replica.before-recover")).unwrap();
        let store = DataDir::open(temporary.path(), Some(1)).unwrap().identity.store;
        fs::rename(&replica_dir, &making).unwrap();
        assert_ne!(DataDir::open(temporary.path(), Some(1)).unwrap().identity.store, store);
        assert!(!making.exists());
    }
}
