//! The worker's side of a sync, which reports the files that it has and writes the ones that it receives.
//!
//! # Invariants
//!
//! * The index lists every file that was sent, or it is blank, in which case the next sweep keeps no other file. A sync
//!   blanks it before adding a file, and writes it at the end even if it was interrupted.
//! * A received file's time depends only on the start of the sync and on its rank, not on the order of arrival.
//! * A job cannot suppress the next lease's sweep, because only an index with a valid signature proves an earlier sync.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::SystemTime;

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile, ProjectOutcome, ProjectSummary};
use rustix::fs::{FileType, FlockOperation};

use super::files::{self, ProjectTree, is_in_git_directory, parent_of};
use super::index::{FileHashEntry, FileHashIndex, FileStatSnapshot, HashedFiles, SigningKey, finalize_content_hash};
use super::order::{TIME_STEP, UNRANKED, advance_times};
use super::stream::{SyncStreamReader, SyncStreamWriter};
use super::{FILES_MAX, ProjectLocation, groups, protocol_error, repository, shared_sources, shorten_path_list, sweep};
use crate::stage::{self, StagingDirectory};
use crate::{Report, as_path, is_below, with_path};

/// The number of checkouts whose last sync is remembered. CI jobs that share a job key add one with each new clone.
const MAX_REMEMBERED_SYNCS: usize = 16;

/// Receives a project's files from the client, and makes the job's working directory match them.
pub(crate) fn receive(
    location: &ProjectLocation,
    from: impl Read,
    to: impl Write,
    report: &mut Report,
) -> io::Result<()> {
    let mut from = SyncStreamReader::new(from)?;
    let mut to = SyncStreamWriter::new(to)?;
    let Part::Offer(offer) = from.next()? else {
        return Err(protocol_error("expected the client's opening message of a project sync"));
    };
    let key = SigningKey::try_from(offer.key)
        .map_err(|_| protocol_error("the client's opening message has no valid signing key"))?;

    // Allow one sync at a time, if the file system supports locks.
    let directory = File::open(&location.folder)?;
    let _ = rustix::fs::flock(&directory, FlockOperation::LockExclusive);

    let mut index = FileHashIndex::load(&location.list, &key);
    if index.lease == location.lease && !index.id.is_empty() && index.id != offer.id {
        return Err(io::Error::other(
            "a different project was already uploaded under this lease: return the worker, or lease a second one",
        ));
    }

    let is_first_sync = !index.is_authentic || index.lease != location.lease;
    let is_index_blank = index.id.is_empty() && location.list.symlink_metadata().is_ok();
    let mut incoming = IncomingProject {
        tree: ProjectTree::new(&location.folder),
        files: HashedFiles::new(),
        time: SystemTime::now(),
        restores_owners: is_first_sync && !offer.summary_only,
    };

    let formerly_removed = index.files.extract_if(.., |_, entry| *entry == FileHashEntry::REMOVED);
    let mut removed: Vec<_> = formerly_removed.map(|(path, _)| path).collect();
    let (existing, modified) = incoming.existing_files(index.files);
    removed.extend(modified.iter().filter(|path| !incoming.files.contains_key(*path)).cloned());

    let count = groups::group_count_for(existing.len());
    let digests = groups::group_digests(&existing, count);
    let modified = shorten_path_list(modified);
    let newest_change = index.syncs.iter().find(|sync| sync.0 == offer.checkout).map(|sync| sync.1.into());
    to.send_now(Part::Summary(ProjectSummary { digests, sends_outcome: true, modified, newest_change }))?;
    if offer.summary_only {
        return Ok(());
    }

    let known_removals = removed.len();
    let mut ranks = Vec::new();
    let mut blank_index = Some(FileHashIndex::default());
    let mut receive_changes = || loop {
        match from.next()? {
            Part::Query(query) => {
                let asked: HashSet<usize> = query.groups.into_iter().map(|group| group as usize).collect();
                let mut files =
                    existing.iter().filter(|file| asked.contains(&groups::group_index_for_path(&file.path, count)));
                files.try_for_each(|file| to.add(Part::File(file.clone())))?;
                to.send_now(Part::Done(ProjectDone::default()))?;
            }
            Part::Removed(path) if is_below(&path) => {
                removed.extend(incoming.files.contains_key(&path).then(|| path.clone()));
                incoming.remove(&path)?;
            }
            Part::Touched(file) => incoming.touch(&file.path, incoming.time_of(&file))?,
            Part::Ranks(more) if ranks.len() <= FILES_MAX => ranks.extend(more.ranks),
            Part::File(file) if incoming.files.len() <= FILES_MAX => {
                let kind = files::validated_file_type(&file)?;
                if let Some(blank) = blank_index.take_if(|_| !incoming.files.contains_key(&file.path)) {
                    let _ = blank.save(&location.list, &key);
                }
                incoming.write(&file, kind, &mut from).inspect_err(|_| drop(incoming.remove(&file.path)))?;
            }
            Part::Done(done) if done.repositories.iter().all(|path| path.is_empty() || is_below(path)) => {
                incoming.date_shared_sources(location, report)?;
                return incoming.restore_order(&ranks).map(|()| done);
            }
            _ => return Err(protocol_error("received an unexpected message")),
        }
    };

    let outcome = receive_changes().and_then(|done| {
        let mut outcome = ProjectOutcome::default();
        if is_first_sync {
            let kept = if is_index_blank { &ProjectDone::default() } else { &done };
            outcome = sweep::remove_stray_files(&location.folder, &incoming.files, &removed, kept)?;
            removed.clear();
        } else {
            removed[known_removals..].iter().for_each(|path| incoming.remove_empty_directories(path));
            incoming.warn_about_remaining_directories(&removed[known_removals..], report);
        }
        repository::refresh_indexes(&mut incoming.tree, &mut incoming.files, &done.repositories, report);

        if let Some(time) = done.newest_change.and_then(|time| time.try_into().ok()).filter(|_| offer.checkout != 0) {
            index.syncs.retain(|sync| sync.0 != offer.checkout);
            index.syncs.insert(0, (offer.checkout, time));
            index.syncs.truncate(MAX_REMEMBERED_SYNCS);
        }
        Ok(outcome)
    });

    for path in removed {
        incoming.files.entry(path).or_insert(FileHashEntry::REMOVED);
    }
    // A sweep that has not finished is left to the next sync.
    let lease = if is_first_sync && outcome.is_err() { 0 } else { location.lease };
    let mut index =
        FileHashIndex { id: offer.id, lease, files: incoming.files, syncs: index.syncs, is_authentic: true };
    // The job starts after this, and nothing else writes to these files.
    index.invalidate_recently_changed(SystemTime::now());
    if outcome.is_ok() || !is_index_blank {
        // Ignore errors, since a job may have put anything at this path.
        let _ = index.save(&location.list, &key);
    }
    to.send_now(Part::Outcome(outcome?))
}

