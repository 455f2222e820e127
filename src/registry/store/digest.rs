//! The state digest, an incrementally maintained sum of row hashes.
//!
//! Each row has a 128-bit hash of its table, key and value, and the digest is their wrapping sum. Changing a row
//! subtracts the old hash and adds the new one, so an entry pays only for the rows that it changed, and row order does
//! not matter.
//!
//! # Invariants
//!
//! * Equal tables have equal digests. The digest covers every row except the one that holds the revision.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A checksum of the whole state, which replicas compare to detect divergence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Digest(pub [u8; 16]);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({self})")
    }
}
