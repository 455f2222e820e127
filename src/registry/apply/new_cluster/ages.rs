//! Keeps the log time that a restore skips out of the ages of jobs, workers, managed hosts and blocks.
//!
//! A restore advances log time by more than the time that has passed, so that every earlier request is too old. The
//! recorded start times move forward by that surplus. Counted failures and the history do not, so they expire sooner.

use crate::apply::entry::Entry;
use crate::id::WorkerId;
use crate::model::worker::{Worker, WorkerState};
use crate::time::{LogTime, Millis};

impl Entry<'_> {
    /// Moves the start times of all jobs, workers, managed hosts, blocked keys and open breakers forward by `skipped`.
    pub(super) fn exclude_from_ages(&mut self, skipped: Millis) {
        let workers: Vec<WorkerId> = self.state.workers.iter().map(|(id, _)| id.clone()).collect();
        for id in workers {
            self.state.change_worker(&id, |worker| shift_worker_times(worker, skipped));
        }

        let hosts: Vec<_> = self.state.hosts.iter().map(|(id, _)| id.clone()).collect();
        for id in hosts {
            self.state.change_host(&id, |host| {
                shift([&mut host.since, &mut host.added_at], skipped);
                shift(&mut host.silent_since, skipped);
            });
        }

        let keys: Vec<_> = self.state.job_keys.iter().map(|(id, _)| id.clone()).collect();
        for id in keys {
            let key = self.state.job_keys.edit(&id).expect("the key was just listed from this table");
            shift(&mut key.blocked, skipped);
        }

        let pools: Vec<_> = self.state.pools.iter().map(|(id, _)| id.clone()).collect();
        for id in pools {
            let pool = self.state.pools.edit(&id).expect("the key was just listed from this table");
            shift(pool.breakers.values_mut().flat_map(|breaker| &mut breaker.open_since), skipped);
        }
    }
}

fn shift_worker_times(worker: &mut Worker, by: Millis) {
    shift([&mut worker.registered.at, &mut worker.entered.at, &mut worker.last_used_at], by);
    worker.shift_obligation_times(by);

    match &mut worker.state {
        WorkerState::Busy(lease) => {
            shift([&mut lease.granted.at], by);
            shift(&mut lease.renewed_at, by);
        }
        WorkerState::Cleaning(cleaning) => {
            let moments = [&mut cleaning.began, &mut cleaning.assigned].into_iter();
            let moments = moments.chain(&mut cleaning.queued).chain(&mut cleaning.started);
            shift(moments.map(|moment| &mut moment.at), by);
        }
        WorkerState::Maintenance(maintenance) => shift(maintenance.audit.as_mut().map(|audit| &mut audit.at), by),
        // The restore makes a free worker Lost, which discards the time of its last cleaning.
        WorkerState::Ready { .. } | WorkerState::Available { .. } => {}
        WorkerState::Lost { .. } | WorkerState::Retired { .. } => {}
    }
}

fn shift<'a>(times: impl IntoIterator<Item = &'a mut LogTime>, by: Millis) {
    for time in times {
        *time = *time + by;
    }
}
