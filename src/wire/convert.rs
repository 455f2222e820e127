//! Conversions between protobuf messages and the registry's types, with one module per area.
//!
//! Functions named `*_from_proto` validate a message and collect every violation, so that the caller sees all problems
//! at once. Functions named `*_to_proto` build a message and cannot fail. Enumerations that newer versions may extend
//! (causes, reasons and event kinds) are sent as UPPER_SNAKE_CASE strings.
//!
//! # Invariants
//! * A converted request has passed every check that does not depend on registry state. The registry's `apply` makes
//!   the remaining checks.

pub mod account;
pub mod agent;
pub mod event;
pub mod failure_policy;
pub mod folders;
pub mod health;
pub mod history;
#[doc(hidden)]
pub mod host;
pub mod job;
pub mod lease;
pub mod log;
pub mod needs;
pub mod obligation;
pub mod plan;
pub mod pool;
pub mod queue;
pub mod request;
pub mod returns;
pub mod root;
pub mod sharing;
pub(crate) mod step_parameters;
pub mod worker;

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;

use prost_types::{Duration, Timestamp};
use remuda_registry::selector::Labels;
use remuda_registry::{Millis, SecretHash};
use sha2::{Digest as _, Sha256};

use crate::selector;

/// Resolves the settings that a pool's owner has given into the settings in effect.
pub mod pool_settings {
    pub use crate::pool_settings::{Resolved, create, create_at_level_6, to_proto, update};
}

/// Size limits for the fields of a request.
pub mod limits {
    /// The maximum length of an actor name (the person or program making a request), in characters.
    pub const ACTOR_MAX: usize = 64;
    /// The maximum length of the reason given for an operation, in characters.
    pub const REASON_MAX: usize = 256;
    /// The maximum length of a pool's description, in characters.
    pub(crate) const DESCRIPTION_MAX: usize = 256;
    /// The maximum number of labels, or of annotations, on a worker or job. It is low because responses include them
    /// all.
    pub const LABELS_MAX: usize = 64;
    /// The maximum length of an annotation value, in bytes.
    pub const ANNOTATION_BYTES_MAX: usize = 1_024;
    /// The maximum length of a secret or key in a request, in bytes. Remuda's own secrets are 32 bytes long.
    pub const SECRET_BYTES_MAX: usize = 256;
    /// The maximum length of a machine ID, boot ID, version, endpoint or capability name, in bytes.
    pub(crate) const TEXT_BYTES_MAX: usize = 256;
    /// The maximum number of entries in the list of supported features (capabilities) that an agent reports for its
    /// host.
    pub(crate) const CAPABILITIES_MAX: usize = 64;
    /// The maximum number of renewals in one call. The client library batches the renewals of its leases.
    pub(crate) const RENEWALS_MAX: usize = 1_000;
    /// The maximum number of workers in one agent session.
    pub const SESSION_WORKERS_MAX: usize = 1_000;
    /// The maximum number of extra directories that a pool may empty between jobs (`cleaning.folders`).
    pub(crate) const FOLDERS_MAX: usize = 64;
    /// The maximum number of arguments in a command.
    pub(crate) const ARGUMENTS_MAX: usize = 64;
    /// The maximum number of rows in a page, regardless of the requested size.
    pub(crate) const PAGE_MAX: i32 = 1_000;
    /// The number of rows in a page if the request does not specify a size.
    pub(crate) const PAGE_DEFAULT: i32 = 100;
    /// The upper bound on any duration in a message, in days. It is one day more than any setting allows, so a longer
    /// value must be a mistake.
    pub const DURATION_DAYS_MAX: i64 = 3_651;
}

/// A request field that has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldViolation {
    /// The field's path in the request.
    pub field: String,
    /// A description of why the value is invalid.
    pub description: String,
}

/// A collection of the invalid fields found while validating a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Violations(pub Vec<FieldViolation>);

impl Violations {
    /// Records that `field` is invalid.
    pub fn add(&mut self, field: impl Into<String>, description: impl Into<String>) {
        self.0.push(FieldViolation { field: field.into(), description: description.into() });
    }

    /// Records a violation if `condition` is `false`. The field and description are formatted only in that case, so
    /// pass `format_args!` instead of building a string.
    pub fn require(&mut self, condition: bool, field: impl Display, description: impl Display) {
        if !condition {
            self.add(field.to_string(), description.to_string());
        }
    }

    /// Returns the value in `result`. If it is an error, records it as a violation of `field` and returns `None`.
    pub fn take<T, E: Display>(&mut self, field: impl Display, result: Result<T, E>) -> Option<T> {
        result.map_err(|error| self.add(field.to_string(), error.to_string())).ok()
    }

    /// Adds the violations of a nested message, prefixing their paths with `field`.
    pub(crate) fn add_nested(&mut self, field: &str, part: Violations) {
        self.0.extend(part.0.into_iter().map(|v| FieldViolation { field: format!("{field}.{}", v.field), ..v }));
    }

    /// Finishes validation, returning `value` if no violations were recorded.
    ///
    /// # Errors
    /// Returns all recorded violations, if there are any.
    pub fn finish<T>(self, value: Option<T>) -> Result<T, Violations> {
        match value {
            Some(value) if self.0.is_empty() => Ok(value),
            Some(_) | None => {
                debug_assert!(!self.0.is_empty(), "a missing value without a violation");
                Err(self)
            }
        }
    }

