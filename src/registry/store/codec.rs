//! Postcard helpers that append a value to a buffer and read a value from the front of a slice.

use postcard::Result;
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

/// Appends the encoding of `value` to `bytes`.
///
/// # Panics
/// Panics if postcard cannot encode `value`, which is not the case for any type in this crate.
pub(crate) fn append<T: ?Sized + Serialize>(value: &T, bytes: &mut Vec<u8>) {
    postcard::serialize_with_flavor(value, AppendFlavor(bytes)).expect("our types hold only what postcard can encode");
}

/// A postcard flavor that appends to a borrowed vector. Postcard's own flavor takes ownership of the vector and writes
/// one byte at a time.
struct AppendFlavor<'a>(&'a mut Vec<u8>);

impl Flavor for AppendFlavor<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<()> {
        // Most writes are one-byte integers, for which calling `memcpy` costs more than the copy.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<()> {
        Ok(())
    }
}

/// Decodes a value from the front of `bytes` and advances the slice past it.
pub(crate) fn read<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    *bytes = rest;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_matches_postcard_encoding() {
        let value = (u64::MAX, -1_i16, ["", "é", &"a".repeat(300)].map(String::from), Some([250_u8; 16]));
        let mut bytes = vec![7];
        append(&value, &mut bytes);
        assert_eq!(bytes[1..], postcard::to_allocvec(&value).unwrap());
    }
}
