//! Damages, reverts and replaces the data directories of simulated replicas, and checks their backups.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rand::seq::IndexedRandom as _;

use super::cluster::{Cluster, WAIT_TIMEOUT};
use super::{HostId, ms};
use crate::raft::new_cluster::examine;
use crate::raft::state::archive::{self, Archive};

/// A kind of file, as a part of its directory's path and a part of its name.
pub(super) type FileKind = (&'static str, &'static str);

pub(super) const STATE_TABLE: FileKind = ("state/db-", ".sst");
pub(super) const FILE_KINDS: &[FileKind] = &[
    STATE_TABLE,
    ("state/db-", "MANIFEST-"),
    ("state/db-", "OPTIONS-"),
    ("state/snap-", ".sst"),
    ("state/snap-", "MANIFEST-"),
    ("state/snap-", "MANIFEST.json"),
    ("log/rows", ".sst"),
    ("log/rows", ".log"),
    ("log/rows", "MANIFEST-"),
    ("log", "journal"),
    ("log", "seal"),
    ("", "CURRENT"),
    ("", "store"),
];

impl Cluster {
    /// Returns the files of one kind that the replica on `host` has, except for empty ones.
    pub(super) fn files(&self, host: HostId, (directory, name): FileKind) -> Vec<PathBuf> {
        let root = self.data_dir(host).join("replica");
        let mut files = list_files(&root);
        files.retain(|path| {
            path.strip_prefix(&root).unwrap().to_str().unwrap().starts_with(directory)
                && path.file_name().unwrap().to_str().unwrap().contains(name)
                && file_length(path) > 0
        });
        files.sort();
        files
    }

    /// Flips a bit in a random file on `host`. Each kind of file is equally likely.
    pub(super) fn flip_random_bit(&mut self, host: HostId) {
        let kinds = FILE_KINDS.iter().map(|kind| self.files(host, *kind));
        let kinds: Vec<_> = kinds.filter(|files| !files.is_empty()).collect();
        let path = kinds.choose(&mut rand::rng()).unwrap().choose(&mut rand::rng()).unwrap();
        self.flip_bit(host, path, rand::random_range(0..file_length(path)));
    }

    /// Flips a bit of the byte at `offset`, in place, so that all hard links to the file are damaged.
    pub(super) fn flip_bit(&mut self, host: HostId, path: &Path, offset: u64) {
        tracing::info!(host, file = ?path.strip_prefix(self.data_dir(host)).unwrap(), offset, "FLIP");
        self.may_stop.insert(host);

        let file = fs::File::options().read(true).write(true).open(path).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ (1 << rand::random_range(0..8))], offset).unwrap();
        file.sync_all().unwrap();
    }

    /// Restarts the replica on `host`, and copies its data directory for [`Cluster::revert_disk`] while it is down.
    pub(super) fn copy_disk(&mut self, host: HostId) {
        self.kill(host);
        copy_directory(&self.data_dir(host), &self.scratch_dir(host, "copy"));
        self.start_replica(host);
        self.converge(WAIT_TIMEOUT);
    }

    /// Puts the copy of a stopped replica's data directory back, as when a virtual machine is reverted.
    pub(super) fn revert_disk(&mut self, host: HostId) {
        tracing::info!(host, "REVERT");
        fs::remove_dir_all(self.data_dir(host)).unwrap();
        fs::rename(self.scratch_dir(host, "copy"), self.data_dir(host)).unwrap();
        self.volume(host).sync_everything();
        self.may_discard.insert(host);
    }

    /// Replaces a stopped replica with an empty one, as its error tells the operator to.
    pub(super) fn replace_replica(&mut self, host: HostId) {
        tracing::info!(host, "REPLACE");
        fs::remove_dir_all(self.data_dir(host).join("replica")).unwrap();
        self.volume(host).sync_everything();
        // Its damage may already have made it set data aside.
        self.may_discard.insert(host);
        self.may_stop.remove(&host);
        self.start_replica(host);

        // The leader would add the replica by itself, but only after ten seconds.
        self.run_for(ms(1_500));
        self.add_replica(host);
    }

    /// Saves a backup on `host`. That may fail on a damaged replica, but a backup that is saved must be restorable and
    /// must include all that the replica had applied.
    pub(super) fn check_backup(&mut self, host: HostId) {
        let unpacked = self.scratch_dir(host, "backup");
        let may_fail = self.may_stop.contains(&host);

        let task = self.spawn(host, |replica| async move {
            let applied = replica.node.applied().borrow().revision.0;
            let mut backup = Vec::new();
            let saved = replica.node.take_snapshot().await.and_then(|snapshot| archive::write(&snapshot, &mut backup));
            if let Err(error) = saved {
                return assert!(may_fail, "a healthy replica cannot save a backup: {error}");
            }

            fs::create_dir(&unpacked).unwrap();
            let summary = Archive::open(backup.as_slice()).and_then(|archive| examine(archive, &unpacked));
            let revision = summary.expect("a saved backup can be restored").revision;
            assert!(revision >= applied, "the backup ends at revision {revision} instead of {applied}");
            fs::remove_dir_all(&unpacked).unwrap();
        });
        self.run_until("the backup ends", WAIT_TIMEOUT, |_| task.is_finished());
    }
}

/// Returns the length of a file, or 0 if it has been deleted.
pub(super) fn file_length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

fn list_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

pub(in crate::raft) fn copy_directory(from: &Path, to: &Path) {
    for file in list_files(from) {
        let copy = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(file, copy).unwrap();
    }
}
