//! Finds the jobs that have an ID, in the pools that set `lease.unique_job_ids`.
//!
//! An ID belongs to a team and a pool. It is in use while a request with that ID waits, while a lease has it, and for as
//! long as the history keeps the record of a job that started under it. A renamed job uses both its first and its latest
//! ID. The index is derived from those rows, so it also covers the jobs from before the setting was turned on.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::id::{PoolId, Token, WorkerId};
use crate::model::job::{ACQUIRED_AS_LABEL, JobIdUser};
use crate::scheduling::affinity::TEAM_LABEL;
use crate::scheduling::selector::Labels;
use crate::scheduling::waiter::Waiter;
use crate::store::state::State;

/// The hash of a pool, a team and a job ID.
pub(crate) type JobIdHash = u64;

/// A pool's leases and queued requests, by ID and by their epoch or waiter ID. A queued request has no worker.
pub(crate) type LiveJobIds = BTreeMap<(JobIdHash, Token), Option<WorkerId>>;

pub(crate) fn hash_job_id(pool: &PoolId, job: &str, labels: &Labels) -> JobIdHash {
    let team = labels.get(TEAM_LABEL).map_or("", |team| team);
    let scope = xxh3_64_with_seed(team.as_bytes(), xxh3_64(pool.as_str().as_bytes()));
    xxh3_64_with_seed(job.as_bytes(), scope)
}

/// Hashes a job's ID, and the ID under which it was acquired. They are equal unless the job was renamed.
pub(crate) fn hash_both_ids(pool: &PoolId, job: &str, labels: &Labels) -> [JobIdHash; 2] {
    let latest = hash_job_id(pool, job, labels);
    [latest, labels.get(ACQUIRED_AS_LABEL).map_or(latest, |first| hash_job_id(pool, first, labels))]
}

fn waiter_key(waiter: &Waiter) -> (JobIdHash, Token) {
    (hash_job_id(&waiter.pool, waiter.job.as_str(), &waiter.job_labels), Token(waiter.id.0))
}

impl State {
    /// Returns the job that has this ID, or `None` if the ID is free or the pool allows its reuse. A running job comes
    /// before a waiting one, and that before one that has ended.
    pub(crate) fn job_id_user(&self, pool: &PoolId, id: JobIdHash) -> Option<JobIdUser> {
        let mut live = self.index.job_ids.get(pool)?.range((id, Token(0))..=(id, Token(u64::MAX))).peekable();
        let is_waiting = live.peek().is_some();
        let running = live.find_map(|((_, epoch), worker)| Some(JobIdUser::Running(worker.clone()?, *epoch)));

        running.or(is_waiting.then_some(JobIdUser::Waiting)).or_else(|| {
            let (name, epoch) = self.cold.job_index.first_with_id(id)?;
            Some(JobIdUser::Ended(WorkerId::new(pool.clone(), name), epoch))
        })
    }

    /// Returns `true` if the running lease with this epoch has the ID.
    pub(crate) fn lease_has_job_id(&self, pool: &PoolId, id: JobIdHash, epoch: Token) -> bool {
        self.index.job_ids.get(pool).and_then(|live| live.get(&(id, epoch))).is_some_and(Option::is_some)
    }

    /// Adds the IDs of a worker's lease to the index, or removes them.
    pub(crate) fn index_job_ids_of_lease(&mut self, id: &WorkerId, is_added: bool) {
        let Some(live) = self.index.job_ids.get_mut(&id.pool) else { return };
        let lease = self.workers.get(id).and_then(|worker| worker.lease()).expect("the caller has found the lease");

        for hash in hash_both_ids(&id.pool, lease.job.as_str(), &lease.job_labels) {
            if is_added {
                live.insert((hash, lease.epoch), Some(id.clone()));
            } else {
                live.remove(&(hash, lease.epoch));
            }
        }
    }

    /// Adds the ID of a queued request to the index, or removes it.
    pub(crate) fn index_job_id_of_waiter(&mut self, waiter: &Waiter, is_added: bool) {
        let Some(live) = self.index.job_ids.get_mut(&waiter.pool) else { return };
        if is_added {
            live.insert(waiter_key(waiter), None);
        } else {
            live.remove(&waiter_key(waiter));
        }
    }

    /// Builds or drops a pool's index, if its setting has changed.
    pub(crate) fn apply_job_id_setting(&mut self, pool: &PoolId) {
        if !self.pools.get(pool).is_some_and(|pool| pool.spec.has_unique_job_ids()) {
            self.index.job_ids.remove(pool);
        } else if !self.index.job_ids.contains_key(pool) {
            let live = self.collect_live_job_ids(pool);
            self.index.job_ids.insert(pool.clone(), live);
            self.cold.job_index.track_ids_of([pool]);
        }
    }

    pub(crate) fn collect_live_job_ids(&self, pool: &PoolId) -> LiveJobIds {
        let waiters = self.waiters.iter().filter(|(_, waiter)| waiter.pool == *pool);
        let mut live: LiveJobIds = waiters.map(|(_, waiter)| (waiter_key(waiter), None)).collect();

        let workers = self.workers.range(WorkerId::new(pool.clone(), "")..).take_while(|(id, _)| id.pool == *pool);
        for (id, lease) in workers.filter_map(|(id, worker)| Some((id, worker.lease()?))) {
            let hashes = hash_both_ids(pool, lease.job.as_str(), &lease.job_labels);
            live.extend(hashes.map(|hash| ((hash, lease.epoch), Some(id.clone()))));
        }
        live
    }
}