/// The state of a project while it is being received.
struct IncomingProject {
    tree: ProjectTree,
    files: HashedFiles,
    /// The start of the sync, to which each received file's rank is added.
    time: SystemTime,
    /// Whether to restore the owner of files whose owner an earlier job has changed.
    restores_owners: bool,
}

impl IncomingProject {
    /// Inspects the files that the previous sync left on the worker, as listed in `index`. Returns two lists: the files
    /// that still exist, with their current modes and hashes, and the paths that a job has changed or removed. An
    /// unreadable file counts as removed.
    fn existing_files(&mut self, index: HashedFiles) -> (Vec<ProjectFile>, Vec<Vec<u8>>) {
        let mut existing = Vec::with_capacity(index.len());
        let mut modified = Vec::new();
        for (path, sent) in index {
            let current = self.current_state(&path, &sent);
            if current.is_none_or(|(_, known)| known.hash != sent.hash) && !is_in_git_directory(&path) {
                modified.push(path.clone());
            }
            if let Some((mode, known)) = current {
                self.files.insert(path.clone(), known);
                existing.push(ProjectFile { path, mode, hash: known.hash.to_vec(), ..ProjectFile::default() });
            }
        }
        (existing, modified)
    }

    /// Returns the current mode and hash of a project file on the worker, or `None` if it cannot be read. `sent` is its
    /// hash entry from the previous sync, which is reused if the file has not changed.
    fn current_state(&mut self, path: &[u8], sent: &FileHashEntry) -> Option<(u32, FileHashEntry)> {
        let mut found = self.tree.metadata(path).ok()??;
        if self.restores_owners && files::restore_owner(&self.tree.path(path), &found) {
            found = self.tree.metadata(path).ok()??;
        }
        let mode = files::portable_file_mode(&found)?;
        let read = || FileHashEntry::read(&self.tree.path(path), &found, self.time).ok();
        Some((mode, Some(*sent).filter(|sent| sent.matches(&found)).or_else(read)?))
    }

