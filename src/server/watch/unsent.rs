//! Counts the bytes that a watch has handed to the transport, until the transport has sent or discarded them.

use bytes::{BufMut as _, Bytes};
use prost::Message;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::access::{Access, Share};

/// The size of a gRPC message's prefix, which consists of a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// About how much memory a chunk takes in the transport, in addition to its contents.
const CHUNK_OVERHEAD_BYTES: usize = 512;

/// The chunks of one watch that the transport still holds.
pub(super) struct UnsentChunks(TaskTracker);

struct Chunk {
    bytes: Vec<u8>,
    _share: Share,
    _token: TaskTrackerToken,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl UnsentChunks {
    pub(super) fn new() -> Self {
        let tracker = TaskTracker::new();
        // A closed tracker still issues tokens, and its waiters wake whenever it becomes empty.
        tracker.close();
        Self(tracker)
    }

    /// Encodes `messages` for gRPC. The result counts against the current caller's quota until it is dropped.
    pub(super) fn encode(&self, access: &Access, messages: &[impl Message]) -> Bytes {
        let lengths: Vec<_> = messages.iter().map(Message::encoded_len).collect();
        let mut bytes = Vec::with_capacity(lengths.iter().map(|length| PREFIX_BYTES + length).sum());
        for (message, length) in messages.iter().zip(lengths) {
            bytes.put_u8(0);
            bytes.put_u32(u32::try_from(length).expect("a message has about a megabyte at most"));
            message.encode(&mut bytes).expect("a vector grows as needed");
        }

        let share = access.charge_unsent_bytes(bytes.len() + CHUNK_OVERHEAD_BYTES);
        Bytes::from_owner(Chunk { bytes, _share: share, _token: self.0.token() })
    }

    /// Waits until the transport holds none of the chunks.
    pub(super) async fn wait_until_sent(&self) {
        self.0.wait().await;
    }
}
