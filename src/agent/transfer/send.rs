//! The side that has the files: it walks through them and writes them into the stream.
//!
//! A file may be written while it is read. It is sent as long as it was when it was opened, so that a log which grows for ever comes
//! to an end.
//!
//! Never here: where the files go.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions, ReadDir};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use remuda_wire::agent::v1::copy_part::Part;
use remuda_wire::agent::v1::{CopiedData, CopiedEnd, CopiedFile, CopyDone, FileKind};
use rustix::fs::{OFlags, SeekFrom};
use rustix::io::Errno;

use super::{Report, limits, parts, stage, words};

/// What the copy of a path is called in a folder that it comes into; empty where only the content is meant.
pub fn name_of(path: &Path) -> OsString {
    let bytes = path.as_os_str().as_bytes();
    let end = bytes.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    match bytes[..end].rsplit(|byte| *byte == b'/').next() {
        Some(b"" | b"." | b"..") | None => OsString::new(),
        Some(name) => OsString::from_vec(name.to_vec()),
    }
}

/// Writes files into a stream.
#[derive(Debug)]
pub struct Sender<'a, W> {
    to: W,
    buffer: Vec<u8>,
    report: &'a mut Report,
    /// Files with several names that were sent, and their path in the copy.
    sent: HashMap<(u64, u64), Vec<u8>>,
}

/// A folder on the way.
struct Open {
    path: PathBuf,
    entries: ReadDir,
    /// How long the path in the copy was without it.
    above: usize,
}

impl<'a, W: Write> Sender<'a, W> {
    /// To this stream.
    pub fn new(to: W, report: &'a mut Report) -> Self {
        Self { to, buffer: Vec::with_capacity(limits::PIECE), report, sent: HashMap::new() }
    }

