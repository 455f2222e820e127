//! Chooses the modification times of fetched files, so that the local `make` rebuilds what it has to.
//!
//! | The fetched file | Its time |
//! |---|---|
//! | Was built before the upload, and is older than some project files on the worker | Just before those files |
//! | Any other | That of the upload, between the job's sources and later edits |
//!
//! A file whose contents the fetch changes must also be newer than what was built locally in the meantime. Such a fetch
//! gets the current time instead of that of the upload, unless that would hide an edit. A warning names
//! each changed file that keeps an earlier time.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use remuda_wire::agent::v1::ProjectFile;

use super::files::is_in_git_directory;
use super::index::changed_at;
use super::merge::Destination;
use crate::{Report, as_path, is_below};

/// The range of times that the files of one fetch share. Each rank adds a nanosecond.
const RANK_RANGE: Duration = Duration::from_millis(1);

/// The times of one fetch.
pub(super) struct ResultTimes<'a> {
    top: &'a Path,
    destination: &'a Destination,
    /// The ranks of the files that have got the time of the upload.
    ranks: BTreeMap<PathBuf, u32>,
    /// The local files whose contents the fetch has changed.
    changed: BTreeSet<PathBuf>,
    /// The project's present files, and the time of the oldest. Most fetches need neither.
    project: OnceCell<Vec<PathBuf>>,
    oldest_project_time: OnceCell<Option<SystemTime>>,
}

impl<'a> ResultTimes<'a> {
    pub(super) fn new(top: &'a Path, destination: &'a Destination) -> Self {
        Self {
            top,
            destination,
            ranks: BTreeMap::new(),
            changed: BTreeSet::new(),
            project: OnceCell::new(),
            oldest_project_time: OnceCell::new(),
        }
    }

    /// Dates the file at `place`, which is or becomes the local version of `file` at the relative path `path`.
    pub(super) fn set(&mut self, place: &Path, path: &[u8], file: &ProjectFile) {
        let Some(sent_at) = self.destination.sent_at.filter(|_| !place.is_symlink()) else { return };
        if file.older_than.is_empty() || !is_below(&file.older_than) {
            self.ranks.insert(as_path(path).to_owned(), file.rank);
            return set_time(place, sent_at, file.rank);
        }

        // If that project file has been edited or deleted since the upload, any other may be newer than the leftover.
        let as_sent = self.modified(as_path(&file.older_than)).filter(|time| *time <= sent_at);
        let time = as_sent.or_else(|| self.oldest_project_time()).unwrap_or(sent_at);
        set_time(place, time.min(sent_at) - RANK_RANGE, file.rank);
    }

    /// Records that the fetch has changed the contents of a local file.
    pub(super) fn add_changed(&mut self, path: &[u8]) {
        self.changed.insert(as_path(path).to_owned());
    }

    /// Moves the fetched files to the present if one has changed. Warns about the changed files that
    /// cannot be moved, because that would hide an edit.
    pub(super) fn finish(&self, report: &mut Report) {
        let Some(sent_at) = self.destination.sent_at else { return };
        // Use the file system's clock, which lags behind the system's, so that the next edit is not older.
        let written_at = |path: &PathBuf| fs::metadata(self.top.join(path)).ok().map(|found| changed_at(&found));
        let Some(now) = self.changed.iter().filter_map(written_at).max() else { return };

        let mut backdated = self.changed.clone();
        backdated.retain(|path| !self.top.join(path).is_symlink());
        if !self.has_edits_since(sent_at) {
            for (path, rank) in &self.ranks {
                set_time(&self.top.join(path), sent_at.max(now - RANK_RANGE), *rank);
                backdated.remove(path);
            }
        }

        let message = "is dated before your later edits; touch it if you have built anything from its old contents";
        report.warn_about_each(&backdated, message);
    }

    /// Returns `true` if a project file other than the fetched ones was created or modified after `time`.
    fn has_edits_since(&self, time: SystemTime) -> bool {
        let mut others = self.project().iter().filter(|path| !self.ranks.contains_key(*path));
        others.any(|path| self.modified(path) > Some(time + RANK_RANGE))
    }

    fn project(&self) -> &[PathBuf] {
        self.project.get_or_init(|| {
            let paths = self.destination.list_project.map(|list| list(self.top)).unwrap_or_default();
            paths.iter().filter(|path| !is_in_git_directory(path)).map(|path| as_path(path).to_owned()).collect()
        })
    }

    fn oldest_project_time(&self) -> Option<SystemTime> {
        *self.oldest_project_time.get_or_init(|| self.project().iter().filter_map(|path| self.modified(path)).min())
    }

    fn modified(&self, path: &Path) -> Option<SystemTime> {
        self.top.join(path).symlink_metadata().ok().filter(fs::Metadata::is_file)?.modified().ok()
    }
}

fn set_time(path: &Path, start: SystemTime, rank: u32) {
    let time = start + Duration::from_nanos(rank.into()).min(RANK_RANGE - Duration::from_nanos(1));
    // Some file systems cannot set times, which is no reason to lose the result.
    let _ = File::open(path).and_then(|opened| opened.set_modified(time));
}
