//! Summarizes managed hosts and their workers, for the controller that decides which to add and which to drain.

use std::sync::Arc;

use crate::id::PoolId;
use crate::model::host::{Host, HostState};
use crate::model::worker::{StateKind, TargetState, Worker, WorkerState};
use crate::needs::{Detail, Need, NeedKind};
use crate::scheduling::selector::Selector;
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// How long after the boot timeout a failure to start a host is still reported. It exceeds the controller's longest backoff, so
/// an older failure means that no host has been needed since.
const START_FAILURE_REPORTED_FOR: Millis = Millis::mins(10);

/// The condition of a managed host's workers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostUsage {
    /// The number of workers in each state, in the order of [`StateKind::ALL`].
    pub workers: [u32; 7],
    /// The time since which the host has had no job. `None` if it is working or silent, or if a waiting job could use it.
    pub idle_since: Option<LogTime>,
    /// Whether an operator has cordoned one of the workers or keeps it out of service.
    pub is_held: bool,
    /// Whether the host is Running, but none of its workers can return to service without an operator.
    pub is_worn_out: bool,
}

/// Returns `true` if an operator has put the worker into Maintenance, or has asked for that.
pub(crate) fn is_kept_by_operator(worker: &Worker) -> bool {
    let next = worker.pending_move.as_ref().map(|next| next.then);
    matches!(next, Some(TargetState::Maintenance | TargetState::Held))
        || matches!(&worker.state, WorkerState::Maintenance(maintenance) if maintenance.audit.is_some())
}

impl State {
    /// Returns the condition of a managed host's workers.
    pub fn host_usage(&self, host: &Host) -> HostUsage {
        let is_running = host.state == HostState::Running;
        let mut usage = HostUsage { is_worn_out: is_running, ..HostUsage::default() };
        let mut is_idle = is_running && host.silent_since.is_none();
        let mut last_used_at = host.since;
        for worker in host.agent.iter().flat_map(|agent| self.workers_of(agent)) {
            let kind = worker.state.kind();
            usage.workers[kind as usize] += 1;
            last_used_at = last_used_at.max(worker.last_used_at);
            if kind == StateKind::Retired {
                continue;
            }
            let has_no_retry = matches!(&worker.state, WorkerState::Maintenance(it) if it.retry_at.is_none());
            usage.is_worn_out &= has_no_retry;
            usage.is_held |= worker.cordon.is_some() || is_kept_by_operator(worker);
            // A free worker that a waiting job matches is reserved for a job that needs several.
            let is_wanted = || !self.index.pools[&worker.id.pool].classes[&worker.class].wait_keys.is_empty();
            is_idle &= match kind {
                StateKind::Busy | StateKind::Cleaning => false,
                StateKind::Available => !is_wanted(),
                StateKind::Ready | StateKind::Maintenance | StateKind::Lost | StateKind::Retired => true,
            };
        }
        HostUsage { idle_since: is_idle.then_some(last_used_at), ..usage }
    }

    /// Returns the number of hosts that are starting in `pool` and whose workers will match `selector`.
    pub fn starting_hosts(&self, pool: &PoolId, selector: &Selector) -> usize {
        let expected = self.index.hosts.expected.range((pool.clone(), Arc::from(""))..);
        let hosts = expected.take_while(|(of, _)| of == pool).filter_map(|id| self.hosts.get(id));
        hosts.filter(|host| selector.matches(&host.labels)).count()
    }

    /// Returns the problems with a pool's managed hosts that need an operator's attention.
    pub fn host_problems(&self, pool: &PoolId) -> Vec<Need> {
        let Some((fleet, row)) = self.fleets.get(pool).zip(self.pools.get(pool)) else { return Vec::new() };
        let need = |kind, detail: Arc<str>, count: u64, since| Need {
            kind,
            pool: pool.clone(),
            subject: Arc::default(),
            detail: Detail::Text(detail),
            worker: None,
            count,
            since,
        };
        if fleet.awaits_adoption {
            return vec![need(NeedKind::HostsAwaitAdoption, Arc::default(), self.host_count(pool).into(), None)];
        }
        let boot_timeout = row.spec.hosts.boot_timeout;
        let is_overdue = |at: LogTime| at + boot_timeout < self.log_time();
        let start = fleet.start_failure.iter().filter(|failure| !is_overdue(failure.at + START_FAILURE_REPORTED_FOR));
        let start =
            start.map(|it| (format!("a host did not start: {}", it.error).into(), fleet.failures.into(), it.at));
        let provider = fleet.provider_failure.iter().map(|failure| (failure.error.clone(), 1, failure.at));
        let deleting = self.hosts_of(pool).filter(|(_, host)| host.state == HostState::Deleting);
        let overdue: Vec<LogTime> = deleting.map(|(_, host)| host.since).filter(|since| is_overdue(*since)).collect();
        let overdue = overdue.iter().min().map(|since| {
            ("machines are not being deleted; is `remuda hosts serve` running?".into(), overdue.len() as u64, *since)
        });
        let failures = start.chain(provider).chain(overdue);
        failures.map(|(detail, count, since)| need(NeedKind::HostsFailing, detail, count, Some(since))).collect()
    }
}
