//! Encoding and decoding with postcard: values are appended to a buffer, and read from the front of a slice.
//!
//! Never here: formats.

use postcard::Result;
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

/// Puts the bytes of `value` at the end of `bytes`.
///
/// # Panics
/// Where `value` holds what postcard cannot encode; no type of this crate does.
pub(crate) fn append<T: ?Sized + Serialize>(value: &T, bytes: &mut Vec<u8>) {
    postcard::serialize_with_flavor(value, End(bytes)).expect("our types hold only what postcard can encode");
}

/// The end of a vector, to which the crate writes. Its own flavor for vectors takes the vector, and each byte by itself.
struct End<'a>(&'a mut Vec<u8>);

impl Flavor for End<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<()> {
        // Most are numbers of one byte, for which a call to copy takes longer than the copy.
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

/// Reads the value with which `bytes` begin, and leaves the rest in them.
pub(crate) fn read<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    *bytes = rest;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_those_of_postcard() {
        let value = (u64::MAX, -1_i16, ["", "é", &"a".repeat(300)].map(String::from), Some([250_u8; 16]));
        let mut bytes = vec![7];
        append(&value, &mut bytes);
        assert_eq!(bytes[1..], postcard::to_allocvec(&value).unwrap());
    }
}
