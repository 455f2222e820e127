//! The names, tickets and framing that `remuda enter`, the replicas and the agent must agree on.

use std::io::{self, Read, Write};

use prost::Message;

/// The largest message on the agent's socket. Linux allows a command and its environment 6 MiB at most.
pub const MAX_MESSAGE_BYTES: u32 = 8 << 20;

/// Returns the name of the abstract Unix socket on which an agent accepts `remuda enter`.
pub fn socket_name(agent_id: &str) -> String {
    format!("remuda-agent/{agent_id}")
}

/// Returns the proof that the cluster lets a caller enter a lease. Only the replicas and the worker's agent know
/// `agent_key_sha256`, the hash of the agent's key. Tickets compare in constant time.
pub fn ticket(agent_key_sha256: &[u8; 32], worker: &str, epoch: u64) -> blake3::Hash {
    blake3::keyed_hash(agent_key_sha256, format!("enter {worker} {epoch}").as_bytes())
}

/// Writes a message, preceded by its length.
///
/// # Errors
/// Fails if the other side has disconnected.
pub fn write_message(mut socket: impl Write, message: &impl Message) -> io::Result<()> {
    let length = u32::try_from(message.encoded_len()).map_err(io::Error::other)?;
    socket.write_all(&[&length.to_be_bytes()[..], &message.encode_to_vec()].concat())
}

/// Reads a message that [`write_message`] has written, and no byte after it.
///
/// # Errors
/// Fails if the other side has disconnected, or if the message is too large or malformed.
pub fn read_message<M: Message + Default>(mut socket: impl Read) -> io::Result<M> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length > MAX_MESSAGE_BYTES {
        return Err(io::Error::other(format!("the command and its environment exceed {MAX_MESSAGE_BYTES} bytes")));
    }

    let mut bytes = Vec::new();
    if socket.take(length.into()).read_to_end(&mut bytes)? < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    M::decode(bytes.as_slice()).map_err(io::Error::other)
}
