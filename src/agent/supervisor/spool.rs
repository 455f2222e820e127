//! A size-limited byte stream on disk, with stable offsets.
//!
//! The stream `out` is split into segments, each a file `out.N` where N is the offset of its first byte. At its size
//! limit, the writer drops the oldest segment, or waits if a reader is following it (see `follower`). Data that cannot
//! be written, as on a full disk, leaves a gap. A reader that asks for dropped bytes gets the next ones that exist,
//! with their offset. The stream therefore needs no index and no repair after a crash.
//!
//! # Invariants
//!
//! * A byte's offset never changes. The end offset counts everything ever appended, including dropped bytes.
//! * The disk holds at most the limit plus one segment, plus anything appended when there was no room.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use remuda_daemon::io_errors::{if_present, ignore_not_found};

use super::follower::lock_segment_if_unused;
use super::spare;

/// A contiguous run of bytes from a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chunk {
    /// The stream offset of the first byte.
    pub offset: u64,
    /// The bytes, which are never empty.
    pub data: Vec<u8>,
}

/// A writer that appends to a size-limited byte stream, which is stored on disk as a series of segment files.
#[derive(Debug)]
pub(crate) struct SpoolWriter {
    stream: PathBuf,
    /// The segment being written, or `None` if the next append must start a new one.
    current: Option<File>,
    begin: u64,
    end: u64,
    segment: u64,
    limit: u64,
    /// Whether enough old segment files have been deleted for the next one to fit within the size limit. This needs no
    /// second check, since only this writer adds segments.
    has_room: bool,
    /// How long to wait for a reader to connect before dropping unread data.
    reader_timeout: Duration,
    /// Whether a reader may connect, so that `reader_timeout` applies.
    may_get_reader: bool,
    /// The time at which we first noticed that no reader was following.
    unread_since: Option<Instant>,
}

impl SpoolWriter {
    /// Opens a stream for appending. No file is created until there is data to write.
    pub(crate) fn open(stream: &Path, segment: u64, limit: u64) -> io::Result<Self> {
        let end = end_offset(stream)?;
        let stream = stream.to_path_buf();
        Ok(Self {
            stream,
            current: None,
            begin: end,
            end,
            segment,
            limit,
            has_room: false,
            reader_timeout: Duration::ZERO,
            may_get_reader: true,
            unread_since: None,
        })
    }

    /// Makes the writer wait up to `reader_timeout` for a reader to connect before it drops data.
    pub(crate) fn set_reader_timeout(&mut self, reader_timeout: Duration) {
        self.reader_timeout = reader_timeout;
    }

    /// Makes the writer drop data without waiting for a first reader. It still waits for a reader to reconnect.
    pub(crate) fn skip_wait_for_first_reader(&mut self) {
        self.may_get_reader = false;
    }

    /// Returns the total number of bytes appended so far.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of bytes that can be appended without dropping data that a reader needs. This must be cheap,
    /// because it is called on every event, even for a silent job.
    pub(crate) fn available_capacity(&mut self) -> u64 {
        let rest = (self.begin + self.segment).saturating_sub(self.end);
        if self.current.is_some() && rest > 0 {
            return rest;
        }
        // Ignore errors here. They recur during the append, which accounts for them.
        if self.has_room || self.drop_oldest_segments().unwrap_or(true) { self.segment } else { 0 }
    }

