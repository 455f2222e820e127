//! Converts workers, and operator requests that act on workers, to and from protobuf.

use std::collections::BTreeMap;
use std::sync::Arc;

use remuda_registry::command::Operation;
use remuda_registry::selector::Labels;
use remuda_registry::worker::{
    Maintenance, MaintenanceReason, RetiredReason, StateKind, TargetState, Worker, WorkerState,
};
use remuda_registry::{Command, LogTime, Millis, State, Token};

use super::obligation::obligation_to_proto;
use super::{Violations, failure_policy, labels_to_proto, limits, timestamp, upper_snake_case};
use crate::{name, state_reasons, v1};

/// The data needed to build a worker's protobuf message, in addition to the worker's own record.
#[derive(Debug, Clone, Default)]
pub struct WorkerContext {
    /// The worker's labels. The registry stores them once for all workers that share them, not in the worker's own
    /// record.
    pub labels: Arc<Labels>,
    /// The capabilities that the worker's host has.
    pub capabilities: Vec<String>,
    /// The capabilities that the worker's host lacks.
    pub missing_capabilities: Vec<String>,
    /// The endpoint at which the worker's agent accepts commands to run.
    pub endpoint: String,
    /// The diagnostic text that was recorded when the worker was taken out of service (moved to Maintenance).
    pub evidence: String,
    /// The current time on the cluster's replicated clock, used to compute the time remaining on a lease.
    pub now: LogTime,
}

/// Converts a worker state to its protobuf form.
pub const fn worker_state_to_proto(state: StateKind) -> v1::worker::State {
    match state {
        StateKind::Cleaning => v1::worker::State::Cleaning,
        StateKind::Ready => v1::worker::State::Ready,
        StateKind::Available => v1::worker::State::Available,
        StateKind::Busy => v1::worker::State::Busy,
        StateKind::Maintenance => v1::worker::State::Maintenance,
        StateKind::Lost => v1::worker::State::Lost,
        StateKind::Retired => v1::worker::State::Retired,
    }
}

/// Validates and converts the state filter of a list request. An empty filter matches all states.
pub fn state_filter_from_proto(violations: &mut Violations, field: &str, states: &[i32]) -> Vec<StateKind> {
    let mut wanted = Vec::new();
    for state in states {
        match v1::worker::State::try_from(*state).ok().and_then(state_kind_from_proto) {
            Some(kind) => wanted.push(kind),
            None => violations.add(field, format!("{state} is not a valid worker state")),
        }
    }
    wanted
}

fn state_kind_from_proto(state: v1::worker::State) -> Option<StateKind> {
    StateKind::ALL.into_iter().find(|kind| worker_state_to_proto(*kind) == state)
}

/// Returns the code for a Maintenance reason and the name of the probe or step that failed. The name is empty if the
/// reason has none.
pub(crate) fn maintenance_reason_to_proto(reason: &MaintenanceReason) -> (String, String) {
    let subject = match reason {
        MaintenanceReason::ProbeFailed { name } | MaintenanceReason::ProbeUnknown { name } => name.to_string(),
        MaintenanceReason::CleaningFailed { step } => step.to_string(),
        _ => String::new(),
    };
    (state_reasons::maintenance(reason).to_owned(), subject)
}

/// Returns the code for the reason that a worker was retired.
pub(crate) fn retired_reason_code(reason: RetiredReason) -> String {
    state_reasons::retired(&reason).to_owned()
}

