//! The state of a project at the moment when a job is submitted.
//!
//! A snapshot has the hash of every file, and checks each file against it when it is read. A job therefore gets exactly
//! this state, or an error. Only a file's original length is read, so a log may keep growing. To survive edits, the
//! snapshot holds recently changed files in memory, and can copy the others while the job waits.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use remuda_wire::agent::v1::{ProjectDone, ProjectFile};
use rustix::fs::OFlags;

use super::files::{self, ProjectTree, is_in_git_directory};
use super::index::{FileHashEntry, FileHashIndex, FileStatSnapshot, HashedFiles, finalize_content_hash};
use crate::{Report, as_path, content, limits, shown, with_path};

/// The maximum number of warnings about individual symlinks that point outside the project. More would push the job's
/// output off the screen.
const MAX_LINK_WARNINGS: usize = 3;
/// The maximum total size of the files that a snapshot holds in memory.
const MAX_HELD_BYTES: u64 = 32 << 20;

/// The files of a project on the client.
#[derive(Debug, Clone)]
pub struct Source {
    /// The project's root directory.
    pub top: PathBuf,
    /// The paths of the project's files, symlinks and empty directories, without duplicates. Paths that do not exist
    /// are skipped.
    pub paths: Vec<Vec<u8>>,
    /// Further project files that are stored outside `top`, each with its location. These make up the git repositories
    /// that are prepared for the job, and never change.
    pub external: HashMap<Vec<u8>, PathBuf>,
    /// An identifier that distinguishes this project from others.
    pub id: Vec<u8>,
    /// The number that identifies this copy of the project.
    pub checkout: u64,
    /// The client's secret key for signing the caches of file hashes. It must be the same for every sync.
    pub key: [u8; 32],
    /// The file that caches hashes between syncs, or `None` if there is nowhere to store it.
    pub index: Option<PathBuf>,
    /// The ignore rules that decide which files on the worker are kept even though they are not part of the project.
    pub ignored: ProjectDone,
}

/// One state of a project.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) source: Source,
    tree: ProjectTree,
    /// The files, sorted by their paths.
    pub(super) files: Vec<ListedFile>,
    /// The paths that only the previous snapshot had.
    pub(super) former_paths: Vec<Vec<u8>>,
}

/// One of the project's files.
#[derive(Debug)]
pub(super) struct ListedFile {
    pub(super) entry: ProjectFile,
    pub(super) is_external: bool,
    metadata: Metadata,
    /// The contents, if they are held in memory.
    contents: Option<Vec<u8>>,
    /// The location of a private copy, once there is one.
    copy: OnceLock<PathBuf>,
}

impl ListedFile {
    pub(super) fn size(&self) -> u64 {
        if self.metadata.is_file() { self.metadata.len() } else { 0 }
    }
}

impl Snapshot {
    /// Reads the present state of a project.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read. The error's kind is `Interrupted` if a file has changed meanwhile.
    pub fn take(mut source: Source, report: &mut Report) -> io::Result<Self> {
        let mut index = source.index.as_ref().map(|it| FileHashIndex::load(it, Some(&source.key))).unwrap_or_default();
        let mut paths = std::mem::take(&mut source.paths);
        paths.extend(source.external.keys().cloned());
        paths.sort();
        let mut tree = ProjectTree::with_external(&source.top, std::mem::take(&mut source.external));

        let mut files = Vec::with_capacity(paths.len());
        let mut hashes = HashedFiles::new();
        let mut skipped = Vec::new();
        let mut room = MAX_HELD_BYTES;
        let mut has_read_files = false;
        for path in paths {
            let now = SystemTime::now();
            let Some(metadata) = tree.metadata(&path)? else { continue };
            let Some(mode) = git_file_mode(&metadata) else {
                skipped.push(path);
                continue;
            };

            let mut contents = None;
            let known = match index.files.remove(&path).filter(|known| metadata.is_file() && known.matches(&metadata)) {
                Some(known) => known,
                None => {
                    has_read_files |= metadata.is_file();
                    contents = (!metadata.is_file() || metadata.len() <= room).then(Vec::new);
                    let mut hasher = blake3::Hasher::new();
                    let read = files::read(&tree.path(&path), &metadata, |data| {
                        hasher.update(&data);
                        contents.iter_mut().for_each(|contents| contents.extend_from_slice(&data));
                        Ok(())
                    });
                    read?.map_err(|error| read_error(&path, &error))?;
                    room = room.saturating_sub(contents.as_ref().map_or(0, |contents| contents.len() as u64));
                    FileHashEntry::new(finalize_content_hash(&hasher), &metadata, now)
                }
            };

            let nanos = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
            let sender_time = (metadata.is_file() && !is_in_git_directory(&path)).then_some(nanos);
            let is_external = tree.is_external(&path);
            hashes.insert(path.clone(), known);
            let entry = ProjectFile { path, mode, hash: known.hash.to_vec(), sender_time, ..ProjectFile::default() };
            files.push(ListedFile { entry, is_external, metadata, contents, copy: OnceLock::new() });
        }

        if let Some(file) = source.index.as_ref().filter(|_| has_read_files || !index.files.is_empty()) {
            // If the index cannot be saved, the files are hashed again next time.
            let _ = FileHashIndex { files: hashes, ..FileHashIndex::default() }.save(file, &source.key);
        }
        let snapshot = Self { source, tree, files, former_paths: index.files.into_keys().collect() };
        // Reading takes time, so check that the files are all from the same moment.
        snapshot.files.iter().filter(|_| has_read_files).try_for_each(|file| snapshot.check_unchanged(file))?;

        for path in skipped {
            report.warn(as_path(&path), "skipped because it is not a regular file, symlink or directory");
        }
        snapshot.warn_about_links(report);
        Ok(snapshot)
    }

