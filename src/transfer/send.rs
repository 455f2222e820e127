//! The sending side of a copy, which walks the files and writes them to the stream.
//!
//! A file may be written while it is being read. Only the length that it had when it was opened is sent, so that an
//! ever-growing log still ends.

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

use super::{Report, error_message, limits, parts, stage};

/// Returns the name that a copy of `path` gets in the destination directory. The name is empty if only the contents
/// should be copied, as for `dir/.`.
pub fn name_of(path: &Path) -> OsString {
    let bytes = path.as_os_str().as_bytes();
    let end = bytes.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    match bytes[..end].rsplit(|byte| *byte == b'/').next() {
        Some(b"" | b"." | b"..") | None => OsString::new(),
        Some(name) => OsString::from_vec(name.to_vec()),
    }
}

/// Writes files and directories to a copy stream.
#[derive(Debug)]
pub struct Sender<'a, W> {
    to: W,
    buffer: Vec<u8>,
    report: &'a mut Report,
    /// The hard-linked files sent so far, mapping device and inode to the path in the copy.
    sent: HashMap<(u64, u64), Vec<u8>>,
}

/// A directory that is being walked.
struct OpenDirectory {
    path: PathBuf,
    entries: ReadDir,
    /// The length in bytes of the parent directory's path relative to the root of the copy.
    parent_length: usize,
}

impl<'a, W: Write> Sender<'a, W> {
    /// Creates a sender that writes to the stream `to`.
    pub fn new(to: W, report: &'a mut Report) -> Self {
        Self { to, buffer: Vec::with_capacity(limits::WRITE_BUFFER_BYTES), report, sent: HashMap::new() }
    }

