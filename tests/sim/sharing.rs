//! Sets up the seeds in which the first pool is shared among teams. One team has a worker limit, and another has
//! preemptible jobs. The `in_turn` checker verifies the result.

use std::sync::Arc;

use remuda_registry::Millis;
use remuda_registry::selector::{Condition, Requirement, Selector};
use remuda_registry::sharing::{Limit, Sharing};
use remuda_tests::guarantees::in_turn::{LABEL, LIMIT, LIMITED, NIGHTLY, TEAMS};

use crate::SAFETY_MS;
use crate::cluster::POOLS;
use crate::world::{Phase, World};

/// The length of a long wait or job. It is longer than the preemption delay and shorter than `lease.max`.
const LONG_MS: u64 = 50_000;

/// The seeds with a shared pool that run by default. All higher seeds have a shared pool too.
pub(crate) const SEEDS: std::ops::Range<u64> = 1_000_000..1_000_030;

impl World {
    /// Returns the sharing settings of the first pool.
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

    /// Returns the team of a client's next job, or `None` if the pool is not shared. During the safety phase, three
    /// clients run nightly jobs.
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

    /// Returns the worker that a team's job asks for by name: the one most recently leased to a nightly job. Any other
    /// worker would become free before a preemption is due.
    pub(crate) fn contested_worker(&self, team: Option<&str>) -> Option<Arc<str>> {
        let workers = self.cluster.newest().workers().filter_map(|worker| Some((worker.lease()?, &worker.id.name)));
        let newest =
            workers.filter(|(lease, _)| lease.job.as_str().ends_with(NIGHTLY)).max_by_key(|(lease, _)| lease.epoch);
        newest
            .filter(|_| self.phase == Phase::Safety && team.is_some_and(|team| team != NIGHTLY))
            .map(|(_, name)| name.clone())
    }

    /// Stretches the pause between two faults or operator actions if the pool is shared. A preemption needs a job and a
    /// waiter that both survive for 30 seconds.
    pub(crate) fn disruption_pause(&self, millis: u64) -> u64 {
        if self.shared { 3 * millis } else { millis }
    }

    /// Returns a long duration that ends no later than the safety phase. After that phase it is zero, so that the
    /// system can settle.
    pub(crate) fn long_duration(&self) -> Millis {
        Millis(LONG_MS.min(SAFETY_MS.saturating_sub(self.now)))
    }
}
