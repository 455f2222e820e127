//! Reads a byte stream on disk in order while it is being written, without losing any data.
//!
//! A follower holds a shared lock on the segment that has its next byte. The writer never drops a locked segment. At
//! its size limit it waits instead, which blocks the job as a full pipe would. The kernel releases the lock however the
//! reader's process ends, so the writer never waits for a dead reader.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use remuda_daemon::io_errors::if_present;
use remuda_daemon::locked_file::LockedFile;
use rustix::fs::FlockOperation;
use rustix::io::Errno;

use super::limits;
use super::spool::{Chunk, segment_offsets, segment_path};
use crate::os::file_lock;
use crate::os::file_lock::LockKind;

/// A reader that keeps the writer from dropping the part of a stream that it has not read.
#[derive(Debug)]
pub(crate) struct StreamFollower {
    stream: PathBuf,
    /// The offset of the next byte to read.
    offset: u64,
    /// The start offset and locked file of the segment that has, or will have, the next byte.
    segment: Option<(u64, LockedFile)>,
}

impl StreamFollower {
    /// Creates a reader that starts at `offset`, or at the next byte that still exists.
    pub(crate) fn new(stream: PathBuf, offset: u64) -> Self {
        Self { stream, offset, segment: None }
    }

    /// Returns the offset just past the last byte read.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the start offset of the stream's segment file that this reader has locked against deletion.
    pub(crate) fn segment(&self) -> Option<u64> {
        self.segment.as_ref().map(|(begin, _)| *begin)
    }

    /// Reads up to `max` bytes. Returns `None` if no data is available yet.
    pub(crate) fn next(&mut self, max: usize) -> io::Result<Option<Chunk>> {
        loop {
            if let Some(chunk) = self.read(max)? {
                return Ok(Some(chunk));
            }
            let Some(next) = self.next_segment_offset()? else { return Ok(None) };
            // A segment stops growing once a later one exists, but it may have grown since our last read.
            if let Some(chunk) = self.read(max)? {
                return Ok(Some(chunk));
            }
            // Lock the next segment before releasing the current one, because the writer drops segments in order.
            if let Some(file) = lock_segment(&segment_path(&self.stream, next))? {
                self.offset = self.offset.max(next);
                self.segment = Some((next, file));
            }
        }
    }

    fn read(&mut self, max: usize) -> io::Result<Option<Chunk>> {
        let Some((begin, file)) = &self.segment else { return Ok(None) };
        let mut data = vec![0; max];
        let count = loop {
            match file.read_at(&mut data, self.offset.saturating_sub(*begin)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        if count == 0 {
            return Ok(None);
        }
        data.truncate(count);
        let offset = self.offset;
        self.offset += count as u64;
        Ok(Some(Chunk { offset, data }))
    }

    /// Returns the start offset of the segment to read next.
    fn next_segment_offset(&self) -> io::Result<Option<u64>> {
        let segments = segment_offsets(&self.stream)?;
        Ok(match &self.segment {
            Some((current, file)) if file.metadata()?.nlink() > 0 => segments.into_iter().find(|begin| begin > current),
            // An empty segment may have been replaced because the disk was full.
            Some(_) | None => {
                let after = segments.partition_point(|begin| *begin <= self.offset);
                segments.get(after.saturating_sub(1)).copied()
            }
        })
    }
}

/// Opens one of a stream's segment files and locks it against being dropped. Returns `None` if it was already dropped.
fn lock_segment(path: &Path) -> io::Result<Option<LockedFile>> {
    let Some(file) = if_present(File::open(path))? else { return Ok(None) };
    file_lock::lock_with_timeout(&file, LockKind::Shared, limits::LOCK_TIMEOUT)?;
    let file = LockedFile(file);
    Ok((file.metadata()?.nlink() > 0).then_some(file))
}

/// Locks one of a stream's segment files exclusively, so that no reader can start reading it. Returns `None` if a
/// reader is already using it.
pub(super) fn lock_segment_if_unused(path: &Path) -> io::Result<Option<LockedFile>> {
    let file = File::open(path)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(LockedFile(file))),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::spool::SpoolWriter;
    use super::*;

    /// Reads all the data that is currently available.
    fn follow(follower: &mut StreamFollower) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(chunk) = follower.next(7).unwrap() {
            assert_eq!(chunk.offset + chunk.data.len() as u64, follower.offset());
            all.extend(chunk.data);
        }
        all
    }

