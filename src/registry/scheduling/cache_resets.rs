//! Resets of a job key's caches, which apply to every worker of a pool.
//!
//! A reset gives the key's caches a new name, by appending the epoch of the lease that asked for it. Workers that are
//! busy or away need no message, because no later job asks them for the old name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{PoolId, Token};
use crate::limits;
use crate::model::pool::PoolSpec;
use crate::scheduling::affinity::cache_name;
use crate::scheduling::selector::Labels;
use crate::store::state::State;

/// The job label that resets the caches of the job's key when the job gets a worker. Its value does not matter.
pub const RESET_CACHES_LABEL: &str = "remuda/reset-caches";

/// The resets of one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CacheResets {
    /// The epoch of each cache's last reset, by the hash of its name.
    by_name: BTreeMap<u64, Token>,
    /// The epoch at which `by_name` was last emptied for being full, which counts as a reset of all caches.
    all: Option<Token>,
}

fn name_hash(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

impl State {
    /// Returns the name under which workers keep a job's caches, or `None` if the job has no job key.
    pub fn current_cache_name(&self, pool: &PoolId, spec: &PoolSpec, job_labels: &Labels) -> Option<String> {
        let name = cache_name(spec, job_labels)?;
        let resets = self.cache_resets.get(pool);
        match resets.and_then(|resets| resets.by_name.get(&name_hash(&name)).copied().or(resets.all)) {
            Some(epoch) => Some(format!("{name}#{}", epoch.0)),
            None => Some(name),
        }
    }

    /// Records that the lease with this epoch has reset the caches that [`cache_name`] calls `name`.
    pub(crate) fn reset_caches(&mut self, pool: &PoolId, name: &str, epoch: Token) {
        let mut resets = self.cache_resets.get(pool).cloned().unwrap_or_default();
        resets.by_name.insert(name_hash(name), epoch);
        if resets.by_name.len() > limits::CACHE_RESETS_PER_POOL_MAX {
            resets = CacheResets { by_name: BTreeMap::new(), all: Some(epoch) };
        }
        self.cache_resets.put(pool.clone(), resets);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_reset_cache_never_gets_an_earlier_name_again() {
        let mut state = State::new();
        let pool = PoolId("ci".into());
        let keys = ["a", "b", "c", "d", "e"];
        assert!(keys.len() > limits::CACHE_RESETS_PER_POOL_MAX);
        let name = |state: &State, key: &str| {
            let labels = Labels::from([("job-key".into(), key.into())]);
            state.current_cache_name(&pool, &PoolSpec::default(), &labels).unwrap()
        };

        let mut discarded = BTreeSet::new();
        for (epoch, key) in (1..20).zip(keys.iter().cycle()) {
            discarded.insert(name(&state, key));
            state.reset_caches(&pool, key, Token(epoch));
            assert!(keys.iter().all(|key| !discarded.contains(&name(&state, key))), "epoch {epoch}");
        }
    }
}