    /// Checks that `text` has at most `max` characters and no control characters, and returns it.
    pub fn text(&mut self, field: &str, text: &str, max: usize) -> Arc<str> {
        self.require(text.chars().count() <= max, field, format_args!("must have at most {max} characters"));
        self.require(!text.chars().any(char::is_control), field, "must not contain control characters");
        Arc::from(text)
    }

    /// Validates a required string like [`Self::text`], and also checks that it is not empty.
    pub(crate) fn required_text(&mut self, field: &str, text: &str, max: usize) -> Arc<str> {
        self.require(!text.is_empty(), field, "must be set");
        self.text(field, text, max)
    }

    /// Validates a duration and converts it to milliseconds, rounding up. Returns `None` if it is unset or invalid.
    pub fn duration(&mut self, field: impl Display, duration: Option<&Duration>) -> Option<Millis> {
        let duration = duration?;
        let days = limits::DURATION_DAYS_MAX;
        let well_formed = (0..=999_999_999).contains(&duration.nanos) && (0..days * 86_400).contains(&duration.seconds);
        if !well_formed {
            self.add(field.to_string(), format!("must be a duration from 0 to {days} days"));
            return None;
        }
        let seconds = duration.seconds.unsigned_abs();
        let nanos = u64::from(duration.nanos.unsigned_abs());
        Some(Millis(seconds * 1_000 + nanos.div_ceil(1_000_000)))
    }

    /// Validates and converts labels, whose keys and values must follow the Kubernetes syntax.
    pub fn labels(&mut self, field: &str, labels: &HashMap<String, String>) -> Labels {
        self.require(labels.len() <= limits::LABELS_MAX, field, "must have at most 64 entries");
        for (key, value) in labels {
            self.require(selector::is_key(key), field, format_args!("key {key:?} must have the form [prefix/]name"));
            let form = "must be empty or at most 63 letters, digits, `-`, `_`, `.`";
            self.require(selector::is_value(value), field, format_args!("value {value:?} of {key:?} {form}"));
        }
        labels.iter().map(|(key, value)| (Arc::from(key.as_str()), Arc::from(value.as_str()))).collect()
    }

    /// Validates and converts annotations. Keys follow the label syntax, while values may be any text up to the size
    /// limit.
    pub fn annotations(&mut self, field: &str, map: &HashMap<String, String>) -> Labels {
        self.require(map.len() <= limits::LABELS_MAX, field, "must have at most 64 entries");
        for (key, value) in map {
            self.require(selector::is_key(key), field, format_args!("key {key:?} must have the form [prefix/]name"));
            let fits = value.len() <= limits::ANNOTATION_BYTES_MAX;
            self.require(fits, field, format_args!("value of {key:?} must have at most 1024 bytes"));
        }
        map.iter().map(|(key, value)| (Arc::from(key.as_str()), Arc::from(value.as_str()))).collect()
    }

    /// Checks the length of a secret and returns its SHA-256 hash.
    pub fn secret(&mut self, field: impl Display, secret: &[u8]) -> SecretHash {
        let fits = (1..=limits::SECRET_BYTES_MAX).contains(&secret.len());
        self.require(fits, field, "must have 1 to 256 bytes");
        SecretHash(Sha256::digest(secret).into())
    }

    /// Validates a requested page size. Zero selects the default, and larger values are capped at the maximum.
    pub fn page_size(&mut self, field: &str, size: i32) -> usize {
        self.require(size >= 0, field, "must not be negative");
        let size = if size == 0 { limits::PAGE_DEFAULT } else { size.clamp(0, limits::PAGE_MAX) };
        usize::try_from(size).unwrap_or(0)
    }

    /// Parses an etag. Returns `None` if it is empty or invalid.
    pub fn etag(&mut self, field: &str, etag: &str) -> Option<u64> {
        if etag.is_empty() {
            return None;
        }
        self.take(field, etag.parse::<u64>().map_err(|_| "must be an etag from an earlier response"))
    }
}

/// Converts milliseconds to a protobuf duration.
pub fn duration(millis: Millis) -> Duration {
    let nanos = i32::try_from(millis.0 % 1_000 * 1_000_000).unwrap_or(0);
    Duration { seconds: i64::try_from(millis.0 / 1_000).unwrap_or(i64::MAX), nanos }
}

/// Converts a wall-clock time in milliseconds to a protobuf timestamp. Returns `None` for zero, which means that the
/// time is unknown.
pub fn timestamp(wall_ms: u64) -> Option<Timestamp> {
    let nanos = i32::try_from(wall_ms % 1_000 * 1_000_000).unwrap_or(0);
    let seconds = i64::try_from(wall_ms / 1_000).unwrap_or(i64::MAX);
    (wall_ms > 0).then_some(Timestamp { seconds, nanos })
}

/// Converts a CamelCase name to UPPER_SNAKE_CASE, for example `LeaseExpired` to `LEASE_EXPIRED`.
pub fn upper_snake_case(name: &str) -> String {
    let mut word = String::with_capacity(name.len() + 4);
    for (position, letter) in name.chars().enumerate() {
        if letter.is_ascii_uppercase() && position > 0 {
            word.push('_');
        }
        word.push(letter.to_ascii_uppercase());
    }
    word
}

/// Converts labels to a protobuf string map.
pub(crate) fn labels_to_proto(labels: &Labels) -> HashMap<String, String> {
    labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

#[cfg(test)]
mod tests;
