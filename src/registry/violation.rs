//! Validation errors for commands and pool settings. They are collected so that one response can report every invalid
//! field.

use serde::{Deserialize, Serialize};

use crate::time::Millis;

/// A validation error for one field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The path of the field, for example `lease.ttl`.
    pub field: String,
    /// A description of the problem, such as `must not be empty`.
    pub why: String,
}

/// A collector of validation errors.
#[derive(Default)]
pub(crate) struct Violations(pub(crate) Vec<Violation>);

impl Violations {
    pub(crate) fn add(&mut self, field: &str, why: impl Into<String>) {
        self.0.push(Violation { field: field.into(), why: why.into() });
    }

    /// Checks that a name is not empty, has at most `max` bytes and contains no zero byte, which separates the parts of
    /// row keys.
    pub(crate) fn check_name(&mut self, field: &str, name: &str, max: usize) {
        if name.is_empty() || name.len() > max || name.as_bytes().contains(&0) {
            self.add(field, format!("must have 1 to {max} bytes and no zero byte"));
        }
    }

    pub(crate) fn check_at_most(&mut self, field: &str, value: impl TryInto<u64>, max: impl TryInto<u64>) {
        let [value, max] = [value.try_into().ok(), max.try_into().ok()].map(|number| number.unwrap_or(u64::MAX));
        if value > max {
            self.add(field, format!("must be at most {max}"));
        }
    }

    pub(crate) fn check_within(&mut self, field: &str, value: Millis, min: Millis, max: Millis) {
        if value < min || value > max {
            self.add(field, format!("must be between {min} and {max}"));
        }
    }
}
