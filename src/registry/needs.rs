//! Finds the problems in a pool that need an operator's attention because they will not resolve on their own.
//!
//! A worker that is retried automatically needs no attention, and neither does one that an operator recently took out
//! of service. After a day, such a worker may have been forgotten. The CLI and the console turn these results into
//! text.
//!
//! # Invariants
//!
//! * The work per pool grows with its waiting requests, label sets, agents, job keys and former holders, but not with
//!   its workers.

mod agent_settings;
mod roots;
mod scan;
mod verdict;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::id::{AgentId, PoolId, WorkerId};
use crate::model::job::HOST_LABEL;
use crate::model::worker::{AuditInfo, Cause, MaintenanceReason, Worker, WorkerState};
use crate::scheduling::waiter::WaitKey;
use crate::store::state::State;
use crate::time::{LogTime, Millis};

pub use scan::WorkerScan;
pub use verdict::{PoolStatus, PoolVerdict};

/// How long a worker may stay out of service by operator action before it is reported as possibly forgotten.
const FORGOTTEN_WORKER_DELAY: Millis = Millis::hours(24);
/// The maximum number of problems of one kind that are listed for a pool.
const MAX_LISTED_PROBLEMS: usize = 100;

/// The start time of an absence whose start is not recorded. It sorts after all known times.
const UNKNOWN_START: LogTime = LogTime::MAX;

/// The reason why a worker that is leased or being cleaned cannot be expected to take the next job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Impediment {
    /// The worker's agent went silent during the lease.
    Silent,
    /// An operator has cordoned the worker.
    Cordoned,
    /// The worker has left Maintenance only for an automatic retry.
    Retrying,
    /// The worker is entering service, and has yet to pass its checks.
    Unchecked,
}

impl Impediment {
    pub(crate) fn from_worker(worker: &Worker) -> Option<Self> {
        match &worker.state {
            WorkerState::Busy(_) if worker.session.is_none() => Some(Self::Silent),
            WorkerState::Busy(_) | WorkerState::Cleaning(_) if worker.cordon.is_some() => Some(Self::Cordoned),
            WorkerState::Cleaning(cleaning) => match cleaning.cause {
                Cause::Retry => Some(Self::Retrying),
                Cause::Joined | Cause::Reconnected | Cause::Resumed => Some(Self::Unchecked),
                _ => None,
            },
            _ => None,
        }
    }
}

/// The reason why a worker will not return to service on its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OutOfServiceReason {
    /// The worker's agent is silent.
    Silent(AgentId),
    /// The worker is in Maintenance and will not be retried.
    Failed,
    /// An operator took the worker out of service.
    ByOperator,
    /// The worker waits for processes that its agent may not kill.
    OutsideProcesses,
}

impl OutOfServiceReason {
    /// Returns why and since when a worker has been out of service, or `None` if it is in service or will return on its
    /// own.
    pub(crate) fn from_worker(worker: &Worker) -> Option<(Self, LogTime)> {
        match &worker.state {
            WorkerState::Lost { .. } => Some((Self::Silent(worker.agent.clone()), worker.entered.at)),
            WorkerState::Busy(_) if worker.session.is_none() => {
                Some((Self::Silent(worker.agent.clone()), UNKNOWN_START))
            }
            WorkerState::Cleaning(_) | WorkerState::Maintenance(_) if worker.awaited_processes().is_some() => {
                Some((Self::OutsideProcesses, UNKNOWN_START))
            }
            WorkerState::Maintenance(maintenance) => match (&maintenance.audit, maintenance.retry_at) {
                (Some(audit), _) => Some((Self::ByOperator, audit.at)),
                (None, None) => Some((Self::Failed, worker.entered.at)),
                (None, Some(_)) => None,
            },
            WorkerState::Ready { .. } => worker.cordon.as_ref().map(|audit| (Self::ByOperator, audit.at)),
            WorkerState::Cleaning(..)
            | WorkerState::Available { .. }
            | WorkerState::Busy(..)
            | WorkerState::Retired { .. } => None,
        }
    }
}

/// The kind of problem that needs an operator's attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeedKind {
    /// Acquire requests wait for longer than `hosts.max_wait`, or give up, because the workers are in use.
    PoolTooSmall,
    /// Acquire requests are waiting for more matching workers than are in service.
    WaitsInVain,
    /// An agent is silent.
    AgentSilent,
    /// A probe is suspended.
    ProbeSuspended,
    /// A job key (the label that groups related jobs) is blocked because its jobs left workers dirty.
    JobKeyFenced,
    /// Workers are in Maintenance and will not be retried.
    WorkersOutOfService,
    /// An operator took workers out of service long ago.
    WorkersHeldBack,
    /// More than half of the pool's workers fail their checks for the same reason.
    PoolOutage,
    /// Many jobs in a row have failed, and none has succeeded on any worker.
    AllJobsFailing,
    /// An agent is refused when it registers workers. The replicas track this outside the replicated state.
    WorkersRefused,
    /// A job or a replica could not reach an agent, or an agent cannot call back.
    AgentUnreachable,
    /// Managed hosts cannot be started or deleted.
    HostsFailing,
    /// The cluster was restored from a backup, and does not add or delete the pool's managed hosts until an
    /// administrator confirms that it owns them.
    HostsAwaitAdoption,
    /// Lease-only workers are not cleaned, because former holders may still be using them.
    HandoverWaiting,
    /// Lease-only workers appear to stand for the same resource.
    ResourceShared,
    /// A worker stays in its pool, although its agent's settings name another.
    PoolChangePending,
    /// The pool has no worker in service, although it has unretired workers or has missed a job.
    NoWorkers,
    /// Workers are not cleaned, because processes that started during their leases still use their directories.
    OutsideProcesses,
    /// A host cannot build the pool's root.
    RootBuildFailed,
    /// Every replica is low on disk space, so none accepts a lease. The replicas track this outside the replicated
    /// state.
    ReplicasFull,
}