    /// Sends a file or directory, following `path` if it is a symlink. Unreadable files are reported and skipped.
    ///
    /// # Errors
    ///
    /// Fails if writing to the stream fails.
    pub fn send(&mut self, path: &Path) -> io::Result<()> {
        let name = name_of(path);
        self.sent.clear();
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => self.send_directory(path, name, &found),
            Ok(found) if found.is_file() => self.send_file(path, name, false),
            // Pipes and terminals are read as a stream.
            Ok(found) if !found.file_type().is_socket() => match File::open(path) {
                Ok(file) => self.stream(path, name, file),
                Err(error) => self.record_failure(path, &error_message(&error)),
            },
            Ok(_) => self.record_failure(path, "is a socket"),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.report.record_missing_file(path);
                Ok(())
            }
            Err(error) => self.record_failure(path, &error_message(&error)),
        }
    }

    /// Sends everything read from `from` as a regular file called `name`. `path` identifies the source in error
    /// messages.
    ///
    /// # Errors
    ///
    /// Fails if writing to the stream fails.
    pub fn stream(&mut self, path: &Path, name: OsString, from: impl Read) -> io::Result<()> {
        let begin =
            CopiedFile { name: name.into_vec(), kind: FileKind::File.into(), mode: 0o644, ..Default::default() };
        self.add(Part::Begin(begin))?;
        self.send_until_eof(path, from)
    }

    /// Sends the contents of a file of unknown size, followed by its end marker.
    fn send_until_eof(&mut self, path: &Path, mut from: impl Read) -> io::Result<()> {
        let mut offset = 0;
        loop {
            let mut data = vec![0; limits::MAX_DATA_CHUNK_BYTES];
            match from.read(&mut data) {
                Ok(0) => return self.add(Part::End(CopiedEnd { size: offset, cut: false })),
                Ok(length) => {
                    data.truncate(length);
                    self.add(Part::Data(CopiedData { offset, data }))?;
                    // Flush, so that the receiver sees the data immediately.
                    self.flush()?;
                    offset += length as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    self.report.record_failure(path, error_message(&error));
                    return self.add(Part::End(CopiedEnd { size: offset, cut: true }));
                }
            }
        }
    }

    /// Completes the copy. Until this is called, nothing changes on the receiving side.
    ///
    /// # Errors
    ///
    /// Fails if writing to the stream fails.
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
        parts::encode_part(part, &mut self.buffer);
        if self.buffer.len() + limits::MAX_DATA_CHUNK_BYTES > limits::WRITE_BUFFER_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn record_failure(&mut self, path: &Path, reason: &str) -> io::Result<()> {
        self.report.record_failure(path, reason);
        Ok(())
    }

    fn send_directory(&mut self, path: &Path, name: OsString, found: &Metadata) -> io::Result<()> {
        // The current path in the copy, which later hard links refer to.
        let mut copy_path = Vec::new();
        let mut open: Vec<OpenDirectory> = self.enter_directory(path.to_owned(), name, found, 0)?.into_iter().collect();

        while let Some(directory) = open.last_mut() {
            let entry = match directory.entries.next() {
                Some(Ok(entry)) => entry,
                Some(Err(error)) => {
                    self.report.record_failure(&directory.path, error_message(&error));
                    continue;
                }
                None => {
                    copy_path.truncate(directory.parent_length);
                    open.pop();
                    self.end_entry(0)?;
                    continue;
                }
            };

            let path = entry.path();
            let name = entry.file_name();
            if stage::is_staging_name(&name) {
                // Skip the staging directory of another copy that is in progress.
                continue;
            }

            let parent_length = copy_path.len();
            copy_path.extend_from_slice(if parent_length == 0 { b"" } else { b"/" });
            copy_path.extend_from_slice(name.as_bytes());
            match fs::symlink_metadata(&path) {
                Ok(found) if found.is_dir() => {
                    if let Some(entered) = self.enter_directory(path, name, &found, parent_length)? {
                        open.push(entered);
                        continue;
                    }
                }
                Ok(found) => self.send_entry(&path, name, &found, &copy_path)?,
                Err(error) => self.report_unreadable(&path, &error),
            }
            copy_path.truncate(parent_length);
        }
        Ok(())
    }

    fn enter_directory(
        &mut self,
        path: PathBuf,
        name: OsString,
        metadata: &Metadata,
        parent_length: usize,
    ) -> io::Result<Option<OpenDirectory>> {
        match fs::read_dir(&path) {
            Ok(entries) => {
                self.begin_entry(name, FileKind::Folder, metadata, Vec::new())?;
                Ok(Some(OpenDirectory { path, entries, parent_length }))
            }
            Err(error) => {
                self.report_unreadable(&path, &error);
                Ok(None)
            }
        }
    }

    /// Reports an unreadable entry. If it was deleted after its directory was listed, this is only a warning.
    fn report_unreadable(&mut self, path: &Path, error: &io::Error) {
        match error.kind() {
            ErrorKind::NotFound => self.report.warn(path, "was removed during the copy"),
            _ => self.report.record_failure(path, error_message(error)),
        }
    }

    /// Sends a file, symlink or named pipe that was found in a directory. Sockets and devices are skipped with a
    /// warning. `copy_path` is the entry's path within the copy, by which later hard links refer to it.
    fn send_entry(&mut self, path: &Path, name: OsString, metadata: &Metadata, copy_path: &[u8]) -> io::Result<()> {
        let kind = metadata.file_type();
        if kind.is_symlink() {
            match fs::read_link(path) {
                Ok(target) => {
                    self.begin_entry(name, FileKind::Link, metadata, target.into_os_string().into_vec())?;
                    return self.end_entry(0);
                }
                Err(error) => self.report_unreadable(path, &error),
            }
        } else if kind.is_fifo() {
            self.begin_entry(name, FileKind::Pipe, metadata, Vec::new())?;
            return self.end_entry(0);
        } else if !kind.is_file() {
            self.report.warn(
                path,
                if kind.is_socket() { "skipped because it is a socket" } else { "skipped because it is a device" },
            );
        } else if metadata.nlink() > 1 {
            let file = (metadata.dev(), metadata.ino());
            if let Some(first) = self.sent.get(&file).cloned() {
                self.begin_entry(name, FileKind::Same, metadata, first)?;
                return self.end_entry(0);
            }
            self.send_file(path, name, true)?;
            self.sent.insert(file, copy_path.to_vec());
        } else {
            return self.send_file(path, name, true);
        }
        Ok(())
    }

    fn begin_entry(&mut self, name: OsString, kind: FileKind, metadata: &Metadata, target: Vec<u8>) -> io::Result<()> {
        let nanos = i32::try_from(metadata.mtime_nsec()).unwrap_or(0);
        let modified = Some(prost_types::Timestamp { seconds: metadata.mtime(), nanos });
        // Drop the setuid and setgid bits, which would mean something else under a different owner.
        let mode = metadata.mode() & 0o1777;
        self.add(Part::Begin(CopiedFile { name: name.into_vec(), kind: kind.into(), mode, modified, target }))
    }

    fn end_entry(&mut self, size: u64) -> io::Result<()> {
        self.add(Part::End(CopiedEnd { size, cut: false }))
    }

    /// Sends a regular file. Set `is_directory_entry` if it was found in a directory rather than named by the user.
    fn send_file(&mut self, path: &Path, name: OsString, is_directory_entry: bool) -> io::Result<()> {
        // Open without blocking, in case the file has been replaced by a pipe.
        let flags = if is_directory_entry { OFlags::NOFOLLOW | OFlags::NONBLOCK } else { OFlags::NONBLOCK };
        let opened = OpenOptions::new().read(true).custom_flags(flags.bits().cast_signed()).open(path);
        let (file, found) = match opened.and_then(|file| file.metadata().map(|found| (file, found))) {
            Ok(opened) if opened.1.is_file() => opened,
            Ok(_) => return self.record_failure(path, "is no longer a regular file"),
            Err(error) if is_directory_entry => {
                self.report_unreadable(path, &error);
                return Ok(());
            }
            Err(error) => return self.record_failure(path, &error_message(&error)),
        };

        self.begin_entry(name, FileKind::File, &found, Vec::new())?;
        if is_kernel_generated(&file, &found) {
            return self.send_until_eof(path, file);
        }

        match self.send_content(&file, &found)? {
            Ok(size) => {
                let now = file.metadata().ok();
                let is_same = |now: &Metadata| {
                    (now.len(), now.mtime(), now.mtime_nsec()) == (found.len(), found.mtime(), found.mtime_nsec())
                };
                if size != found.len() || !now.is_some_and(|now| is_same(&now)) {
                    self.report.warn(path, "changed while it was copied");
                }
                self.end_entry(size)
            }
            Err(error) => {
                self.report.record_failure(path, error_message(&error));
                self.add(Part::End(CopiedEnd { size: 0, cut: true }))
            }
        }
    }

    /// Sends a file's contents, skipping holes, and returns its size. The inner error is from reading the file, and the
    /// outer one from the stream.
    fn send_content(&mut self, file: &File, metadata: &Metadata) -> io::Result<io::Result<u64>> {
        let size = metadata.len();
        let mut at = 0;
        // Only look for holes if there must be some, since each lookup costs a system call.
        let mut has_holes = metadata.blocks() * 512 < size;

        while at < size {
            let mut until = size;
            if has_holes {
                match next_data_region(file, at) {
                    Ok(Some(piece)) => (at, until) = (piece.0, piece.1.min(size)),
                    Ok(None) => return Ok(Ok(size)),
                    // The file system cannot report holes.
                    Err(_) => has_holes = false,
                }
            }

            while at < until {
                let wanted = usize::try_from(until - at).unwrap_or(usize::MAX).min(limits::MAX_DATA_CHUNK_BYTES);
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

/// Returns `true` if the kernel generates a file's contents on read, as in `/proc` and `/sys`. Such a file reports a
/// size of zero or one page, whatever it contains.
fn is_kernel_generated(file: &File, metadata: &Metadata) -> bool {
    let has_no_blocks = || rustix::fs::fstatvfs(file).is_ok_and(|disk| disk.f_blocks == 0);
    metadata.blocks() == 0 && metadata.len() <= limits::MAX_MEMORY_PAGE_BYTES && has_no_blocks()
}

/// Returns the start and end of the next data region in a file, or `None` if only a hole remains.
pub(super) fn next_data_region(file: &File, from: u64) -> Result<Option<(u64, u64)>, Errno> {
    match rustix::fs::seek(file, SeekFrom::Data(from)) {
        Ok(begin) => Ok(Some((begin, rustix::fs::seek(file, SeekFrom::Hole(begin))?))),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error),
    }
}
