//! What goes into a job and comes out of it, through the streams beside its records.
//!
//! Never here: waiting.

use std::io;
use std::path::PathBuf;

use super::follower::Follower;
use super::spool::Chunk;
use super::{finished, limits, poke, spool, supervisor_record};
use crate::host::LeasePaths;
use crate::os::file_lock::Lock;
use crate::os::{file_lock, record};

const SIGPIPE: u8 = 13;
/// The stream of input.
pub(super) const INPUT: &str = "in";
/// The file that says that there will be no more of it.
pub(super) const END: &str = "in.end";
/// The file that says that the job has read some of it.
pub(super) const READ: &str = "in.read";

/// An output stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Sent to a supervisor through `control`, in place of a signal's number, when an output stream has no reader any more.
pub(super) const CLOSE_OUT: u8 = 0xf1;
pub(super) const CLOSE_ERR: u8 = 0xf2;

/// Reads an output stream in order. The job waits for it rather than dropping what it has not read.
#[derive(Debug)]
pub struct Reader {
    lease: LeasePaths,
    follower: Follower,
}

impl Reader {
    /// Reads from `offset` on, or from the next byte that was kept.
    pub fn new(lease: &LeasePaths, stream: Stream, offset: u64) -> Self {
        Self { lease: lease.clone(), follower: Follower::new(stream.path(lease), offset) }
    }

    /// The offset after what was read.
    pub fn offset(&self) -> u64 {
        self.follower.offset()
    }

    /// The next bytes, at most `max`. `None`: nothing there (yet).
    pub fn next(&mut self, max: usize) -> io::Result<Option<Chunk>> {
        let before = self.follower.segment();
        let chunk = self.follower.next(max)?;
        if before.is_some() && before != self.follower.segment() {
            // The job may be waiting for the room that this makes.
            poke(&self.lease, 0)?;
        }
        Ok(chunk)
    }
}

/// Closes an output stream that has no reader any more: a process that writes to it gets SIGPIPE, as in a pipeline.
pub fn close_output(lease: &LeasePaths, stream: Stream) -> io::Result<()> {
    let byte = match stream {
        Stream::Stdout => CLOSE_OUT,
        Stream::Stderr => CLOSE_ERR,
    };
    // A supervisor that an older release started can only pass signals on.
    let closes = supervisor_record(lease)?.is_some_and(|record| record.minds_ends);
    poke(lease, if closes { byte } else { SIGPIPE })?;
    Ok(())
}

/// Appends to the job's input; bytes before what was accepted are dropped. Returns how many were accepted in all, which
/// is less than `offset` and the data together while the job is too far behind, or when bytes are missing before `offset`.
pub fn write_input(lease: &LeasePaths, offset: u64, data: &[u8], end: bool) -> io::Result<u64> {
    let stream = lease.records().join(INPUT);
    // One writer at a time: a repeated call must see what the one before it appended.
    let lock = record::private(&lease.records().join("in.lock"))?;
    file_lock::lock(&lock, Lock::Exclusive, limits::LOCKED)?;
    let there = spool::extent(&stream)?;
    let known = usize::try_from(there.end.saturating_sub(offset)).unwrap_or(usize::MAX);
    let fresh = data.get(known..).unwrap_or_default();
    let mut accepted = there.end;
    // The supervisor is not woken where there is no room, since callers look for that again and again. Who writes nothing asks
    // whether the job has read anything, which the supervisor puts on record once it is woken.
    let mut wakes = fresh.is_empty();
    if offset <= there.end && !input_has_ended(lease)? {
        let room = (there.start + limits::INPUT_BEHIND).saturating_sub(there.end);
        let fits = usize::try_from(room).unwrap_or(usize::MAX).min(fresh.len());
        // Also where the disk takes nothing: the supervisor then removes what the job has read.
        wakes |= fits > 0;
        let taken = spool::add(&stream, there.end, &fresh[..fits]);
        accepted += taken as u64;
        // Not where the disk has not taken all: the job would take a part of its input for the whole.
        if end && taken == fresh.len() {
            record::private(&lease.records().join(END))?;
        }
        if taken > 0 && finished::is_over(lease) {
            // Nobody reads it, and who removed the rest may have come before.
            spool::remove(&stream)?;
        }
    }
    if wakes {
        poke(lease, 0)?;
    }
    Ok(accepted)
}

/// Whether the job's input was closed: it gets no more.
pub fn input_has_ended(lease: &LeasePaths) -> io::Result<bool> {
    lease.records().join(END).try_exists()
}

/// Whether the job has read any of its input, where its supervisor says so.
pub fn has_read_input(lease: &LeasePaths) -> io::Result<Option<bool>> {
    if lease.records().join(READ).try_exists()? {
        return Ok(Some(true));
    }
    Ok(supervisor_record(lease)?.filter(|record| record.minds_ends).map(|_| false))
}

/// Up to `max` bytes of a stream from `offset` on, or from the next byte that was kept.
#[cfg(test)]
pub(crate) fn read_output(lease: &LeasePaths, stream: Stream, offset: u64, max: usize) -> io::Result<Option<Chunk>> {
    spool::read(&stream.path(lease), offset, max)
}

/// All bytes of a stream so far, kept or not.
pub fn output_len(lease: &LeasePaths, stream: Stream) -> io::Result<u64> {
    spool::end(&stream.path(lease))
}

impl Stream {
    pub(super) fn path(self, lease: &LeasePaths) -> PathBuf {
        lease.records().join(self.name())
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Stream::Stdout => "out",
            Stream::Stderr => "err",
        }
    }
}
