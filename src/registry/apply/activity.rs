//! Keeps each pool's [`PoolActivity`] up to date.

use crate::id::{PoolId, WaiterId};
use crate::limits;
use crate::model::activity::{PoolActivity, TurnedAway};
use crate::model::job::JobEnd;
use crate::model::worker::{RetiredReason, StateKind};

use super::entry::Entry;

impl Entry<'_> {
    /// Counts a request whose wait is about to expire, if the pool's lack of workers is to blame.
    pub(super) fn record_expired_wait(&mut self, id: WaiterId) {
        let waiter = self.state.waiters.get(&id).expect("the caller has found the waiter");
        let Some(pool) = self.state.pool(&waiter.pool) else { return };
        let index = &self.state.index.pools[&pool.id];
        let queue = &index.wait_queues[&(waiter.key.clone(), self.state.requested_worker_count(id))];

        let more_workers_would_help = index.counts[StateKind::Available as usize] == 0
            && waiter.key.0.is_none()
            && !queue.classes.is_empty()
            && !pool.spec.placement.sharing.makes_way(&waiter.job_labels);
        if index.working_count() > 0 && !more_workers_would_help {
            return;
        }

        let now = self.now();
        let pool = pool.id.clone();
        self.edit_activity(&pool, |activity| {
            let earlier = activity.recently_turned_away(now).unwrap_or(TurnedAway { jobs: 0, first: now, last: now });
            activity.turned_away = Some(TurnedAway { jobs: earlier.jobs + 1, last: now, ..earlier });
        });
    }

    /// Forgets the jobs that a pool has turned away, because a job has got a worker without waiting.
    pub(super) fn record_immediate_grant(&mut self, pool: &PoolId) {
        if self.state.activity.get(pool).is_some_and(|activity| activity.turned_away.is_some()) {
            self.edit_activity(pool, |activity| activity.turned_away = None);
        }
    }

    /// Records why a worker has retired, if it was the pool's last.
    pub(super) fn record_retirement(&mut self, pool: &PoolId, reason: RetiredReason) {
        if self.state.index.pools[pool].non_retired_count() > 0 {
            return;
        }
        let now = self.now();
        self.edit_activity(pool, |activity| {
            activity.emptied = Some((reason, now));
            activity.turned_away = None;
        });
    }

    pub(super) fn count_ended_job(&mut self, pool: &PoolId, end: &JobEnd) {
        self.edit_activity(pool, |PoolActivity { ended_jobs, .. }| match end {
            JobEnd::Succeeded => ended_jobs.succeeded += 1,
            JobEnd::Failed => ended_jobs.failed += 1,
            JobEnd::Stopped { .. } => ended_jobs.stopped += 1,
            JobEnd::Lost => ended_jobs.lost += 1,
            JobEnd::Expired => ended_jobs.expired += 1,
        });
    }

    /// Changes a pool's record, which is created on first use. Does nothing below the feature level that stores it.
    fn edit_activity(&mut self, pool: &PoolId, change: impl FnOnce(&mut PoolActivity)) {
        if !self.has_feature_level(limits::POOL_ACTIVITY_LEVEL) {
            return;
        }
        if let Some(activity) = self.state.activity.edit(pool) {
            change(activity);
        } else {
            let mut activity = PoolActivity::default();
            change(&mut activity);
            self.state.activity.put(pool.clone(), activity);
        }
    }
}
