//! Converts the requests and responses for acquiring, renewing and returning leases.

use std::fmt::Display;

use remuda_registry::command::{AcquireWorker, JobProgress, ReturnJob};
use remuda_registry::lease::{JobOutcome, Renewal};
use remuda_registry::limits::{COUNT_MAX, WAIT_MAX};
use remuda_registry::outcome::{Grant, GrantedRenewal, PriorState};
use remuda_registry::selector::Labels;
use remuda_registry::worker::Worker;
use remuda_registry::{Command, JobId, LogTime, Millis, RefusalCode, SecretHash, Token};

use super::{Violations, duration, labels_to_proto, limits, timestamp};
use crate::execution_endpoint::CALLBACK_CAPABILITY;
use crate::name::limits::JOB_BYTES_MAX;
use crate::{name, reasons, selector, v1};

/// The longest TTL that a request may ask for. A pool may set a lower limit.
const MAX_TTL: Millis = Millis::hours(24);
/// The longest time that a call may wait for a returned worker's cleaning to end.
pub const MAX_RETURN_WAIT: Millis = Millis::mins(10);
/// Clients are told to renew after the TTL divided by this number, that is, after a third of it.
const RENEWAL_TTL_DIVISOR: u64 = 3;

/// The hash that is stored for a lease without a secret. No secret has this hash.
pub const NO_SECRET: SecretHash = SecretHash([0; 32]);

/// Validates an `AcquireWorker` request and converts it to a registry command. The worker count is validated, but is
/// not part of the result.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn acquire_from_proto(request: &v1::AcquireWorkerRequest) -> Result<AcquireWorker, Violations> {
    let mut found = Violations::default();
    let from = found.take("pool", name::pool_or_worker(&request.pool));
    let selector = found.take("selector", selector::parse(&request.selector));
    let has_secret = !request.secret_sha256.is_empty();
    let secret = if has_secret { request.secret_sha256.as_slice().try_into().ok() } else { Some(NO_SECRET.0) };
    found.require(secret.is_some(), "secret_sha256", "must be empty or have 32 bytes");
    found.require(has_secret || request.count <= 1, "secret_sha256", "must be set if count is above 1");

    let ttl = ttl_from_proto(&mut found, "ttl", request.ttl.as_ref());
    let wait = found.duration("wait", request.wait.as_ref()).unwrap_or(Millis(0));
    found.require(wait <= WAIT_MAX, "wait", "must be at most 24 hours");
    let has_request_id = request.request.as_ref().is_some_and(|options| !options.request_id.is_empty());
    let is_identified = wait == Millis(0) || has_request_id || !has_secret;
    found.require(is_identified, "request.request_id", "must be set if wait and secret_sha256 are set");

    let job = job_id_from_proto(&mut found, "job_id", &request.job_id);
    let job_labels: Labels = found.labels("job_labels", &request.job_labels);
    let holder = found.text("holder", &request.holder, limits::ACTOR_MAX);

    found.require(request.count <= COUNT_MAX, "count", format_args!("must be at most {COUNT_MAX}"));
    let names_a_worker = from.as_ref().is_some_and(|(_, name)| name.is_some());
    found.require(
        !names_a_worker || request.count <= 1,
        "count",
        "must be at most 1 when `pool` names a specific worker",
    );

    let made = from.zip(selector).zip(secret).map(|(((pool, name), selector), secret)| AcquireWorker {
        pool,
        selector,
        name,
        job,
        job_labels,
        holder,
        secret: SecretHash(secret),
        ttl,
        wait,
        priority: request.priority,
    });
    found.finish(made)
}

pub(super) fn job_id_from_proto(violations: &mut Violations, field: &str, job: &str) -> JobId {
    violations.require(job.len() <= JOB_BYTES_MAX, field, "must have at most 128 bytes");
    JobId(violations.required_text(field, job, JOB_BYTES_MAX))
}

fn ttl_from_proto(
    violations: &mut Violations,
    field: impl Display + Copy,
    ttl: Option<&prost_types::Duration>,
) -> Option<Millis> {
    let ttl = violations.duration(field, ttl)?;
    violations.require((Millis::secs(1)..=MAX_TTL).contains(&ttl), field, "must be from 1 s to 24 h");
    Some(ttl)
}