    /// Runs `work` on a path. If permission is denied, makes the path's parent directories accessible and retries,
    /// since a job may have restricted them.
    fn with_permission_retry<T>(
        &mut self,
        path: &[u8],
        work: impl Fn(&mut ProjectTree) -> io::Result<T>,
    ) -> io::Result<T> {
        match work(&mut self.tree) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                // Start at the root, because a directory can only be reached through its parents.
                let ends = (0..path.len()).filter(|end| *end == 0 || path[*end] == b'/');
                for directory in ends.map(|end| &path[..end]) {
                    if directory.is_empty() || self.tree.metadata(directory).is_ok_and(|found| found.is_some()) {
                        stage::grant_owner_access(&self.tree.path(directory));
                    }
                }
                work(&mut self.tree)
            }
            done => done,
        }
    }

    fn remove(&mut self, path: &[u8]) -> io::Result<()> {
        self.files.remove(path);
        self.with_permission_retry(path, |tree| match tree.metadata(path)? {
            // Leave directories for later, since they may contain files that are kept.
            Some(found) if !found.is_dir() => {
                fs::remove_file(tree.path(path)).map_err(|e| with_path(as_path(path), &e))
            }
            _ => Ok(()),
        })
    }

    /// Deletes the directories that are left empty after the path `removed` was dropped from the project, as git does.
    /// It works upward from that path, and stops at a directory that is not empty or that the project lists explicitly.
    fn remove_empty_directories(&mut self, removed: &[u8]) {
        for path in std::iter::successors(Some(removed), |path| parent_of(path)) {
            if self.files.contains_key(path) {
                return;
            }
            if self.tree.metadata(path).is_ok_and(|found| found.is_some()) {
                if fs::remove_dir(self.tree.path(path)).is_err() {
                    return;
                }
                self.tree.forget_directories();
            }
        }
    }

    /// Names the directories that have left the project with the files `removed`, but still exist on the worker.
    fn warn_about_remaining_directories(&mut self, removed: &[Vec<u8>], report: &mut Report) {
        if removed.is_empty() {
            return;
        }

        let current = files::directories_of(self.files.keys());
        let mut remaining = BTreeSet::new();
        for directory in files::directories_of(removed.iter().filter(|path| !is_in_git_directory(path))) {
            let has_left = !current.contains(directory) && !self.files.contains_key(directory);
            let is_topmost = current.contains(parent_of(directory).unwrap_or_default());
            if has_left && is_topmost && self.tree.metadata(directory).is_ok_and(|found| found.is_some()) {
                remaining.insert(as_path(directory).to_owned());
            }
        }
        report.warn_about_each(&remaining, "is no longer in the project, but stays because a job left files in it");
    }

    /// Returns the modification time for a received file, which is later than that of any earlier job's product.
    fn time_of(&self, file: &ProjectFile) -> SystemTime {
        self.time + TIME_STEP * file.rank.min(FILES_MAX as u32)
    }

    /// Makes each file newer than anything in `~/.cache` that was built from another checkout's version of it.
    fn date_shared_sources(&mut self, location: &ProjectLocation, report: &mut Report) -> io::Result<()> {
        for (path, earliest) in shared_sources::record(location, &self.files, self.time, report) {
            if self.files[&path].modified(&mut self.tree, &path).is_some_and(|time| time < earliest) {
                self.touch(&path, earliest)?;
            }
        }
        Ok(())
    }

    /// Gives the project's files the order of `ranks`, which is sorted by path. Earlier clients send no ranks.
    fn restore_order(&mut self, ranks: &[u32]) -> io::Result<()> {
        if !ranks.is_empty() && ranks.len() != self.files.len() {
            return Err(protocol_error("the ranks do not match the project's files"));
        }

        // A time in the future would be passed on to all later files, so it is replaced.
        let now = SystemTime::now();
        let mut times = Vec::with_capacity(ranks.len());
        let mut changes = Vec::new();
        for ((path, known), &rank) in self.files.iter().zip(ranks).filter(|(_, rank)| **rank != UNRANKED) {
            let time = known.modified(&mut self.tree, path).unwrap_or(now);
            changes.extend((time > now).then(|| (path.clone(), now)));
            times.push((rank, time.min(now), path));
        }

        changes.extend(advance_times(times).into_iter().map(|(path, time)| (path.clone(), time)));
        changes.into_iter().try_for_each(|(path, time)| self.touch(&path, time))
    }

    /// Sets the modification time of an unchanged file. Does nothing if it is not a regular project file.
    fn touch(&mut self, path: &[u8], time: SystemTime) -> io::Result<()> {
        let Some(known) = self.files.get_mut(path) else { return Ok(()) };
        if self.tree.metadata(path)?.is_some_and(|found| found.is_file()) {
            let place = self.tree.path(path);
            let set_time =
                || File::open(&place).and_then(|file| file.set_modified(time).and_then(|()| file.metadata()));
            // Only a file's owner may set its time, so one that a container has written is replaced by a copy.
            let touched = set_time().or_else(|_| {
                let stage = StagingDirectory::create(&self.tree.path(b""), false)?;
                fs::copy(&place, stage.0.join("new")).and_then(|_| fs::rename(stage.0.join("new"), &place))?;
                set_time()
            });
            let touched = touched.map_err(|error| with_path(as_path(path), &error))?;
            known.stamp = Some(FileStatSnapshot::of(&touched));
        }
        Ok(())
    }

    /// Calls `make` to create a file, symlink or directory at `path`, replacing whatever is at that path or blocks one
    /// of its parents.
    fn create_replacing<T>(&mut self, path: &[u8], make: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
        self.with_permission_retry(path, |tree| {
            if let Some(directory) = parent_of(path) {
                tree.create_directory(directory, &stage::remove_recursively)?;
            }
            let place = tree.path(path);
            let made = match make(&place) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    if fs::symlink_metadata(&place).is_ok_and(|found| found.is_dir()) {
                        tree.forget_directories();
                    }
                    // Never overwrite a file in place, because it may be running or be hard-linked into a cache.
                    stage::remove_recursively(&place).and_then(|()| make(&place))
                }
                made => made,
            };
            made.map_err(|error| with_path(as_path(path), &error))
        })
    }

    /// Receives one file, symlink or directory. Removes it if the sender marks it as incomplete.
    fn write(&mut self, file: &ProjectFile, kind: FileType, from: &mut SyncStreamReader<impl Read>) -> io::Result<()> {
        let path = &file.path;
        let (hash, found) = if kind == FileType::RegularFile {
            let new = self.create_replacing(path, |place| files::create_file(place, file.mode))?;
            let Some(hash) = files::receive(from, &new, as_path(path))? else { return self.remove(path) };
            // Set the permissions explicitly, regardless of the umask.
            let found = new.set_permissions(fs::Permissions::from_mode(file.mode & 0o777));
            let found = found.and_then(|()| new.set_modified(self.time_of(file))).and_then(|()| new.metadata());
            (hash, Some(found.map_err(|error| with_path(as_path(path), &error))?))
        } else {
            let Some(target) = from.read_link_target()? else { return self.remove(path) };
            if kind == FileType::Symlink {
                self.create_replacing(path, |place| std::os::unix::fs::symlink(as_path(&target), place))?;
            } else {
                self.with_permission_retry(path, |tree| tree.create_directory(path, &stage::remove_recursively))?;
            }
            (finalize_content_hash(blake3::Hasher::new().update(&target)), self.tree.metadata(path)?)
        };

        self.files.insert(path.clone(), FileHashEntry { hash, stamp: found.as_ref().map(FileStatSnapshot::of) });
        Ok(())
    }
}