/// Converts a worker to its protobuf form.
pub fn worker_to_proto(worker: &Worker, context: WorkerContext) -> v1::Worker {
    let mut run = None;
    let mut lease = None;
    let mut maintenance = None;
    let mut retired_reason = String::new();
    match &worker.state {
        WorkerState::Cleaning(cleaning) => {
            run = Some(v1::Run {
                run: cleaning.run.0,
                attempt: cleaning.attempt,
                cause: upper_snake_case(&cleaning.cause.to_string()),
                phase: run_stage_code(cleaning.stage),
                deadline_ms: cleaning.deadline.0,
                not_before_ms: cleaning.not_before.0,
            });
        }
        WorkerState::Busy(_) => {
            let commands_disabled =
                context.missing_capabilities.iter().any(|name| name == remuda_registry::agent::COMMANDS_CAPABILITY);
            let held = super::lease::lease_to_proto(worker, &context.endpoint, context.now);
            lease = held.map(|held| v1::Lease { commands_disabled, ..held });
        }
        WorkerState::Maintenance(held) => maintenance = Some(maintenance_to_proto(held, context.evidence)),
        WorkerState::Retired { reason, .. } => retired_reason = retired_reason_code(*reason),
        WorkerState::Ready { .. } | WorkerState::Available { .. } | WorkerState::Lost { .. } => {}
    }

    let last_return = worker.last_return;
    let failures = worker.failures();
    v1::Worker {
        name: name::worker_name(&worker.id),
        state: worker_state_to_proto(worker.state.kind()).into(),
        labels: labels_to_proto(&context.labels),
        annotations: labels_to_proto(&worker.annotations),
        uses: worker.uses + u64::from(worker.lease().is_some()),
        agent: worker.agent.to_string(),
        capabilities: context.capabilities,
        missing_capabilities: context.missing_capabilities,
        execution_endpoint: context.endpoint,
        cordon: cordon_to_proto(worker),
        run,
        lease,
        maintenance,
        retired_reason,
        last_return: if last_return == Token(0) { String::new() } else { name::return_name(&worker.id, last_return) },
        revision: worker.entered.revision.0,
        etag: worker.generation.to_string(),
        registered_at: timestamp(worker.registered.wall_ms),
        since: timestamp(worker.entered.wall_ms),
        since_log_ms: worker.entered.at.0,
        token: worker.token.0,
        declared: failure_policy::declaration_to_proto(worker.declared()).into(),
        failed_jobs: failure_policy::failure_causes_to_proto(&failures.failed_jobs),
        fenced: failures.quarantined,
        probation: failures.probation,
        falls: failure_policy::failure_causes_to_proto(&failures.outages),
        suspected: worker.suspected(),
        recovering: worker.missed_thresholds().measures().map(|measure| measure.name().replace(' ', "_")).collect(),
        handover: None,
        resource: worker.resource().unwrap_or_default().to_owned(),
        uncleaned_job_id: worker.uncleaned_job().map(|(_, job)| job.to_string()).unwrap_or_default(),
        obligations: worker.list_obligations().iter().map(|it| obligation_to_proto(it, context.now)).collect(),
    }
}

/// Describes the grace period that delays a worker's cleaning until earlier lease holders have stopped using it.
/// Returns `None` if there is none. This is separate from [`worker_to_proto`] because it needs `state`.
pub fn handover_to_proto(state: &State, worker: &Worker) -> Option<v1::Handover> {
    // The record may be older than the state.
    let handover = state.handover(&worker.id).filter(|_| worker.lease().is_none())?;
    let (job_id, epoch) = handover.lease.map(|(job, epoch)| (job.to_string(), epoch.0)).unwrap_or_default();
    let deadline = timestamp(state.wall_ms(handover.deadline));
    let leased_worker = state.awaited_lease(&worker.id).map(|it| name::worker_name(&it.id)).unwrap_or_default();
    Some(v1::Handover { deadline_ms: handover.deadline.0, deadline, job_id, epoch, leased_worker })
}

/// Returns the API code for the stage that a cleaning run has reached.
pub(crate) fn run_stage_code(stage: remuda_registry::worker::RunStage) -> String {
    match stage {
        remuda_registry::worker::RunStage::Assigned => "WAITING".to_owned(),
        remuda_registry::worker::RunStage::Queued => "QUEUED".to_owned(),
        remuda_registry::worker::RunStage::Started => "STARTED".to_owned(),
    }
}

