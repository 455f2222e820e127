//! The worker's side of a sync, which reports the files that it has and writes the ones that it receives.
//!
//! # Invariants
//!
//! * The index is saved at the end of a sync, even if that was interrupted.
//! * A file has its sender's time in the index only once it has been dated, so an interrupted sync hides no change.
//! * A job cannot suppress the next lease's sweep, because the agent says whether the directory is an earlier job's.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile, ProjectOrigin, ProjectOutcome, ProjectSummary};
use rustix::fs::{FileType, FlockOperation};

use super::files::{self, ProjectTree, is_in_git_directory, parent_of};
use super::index::{FileHashEntry, FileHashIndex, FileStatSnapshot, HashedFiles, SigningKey, finalize_content_hash};
use super::stream::{SyncStreamReader, SyncStreamWriter};
use super::{FILES_MAX, ProjectLocation, groups, protocol_error, repository, shorten_path_list, sweep};
use crate::dates::{self, Dates};
use crate::stage::{self, StagingDirectory};
use crate::{Report, as_path, is_below, with_path};

/// A time after the Unix epoch that is older than any source: 1 January 2000. Zip archives cannot store times before 1980.
const OUTDATED_TIME: Duration = Duration::from_secs(946_684_800);
/// The mode with which the worker lists a file that it no longer has: a regular file without permissions.
const MISSING_FILE_MODE: u32 = 0o100_000;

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

    let index = FileHashIndex::load(&location.list, Some(&key));
    if index.lease == location.lease && !index.id.is_empty() && index.id != offer.id {
        return Err(io::Error::other(
            "a different project was already uploaded under this lease: return the worker, or lease a second one",
        ));
    }

    let is_first_sync = location.origin.is_some() || index.lease != location.lease;
    // After a failed sync, a command may have run among the files of an earlier job.
    let origin = location.origin.or_else(|| (is_first_sync && index.lease != 0).then(ProjectOrigin::default));
    let mut incoming = IncomingProject {
        tree: ProjectTree::new(&location.folder),
        files: index.files,
        dates: Dates::default(),
        received: Vec::new(),
    };

    let (listed, modified) = incoming.list_files(origin.is_some());
    let count = groups::group_count_for(listed.len());
    to.send_now(Part::Summary(ProjectSummary {
        digests: groups::group_digests(&listed, count),
        sends_outcome: true,
        modified: shorten_path_list(modified),
        lease: location.lease,
        is_first_sync,
        cache: location.cache.clone(),
        origin,
        ..ProjectSummary::default()
    }))?;
    if offer.summary_only {
        return Ok(());
    }

    let mut removed = Vec::new();
    let mut receive_changes = || loop {
        match from.next()? {
            Part::Query(query) => {
                let asked: HashSet<usize> = query.groups.into_iter().map(|group| group as usize).collect();
                let mut files =
                    listed.iter().filter(|file| asked.contains(&groups::group_index_for_path(&file.path, count)));
                files.try_for_each(|file| to.add(Part::File(file.clone())))?;
                to.send_now(Part::Done(ProjectDone::default()))?;
            }
            Part::Removed(path) if is_below(&path) => {
                removed.extend(incoming.files.contains_key(&path).then(|| path.clone()));
                incoming.remove(&path)?;
            }
            Part::Touched(file) => incoming.touch(file)?,
            Part::Ranks(_) => {}
            Part::File(file) if incoming.files.len() <= FILES_MAX => {
                let kind = files::validated_file_type(&file)?;
                incoming.write(&file, kind, &mut from).inspect_err(|_| drop(incoming.remove(&file.path)))?;
            }
            Part::Done(done) if done.repositories.iter().all(|path| path.is_empty() || is_below(path)) => {
                return Ok(done);
            }
            _ => return Err(protocol_error("received an unexpected message")),
        }
    };

    let outcome = receive_changes().and_then(|done| {
        let mut outcome = ProjectOutcome::default();
        if is_first_sync {
            let swept = sweep::remove_stray_files(&location.folder, &incoming.files, &done, origin.is_some())?;
            incoming.outdate_directories_of(&swept.results)?;
            if swept.needs_rebuild {
                incoming.touch_all_files()?;
            }
            outcome = swept.outcome;
        } else {
            incoming.remove_former_directories(&removed, report);
        }
        // The files are dated last, because a removal gives its directory the present time.
        incoming.date_received_files()?;
        repository::refresh_indexes(&mut incoming.tree, &mut incoming.files, &done.repositories, report);
        Ok(outcome)
    });

    // A sweep that has not finished is left to the next sync.
    let lease = if outcome.is_ok() { location.lease } else { index.lease };
    let now = SystemTime::now();
    let first_sync = if is_first_sync { Some(now) } else { index.first_sync };
    let mut index = FileHashIndex { id: offer.id, lease, files: incoming.files, first_sync };
    // The job starts after this, and nothing else writes to these files.
    index.invalidate_recently_changed(now);
    // Ignore errors, since a job may have put anything at this path.
    let _ = index.save(&location.list, &key);
    to.send_now(Part::Outcome(outcome?))
}

/// The state of a project while it is being received.
struct IncomingProject {
    tree: ProjectTree,
    files: HashedFiles,
    dates: Dates<u32>,
    /// The files that get the present time at the end of the sync.
    received: Vec<ProjectFile>,
}

