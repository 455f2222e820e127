//! Merges fetched files into a local directory. [`decide`] holds the rules, and [`Merger`] carries them out.
//!
//! # Invariants
//!
//! * A local file is only discarded if the job had it as its input, or if the job has renewed an earlier result.
//! * If the job wrote a file and the local one stays different, the user is told.
//! * Afterwards, the directory looks as if the job had run there, and every edit since the upload had come later.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_daemon::io_errors::ignore_not_found;
use remuda_wire::agent::v1::ProjectFile;

use super::files::{self, ProjectTree, parent_of};
use super::index::{ContentHash, FileHashEntry, FileHashIndex, FileStatSnapshot, SigningKey, changed_at};
use crate::dates::Dates;
use crate::stage::link_or_copy;
use crate::{Report, as_path, error_message, shown};

/// The results to fetch from a worker, and the local directory that receives them.
#[derive(Debug, Clone)]
pub struct Destination {
    /// The local directory that corresponds to the job's working directory.
    pub top: PathBuf,
    /// The paths and patterns to fetch, relative to `top`.
    pub paths: Vec<PathBuf>,
    /// The time on this machine at which the command started. Local files modified since then are not replaced.
    pub since: SystemTime,
    /// The suffix of a fetched file's name if it must not overwrite the local file.
    pub suffix: String,
    /// Whether the job's project was sent from this directory.
    pub is_source: bool,
    /// Set if the directory holds the job's project. Otherwise, the fetch touches no file but the results.
    pub checkout: Option<Checkout>,
    /// Whether the lease's first sync may have left files of earlier jobs at `paths`. Those are refused.
    pub may_have_leftovers: bool,
    /// The file that lists what earlier fetches wrote into the directory.
    pub history: Option<PathBuf>,
    /// A new directory for the files that this fetch replaces or deletes. Without one, they are renamed in place.
    pub backups: Option<PathBuf>,
}

/// A local copy of a job's project.
#[derive(Debug, Clone, Copy)]
pub struct Checkout {
    /// The time of the lease's first upload, or the Unix epoch if that came from another checkout.
    pub uploaded: SystemTime,
    /// Lists the files that would be sent from a directory now.
    pub list_files: fn(&Path) -> io::Result<Vec<Vec<u8>>>,
}

/// The local changes of a fetch.
#[derive(Debug, Default)]
pub struct Fetched {
    /// The files that were created or replaced.
    pub written: Vec<PathBuf>,
    /// The files that were deleted, because the job has deleted them.
    pub deleted: Vec<PathBuf>,
}

/// The position of a file in the order of times after a fetch.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Position {
    /// A result, with its rank.
    Result(u32),
    /// A project file that the results may not reflect, with its previous modification time.
    Edit(SystemTime),
}

/// The known versions of one requested path. The hashes are `None` if there is no such version.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Versions {
    pub(super) job: ContentHash,
    pub(super) sent: Option<ContentHash>,
    pub(super) local: Option<ContentHash>,
    pub(super) last_fetched: Option<ContentHash>,
    /// Whether the job's file and the local one differ in their type or executable bit.
    pub(super) modes_differ: bool,
    /// Whether the job wrote its file, by the worker's clock alone.
    pub(super) job_touched: bool,
    /// Whether the local file was written since the job began, by this machine's clock alone.
    pub(super) user_touched: bool,
}

/// The action to take for a fetched file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Discard it, because it has no change by the job.
    Skip,
    /// Discard it, because the local file is the same.
    AlreadyPresent,
    /// Store it at its path.
    Write,
    /// Store it at its path with a warning, because the user has deleted the local file.
    Restore,
    /// Store it at its path, after saving the local file.
    Replace,
    /// Store it under another name, because both sides have changed the file.
    Conflict,
}

