//! Splits a large append message into fragments, and joins them again.
//!
//! The follower confirms each fragment as it arrives. The leader thus sees that a large entry is making progress on a
//! narrow link, and none of its timeouts depends on the size of an entry.

use bytes::BytesMut;
use remuda_wire::raft::v1 as peer;
use tonic::Status;

use super::channel::MESSAGE_BYTES_MAX;

/// The response header with which a follower accepts fragments on an append stream. Releases before 0.4.0 omit it.
pub(super) const ACCEPTS_FRAGMENTS: &str = "remuda-fragments";
/// The size in bytes of the fragments into which a large append message is split. It slightly exceeds the usual limit
/// on a request's entries, so that an ordinary request fits into one message with its header.
pub(super) const FRAGMENT_BYTES: usize = 33 << 10;

/// Splits an append message into messages whose bodies have at most `fragment_bytes` each. All but the last are marked
/// as fragments.
pub(super) fn split(message: peer::AppendRequest, fragment_bytes: usize) -> impl Iterator<Item = peer::AppendRequest> {
    let mut remaining = Some(message);
    std::iter::from_fn(move || match &mut remaining {
        Some(message) if message.body.len() > fragment_bytes => Some(peer::AppendRequest {
            caller: message.caller.take(),
            body: message.body.split_to(fragment_bytes),
            is_fragment: true,
            link_is_busy: true,
            ..Default::default()
        }),
        _ => remaining.take(),
    })
}

/// The fragments that have arrived on a stream since its last complete message.
#[derive(Default)]
pub(super) struct Fragments(BytesMut);

impl Fragments {
    /// Adds `message` to the append request that is being reassembled. Returns the complete request, or `None` if more
    /// fragments must follow.
    pub(super) fn join(&mut self, message: peer::AppendRequest) -> Result<Option<peer::AppendRequest>, Status> {
        if self.0.is_empty() && !message.is_fragment {
            return Ok(Some(message));
        }
        if self.0.len() + message.body.len() > MESSAGE_BYTES_MAX {
            return Err(Status::invalid_argument("the fragments of an append request exceed the size of a message"));
        }

        self.0.extend_from_slice(&message.body);
        Ok((!message.is_fragment)
            .then(|| peer::AppendRequest { body: std::mem::take(&mut self.0).freeze(), ..message }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_every_length_are_joined_unchanged() {
        let mut fragments = Fragments::default();
        for length in 0..20 {
            let message = peer::AppendRequest { body: (0..length).collect(), log_time_ms: 7, ..Default::default() };
            let parts = split(message.clone(), 4).inspect(|part| assert!(part.body.len() <= 4));
            let joined: Vec<_> = parts.filter_map(|part| fragments.join(part).unwrap()).collect();
            assert_eq!(joined, [message]);
        }
    }

    #[test]
    fn endless_fragments_are_refused() {
        let message = peer::AppendRequest { body: vec![0; MESSAGE_BYTES_MAX + 1].into(), ..Default::default() };
        let mut fragments = Fragments::default();
        assert!(split(message, FRAGMENT_BYTES).any(|part| fragments.join(part).is_err()));
    }
}