impl IncomingProject {
    /// Inspects the files of the previous sync. Returns two lists: their present state, and the paths that a job has
    /// changed or removed. A file that is missing or unreadable is listed without a hash.
    fn list_files(&mut self, restores_owners: bool) -> (Vec<ProjectFile>, Vec<Vec<u8>>) {
        let now = SystemTime::now();
        let mut listed = Vec::with_capacity(self.files.len());
        let mut modified = Vec::new();
        for (path, known) in &mut self.files {
            let mut file = ProjectFile { path: path.clone(), mode: MISSING_FILE_MODE, ..ProjectFile::default() };
            let sent_hash = known.hash;
            if let Some((found, current)) = known.refresh(&mut self.tree, path, now)
                && let Some(mode) = files::portable_file_mode(&found)
            {
                if restores_owners {
                    files::restore_owner(&self.tree.path(path), &found);
                }
                *known = FileHashEntry { mode, ..current };
                file = ProjectFile { mode, hash: known.hash.to_vec(), sender_time: known.sender_time, ..file };
            }
            modified.extend((file.hash != sent_hash && !is_in_git_directory(path)).then(|| path.clone()));
            listed.push(file);
        }
        (listed, modified)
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

    /// Deletes the directories that have left the project with the files `removed`, and names those that are not empty.
    fn remove_former_directories(&mut self, removed: &[Vec<u8>], report: &mut Report) {
        if removed.is_empty() {
            return;
        }
        removed.iter().for_each(|path| self.tree.remove_empty_directories(path, |path| self.files.contains_key(path)));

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

    /// Makes an unchanged file count as received. Does nothing if it is not a regular project file.
    fn touch(&mut self, file: ProjectFile) -> io::Result<()> {
        let found = self.files.contains_key(&file.path).then(|| self.tree.metadata(&file.path)).transpose()?;
        let Some(found) = found.flatten().filter(fs::Metadata::is_file) else { return Ok(()) };

        // Only a file's owner may set its time, so one that a container has written is replaced by a copy.
        if found.uid() != rustix::process::geteuid().as_raw() {
            let stage = StagingDirectory::create(&self.tree.path(b""), false)?;
            let (place, copy) = (self.tree.path(&file.path), stage.0.join("new"));
            let replaced = fs::copy(&place, &copy).and_then(|_| fs::rename(&copy, &place));
            replaced.map_err(|error| with_path(as_path(&file.path), &error))?;
        }
        self.received.push(file);
        Ok(())
    }

    /// Gives the received files the present time, in the order of their ranks.
    fn date_received_files(&mut self) -> io::Result<()> {
        self.received.retain(|file| self.files.contains_key(&file.path));
        self.received.iter().for_each(|file| self.dates.add(file.rank, self.tree.path(&file.path)));
        std::mem::take(&mut self.dates).apply()?;

        for file in std::mem::take(&mut self.received) {
            let stamp = self.tree.metadata(&file.path)?.as_ref().map(FileStatSnapshot::of);
            let known = self.files.get_mut(&file.path);
            known.into_iter().for_each(|known| (known.stamp, known.sender_time) = (stamp, file.sender_time));
        }
        Ok(())
    }

    /// Makes all project files count as received, in the sender's order.
    fn touch_all_files(&mut self) -> io::Result<()> {
        let mut times: BTreeMap<_, _> =
            self.files.iter().map(|(path, known)| (path.clone(), known.sender_time)).collect();
        times.extend(self.received.drain(..).map(|file| (file.path, file.sender_time)));
        let rank_of = dates::ranks(times.values().copied().collect());
        for (path, sender_time) in times.into_iter().filter(|(_, time)| time.is_some()) {
            self.touch(ProjectFile { path, rank: rank_of(&sender_time), sender_time, ..ProjectFile::default() })?;
        }
        Ok(())
    }

    /// Makes the directories that have lost these results older than all sources, in case they are targets of `make`.
    /// One that has received a file is already older than that.
    fn outdate_directories_of(&mut self, results: &[Vec<u8>]) -> io::Result<()> {
        let changed: HashSet<_> = self.received.iter().filter_map(|file| parent_of(&file.path)).collect();
        for directory in files::directories_of(results.iter()) {
            if !directory.is_empty() && !changed.contains(directory) && self.tree.metadata(directory)?.is_some() {
                dates::set_time(&self.tree.path(directory), Some(SystemTime::UNIX_EPOCH + OUTDATED_TIME))?;
            }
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
        let hash = if kind == FileType::RegularFile {
            let old = self.files.contains_key(path).then(|| self.tree.metadata(path).ok()?).flatten();
            let new = self.create_replacing(path, |place| files::create_file(place, file.mode))?;
            let Some(hash) = files::receive(from, &new, as_path(path))? else { return self.remove(path) };
            // Set the permissions explicitly, regardless of the umask.
            let permitted = new.set_permissions(fs::Permissions::from_mode(file.mode & 0o777));
            permitted.map_err(|error| with_path(as_path(path), &error))?;
            if let Some(old) = old.filter(|_| file.rank != 0) {
                self.dates.replace(&old, new.metadata()?.len(), || true);
            }
            self.received.push(file.clone());
            hash
        } else {
            let Some(target) = from.read_link_target()? else { return self.remove(path) };
            if kind == FileType::Symlink {
                self.create_replacing(path, |place| std::os::unix::fs::symlink(as_path(&target), place))?;
            } else {
                self.with_permission_retry(path, |tree| tree.create_directory(path, &stage::remove_recursively))?;
            }
            finalize_content_hash(blake3::Hasher::new().update(&target))
        };

        self.files.insert(path.clone(), FileHashEntry { hash, mode: file.mode, ..FileHashEntry::default() });
        Ok(())
    }
}
