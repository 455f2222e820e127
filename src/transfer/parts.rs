//! Encodes and decodes length-delimited protobuf messages, called parts, of which copies and project syncs consist.

use std::io::{self, BufRead, ErrorKind, Write};

use prost::Message;
use remuda_wire::agent::v1::CopyPart;
use remuda_wire::agent::v1::copy_part::Part;

use super::limits;

/// Writes one length-delimited message through `buffer`. With a new buffer for each chunk of a large file, the C
/// library would keep returning that memory to the kernel.
pub(super) fn write_message(to: &mut impl Write, message: &impl Message, buffer: &mut Vec<u8>) -> io::Result<()> {
    buffer.clear();
    message.encode_length_delimited(buffer)?;
    to.write_all(buffer)
}

/// Decodes the length-delimited protobuf messages of a copy stream.
#[derive(Debug)]
pub(super) struct PartReader<R> {
    from: R,
    bytes: Vec<u8>,
}

impl<R: BufRead> PartReader<R> {
    pub(super) fn new(from: R) -> Self {
        Self { from, bytes: Vec::new() }
    }

    /// Reads the next message of the copy stream, skipping kinds of message that this release does not know.
    pub(super) fn next(&mut self) -> io::Result<Part> {
        loop {
            let Some(part) = self.read_message::<CopyPart>()?.part else { continue };
            if matches!(part, Part::Done(_)) {
                // Read to EOF, so that the sender finishes before the copy does.
                io::copy(&mut self.from, &mut io::sink())?;
            }
            return Ok(part);
        }
    }

    /// Reads the next length-delimited message of any type.
    pub(super) fn read_message<M: Message + Default>(&mut self) -> io::Result<M> {
        let length = self.read_length()?;
        if length > limits::MAX_STREAM_MESSAGE_BYTES {
            return Err(invalid_stream_error("a message is too long"));
        }
        self.bytes.resize(length, 0);
        self.from.read_exact(&mut self.bytes).map_err(explain_eof)?;
        M::decode(&self.bytes[..]).map_err(|error| invalid_stream_error(&error.to_string()))
    }

    fn read_length(&mut self) -> io::Result<usize> {
        let mut length = 0;
        for shift in (0..32).step_by(7) {
            let mut byte = [0];
            self.from.read_exact(&mut byte).map_err(explain_eof)?;
            length |= usize::from(byte[0] & 0x7f) << shift;
            if byte[0] & 0x80 == 0 {
                return Ok(length);
            }
        }
        Ok(usize::MAX)
    }
}

pub(super) fn invalid_stream_error(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("invalid copy stream: {reason}"))
}

fn explain_eof(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => {
            io::Error::new(ErrorKind::UnexpectedEof, "the copy was cut short, so nothing was changed")
        }
        _ => error,
    }
}
