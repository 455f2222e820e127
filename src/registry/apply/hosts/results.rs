//! Keeps a Draining host until the results of its detached jobs have been read or have expired.
//!
//! Agents list their unread results in heartbeats, so the registry learns of a result only after its worker has been
//! cleaned. The heartbeat that acknowledges a worker's retirement covers that worker's last job, and a drain that keeps
//! results therefore waits for it.

use std::collections::BTreeSet;

use crate::apply::entry::Entry;
use crate::id::{AgentId, PoolId, Token, WorkerId};
use crate::limits;
use crate::model::host::HostId;
use crate::model::worker::{Worker, WorkerState};
use crate::refusal::Refusal;
use crate::time::{LogTime, Millis};

/// How long a draining host waits for its agent to acknowledge that a worker was retired. This allows for several
/// heartbeats at the longest heartbeat interval.
const ACKNOWLEDGMENT_TIMEOUT: Millis = Millis::mins(1);
/// How long the deletion of a retired worker's record is postponed, each time it falls due, while its managed host
/// exists. The record is deleted together with the host.
const REMOVAL_POSTPONEMENT: Millis = Millis::hours(24);

impl Entry<'_> {
    pub(super) fn record_unread_results(&mut self, id: &HostId, unread: &BTreeSet<Token>) -> Result<(), Refusal> {
        let host = self.host(id)?;
        let Some(agent) = host.agent.clone().filter(|_| host.is_joined()) else { return Ok(()) };

        let now = self.now();
        self.state.change_host_status(id, |status| {
            let known = std::mem::take(&mut status.unread_results);
            if known.keys().any(|epoch| !unread.contains(epoch)) {
                status.last_read_at = Some(now);
            }
            status.unread_results = unread.iter().map(|epoch| (*epoch, *known.get(epoch).unwrap_or(&now))).collect();
        });
        self.wake_host_keeping_results(&agent);
        Ok(())
    }

    /// Returns the time until which a drained host must be kept so that the results of its jobs can be read, or `None`
    /// if it can be deleted now. All its workers must be Retired.
    pub(super) fn end_of_wait_for_results(&self, id: &HostId, agent: &AgentId) -> Option<LogTime> {
        let status = self.state.host_statuses.get(id).filter(|status| status.drain_keeps_results)?;
        let may_have_unreported_result = |worker: &&Worker| {
            worker.uses > 0 && matches!(worker.state, WorkerState::Retired { acknowledged: false, .. })
        };

        let unacknowledged = self.state.workers_of(agent).filter(may_have_unreported_result);
        let reported_by = unacknowledged.map(|worker| worker.entered.at + ACKNOWLEDGMENT_TIMEOUT).max();
        reported_by.max(status.results_kept_until(&self.host_rules(&id.0))).filter(|end| *end > self.now())
    }

    /// Deletes the status record of a host that is about to be deleted. If the host has unread job results, appends
    /// their number to the recorded reason for its removal.
    pub(super) fn discard_results(&mut self, id: &HostId) {
        let lost = self.state.host_statuses.remove(id).map_or(0, |status| status.unread_results.len());
        if lost > 0 {
            self.state.change_host(id, |host| {
                host.reason = format!("{}; unread results deleted: {lost}", host.reason).into()
            });
        }
    }

    /// Has the leader check again whether the agent's host can be deleted, if the host is draining and waits for job
    /// results to be read.
    pub(in crate::apply) fn wake_host_keeping_results(&mut self, agent: &AgentId) {
        let status = self.state.host_of_agent(agent).and_then(|(id, _)| self.state.host_statuses.get(id));
        if status.is_some_and(|status| status.drain_keeps_results) {
            self.wake_draining_host(agent);
        }
    }

    /// Has the leader check again whether a pool's draining hosts can be deleted, after the pool's `hosts.keep_results`
    /// setting has changed.
    pub(in crate::apply) fn wake_hosts_keeping_results(&mut self, pool: &PoolId) {
        let agents: Vec<AgentId> = self.state.hosts_of(pool).filter_map(|(_, host)| host.agent.clone()).collect();
        agents.iter().for_each(|agent| self.wake_host_keeping_results(agent));
    }

    /// Returns the time to which the deletion of a retired worker's record is postponed, or `None` if it is not
    /// postponed. The record is kept while the worker's autoscaled host exists, because users need it to access their
    /// jobs' results.
    pub(in crate::apply) fn postponed_removal(&self, worker: &WorkerId) -> Option<LogTime> {
        self.state.host_of_agent(&self.state.workers.get(worker)?.agent)?;
        self.has_feature_level(limits::HOST_STATUS_LEVEL).then(|| self.now() + REMOVAL_POSTPONEMENT)
    }
}
