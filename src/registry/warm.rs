//! Cache affinity: whose caches a job gets, and which workers have had them lately.
//!
//! A cache belongs to a team and a job key. In a pool with `choice = "warm"` each worker remembers the last few that it served, and an
//! acquire takes a free one that remembers its own. That is a guess at what the agent still keeps: a wrong one costs a cold build.
//!
//! Invariants
//! * A worker's memory changes only while it is leased, so the index lists each free worker under all that it remembers.
//!
//! Never here: the caches themselves; agents keep them.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{PoolId, WorkerId};
use crate::limits;
use crate::pool::PoolSpec;
use crate::selector::Labels;
use crate::state::State;
use crate::worker::Offer;

/// The label of a job that names its team. Where the job has an account, a replica sets it.
pub const TEAM_LABEL: &str = "team";

/// What the event of a grant says where the worker has had the job's caches lately.
pub const WARM: &str = "warm";

/// Whose caches a job gets: `KEY`, or `TEAM/KEY`. None for a job without a key. Neither part has a `/`.
pub fn cache_name(spec: &PoolSpec, job_labels: &Labels) -> Option<String> {
    let key = spec.faults.key_of(job_labels)?;
    let team = job_labels.get(TEAM_LABEL).filter(|team| !team.is_empty());
    Some(team.map_or_else(|| key.to_string(), |team| format!("{team}/{key}")))
}

/// The hash of such a name: rows of a million workers need no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CacheId(u64);

impl CacheId {
    /// Of a job in a pool that chooses by it.
    pub(crate) fn of(spec: &PoolSpec, job_labels: &Labels) -> Option<Self> {
        if spec.placement.policy != crate::pool::Policy::Warm {
            return None;
        }
        cache_name(spec, job_labels).map(|name| Self(xxhash_rust::xxh3::xxh3_64(name.as_bytes())))
    }
}

/// The free workers of a pool by the caches that they have had, in the order of the choice.
pub(crate) type WarmIndex = BTreeSet<(CacheId, Offer, Arc<str>)>;

impl State {
    /// Whether a worker remembers these caches.
    pub(crate) fn has_had(&self, id: &WorkerId, cache: CacheId) -> bool {
        self.warm.get(id).is_some_and(|caches| caches.contains(&cache))
    }

    /// Has a worker that was just leased remember its job's caches.
    pub(crate) fn remember_cache(&mut self, id: &WorkerId, cache: CacheId) {
        let known = self.warm.get(id).map_or(&[][..], Vec::as_slice);
        if known.first() != Some(&cache) {
            let others = known.iter().copied().filter(|other| *other != cache);
            let newest_first = std::iter::once(cache).chain(others).take(limits::WARM_CACHES_MAX).collect();
            self.warm.put(id.clone(), newest_first);
        }
    }

    /// Moves the index where a worker becomes free, or is free no more.
    pub(crate) fn move_warm(&mut self, id: &WorkerId, before: Option<Offer>, after: Option<Offer>) {
        // Most clusters have no such pool.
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

    /// The first of the free workers that have had a cache.
    pub(crate) fn warm_for(&self, pool: &PoolId, cache: CacheId) -> impl Iterator<Item = WorkerId> {
        let first = (cache, Offer { policy_changes: 0, rank: 0 }, Arc::from(""));
        let index = self.index.pools.get(pool).into_iter().flat_map(move |index| index.warm.range(first.clone()..));
        let names = index.take_while(move |(had, ..)| *had == cache).take(limits::WARM_WORKERS_MAX);
        names.map(|(_, _, name)| WorkerId { pool: pool.clone(), name: name.clone() })
    }
}
