//! Builds requests from a valid JSON request and a list of fields to overwrite.
//!
//! Fields are addressed by the same paths that error messages use, such as `spec.cleaning.steps[0].name`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use prost::Message as _;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, ReflectMessage as _, Value as Field};
use serde_json::{Value, json};

/// A value that a test case puts into a request field.
#[derive(Debug, Clone)]
pub(crate) enum FieldValue {
    /// A value in canonical protobuf JSON. `null` means that the field is unset.
    Json(Value),
    /// A duration as raw seconds and nanoseconds, for values that JSON cannot represent.
    Duration(i64, i32),
}

/// Encodes `base` as a protobuf message, after overwriting the fields in `set`.
pub(crate) fn encode(kind: &MessageDescriptor, base: &Value, set: &[(String, FieldValue)]) -> Result<Vec<u8>> {
    let mut json = base.clone();
    for (path, value) in set {
        *value_at_path(&mut json, path) = match value {
            FieldValue::Json(value) => value.clone(),
            FieldValue::Duration(..) => json!("1s"),
        };
    }
    let context = || format!("{} of {json}", kind.full_name());
    let mut message = DynamicMessage::deserialize(kind.clone(), &json).with_context(context)?;
    for (path, value) in set {
        if let FieldValue::Duration(seconds, nanos) = value {
            set_duration(&mut message, path, *seconds, *nanos).with_context(|| path.clone())?;
        }
    }
    Ok(message.encode_to_vec())
}

/// Returns the JSON value at `path`, creating missing objects and arrays along the way.
fn value_at_path<'json>(json: &'json mut Value, path: &str) -> &'json mut Value {
    let mut at = json;
    for part in path.split('.') {
        let (name, index) = split_index(part);
        if !at.is_object() {
            *at = json!({});
        }
        at = &mut at[name];
        if let Some(index) = index {
            if !at.is_array() {
                *at = json!([]);
            }
            let list = at.as_array_mut().expect("the value was just made a list");
            while list.len() <= index {
                list.push(json!({}));
            }
            at = &mut list[index];
        }
    }
    at
}

/// Splits a path segment into its name and optional index: `steps[0]` becomes `steps` and 0.
fn split_index(part: &str) -> (&str, Option<usize>) {
    match part.split_once('[') {
        Some((name, index)) => (name, index.trim_end_matches(']').parse().ok()),
        None => (part, None),
    }
}

fn set_duration(message: &mut DynamicMessage, path: &str, seconds: i64, nanos: i32) -> Option<()> {
    let (part, rest) = path.split_once('.').map_or((path, None), |(part, rest)| (part, Some(rest)));
    let (name, index) = split_index(part);
    let field = message.get_field_by_name_mut(name)?;
    let field = match index {
        Some(index) => field.as_list_mut()?.get_mut(index)?,
        None => field,
    };
    let inner = field.as_message_mut()?;
    match rest {
        Some(rest) => set_duration(inner, rest, seconds, nanos),
        None => {
            inner.set_field_by_name("seconds", Field::I64(seconds));
            inner.set_field_by_name("nanos", Field::I32(nanos));
            Some(())
        }
    }
}

/// Returns the paths of all leaf fields of a message, with `[]` after each repeated message field. Maps, empty messages
/// and well-known types count as leaves.
pub(super) fn leaves(kind: &MessageDescriptor) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    collect(kind, "", &mut found);
    found
}

fn collect(kind: &MessageDescriptor, prefix: &str, found: &mut BTreeSet<String>) {
    for field in kind.fields() {
        let path = format!("{prefix}{}", field.name());
        match field.kind() {
            Kind::Message(inner) if !field.is_map() && has_nested_fields(&inner) => {
                let list = if field.is_list() { "[]" } else { "" };
                collect(&inner, &format!("{path}{list}."), found);
            }
            _ => {
                found.insert(path);
            }
        }
    }
}

fn has_nested_fields(kind: &MessageDescriptor) -> bool {
    !kind.full_name().starts_with("google.") && kind.fields().len() > 0
}

/// Converts a field path to the form that [`leaves`] returns, by dropping its list indices.
pub(super) fn leaf(path: &str) -> String {
    let parts = path.split('.').map(|part| match split_index(part) {
        (name, Some(_)) => format!("{name}[]"),
        (name, None) => name.to_owned(),
    });
    let whole = parts.collect::<Vec<_>>().join(".");
    whole.strip_suffix("[]").map(str::to_owned).unwrap_or(whole)
}

/// Decodes a response and returns it as canonical JSON.
pub(super) fn decode_to_json(kind: &MessageDescriptor, bytes: &[u8]) -> Result<Value> {
    let message = DynamicMessage::decode(kind.clone(), bytes)?;
    debug_assert_eq!(message.descriptor(), *kind);
    Ok(serde_json::to_value(message)?)
}
