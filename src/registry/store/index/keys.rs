//! Derives from a worker's row the values under which the indexes list that worker.

use std::sync::Arc;

use crate::model::failure_policy::{Culprit, Strikes};
use crate::model::worker::{Cause, MaintenanceReason, Offer, RetiredReason, StateKind, Worker, WorkerState};
use crate::needs::{Impediment, OutOfServiceReason};
use crate::store::job_index::hash_job_name;
use crate::time::LogTime;

/// The values under which the in-memory indexes list a worker. The index of workers by agent is maintained separately.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WorkerIndexKeys {
    pub(super) kind: StateKind,
    pub(super) class: u32,
    pub(super) admission: bool,
    pub(super) offer: Option<Offer>,
    pub(super) idle: Option<LogTime>,
    pub(super) idle_checking: bool,
    pub(super) impediment: Option<Impediment>,
    pub(super) frozen: Option<u64>,
    /// The hash of the running job's ID.
    pub(super) job: Option<u64>,
    /// The additional index keys of a worker that has failures or is out of service, or `None` for most workers.
    pub(super) rare: Option<Box<FailureIndexKeys>>,
}

/// The index keys that a worker has only if it has failures or is out of service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct FailureIndexKeys {
    /// The probes and steps that sent the worker to Maintenance. Empty for a Retired worker.
    pub(super) strikes: Strikes<Culprit>,
    pub(super) failed_probe: Option<Arc<str>>,
    pub(super) delayed_retry: Option<MaintenanceReason>,
    pub(super) quarantined: bool,
    /// Whether a selection has given the worker an order.
    pub(super) is_selected: bool,
    pub(super) absence: Option<(OutOfServiceReason, LogTime)>,
}

impl WorkerIndexKeys {
    pub(crate) fn from_worker(worker: &Worker) -> Self {
        let cleaning = worker.cleaning();
        let (offer, idle) = match &worker.state {
            WorkerState::Available { offer, idle_check_at, .. } => (Some(*offer), *idle_check_at),
            WorkerState::Cleaning(..)
            | WorkerState::Ready { .. }
            | WorkerState::Busy(..)
            | WorkerState::Maintenance(..)
            | WorkerState::Lost { .. }
            | WorkerState::Retired { .. } => (None, None),
        };
        let kind = worker.state.kind();
        Self {
            kind,
            class: worker.class,
            admission: kind == StateKind::Ready && worker.may_be_offered(),
            offer,
            idle,
            idle_checking: cleaning.is_some_and(|cleaning| cleaning.cause == Cause::IdleCheck),
            impediment: Impediment::from_worker(worker),
            frozen: cleaning.map(|cleaning| cleaning.generation),
            job: worker.lease().map(|lease| hash_job_name(lease.job.as_str())),
            rare: if is_in_service_without_failures(worker) { None } else { FailureIndexKeys::from_worker(worker) },
        }
    }

    pub(crate) const fn class(&self) -> u32 {
        self.class
    }

    pub(crate) const fn offer(&self) -> Option<Offer> {
        self.offer
    }

    pub(crate) const fn cleaning_settings_generation(&self) -> Option<u64> {
        self.frozen
    }
}

/// Returns `true` if a worker is in service and has no recorded failures.
fn is_in_service_without_failures(worker: &Worker) -> bool {
    let in_use = match worker.state.kind() {
        StateKind::Cleaning | StateKind::Available => true,
        StateKind::Busy => worker.session.is_some(),
        StateKind::Ready => worker.cordon.is_none(),
        StateKind::Maintenance | StateKind::Lost | StateKind::Retired => false,
    };
    in_use && worker.rare.is_none()
}

impl FailureIndexKeys {
    fn from_worker(worker: &Worker) -> Option<Box<Self>> {
        let retired = worker.state.kind() == StateKind::Retired;
        let keys = Self {
            strikes: if retired { Strikes::new() } else { worker.failures().culprits.clone() },
            failed_probe: worker.failed_probe().cloned(),
            delayed_retry: worker.delayed_retry_cause(),
            quarantined: !retired && worker.failures().quarantined,
            is_selected: worker.records().iter().any(|record| record.source.selection().is_some()),
            absence: OutOfServiceReason::from_worker(worker),
        };
        (keys != Self::default()).then(|| Box::new(keys))
    }
}

/// Returns the time at which the worker's current state times out, if it has a deadline.
pub(crate) fn deadline(worker: &Worker) -> Option<LogTime> {
    match &worker.state {
        WorkerState::Cleaning(cleaning) => Some(cleaning.deadline),
        WorkerState::Ready { .. } | WorkerState::Available { .. } => None,
        WorkerState::Busy(_) => worker.lease_ends_at(),
        WorkerState::Maintenance(maintenance) => maintenance.lost_at.or(maintenance.retry_at),
        WorkerState::Lost { give_up_at } => Some(*give_up_at),
        WorkerState::Retired { reason, remove_at, acknowledged } => {
            let awaited = !acknowledged && *reason != RetiredReason::Lost && worker.session.is_some();
            (!awaited).then_some(*remove_at)
        }
    }
}
