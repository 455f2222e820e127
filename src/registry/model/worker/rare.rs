//! Worker fields that are rarely set. They share one optional box, so that a typical worker uses little memory.
//!
//! # Invariants
//!
//! * The box exists only while some field differs from its default.

use serde::{Deserialize, Serialize, Serializer};

use super::extensions::WorkerExtensions;
use super::{AuditInfo, Worker};
use crate::model::failure_policy::FailureRecord;
use crate::store::extensions::Extensions;

/// The fields of a worker that are rarely set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RareFields {
    /// The operator action that allows another agent to take over the worker, if any.
    pub released: Option<AuditInfo>,
    /// The failures recorded against the worker.
    pub failures: FailureRecord,
    /// Whether another worker found leftovers that this worker's job may have created. A clean receipt clears it.
    pub suspected: bool,
    /// The fields that were added after release 0.4.0. They are stored at the end of the worker's row.
    #[serde(skip)]
    pub extensions: Extensions<WorkerExtensions>,
}

/// Serializes a worker's rarely set fields as if their box did not also hold the extensions.
pub(super) fn serialize_released_fields<S: Serializer>(
    rare: &Option<Box<RareFields>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let is_set =
        |rare: &&RareFields| rare.released.is_some() || rare.suspected || rare.failures != FailureRecord::default();
    rare.as_deref().filter(is_set).serialize(serializer)
}

impl Worker {
    /// Returns the operator action that allows another agent to register this worker, if any.
    pub fn released(&self) -> Option<&AuditInfo> {
        self.rare.as_ref()?.released.as_ref()
    }

    /// Returns `true` if another worker of the same agent found leftovers that this worker's job may have created.
    pub fn suspected(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.suspected)
    }

    /// Applies `change` to the rarely set fields, allocating or freeing their box as needed.
    pub(crate) fn edit_rare_fields<R>(&mut self, change: impl FnOnce(&mut RareFields) -> R) -> R {
        let mut rare = self.rare.take().unwrap_or_default();
        let result = change(&mut rare);
        self.rare = Some(rare).filter(|rare| **rare != RareFields::default());
        result
    }
}