    fn fill(writer: &mut SpoolWriter, next: &mut u8) -> usize {
        let before = writer.end();
        while writer.available_capacity() > 0 {
            writer.append(&[*next]);
            *next += 1;
        }
        usize::try_from(writer.end() - before).unwrap()
    }

    #[test]
    fn writer_waits_for_the_slowest_follower() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let mut writer = SpoolWriter::open(&stream, 10, 30).unwrap();
        let mut slow = StreamFollower::new(stream.clone(), 0);
        let mut fast = StreamFollower::new(stream.clone(), 0);
        assert_eq!(slow.next(7).unwrap(), None, "nothing yet");
        writer.append(&[0]);
        let mut next = 1;
        let mut seen = [slow.next(1).unwrap().unwrap().data, Vec::new()];
        for _ in 0..5 {
            assert!(fill(&mut writer, &mut next) > 0, "reading everything must free capacity");
            seen[1].extend(follow(&mut fast));
            assert_eq!(writer.available_capacity(), 0, "the slower follower must limit the writer");
            seen[0].extend(follow(&mut slow));
        }
        let all: Vec<u8> = (0..next).collect();
        assert_eq!(seen, [all.clone(), all]);
        drop((slow, fast));
        assert!(writer.available_capacity() > 0, "there is no follower");
    }

    #[test]
    fn dropped_follower_unblocks_the_writer_despite_a_duplicated_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let mut writer = SpoolWriter::open(&stream, 10, 30).unwrap();
        writer.append(&[0]);
        let mut follower = StreamFollower::new(stream, 0);
        follower.next(1).unwrap().unwrap();
        fill(&mut writer, &mut 1);
        // Duplicate the descriptor, as a child process does between `fork` and `exec`.
        let _copy = follower.segment.as_ref().unwrap().1.try_clone().unwrap();
        drop(follower);
        assert!(writer.available_capacity() > 0);
    }

    #[test]
    fn data_appended_over_the_limit_is_kept_for_followers() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let mut writer = SpoolWriter::open(&stream, 10, 30).unwrap();
        writer.append(&[0]);
        let mut follower = StreamFollower::new(stream, 0);
        let mut seen = follower.next(1).unwrap().unwrap().data;
        let rest: Vec<u8> = (1..100).collect();
        writer.append(&rest);
        seen.extend(follow(&mut follower));
        assert_eq!(seen, (0..100).collect::<Vec<u8>>());
    }

    #[test]
    fn reader_can_resume_one_segment_before_any_offset() {
        for sent in 10..60 {
            let directory = tempfile::tempdir().unwrap();
            let stream = directory.path().join("out");
            let mut writer = SpoolWriter::open(&stream, 10, 40).unwrap();
            writer.set_reader_timeout(Duration::MAX);
            let mut next = 0;
            fill(&mut writer, &mut next);

            let mut follower = StreamFollower::new(stream.clone(), 0);
            for _ in 0..sent {
                follower.next(1).unwrap().unwrap();
                fill(&mut writer, &mut next);
            }
            drop(follower);
            fill(&mut writer, &mut next);

            let resumed = StreamFollower::new(stream, sent - 10).next(1).unwrap().unwrap();
            assert_eq!(resumed.offset, sent - 10);
        }
    }

    #[test]
    fn writer_that_expects_no_reader_waits_only_for_one_that_it_has_seen() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let mut writer = SpoolWriter::open(&stream, 10, 30).unwrap();
        writer.set_reader_timeout(Duration::MAX);
        writer.skip_wait_for_first_reader();
        writer.append(&[0; 50]);
        assert_eq!(writer.available_capacity(), 10);

        let mut follower = StreamFollower::new(stream, 0);
        follower.next(1).unwrap().unwrap();
        fill(&mut writer, &mut 0);
        drop(follower);
        assert_eq!(writer.available_capacity(), 0);
    }

    #[test]
    fn returning_reader_finds_its_unread_data() {
        let directory = tempfile::tempdir().unwrap();
        let stream = directory.path().join("out");
        let mut writer = SpoolWriter::open(&stream, 10, 30).unwrap();
        writer.set_reader_timeout(Duration::from_secs(3600));
        let mut next = 0;
        assert_eq!(fill(&mut writer, &mut next), 30);
        let mut back = StreamFollower::new(stream, 5);
        assert_eq!(follow(&mut back), (5..30).collect::<Vec<u8>>());
        assert!(writer.available_capacity() > 0, "the follower's progress must free capacity");
    }
}
