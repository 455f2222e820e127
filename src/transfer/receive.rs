//! The receiving side of a copy. It unpacks the stream into a staging directory, and moves the files into place once
//! the stream is complete.
//!
//! `place` decides what happens to files that already exist.
//!
//! # Invariants
//!
//! * Nothing is created outside the staging directory while the stream is being read, whatever names and symlinks it
//!   contains. Each name is a single component, and paths only pass through directories that this copy created.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, BufRead, ErrorKind, Read as _, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use remuda_daemon::atomic_file::folder_of;
use remuda_wire::agent::v1::copy_part::Part;
use remuda_wire::agent::v1::{CopiedData, CopiedEnd, CopiedFile, FileKind};
use rustix::fs::Mode;

use super::parts::{PartReader, invalid_stream_error};
use super::place::{CopyDestination, StagedEntry, StagedFileMover};
use super::stage::{StagingDirectory, link_or_copy};
use super::{Report, as_path, error_message, is_plain_name, with_path};

/// The destination of a copy.
#[derive(Debug, Clone)]
pub struct Target {
    /// The path as the user typed it. If it is an existing directory or ends in `/`, the files are put inside it under
    /// their own names.
    pub path: PathBuf,
    /// Whether `path` must be a directory, because several files are being copied.
    pub into_folder: bool,
    /// Whether to refuse to write through symlinks below `path` that lead out of it. An earlier copy from an untrusted
    /// worker may have created such links.
    pub confined: bool,
}

/// Receives a copy from a stream and moves it to the target. Files that cannot be placed are reported. If this returns
/// an error, nothing was changed.
///
/// # Errors
///
/// Fails if the stream is truncated or there is no space for the copy.
pub fn receive(target: &Target, from: impl BufRead, report: &mut Report) -> io::Result<()> {
    let mut parts = PartReader::new(from);
    let place = CopyDestination::find(target)?;
    let (directory, target_exists) = match &place {
        CopyDestination::Stream(path) => {
            let opened = OpenOptions::new().write(true).truncate(true).open(path);
            return receive_stream(&mut parts, opened.map_err(|error| with_path(path, &error))?, path, report);
        }
        CopyDestination::Directory(path) => (path.as_path(), true),
        CopyDestination::Path(path) | CopyDestination::NewDirectory(path) => (folder_of(path), path.exists()),
    };
    let stage = StagingDirectory::create(directory, target_exists).map_err(|error| with_path(directory, &error))?;
    let mut incoming =
        IncomingCopy { stage: &stage, staged: Vec::new(), open: Vec::new(), current_path: stage.0.clone(), report };
    while incoming.handle_part(parts.next()?)? {}
    let staged = incoming.staged;
    StagedFileMover::new(target, report).place(&place, staged)
}

/// Receives a copy of a single file, writing its contents to `to` as they arrive.
///
/// # Errors
///
/// Fails if the copy is truncated or is not a single file, or if writing fails.
pub fn receive_into(to: impl Write, from: impl BufRead, report: &mut Report) -> io::Result<()> {
    receive_stream(&mut PartReader::new(from), to, Path::new("-"), report)
}

fn receive_stream(
    parts: &mut PartReader<impl BufRead>,
    mut to: impl Write,
    path: &Path,
    report: &mut Report,
) -> io::Result<()> {
    let mut written = 0;
    let mut has_begun = false;
    let fill = |to: &mut dyn Write, written: u64, until: u64| {
        let mut zeros = io::BufReader::with_capacity(64 << 10, io::repeat(0).take(until.saturating_sub(written)));
        io::copy(&mut zeros, to)
    };
    let refuse = |reason| Err(with_path(path, &io::Error::other(reason)));

    loop {
        match parts.next()? {
            Part::Begin(_) if has_begun => return refuse("can only receive a single file"),
            Part::Begin(file) if file.kind() == FileKind::File => has_begun = true,
            Part::Begin(_) => return refuse("cannot write a directory to a stream; run `tar` on the worker instead"),
            Part::Data(CopiedData { offset, data }) => {
                written += fill(&mut to, written, offset)? + data.len() as u64;
                to.write_all(&data)?;
            }
            Part::End(CopiedEnd { cut: true, .. }) => report.record_failure(path, "received only part of the file"),
            Part::End(CopiedEnd { size, .. }) => written += fill(&mut to, written, size)?,
            Part::Done(_) => return to.flush(),
        }
    }
}

/// The state of a copy that is being unpacked into its staging directory.
struct IncomingCopy<'a> {
    stage: &'a StagingDirectory,
    staged: Vec<StagedEntry>,
    open: Vec<OpenEntry>,
    /// The staging path of the innermost open file or directory.
    current_path: PathBuf,
    report: &'a mut Report,
}

struct OpenEntry {
    file: CopiedFile,
    /// The open file, or `None` if the entry is not a regular file or could not be created.
    content: Option<File>,
    is_created: bool,
}

