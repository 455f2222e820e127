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
use std::io::{self, BufRead, ErrorKind, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use remuda_wire::agent::v1::copy_part::Part;
use remuda_wire::agent::v1::{CopiedData, CopiedEnd, CopiedFile, FileKind};
use rustix::fs::{AtFlags, CWD, Mode, Timespec, Timestamps};

use super::parts::PartReader;
use super::place::{Arrived, Place, Placer};
use super::stage::Stage;
use super::{Report, at, is_plain, other, path_of, words};

/// The destination of a copy.
#[derive(Debug, Clone)]
pub struct Target {
    /// The path as the user typed it. If it is an existing directory or ends in `/`, the files are put inside it under
    /// their own names.
    pub path: PathBuf,
    /// Whether `path` must be a directory, because several files are being copied.
    pub into_folder: bool,
    /// Whether to refuse symlinks below `path` that lead out of it. An earlier copy may have planted them.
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
    let place = Place::find(target)?;
    let (folder, is_there) = match &place {
        Place::Stream(path) => {
            let opened = OpenOptions::new().write(true).truncate(true).open(path);
            return stream(&mut parts, opened.map_err(|error| at(path, &error))?, path, report);
        }
        Place::Directory(path) => (path.as_path(), true),
        Place::Path(path) | Place::NewFolder(path) => (parent(path), path.exists()),
    };
    let stage = Stage::make(folder, is_there).map_err(|error| at(folder, &error))?;
    let mut arrival = Arrival { stage: &stage, arrived: Vec::new(), open: Vec::new(), way: stage.0.clone(), report };
    while arrival.take(parts.next()?)? {}
    let arrived = arrival.arrived;
    Placer::new(target, report).place(&place, arrived)
}

/// Receives a copy of a single file, writing its contents to `to` as they arrive.
///
/// # Errors
///
/// Fails if the copy is truncated or is not a single file, or if writing fails.
pub fn receive_into(to: impl Write, from: impl BufRead, report: &mut Report) -> io::Result<()> {
    stream(&mut PartReader::new(from), to, Path::new("-"), report)
}

fn stream(
    parts: &mut PartReader<impl BufRead>,
    mut to: impl Write,
    path: &Path,
    report: &mut Report,
) -> io::Result<()> {
    let (mut written, zeros, mut has_begun) = (0, [0; 64 << 10], false);
    let fill = |to: &mut dyn Write, written: &mut u64, until: u64| -> io::Result<()> {
        while *written < until {
            let length = usize::try_from(until - *written).unwrap_or(usize::MAX).min(zeros.len());
            to.write_all(&zeros[..length])?;
            *written += length as u64;
        }
        Ok(())
    };
    loop {
        match parts.next()? {
            Part::Begin(_) if has_begun => return Err(other(path, "takes one file")),
            Part::Begin(file) if file.kind() == FileKind::File => has_begun = true,
            Part::Begin(_) => {
                return Err(other(path, "takes a file, and no folder: `tar` on the worker writes one as a stream"));
            }
            Part::Data(CopiedData { offset, data }) => {
                fill(&mut to, &mut written, offset)?;
                to.write_all(&data)?;
                written += data.len() as u64;
            }
            Part::End(CopiedEnd { cut: true, .. }) => report.failed(path, "has only a part of the file"),
            Part::End(CopiedEnd { size, .. }) => fill(&mut to, &mut written, size)?,
            Part::Done(_) => return to.flush(),
        }
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The state of a copy that is being unpacked into its staging directory.
struct Arrival<'a> {
    stage: &'a Stage,
    arrived: Vec<Arrived>,
    open: Vec<Open>,
    /// The staging path of the innermost open file or directory.
    way: PathBuf,
    report: &'a mut Report,
}

struct Open {
    file: CopiedFile,
    /// The open file, or `None` if the entry is not a regular file or could not be created.
    content: Option<File>,
    is_made: bool,
}

impl Arrival<'_> {
    /// Handles one part of the stream. Returns `false` at the end of the copy.
    fn take(&mut self, part: Part) -> io::Result<bool> {
        match part {
            Part::Begin(file) => self.begin(file)?,
            Part::Data(CopiedData { offset, data }) => {
                if let Some(Open { content: Some(content), .. }) = self.open.last() {
                    content.write_all_at(&data, offset).map_err(|error| self.no_room(&error))?;
                }
            }
            Part::End(end) => self.end(&end)?,
            Part::Done(_) if self.open.is_empty() => return Ok(false),
            Part::Done(_) => return Err(bad("it ends within a file")),
        }
        Ok(true)
    }

    fn begin(&mut self, mut file: CopiedFile) -> io::Result<()> {
        let name = OsString::from_vec(std::mem::take(&mut file.name));
        match self.open.last() {
            Some(open) if open.file.kind() != FileKind::Folder => return Err(bad("a file is within a file")),
            Some(_) if !is_plain(&name) => return Err(bad("a name is none")),
            Some(open) if !open.is_made => {
                self.open.push(Open { file, content: None, is_made: false });
                self.way.push(name);
                return Ok(());
            }
            Some(_) => self.way.push(name),
            // A top-level entry may have an empty name, meaning that only its contents are copied.
            None if name.is_empty() || is_plain(&name) => {
                self.way.push(self.arrived.len().to_string());
                self.arrived.push(Arrived { path: self.way.clone(), name });
            }
            None => return Err(bad("a name is none")),
        }
        let made = self.make(&file);
        let is_made = made.is_ok();
        let content = match made {
            Ok(content) => content,
            // Report and skip a path that is too long, or a symlink or pipe that this file system does not support.
            Err(error)
                if error.kind() == ErrorKind::InvalidFilename
                    || !matches!(file.kind(), FileKind::File | FileKind::Folder) =>
            {
                self.report.failed(&self.shown(), words(&error));
                None
            }
            Err(error) => return Err(self.no_room(&error)),
        };
        self.open.push(Open { file, content, is_made });
        Ok(())
    }

    /// Creates the entry that has just begun, accessible only to its owner until it is complete.
    fn make(&self, file: &CopiedFile) -> io::Result<Option<File>> {
        let path = &self.way;
        match file.kind() {
            FileKind::File => OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map(Some),
            FileKind::Folder => fs::DirBuilder::new().mode(0o700).create(path).map(|()| None),
            FileKind::Link => std::os::unix::fs::symlink(path_of(file.target.clone()), path).map(|()| None),
            FileKind::Pipe => Ok(rustix::fs::mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).map(|()| None)?),
            FileKind::Same => {
                let first = self.earlier(&path_of(file.target.clone()))?;
                // Fall back to copying, since not all file systems support hard links.
                fs::hard_link(&first, path).or_else(|_| fs::copy(&first, path).map(drop)).map(|()| None)
            }
            FileKind::Unspecified => {
                Err(io::Error::new(ErrorKind::Unsupported, "is of a kind that this release does not know"))
            }
        }
    }

    /// Returns the staging path of an earlier file of this copy, given its path within the copy.
    fn earlier(&self, path: &Path) -> io::Result<PathBuf> {
        let mut found = self.arrived.last().map(|outermost| outermost.path.clone()).unwrap_or_default();
        for name in path.iter() {
            if !is_plain(name) || !fs::symlink_metadata(&found)?.is_dir() {
                return Err(bad("another name is for no file of the copy"));
            }
            found.push(name);
        }
        if fs::symlink_metadata(&found)?.is_file() { Ok(found) } else { Err(bad("another name is for no file")) }
    }

    fn end(&mut self, end: &CopiedEnd) -> io::Result<()> {
        let Some(Open { file, content, is_made }) = self.open.pop() else { return Err(bad("it ends twice")) };
        if end.cut && is_made {
            fs::remove_file(&self.way)?;
        } else if is_made {
            if let Some(content) = &content {
                content.set_len(end.size).map_err(|error| self.no_room(&error))?;
            }
            self.finish(&file, content.as_ref());
        }
        self.way.pop();
        Ok(())
    }

    /// Sets an entry's timestamps and permissions, where the file system supports them.
    fn finish(&self, file: &CopiedFile, content: Option<&File>) {
        if file.kind() == FileKind::Same {
            return;
        }
        if let Some(modified) = &file.modified {
            let time = Timespec { tv_sec: modified.seconds, tv_nsec: modified.nanos.into() };
            let times = Timestamps { last_access: time, last_modification: time };
            let _ = match content {
                Some(content) => rustix::fs::futimens(content, &times),
                None => rustix::fs::utimensat(CWD, &self.way, &times, AtFlags::SYMLINK_NOFOLLOW),
            };
        }
        let mode = Permissions::from_mode(file.mode & 0o1777);
        let _ = match (content, file.kind()) {
            (Some(content), _) => content.set_permissions(mode),
            (None, FileKind::Link) => Ok(()),
            (None, _) => fs::set_permissions(&self.way, mode),
        };
    }

    fn no_room(&self, error: &io::Error) -> io::Error {
        at(&self.shown(), error)
    }

    /// Returns the current entry's path within the copy, for messages.
    fn shown(&self) -> PathBuf {
        let inner = self.way.strip_prefix(&self.stage.0).unwrap_or(&self.way);
        let mut names = inner.iter();
        names.next();
        let outermost = self.arrived.last().map_or(OsStr::new(""), |arrived| &arrived.name);
        Path::new(outermost).join(names.as_path())
    }
}

fn bad(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("this is no copy: {why}"))
}
