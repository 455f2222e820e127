//! A replica's folder while it is being made: beside its place, and then moved there whole.
//!
//! ```text
//!   replica.making/         an empty replica      ┐  log/ · state/ · and last the file `store`
//!   replica.restoring/      from a backup         ├──────────────rename─────────────>  replica/
//!   replica.recovering/     from a replica        ┘
//! ```
//!
//! The name says what a killed maker was about:
//!
//! | left | the next start |
//! |---|---|
//! | `replica` and any other | goes on with `replica`, and removes the other |
//! | `replica.restoring` | refuses: an empty replica in its place might form another cluster with others that are empty |
//! | `replica.recovering`, complete, and the old folder set aside | puts it into its place |
//! | any other | makes an empty replica |
//!
//! Invariants
//! * Only its maker puts a folder into its place. The exception is a recovery that was killed after it had set the old folder
//!   aside: the next start ends it.
//!
//! Never here: what the state holds.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::data_dir::{DataDirError, io_error};
use super::log::LogStore;
use super::state::database::Database;
use super::state::folder::{Folder, sync_folder, write_atomically};
use super::types::Identity;
use crate::failpoint;

/// The folder's place in the data folder.
pub(super) const REPLICA_DIR: &str = "replica";
/// Where a recovery leaves the folder that it went on from.
pub(super) const BEFORE_RECOVER: &str = "replica.before-recover";

/// What a folder is made from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It is that of an empty replica.
    Nothing,
    /// A backup.
    Backup,
    /// What a replica has, whose folder has the place.
    Survivor,
}

impl Origin {
    const ALL: [Origin; 3] = [Origin::Nothing, Origin::Backup, Origin::Survivor];

    /// Where such a folder is made.
    pub(super) fn path(self, root: &Path) -> PathBuf {
        root.join(match self {
            Origin::Nothing => "replica.making",
            Origin::Backup => "replica.restoring",
            Origin::Survivor => "replica.recovering",
        })
    }
}

/// A replica's folder that is not in its place yet. It is removed unless it gets there.
#[derive(Debug)]
pub(super) struct UnfinishedFolder {
    /// The data folder.
    root: PathBuf,
    path: PathBuf,
    identity: Identity,
}

impl UnfinishedFolder {
    /// Begins a folder, with an empty log. What an earlier try has left is removed.
    pub(super) fn begin(root: &Path, origin: Origin, identity: Identity) -> Result<Self, DataDirError> {
        sync_names(root).map_err(io_error("sync the folders around the data folder"))?;
        remove_unfinished(root).map_err(io_error("remove an unfinished data folder"))?;
        let folder = Self { root: root.to_owned(), path: origin.path(root), identity };
        fs::create_dir_all(folder.state().root()).map_err(io_error("make the state folder"))?;
        LogStore::create(&folder.log(), identity).map_err(io_error("make the log"))?;
        failpoint::hit("identity.after_log");
        Ok(folder)
    }

    /// Whose folder it will be.
    pub(super) fn identity(&self) -> Identity {
        self.identity
    }

    /// Where the log is.
    pub(super) fn log(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Where the state's database belongs.
    pub(super) fn database(&self) -> PathBuf {
        self.state().database(1)
    }

    fn state(&self) -> Folder {
        Folder::new(self.path.join("state"))
    }

    /// Closes the database, and writes what says whose folder this is.
    pub(super) fn complete(&self, database: Database) -> Result<(), DataDirError> {
        database.set_identity(&self.identity).map_err(io_error("make the state"))?;
        drop(database);
        self.state().switch(1).map_err(io_error("make the state"))?;
        failpoint::hit("identity.after_state");
        let Identity { replica, store } = self.identity;
        let text = format!("remuda store 1\nreplica {replica}\nstore {store}\n");
        write_atomically(&self.path.join("store"), text.as_bytes()).map_err(io_error("write the store file"))?;
        failpoint::hit("identity.before_rename");
        Ok(())
    }

    /// Moves the folder, which is complete, to its place.
    pub(super) fn move_into_place(&self) -> Result<(), DataDirError> {
        put_into_place(&self.root, &self.path).map_err(io_error("move the data folder into place"))?;
        // The settings may name it relative to where the process was started.
        let folder = self.root.canonicalize().unwrap_or_else(|_| self.root.clone());
        let (folder, replica, store) = (folder.display(), self.identity.replica, self.identity.store);
        tracing::info!(%folder, replica, %store, "created a data folder");
        Ok(())
    }

    /// The same where another folder has the place, which is set aside.
    ///
    /// # Errors
    /// Any of the file system. The old folder is in its place again then, or the next start puts this one there.
    pub(super) fn take_place(self) -> Result<(), DataDirError> {
        let (place, aside) = (self.root.join(REPLICA_DIR), self.root.join(BEFORE_RECOVER));
        fs::rename(&place, &aside).map_err(io_error("set the data folder aside"))?;
        let moved = self.move_into_place();
        if moved.is_err() && self.path.exists() && fs::rename(&aside, &place).is_err() {
            // Neither has the place. It must not be removed.
            std::mem::forget(self);
        }
        moved
    }
}

impl Drop for UnfinishedFolder {
    fn drop(&mut self) {
        if self.path.exists()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove an unfinished data folder");
        }
    }
}

/// Syncs the folders above `root`. Otherwise a power cut could remove the new folder with everything acknowledged by
/// then, and the next start would create an empty one.
fn sync_names(root: &Path) -> io::Result<()> {
    for folder in root.canonicalize()?.ancestors().skip(1) {
        match sync_folder(folder) {
            // A folder that this process may not open existed before, so its name is durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            done => done?,
        }
    }
    Ok(())
}

/// Removes what killed makers have left.
pub(super) fn remove_unfinished(root: &Path) -> io::Result<()> {
    let mut left = Origin::ALL.iter().map(|origin| origin.path(root)).filter(|path| path.exists());
    left.try_for_each(fs::remove_dir_all)
}

/// Ends a recovery that was killed after it had set the old folder aside, and before the new one was in its place.
pub(super) fn end_recovery(root: &Path) -> io::Result<()> {
    let (between, made) =
        (!root.join(REPLICA_DIR).exists() && root.join(BEFORE_RECOVER).exists(), Origin::Survivor.path(root));
    if between && made.join("store").exists() { put_into_place(root, &made) } else { Ok(()) }
}

fn put_into_place(root: &Path, made: &Path) -> io::Result<()> {
    fs::rename(made, root.join(REPLICA_DIR))?;
    sync_folder(root)
}
