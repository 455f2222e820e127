//! Where a pool's jobs are placed: in which order, on which of the free workers, and with what from earlier jobs.

use serde::{Deserialize, Serialize};

use super::stored::StoredPlacement;
use crate::limits;
use crate::sharing::Sharing;

/// Which free worker of those that fit is chosen; ties go to the lower id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum Policy {
    /// The one whose last lease ended longest ago: spreads wear.
    #[default]
    LeastRecentlyUsed,
    /// The one whose last lease ended last, so that the rest may be shut down.
    MostRecentlyUsed,
    /// The one with the fewest leases.
    LeastUsed,
    /// One that has had the job's caches lately, else as [`Self::MostRecentlyUsed`].
    Warm,
}

/// How a pool places its jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "StoredPlacement", into = "StoredPlacement")]
pub struct Placement {
    /// How a free worker is chosen.
    pub policy: Policy,
    /// What each worker keeps of its jobs' caches; `None`: nothing.
    pub cache_bytes: Option<u64>,
    /// Who goes first.
    pub sharing: Sharing,
}

impl Placement {
    /// The feature level from which on it may be in the log.
    pub fn feature_level(&self) -> u32 {
        let has_caches = self.policy == Policy::Warm || self.cache_bytes.is_some();
        let level = |is_set: bool, level: u32| if is_set { level } else { 0 };
        level(has_caches, limits::CACHES_LEVEL).max(level(self.sharing.is_set(), limits::SHARING_LEVEL))
    }
}
