//! Summarizes managed hosts and their workers, for the controller that decides which to add and which to drain.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::command::Command;
use crate::id::{AgentId, PoolId, Token};
use crate::limits;
use crate::model::host::{Host, HostAction, HostState};
use crate::model::job::EndedJob;
use crate::model::worker::{Cause, HostHold, MaintenanceReason, StateKind, Worker, WorkerState};
use crate::needs::{Detail, Need, NeedKind};
use crate::scheduling::selector::{Labels, Selector};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// How long a failure to start a host is reported to operators, in addition to the pool's boot timeout. The host
/// controller retries sooner than this, so an older failure means that no host has been needed since.
const START_FAILURE_REPORTED_FOR: Millis = Millis::mins(10);
/// How often the registry records that a pool's host controller is still running. Each record takes a log entry.
const CHECK_IN_INTERVAL: Millis = Millis::mins(1);
/// How long after its last recorded call a pool's host controller is reported as missing. A working host controller may
/// pause for a minute, and then wait two more minutes for its provider.
const CONTROLLER_TIMEOUT: Millis = Millis::mins(5);

/// The condition of a managed host's workers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostUsage {
    /// The number of workers in each state, in the order of [`StateKind::ALL`].
    pub workers: [u32; 7],
    /// The time since which the host has had no job. `None` if the host is working, is not Running or has a
    /// disconnected agent. For a host that has begun to fail its checks, it is no earlier than that failure.
    pub idle_since: Option<LogTime>,
    /// Whether an operator has cordoned one of the workers or keeps it out of service.
    pub is_held: bool,
    /// Whether the host is Running, but none of its workers can return to service without an operator.
    pub is_worn_out: bool,
    /// Whether the host is Running, and every worker that is not Retired is in Maintenance or is being retried.
    pub is_failing: bool,
    /// Whether the host is Running, but none of its workers has passed its checks yet.
    pub awaits_checks: bool,
    /// The number of workers that are Retired, or have entered Maintenance after running jobs.
    pub spent_workers: u32,
    /// The number of detached jobs whose results nobody has read.
    pub unread_results: usize,
    /// The time until which the host is kept so that the results of its detached jobs can be read. It may be in the
    /// past.
    pub results_kept_until: Option<LogTime>,
    /// The number of workers that an operator keeps out of service, and for which a drain therefore waits.
    pub blocking_workers: u32,
    /// The time until which a Running host is kept so that a worker that was reported broken can be inspected. It may
    /// be in the past.
    pub inspection_kept_until: Option<LogTime>,
}

impl State {
    /// Returns `true` if an operator's action on the worker keeps its managed host from being deleted. Such a hold
    /// continues when the worker is lost, spent or given up by its agent.
    pub(crate) fn holds_host(&self, worker: &Worker) -> bool {
        let is_held = match worker.host_hold() {
            Some(HostHold::Maintenance) => true,
            Some(HostHold::Cordon) => self.feature_level() >= limits::HOST_FAILURES_LEVEL,
            None => false,
        };
        is_held && self.host_of_agent(&worker.agent).is_some_and(|(_, host)| host.is_joined())
    }

