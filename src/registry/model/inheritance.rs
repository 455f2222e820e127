//! Records the obligations that a worker passes on when it is removed or stops standing for a named resource.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::{AgentId, Revision, WorkerId};
use crate::model::handover::FormerHolder;
use crate::model::worker::{Obligation, Obligations};
use crate::store::extensions::{Extensions, extension_fields};
use crate::time::LogTime;

/// Identifies the worker that receives an [`Inheritance`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Heir {
    /// The next worker that is registered under this name.
    Name(WorkerId),
    /// The next worker that names this resource.
    Resource(Arc<str>),
}

/// The obligations and waits that no worker currently carries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct Inheritance {
    pub(crate) obligations: Obligations,
    /// The holder that may still be using the resource.
    pub(crate) holder: Option<FormerHolder>,
    /// The time until which `agent` may still be cleaning the resource.
    pub(crate) cleaning_until: Option<LogTime>,
    /// The agent of the former worker.
    pub(crate) agent: AgentId,
    /// Whether the former worker was retired permanently without its agent's acknowledgment. If so, declarations and
    /// operator actions pass only to a worker of the same agent. Another agent's worker merely shares the name.
    pub(crate) is_retirement: bool,
    pub(crate) recorded: Revision,
}

impl Inheritance {
    pub(crate) fn is_empty(&self) -> bool {
        self.obligations == Obligations::default() && self.holder.is_none() && self.cleaning_until.is_none()
    }

    /// Returns the sort key by which a full table chooses the record to drop. Cordons, retirements and owed cleanings
    /// go first, because hosts that never return leave many of them.
    pub(crate) fn eviction_rank(&self) -> (bool, Revision) {
        (self.obligations.demands_more_than_cordon() && !self.is_retirement, self.recorded)
    }
}

#[allow(unreachable_pub, reason = "the macro declares a public type")]
mod extensions {
    use super::{Obligation, extension_fields};

    extension_fields! {
        /// The fields that an inheritance has gained since release 0.5.0.
        InheritanceExtensions {
            /// The records of `obligations`.
            1 => records: Vec<Obligation>,
        }
    }
}

// `with = "Inheritance"` names the functions that `#[serde(remote = "Self")]` derives for the released fields.
impl Serialize for Inheritance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Row<'a>(#[serde(with = "Inheritance")] &'a Inheritance, Extensions<extensions::InheritanceExtensions>);

        let mut row = Row(self, Extensions::EMPTY);
        row.1.edit(|fields| fields.records.clone_from(&self.obligations.records));
        row.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Inheritance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Row(#[serde(with = "Inheritance")] Inheritance, Extensions<extensions::InheritanceExtensions>);

        let Row(mut inheritance, extensions) = Row::deserialize(deserializer)?;
        inheritance.obligations.records.clone_from(&extensions.records);
        Ok(inheritance)
    }
}
