//! The state of a worker's directory before a job, which tells the job's results from other files.
//!
//! The project's files are known from the index of the last sync. Caches can hold millions of other files, so those are
//! not listed in advance, but recognized by a ctime before the job's start.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_wire::agent::v1::ProjectFile;
use remuda_wire::agent::v1::project_part::Part;

use super::ProjectLocation;
use super::files::{self, ProjectTree, is_in_git_directory};
use super::index::{ContentHash, FileHashIndex, changed_at};
use crate::os::file_type;
use crate::{as_path, pattern};

/// The files that a job was given, and the time at which it started.
pub(super) struct Baseline<'a> {
    top: &'a Path,
    job_start: SystemTime,
    /// The time at which the last sync ended.
    synced: SystemTime,
    index: FileHashIndex,
}

impl<'a> Baseline<'a> {
    /// Loads the files of the lease's last sync. There are none if the lease has no project.
    pub(super) fn load(location: &'a ProjectLocation, job_start: SystemTime) -> Self {
        // The signature cannot be checked without the client's key, but a job controls its own results anyway.
        let mut index = FileHashIndex::load(&location.list, None);
        index.files.retain(|path, _| index.lease == location.lease && !is_in_git_directory(path));

        let synced = fs::metadata(&location.list).map_or(job_start, |saved| changed_at(&saved));
        Self { top: &location.folder, job_start, synced, index }
    }

    /// Returns the hash of the version of a file that the client sent, or `None` if it is not a project file.
    pub(super) fn sent_hash(&self, path: &Path) -> Option<ContentHash> {
        self.index.files.get(path.as_os_str().as_bytes()).map(|entry| entry.hash)
    }

    /// Returns `true` if the file or symlink at `source` has the contents that the client sent for `path`.
    pub(super) fn is_as_sent(&self, path: &Path, source: &Path, metadata: &Metadata) -> bool {
        self.sent_hash(path).is_some_and(|sent| files::hash_file(source, metadata).is_ok_and(|hash| hash == sent))
    }

    /// Returns `true` if a path is a symlink that the client sent, and still has the same target.
    pub(super) fn is_sent_link(&self, path: &Path) -> bool {
        let link = self.top.join(path);
        link.symlink_metadata().is_ok_and(|found| found.is_symlink() && self.is_as_sent(path, &link, &found))
    }

    /// Resolves the symlinks in a path. Returns `None` if it leads out of the working directory.
    pub(super) fn resolve(&self, path: &Path) -> Option<PathBuf> {
        let target = fs::canonicalize(self.top.join(path)).ok()?;
        Some(target.strip_prefix(fs::canonicalize(self.top).ok()?).ok()?.to_owned())
    }

    /// Returns the time of a file's last change, or `None` if the job wrote it.
    pub(super) fn unchanged_since(&self, path: &Path, metadata: &Metadata) -> Option<SystemTime> {
        let changed = changed_at(metadata);
        // A sync can write a file and the index in the same tick of the clock. The client also compares the hash of a
        // project file, so it notices a change that the job made in that tick.
        let is_unchanged = match self.sent_hash(path) {
            Some(_) => changed <= self.synced,
            // A link may lead to a file of the host, which no job has left.
            None => changed < self.job_start && (metadata.is_symlink() || self.resolve(path).is_some()),
        };
        is_unchanged.then_some(changed)
    }

    /// Returns the messages that name the project files that the job has deleted, if they match one of the `patterns`,
    /// and all others that have changed since the lease's first sync.
    pub(super) fn changes(&self, patterns: &[OsString]) -> Vec<Part> {
        let mut tree = ProjectTree::new(self.top);
        let mut changes = Vec::new();
        for (path, sent) in &self.index.files {
            let is_unchanged = sent.refresh(&mut tree, path, self.synced).is_some_and(|(found, current)| {
                let is_written = found.is_file() && found.modified().ok() > self.index.first_sync;
                current.hash == sent.hash && file_type(found.mode()) == file_type(sent.mode) && !is_written
            });
            if is_unchanged {
                continue;
            }

            // A file that merely cannot be inspected is not deleted.
            let is_deleted = match tree.path(path).symlink_metadata() {
                Ok(found) => found.is_dir(),
                Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
            };
            let is_requested = |pattern| pattern::matches_path_or_parent(Path::new(pattern), as_path(path));
            changes.push(if is_deleted && patterns.iter().any(is_requested) {
                Part::Deleted(ProjectFile {
                    path: path.clone(),
                    hash: sent.hash.to_vec(),
                    mode: sent.mode,
                    ..ProjectFile::default()
                })
            } else {
                Part::Modified(path.clone())
            });
        }
        changes
    }
}
