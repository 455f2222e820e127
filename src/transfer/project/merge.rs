//! Merges fetched files into a local directory. [`decide`] holds the rules, and [`Merger`] carries them out.
//!
//! # Invariants
//!
//! * A local file is only discarded if the job had it as its input, or if the job has renewed an earlier result.
//! * If the job wrote a file and the local one stays different, the user is told.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_wire::agent::v1::ProjectFile;

use super::fetch::Wanted;
use super::files::{self, ProjectTree, parent_of};
use super::index::{ContentHash, FileHashEntry, FileHashIndex, FileStatSnapshot, SigningKey, changed_at};
use super::order::UNRANKED;
use super::result_times::ResultTimes;
use crate::{Report, as_path, shown};

/// The hash in the fetch history of a file that only got a new time. The next sync must not take that for a `touch`, but
/// the contents are still the user's.
const ONLY_DATED: ContentHash = [0xff; 16];

/// How a local directory is related to the job whose results it receives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DestinationKind {
    /// The job's project was sent from this directory.
    Source,
    /// The job's files came from elsewhere, such as another clone.
    #[default]
    Related,
    /// The directory may belong to another project. It is treated like [`Self::Related`].
    Unverified,
}

/// The relation between a job and the directory that receives its results.
#[derive(Debug, Clone, Default)]
pub struct Destination {
    /// How the directory is related to the job.
    pub kind: DestinationKind,
    /// The file that lists what earlier fetches wrote into the directory.
    pub history: Option<PathBuf>,
    /// The directory that keeps the last replaced file of each path. Without one, they are renamed in place.
    pub backups: Option<PathBuf>,
    /// Whether the job's command failed, in which case only the files that it wrote are fetched.
    pub has_failed: bool,
    /// The local time at which the job's sources were read, which becomes the modification time of its results.
    pub sent_at: Option<SystemTime>,
    /// Lists the files that would be sent from the directory now.
    pub list_project: Option<ListProject>,
}

type ListProject = fn(&Path) -> Vec<Vec<u8>>;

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
    /// Store it at its path, after saving the user's file.
    ReplaceUsersFile,
    /// Store it at its path, after saving the result of another job.
    ReplaceResult,
    /// Store it under another name, because both sides have changed the file.
    Conflict,
}

/// Decides what to do with a fetched file. The first row that matches applies.
pub(super) fn decide(file: &Versions, destination: &Destination) -> Action {
    let was_sent_from_here = file.sent.is_some() && destination.kind == DestinationKind::Source;
    let has_sent_contents = file.sent == Some(file.job);
    let job_wrote = file.job_touched || (file.sent.is_some() && !has_sent_contents);

    match file.local {
        _ if !job_wrote && (was_sent_from_here || destination.has_failed) => Action::Skip,
        None if was_sent_from_here => Action::Restore,
        None => Action::Write,
        // Nothing of the user's can be lost.
        local if local == Some(file.job) && !file.modes_differ => Action::AlreadyPresent,
        local if local == file.sent && !(file.modes_differ && file.user_touched) => Action::Write,
        // Only the user has changed the file.
        _ if was_sent_from_here && has_sent_contents && !file.modes_differ => Action::Skip,
        // The local file is the result of an earlier job.
        local if local == file.last_fetched && job_wrote && !file.user_touched => Action::Write,
        local if local == file.last_fetched => Action::ReplaceResult,
        // The local file is the user's. It wins if it is a source, or was written while the job ran.
        _ if was_sent_from_here || file.user_touched => Action::Conflict,
        _ => Action::ReplaceUsersFile,
    }
}

/// The state of one fetch.
pub(super) struct Merger<'a> {
    wanted: &'a Wanted,
    destination: &'a Destination,
    /// The hashes of the files that fetches have written into the directory.
    history: FileHashIndex,
    written: Vec<PathBuf>,
    times: ResultTimes<'a>,
    /// The paths to which each warning applies.
    warnings: BTreeMap<String, BTreeSet<PathBuf>>,
}

impl<'a> Merger<'a> {
    pub(super) fn new(wanted: &'a Wanted, destination: &'a Destination) -> Self {
        let history = destination.history.as_deref().map(|file| FileHashIndex::load(file, &SigningKey::default()));
        Self {
            wanted,
            destination,
            history: history.unwrap_or_default(),
            written: Vec::new(),
            times: ResultTimes::new(&wanted.top, destination),
            warnings: BTreeMap::new(),
        }
    }