    /// Appends data, whether or not there is room. Bytes that cannot be written count as dropped, since a write error
    /// must not stop the job.
    pub(crate) fn append(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let room = (self.begin + self.segment).saturating_sub(self.end);
            let part = usize::try_from(room).unwrap_or(usize::MAX).min(data.len());
            if part == 0 || self.current.is_none() {
                self.begin = self.end;
                self.current = self.next_segment().ok();
                let part = usize::try_from(self.segment).unwrap_or(usize::MAX).min(data.len());
                self.write_to_segment(&data[..part]);
                data = &data[part..];
                continue;
            }
            self.write_to_segment(&data[..part]);
            data = &data[part..];
        }
    }

    fn write_to_segment(&mut self, data: &[u8]) {
        let written = self.current.as_mut().map(|file| file.write_all(data));
        if !matches!(written, Some(Ok(()))) {
            // If the spare space fails too, the next append starts a new segment at the correct offset.
            self.current = self.write_to_reserved_space(data);
        }
        self.end += data.len() as u64;
    }

    /// Writes the part of `data` that did not fit on the disk to the stream's preallocated spare file, and returns that
    /// file. Returns `None` if the spare file was already used or the write fails.
    fn write_to_reserved_space(&mut self, data: &[u8]) -> Option<File> {
        let on_disk = fs::metadata(segment_path(&self.stream, self.begin)).map_or(0, |segment| segment.len());
        let begin = (self.begin + on_disk).max(self.end);
        let rest = data.get(usize::try_from(begin - self.end).ok()?..)?;
        let mut file = spare::take_reserved_output_file(&self.stream, &segment_path(&self.stream, begin))?;
        (self.begin, self.has_room) = (begin, false);
        file.write_all(rest).ok()?;
        Some(file)
    }

    fn next_segment(&mut self) -> io::Result<File> {
        if !self.has_room {
            self.drop_oldest_segments()?;
        }
        self.has_room = false;
        open_segment(&self.stream, self.begin)
    }

    /// Deletes the stream's oldest segment files, so that a new one fits within the size limit. Returns `false` if a
    /// reader still needs them.
    fn drop_oldest_segments(&mut self) -> io::Result<bool> {
        let segments = segment_offsets(&self.stream)?;
        let keep = (self.limit / self.segment).max(1);
        let surplus = (segments.len() as u64 + 1).saturating_sub(keep);
        for (index, begin) in segments.iter().enumerate().take(usize::try_from(surplus).unwrap_or(usize::MAX)) {
            let path = segment_path(&self.stream, *begin);
            let Some(_locked) = lock_segment_if_unused(&path)? else {
                self.note_reader();
                return Ok(false);
            };
            if self.should_wait_for_reader(&segments[index + 1..]) {
                return Ok(false);
            }
            fs::remove_file(path)?;
        }
        self.has_room = true;
        Ok(true)
    }

    /// Returns `true` if the stream's oldest segment file should be kept because a reader may still ask for it.
    /// `later_segments` has the offsets of the other segments. Without a reader, the wait ends after `reader_timeout`.
    fn should_wait_for_reader(&mut self, later_segments: &[u64]) -> bool {
        let followed = |begin: &u64| matches!(lock_segment_if_unused(&segment_path(&self.stream, *begin)), Ok(None));
        if let Some(slowest) = later_segments.iter().position(followed) {
            self.note_reader();
            // Keep one segment behind the reader, because the bytes in flight are needed again if its connection
            // breaks. A reader in the newest segment cannot advance, so waiting for it would never end.
            return slowest == 0 && later_segments.len() > 1;
        }
        self.may_get_reader && self.unread_since.get_or_insert_with(Instant::now).elapsed() < self.reader_timeout
    }

    fn note_reader(&mut self) {
        self.may_get_reader = true;
        self.unread_since = None;
    }
}

/// Writes `data` as a new segment file at `end`, the stream's current end offset. The stream must have no other writer.
/// Returns the number of bytes written.
pub(super) fn append_segment(stream: &Path, end: u64, data: &[u8]) -> usize {
    if data.is_empty() {
        return 0;
    }
    let Ok(mut file) = open_segment(stream, end) else { return 0 };
    let mut taken = 0;
    while taken < data.len() {
        match file.write(&data[taken..]) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => break,
            Ok(count) => taken += count,
        }
    }
    taken
}

fn open_segment(stream: &Path, start_offset: u64) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(segment_path(stream, start_offset))
}

/// Returns the stream's end offset, according to the segments on disk.
pub(crate) fn end_offset(stream: &Path) -> io::Result<u64> {
    offset_range(stream).map(|extent| extent.end)
}