    fn check_unchanged(&self, file: &ListedFile) -> io::Result<()> {
        let place = self.tree.path(&file.entry.path);
        let is_same = place.symlink_metadata().is_ok_and(|now| {
            FileStatSnapshot::of(&now) == FileStatSnapshot::of(&file.metadata)
                || files::hash_file(&place, &file.metadata).is_ok_and(|hash| hash[..] == file.entry.hash)
        });
        if is_same { Ok(()) } else { Err(changed_error(&file.entry.path)) }
    }

    fn warn_about_links(&self, report: &mut Report) {
        let links = self.files.iter().filter(|file| file.metadata.is_symlink()).filter_map(|file| {
            let (path, target) = (&file.entry.path, as_path(file.contents.as_ref()?));
            (may_leave_project(as_path(path), target) && self.tree.path(path).exists()).then_some((path, target))
        });
        let links: Vec<_> = links.collect();

        for (path, target) in links.iter().take(MAX_LINK_WARNINGS) {
            let problem = "is absolute or outside the project and may not exist on the worker";
            report.warn(as_path(path), format_args!("links to {}, which {problem}", shown(target)));
        }
        if links.len() > MAX_LINK_WARNINGS {
            (report.say)(format!("{} links in all are absolute or lead out of the project", links.len()));
        }
    }

    /// Copies the files into `directory` until `should_stop` is set, starting with those that were modified last. This
    /// takes at most half of the disk's free space. A file without a copy can still be sent while it is unchanged.
    pub fn copy_files(&self, directory: &Path, should_stop: &AtomicBool) {
        let mut room = rustix::fs::statvfs(directory).map_or(0, |disk| disk.f_bavail * disk.f_frsize / 2);
        let mut files: Vec<_> = self.files.iter().filter(|it| it.contents.is_none() && !it.is_external).collect();
        files.sort_unstable_by_key(|file| Reverse(file.entry.sender_time));

        let should_continue = || !should_stop.load(Ordering::Relaxed);
        for (number, file) in files.into_iter().enumerate().take_while(|_| should_continue()) {
            let Some(left) = room.checked_sub(file.metadata.blocks() * 512) else { continue };
            room = left;
            let copy = directory.join(number.to_string());
            let copied = content::open(&self.tree.path(&file.entry.path), OFlags::NOFOLLOW).and_then(|from| {
                content::copy_content_while(&from, &files::create_file(&copy, 0o600)?, file.size(), should_continue)
            });
            // A copy of a file that had already changed would be useless even if the change were undone.
            if copied.and_then(|()| self.check_unchanged(file)).is_ok() {
                file.copy.get_or_init(|| copy);
            } else {
                let _ = fs::remove_file(copy);
            }
        }
    }

    /// Passes a file's contents to `on_chunk`. Fails afterwards if they were not those of the snapshot.
    pub(super) fn read(
        &self,
        file: &ListedFile,
        mut on_chunk: impl FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some(contents) = &file.contents {
            return contents.chunks(limits::MAX_DATA_CHUNK_BYTES).try_for_each(|chunk| on_chunk(chunk.to_vec()));
        }

        let path = &file.entry.path;
        let mut hasher = blake3::Hasher::new();
        let place = file.copy.get().cloned().unwrap_or_else(|| self.tree.path(path));
        let read = files::read(&place, &file.metadata, |data| {
            hasher.update(&data);
            on_chunk(data)
        });
        read?.map_err(|error| read_error(path, &error))?;
        if finalize_content_hash(&hasher)[..] == file.entry.hash { Ok(()) } else { Err(changed_error(path)) }
    }

    /// Returns the entry with this path, or else the one that follows it.
    pub(super) fn first_from(&self, path: &[u8]) -> Option<&ProjectFile> {
        self.files.get(self.files.partition_point(|file| &file.entry.path[..] < path)).map(|file| &file.entry)
    }

    pub(super) fn has_files_in(&self, directory: &[u8]) -> bool {
        let prefix = [directory, b"/"].concat();
        self.first_from(&prefix).is_some_and(|file| file.path.starts_with(&prefix))
    }

    /// Returns `true` if the project includes any `.git`.
    pub fn has_git(&self) -> bool {
        self.files.iter().any(|file| is_in_git_directory(&file.entry.path))
    }
}

fn read_error(path: &[u8], error: &io::Error) -> io::Error {
    if error.kind() == ErrorKind::NotFound { changed_error(path) } else { with_path(as_path(path), error) }
}

fn changed_error(path: &[u8]) -> io::Error {
    let message = format!("{} changed before it could be sent, so the command was not run", shown(as_path(path)));
    io::Error::new(ErrorKind::Interrupted, message)
}

/// Returns `true` if the target of the symlink at `path` is absolute or leads out of the project.
fn may_leave_project(path: &Path, target: &Path) -> bool {
    let depth = target.components().try_fold(path.iter().count() - 1, |depth, part| match part {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir => depth.checked_sub(1),
        Component::RootDir | Component::Prefix(_) => None,
    });
    depth.is_none()
}

/// Returns a file's mode as git sees it, keeping only whether it is executable. Otherwise, two people with different
/// umasks would keep resending each other's files.
fn git_file_mode(metadata: &Metadata) -> Option<u32> {
    let mode = files::portable_file_mode(metadata)?;
    Some(if metadata.is_file() { mode & !0o777 | if mode & 0o100 == 0 { 0o644 } else { 0o755 } } else { mode })
}
