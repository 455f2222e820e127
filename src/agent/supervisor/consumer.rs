//! Reads a byte stream on disk destructively, deleting each segment file once it has been consumed.
//!
//! Each segment starts where the previous one ends. The next segment can therefore be opened by name without listing
//! the directory, and a segment never grows once its successor exists. Data goes into pipes with `splice`, so it is not
//! copied.
//!
//! # Invariants
//!
//! * The last segment is never deleted, because its name and length mark the end of the stream.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::{fs, io};

use remuda_daemon::io_errors::if_present;
use rustix::pipe::{SpliceFlags, splice};

use super::spool::segment_path;

/// Reads a byte stream on disk in order, and deletes what it has read.
#[derive(Debug)]
pub(super) struct StreamConsumer {
    stream: PathBuf,
    /// The offset of the next byte to consume.
    offset: u64,
    /// The start offset and file of the segment that has, or will have, the next byte.
    segment: Option<(u64, File)>,
}

impl StreamConsumer {
    /// Creates a consumer at the start of a stream, which need not exist yet.
    pub(super) fn new(stream: PathBuf) -> Self {
        Self { stream, offset: 0, segment: None }
    }

    /// Returns the number of bytes consumed so far.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the number of unread bytes in the current one of the stream's segment files. If that file is used up and
    /// another follows, first deletes it and moves on. Later files may hold more bytes.
    pub(super) fn available(&mut self) -> io::Result<u64> {
        loop {
            if let Some((begin, file)) = &self.segment {
                let left = (begin + file.metadata()?.len()).saturating_sub(self.offset);
                // An empty segment will be filled in place, so stay on it.
                if left > 0 || *begin == self.offset {
                    return Ok(left);
                }
            }
            let Some(next) = if_present(File::open(segment_path(&self.stream, self.offset)))? else { return Ok(0) };
            if let Some((before, _)) = self.segment.replace((self.offset, next)) {
                // If this fails, the segment is deleted with the lease's directory.
                let _ = fs::remove_file(segment_path(&self.stream, before));
            }
        }
    }

    /// Moves up to `max_bytes` into a pipe. Fails if the pipe is full or the filesystem does not support `splice`.
    pub(super) fn splice(&mut self, pipe: impl AsFd, max_bytes: u64) -> io::Result<u64> {
        let Some((begin, file)) = &self.segment else { return Ok(0) };
        let mut from = self.offset - begin;
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let moved = splice(file, Some(&mut from), pipe, None, max_bytes, SpliceFlags::NONBLOCK)? as u64;
        self.offset += moved;
        Ok(moved)
    }

    /// Returns up to `max_bytes` of the next bytes without consuming them.
    pub(super) fn peek(&self, max_bytes: usize) -> io::Result<Vec<u8>> {
        let Some((begin, file)) = &self.segment else { return Ok(Vec::new()) };
        let mut data = vec![0; max_bytes];
        let count = file.read_at(&mut data, self.offset - begin)?;
        data.truncate(count);
        Ok(data)
    }

    /// Consumes `count` bytes that were returned by [`Self::peek`].
    pub(super) fn take(&mut self, count: usize) {
        self.offset += count as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::super::spool::{SpoolWriter, append_segment, offset_range};
    use super::*;

    #[test]
    fn consumes_in_order_and_keeps_only_the_last_segment() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("in");
        let bytes: Vec<u8> = (0..100).collect();
        let mut consumer = StreamConsumer::new(stream.clone());
        assert_eq!(consumer.available().unwrap(), 0, "nothing yet");

        let (mut reader, pipe) = io::pipe().unwrap();
        let mut seen = Vec::new();
        for (round, part) in bytes.chunks(23).enumerate() {
            // Alternate between both ways of writing, since agents of other releases use the first.
            if round % 2 == 0 {
                SpoolWriter::open(&stream, 10, u64::MAX).unwrap().append(part);
            } else {
                assert_eq!(append_segment(&stream, offset_range(&stream).unwrap().end, part), part.len());
            }

            loop {
                let known = consumer.available().unwrap();
                if known == 0 {
                    break;
                }

                let ahead = consumer.peek(3).unwrap();
                let mut moved = vec![0; usize::try_from(consumer.splice(&pipe, known.min(7)).unwrap()).unwrap()];
                reader.read_exact(&mut moved).unwrap();
                assert!(moved.starts_with(&ahead) || ahead.starts_with(&moved));
                seen.extend(moved);
                if let Ok([next]) = <[u8; 1]>::try_from(consumer.peek(1).unwrap()) {
                    consumer.take(1);
                    seen.push(next);
                }
            }

            let left = offset_range(&stream).unwrap();
            assert!(left.end - left.start <= 23 && left.end == seen.len() as u64, "{left:?}");
        }

        assert_eq!((seen, consumer.offset()), (bytes, 100));
    }

    #[test]
    fn keeps_reading_a_growing_segment() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("in");
        let mut consumer = StreamConsumer::new(stream.clone());
        // A full disk may leave an empty segment.
        File::create(segment_path(&stream, 0)).unwrap();
        assert_eq!(consumer.available().unwrap(), 0);
        for part in [&b"abc"[..], b"de"] {
            let mut file = File::options().append(true).open(segment_path(&stream, 0)).unwrap();
            io::Write::write_all(&mut file, part).unwrap();
            assert_eq!(consumer.available().unwrap(), part.len() as u64);
            assert_eq!(consumer.peek(9).unwrap(), part);
            consumer.take(part.len());
        }
        assert_eq!(consumer.available().unwrap(), 0);
    }
}