/// Decides what to do with a fetched file. The first row that matches applies.
pub(super) fn decide(file: &Versions, is_source: bool) -> Action {
    let was_sent_from_here = file.sent.is_some() && is_source;
    let has_sent_contents = file.sent == Some(file.job);
    let job_wrote = file.job_touched || !has_sent_contents;

    match file.local {
        _ if !job_wrote && was_sent_from_here => Action::Skip,
        None if was_sent_from_here => Action::Restore,
        None => Action::Write,
        // Nothing of the user's can be lost.
        local if local == Some(file.job) && !file.modes_differ => Action::AlreadyPresent,
        local if local == file.sent && !(file.modes_differ && file.user_touched) => Action::Write,
        // Only the user has changed the file.
        _ if was_sent_from_here && has_sent_contents && !file.modes_differ => Action::Skip,
        // The local file is the result of an earlier job.
        local if local == file.last_fetched && job_wrote && !file.user_touched => Action::Write,
        local if local == file.last_fetched => Action::Replace,
        // The local file is the user's. It wins if it is a source, or was written while the job ran.
        _ if was_sent_from_here || file.user_touched => Action::Conflict,
        _ => Action::Replace,
    }
}

/// The state of one fetch.
pub(super) struct Merger<'a> {
    destination: &'a Destination,
    pub(super) tree: ProjectTree,
    /// The hashes of the files that fetches have written into the directory.
    history: FileHashIndex,
    fetched: Fetched,
    dates: Dates<Position>,
    /// The paths that have the job's version.
    results: HashSet<Vec<u8>>,
    /// The project files that were written on the worker after the lease's first upload.
    changed_by_job: HashSet<Vec<u8>>,
    /// The paths to which each warning applies.
    warnings: BTreeMap<String, BTreeSet<PathBuf>>,
}

impl<'a> Merger<'a> {
    pub(super) fn new(destination: &'a Destination) -> Self {
        Self {
            destination,
            tree: ProjectTree::new(&destination.top),
            history: destination.history.as_deref().map(|file| FileHashIndex::load(file, None)).unwrap_or_default(),
            fetched: Fetched::default(),
            dates: Dates::default(),
            results: HashSet::new(),
            changed_by_job: HashSet::new(),
            warnings: BTreeMap::new(),
        }
    }

    pub(super) fn note_change_by_job(&mut self, path: Vec<u8>) {
        if self.changed_by_job.len() < super::FILES_MAX {
            self.changed_by_job.insert(path);
        }
    }

    /// Deletes the local copy of a project file that the job has deleted, unless it differs from the one that was sent.
    pub(super) fn delete(&mut self, file: &ProjectFile) -> io::Result<()> {
        let local = self.tree.metadata(&file.path)?.filter(|local| !local.is_dir());
        let Some(local) = local.filter(|_| self.destination.checkout.is_some()) else { return Ok(()) };

        let place = self.tree.path(&file.path);
        if !modes_differ(&local, file) && files::hash_file(&place, &local)?[..] == file.hash {
            self.back_up(file, "was deleted by the job")?;
            ignore_not_found(fs::remove_file(place))?;
            self.fetched.deleted.push(as_path(&file.path).to_owned());
        } else {
            self.warn(file, "was deleted by the job, but is kept because your version differs");
        }
        Ok(())
    }

