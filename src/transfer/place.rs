//! Moves received files from the staging directory to their destination, by renaming where possible so that it costs no
//! extra space or time.
//!
//! | At the destination | In the copy | Result |
//! |---|---|---|
//! | nothing | anything | it is created |
//! | a directory | a directory | they are merged, and other existing entries are kept |
//! | a file or symlink | a file or symlink | it is replaced, or overwritten in place if it cannot be replaced |
//! | a symlink | a file or directory | the link is followed, as `cp` does |
//!
//! # Invariants
//!
//! * A confined copy never follows a symlink out of its destination, because an earlier copy may have planted the link.
//! * A device or pipe is never replaced by a file.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, ReadDir};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::files::behind_links;
use remuda_daemon::io_errors::if_present;
use rustix::fs::Mode;

use super::dates::Dates;
use super::stage::grant_owner_access;
use super::{Report, Target, content, copy_content, error_message, os, shown, with_path};

/// The kind of destination that a copy's target path refers to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopyDestination {
    /// An existing directory.
    Directory(PathBuf),
    /// A directory that is created if a file needs to go into it.
    NewDirectory(PathBuf),
    /// The exact path that the copied file or directory gets.
    Path(PathBuf),
    /// A pipe, device or open file, which can be written to but not replaced.
    Stream(PathBuf),
}

/// A top-level file or directory that has been received into the staging directory.
#[derive(Debug)]
pub(super) struct StagedEntry {
    /// The entry's path in the staging directory.
    pub(super) path: PathBuf,
    /// The entry's original file name. It is empty for a directory of which only the contents should be copied, as for
    /// `dir/.`.
    pub(super) name: OsString,
    /// The staging paths of the entry's regular files, each after its modification time on the sender's machine.
    pub(super) files: Vec<((i64, i32), PathBuf)>,
}

impl CopyDestination {
    fn path(&self) -> &Path {
        let (Self::Directory(path) | Self::NewDirectory(path) | Self::Path(path) | Self::Stream(path)) = self;
        path
    }

    pub(super) fn find(target: &Target) -> io::Result<Self> {
        let path = &target.path;
        let is_directory = path.as_os_str().as_bytes().ends_with(b"/");
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => Ok(Self::Directory(path.clone())),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(with_path(path, &error)),
            Err(_) if is_directory => Ok(Self::NewDirectory(path.components().collect())),
            _ if target.into_folder => Err(not_a_directory_error(path)),
            Ok(found) if !found.is_file() => Ok(Self::Stream(path.clone())),
            _ => Ok(match behind_links(path).map_err(|error| with_path(path, &error))? {
                Some(path) => Self::Path(path),
                None => Self::Stream(path.clone()),
            }),
        }
    }
}

fn not_a_directory_error(path: &Path) -> io::Error {
    io::Error::other(format!("cannot copy several files to {}, which is not a directory", shown(path)))
}

enum PlacementStep {
    /// Moves a file or directory to its destination.
    Put(PathBuf, PathBuf),
    /// Merges a directory's entries into an existing directory.
    Merge(ReadDir, PathBuf, Option<Metadata>),
}

/// Moves staged files to their destination.
pub(super) struct StagedFileMover<'a> {
    /// The directory that symlinks must not lead out of, if the copy is confined.
    bounds: Option<PathBuf>,
    target: &'a Target,
    report: &'a mut Report,
}

impl<'a> StagedFileMover<'a> {
    pub(super) fn new(target: &'a Target, report: &'a mut Report) -> Self {
        Self { bounds: None, target, report }
    }