/// Validates a `RenewLeases` request and returns its renewals.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn renewals_from_proto(request: &v1::RenewLeasesRequest) -> Result<Vec<Renewal>, Violations> {
    let mut found = Violations::default();
    let count = request.renewals.len();
    found.require(count > 0, "renewals", "must not be empty");
    found.require(count <= limits::RENEWALS_MAX, "renewals", "must have at most 1000 entries");
    let mut renewals = Vec::with_capacity(count.min(limits::RENEWALS_MAX));
    for (at, renewal) in request.renewals.iter().take(limits::RENEWALS_MAX).enumerate() {
        let worker = found.take(format_args!("renewals[{at}].worker"), name::worker(&renewal.worker));
        let epoch = epoch_from_proto(&mut found, format_args!("renewals[{at}].epoch"), renewal.epoch);
        let secret = found.secret(format_args!("renewals[{at}].secret"), &renewal.secret);
        let ttl = ttl_from_proto(&mut found, format_args!("renewals[{at}].ttl"), renewal.ttl.as_ref());
        renewals.extend(worker.map(|worker| Renewal { worker, epoch, secret, ttl }));
    }
    found.finish(Some(renewals))
}

/// Validates a `RenewJob` request, and returns its worker and its time to live.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn renew_job_from_proto(
    request: &v1::RenewJobRequest,
) -> Result<(remuda_registry::WorkerId, Option<Millis>), Violations> {
    let mut found = Violations::default();
    let worker = found.take("worker", name::worker(&request.worker));
    job_id_from_proto(&mut found, "job_id", &request.job_id);
    let ttl = ttl_from_proto(&mut found, "ttl", request.ttl.as_ref());
    found.finish(worker.map(|worker| (worker, ttl)))
}

fn epoch_from_proto(violations: &mut Violations, field: impl Display, epoch: u64) -> Token {
    violations.require(epoch > 0, field, "must be set");
    Token(epoch)
}

/// Validates a `ReturnWorker` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn return_worker_from_proto(request: &v1::ReturnWorkerRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let worker = found.take("worker", name::worker(&request.worker));
    let job = job_id_from_proto(&mut found, "job_id", &request.job_id);
    let epoch = epoch_from_proto(&mut found, "epoch", request.epoch);
    let secret = found.secret("secret", &request.secret);
    let outcome = outcome_from_proto(&mut found, request.outcome);
    let (outcome, exit_code) = with_exit_status(outcome, request.exit_code);
    let reports_a_job = request.exit_code.is_some() || outcome.declares().is_some();
    let contradiction = "cannot be combined with `exit_code`, BROKEN or DO_NOT_REUSE";
    found.require(!(request.not_started && reports_a_job), "not_started", contradiction);
    found.require(request.not_started || !request.agent_unreachable, "agent_unreachable", "needs `not_started`");
    found.finish(worker.map(|worker| Command::BeginReturn { worker, job, epoch, secret, outcome, exit_code }))
}

/// Validates a `ReturnWorkerToPool` request and converts it to a registry command. If the request omits the lease's
/// fencing token (`epoch`), that field is zero, and the caller must look it up by the job's ID.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn return_to_pool_from_proto(request: &v1::ReturnWorkerToPoolRequest) -> Result<ReturnJob, Violations> {
    let mut found = Violations::default();
    let worker = found.take("worker", name::worker(&request.worker));
    job_id_from_proto(&mut found, "job_id", &request.job_id);
    let outcome = outcome_from_proto(&mut found, request.outcome);
    let outcome = derived_outcome(request.outcome, request.exit_code).unwrap_or(outcome);
    let (outcome, exit_code) = with_exit_status(outcome, request.exit_code);
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    let wait = found.duration("wait", request.wait.as_ref()).unwrap_or_default();
    found.require(wait <= MAX_RETURN_WAIT, "wait", "must be at most ten minutes");

    let epoch = Token(request.epoch);
    let work_stopped = request.work_stopped;
    found.finish(worker.map(|worker| ReturnJob { worker, epoch, outcome, exit_code, work_stopped, actor }))
}

/// Validates a `ReportEnteredJob` request, and returns its worker, its epoch and the job's state.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn entered_job_from_proto(
    request: &v1::ReportEnteredJobRequest,
) -> Result<(remuda_registry::WorkerId, Token, JobProgress), Violations> {
    let mut found = Violations::default();
    let worker = found.take("worker", name::worker(&request.worker));
    let epoch = epoch_from_proto(&mut found, "epoch", request.epoch);
    let mut status =
        |field, code: u32| found.take(field, u8::try_from(code).map_err(|_| "must be at most 255".to_owned()));

    let failed = (request.failed, status("failed_exit_code", request.failed_exit_code).unwrap_or_default());
    let progress = match request.exit_code.and_then(|code| status("exit_code", code)) {
        Some(code) => JobProgress::Exited(code),
        None if request.lost => JobProgress::Lost,
        None => JobProgress::Commands { started: request.started, ended: request.ended, failed },
    };
    found.finish(worker.map(|worker| (worker, epoch, progress)))
}