    /// Sends a file or folder, which may be named by a link to it. One that cannot be read is reported; an error is the stream's.
    ///
    /// # Errors
    /// The stream takes nothing more.
    pub fn send(&mut self, path: &Path) -> io::Result<()> {
        let name = name_of(path);
        self.sent.clear();
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => self.folder(path, name, &found),
            Ok(found) if found.is_file() => self.file(path, name, false),
            // It is read as it comes: a pipe, a terminal.
            Ok(found) if !found.file_type().is_socket() => match File::open(path) {
                Ok(file) => self.stream(path, name, file),
                Err(error) => self.failed(path, &words(&error)),
            },
            Ok(_) => self.failed(path, "is a socket"),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.report.missing(path);
                Ok(())
            }
            Err(error) => self.failed(path, &words(&error)),
        }
    }

    /// Sends what comes from a stream as a file of this name.
    ///
    /// # Errors
    /// The stream takes nothing more.
    pub fn stream(&mut self, path: &Path, name: OsString, from: impl Read) -> io::Result<()> {
        let begin =
            CopiedFile { name: name.into_vec(), kind: FileKind::File.into(), mode: 0o644, ..Default::default() };
        self.add(Part::Begin(begin))?;
        self.all_of(path, from)
    }

    /// Sends the content of a file that has no size, and its end.
    fn all_of(&mut self, path: &Path, mut from: impl Read) -> io::Result<()> {
        let mut offset = 0;
        loop {
            let mut data = vec![0; limits::DATA];
            match from.read(&mut data) {
                Ok(0) => return self.add(Part::End(CopiedEnd { size: offset, cut: false })),
                Ok(length) => {
                    data.truncate(length);
                    self.add(Part::Data(CopiedData { offset, data }))?;
                    // Whoever waits for it may see it now.
                    self.flush()?;
                    offset += length as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    self.report.failed(path, words(&error));
                    return self.add(Part::End(CopiedEnd { size: offset, cut: true }));
                }
            }
        }
    }

    /// Ends the copy. Without this nothing is changed on the other side.
    ///
    /// # Errors
    /// The stream takes nothing more.
    pub fn finish(mut self) -> io::Result<()> {
        self.add(Part::Done(CopyDone {}))?;
        self.flush()?;
        self.to.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn add(&mut self, part: Part) -> io::Result<()> {
        parts::add(part, &mut self.buffer);
        if self.buffer.len() + limits::DATA > limits::PIECE { self.flush() } else { Ok(()) }
    }

    fn failed(&mut self, path: &Path, why: &str) -> io::Result<()> {
        self.report.failed(path, why);
        Ok(())
    }

    fn folder(&mut self, path: &Path, name: OsString, found: &Metadata) -> io::Result<()> {
        // Its path in the copy, by which other names of a file are told.
        let mut way = Vec::new();
        let mut open: Vec<Open> = self.enter(path.to_owned(), name, found, 0)?.into_iter().collect();
        while let Some(folder) = open.last_mut() {
            let entry = match folder.entries.next() {
                Some(Ok(entry)) => entry,
                Some(Err(error)) => {
                    self.report.failed(&folder.path, words(&error));
                    continue;
                }
                None => {
                    way.truncate(folder.above);
                    open.pop();
                    self.end(0)?;
                    continue;
                }
            };
            let (path, name) = (entry.path(), entry.file_name());
            if stage::is_one(&name) {
                // Of another copy that is on its way.
                continue;
            }
            let above = way.len();
            way.extend_from_slice(if above == 0 { b"" } else { b"/" });
            way.extend_from_slice(name.as_bytes());
            match fs::symlink_metadata(&path) {
                Ok(found) if found.is_dir() => {
                    if let Some(entered) = self.enter(path, name, &found, above)? {
                        open.push(entered);
                        continue;
                    }
                }
                Ok(found) => self.entry(&path, name, &found, &way)?,
                Err(error) => self.missed(&path, &error),
            }
            way.truncate(above);
        }
        Ok(())
    }

    fn enter(&mut self, path: PathBuf, name: OsString, found: &Metadata, above: usize) -> io::Result<Option<Open>> {
        match fs::read_dir(&path) {
            Ok(entries) => {
                self.begin(name, FileKind::Folder, found, Vec::new())?;
                Ok(Some(Open { path, entries, above }))
            }
            Err(error) => {
                self.missed(&path, &error);
                Ok(None)
            }
        }
    }

    /// One that was removed since its folder was read is not missed.
    fn missed(&mut self, path: &Path, error: &io::Error) {
        match error.kind() {
            ErrorKind::NotFound => self.report.noted(path, "was removed meanwhile"),
            _ => self.report.failed(path, words(error)),
        }
    }

    /// Anything but a folder, in a folder.
    fn entry(&mut self, path: &Path, name: OsString, found: &Metadata, way: &[u8]) -> io::Result<()> {
        let kind = found.file_type();
        if kind.is_symlink() {
            match fs::read_link(path) {
                Ok(target) => {
                    self.begin(name, FileKind::Link, found, target.into_os_string().into_vec())?;
                    return self.end(0);
                }
                Err(error) => self.missed(path, &error),
            }
        } else if kind.is_fifo() {
            self.begin(name, FileKind::Pipe, found, Vec::new())?;
            return self.end(0);
        } else if !kind.is_file() {
            self.report
                .noted(path, if kind.is_socket() { "is a socket, and left out" } else { "is a device, and left out" });
        } else if found.nlink() > 1 {
            let file = (found.dev(), found.ino());
            if let Some(first) = self.sent.get(&file).cloned() {
                self.begin(name, FileKind::Same, found, first)?;
                return self.end(0);
            }
            self.file(path, name, true)?;
            self.sent.insert(file, way.to_vec());
        } else {
            return self.file(path, name, true);
        }
        Ok(())
    }

    fn begin(&mut self, name: OsString, kind: FileKind, found: &Metadata, target: Vec<u8>) -> io::Result<()> {
        let nanos = i32::try_from(found.mtime_nsec()).unwrap_or(0);
        let modified = Some(prost_types::Timestamp { seconds: found.mtime(), nanos });
        // With another owner the other bits would mean something else.
        let mode = found.mode() & 0o1777;
        self.add(Part::Begin(CopiedFile { name: name.into_vec(), kind: kind.into(), mode, modified, target }))
    }

    fn end(&mut self, size: u64) -> io::Result<()> {
        self.add(Part::End(CopiedEnd { size, cut: false }))
    }

    /// An ordinary file. `listed`: its folder has named it.
    fn file(&mut self, path: &Path, name: OsString, listed: bool) -> io::Result<()> {
        // One that has become a pipe since must not be waited for.
        let flags = if listed { OFlags::NOFOLLOW | OFlags::NONBLOCK } else { OFlags::NONBLOCK };
        let opened = OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(path);
        let (file, found) = match opened.and_then(|file| file.metadata().map(|found| (file, found))) {
            Ok(opened) if opened.1.is_file() => opened,
            Ok(_) => return self.failed(path, "has become another kind of file"),
            Err(error) if listed => {
                self.missed(path, &error);
                return Ok(());
            }
            Err(error) => return self.failed(path, &words(&error)),
        };
        self.begin(name, FileKind::File, &found, Vec::new())?;
        if is_generated(&file, &found) {
            return self.all_of(path, file);
        }
        match self.content(&file, &found)? {
            Ok(size) => {
                let now = file.metadata().ok();
                let is_same = |now: &Metadata| {
                    (now.len(), now.mtime(), now.mtime_nsec()) == (found.len(), found.mtime(), found.mtime_nsec())
                };
                if size != found.len() || !now.is_some_and(|now| is_same(&now)) {
                    self.report.noted(path, "changed while it was copied");
                }
                self.end(size)
            }
            Err(error) => {
                self.report.failed(path, words(&error));
                self.add(Part::End(CopiedEnd { size: 0, cut: true }))
            }
        }
    }

    /// Sends what a file has, without its holes, and gives its size. The inner error is the file's.
    fn content(&mut self, file: &File, found: &Metadata) -> io::Result<io::Result<u64>> {
        let (size, mut at) = (found.len(), 0);
        // Few files have holes, and each question costs a call.
        let mut has_holes = found.blocks() * 512 < size;
        while at < size {
            let mut until = size;
            if has_holes {
                match next_data(file, at) {
                    Ok(Some(piece)) => (at, until) = (piece.0, piece.1.min(size)),
                    Ok(None) => return Ok(Ok(size)),
                    // The file system does not know.
                    Err(_) => has_holes = false,
                }
            }
            while at < until {
                let wanted = usize::try_from(until - at).unwrap_or(usize::MAX).min(limits::DATA);
                let mut data = vec![0; wanted];
                match rustix::io::pread(file, &mut data[..], at) {
                    Ok(0) => return Ok(Ok(at)),
                    Ok(length) => {
                        data.truncate(length);
                        self.add(Part::Data(CopiedData { offset: at, data }))?;
                        at += length as u64;
                    }
                    Err(Errno::INTR) => {}
                    Err(error) => return Ok(Err(error.into())),
                }
            }
        }
        Ok(Ok(size))
    }
}

/// Whether the kernel makes a file's content as it is read, as in `/proc` and `/sys`. Its size is then 0 or a page, whatever it has.
fn is_generated(file: &File, found: &Metadata) -> bool {
    let has_no_blocks = || rustix::fs::fstatvfs(file).is_ok_and(|disk| disk.f_blocks == 0);
    found.blocks() == 0 && found.len() <= limits::PAGE && has_no_blocks()
}

/// Where the next content of a file begins and ends; none if only a hole follows.
pub(super) fn next_data(file: &File, from: u64) -> Result<Option<(u64, u64)>, Errno> {
    match rustix::fs::seek(file, SeekFrom::Data(from)) {
        Ok(begin) => Ok(Some((begin, rustix::fs::seek(file, SeekFrom::Hole(begin))?))),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error),
    }
}