    /// Merges one fetched file, whose contents have the hash `hash` and are at the temporary path `staged`.
    pub(super) fn merge(&mut self, file: &ProjectFile, hash: ContentHash, staged: &Path) -> io::Result<()> {
        let mut path = file.path.clone();
        let mut local = self.tree.metadata(&path)?;
        let is_emptied = || self.fetched.deleted.iter().any(|deleted| deleted.starts_with(as_path(&path)));
        if local.take_if(|local| local.is_dir() && is_emptied()).is_some() {
            // The job has replaced a directory by this file.
            fs::remove_dir(self.tree.path(&path))?;
            self.tree.forget_directories();
        }
        // A project file with the contents of an earlier result is the user's work once anything else has written it.
        let is_current = |entry: &&FileHashEntry| file.hash.is_empty() || local.iter().any(|it| entry.matches(it));
        let versions = Versions {
            job: hash,
            sent: file.hash[..].try_into().ok(),
            // An unreadable file differs from all other versions.
            local: local.as_ref().map(|local| files::hash_file(&self.tree.path(&path), local).unwrap_or_default()),
            last_fetched: self.history.files.get(&path).filter(is_current).map(|entry| entry.hash),
            modes_differ: local.as_ref().is_none_or(|local| modes_differ(local, file)),
            job_touched: file.unchanged_since.is_none(),
            user_touched: local.as_ref().is_some_and(|local| changed_at(local) > self.destination.since),
        };

        let action = decide(&versions, self.destination.is_source);
        match action {
            Action::Skip => return Ok(()),
            _ if local.as_ref().is_some_and(|local| !local.is_file() && !local.is_symlink()) => {
                return Err(io::Error::other("is a file on the worker, but not a regular file locally"));
            }
            Action::AlreadyPresent | Action::Write => {}
            Action::Restore => {
                self.warn(file, "was deleted locally during the job, and is back because the job wrote it")
            }
            Action::Replace => self.back_up(file, "was replaced")?,
            Action::Conflict => {
                path = unused_name(&mut self.tree, &path, &self.destination.suffix, Some(hash))?;
                let copy = shown(as_path(&path));
                let message =
                    format!("was modified locally during the job and was kept; the job's version is in {copy}");
                self.warn(file, &message);
            }
        }

        let new = staged.symlink_metadata()?;
        if action != Action::AlreadyPresent {
            if let Some(directory) = parent_of(&path) {
                self.tree.create_directory(directory, &|_| {
                    Err(io::Error::other("is a file or symlink locally, but a directory on the worker"))
                })?;
            }
            if let Some(local) = local.filter(|local| local.is_file() && new.is_file()) {
                // Others never gain access to a file. If the job created it, they have only the access that it gave.
                let merged = merge_permissions(local.mode(), file.mode);
                let mode = if file.hash.is_empty() { new.mode() & (merged | 0o700) } else { merged };
                fs::set_permissions(staged, Permissions::from_mode(mode))?;
                self.dates.replace(&local, new.len(), || true);
            }
            fs::rename(staged, self.tree.path(&path))?;
            self.fetched.written.push(as_path(&path).to_owned());
        }

        if new.is_file() {
            self.dates.add(Position::Result(file.rank), self.tree.path(&path));
        }
        if file.hash != hash || action != Action::AlreadyPresent {
            self.history.files.insert(path.clone(), FileHashEntry { hash, ..FileHashEntry::default() });
        }
        self.results.insert(path);
        Ok(())
    }

    fn warn(&mut self, file: &ProjectFile, message: &str) {
        self.warnings.entry(message.to_owned()).or_default().insert(as_path(&file.path).to_owned());
    }

    /// Saves a local file that is about to be replaced or deleted, and tells the user `what` has happened to it.
    fn back_up(&mut self, file: &ProjectFile, what: &str) -> io::Result<()> {
        let local = self.tree.path(&file.path);
        let place = match self.destination.backups.as_ref().filter(|it| save_copy(&local, it, &file.path).is_ok()) {
            Some(backups) => backups.clone(),
            None => {
                let copy =
                    unused_name(&mut self.tree, &file.path, &format!(".before{}", self.destination.suffix), None)?;
                fs::rename(local, self.tree.path(&copy)).map(|()| as_path(&copy).to_owned())?
            }
        };
        self.warn(file, &format!("{what}; your version is in {}", shown(&place)));
        Ok(())
    }

    /// Schedules new times for the oldest project file that the results may not reflect, and for all newer ones.
    fn date_edits(&mut self, checkout: Checkout) -> io::Result<()> {
        let mut files = Vec::new();
        for path in (checkout.list_files)(&self.destination.top)? {
            let is_candidate = !self.results.contains(&path) && !files::is_in_git_directory(&path);
            if let Some(found) = self.tree.metadata(&path)?.filter(|found| is_candidate && found.is_file()) {
                let is_edited = changed_at(&found) > checkout.uploaded || self.changed_by_job.contains(&path);
                files.push((found.modified()?, is_edited, path));
            }
        }

        let oldest_edit = files.iter().filter(|(_, is_edited, _)| *is_edited).map(|(time, ..)| *time).min();
        for (time, _, path) in files.into_iter().filter(|(time, ..)| oldest_edit.is_some_and(|oldest| *time >= oldest))
        {
            self.dates.add(Position::Edit(time), self.tree.path(&path));
        }
        Ok(())
    }