/// Additional details about a problem.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Detail {
    /// There are no further details.
    #[default]
    Nothing,
    /// The worker name and selector that queued acquire requests ask for, and the number of workers that each request
    /// wants.
    Wanted(WaitKey, u64),
    /// The reason why the worker is in Maintenance.
    Reason(MaintenanceReason),
    /// The operator who took the worker out of service, and their reason.
    Ordered(AuditInfo),
    /// A description of the problem, such as a provider's error.
    Text(Arc<str>),
    /// The time at which the problem ends by itself.
    Until(LogTime),
    /// The worker whose running lease causes the problem, and the latest time at which the problem ends.
    UntilLeaseEnds(WorkerId, LogTime),
}

/// A problem that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// The kind of problem.
    pub kind: NeedKind,
    /// The affected pool.
    pub pool: PoolId,
    /// The affected job, agent, probe, job key or worker. Empty if the problem concerns the pool or several workers.
    pub subject: Arc<str>,
    /// Additional details about the problem.
    pub detail: Detail,
    /// The affected worker, if there is exactly one.
    pub worker: Option<WorkerId>,
    /// The number of affected workers or queued requests.
    pub count: u64,
    /// The time at which the problem began, if known.
    pub since: Option<LogTime>,
}

impl Need {
    /// Returns a severity score for sorting, where higher is worse. Waiting jobs rank above problems that only reduce
    /// capacity.
    pub fn harm(&self) -> u64 {
        let kind = match self.kind {
            // These rank highest, because they are the reason why jobs wait.
            NeedKind::ReplicasFull => 9,
            NeedKind::PoolOutage | NeedKind::HostsFailing | NeedKind::HostsAwaitAdoption => 8,
            NeedKind::NoWorkers | NeedKind::PoolTooSmall => 7,
            NeedKind::WaitsInVain => 6,
            NeedKind::AgentSilent | NeedKind::WorkersRefused | NeedKind::AgentUnreachable => 5,
            NeedKind::ProbeSuspended | NeedKind::ResourceShared | NeedKind::RootBuildFailed => 4,
            NeedKind::JobKeyFenced | NeedKind::AllJobsFailing => 3,
            NeedKind::WorkersOutOfService
            | NeedKind::HandoverWaiting
            | NeedKind::OutsideProcesses
            | NeedKind::PoolChangePending => 2,
            NeedKind::WorkersHeldBack => 1,
        };
        kind * 1_000_000 + self.count.min(999_999)
    }
}

impl State {
    /// Returns the name by which operators know a worker's host: its `host` label, or else the ID of its agent.
    pub(crate) fn host_name(&self, worker: &Worker) -> Arc<str> {
        self.labels(worker).get(HOST_LABEL).unwrap_or(&worker.agent.0).clone()
    }

    /// Returns the problems with a pool's workers, probes and job keys.
    fn worker_problems(&self, pool: &PoolId) -> Vec<Need> {
        let mut found = Vec::from_iter(self.handover_problem(pool));

        let need = |kind, subject: &Arc<str>, count, since| Need {
            kind,
            pool: pool.clone(),
            subject: subject.clone(),
            detail: Detail::Nothing,
            worker: None,
            count,
            since,
        };
        found.extend(self.pool_outage(pool).map(|outage| Need {
            detail: Detail::Reason(outage.cause.clone()),
            ..need(NeedKind::PoolOutage, &"".into(), self.failing_worker_count(pool, &outage.cause), Some(outage.since))
        }));
        let cut_off = self.failing_worker_count(pool, &MaintenanceReason::CallbackFailed);
        if cut_off > 0 && !self.fails_on_most_workers(pool, &MaintenanceReason::CallbackFailed) {
            let detail = Detail::Text("workers are in Maintenance, because their agent cannot call back".into());
            found.push(Need { detail, ..need(NeedKind::AgentUnreachable, &"".into(), cut_off, None) });
        }
        let streak = self.pool_failure_streak(pool);
        found.extend(streak.map(|streak| need(NeedKind::AllJobsFailing, &"".into(), streak.jobs, Some(streak.first))));

        let probes = self.pool(pool).into_iter().flat_map(|pool| pool.suspended_probes());
        found.extend(probes.map(|(probe, since)| need(NeedKind::ProbeSuspended, probe, 1, Some(since))));
        let keys = self.job_keys.range((pool.clone(), Arc::from(""))..).take_while(|((of, _), _)| of == pool);
        let blocked = keys.filter_map(|((_, key), row)| Some((key, row.workers.len() as u64, row.blocked?)));
        found.extend(
            blocked
                .take(MAX_LISTED_PROBLEMS)
                .map(|(key, workers, since)| need(NeedKind::JobKeyFenced, key, workers, Some(since))),
        );

        let absent = self.index.pools.get(pool).into_iter().flat_map(|index| &index.absent);
        let absent = absent.flat_map(|(absence, workers)| self.out_of_service_problems(pool, absence, workers));
        found.extend(absent.take(MAX_LISTED_PROBLEMS));
        found
    }