    /// Merges one fetched file, whose contents have the hash `hash` and are at the temporary path `staged`.
    pub(super) fn merge(
        &mut self,
        tree: &mut ProjectTree,
        file: &ProjectFile,
        hash: ContentHash,
        staged: &Path,
    ) -> io::Result<()> {
        let mut path = file.path.clone();
        let local = tree.metadata(&path)?;
        let local_mode = local.as_ref().and_then(files::portable_file_mode);
        // A project file with the contents of an earlier result is the user's work once anything else has written it.
        let is_current = |entry: &&FileHashEntry| file.hash.is_empty() || local.iter().any(|it| entry.matches(it));
        let versions = Versions {
            job: hash,
            sent: file.hash[..].try_into().ok(),
            // An unreadable file differs from all other versions.
            local: local.as_ref().map(|local| files::hash_file(&tree.path(&path), local).unwrap_or_default()),
            last_fetched: self.history.files.get(&path).filter(is_current).map(|entry| entry.hash),
            modes_differ: local_mode.is_none_or(|mode| (mode ^ file.mode) & !0o677 != 0),
            job_touched: file.unchanged_since.is_none(),
            user_touched: local.as_ref().is_some_and(|local| changed_at(local) > self.wanted.since),
        };

        match decide(&versions, self.destination) {
            Action::Skip if versions.sent.is_some() => return Ok(()),
            Action::Skip => {
                self.warn(file, "was not fetched, because the command failed");
                return Ok(());
            }
            _ if local.as_ref().is_some_and(|local| !local.is_file() && !local.is_symlink()) => {
                return Err(io::Error::other("is a file on the worker, but not a regular file locally"));
            }
            Action::AlreadyPresent => {
                let is_dated = versions.job_touched && !versions.user_touched && file.rank != UNRANKED;
                if is_dated {
                    self.times.set(&tree.path(&path), &path, file);
                }
                let result = if file.hash == hash { is_dated.then_some(ONLY_DATED) } else { Some(hash) };
                self.history.files.extend(result.map(|hash| (path, FileHashEntry { hash, stamp: None })));
                return Ok(());
            }
            Action::Write => {}
            Action::Restore => {
                self.warn(file, "was deleted locally during the job, and is back because the job wrote it")
            }
            Action::ReplaceUsersFile => self.back_up(tree, file, "", "your version")?,
            // Results have their own directory, so that they never displace a file of the user's.
            Action::ReplaceResult => self.back_up(tree, file, "fetched", "the result of an earlier fetch")?,
            Action::Conflict => path = unused_name(tree, &path, &self.wanted.suffix, Some(hash))?,
        }

        if let Some(directory) = parent_of(&path) {
            tree.create_directory(directory, &|_| {
                Err(io::Error::other("is a file or symlink locally, but a directory on the worker"))
            })?;
        }
        self.times.set(staged, &path, file);
        if let Some(local) = local.filter(|local| local.is_file() && !staged.is_symlink()) {
            // Others never gain access to a file. If the job created it, they have only the access that the job gave.
            let merged = merge_permissions(local.mode(), file.mode);
            let mode = if file.hash.is_empty() { fs::metadata(staged)?.mode() & (merged | 0o700) } else { merged };
            fs::set_permissions(staged, Permissions::from_mode(mode))?;
        }
        fs::rename(staged, tree.path(&path))?;

        if path != file.path {
            let copy = shown(as_path(&path));
            self.warn(
                file,
                &format!("was modified locally during the job and was kept; the job's version is in {copy}"),
            );
        } else if versions.sent.is_some_and(|sent| sent != hash)
            || (versions.local.is_some() && self.destination.kind == DestinationKind::Source)
        {
            self.times.add_changed(&path);
        }
        self.written.push(as_path(&path).to_owned());
        self.history.files.insert(path, FileHashEntry { hash, stamp: None });
        Ok(())
    }

    fn warn(&mut self, file: &ProjectFile, message: &str) {
        self.warnings.entry(message.to_owned()).or_default().insert(as_path(&file.path).to_owned());
    }

    /// Saves a local file that is about to be replaced, in the backup directory with this added extension.
    fn back_up(&mut self, tree: &mut ProjectTree, file: &ProjectFile, extension: &str, what: &str) -> io::Result<()> {
        let local = tree.path(&file.path);
        let backups = self.destination.backups.as_ref().map(|backups| backups.with_added_extension(extension));

        let had_copy = backups.as_ref().is_some_and(|it| it.join(as_path(&file.path)).symlink_metadata().is_ok());
        let place = match backups.filter(|backups| save_copy(&local, backups, &file.path).is_ok()) {
            Some(backups) => backups,
            None => {
                let copy = unused_name(tree, &file.path, &format!(".before{}", self.wanted.suffix), None)?;
                fs::rename(local, tree.path(&copy)).map(|()| as_path(&copy).to_owned())?
            }
        };
        self.warn(file, &format!("was replaced; {what} is in {}", shown(&place)));
        if had_copy && extension.is_empty() && place.is_absolute() {
            self.warn(file, "only its last replaced version is kept, so the copy from an earlier fetch is gone");
        }
        Ok(())
    }

    /// Saves the history and reports the warnings. Returns the paths that were written.
    pub(super) fn finish(mut self, report: &mut Report) -> Vec<PathBuf> {
        self.warnings.iter().for_each(|(message, paths)| report.warn_about_each(paths, message));
        self.times.finish(report);

        if let Some(file) = &self.destination.history {
            self.history.files.retain(|path, entry| {
                let Ok(local) = self.wanted.top.join(as_path(path)).symlink_metadata() else { return false };
                // The entries that this fetch has added have no stamp yet.
                entry.stamp.get_or_insert_with(|| FileStatSnapshot::of(&local));
                true
            });
            // Without the history, the next fetch saves more files than it needs to.
            let _ = self.history.save(file, &SigningKey::default());
        }
        self.written
    }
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

/// Links or copies the file or symlink `from` to `path` in the private directory `backups`, replacing an earlier copy.
fn save_copy(from: &Path, backups: &Path, path: &[u8]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(backups)?;
    // The directory's time tells when it expires.
    File::open(backups)?.set_modified(SystemTime::now())?;
    if let Some(parent) = parent_of(path) {
        ProjectTree::new(backups).create_directory(parent, &|_| Err(io::ErrorKind::NotADirectory.into()))?;
    }

    let to = backups.join(as_path(path));
    let _ = fs::remove_file(&to);
    match fs::read_link(from) {
        Ok(target) => std::os::unix::fs::symlink(target, to),
        Err(_) => fs::hard_link(from, &to).or_else(|_| fs::copy(from, &to).map(drop)),
    }
}
