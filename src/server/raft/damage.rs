//! Stops a replica whose data is damaged or differs from the cluster's, before the replica serves or copies it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use rocksdb::DB;

use super::log::replace_lost_write_ahead_log;
use super::node::Node;
use super::state::directory::CURRENT_FILE;
use super::view::StopReason;
use crate::raft_runtime::run_blocking;

const REPLACEMENT_ADVICE: &str = "To replace this replica, move the directory `replica` out of `data_dir` and restart \
    it while a majority of the replicas is running. Otherwise, use `remuda recover` or restore a backup";

/// A file without which a replica cannot start again.
pub(crate) struct RequiredFile {
    path: PathBuf,
    /// The file's inode number, if the replica keeps the file open.
    inode: Option<u64>,
}

impl RequiredFile {
    fn is_gone(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(found) => self.inode.is_some_and(|inode| inode != found.ino()),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

impl Node {
    /// Lists the files to pass to [`Self::check_files`].
    pub(crate) fn required_files(&self) -> Vec<RequiredFile> {
        let log = self.inner.folder.log();
        let open = [log.join("seal"), log.join("journal")].map(|path| (path, true));
        let closed =
            [self.inner.folder.identity_file(), self.inner.folder.state().join(CURRENT_FILE)].map(|path| (path, false));
        let existing = open.into_iter().chain(closed).filter_map(|(path, is_open)| {
            let inode = fs::metadata(&path).ok()?.ino();
            Some(RequiredFile { path, inode: is_open.then_some(inode) })
        });
        existing.collect()
    }

    /// Stops this replica if it has lost one of `files` or a file of its databases. Writes to a deleted file still
    /// succeed, so the replica would acknowledge entries that it loses when it exits. This blocks on a stalled disk.
    pub(crate) fn check_files(&self, files: &[RequiredFile]) {
        let Some(log) = self.log().database() else { return };
        // This handle keeps the database's files in place, even if a snapshot replaces it meanwhile.
        let state = self.shared().database();

        let gone = files.iter().find(|file| file.is_gone()).map(|file| file.path.clone());
        match gone.or_else(|| find_lost_file(&log)).or_else(|| find_lost_file(state.db())) {
            Some(path) => {
                self.stop_as_damaged(&format!("{} was deleted or replaced while the replica ran", path.display()))
            }
            None => replace_lost_write_ahead_log(&log),
        }
    }

    /// Reserves disk space for the next start again, if this one has used it.
    pub(crate) fn reserve_disk_space(&self) {
        super::log::spare::reserve_disk_space(&self.inner.folder.log());
    }

    /// Stops this replica because its cluster has been replaced, and stores the reason to keep it from starting again.
    pub(super) fn stop_as_replaced(&self, reason: &str) {
        let error = run_blocking(|| self.inner.folder.mark_as_replaced(reason));
        self.stop(StopReason::Fatal(error.to_string()));
    }

    /// Stops this replica because one of its files is damaged. The next start verifies the files again.
    pub(super) fn stop_as_damaged(&self, damage: &str) {
        if !self.is_stopping() {
            tracing::error!(damage, "stopping this replica so that the damage cannot spread");
            self.stop(StopReason::Fatal(format!("{damage}. {REPLACEMENT_ADVICE}")));
        }
    }

    /// Stops this replica because its history or state differs from the cluster's. Its files look intact, so the reason
    /// is stored to keep it from starting again.
    pub(crate) fn stop_as_diverged(&self, reason: &str) {
        run_blocking(|| self.inner.folder.mark_as_diverged(reason));
        self.stop(StopReason::Diverged(format!("{reason}. {REPLACEMENT_ADVICE}")));
    }
}

/// Returns a file that `db` needs but that does not exist.
fn find_lost_file(db: &DB) -> Option<PathBuf> {
    let missing = files_in_use(db).into_iter().find(|path| matches!(path.try_exists(), Ok(false)))?;
    // RocksDB may just have deleted the file itself. It stops listing a file before that, and never reuses its number.
    files_in_use(db).contains(&missing).then_some(missing)
}

/// Lists the tables of `db`, its manifest, and the file that names the manifest.
fn files_in_use(db: &DB) -> Vec<PathBuf> {
    let pointer = db.path().join("CURRENT");
    let manifest = fs::read_to_string(&pointer).ok();
    let tables = db.live_files().unwrap_or_default().into_iter().map(|table| table.name);

    let named = manifest.into_iter().chain(tables).map(|name| db.path().join(name.trim_matches(['/', '\n'])));
    std::iter::once(pointer).chain(named).collect()
}
