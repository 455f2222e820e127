//! What each team has had of a pool: for `pool stats`, and for the time that a waiting job is told to expect.
//!
//! A pool without `share_by` counts by the label `team` all the same: how long a job takes depends on whose it is.
//!
//! Never here: anything that decides who gets a worker.

use serde::{Deserialize, Serialize};

use super::Team;
use crate::id::PoolId;
use crate::limits;
use crate::state::State;
use crate::time::{LogTime, Millis};

/// The name under which teams are added up that had to make room. No label has this value.
pub const OTHER_TEAMS: &str = "*";

/// The usual length of a lease follows the last so many.
const LEASES_REMEMBERED: u64 = 50;

/// A team's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Leases that have ended.
    pub leases: u64,
    /// Their lengths, added up.
    pub worker_time: Millis,
    /// How many of them ended to make way.
    pub made_way: u64,
    /// How many are in `usual`, up to `LEASES_REMEMBERED`.
    measured: u64,
    /// The moving average of its leases, without those of jobs that make way.
    usual: Millis,
    /// When the last one ended.
    last: LogTime,
}

/// A lease that has ended.
pub(crate) struct Ended {
    pub(crate) took: Millis,
    pub(crate) made_way: bool,
    /// It says how long the next ones will take.
    pub(crate) is_usual: bool,
}

impl Usage {
    /// Adds the sums of another team.
    pub(crate) const fn add(&mut self, other: &Self) {
        self.leases += other.leases;
        self.worker_time = self.worker_time.plus(other.worker_time);
        self.made_way += other.made_way;
    }

    /// How long its leases have taken lately, and of how many that is known.
    pub fn usual(&self) -> Option<(Millis, u64)> {
        (self.measured > 0).then_some((self.usual, self.measured))
    }
}

impl State {
    /// What the teams of a pool have had, by name.
    pub fn usage<'a>(&'a self, pool: &'a PoolId) -> impl Iterator<Item = (&'a Team, &'a Usage)> {
        let rows = self.usage.range((pool.clone(), Team::default())..);
        rows.take_while(move |((of, _), _)| of == pool).map(|((_, team), usage)| (team, usage))
    }

    pub(crate) fn count_usage(&mut self, pool: &PoolId, team: Team, ended: &Ended) {
        // A row's key has no zero byte.
        let key = (pool.clone(), if team.contains('\0') { OTHER_TEAMS.into() } else { team });
        if self.usage.turn_to(&key).is_none() {
            self.make_room_for_team(pool);
            self.usage.put(key.clone(), Usage::default());
        }
        let now = self.log_time();
        let usage = self.usage.edit(&key).expect("it was there a moment ago");
        usage.leases += 1;
        usage.worker_time = usage.worker_time.plus(ended.took);
        usage.made_way += u64::from(ended.made_way);
        usage.last = now;
        if ended.is_usual {
            usage.measured = LEASES_REMEMBERED.min(usage.measured + 1);
            usage.usual = Millis((usage.usual.0 * (usage.measured - 1) + ended.took.0) / usage.measured);
        }
    }

    /// Where a pool has as many rows as it may, adds the tenth that has been unused for longest to [`OTHER_TEAMS`].
    fn make_room_for_team(&mut self, pool: &PoolId) {
        if self.usage(pool).count() < limits::TEAMS_PER_POOL_MAX {
            return;
        }
        let teams = self.usage(pool).filter(|(team, _)| &***team != OTHER_TEAMS);
        let mut teams: Vec<_> = teams.map(|(team, usage)| (usage.last, team.clone())).collect();
        teams.sort_unstable();
        let key = (pool.clone(), Team::from(OTHER_TEAMS));
        let mut others = self.usage.get(&key).copied().unwrap_or_default();
        for (_, team) in teams.into_iter().take(limits::TEAMS_PER_POOL_MAX / 10) {
            let usage = self.usage.remove(&(pool.clone(), team)).expect("it was listed a moment ago");
            others.add(&usage);
        }
        self.usage.put(key, others);
    }

    pub(crate) fn forget_usage(&mut self, pool: &PoolId) {
        for team in self.usage(pool).map(|(team, _)| team.clone()).collect::<Vec<_>>() {
            self.usage.remove(&(pool.clone(), team));
        }
    }
}