impl IncomingCopy<'_> {
    /// Handles one message of the copy stream. Returns `false` at the end of the copy.
    fn handle_part(&mut self, part: Part) -> io::Result<bool> {
        match part {
            Part::Begin(file) => self.begin_entry(file)?,
            Part::Data(CopiedData { offset, data }) => {
                if let Some(OpenEntry { content: Some(content), .. }) = self.open.last() {
                    content.write_all_at(&data, offset).map_err(|error| self.entry_error(&error))?;
                }
            }
            Part::End(end) => self.end_entry(&end)?,
            Part::Done(_) if self.open.is_empty() => return Ok(false),
            Part::Done(_) => return Err(invalid_stream_error("it ends in the middle of a file")),
        }
        Ok(true)
    }

    fn begin_entry(&mut self, mut file: CopiedFile) -> io::Result<()> {
        let name = OsString::from_vec(std::mem::take(&mut file.name));
        match self.open.last() {
            Some(open) if open.file.kind() != FileKind::Folder => {
                return Err(invalid_stream_error("an entry is nested inside a file"));
            }
            Some(_) if !is_plain_name(&name) => return Err(invalid_stream_error("a file name is not allowed")),
            Some(open) if !open.is_created => {
                self.open.push(OpenEntry { file, content: None, is_created: false });
                self.current_path.push(name);
                return Ok(());
            }
            Some(_) => self.current_path.push(name),
            // A top-level entry may have an empty name, meaning that only its contents are copied.
            None if name.is_empty() || is_plain_name(&name) => {
                self.current_path.push(self.staged.len().to_string());
                self.staged.push(StagedEntry { path: self.current_path.clone(), name, files: Vec::new() });
            }
            None => return Err(invalid_stream_error("a file name is not allowed")),
        }

        let made = self.create_entry(&file);
        let is_created = made.is_ok();
        let content = match made {
            Ok(content) => content,
            // Report and skip a path that is too long, or a symlink or pipe that this file system does not support.
            Err(error)
                if error.kind() == ErrorKind::InvalidFilename
                    || !matches!(file.kind(), FileKind::File | FileKind::Folder) =>
            {
                self.report.record_failure(&self.display_path(), error_message(&error));
                None
            }
            Err(error) => return Err(self.entry_error(&error)),
        };

        self.open.push(OpenEntry { file, content, is_created });
        Ok(())
    }

    /// Creates the file, directory or link that the stream has just announced. It is accessible only to its owner until
    /// it is complete.
    fn create_entry(&self, file: &CopiedFile) -> io::Result<Option<File>> {
        let path = &self.current_path;
        match file.kind() {
            FileKind::File => OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map(Some),
            FileKind::Folder => fs::DirBuilder::new().mode(0o700).create(path).map(|()| None),
            FileKind::Link => std::os::unix::fs::symlink(as_path(&file.target), path).map(|()| None),
            FileKind::Pipe => crate::os::create_fifo(path, Mode::RUSR | Mode::WUSR).map(|()| None),
            FileKind::Same => link_or_copy(&self.hard_link_source(as_path(&file.target))?, path).map(|()| None),
            FileKind::Unspecified => {
                Err(io::Error::new(ErrorKind::Unsupported, "has a file type that this release does not support"))
            }
        }
    }

    /// Returns the location in the staging directory of the already received file that a hard link refers to. `path` is
    /// relative to the top-level directory being copied. Fails if it leads outside that directory or is not a regular
    /// file.
    fn hard_link_source(&self, path: &Path) -> io::Result<PathBuf> {
        let mut found = self.staged.last().map(|outermost| outermost.path.clone()).unwrap_or_default();
        for name in path.iter() {
            if !is_plain_name(name) || !fs::symlink_metadata(&found)?.is_dir() {
                return Err(invalid_stream_error("a hard link points outside the copy"));
            }
            found.push(name);
        }
        if !fs::symlink_metadata(&found)?.is_file() {
            return Err(invalid_stream_error("a hard link does not point to a regular file"));
        }
        Ok(found)
    }

    fn end_entry(&mut self, end: &CopiedEnd) -> io::Result<()> {
        let Some(OpenEntry { file, content, is_created }) = self.open.pop() else {
            return Err(invalid_stream_error("an end marker has no matching file"));
        };
        if end.cut && is_created {
            fs::remove_file(&self.current_path)?;
        } else if is_created {
            if let Some(content) = &content {
                content.set_len(end.size).map_err(|error| self.entry_error(&error))?;
                if let Some((staged, time)) = self.staged.last_mut().zip(file.modified) {
                    staged.files.push(((time.seconds, time.nanos), self.current_path.clone()));
                }
            }
            // A hard link shares the mode of the file that was received first. Some file systems have no modes.
            if !matches!(file.kind(), FileKind::Same | FileKind::Link) {
                let _ = fs::set_permissions(&self.current_path, Permissions::from_mode(file.mode & 0o1777));
            }
        }
        self.current_path.pop();
        Ok(())
    }

    fn entry_error(&self, error: &io::Error) -> io::Error {
        with_path(&self.display_path(), error)
    }

    /// Returns the current entry's path within the copy, for messages.
    fn display_path(&self) -> PathBuf {
        let inner = self.current_path.strip_prefix(&self.stage.0).unwrap_or(&self.current_path);
        let mut names = inner.iter();
        names.next();
        let outermost = self.staged.last().map_or(OsStr::new(""), |staged| &staged.name);
        Path::new(outermost).join(names.as_path())
    }
}
