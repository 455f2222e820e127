//! Finds the workers whose cleaning is delayed because a former lease holder may still be using them, and the time at
//! which each delay ends.

use std::collections::BTreeMap;

use crate::id::{PoolId, WorkerId};
use crate::model::handover::{FormerHolder, Handover};
use crate::model::worker::Worker;
use crate::time::LogTime;

use super::state::State;

impl State {
    /// Returns the details of the delay if a worker's cleaning is waiting for former lease holders to stop using it.
    /// Returns `None` if there is no such delay or the worker is leased.
    pub fn handover(&self, id: &WorkerId) -> Option<Handover> {
        let deadline = self.handover_deadline(id)?;
        let worker = self.workers.get(id).filter(|worker| worker.lease().is_none())?;

        let epoch = self.awaited_holder(id).and_then(|holder| holder.epoch);
        let lease = worker.last_lease.as_ref().filter(|lease| Some(lease.epoch) == epoch);
        Some(Handover { deadline, lease: lease.map(|lease| (lease.job.clone(), lease.epoch)) })
    }

    /// Returns another worker whose running lease delays this worker's cleaning. That worker's labels or annotations
    /// changed during the lease, so this one may now stand for the leased resource.
    pub fn awaited_lease(&self, id: &WorkerId) -> Option<&Worker> {
        self.moved_resources_deadline(id)?;
        let agent = &self.workers.get(id)?.agent;
        let holders = &self.moved_resources.get(agent)?.holders;

        let is_awaited =
            |worker: &&Worker| worker.lease().is_some_and(|lease| holders.contains_key(&Some(lease.epoch)));
        self.workers_of(agent).find(is_awaited)
    }

    /// Returns the workers of a pool whose cleaning is waiting for former lease holders, each with the time at which
    /// the wait ends. See [`Self::handover`].
    pub(crate) fn handovers_in(&self, pool: &PoolId) -> BTreeMap<&WorkerId, LogTime> {
        let first = WorkerId { pool: pool.clone(), name: "".into() };
        let with_holder = self.former_holders.range(first..).map(|(id, _)| id).take_while(|id| id.pool == *pool);
        let successors = self.moved_resources.iter().flat_map(|(_, moved)| &moved.successors);

        let candidates = with_holder.chain(successors.filter(|id| id.pool == *pool));
        candidates.filter_map(|id| Some((id, self.handover(id)?.deadline))).collect()
    }

    /// Returns the time by which earlier lease holders must have stopped using the external resource, such as a
    /// database, that this worker stands for. The worker's current holder is not considered. Returns `None` if there is
    /// nobody left to wait for.
    pub(crate) fn handover_deadline(&self, id: &WorkerId) -> Option<LogTime> {
        let own = self.awaited_holder(id).map(|holder| holder.stops_by);
        own.max(self.moved_resources_deadline(id))
    }

    /// Returns the holder of an ended lease of this worker that may still be using it, or `None` if there is none or
    /// its deadline for stopping has passed.
    pub(crate) fn awaited_holder(&self, id: &WorkerId) -> Option<FormerHolder> {
        self.former_holders.get(id).copied().filter(|holder| holder.stops_by > self.log_time())
    }

    /// Returns the time until which a client that leased a different worker may still be using this worker's external
    /// resource, such as a database. This can happen after the agent changes its list of workers. Returns `None` if
    /// there is no such client.
    pub(crate) fn moved_resources_deadline(&self, id: &WorkerId) -> Option<LogTime> {
        let moved = self.moved_resources.get(&self.workers.get(id)?.agent)?;
        if !moved.successors.contains(id) {
            return None;
        }
        moved.holders.values().copied().max().filter(|deadline| *deadline > self.log_time())
    }
}
