//! The sending side of a copy, which walks the files and writes them to the stream.
//!
//! A file may be written while it is being read. Only the length that it had when it was opened is sent, so that an
//! ever-growing log still ends.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, ReadDir};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use remuda_wire::agent::v1::copy_part::Part;
use remuda_wire::agent::v1::{CopiedData, CopiedEnd, CopiedFile, CopyDone, CopyPart, FileKind};
use rustix::fs::OFlags;

use super::{Report, content, error_message, limits, parts, stage};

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
pub struct Sender<'a, W: Write> {
    to: BufWriter<W>,
    buffer: Vec<u8>,
    report: &'a mut Report,
    /// The hard-linked files sent so far, mapping device and inode to the path in the copy.
    sent: HashMap<(u64, u64), PathBuf>,
}

impl<'a, W: Write> Sender<'a, W> {
    /// Creates a sender that writes to the stream `to`.
    pub fn new(to: W, report: &'a mut Report) -> Self {
        let to = BufWriter::with_capacity(limits::WRITE_BUFFER_BYTES, to);
        Self { to, buffer: Vec::new(), report, sent: HashMap::new() }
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
            Ok(found) if found.is_dir() => self.send_directory(path, name, &found)?,
            Ok(found) if found.is_file() => self.send_file(path, name, false)?,
            // Pipes and terminals are read as a stream.
            Ok(found) if !found.file_type().is_socket() => match File::open(path) {
                Ok(file) => self.stream(path, name, file)?,
                Err(error) => self.report.record_failure(path, error_message(&error)),
            },
            Ok(_) => self.report.record_failure(path, "is a socket"),
            Err(error) if error.kind() == ErrorKind::NotFound => self.report.record_missing_file(path),
            Err(error) => self.report.record_failure(path, error_message(&error)),
        }
        Ok(())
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
                    self.to.flush()?;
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
        self.to.flush()
    }

    fn add(&mut self, part: Part) -> io::Result<()> {
        parts::write_message(&mut self.to, &CopyPart { part: Some(part) }, &mut self.buffer)
    }

    fn send_directory(&mut self, root: &Path, name: OsString, found: &Metadata) -> io::Result<()> {
        let mut open = Vec::from_iter(self.enter_directory(root, name, found)?);

        while let Some((directory, entries)) = open.last_mut() {
            match entries.next() {
                // Skip the staging directory of another copy that is in progress.
                Some(Ok(entry)) if stage::is_staging_name(&entry.file_name()) => {}
                Some(Ok(entry)) => {
                    let (path, name) = (entry.path(), entry.file_name());
                    match fs::symlink_metadata(&path) {
                        Ok(found) if found.is_dir() => open.extend(self.enter_directory(&path, name, &found)?),
                        Ok(found) => self.send_entry(&path, name, &found, path.strip_prefix(root).unwrap_or(&path))?,
                        Err(error) => self.report.record_unreadable(&path, &error),
                    }
                }
                Some(Err(error)) => self.report.record_failure(directory, error_message(&error)),
                None => {
                    open.pop();
                    self.end_entry(0)?;
                }
            }
        }
        Ok(())
    }

    /// Announces a directory, and returns its path and entries. Returns `None` if it cannot be read.
    fn enter_directory(
        &mut self,
        path: &Path,
        name: OsString,
        found: &Metadata,
    ) -> io::Result<Option<(PathBuf, ReadDir)>> {
        let entries = fs::read_dir(path).inspect_err(|error| self.report.record_unreadable(path, error));
        let Ok(entries) = entries else { return Ok(None) };
        self.begin_entry(name, FileKind::Folder, found, Vec::new())?;
        Ok(Some((path.to_owned(), entries)))
    }

    /// Sends a file, symlink or named pipe that was found in a directory. Sockets and devices are skipped with a
    /// warning. `copy_path` is the entry's path within the copy, by which later hard links refer to it.
    fn send_entry(&mut self, path: &Path, name: OsString, metadata: &Metadata, copy_path: &Path) -> io::Result<()> {
        let kind = metadata.file_type();
        let inode = (metadata.dev(), metadata.ino());
        if kind.is_symlink() {
            match fs::read_link(path) {
                Ok(target) => self.send_empty(name, FileKind::Link, metadata, target)?,
                Err(error) => self.report.record_unreadable(path, &error),
            }
        } else if kind.is_fifo() {
            self.send_empty(name, FileKind::Pipe, metadata, PathBuf::new())?;
        } else if !kind.is_file() {
            let kind = if kind.is_socket() { "socket" } else { "device" };
            self.report.warn(path, format_args!("skipped because it is a {kind}"));
        } else if let Some(first) = self.sent.get(&inode).filter(|_| metadata.nlink() > 1).cloned() {
            self.send_empty(name, FileKind::Same, metadata, first)?;
        } else {
            self.send_file(path, name, true)?;
            self.sent.extend((metadata.nlink() > 1).then(|| (inode, copy_path.to_owned())));
        }
        Ok(())
    }

    /// Sends an entry that has no contents. `target` is where a link points.
    fn send_empty(&mut self, name: OsString, kind: FileKind, metadata: &Metadata, target: PathBuf) -> io::Result<()> {
        self.begin_entry(name, kind, metadata, target.into_os_string().into_vec())?;
        self.end_entry(0)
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
        let opened = content::open(path, if is_directory_entry { OFlags::NOFOLLOW } else { OFlags::empty() });
        match opened.and_then(|file| Ok((file.metadata()?, file))) {
            Ok((found, file)) if found.is_file() => self.send_open_file(path, name, file, &found)?,
            Ok(_) => self.report.record_failure(path, "is no longer a regular file"),
            Err(error) if is_directory_entry => self.report.record_unreadable(path, &error),
            Err(error) => self.report.record_failure(path, error_message(&error)),
        }
        Ok(())
    }

    fn send_open_file(&mut self, path: &Path, name: OsString, file: File, found: &Metadata) -> io::Result<()> {
        self.begin_entry(name, FileKind::File, found, Vec::new())?;
        if is_kernel_generated(&file, found) {
            return self.send_until_eof(path, file);
        }

        // Only look for holes if there must be some, since each lookup costs a system call.
        let has_holes = found.blocks() * 512 < found.len();
        let send_chunk = |offset, data| self.add(Part::Data(CopiedData { offset, data }));
        match content::read_chunks(&file, found.len(), has_holes, send_chunk)? {
            Ok(size) => {
                let version = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
                if size != found.len() || !file.metadata().is_ok_and(|now| version(&now) == version(found)) {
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
}

/// Returns `true` if the kernel generates a file's contents on read, as in `/proc` and `/sys`. Such a file reports a
/// size of zero or one page, whatever it contains.
fn is_kernel_generated(file: &File, metadata: &Metadata) -> bool {
    let has_no_blocks = || rustix::fs::fstatvfs(file).is_ok_and(|disk| disk.f_blocks == 0);
    metadata.blocks() == 0 && metadata.len() <= limits::MAX_MEMORY_PAGE_BYTES && has_no_blocks()
}