    /// Returns the condition of a managed host's workers.
    pub fn host_usage(&self, host: &Host) -> HostUsage {
        let is_running = host.state == HostState::Running;
        let mut usage = HostUsage { is_worn_out: is_running, is_failing: is_running, ..HostUsage::default() };
        let mut is_idle = is_running && host.silent_since.is_none();
        let mut last_used_at = host.since;
        let mut failing_since = None;
        for worker in host.agent.iter().flat_map(|agent| self.workers_of(agent)) {
            let kind = worker.state.kind();
            usage.workers[kind as usize] += 1;
            last_used_at = last_used_at.max(worker.last_used_at);
            if self.holds_host(worker) {
                usage.is_held = true;
                usage.blocking_workers += u32::from(!is_running || worker.host_hold() == Some(HostHold::Maintenance));
            }
            if is_running {
                usage.inspection_kept_until = usage.inspection_kept_until.max(self.end_of_inspection(worker));
            }
            if self.may_rejoin(worker) {
                // The agent may only be restarting, so its host gets as much time as one that has begun to fail.
                usage.is_worn_out = false;
                failing_since = failing_since.max(Some(worker.entered.at));
            }
            if kind == StateKind::Retired {
                continue;
            }

            let has_no_retry = matches!(&worker.state, WorkerState::Maintenance(it) if it.retry_at.is_none());
            usage.is_worn_out &= has_no_retry;
            usage.is_held |= worker.cordon.is_some();

            let is_failing =
                kind == StateKind::Maintenance || worker.cleaning().is_some_and(|run| run.cause == Cause::Retry);
            usage.is_failing &= is_failing;
            failing_since = failing_since.max(worker.extensions().failing_since);
            usage.spent_workers += u32::from(is_failing && worker.uses > 0);
            is_idle &= is_failing || !matches!(kind, StateKind::Busy | StateKind::Cleaning);
        }
        usage.spent_workers += usage.workers[StateKind::Retired as usize];

        if let Some((id, _)) = host.agent.as_ref().and_then(|agent| self.host_of_agent(agent))
            && let Some((status, pool)) = self.host_statuses.get(id).zip(self.pools.get(&id.0))
        {
            usage.awaits_checks = status.awaits_checks;
            usage.unread_results = status.unread_results.len();
            usage.results_kept_until =
                status.results_kept_until(&pool.spec.hosts).filter(|_| is_running || status.drain_keeps_results);
        }

        // A failing host gets time to recover, however long it was idle before.
        let failing_since = failing_since.filter(|_| usage.is_failing && !usage.awaits_checks);
        HostUsage { idle_since: failing_since.max(Some(last_used_at)).filter(|_| is_idle), ..usage }
    }

    /// Returns `true` if the worker is Retired, but its host should expect the agent to register it again.
    fn may_rejoin(&self, worker: &Worker) -> bool {
        matches!(worker.state, WorkerState::Retired { reason, .. } if reason.allows_return())
            && self.feature_level() >= limits::HOST_FAILURES_LEVEL
    }

    /// Returns the time until which a worker that was reported broken keeps its host, or `None` for any other worker.
    fn end_of_inspection(&self, worker: &Worker) -> Option<LogTime> {
        let is_broken = match &worker.state {
            WorkerState::Maintenance(maintenance) => maintenance.reason == MaintenanceReason::DeclaredBroken,
            _ => worker.broken && self.may_rejoin(worker),
        };
        let rules = self.pools.get(&worker.id.pool)?.spec.hosts;
        is_broken.then(|| worker.entered.at + rules.keep_results)
    }

    /// Builds the command that records which job results on an agent's host nobody has read yet. `unread` identifies
    /// these detached jobs by their lease epochs.
    ///
    /// Returns `None` if the same results are already recorded, or if the agent is not on a managed host that can be
    /// kept for them.
    pub fn unread_results_command(&self, agent: &AgentId, unread: &BTreeSet<Token>) -> Option<Command> {
        let (id, _) = self.host_of_agent(agent).filter(|(_, host)| host.is_joined())?;
        let known = self.host_statuses.get(id).into_iter().flat_map(|status| status.unread_results.keys());
        if known.eq(unread) {
            return None;
        }
        self.host_command(&id.0, HostAction::ReportResults { host: id.1.clone(), unread: unread.clone() })
    }

    /// Returns the command that records that a pool's host controller is running, or `None` if that was recorded
    /// recently.
    pub fn check_in_command(&self, pool: &PoolId) -> Option<Command> {
        if self.controllers_seen.get(pool).is_some_and(|at| self.log_time() < *at + CHECK_IN_INTERVAL) {
            return None;
        }
        self.host_command(pool, HostAction::CheckIn)
    }

