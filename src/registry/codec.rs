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
        copy(bytes, self.0);
        Ok(())
    }

    fn finalize(self) -> Result<()> {
        Ok(())
    }
}

/// Puts bytes at the end of others. Most are short texts, for which a call to copy them takes longer than the copy.
#[inline]
pub(crate) fn copy(from: &[u8], to: &mut Vec<u8>) {
    let end = to.len() + from.len();
    // Those at the end may overlap those at the begin.
    if let (Some(first), Some(last), ..=16) = (from.first_chunk::<8>(), from.last_chunk::<8>(), from.len()) {
        to.extend_from_slice(first);
        to.truncate(end - 8);
        to.extend_from_slice(last);
    } else if let (Some(first), Some(last), ..8) = (from.first_chunk::<4>(), from.last_chunk::<4>(), from.len()) {
        to.extend_from_slice(first);
        to.truncate(end - 4);
        to.extend_from_slice(last);
    } else {
        to.extend_from_slice(from);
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

    #[test]
    fn texts_of_any_length_are_copied() {
        let from: Vec<u8> = (1..40).collect();
        for length in 0..from.len() {
            let mut to = vec![0; 3];
            copy(&from[..length], &mut to);
            assert_eq!((&to[..3], &to[3..]), (&[0; 3][..], &from[..length]));
        }
    }
}
