//! The settings that determine the order of a pool's jobs, the choice of workers and the caches that workers keep.

use serde::{Deserialize, Serialize};

use super::stored::StoredPlacement;
use crate::limits;
use crate::scheduling::sharing::Sharing;

/// The policy for choosing among matching free workers. Ties go to the lower worker ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum Policy {
    /// Chooses the worker whose last lease ended longest ago, which spreads wear.
    #[default]
    LeastRecentlyUsed,
    /// Chooses the worker whose last lease ended most recently, so that the others can be shut down.
    MostRecentlyUsed,
    /// Chooses the worker that has had the fewest leases.
    LeastUsed,
    /// Chooses a worker that recently had the job's caches, and otherwise behaves like [`Self::MostRecentlyUsed`].
    Warm,
}

/// The settings that determine how a pool assigns jobs to workers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "StoredPlacement", into = "StoredPlacement")]
pub struct Placement {
    /// The policy for choosing a free worker.
    pub policy: Policy,
    /// The maximum size in bytes of the job caches on each worker, or `None` to keep no caches.
    pub cache_bytes: Option<u64>,
    /// The settings for sharing the pool among teams.
    pub sharing: Sharing,
}

impl Placement {
    /// Returns the feature level that the cluster needs before these settings may enter the log.
    pub fn feature_level(&self) -> u32 {
        let has_caches = self.policy == Policy::Warm || self.cache_bytes.is_some();
        let level = |is_set: bool, level: u32| if is_set { level } else { 0 };
        level(has_caches, limits::CACHES_LEVEL).max(level(self.sharing.is_set(), limits::SHARING_LEVEL))
    }
}
