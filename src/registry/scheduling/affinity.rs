//! Cache affinity: determines which cache a job uses, and tracks the workers that recently had it.
//!
//! A cache belongs to a team and a job key. In a pool with `choice = "warm"`, the registry tracks the last few caches
//! that each worker served, and an acquire prefers a free worker that had its cache. The agents store the caches, so
//! this is only a guess at what they still have. A wrong guess costs one cold build.
//!
//! # Invariants
//!
//! * A worker's list of caches changes only while it is leased, so the index lists each free worker under all its
//!   caches.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::model::pool::PoolSpec;
use crate::model::worker::Offer;
use crate::scheduling::selector::Labels;
use crate::store::state::State;

/// The job label that names the job's team. The replica sets it if the caller has an account.
pub const TEAM_LABEL: &str = "team";

/// The job label that identifies the job's container image. The client sets it.
pub const IMAGE_LABEL: &str = "image";

/// The job label that names the worker of the checkout's previous job, which alone has a working directory to reuse.
pub const PREVIOUS_WORKER_LABEL: &str = "remuda/previous-worker";

/// The reason recorded in the event for a new lease if the worker recently had the job's cache.
pub const WARM: &str = "warm";

/// Returns the name of a job's cache, `KEY` or `TEAM/KEY`, or `None` if the job has no job key label. Neither part
/// contains a `/`.
pub(crate) fn cache_name(spec: &PoolSpec, job_labels: &Labels) -> Option<String> {
    let key = spec.faults.key_of(job_labels)?;
    let team = job_labels.get(TEAM_LABEL).filter(|team| !team.is_empty());
    Some(team.map_or_else(|| key.to_string(), |team| format!("{team}/{key}")))
}

/// Identifies a job's cache by the hash of its name. Storing hashes instead of names keeps the records small, even for
/// a million workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CacheId(u64);

impl CacheId {
    /// Returns the ID of a job's cache, or `None` if it has none or the pool does not choose workers by cache.
    pub(crate) fn for_job(state: &State, pool: &PoolId, spec: &PoolSpec, job_labels: &Labels) -> Option<Self> {
        if spec.placement.policy != crate::model::pool::Policy::Warm {
            return None;
        }
        // A job's image is cached too, and the agent keeps separate caches for each image.
        let name = state.current_cache_name(pool, spec, job_labels);
        let name = match job_labels.get(IMAGE_LABEL).filter(|_| spec.plan.allows_job_images()) {
            Some(image) => Some(format!("{}@{image}", name.unwrap_or_default())),
            None => name,
        };
        name.map(|name| Self(xxhash_rust::xxh3::xxh3_64(name.as_bytes())))
    }
}

/// The free workers of a pool by the caches that they recently had, in the order in which they are chosen.
pub(crate) type FreeWorkersByCache = BTreeSet<(CacheId, Offer, Arc<str>)>;

impl State {
    /// Returns `true` if the worker recently had this cache.
    pub(crate) fn has_cache(&self, id: &WorkerId, cache: CacheId) -> bool {
        self.warm.get(id).is_some_and(|caches| caches.contains(&cache))
    }

    /// Records that a newly leased worker has its job's cache.
    pub(crate) fn remember_cache(&mut self, id: &WorkerId, cache: CacheId) {
        let known = self.warm.get(id).map_or(&[][..], Vec::as_slice);
        if known.first() != Some(&cache) {
            let others = known.iter().copied().filter(|other| *other != cache);
            let newest_first = std::iter::once(cache).chain(others).take(limits::WARM_CACHES_MAX).collect();
            self.warm.put(id.clone(), newest_first);
        }
    }

    /// Records that a leased worker may not have its job's cache after all.
    pub(crate) fn forget_cache(&mut self, id: &WorkerId, cache: CacheId) {
        let Some(caches) = self.warm.edit(id) else { return };
        caches.retain(|other| *other != cache);
        if caches.is_empty() {
            self.warm.remove(id);
        }
    }

    /// Updates the index that lists free workers by the job caches that they hold. `before` and `after` are the
    /// worker's old and new sort keys among the free workers, with `None` meaning that it is not free.
    pub(crate) fn update_cache_affinity_index(&mut self, id: &WorkerId, before: Option<Offer>, after: Option<Offer>) {
        // Most clusters have no pool that chooses workers by cache.
        if before == after || self.warm.len() == 0 {
            return;
        }
        let index = &mut self.index.pools.get_mut(&id.pool).expect("every worker has a pool").warm;
        for cache in self.warm.get(id).into_iter().flatten() {
            if let Some(offer) = before {
                index.remove(&(*cache, offer, id.name.clone()));
            }
            index.extend(after.map(|offer| (*cache, offer, id.name.clone())));
        }
    }

    /// Returns up to `WARM_WORKERS_MAX` free workers that recently had this job cache, starting with the one that the
    /// pool's placement policy prefers.
    pub(crate) fn workers_with_cache(&self, pool: &PoolId, cache: CacheId) -> impl Iterator<Item = WorkerId> {
        let first = (cache, Offer { policy_changes: 0, rank: 0 }, Arc::from(""));
        let index = self.index.pools.get(pool).into_iter().flat_map(move |index| index.warm.range(first.clone()..));
        let names = index.take_while(move |(had, ..)| *had == cache).take(limits::WARM_WORKERS_MAX);
        names.map(|(_, _, name)| WorkerId { pool: pool.clone(), name: name.clone() })
    }
}