/// Returns the range from the first byte that still exists to the end of the stream.
pub(super) fn offset_range(stream: &Path) -> io::Result<Range<u64>> {
    loop {
        let segments = segment_offsets(stream)?;
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(0..0) };
        match fs::metadata(segment_path(stream, *last)) {
            Ok(found) => return Ok(*first..last + found.len()),
            // The segment was removed after we listed it, for example by a client that has read everything.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reads up to `max` bytes, starting at `offset` or at the next byte that still exists. Returns `None` if there are
/// none yet.
#[cfg(test)]
pub(crate) fn read(stream: &Path, offset: u64, max: usize) -> io::Result<Option<Chunk>> {
    super::follower::StreamFollower::new(stream.to_owned(), offset).next(max)
}

/// Deletes all segments of a stream that is no longer being written. Concurrent calls are safe.
pub(super) fn remove(stream: &Path) -> io::Result<()> {
    let remove = |begin| ignore_not_found(fs::remove_file(segment_path(stream, begin)));
    segment_offsets(stream)?.into_iter().try_for_each(remove)
}

pub(super) fn segment_offsets(stream: &Path) -> io::Result<Vec<u64>> {
    let (Some(directory), Some(name)) = (stream.parent(), stream.file_name()) else { return Ok(Vec::new()) };
    let Some(entries) = if_present(fs::read_dir(directory))? else { return Ok(Vec::new()) };
    let begin = |file: &OsStr| {
        let begin = file.as_bytes().strip_prefix(name.as_bytes())?.strip_prefix(b".")?;
        std::str::from_utf8(begin).ok()?.parse().ok()
    };
    let mut begins: Vec<u64> = entries.flatten().filter_map(|entry| begin(&entry.file_name())).collect();
    begins.sort_unstable();
    Ok(begins)
}

pub(super) fn segment_path(stream: &Path, start_offset: u64) -> PathBuf {
    let mut path = stream.as_os_str().to_owned();
    path.push(format!(".{start_offset:020}"));
    path.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(stream: &Path, mut offset: u64) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        while let Some(chunk) = read(stream, offset, 7).unwrap() {
            offset = chunk.offset + chunk.data.len() as u64;
            chunks.push(chunk);
        }
        chunks
    }

    #[test]
    fn drops_the_oldest_bytes_and_keeps_offsets() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let bytes: Vec<u8> = (0..100).collect();
        let mut writer = SpoolWriter::open(&stream, 10, 30).unwrap();
        for part in bytes.chunks(9) {
            writer.append(part);
        }
        assert_eq!((writer.end(), end_offset(&stream).unwrap()), (100, 100));
        let chunks = all(&stream, 0);
        assert!(chunks[0].offset >= 70, "at most three segments are kept");
        for chunk in &chunks {
            let from = usize::try_from(chunk.offset).unwrap();
            assert_eq!(chunk.data, bytes[from..from + chunk.data.len()]);
        }
        assert_eq!(chunks.last().map(|chunk| chunk.offset + chunk.data.len() as u64), Some(100));
    }

    #[test]
    fn reopened_writer_continues_at_the_end() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        SpoolWriter::open(&stream, 10, 1000).unwrap().append(b"hello ");
        SpoolWriter::open(&stream, 10, 1000).unwrap().append(b"world, again");
        let text: Vec<u8> = all(&stream, 0).into_iter().flat_map(|chunk| chunk.data).collect();
        assert_eq!(text, b"hello world, again");
        assert_eq!((end_offset(&stream).unwrap(), read(&stream, 18, 10).unwrap()), (18, None));
    }

    #[test]
    fn idle_writer_does_not_rescan_its_directory() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let mut writer = SpoolWriter::open(&stream, 10, 20).unwrap();
        assert_eq!(writer.available_capacity(), 10);
        // If the writer listed the directory, it would find too many segments and drop some.
        for begin in 0..5 {
            fs::write(segment_path(&stream, begin), "x").unwrap();
        }
        assert_eq!(writer.available_capacity(), 10);
        assert_eq!(segment_offsets(&stream).unwrap().len(), 5);
        writer.append(b"0123456789");
        assert_eq!(writer.available_capacity(), 10, "another segment needs room of its own");
        assert_eq!(segment_offsets(&stream).unwrap().len(), 1);
    }

    #[test]
    fn concurrent_removal_does_not_break_extent() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        for _ in 0..50 {
            let mut writer = SpoolWriter::open(&stream, 1, 1000).unwrap();
            writer.append(&[7; 20]);
            std::thread::scope(|scope| {
                let removing = [0; 3].map(|_| scope.spawn(|| remove(&stream)));
                while !removing.iter().all(|one| one.is_finished()) {
                    assert!(offset_range(&stream).unwrap().end <= 20);
                }
                removing.into_iter().for_each(|one| one.join().unwrap().unwrap());
            });
            assert_eq!(offset_range(&stream).unwrap(), 0..0);
        }
    }

    #[test]
    fn failed_write_leaves_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("s/out");
        fs::create_dir(directory.path().join("s")).unwrap();
        let mut writer = SpoolWriter::open(&stream, 10, 100).unwrap();
        writer.append(b"abc");
        fs::rename(directory.path().join("s"), directory.path().join("away")).unwrap();
        writer.append(b"0123456789ABC");
        fs::rename(directory.path().join("away"), directory.path().join("s")).unwrap();
        writer.append(b"xyz");
        assert_eq!(writer.end(), 19);
        let chunks = all(&stream, 0);
        assert_eq!(chunks.first().unwrap().data, b"abc0123");
        assert_eq!(chunks.last().unwrap(), &Chunk { offset: 16, data: b"xyz".to_vec() });
    }
}
