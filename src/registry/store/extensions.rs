//! Lets a stored record gain fields without changing the bytes of the records that do not use them.
//!
//! Rows and log entries are encoded without field names, so a released struct cannot change. Instead, each record has
//! one [`Extensions`] field, whose contents are declared with [`extension_fields!`]. They are encoded as a list of tags
//! and values, which leaves out every field that has its default value.
//!
//! # Invariants
//!
//! * A record whose new fields all have their defaults has the same bytes as in earlier releases.
//! * No record has two encodings, because the state digest is computed from the bytes.
//! * An unknown tag is an error. Skipping it would erase data that a later release has stored.

use std::fmt;
use std::ops::Deref;

use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::codec::append;

/// The tag and encoded value of each field that differs from its default.
pub(crate) type TaggedFields = Vec<(u32, Vec<u8>)>;

/// The fields that a record has gained. Implement this trait with [`extension_fields!`].
pub trait ExtensionFields: Default + PartialEq + 'static {
    /// Returns a shared value in which every field has its default.
    fn defaults() -> &'static Self;

    /// Encodes the fields that differ from their defaults, in the order of their declaration.
    fn encode(&self) -> TaggedFields;

    /// Decodes `value` into the field with this tag. Returns `None` if the tag is unknown or the value is malformed.
    fn decode_field(&mut self, tag: u32, value: &[u8]) -> Option<()>;
}

/// Declares the fields that a record has gained, each as `TAG => name: Type`.
///
/// Add a field at the end, with the next tag. Its tag and type must not change once they are released, and it must keep
/// its default value until the cluster has reached the feature level that introduces it.
macro_rules! extension_fields {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $tag:literal => $field:ident: $kind:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct $name {
            $($(#[$field_meta])* pub(crate) $field: $kind,)*
        }

        impl $crate::store::extensions::ExtensionFields for $name {
            fn defaults() -> &'static Self {
                static DEFAULTS: std::sync::LazyLock<$name> = std::sync::LazyLock::new($name::default);
                &DEFAULTS
            }

            fn encode(&self) -> $crate::store::extensions::TaggedFields {
                let fields: [Option<(u32, Vec<u8>)>; _] =
                    [$($crate::store::extensions::encode_field($tag, &self.$field),)*];
                fields.into_iter().flatten().collect()
            }

            fn decode_field(&mut self, tag: u32, value: &[u8]) -> Option<()> {
                match (tag, value) {
                    $(($tag, value) => $crate::store::extensions::decode_field(value, &mut self.$field),)*
                    _ => None,
                }
            }
        }
    };
}
pub(crate) use extension_fields;

/// Encodes one field, or returns `None` if it has its default value.
pub(crate) fn encode_field<T: Default + PartialEq + Serialize>(tag: u32, field: &T) -> Option<(u32, Vec<u8>)> {
    (*field != T::default()).then(|| {
        let mut bytes = Vec::new();
        append(field, &mut bytes);
        (tag, bytes)
    })
}

/// Decodes `value` into `field`, or returns `None` if it is malformed.
pub(crate) fn decode_field<T: DeserializeOwned>(value: &[u8], field: &mut T) -> Option<()> {
    *field = postcard::from_bytes(value).ok()?;
    Some(())
}

/// The fields that a record has gained since release 0.4.0. They are allocated only while one of them is set.
///
/// Empty extensions are encoded as no bytes at all, so they must be the last field of a row. A record that is nested in
/// another must instead record whether they are present, as a pool's settings do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extensions<T>(Option<Box<T>>);

impl<T: ExtensionFields> Extensions<T> {
    pub(crate) const EMPTY: Self = Self(None);

    /// Returns `true` if every field has its default value.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Applies `change` to the fields and returns its result.
    pub(crate) fn edit<R>(&mut self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut fields = self.0.take().unwrap_or_default();
        let result = change(&mut fields);
        self.0 = Some(fields).filter(|fields| **fields != *T::defaults());
        result
    }

