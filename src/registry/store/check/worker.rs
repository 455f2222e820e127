//! Checks the invariants of a single worker.

use super::{CheckResult, ensure};
use crate::id::WorkerId;
use crate::limits;
use crate::model::failure_policy::bounds::STRIKES_MAX;
use crate::model::inheritance::Heir;
use crate::model::lease::Lease;
use crate::model::worker::{
    Cleaning, Drain, Maintenance, MaintenanceReason, MoveOrigin, Obligations, RareFields, RetiredReason, StateKind,
    StopOnly, TargetState, Verdict as RunVerdict, Worker, WorkerState,
};
use crate::store::state::State;
use crate::time::LogTime;

impl State {
    pub(super) fn check_worker(&self, id: &WorkerId, worker: &Worker) -> CheckResult {
        let kind = worker.state.kind();
        let now = self.log_time();
        ensure(*id == worker.id, || format!("row is named {}", worker.id))?;
        ensure(worker.last_return <= worker.token, || "its return is newer than its token".into())?;
        let ordered = worker.registered.at <= worker.entered.at && worker.entered.at <= now;
        ensure(ordered, || "its times are out of order".into())?;

        ensure(self.agents.get(&worker.agent).is_some(), || format!("its agent {} is unknown", worker.agent))?;
        let live = worker.session.is_none_or(|session| self.agent_of_session(session) == Some(&worker.agent));
        ensure(live, || "its session is not its agent's".into())?;
        let served = matches!(kind, StateKind::Cleaning | StateKind::Ready | StateKind::Available);
        ensure(!served || worker.session.is_some(), || format!("{kind} without a session"))?;

        match &worker.state {
            WorkerState::Cleaning(cleaning) => self.check_cleaning(worker, cleaning)?,
            WorkerState::Ready { .. } if worker.owes_cleaning() => {
                ensure(worker.cordon.is_some(), || "it owes a cleaning that nothing would start".into())?;
            }
            WorkerState::Ready { cleaned_at } => check_verified_clean(worker, *cleaned_at, now)?,
            WorkerState::Available { cleaned_at, .. } => {
                check_verified_clean(worker, *cleaned_at, now)?;
                ensure(!worker.owes_cleaning(), || "Available although it owes a cleaning".into())?;
                ensure(worker.cordon.is_none(), || "Available under a cordon".into())?;
                ensure(worker.obligations() == Obligations::default(), || "Available with an obligation".into())?;
            }
            WorkerState::Busy(lease) => self.check_lease(worker, lease)?,
            WorkerState::Maintenance(maintenance) => check_maintenance(worker, maintenance)?,
            WorkerState::Lost { give_up_at } => {
                ensure(worker.session.is_none(), || "Lost although it has a session".into())?;
                ensure(*give_up_at < LogTime::MAX, || "Lost without a deadline".into())?;
            }
            WorkerState::Retired { .. } => {}
        }

        let kept = self.cold.has_evidence(id);
        ensure(!kept || kind == StateKind::Maintenance, || {
            "evidence is stored although it is not in Maintenance".into()
        })?;
        self.check_deadline(worker)?;
        self.check_resource(worker)?;

        // A declaration that arrives during the next lease takes effect when that lease ends.
        let may_be_declared_late = kind == StateKind::Busy && self.feature_level() >= limits::OBLIGATIONS_LEVEL;
        if !may_be_declared_late {
            check_broken_stays_out_of_service(worker, kind)?;
        }
        check_not_offered(worker, kind, may_be_declared_late)?;
        check_failures(worker)?;
        self.check_obligation_records(worker)?;
        check_operator_actions(worker, kind)
    }

    /// Checks the `no_lost_worker` guarantee: the worker's next state change has a deadline and a timer. The deadline
    /// is derived independently of the code that builds the indexes.
    fn check_deadline(&self, worker: &Worker) -> CheckResult {
        let id = &worker.id;
        let deadline = match &worker.state {
            WorkerState::Cleaning(cleaning) => Some(cleaning.deadline),
            WorkerState::Ready { .. } => {
                let asked = worker.cordon.is_some() || self.index.admissions.contains(id);
                ensure(asked, || "Ready without a cordon, and not to be admitted".into())?;
                None
            }
            WorkerState::Available { .. } => None,
            WorkerState::Busy(lease) => {
                let drained = worker.drain.as_ref().map(|drain| drain.deadline);
                drained.into_iter().chain([lease.deadline]).min()
            }
            WorkerState::Maintenance(maintenance) if worker.session.is_none() => maintenance.lost_at,
            WorkerState::Maintenance(maintenance) => {
                let operators = worker.broken || worker.failures().quarantined || maintenance.audit.is_some();
                let asked = operators || maintenance.given_up.is_some() || maintenance.retry_at.is_some();
                ensure(asked, || format!("{} has no retry and no reason to wait for an operator", maintenance.reason))?;
                ensure(maintenance.given_up.is_none() || maintenance.retry_at.is_none(), || {
                    "it has a retry time although retries were given up".into()
                })?;
                maintenance.retry_at
            }
            WorkerState::Lost { give_up_at } => Some(*give_up_at),
            WorkerState::Retired { reason, remove_at, acknowledged } => {
                // Removal waits for an acknowledgment only while the agent is connected.
                let awaited = worker.session.is_some() && !acknowledged && *reason != RetiredReason::Lost;
                (!awaited).then_some(*remove_at)
            }
        };

        let timed =
            self.workers.find(id).map(|slot| self.deadlines.get(slot)) == Some(deadline.unwrap_or(LogTime::MAX));
        ensure(timed, || format!("{} is due at {deadline:?}, and has no timer", worker.state))
    }

