//! In some seeds the first pool is shared among teams, one of which has a limit and one of which makes way.
//!
//! Never here: whose turn it is; `in_turn` judges that.

use std::sync::Arc;

use remuda_registry::Millis;
use remuda_registry::selector::{Condition, Requirement, Selector};
use remuda_registry::sharing::{Limit, Sharing};
use remuda_tests::guarantees::in_turn::{LABEL, LIMIT, LIMITED, NIGHTLY, TEAMS};

use crate::SAFETY_MS;
use crate::cluster::POOLS;
use crate::world::{Phase, World};

/// Longer than it takes until a job makes way, and shorter than `lease.max`.
const LONG_MS: u64 = 50_000;

/// Those of `make test`. All from the first on have a shared pool.
pub(crate) const SEEDS: std::ops::Range<u64> = 1_000_000..1_000_030;

impl World {
    /// The settings of the first pool.
    pub(crate) fn sharing(&self) -> Sharing {
        if !self.shared {
            return Sharing::default();
        }
        let of = |team: &str| {
            Selector::new(vec![Requirement { key: LABEL.into(), condition: Condition::In([team.into()].into()) }])
        };
        let limits = vec![Limit { jobs: of(LIMITED), each: None, workers: LIMIT }];
        Sharing { share_by: Some(LABEL.into()), make_way: Some(of(NIGHTLY)), limits }
    }

    /// The team of a client's new job, where its pool is shared. While there are faults, three clients run nightlies.
    pub(crate) fn team(&mut self, client: usize, pool: &str) -> Option<&'static str> {
        if !self.shared || pool != POOLS[0] {
            return None;
        }
        Some(match (self.phase, client) {
            (Phase::Safety, 0 | 1) => TEAMS[client],
            (Phase::Safety, _) => NIGHTLY,
            _ => TEAMS[self.rng.index(TEAMS.len())],
        })
    }

    /// The worker that a team's job insists on: one that a nightly has just got. Any other becomes free before a job is asked to
    /// make way.
    pub(crate) fn coveted(&self, team: Option<&str>) -> Option<Arc<str>> {
        let workers = self.cluster.newest().workers().filter_map(|worker| Some((worker.lease()?, &worker.id.name)));
        let newest =
            workers.filter(|(lease, _)| lease.job.as_str().ends_with(NIGHTLY)).max_by_key(|(lease, _)| lease.epoch);
        newest
            .filter(|_| self.phase == Phase::Safety && team.is_some_and(|team| team != NIGHTLY))
            .map(|(_, name)| name.clone())
    }

    /// A long time that ends with the faults; none after them, when all is to come to rest.
    pub(crate) fn long(&self) -> Millis {
        Millis(LONG_MS.min(SAFETY_MS.saturating_sub(self.now)))
    }
}
