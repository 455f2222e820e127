//! Limits the size of response messages.
//!
//! By default, gRPC libraries reject messages larger than 4 MiB. Responses with many or large rows are therefore split
//! into portions, which become the pages of a list or the messages of a stream.
//!
//! # Invariants
//! * A portion holds at most [`MAX_RESPONSE_BYTES`] bytes, unless it consists of a single item.

use prost::Message;

/// The maximum total size of the items in one message, which is well below the limit of gRPC libraries.
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The number of bytes reserved for each item's protobuf tag and length.
const ITEM_HEADER_BYTES: usize = 6;

/// Tracks how much space is left in a response message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MessageBudget {
    left: usize,
    empty: bool,
}

impl Default for MessageBudget {
    fn default() -> Self {
        Self::with_capacity(MAX_RESPONSE_BYTES)
    }
}

impl MessageBudget {
    /// Creates the budget for an empty message that may hold up to `bytes` bytes of items.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { left: bytes, empty: true }
    }

    /// Reserves space for `item` and returns `true` if it fits. The first item is always accepted, because it cannot be
    /// split.
    pub(crate) fn try_reserve(&mut self, item: &impl Message) -> bool {
        let bytes = item.encoded_len() + ITEM_HEADER_BYTES;
        if bytes > self.left && !self.empty {
            return false;
        }
        *self = Self { left: self.left.saturating_sub(bytes), empty: false };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_item_may_exceed_the_limit() {
        let item = |bytes: usize| "x".repeat(bytes);
        let mut portion = MessageBudget::with_capacity(100);
        assert!(portion.try_reserve(&item(500)), "the first item must always fit");
        assert!(!portion.try_reserve(&item(0)), "the budget is used up");
        let mut portion = MessageBudget::with_capacity(100);
        let taken = (0..10).filter(|_| portion.try_reserve(&item(30))).count();
        assert_eq!(taken, 2, "two items of 38 bytes must fit");
    }
}