    /// Decodes a list of fields. Returns `None` unless it is exactly what this release would have written.
    fn decode(tagged: &TaggedFields) -> Option<Self> {
        let mut extensions = Self::default();
        extensions.edit(|fields| tagged.iter().try_for_each(|(tag, value)| fields.decode_field(*tag, value)))?;
        (!extensions.is_empty() && extensions.encode() == *tagged).then_some(extensions)
    }
}

impl<T: ExtensionFields> Deref for Extensions<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::defaults())
    }
}

/// The byte that precedes a list of fields.
const MARKER: u8 = 1;

impl<T: ExtensionFields> Serialize for Extensions<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Some(fields) => (MARKER, fields.encode()).serialize(serializer),
            None => [0_u8; 0].serialize(serializer),
        }
    }
}

impl<'de, T: ExtensionFields> Deserialize<'de> for Extensions<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Some(tagged) = deserializer.deserialize_tuple(2, TaggedFieldsVisitor)? else { return Ok(Self::default()) };
        Self::decode(&tagged).ok_or_else(|| D::Error::custom("the record has an unknown or malformed field"))
    }
}

/// Reads a list of fields, or yields `None` at the end of the input.
struct TaggedFieldsVisitor;

impl<'de> Visitor<'de> for TaggedFieldsVisitor {
    type Value = Option<TaggedFields>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list of tagged fields")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Self::Value, A::Error> {
        match parts.next_element::<u8>() {
            Ok(Some(MARKER)) => parts.next_element(),
            Ok(Some(_)) => Err(A::Error::custom("unexpected bytes follow the record")),
            // Reading a single byte can fail only at the end of the input.
            Ok(None) | Err(_) => Ok(None),
        }
    }
}

#[cfg(test)]
#[allow(unreachable_pub, reason = "the macro declares public types")]
mod tests {
    use super::*;
    use crate::store::row::{decode, encode};

    extension_fields!(Earlier { 1 => count: u8, });
    extension_fields!(Later { 1 => count: u8, 2 => name: String, });

    type Row<T> = (u8, Extensions<T>);

    fn row(count: u8, name: &str) -> Row<Later> {
        let mut extensions = Extensions::<Later>::default();
        extensions.edit(|fields| *fields = Later { count, name: name.into() });
        (9, extensions)
    }

    #[test]
    fn only_fields_that_are_set_add_bytes() {
        for (row, bytes) in [
            (row(0, ""), &encode(&9_u8)[..]),
            (row(5, ""), &[1, 9, MARKER, 1, 1, 1, 5]),
            (row(5, "a"), &[1, 9, MARKER, 2, 1, 1, 5, 2, 2, 1, b'a']),
        ] {
            assert_eq!(encode(&row), bytes);
            assert_eq!(decode(bytes), Ok(row));
        }
    }

    #[test]
    fn earlier_release_reads_a_record_unless_it_would_lose_a_field() {
        assert_eq!(decode::<Row<Earlier>>(&encode(&row(5, ""))).unwrap().1.count, 5);
        assert!(decode::<Row<Earlier>>(&encode(&row(5, "a"))).is_err());
    }

    #[test]
    fn no_record_has_a_second_encoding() {
        for (problem, suffix) in [
            ("another marker", &[0][..]),
            ("no list", &[MARKER]),
            ("an empty list", &[MARKER, 0]),
            ("a default value", &[MARKER, 1, 1, 1, 0]),
            ("a truncated value", &[MARKER, 1, 1, 1]),
            ("a padded value", &[MARKER, 1, 1, 2, 5, 0]),
            ("a repeated tag", &[MARKER, 2, 1, 1, 5, 1, 1, 5]),
            ("tags out of order", &[MARKER, 2, 2, 2, 1, b'a', 1, 1, 5]),
        ] {
            assert!(decode::<Row<Later>>(&[&[1, 9], suffix].concat()).is_err(), "{problem}");
        }
    }
}