    pub(super) fn place(mut self, destination: &CopyDestination, staged: Vec<StagedEntry>) -> io::Result<()> {
        let into_folder = self.target.into_folder || staged.len() > 1;
        if let CopyDestination::Path(path) = destination
            && into_folder
        {
            return Err(not_a_directory_error(path));
        }

        let mut placed = HashSet::new();
        let mut dates = Dates::default();
        let mut steps = Vec::new();
        for StagedEntry { path, name, files } in staged {
            let found = match fs::symlink_metadata(&path) {
                Ok(found) => found,
                // The file was incomplete, so it was removed and has already been reported.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            if !found.is_dir() && !placed.insert(name.clone()) {
                self.report.record_failure(Path::new(&name), "another file in this copy has the same name");
                continue;
            }

            let to = match destination {
                CopyDestination::Directory(directory) => directory.join(&name),
                CopyDestination::NewDirectory(directory) if into_folder || !found.is_dir() => {
                    match fs::create_dir(directory) {
                        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                            return Err(with_path(directory, &error));
                        }
                        _ => directory.join(&name),
                    }
                }
                _ => destination.path().to_owned(),
            };
            let may_replace = to.exists();
            for (time, file) in files {
                if may_replace {
                    let replaced: PathBuf = to.iter().chain(file.iter().skip(path.iter().count())).collect();
                    if let (Ok(old), Ok(new)) = (replaced.metadata(), file.metadata()) {
                        dates.replace(&old, new.len(), || old.is_file() && hash(&replaced) != hash(&file));
                    }
                }
                dates.add(time, file);
            }

            if name.is_empty() && found.is_dir() && to.is_dir() {
                // Merge only the contents, and keep the destination directory's own metadata.
                match fs::read_dir(&path) {
                    Ok(entries) => steps.push(PlacementStep::Merge(entries, to, None)),
                    Err(error) => self.report.record_failure(&to, error_message(&error)),
                }
            } else {
                steps.push(PlacementStep::Put(path, to));
            }
        }

        // If the file system cannot set times, the files keep those of their arrival.
        let _ = dates.apply();
        self.bounds = fs::canonicalize(destination.path()).ok();
        steps.into_iter().for_each(|step| self.run(step));
        Ok(())
    }

    fn run(&mut self, first: PlacementStep) {
        let mut steps = vec![first];
        while let Some(step) = steps.pop() {
            match step {
                PlacementStep::Put(from, to) => match self.move_entry(&from, &to) {
                    Ok(next) => steps.extend(next),
                    Err(error) => self.report.record_failure(&to, error_message(&error)),
                },
                PlacementStep::Merge(mut entries, to, like) => match entries.next() {
                    Some(Ok(entry)) => {
                        let next = PlacementStep::Put(entry.path(), to.join(entry.file_name()));
                        steps.push(PlacementStep::Merge(entries, to, like));
                        steps.push(next);
                    }
                    Some(Err(error)) => self.report.record_failure(&to, error_message(&error)),
                    None => {
                        if let Some(like) = like {
                            copy_mode(&to, &like);
                        }
                    }
                },
            }
        }
    }

    fn move_entry(&self, from: &Path, to: &Path) -> io::Result<Option<PlacementStep>> {
        let new = fs::symlink_metadata(from)?;
        let Some(old) = if_present(fs::symlink_metadata(to))? else { return move_replacing(from, to, &new) };

        if old.is_symlink() && !new.is_symlink() {
            let real = behind_links(to)?
                .ok_or_else(|| io::Error::other("cannot replace a link to an open file descriptor"))?;
            let real = resolve_symlinks(&real)?;
            if self.target.confined && !self.bounds.as_ref().is_some_and(|bounds| real.starts_with(bounds)) {
                let real = shown(&real);
                return Err(io::Error::other(format!(
                    "is a link to {real}, outside the destination; copy to that path directly to write there"
                )));
            }
            return Ok(Some(PlacementStep::Put(from.to_owned(), real)));
        }

        match (new.is_dir(), old.is_dir()) {
            (true, true) => merge_directory(from, to, new).map(Some),
            (true, false) => Err(io::Error::other("cannot replace a file with a directory")),
            (false, true) => Err(io::Error::other("cannot replace a directory with a file")),
            (false, false) if old.is_file() || old.is_symlink() => move_replacing(from, to, &new),
            (false, false) if old.file_type().is_fifo() && new.file_type().is_fifo() => move_replacing(from, to, &new),
            (false, false) => Err(io::Error::other("cannot replace a special file")),
        }
    }
}

