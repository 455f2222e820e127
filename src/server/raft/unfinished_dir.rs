//! Builds a replica's directory under a temporary name, and moves it into place once it is complete.
//!
//! ```text
//!   replica.making/         an empty replica      ┐  log/ · state/ · and last the file `store`
//!   replica.restoring/      from a backup         ├──────────────rename─────────────>  replica/
//!   replica.recovering/     from a replica        ┘
//! ```
//!
//! If the process is killed, the temporary name tells the next start what was in progress:
//!
//! | directories found | the next start |
//! |---|---|
//! | `replica` and any other | uses `replica` and deletes the other |
//! | `replica.restoring` | fails, because an empty replica might form a second cluster with other empty replicas |
//! | a complete `replica.recovering`, with the old directory moved aside | moves it into place |
//! | any other | creates an empty replica |
//!
//! # Invariants
//! * A directory is moved into place only by the process that built it. The exception is a recovery that was killed
//!   after moving the old directory aside, which the next start completes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::data_dir::{DataDirError, io_error};
use super::log::LogStore;
use super::state::database::Database;
use super::state::directory::{Folder, sync_folder, write_atomically};
use super::types::Identity;
use crate::failpoint;

/// The name of the replica's directory within the data directory.
pub(super) const REPLICA_DIR: &str = "replica";
/// The name to which a replica's old directory is moved when disaster recovery replaces it with a rebuilt one.
pub(super) const PRE_RECOVERY_DIR: &str = "replica.before-recover";

/// The source from which a replica's directory is built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DataSource {
    /// The directory is for a new, empty replica.
    Nothing,
    /// The directory is restored from a backup.
    Backup,
    /// The directory is recovered from the replica's existing data.
    Survivor,
}

impl DataSource {
    const ALL: [DataSource; 3] = [DataSource::Nothing, DataSource::Backup, DataSource::Survivor];

    /// Returns the temporary path, inside the data directory `root`, at which a replica's directory is built from this
    /// source.
    pub(super) fn path(self, root: &Path) -> PathBuf {
        root.join(match self {
            DataSource::Nothing => "replica.making",
            DataSource::Backup => "replica.restoring",
            DataSource::Survivor => "replica.recovering",
        })
    }
}

/// A replica's directory that is still being built. It is deleted on drop unless it has been moved into place.
#[derive(Debug)]
pub(super) struct UnfinishedDir {
    /// The data directory that contains the unfinished directory.
    root: PathBuf,
    path: PathBuf,
    identity: Identity,
}

impl UnfinishedDir {
    /// Starts building a replica directory under a temporary name, with an empty Raft log. The leftovers of any earlier
    /// attempt are deleted first.
    pub(super) fn begin(root: &Path, origin: DataSource, identity: Identity) -> Result<Self, DataDirError> {
        sync_ancestors(root).map_err(io_error("sync the parents of the data directory"))?;
        remove_unfinished(root).map_err(io_error("remove an unfinished data directory"))?;
        let folder = Self { root: root.to_owned(), path: origin.path(root), identity };
        fs::create_dir_all(folder.state().root()).map_err(io_error("create the state directory"))?;
        LogStore::create(&folder.log(), identity).map_err(io_error("create the Raft log"))?;
        failpoint::hit("identity.after_log");
        Ok(folder)
    }

    /// Returns the identity of the replica that will own the directory.
    pub(super) fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the directory of the Raft log.
    pub(super) fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Returns the path at which the state database belongs.
    pub(super) fn database(&self) -> PathBuf {
        self.state().database(1)
    }

    fn state(&self) -> Folder {
        Folder::new(self.path.join("state"))
    }

    /// Closes the database and writes the replica's identity, which completes the directory.
    pub(super) fn complete(&self, database: Database) -> Result<(), DataDirError> {
        database.set_identity(&self.identity).map_err(io_error("create the state database"))?;
        drop(database);
        self.state().switch(1).map_err(io_error("create the state database"))?;
        failpoint::hit("identity.after_state");
        let Identity { replica, store } = self.identity;
        let text = format!("remuda store 1\nreplica {replica}\nstore {store}\n");
        write_atomically(&self.path.join("store"), text.as_bytes()).map_err(io_error("write the store file"))?;
        failpoint::hit("identity.before_rename");
        Ok(())
    }

    /// Moves the completed directory to its final name.
    pub(super) fn move_into_place(&self) -> Result<(), DataDirError> {
        put_into_place(&self.root, &self.path).map_err(io_error("move the data directory into place"))?;
        // Log an absolute path, because the settings may give one that is relative to the working directory.
        let folder = self.root.canonicalize().unwrap_or_else(|_| self.root.clone());
        let folder = folder.display();
        let replica = self.identity.replica;
        let store = self.identity.store;
        tracing::info!(%folder, replica, %store, "created a data directory");
        Ok(())
    }

    /// Moves the existing replica directory aside, and this directory into its place.
    ///
    /// # Errors
    /// Returns any file system error. Either the old directory has been moved back, or the next start moves this one
    /// into place.
    pub(super) fn replace_existing(self) -> Result<(), DataDirError> {
        let replica_dir = self.root.join(REPLICA_DIR);
        let aside = self.root.join(PRE_RECOVERY_DIR);
        fs::rename(&replica_dir, &aside).map_err(io_error("set the data directory aside"))?;
        let moved = self.move_into_place();
        if moved.is_err() && self.path.exists() && fs::rename(&aside, &replica_dir).is_err() {
            // Neither directory is in place, so keep this one for the next start.
            std::mem::forget(self);
        }
        moved
    }
}

impl Drop for UnfinishedDir {
    fn drop(&mut self) {
        if self.path.exists()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove an unfinished data directory");
        }
    }
}

/// Syncs the ancestors of `root`. Otherwise a power failure could lose the new directory with everything acknowledged
/// so far, and the next start would create an empty one.
fn sync_ancestors(root: &Path) -> io::Result<()> {
    for folder in root.canonicalize()?.ancestors().skip(1) {
        match sync_folder(folder) {
            // A directory that this process cannot open was not created by it, so it is already durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            done => done?,
        }
    }
    Ok(())
}

/// Deletes the unfinished directories left by interrupted attempts.
pub(super) fn remove_unfinished(root: &Path) -> io::Result<()> {
    let mut leftovers = DataSource::ALL.iter().map(|origin| origin.path(root)).filter(|path| path.exists());
    leftovers.try_for_each(fs::remove_dir_all)
}

/// Moves a rebuilt replica directory into place if disaster recovery was killed halfway through swapping it with the
/// old one. Does nothing otherwise.
pub(super) fn finish_interrupted_recovery(root: &Path) -> io::Result<()> {
    let is_interrupted = !root.join(REPLICA_DIR).exists() && root.join(PRE_RECOVERY_DIR).exists();
    let new_dir = DataSource::Survivor.path(root);
    if is_interrupted && new_dir.join("store").exists() { put_into_place(root, &new_dir) } else { Ok(()) }
}

fn put_into_place(root: &Path, new_dir: &Path) -> io::Result<()> {
    fs::rename(new_dir, root.join(REPLICA_DIR))?;
    sync_folder(root)
}