/// Validates an `EnterJob` request, and returns its worker and the hash of its secret, if it has one.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn enter_job_from_proto(
    request: &v1::EnterJobRequest,
) -> Result<(remuda_registry::WorkerId, Option<SecretHash>), Violations> {
    let mut found = Violations::default();
    let worker = found.take("worker", name::worker(&request.worker));
    job_id_from_proto(&mut found, "job_id", &request.job_id);
    let secret = (!request.secret.is_empty()).then(|| found.secret("secret", &request.secret));
    found.finish(worker.map(|worker| (worker, secret)))
}

fn outcome_from_proto(violations: &mut Violations, outcome: i32) -> JobOutcome {
    match v1::JobOutcome::try_from(outcome) {
        Ok(v1::JobOutcome::Unspecified | v1::JobOutcome::Success) => JobOutcome::Success,
        Ok(v1::JobOutcome::Failure) => JobOutcome::Failure,
        Ok(v1::JobOutcome::Broken) => JobOutcome::Broken,
        Ok(v1::JobOutcome::DoNotReuse) => JobOutcome::DoNotReuse,
        Err(_) => {
            violations.add("outcome", "must be SUCCESS, FAILURE, BROKEN or DO_NOT_REUSE");
            JobOutcome::Success
        }
    }
}

/// Returns `Failure` for a return that reports a nonzero exit status but no outcome.
pub fn derived_outcome(outcome: i32, status: Option<u32>) -> Option<JobOutcome> {
    let is_unspecified = outcome == i32::from(v1::JobOutcome::Unspecified);
    (is_unspecified && status.is_some_and(|status| status != 0)).then_some(JobOutcome::Failure)
}

/// Returns the outcome and the exit code to store for a job that ended with `status`.
///
/// The registry stores one byte. A larger status, such as that of a crash on Windows, becomes a failure without a code.
/// Truncating it could turn it into success, or into an entry of `faults.exit_codes`.
fn with_exit_status(outcome: JobOutcome, status: Option<u32>) -> (JobOutcome, Option<u8>) {
    match (outcome, status.map(u8::try_from).transpose()) {
        (_, Ok(exit_code)) => (outcome, exit_code),
        (JobOutcome::Success, Err(_)) => (JobOutcome::Failure, None),
        (JobOutcome::DoNotReuse, Err(_)) => (JobOutcome::FailedDoNotReuse, None),
        (_, Err(_)) => (outcome, None),
    }
}

/// Validates a `CancelAcquire` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn cancel_acquire_from_proto(request: &v1::CancelAcquireRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let id = found.take("acquire_request_id", super::request::parse_request_id(&request.acquire_request_id));
    found.require(request.acquire_not_after_ms > 0, "acquire_not_after_ms", "must be set");
    let not_after = LogTime(request.acquire_not_after_ms);
    found.finish(id.map(|request| Command::CancelAcquire { request, not_after }))
}

/// Converts a job outcome to its protobuf form.
pub(crate) const fn job_outcome_to_proto(outcome: JobOutcome) -> v1::JobOutcome {
    match outcome {
        JobOutcome::Success => v1::JobOutcome::Success,
        JobOutcome::Failure => v1::JobOutcome::Failure,
        JobOutcome::Broken => v1::JobOutcome::Broken,
        JobOutcome::DoNotReuse | JobOutcome::FailedDoNotReuse => v1::JobOutcome::DoNotReuse,
        JobOutcome::NotStarted | JobOutcome::AgentUnreachable => v1::JobOutcome::Unspecified,
    }
}

/// Returns the API code for the state that an acquire was in when it was cancelled.
pub const fn prior_state_code(prior_state: &PriorState) -> &'static str {
    match prior_state {
        PriorState::Unseen => "ABSENT",
        PriorState::Waiting => "WAITER",
        PriorState::Unclaimed { .. } => "GRANT",
        PriorState::Held { .. } => "HELD",
        PriorState::Over => "ENDED",
    }
}

/// Returns the worker's current lease in protobuf form, or `None` if the worker is not leased.
pub fn lease_to_proto(worker: &Worker, endpoint: &str, now: LogTime) -> Option<v1::Lease> {
    let (lease, grant) = worker.lease().zip(Grant::of(worker, endpoint.into()))?;
    Some(v1::Lease {
        agent_silent: worker.agent_silent(),
        interrupted: lease.interrupted,
        granted_at: timestamp(lease.granted.wall_ms),
        ..granted_lease_to_proto(&grant, &lease.job_labels, &lease.holder, now, renew_after)
    })
}

