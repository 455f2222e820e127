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

/// How long a drain waits for an agent to acknowledge a retirement. It covers several of the slowest heartbeats.
const ACKNOWLEDGMENT_TIMEOUT: Millis = Millis::mins(1);
/// How far the removal of a managed host's retired worker is postponed at a time. Removing the host removes it too.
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

    /// Returns the time until which a host whose workers are all Retired stays Draining, or `None` if it may go now.
    pub(super) fn end_of_wait_for_results(&self, id: &HostId, agent: &AgentId) -> Option<LogTime> {
        let status = self.state.host_statuses.get(id).filter(|status| status.drain_keeps_results)?;
        let may_have_unreported_result = |worker: &&Worker| {
            worker.uses > 0 && matches!(worker.state, WorkerState::Retired { acknowledged: false, .. })
        };

        let unacknowledged = self.state.workers_of(agent).filter(may_have_unreported_result);
        let reported_by = unacknowledged.map(|worker| worker.entered.at + ACKNOWLEDGMENT_TIMEOUT).max();
        reported_by.max(status.results_kept_until(&self.host_rules(&id.0))).filter(|end| *end > self.now())
    }

    /// Forgets the status of a host that is about to be deleted, and adds any loss of results to its reason.
    pub(super) fn discard_results(&mut self, id: &HostId) {
        let lost = self.state.host_statuses.remove(id).map_or(0, |status| status.unread_results.len());
        if lost > 0 {
            self.state.change_host(id, |host| {
                host.reason = format!("{}; unread results deleted: {lost}", host.reason).into()
            });
        }
    }

    /// Makes an agent's host due at once if its drain waits for results.
    pub(in crate::apply) fn wake_host_keeping_results(&mut self, agent: &AgentId) {
        let status = self.state.host_of_agent(agent).and_then(|(id, _)| self.state.host_statuses.get(id));
        if status.is_some_and(|status| status.drain_keeps_results) {
            self.wake_draining_host(agent);
        }
    }

    /// Applies a changed `hosts.keep_results` to the drains that wait for results.
    pub(in crate::apply) fn wake_hosts_keeping_results(&mut self, pool: &PoolId) {
        let agents: Vec<AgentId> = self.state.hosts_of(pool).filter_map(|(_, host)| host.agent.clone()).collect();
        agents.iter().for_each(|agent| self.wake_host_keeping_results(agent));
    }

    /// Returns a later time for removing a retired worker if it is on a managed host. Without its row, nobody could get
    /// access to its jobs' results.
    pub(in crate::apply) fn postponed_removal(&self, worker: &WorkerId) -> Option<LogTime> {
        self.state.host_of_agent(&self.state.workers.get(worker)?.agent)?;
        self.has_feature_level(limits::HOST_STATUS_LEVEL).then(|| self.now() + REMOVAL_POSTPONEMENT)
    }
}