    /// Dates the files, saves the history and reports the warnings.
    pub(super) fn finish(mut self, report: &mut Report) -> Fetched {
        self.warnings.iter().for_each(|(message, paths)| report.warn_about_each(paths, message));
        let top = &self.destination.top;
        let current = std::env::current_dir().unwrap_or_default();
        for path in self.fetched.deleted.iter().map(|path| path.as_os_str().as_bytes()) {
            self.tree.remove_empty_directories(path, |path| top.join(as_path(path)) == current);
        }

        let checkout = self.destination.checkout.filter(|_| !self.results.is_empty());
        if let Err(error) = checkout.map_or(Ok(()), |checkout| self.date_edits(checkout)) {
            report.record_failure(top, format_args!("cannot date your edits after the results: {error}"));
        }
        match self.dates.apply() {
            Err(error) if checkout.is_some() => report.record_failure(top, error_message(&error)),
            // Some file systems cannot set times, and the results keep those of their arrival.
            _ => {}
        }

        if let Some(file) = &self.destination.history {
            self.history.files.retain(|path, entry| {
                let Ok(local) = top.join(as_path(path)).symlink_metadata() else { return false };
                // The entries that this fetch has added have no stamp yet.
                entry.stamp.get_or_insert_with(|| FileStatSnapshot::of(&local));
                true
            });
            // Without the history, the next fetch saves more files than it needs to.
            let _ = self.history.save(file, &SigningKey::default());
        }
        self.fetched
    }
}

/// Returns `true` if a local file and the job's differ in their type or executable bit.
fn modes_differ(local: &fs::Metadata, file: &ProjectFile) -> bool {
    files::portable_file_mode(local).is_none_or(|mode| (mode ^ file.mode) & !0o677 != 0)
}

/// Returns the permissions for the job's version of a local file. A sync sends only the executable bit, so the others
/// come from the local file, which may be private.
fn merge_permissions(local_mode: u32, fetched_mode: u32) -> u32 {
    match (local_mode & 0o100 != 0, fetched_mode & 0o100 != 0) {
        (false, true) => local_mode & 0o777 | (local_mode & 0o444) >> 2,
        (true, false) => local_mode & 0o666,
        _ => local_mode & 0o777,
    }
}

/// Appends `suffix` to a path, and a number if that name is taken. A file with the hash `reusable` may be overwritten.
fn unused_name(
    tree: &mut ProjectTree,
    path: &[u8],
    suffix: &str,
    reusable: Option<ContentHash>,
) -> io::Result<Vec<u8>> {
    let mut name = [path, suffix.as_bytes()].concat();
    let mut number = 1;
    while let Some(existing) = tree.metadata(&name)? {
        if files::hash_file(&tree.path(&name), &existing).is_ok_and(|hash| Some(hash) == reusable) {
            break;
        }
        number += 1;
        name = [path, format!("{suffix}.{number}").as_bytes()].concat();
    }
    Ok(name)
}

/// Links or copies the file or symlink `from` to `path` in the private directory `backups`.
fn save_copy(from: &Path, backups: &Path, path: &[u8]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(backups)?;
    if let Some(parent) = parent_of(path) {
        ProjectTree::new(backups).create_directory(parent, &|_| Err(io::ErrorKind::NotADirectory.into()))?;
    }

    let to = backups.join(as_path(path));
    match fs::read_link(from) {
        Ok(target) => std::os::unix::fs::symlink(target, to),
        Err(_) => link_or_copy(from, &to),
    }
}