/// Hashes a file's data with its offsets, without reading its holes.
fn hash(path: &Path) -> Option<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    let add = |offset: u64, data: Vec<u8>| {
        hasher.update(&offset.to_le_bytes()).update(&data);
        Ok(())
    };
    let file = File::open(path).ok()?;
    content::read_chunks(&file, file.metadata().ok()?.len(), true, add).flatten().ok()?;
    Some(hasher.finalize())
}

/// Resolves all symlinks and `..` components in an absolute path whose last component need not exist.
///
/// Resolving only the parent is not enough: the parent of both `dest/..` and `dest/link/.` is `dest`.
fn resolve_symlinks(path: &Path) -> io::Result<PathBuf> {
    match (fs::canonicalize(path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == ErrorKind::NotFound => {
            Ok(fs::canonicalize(parent)?.join(name))
        }
        (resolved, ..) => resolved,
    }
}

fn merge_directory(from: &Path, to: &Path, new_metadata: Metadata) -> io::Result<PlacementStep> {
    // Make the directory writable, since files are about to be moved out of it.
    grant_owner_access(from);
    let entries = fs::read_dir(from)?;
    // An earlier copy may have made the destination read-only. It gets its final mode after the merge. If it belongs to
    // another user, each entry that cannot be moved is reported.
    grant_owner_access(to);
    Ok(PlacementStep::Merge(entries, to.to_owned(), Some(new_metadata)))
}

/// Moves the file or directory `from`, whose metadata is `new_metadata`, to `to`. The caller must have checked that
/// anything at `to` may be replaced. If renaming fails, a file is copied instead. For a directory, this then returns
/// the remaining step of moving its entries one by one.
fn move_replacing(from: &Path, to: &Path, new_metadata: &Metadata) -> io::Result<Option<PlacementStep>> {
    let was_closed = new_metadata.is_dir() && grant_owner_access(from);
    match fs::rename(from, to) {
        Ok(()) => {
            if was_closed {
                fs::set_permissions(to, new_metadata.permissions())?;
            }
            Ok(None)
        }
        // The destination is on another file system, is in a read-only directory, or is a mount point.
        Err(error) if new_metadata.is_dir() => {
            fs::create_dir(to).map_err(|_| error)?;
            merge_directory(from, to, new_metadata.clone()).map(Some)
        }
        Err(error) if !new_metadata.is_file() => {
            if fs::symlink_metadata(to).is_ok() {
                fs::remove_file(to)?;
            }
            if new_metadata.is_symlink() {
                std::os::unix::fs::symlink(fs::read_link(from)?, to).map_err(|_| error)?;
            } else {
                os::create_fifo(to, Mode::RWXU).map_err(|_| error)?;
            }
            copy_mode(to, new_metadata);
            Ok(None)
        }
        Err(_) => overwrite_file(from, to, new_metadata).map(|()| None),
    }
}

/// Copies a file's contents into the existing file at `to`, or into a new one.
pub(super) fn overwrite_file(from: &Path, to: &Path, new_metadata: &Metadata) -> io::Result<()> {
    let is_new = fs::symlink_metadata(to).is_err();
    let (source, target) = (File::open(from)?, File::create(to)?);
    let written = copy_content(&source, &target, new_metadata.len());
    if written.is_err() && is_new {
        let _ = fs::remove_file(to);
    }
    written?;
    // Only the file's owner may set its time.
    let _ = target.set_modified(new_metadata.modified()?);
    copy_mode(to, new_metadata);
    Ok(())
}

/// Tries to give a file the permissions in `source_metadata`. Does nothing for a symlink.
fn copy_mode(path: &Path, source_metadata: &Metadata) {
    if !source_metadata.is_symlink() {
        let _ = fs::set_permissions(path, source_metadata.permissions());
    }
}