    /// Reports the workers whose cleaning is delayed because a former lease holder may still be using them. The delay
    /// can last for a day unless an operator ends it.
    fn handover_problem(&self, pool: &PoolId) -> Option<Need> {
        let waiting = self.handovers_in(pool);
        let (last_worker, &last_deadline) = waiting.iter().max_by_key(|(_, deadline)| **deadline)?;
        let detail = match self.awaited_lease(last_worker) {
            Some(leased) => Detail::UntilLeaseEnds(leased.id.clone(), last_deadline),
            None => Detail::Until(last_deadline),
        };
        let only_worker = waiting.keys().next().filter(|_| waiting.len() == 1).map(|id| (*id).clone());

        Some(Need {
            kind: NeedKind::HandoverWaiting,
            pool: pool.clone(),
            subject: only_worker.as_ref().map(|worker| worker.name.clone()).unwrap_or_default(),
            detail,
            worker: only_worker,
            count: waiting.len() as u64,
            since: waiting.keys().filter_map(|id| self.workers.get(id)).map(|worker| worker.entered.at).min(),
        })
    }

    /// Builds the problem reports for a group of workers that are out of service for the same reason. Workers that wait
    /// for processes are listed one by one, so that each report can name the processes.
    fn out_of_service_problems(
        &self,
        pool: &PoolId,
        absence: &OutOfServiceReason,
        workers: &BTreeSet<(LogTime, Arc<str>)>,
    ) -> Vec<Need> {
        if *absence != OutOfServiceReason::OutsideProcesses {
            return Vec::from_iter(self.out_of_service_problem(pool, absence, workers));
        }
        let alone = |worker: &(LogTime, Arc<str>)| self.out_of_service_problem(pool, absence, &[worker.clone()].into());
        workers.iter().take(MAX_LISTED_PROBLEMS).filter_map(alone).collect()
    }

    /// Builds one problem report for a group of workers that are out of service for the same reason.
    fn out_of_service_problem(
        &self,
        pool: &PoolId,
        absence: &OutOfServiceReason,
        workers: &BTreeSet<(LogTime, Arc<str>)>,
    ) -> Option<Need> {
        let (since, name) = workers.first()?;
        let (kind, subject, count) = match absence {
            OutOfServiceReason::Silent(agent) => (NeedKind::AgentSilent, agent.0.clone(), workers.len() as u64),
            OutOfServiceReason::Failed => (NeedKind::WorkersOutOfService, Arc::from(""), workers.len() as u64),
            OutOfServiceReason::OutsideProcesses => (NeedKind::OutsideProcesses, Arc::from(""), 1),
            OutOfServiceReason::ByOperator => {
                let long_ago = self.log_time() - FORGOTTEN_WORKER_DELAY;
                let forgotten = workers.iter().take_while(|(since, _)| *since < long_ago).count() as u64;
                (NeedKind::WorkersHeldBack, Arc::from(""), forgotten)
            }
        };
        let alone = (count == 1 && kind != NeedKind::AgentSilent).then(|| WorkerId::new(pool.clone(), name.clone()));
        let subject = alone.as_ref().map_or(subject, |worker| worker.name.clone());
        let first = self.workers.get(&WorkerId::new(pool.clone(), name.clone()))?;
        let detail = match kind {
            NeedKind::AgentSilent => Detail::Text(format!("host {}", self.host_name(first)).into()),
            NeedKind::OutsideProcesses => Detail::Text(first.awaited_processes()?.evidence.0.as_str().into()),
            _ if alone.is_some() => out_of_service_detail(first),
            _ => Detail::Nothing,
        };
        let since = Some(*since).filter(|since| *since != UNKNOWN_START);
        (count > 0).then(|| Need { kind, pool: pool.clone(), subject, detail, worker: alone, count, since })
    }
}

/// Returns the reason why a worker is out of service.
fn out_of_service_detail(worker: &Worker) -> Detail {
    let (audit, reason) = match &worker.state {
        WorkerState::Maintenance(maintenance) => (maintenance.audit.as_ref(), Some(&maintenance.reason)),
        _ => (worker.cordon.as_deref(), None),
    };
    let reason = reason.map_or(Detail::Nothing, |reason| Detail::Reason(reason.clone()));
    audit.map_or(reason, |audit| Detail::Ordered(audit.clone()))
}