/// Converts a newly granted lease to protobuf. `renewal_delay` computes, from the lease's remaining time, how long the
/// client should wait before renewing. It is not used for a lease that was granted after waiting in the queue, because
/// the client must renew that one immediately to claim it.
pub fn granted_lease_to_proto(
    grant: &Grant,
    job_labels: &Labels,
    holder: &str,
    now: LogTime,
    renewal_delay: impl FnOnce(Millis) -> Millis,
) -> v1::Lease {
    let remaining = grant.deadline.since(now);
    v1::Lease {
        worker: name::worker_name(&grant.worker),
        epoch: grant.epoch.0,
        job_id: grant.job.to_string(),
        job_labels: labels_to_proto(job_labels),
        deadline_ms: grant.deadline.0,
        remaining: Some(duration(remaining)),
        renew_after: Some(duration(if grant.unclaimed { Millis(0) } else { renewal_delay(remaining) })),
        granted_revision: grant.revision.0,
        execution_endpoint: grant.endpoint.to_string(),
        agent_silent: grant.endpoint.is_empty(),
        unclaimed: grant.unclaimed,
        probation: grant.probation,
        holder: holder.to_owned(),
        ..Default::default()
    }
}

/// Adds the worker's labels and annotations to `lease`.
pub fn with_worker(lease: v1::Lease, labels: &Labels, worker: &Worker) -> v1::Lease {
    v1::Lease {
        worker_labels: labels_to_proto(labels),
        worker_annotations: labels_to_proto(&worker.annotations),
        ..lease
    }
}

/// Returns `lease` with the worker's labels and annotations filled in. Also sets the fields that describe the
/// worker's agent.
pub fn with_worker_and_agent(lease: v1::Lease, state: &remuda_registry::State, worker: &Worker) -> v1::Lease {
    let agent = state.agent(&worker.agent);
    let commands_disabled = agent.is_some_and(remuda_registry::agent::Agent::is_lease_only);
    let agent_calls_back =
        agent.is_some_and(|agent| agent.capabilities.iter().any(|name| &**name == CALLBACK_CAPABILITY));
    let unique_job_id = state.pool(&worker.id.pool).is_some_and(|pool| pool.spec.has_unique_job_ids());
    v1::Lease { commands_disabled, agent_calls_back, unique_job_id, ..with_worker(lease, state.labels(worker), worker) }
}

/// Returns how long a client should wait before renewing a lease that lasts for `granted`. This is the base interval,
/// before any adjustment for the cluster's renewal load.
pub fn renew_after(granted: Millis) -> Millis {
    Millis(granted.0 / RENEWAL_TTL_DIVISOR)
}

/// Converts a successful lease renewal to protobuf. `renew_after` is the delay before the next renewal, which is capped
/// at half of the granted time. `draining` describes any operator action that is waiting for the lease to end.
pub fn granted_renewal_to_proto(
    renewed: &GrantedRenewal,
    renew_after: Millis,
    draining: Option<v1::Cordon>,
) -> v1::RenewalResult {
    v1::RenewalResult {
        worker: name::worker_name(&renewed.worker),
        epoch: renewed.epoch.0,
        granted: Some(duration(renewed.granted)),
        renew_after: Some(duration(renew_after.min(Millis(renewed.granted.0 / 2)))),
        agent_silent: renewed.agent_silent,
        draining,
        ..Default::default()
    }
}

/// Builds the renewal result for a lease that is still valid, but cannot be extended until the worker's agent
/// reconnects.
pub fn unconfirmed_renewal_to_proto(renewal: &Renewal) -> v1::RenewalResult {
    v1::RenewalResult {
        worker: name::worker_name(&renewal.worker),
        epoch: renewal.epoch.0,
        granted: Some(duration(Millis(0))),
        renew_after: Some(duration(Millis(0))),
        agent_silent: true,
        ..Default::default()
    }
}

/// Builds the result for a renewal that was refused.
pub fn refused_renewal_to_proto(renewal: &Renewal, code: RefusalCode, detail: String) -> v1::RenewalResult {
    v1::RenewalResult {
        worker: name::worker_name(&renewal.worker),
        epoch: renewal.epoch.0,
        refused: reasons::of_refusal(code).name.to_owned(),
        detail,
        interrupted: code == RefusalCode::Interrupted,
        ..Default::default()
    }
}
