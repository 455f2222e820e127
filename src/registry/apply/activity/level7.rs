//! Updates a pool's record when its workers change, as feature level 7 did. Logs of that level must still replay to
//! the same state.

use crate::apply::entry::Entry;
use crate::id::WorkerId;
use crate::limits;
use crate::model::failure_policy::outage_cause;
use crate::model::worker::{RetiredReason, StateKind, WorkerState};

impl Entry<'_> {
    /// Updates a pool's record after one of its workers has entered the state `kind`.
    pub(in crate::apply) fn record_transition(&mut self, id: &WorkerId, kind: StateKind) {
        if self.has_feature_level(limits::MISSED_JOBS_LEVEL) {
            return;
        }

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
            let index = &self.state.index.pools[&id.pool];
            let class = &index.classes[&worker.class];
            // An empty pool also counts jobs whose selectors turn out to match no worker.
            let is_unsatisfiable = || index.labels.matching(&series.selector).is_empty();
            index.queues_for_class(worker.class).next().is_none()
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
}
