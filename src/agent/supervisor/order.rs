//! Records the order in which a command's standard output and standard error arrived, so that a later reader can
//! interleave the two streams.
//!
//! Whenever output arrives on a different stream than the previous output did, the supervisor appends a *switch* to a
//! third stream on disk (see `spool`). A switch consists of the lengths of both output streams at that moment. Only one
//! output stream grows between two switches, and after the last one. Where switches are missing, because they were
//! dropped or the supervisor is from an older release, standard output is returned first.
//!
//! # Invariants
//!
//! * A switch is written before the output that follows it, so a reader must read the output first.
//! * A command that writes only to standard output creates no file.

use std::io;
use std::path::Path;

use super::spool::SpoolWriter;
use super::{Chunk, Stream};

/// The name prefix of the files that record where a command's output switched between standard output and standard
/// error.
pub(super) const ORDER_STREAM: &str = "order";

/// The size on disk of a [`StreamSwitch`], which holds the lengths of both output streams as little-endian 64-bit
/// numbers.
const SWITCH_BYTES: usize = 16;
/// The size of one file of [`StreamSwitch`] records. A response to a reader covers at most one such file, which limits
/// it to about 16,000 pieces of output.
pub(super) const SEGMENT_BYTES: usize = SWITCH_BYTES << 14;
/// The maximum total size of a command's [`StreamSwitch`] records. It covers about 250,000 switches between standard
/// output and standard error, which is more than anyone reads and is small compared with the output.
const MAX_BYTES: u64 = 4 << 20;

/// The lengths of standard output and standard error at a moment when the command changed from one to the other.
pub(super) type StreamSwitch = [u64; 2];

/// Records each point at which one command's output switches between standard output and standard error.
#[derive(Debug)]
pub(super) struct OrderWriter {
    spool: SpoolWriter,
    lengths: StreamSwitch,
    /// The stream that received the most recent output.
    current: Stream,
}

impl OrderWriter {
    /// Creates a writer for the command whose records are in `directory`.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        let spool = SpoolWriter::open(&directory.join(ORDER_STREAM), SEGMENT_BYTES as u64, MAX_BYTES)?;
        Ok(Self { spool, lengths: [0; 2], current: Stream::Stdout })
    }

    /// Records that `count` bytes are about to be appended to `stream`.
    pub(super) fn record(&mut self, stream: Stream, count: usize) {
        if std::mem::replace(&mut self.current, stream) != stream {
            self.spool.append(self.lengths.map(u64::to_le_bytes).as_flattened());
        }
        self.lengths[usize::from(stream == Stream::Stderr)] += count as u64;
    }
}

/// Decodes a file of [`StreamSwitch`] records. An incomplete record at its end is ignored.
pub(super) fn decode_switches(segment: &[u8]) -> Vec<StreamSwitch> {
    let (numbers, _) = segment.as_chunks();
    let (pairs, _) = numbers.as_chunks::<2>();
    pairs.iter().map(|pair| pair.map(u64::from_le_bytes)).collect()
}

/// Splits `chunks` (one of standard output, one of standard error) into pieces, in the order in which the output
/// arrived. `switches` lists the points at which the command changed from one stream to the other.
///
/// The result ends where the next piece would be outside the chunks. It also ends at the last of `switches`, unless
/// `has_last_switch` says that the command has made no later one.
pub(super) fn interleave(
    chunks: &[Chunk; 2],
    switches: &[StreamSwitch],
    has_last_switch: bool,
) -> Vec<(Stream, Chunk)> {
    let ends = chunks.each_ref().map(|chunk| chunk.offset + chunk.data.len() as u64);
    let mut offsets = chunks.each_ref().map(|chunk| chunk.offset);
    let mut pieces = Vec::new();
    for switch in switches.iter().chain(has_last_switch.then_some(&ends)) {
        for (index, stream) in [Stream::Stdout, Stream::Stderr].into_iter().enumerate() {
            let end = switch[index].min(ends[index]);
            if end > offsets[index] {
                let position = |offset: u64| usize::try_from(offset - chunks[index].offset).unwrap_or(usize::MAX);
                let data = chunks[index].data[position(offsets[index])..position(end)].to_vec();
                pieces.push((stream, Chunk { offset: offsets[index], data }));
                offsets[index] = end;
            }
            if switch[index] > ends[index] {
                return pieces;
            }
        }
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::super::commands::peek_in_order;
    use super::*;
    use crate::host::LeasePaths;
    use crate::host::fixtures::TestHost;

    /// Writes output as a supervisor does, keeping `limit` bytes of each stream.
    fn write(lease: &LeasePaths, limit: u64, writes: impl IntoIterator<Item = (Stream, Vec<u8>)>) {
        std::fs::create_dir_all(lease.records()).unwrap();
        let mut order = OrderWriter::open(&lease.records()).unwrap();
        let mut spools = [Stream::Stdout, Stream::Stderr]
            .map(|stream| SpoolWriter::open(&stream.path(lease), limit / 4, limit).unwrap());
        for (stream, data) in writes {
            order.record(stream, data.len());
            spools[usize::from(stream == Stream::Stderr)].append(&data);
        }
    }

    /// Reads everything from `offsets` on, with up to `max` bytes of each stream per call.
    fn read(lease: &LeasePaths, mut offsets: [u64; 2], max: usize) -> String {
        let mut text = Vec::new();
        loop {
            let pieces = peek_in_order(lease, offsets, max).unwrap();
            if pieces.is_empty() {
                return String::from_utf8(text).unwrap();
            }
            for (stream, chunk) in pieces {
                offsets[usize::from(stream == Stream::Stderr)] = chunk.offset + chunk.data.len() as u64;
                text.extend(chunk.data);
            }
        }
    }

    /// Turns each character into a write: capital letters go to standard error, and the rest to standard output.
    fn writes(text: &str) -> impl Iterator<Item = (Stream, Vec<u8>)> {
        text.bytes().map(|byte| (if byte.is_ascii_uppercase() { Stream::Stderr } else { Stream::Stdout }, vec![byte]))
    }

    #[test]
    fn order_survives_any_chunk_size_and_starting_offsets() {
        let bench = TestHost::without(&["cgroup"]);
        let lease = bench.roots.lease(7);
        write(&lease, 16, writes("ABcdefgHiJKLMnop"));
        for max in 1..10 {
            assert_eq!(read(&lease, [0, 0], max), "ABcdefgHiJKLMnop", "{max}");
            assert_eq!(read(&lease, [6, 1], max), "BHJKLMnop", "{max}");
            assert_eq!(read(&lease, [2, 99], max), "efginop", "{max}");
        }
    }

    #[test]
    fn order_survives_dropped_output_and_spans_segments() {
        let bench = TestHost::without(&["cgroup"]);
        write(&bench.roots.lease(7), 4, writes("aBcdEfgHij"));
        assert_eq!(read(&bench.roots.lease(7), [0, 0], 9), "BEfgHij");
        let long = "aBccDD".repeat(SEGMENT_BYTES / SWITCH_BYTES * 3 / 5);
        write(&bench.roots.lease(8), 1 << 20, writes(&long));
        assert!(read(&bench.roots.lease(8), [0, 0], 1 << 20) == long);
    }

    #[test]
    fn standard_output_comes_first_without_switches() {
        let bench = TestHost::without(&["cgroup"]);
        let lease = bench.roots.lease(7);
        write(&lease, 64, writes("aBcD"));
        super::super::spool::remove(&lease.records().join(ORDER_STREAM)).unwrap();
        assert_eq!(read(&lease, [0, 0], 9), "acBD");
    }
}
