//! The state of a worker's directory before a job, which tells the job's results from other files.
//!
//! The project's files are known from the index of the last sync. Caches can hold millions of other files, so those are
//! not listed in advance, but recognized by a ctime before the job's start.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::ProjectLocation;
use super::files::{self, is_in_git_directory};
use super::index::{ContentHash, FileHashEntry, FileHashIndex, HashedFiles, SigningKey, changed_at};
use crate::{as_path, pattern};

/// The files that a job was given, and the time at which it started.
pub(super) struct Baseline<'a> {
    top: &'a Path,
    job_start: SystemTime,
    /// The time at which the last sync ended.
    synced: SystemTime,
    project_files: HashedFiles,
    /// The hashes of the project files that are no longer at their paths, computed on first use.
    missing_hashes: OnceCell<HashSet<ContentHash>>,
    /// The project's regular files with their modification times, computed on first use.
    files_by_time: OnceCell<BTreeSet<(SystemTime, Vec<u8>)>>,
}

impl<'a> Baseline<'a> {
    /// Loads the files of the lease's last sync. There are none if the lease has no project.
    pub(super) fn load(location: &'a ProjectLocation, job_start: SystemTime) -> Self {
        // The signature cannot be checked without the client's key, but a job controls its own results anyway.
        let mut index = FileHashIndex::load(&location.list, &SigningKey::default());
        index.files.retain(|_, entry| index.lease == location.lease && *entry != FileHashEntry::REMOVED);

        let synced = fs::metadata(&location.list).map_or(job_start, |saved| changed_at(&saved));
        Self {
            top: &location.folder,
            job_start,
            synced,
            project_files: index.files,
            missing_hashes: OnceCell::new(),
            files_by_time: OnceCell::new(),
        }
    }

    /// Returns the hash of the version of a file that the client sent, or `None` if it is not a project file.
    pub(super) fn sent_hash(&self, path: &Path) -> Option<ContentHash> {
        self.project_files.get(path.as_os_str().as_bytes()).map(|entry| entry.hash)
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

    /// Returns the time of a file's last change, or `None` if the job wrote it. `source` has the file's contents.
    pub(super) fn unchanged_since(&self, path: &Path, source: &Path, metadata: &Metadata) -> Option<SystemTime> {
        let changed = changed_at(metadata);
        // A sync can write a file and the index in the same tick of the clock. The client also compares the hash of a
        // project file, so it notices a change that the job made in that tick.
        let is_unchanged = match self.sent_hash(path) {
            Some(_) => changed <= self.synced,
            None => changed < self.job_start && !self.is_moved_project_file(source, metadata),
        };
        is_unchanged.then_some(changed)
    }

    /// Returns the modification time of a product that has not changed since the last sync, and so was built from earlier
    /// sources.
    pub(super) fn earlier_build_time(&self, metadata: &Metadata) -> Option<SystemTime> {
        metadata.modified().ok().filter(|_| changed_at(metadata) < self.synced)
    }

    /// Returns the oldest project file that was modified after `time`.
    pub(super) fn oldest_file_after(&self, time: SystemTime) -> Option<&[u8]> {
        let files = self.files_by_time.get_or_init(|| {
            let modified = |path: &Vec<u8>| {
                let metadata = self.top.join(as_path(path)).symlink_metadata().ok().filter(Metadata::is_file)?;
                Some((metadata.modified().ok()?, path.clone()))
            };
            self.project_files.keys().filter(|path| !is_in_git_directory(path)).filter_map(modified).collect()
        });
        files.range((time + Duration::from_nanos(1), Vec::new())..).next().map(|(_, path)| path.as_slice())
    }

    /// Returns the project files that match one of these patterns, and that the job has deleted or renamed.
    pub(super) fn deleted_files(&self, patterns: &[OsString]) -> BTreeSet<PathBuf> {
        let is_requested =
            |path: &&Path| patterns.iter().any(|pattern| pattern::matches_path_or_parent(Path::new(pattern), path));
        let paths = self.project_files.keys().filter(|path| !is_in_git_directory(path)).map(|path| as_path(path));
        paths.filter(is_requested).filter(|path| self.is_missing(path)).map(Path::to_owned).collect()
    }

    /// Returns `true` if a file has the contents of a project file that is missing. Renaming a directory does not
    /// change the ctimes of the files in it.
    fn is_moved_project_file(&self, source: &Path, metadata: &Metadata) -> bool {
        let missing_hashes = self.missing_hashes.get_or_init(|| {
            let missing = self.project_files.iter().filter(|(path, _)| self.is_missing(as_path(path)));
            missing.map(|(_, entry)| entry.hash).collect()
        });
        !missing_hashes.is_empty()
            && files::hash_file(source, metadata).is_ok_and(|hash| missing_hashes.contains(&hash))
    }

    fn is_missing(&self, path: &Path) -> bool {
        self.top.join(path).symlink_metadata().is_err()
    }
}