    /// Checks that no other worker stands for the worker's resource, and that the resource has no inheritance.
    fn check_resource(&self, worker: &Worker) -> CheckResult {
        let is_allowed = worker.extensions().is_empty() || self.feature_level() >= limits::EXTENSIONS_LEVEL;
        ensure(is_allowed, || "it has fields that earlier releases cannot read".into())?;

        let Some(resource) = &worker.extensions().resource else { return Ok(()) };
        ensure(self.index.resources.get(resource) == Some(&worker.id), || format!("another worker has {resource}"))?;
        let inheritance = self.inheritances.get(&Heir::Resource(resource.clone()));
        ensure(inheritance.is_none(), || format!("it has not inherited the obligations of {resource}"))
    }

    /// Checks that the worker has records only from feature level 8, and that its fields and state then follow them.
    fn check_obligation_records(&self, worker: &Worker) -> CheckResult {
        if self.feature_level() < limits::ORDER_SOURCES_LEVEL {
            return ensure(worker.records().is_empty(), || "it has records that earlier releases cannot read".into());
        }

        let mut derived = worker.clone();
        derived.derive_released_fields();
        ensure(derived == *worker, || format!("its fields do not follow from {:?}", worker.records()))?;
        ensure(worker.extensions().orders.is_empty(), || "it still has orders of feature level 7".into())?;

        let has_order = worker.next_move().is_some();
        match &worker.state {
            WorkerState::Ready { .. } | WorkerState::Available { .. } => {
                ensure(!has_order, || "it is free although a move is ordered".into())
            }
            WorkerState::Maintenance(maintenance) => {
                ensure(has_order || maintenance.audit.is_none(), || "it waits for an order that is gone".into())
            }
            _ => Ok(()),
        }
    }

    fn check_cleaning(&self, worker: &Worker, cleaning: &Cleaning) -> CheckResult {
        let newest = cleaning.run == worker.token && cleaning.return_id == worker.last_return;
        ensure(newest, || "its run is not its newest token".into())?;
        let counted = cleaning.attempt >= 1 && cleaning.replaced < limits::REPLACEMENTS_MAX;
        ensure(counted, || "its runs are miscounted".into())?;
        let bounded = cleaning.not_before <= cleaning.deadline && cleaning.deadline < LogTime::MAX;
        ensure(bounded, || "its run has no deadline that can be met".into())?;
        let cut = cleaning.stop_only == worker.stop_only();
        ensure(cut, || format!("its run stops only for {:?}, not for {:?}", cleaning.stop_only, worker.stop_only()))?;
        ensure(self.cold.is_open_return(cleaning.return_id), || "its return is not open".into())?;
        let settings = self.settings(&worker.id.pool, cleaning.generation);
        ensure(settings.is_some(), || format!("its frozen plan {} is gone", cleaning.generation))
    }

    fn check_lease(&self, worker: &Worker, lease: &Lease) -> CheckResult {
        ensure(lease.epoch == worker.token, || "its epoch is not its newest token".into())?;
        let bounded = lease.deadline <= lease.ends_by && lease.ends_by < LogTime::MAX;
        // A drain may end before the granted deadline only if it was meant to end the lease immediately, or if the
        // agent has extended that deadline for an entered job.
        let early = |drain: &Drain| {
            drain.deadline < lease.deadline && drain.deadline != drain.audit.at && worker.extensions().entered.is_none()
        };
        let drained = !worker.drain.as_deref().is_some_and(early);
        ensure(bounded && drained, || format!("its lease breaks its bounds: {lease}"))?;
        ensure(lease.claimed || lease.renewed_at.is_none(), || "its lease was renewed and not claimed".into())?;
        // `one_door`: a leased worker must have passed a cleaning before the lease began.
        let passed =
            worker.closed.as_ref().is_some_and(|run| run.verdict == RunVerdict::Clean && run.run < lease.epoch);
        ensure(passed, || "it was lent without a clean receipt".into())
    }
}

