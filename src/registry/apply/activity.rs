//! Keeps each pool's [`PoolActivity`] up to date.

mod level7;

use crate::id::{PoolId, WaiterId, WorkerId};
use crate::limits;
use crate::model::activity::{PoolActivity, TurnedAway, UnreachableJobs};
use crate::model::job::JobEnd;
use crate::model::worker::StateKind;

use super::entry::Entry;

impl Entry<'_> {
    /// Counts a request whose wait is about to expire, if the pool's lack of workers is to blame.
    pub(super) fn record_expired_wait(&mut self, id: WaiterId) {
        let waiter = self.state.waiters.get(&id).expect("the caller has found the waiter");
        let Some(pool) = self.state.pool(&waiter.pool) else { return };
        let index = &self.state.index.pools[&pool.id];
        let wanted = self.state.requested_worker_count(id);
        let queue = &index.wait_queues[&(waiter.key.clone(), wanted)];
        let matching = self.state.matching_worker_counts(&pool.id, index, &waiter.key, queue);
        let count = |state: StateKind| matching[state as usize];

        // Logs of earlier feature levels must replay to the same state.
        let counts_misses = self.has_feature_level(limits::MISSED_JOBS_LEVEL);
        let has_free_match = !queue.classes.is_disjoint(&index.free_classes);
        let has_too_few = counts_misses && count(StateKind::Available) < u64::from(wanted);
        let lacks_workers = !has_free_match || has_too_few;
        let is_idle = count(StateKind::Busy) + count(StateKind::Cleaning) == 0;

        let (name, selector) = waiter.key.clone();
        let is_preemptible = pool.spec.placement.sharing.makes_way(&waiter.job_labels);
        let accepts_a_new_worker = name.is_none() && !queue.classes.is_empty();
        let more_workers_would_help = lacks_workers && accepts_a_new_worker && !is_preemptible;
        if index.non_retired_count() > 0 && !more_workers_would_help {
            return;
        }

        let now = self.now();
        let queued_at = waiter.queued_at;
        let pool = pool.id.clone();
        self.edit_activity(&pool, |activity| {
            let (jobs, first) = activity.recently_turned_away(now).map_or((0, queued_at), |it| (it.jobs, it.first));
            activity.turned_away =
                Some(TurnedAway { jobs: jobs + 1, first: first.min(queued_at), last: now, selector });
            if counts_misses {
                activity.extensions.edit(|extensions| extensions.turned_away_while_idle = is_idle.then_some(now));
            }
        });
    }

    /// Counts a job that has given up a worker because its agent did not respond.
    pub(super) fn record_unreachable_agent(&mut self, id: &WorkerId) {
        let now = self.now();
        let host = self.state.host_name(self.state.workers.get(id).expect("the caller has found the worker"));

        self.edit_activity(&id.pool, |activity| {
            let (jobs, first) = activity.recently_unreachable(now).map_or((0, now), |it| (it.jobs, it.first));
            let series = UnreachableJobs { jobs: jobs + 1, first, last: now, host };
            activity.extensions.edit(|extensions| extensions.unreachable = Some(series));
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
    pub(super) fn edit_activity(&mut self, pool: &PoolId, change: impl FnOnce(&mut PoolActivity)) {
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
