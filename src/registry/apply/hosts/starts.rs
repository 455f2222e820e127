//! Records whether managed hosts start successfully. The host controller (`remuda hosts serve`) waits longer after each
//! consecutive failure.
//!
//! From [`limits::HOST_STATUS_LEVEL`], a start succeeds when one of the host's workers first passes its checks. At
//! lower levels, it succeeds when a worker registers.

use std::sync::Arc;

use crate::apply::entry::Entry;
use crate::id::WorkerId;
use crate::limits;
use crate::model::host::{FleetFailure, HostChange, HostId};
use crate::model::plan::Evidence;
use crate::model::worker::{MaintenanceReason, WorkerState};
use crate::refusal::Refusal;

/// The maximum size of a failed check's error in a host's record. It fits the end of a `root.prepare` command's output,
/// and keeps the list of a large pool's hosts small.
const CHECK_ERROR_BYTES_MAX: usize = 512;

impl Entry<'_> {
    /// Records that a host has registered its first worker.
    pub(super) fn record_join(&mut self, id: &HostId) {
        if self.has_feature_level(limits::HOST_STATUS_LEVEL) {
            self.state.change_host_status(id, |status| status.awaits_checks = true);
        } else {
            self.record_start_success(id);
        }
    }

    /// Records that an autoscaled host has started successfully, if `worker` is the first of its workers to pass the
    /// health checks.
    pub(in crate::apply) fn complete_host_start(&mut self, worker: &WorkerId) {
        // This runs for every return, and most clusters have no managed hosts.
        if self.state.host_statuses.len() == 0 {
            return;
        }

        let host = self.state.workers.get(worker).and_then(|worker| self.state.host_of_agent(&worker.agent));
        if let Some(id) = host.map(|(id, _)| id.clone())
            && self.stop_awaiting_checks(&id)
        {
            if self.has_feature_level(limits::HOST_FAILURES_LEVEL) {
                self.state.change_host(&id, |host| host.reason = Arc::default());
            }
            self.record_start_success(&id);
        }
    }

    /// Keeps the error of a worker's failed check with its host, if none of that host's workers has passed yet. The
    /// worker's own evidence is only on disk, and is deleted when the host is drained.
    pub(in crate::apply) fn record_failed_first_check(
        &mut self,
        worker: &WorkerId,
        reason: &MaintenanceReason,
        Evidence(error): &Evidence,
    ) {
        let host = self.state.workers.get(worker).and_then(|worker| self.state.host_of_agent(&worker.agent));
        let Some(id) = host.map(|(id, _)| id.clone()) else { return };
        let awaits_checks = self.state.host_statuses.get(&id).is_some_and(|status| status.awaits_checks);

        if awaits_checks && !error.is_empty() && self.has_feature_level(limits::HOST_FAILURES_LEVEL) {
            let end = error.floor_char_boundary(CHECK_ERROR_BYTES_MAX);
            let ellipsis = if end < error.len() { "..." } else { "" };
            self.state.change_host(&id, |host| host.reason = format!("{reason}: {}{ellipsis}", &error[..end]).into());
        }
    }

    /// Records a failed start for a host that is about to be drained before any of its workers has passed its health
    /// checks. Records nothing if no worker has failed a check or lost its agent, since the checks may still be
    /// running.
    pub(super) fn fail_unchecked_start(&mut self, id: &HostId, actor: &Arc<str>) {
        if !self.stop_awaiting_checks(id) {
            return;
        }

        let host = self.state.hosts.get(id).expect("the caller has found the host");
        let workers = host.agent.iter().flat_map(|agent| self.state.workers_of(agent));
        let cause = workers
            .filter_map(|worker| match &worker.state {
                WorkerState::Maintenance(maintenance) => {
                    maintenance.audit.is_none().then(|| maintenance.reason.to_string())
                }
                WorkerState::Lost { .. } => Some("its agent fell silent".to_owned()),
                _ => self.state.failed_checks.get(&worker.id).map(|check| check.cause.to_string()),
            })
            .min();
        if let Some(cause) = cause {
            let has_error = self.has_feature_level(limits::HOST_FAILURES_LEVEL) && !host.reason.is_empty();
            let cause = if has_error { host.reason.to_string() } else { cause };
            self.record_start_failure(id, &format!("none of its workers passed its checks: {cause}").into(), actor);
        }
    }

    /// Clears the flag which says that none of a new host's workers has passed its health checks yet. Returns `false`
    /// if the flag was not set.
    fn stop_awaiting_checks(&mut self, id: &HostId) -> bool {
        let was_waiting = self.state.host_statuses.get(id).is_some_and(|status| status.awaits_checks);
        if was_waiting {
            self.state.change_host_status(id, |status| status.awaits_checks = false);
        }
        was_waiting
    }

    pub(super) fn fail_creation(&mut self, id: &HostId, error: &Arc<str>, actor: &Arc<str>) -> Result<(), Refusal> {
        if self.host(id)?.is_expected() {
            self.record_start_failure(id, error, actor);
        }
        Ok(())
    }

    pub(super) fn record_start_failure(&mut self, id: &HostId, error: &Arc<str>, actor: &Arc<str>) {
        self.state.change_host(id, |host| host.reason = error.clone());

        let added_at = self.state.hosts.get(id).expect("the caller has found the host").added_at;
        let failure = FleetFailure { at: self.now(), error: error.clone() };
        self.state.change_fleet(&id.0, |fleet| {
            let is_new_attempt = fleet.start_failure.as_ref().is_none_or(|last| added_at > last.at);
            fleet.failures = fleet.failures.saturating_add(u32::from(is_new_attempt));
            fleet.start_failure = Some(failure);
        });
        self.emit_host_event(id, HostChange::Failed, actor, error);
    }

    fn record_start_success(&mut self, id: &HostId) {
        let added_at = self.state.hosts.get(id).expect("the caller has found the host").added_at;
        self.state.change_fleet(&id.0, |fleet| {
            // A host from before the failure says nothing about a quota that has run out since.
            if fleet.start_failure.take_if(|last| added_at > last.at).is_some() {
                fleet.failures = 0;
            }
        });
    }
}