/// Checks that a worker is fit to be leased: its newest cleaning run found it clean, and it has not been used since.
/// This is the guarantee named `one_door`.
fn check_verified_clean(worker: &Worker, cleaned_at: LogTime, now: LogTime) -> CheckResult {
    let passed = worker.closed.as_ref().is_some_and(|closed| {
        closed.run == worker.token && closed.verdict == RunVerdict::Clean && closed.to == StateKind::Ready
    });
    ensure(passed, || "it is offered without a clean receipt of its newest run".into())?;
    ensure(worker.missed_thresholds().is_empty(), || {
        format!("it is offered and missed {}", worker.missed_thresholds())
    })?;
    ensure(cleaned_at <= now, || "it was cleaned in the future".into())
}

fn check_maintenance(worker: &Worker, maintenance: &Maintenance) -> CheckResult {
    let holds = maintenance.lost_at.is_some() == worker.session.is_none();
    ensure(holds, || "it must have a give-up deadline exactly when it has no session".into())
}

/// Checks that a worker declared broken stays out of service until an operator resumes it, and that its state gives
/// that reason.
fn check_broken_stays_out_of_service(worker: &Worker, kind: StateKind) -> CheckResult {
    let (broken, reports_broken, retried) = match &worker.state {
        WorkerState::Maintenance(maintenance) => {
            (worker.broken, maintenance.reason == MaintenanceReason::DeclaredBroken, maintenance.retry_at)
        }
        WorkerState::Cleaning(cleaning) => (worker.broken, cleaning.stop_only == Some(StopOnly::Broken), None),
        WorkerState::Ready { .. } | WorkerState::Available { .. } | WorkerState::Busy(_) => {
            (worker.broken, false, None)
        }
        WorkerState::Lost { .. } | WorkerState::Retired { .. } => return Ok(()),
    };
    ensure(broken == reports_broken, || format!("{kind}, and broken: {broken}"))?;
    ensure(!broken || retried.is_none(), || "is tried again though it was declared broken".into())
}

/// Checks that a worker is not offered for lease if it is quarantined, suspected of having leftovers or declared not
/// reusable.
fn check_not_offered(worker: &Worker, kind: StateKind, may_be_declared_late: bool) -> CheckResult {
    let offered = matches!(kind, StateKind::Ready | StateKind::Available | StateKind::Busy);
    ensure(!(offered && worker.do_not_reuse) || may_be_declared_late, || {
        format!("{kind}, though it must not be used again")
    })?;
    ensure(!(offered && worker.failures().quarantined), || format!("{kind}, though it is quarantined"))?;
    let clean = matches!(kind, StateKind::Ready | StateKind::Available) && !worker.owes_cleaning();
    ensure(!(clean && worker.suspected()), || format!("{kind}, although it is suspected of shared residue"))?;
    ensure(worker.rare.as_deref() != Some(&RareFields::default()), || "its rare fields are allocated but empty".into())
}

/// Checks a worker's failure record. Its lists of failures must be bounded. The worker may be on probation only after a
/// retry brought it back from Maintenance, and its lease must say whether it is.
fn check_failures(worker: &Worker) -> CheckResult {
    let failures = worker.failures();
    let left = failures.probation;
    ensure(left == 0 || worker.retries > 0, || {
        format!("{left} probation leases remain although it was never retried")
    })?;
    let marked = worker.lease().is_none_or(|lease| lease.probation == (left > 0));
    ensure(marked, || "its lease does not say whether it is on probation".into())?;
    let counts = [failures.failed_jobs.len(), failures.outages.len(), failures.culprits.len()];
    ensure(counts.iter().all(|count| *count <= STRIKES_MAX as usize), || format!("{counts:?} strikes are kept"))
}

/// Checks that a worker's state allows the operator actions that are recorded on it: a drain, a scheduled state change,
/// or permission for another agent to take it over.
fn check_operator_actions(worker: &Worker, kind: StateKind) -> CheckResult {
    let drained =
        worker.drain.is_none() || (kind == StateKind::Busy && (worker.cordon.is_some() || worker.is_making_way()));
    ensure(drained, || "is drained though it is not Busy under a cordon".into())?;

    if let Some(next) = &worker.pending_move {
        let waits = matches!(kind, StateKind::Cleaning | StateKind::Busy | StateKind::Lost);
        ensure(waits && next.then != TargetState::Ready, || format!("{kind} with {} to come", next.then))?;
        let whole = match next.by {
            MoveOrigin::Operator => true,
            MoveOrigin::Drain => worker.cordon.is_some(),
            MoveOrigin::Agent => next.then == TargetState::Retired && kind != StateKind::Lost,
        };
        ensure(whole, || format!("its pending move comes from a {:?} that no longer exists", next.by))?;
    }

    let gone = match &worker.state {
        WorkerState::Lost { .. } => true,
        WorkerState::Retired { reason, .. } => reason.allows_return() || *reason == RetiredReason::Operator,
        WorkerState::Cleaning(_)
        | WorkerState::Ready { .. }
        | WorkerState::Available { .. }
        | WorkerState::Busy(_)
        | WorkerState::Maintenance(_) => false,
    };
    ensure(gone || worker.released().is_none(), || format!("{kind} and released"))
}