/// Describes the drain, cordon or pending operator action that keeps a worker from being leased. Returns `None` if
/// there is none.
pub fn cordon_to_proto(worker: &Worker) -> Option<v1::Cordon> {
    let (audit, deadline) = match (&worker.drain, &worker.cordon, &worker.pending_move) {
        (Some(drain), _, _) => (&drain.audit, drain.deadline.0),
        (None, Some(cordon), _) => (cordon.as_ref(), 0),
        (None, None, Some(next)) => (&next.audit, 0),
        (None, None, None) => return None,
    };
    let drained = worker.drain.is_some().then(|| "READY".to_owned());
    let then = worker
        .pending_move
        .as_ref()
        .map(|next| upper_snake_case(&next.then.to_string()))
        .or(drained)
        .unwrap_or_default();
    let actor = audit.actor.to_string();
    Some(v1::Cordon { actor, reason: audit.reason.to_string(), drain_deadline_ms: deadline, then })
}

fn maintenance_to_proto(maintenance: &Maintenance, evidence: String) -> v1::Maintenance {
    let (reason, subject) = maintenance_reason_to_proto(&maintenance.reason);
    let audit = maintenance.audit.as_ref();
    let given_up =
        maintenance.given_up.as_ref().map(|given_up| state_reasons::given_up(given_up).to_owned()).unwrap_or_default();
    v1::Maintenance {
        reason,
        subject,
        evidence,
        actor: audit.map(|audit| audit.actor.to_string()).unwrap_or_default(),
        retry_at_ms: maintenance.retry_at.map_or(0, |at| at.0),
        given_up,
        actor_reason: audit.map(|audit| audit.reason.to_string()).unwrap_or_default(),
    }
}

/// The fields that are common to all operator requests on a worker.
#[derive(Debug, Clone, Copy)]
pub struct OperatorRequest<'a> {
    /// The worker's resource name.
    pub name: &'a str,
    /// The person or program that made the request.
    pub actor: &'a str,
    /// The reason that the operator gave.
    pub reason: &'a str,
    /// The etag that the worker must have, or an empty string to skip the check.
    pub etag: &'a str,
}

/// Validates an operator request and builds the registry command that performs `operation`.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn operator_command_from_proto(request: OperatorRequest<'_>, operation: Operation) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let worker = found.take("name", name::worker(request.name));
    let actor = found.text("actor", request.actor, limits::ACTOR_MAX);
    let reason = found.text("reason", request.reason, limits::REASON_MAX);
    let etag = found.etag("etag", request.etag);
    found.finish(worker.map(|worker| Command::Operate { worker, operation, actor, reason, etag }))
}

/// Restricts an operator's action on a worker to the lease whose fencing token is `epoch`, so that it cannot affect a
/// later job. Zero leaves it unrestricted.
pub fn restrict_to_lease(epoch: u64, operation: Operation) -> Operation {
    if epoch == 0 { operation } else { Operation::OfLease { epoch: Token(epoch), operation: Box::new(operation) } }
}

/// Validates a `DrainWorker` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn drain_worker_from_proto(request: &v1::DrainWorkerRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let within = found.duration("deadline", request.deadline.as_ref()).unwrap_or(Millis(0));
    let then = match v1::Then::try_from(request.then) {
        Ok(v1::Then::Unspecified | v1::Then::Ready) => TargetState::Ready,
        Ok(v1::Then::Maintenance) => TargetState::Maintenance,
        Ok(v1::Then::Retired) => TargetState::Retired,
        Err(_) => {
            found.add("then", "must be READY, MAINTENANCE or RETIRED");
            TargetState::Ready
        }
    };
    let v1::DrainWorkerRequest { name, actor, reason, etag, .. } = request;
    let operation = restrict_to_lease(request.epoch, Operation::Drain { within, then });
    let command = operator_command_from_proto(OperatorRequest { name, actor, reason, etag }, operation);
    match command {
        Ok(command) => found.finish(Some(command)),
        Err(more) => {
            found.0.extend(more.0);
            Err(found)
        }
    }
}

/// Validates a host's capability names, and returns them sorted and deduplicated.
pub(super) fn capabilities_from_proto(violations: &mut Violations, field: &str, names: &[String]) -> Vec<Arc<str>> {
    violations.require(names.len() <= limits::CAPABILITIES_MAX, field, "must have at most 64 entries");
    let texts = names.iter().map(|name| (violations.text(field, name, limits::TEXT_BYTES_MAX), ()));
    texts.collect::<BTreeMap<_, ()>>().into_keys().collect()
}