    /// Builds the command that applies `action` to a pool's managed hosts. Returns `None` if the cluster would refuse
    /// it, because its feature level is too low or its ownership of the hosts is unconfirmed after a restore.
    fn host_command(&self, pool: &PoolId, action: HostAction) -> Option<Command> {
        let is_accepted = action.feature_level() <= self.feature_level() && !self.fleet(pool).awaits_adoption;
        is_accepted.then(|| Command::ManageHosts {
            pool: pool.clone(),
            action: Box::new(action),
            actor: Arc::default(),
        })
    }

    /// Returns `true` if a pool has or may have managed hosts, but no host controller (`remuda hosts serve`) has called
    /// recently.
    pub fn is_controller_missing(&self, pool: &PoolId) -> bool {
        let Some(row) = self.pool(pool) else { return false };
        let seen_at = self.controllers_seen.get(pool).copied().unwrap_or(row.created.at);

        let needs_controller = row.spec.hosts.max > 0 || self.host_count(pool) > 0;
        let is_tracked = self.feature_level() >= limits::HOST_STATUS_LEVEL && !self.fleet(pool).awaits_adoption;
        needs_controller && is_tracked && seen_at + CONTROLLER_TIMEOUT < self.log_time()
    }

    /// Returns `true` if a job ran on a managed host that has been or is being deleted.
    pub fn is_host_deleted(&self, job: &EndedJob) -> bool {
        if let Some((_, host)) = self.host_of_agent(&job.agent) {
            return host.state == HostState::Deleting;
        }
        let pool = &job.worker.pool;
        self.fleets
            .get(pool)
            .zip(job.host.as_ref())
            .is_some_and(|(fleet, host)| host.starts_with(&fleet.name_prefix(pool)))
    }

    /// Returns the number of hosts that are starting in `pool` and whose workers will match `selector`.
    pub fn starting_hosts(&self, pool: &PoolId, selector: &Selector) -> usize {
        self.labels_of_starting_hosts(pool).filter(|labels| selector.matches(labels)).count()
    }

    /// Returns, for each host that is starting in `pool`, the labels that its workers will have.
    pub(crate) fn labels_of_starting_hosts(&self, pool: &PoolId) -> impl Iterator<Item = &Labels> {
        let expected = self.index.hosts.expected.range((pool.clone(), Arc::from(""))..);
        let hosts = expected.take_while(move |(of, _)| of == pool).filter_map(|id| self.hosts.get(id));
        hosts.map(|host| -> &Labels { &host.labels })
    }

    /// Returns the problems with a pool's managed hosts that need an operator's attention.
    pub(crate) fn host_problems(&self, pool: &PoolId) -> Vec<Need> {
        let Some(row) = self.pools.get(pool) else { return Vec::new() };
        let fleet = self.fleet(pool);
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
        let failures = start.chain(provider).chain(overdue).chain(self.blocked_drains(pool));
        let failures = failures.map(|(detail, count, since)| need(NeedKind::HostsFailing, detail, count, Some(since)));

        let no_controller = self.is_controller_missing(pool).then(|| {
            let detail = "the pool has no controller; start `remuda hosts serve`".into();
            need(NeedKind::HostsFailing, detail, 1, self.controllers_seen.get(pool).copied())
        });
        failures.chain(no_controller).collect()
    }

    /// Describes the oldest drain that waits for a worker which an operator keeps out of service. Also returns the
    /// number of such drains, and the time at which the oldest began.
    fn blocked_drains(&self, pool: &PoolId) -> Option<(Arc<str>, u64, LogTime)> {
        let draining = self.hosts_of(pool).filter(|(_, host)| host.state == HostState::Draining);
        let blocked = draining.filter_map(|(name, host)| {
            let worker = self.workers_of(host.agent.as_ref()?).find(|worker| self.holds_host(worker))?;
            Some((host.since, name, &worker.id.name))
        });
        let blocked: Vec<_> = blocked.collect();

        let (since, host, worker) = blocked.iter().min()?;
        let detail = format!(
            "the drain of {host} waits for {worker}, which an operator keeps out of service; retire that worker"
        );
        Some((detail.into(), blocked.len() as u64, *since))
    }
}
