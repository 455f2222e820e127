//! Reads and writes the zstd-compressed streams of protobuf messages that the client and the worker exchange during a
//! project sync.

use std::io::{self, BufReader, BufWriter, Read, Write};

use remuda_wire::agent::v1::ProjectPart;
use remuda_wire::agent::v1::project_part::Part;

use super::{PATH_MAX, protocol_error};
use crate::limits;
use crate::parts::{self, PartReader};

/// The zstd compression level. The default, 3, saves another tenth on source code and executables. But it takes twice
/// as long for those, and five times as long for data such as checksums, which makes it slower than a local network.
const COMPRESSION_LEVEL: i32 = 1;

/// Encodes and compresses the messages of a project sync.
pub(super) struct SyncStreamWriter<W: Write> {
    to: zstd::Encoder<'static, CountingWriter<BufWriter<W>>>,
    buffer: Vec<u8>,
}

impl<W: Write> SyncStreamWriter<W> {
    pub(super) fn new(to: W) -> io::Result<Self> {
        let to = CountingWriter { inner: BufWriter::with_capacity(limits::WRITE_BUFFER_BYTES, to), bytes: 0 };
        Ok(Self { to: zstd::Encoder::new(to, COMPRESSION_LEVEL)?, buffer: Vec::new() })
    }

    /// Returns the compressed size of the stream so far. Between flushes it lags by about one zstd block, 128 KiB.
    pub(super) fn compressed_bytes_written(&self) -> u64 {
        self.to.get_ref().bytes
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }

    pub(super) fn add(&mut self, part: Part) -> io::Result<()> {
        parts::write_message(&mut self.to, &ProjectPart { part: Some(part) }, &mut self.buffer)
    }

    /// Writes a message and flushes the stream, because the other side is waiting for it.
    pub(super) fn send_now(&mut self, part: Part) -> io::Result<()> {
        self.add(part)?;
        self.flush()
    }
}

/// Counts the bytes that are written through it.
struct CountingWriter<W> {
    inner: W,
    bytes: u64,
}

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(data)?;
        self.bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Decompresses and decodes the messages of a project sync.
pub(super) struct SyncStreamReader<R: Read>(PartReader<BufReader<zstd::Decoder<'static, BufReader<R>>>>);

impl<R: Read> SyncStreamReader<R> {
    pub(super) fn new(from: R) -> io::Result<Self> {
        Ok(Self(PartReader::new(BufReader::with_capacity(limits::MAX_DATA_CHUNK_BYTES, zstd::Decoder::new(from)?))))
    }

    /// Reads the next message of the sync, skipping kinds of message that this release does not know.
    pub(super) fn next(&mut self) -> io::Result<Part> {
        loop {
            let message = self.0.read_message::<ProjectPart>().map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "the file transfer ended unexpectedly"),
                _ => error,
            })?;
            if let Some(part) = message.part {
                return Ok(part);
            }
        }
    }

    /// Passes the current file's contents to `on_chunk` in chunks. Returns `false` if the sender marked the file as
    /// incomplete.
    pub(super) fn read_content(&mut self, mut on_chunk: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<bool> {
        loop {
            match self.next()? {
                Part::Data(data) => on_chunk(&data)?,
                Part::End(end) => return Ok(!end.cut),
                _ => return Err(protocol_error("a file has no end marker")),
            }
        }
    }

    /// Reads the current symlink's target. Returns `None` if the sender marked it as incomplete.
    pub(super) fn read_link_target(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut target = Vec::new();
        let is_whole = self.read_content(|data| {
            target.extend_from_slice(data);
            if target.len() > PATH_MAX { Err(protocol_error("a symlink's target is too long")) } else { Ok(()) }
        })?;
        Ok(is_whole.then_some(target))
    }
}
