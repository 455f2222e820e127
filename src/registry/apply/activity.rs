//! Keeps each pool's [`PoolActivity`] up to date.

use crate::id::{PoolId, WaiterId, WorkerId};
use crate::limits;
use crate::model::activity::{PoolActivity, TurnedAway};
use crate::model::failure_policy::outage_cause;
use crate::model::job::JobEnd;
use crate::model::worker::{RetiredReason, StateKind, WorkerState};

use super::entry::Entry;

impl Entry<'_> {
    /// Counts a request whose wait is about to expire, if the pool's lack of workers is to blame.
    pub(super) fn record_expired_wait(&mut self, id: WaiterId) {
        let waiter = self.state.waiters.get(&id).expect("the caller has found the waiter");
        let Some(pool) = self.state.pool(&waiter.pool) else { return };
        let index = &self.state.index.pools[&pool.id];
        let queue = &index.wait_queues[&(waiter.key.clone(), self.state.requested_worker_count(id))];

        let (name, selector) = waiter.key.clone();
        let more_workers_would_help = name.is_none()
            && !queue.classes.is_empty()
            && !pool.spec.placement.sharing.makes_way(&waiter.job_labels)
            && !index.best_free.values().any(|class| queue.classes.contains(class));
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
        });
    }

    /// Updates a pool's record after one of its workers has entered the state `kind`.
    pub(super) fn record_transition(&mut self, id: &WorkerId, kind: StateKind) {
        match kind {
            StateKind::Available => self.record_free_worker(id),
            StateKind::Maintenance | StateKind::Retired => self.record_worker_out_of_service(id),
            _ => {}
        }
    }

    /// Ends the pool's failure. Also forgets the jobs that were turned away, if they could now have this worker.
    fn record_free_worker(&mut self, id: &WorkerId) {
        let Some(activity) = self.state.activity.get(&id.pool) else { return };
        let ends_shortage = activity.turned_away.as_ref().is_some_and(|series| {
            let worker = self.state.workers.get(id).expect("the caller has found the worker");
            let classes = &self.state.index.pools[&id.pool].classes;
            let class = &classes[&worker.class];
            // An empty pool also counts jobs whose selectors turn out to match no worker.
            let is_unsatisfiable = || !classes.values().any(|class| series.selector.matches(&class.labels));
            class.wait_keys.is_empty()
                && (series.selector.matches(&class.labels) || (worker.uses == 0 && is_unsatisfiable()))
        });

        if ends_shortage || activity.is_failing {
            self.edit_activity(&id.pool, |activity| {
                activity.is_failing = false;
                activity.turned_away.take_if(|_| ends_shortage);
            });
        }
    }

    /// Records why a worker has left service, if it was the pool's last.
    fn record_worker_out_of_service(&mut self, id: &WorkerId) {
        let now = self.now();
        let index = &self.state.index.pools[&id.pool];
        match self.state.workers.get(id).expect("the caller has found the worker").state {
            WorkerState::Retired { reason, .. } if index.non_retired_count() == 0 => {
                self.edit_activity(&id.pool, |activity| {
                    activity.emptied = Some((reason, now));
                    activity.turned_away = None;
                    activity.is_failing &= reason != RetiredReason::Operator;
                });
            }
            WorkerState::Maintenance(ref it) if index.working_count() == 0 && outage_cause(&it.reason).is_some() => {
                self.edit_activity(&id.pool, |activity| activity.is_failing = true);
            }
            _ => {}
        }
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
