//! Converts committed log commands and their results to protobuf, for clients that read the log. No secrets are
//! exposed, because commands hold only their SHA-256 hashes.

use remuda_registry::command::{AcquireWorker, OpenSession, Operation, RunProgress, SessionDetails};
use remuda_registry::job::LiveJob;
use remuda_registry::lease::Renewal;
use remuda_registry::outcome::{Grant, PriorState, Registration};
use remuda_registry::worker::StateKind;
use remuda_registry::{Command, Outcome, PoolId, Refusal, RequestMark, Revision, Token, WorkerId};

use super::account::new_account_to_proto;
use super::event::format_verdict;
use super::host::host_action_to_proto;
use super::lease::{job_outcome_to_proto, prior_state_code};
use super::request::format_request_id;
use super::{duration, labels_to_proto, plan, pool, upper_snake_case};
use crate::{name, reasons, v1};

/// Converts a Raft log command, its retry metadata (`mark`) and its result to protobuf. If the command was a retry that
/// was answered with a stored result, `first` is the log index of the original attempt.
pub fn command_to_proto(
    mark: Option<&RequestMark>,
    command: &Command,
    result: &Result<Outcome, Refusal>,
    first: Option<Revision>,
) -> v1::LogCommand {
    let mut result = command_result_to_proto(result);
    result.first_revision = first.map_or(0, |first| first.0);
    v1::LogCommand {
        kind: upper_snake_case(command.name()),
        request: mark.map(retry_metadata_to_proto),
        result: Some(result),
        ..arguments_to_proto(command)
    }
}

fn retry_metadata_to_proto(mark: &RequestMark) -> v1::LogRequest {
    v1::LogRequest {
        request_id: format_request_id(&mark.id),
        not_after_ms: mark.not_after.0,
        retry: mark.retry,
        answered_below: mark.answered_below,
        identity: mark.identity.0.to_vec(),
    }
}

/// Converts a command's arguments to protobuf, leaving the kind, request and result fields unset.
fn arguments_to_proto(command: &Command) -> v1::LogCommand {
    let none = v1::LogCommand::default;
    match command {
        Command::Bootstrap(group) => v1::LogCommand {
            cluster_id: group.cluster.to_string(),
            voters: group.voters.iter().map(|voter| voter.0).collect(),
            unix_ms: group.unix_ms,
            ..none()
        },
        Command::CreatePool { pool: id, spec, actor } => v1::LogCommand {
            spec: Some(pool::pool_spec_to_proto(spec)),
            actor: actor.to_string(),
            ..log_command_for_pool(id, None)
        },
        Command::UpdatePool { pool: id, spec, etag, actor } => v1::LogCommand {
            spec: Some(pool::pool_spec_to_proto(spec)),
            actor: actor.to_string(),
            ..log_command_for_pool(id, *etag)
        },
        Command::DeletePool { pool, etag, actor } => {
            v1::LogCommand { actor: actor.to_string(), ..log_command_for_pool(pool, *etag) }
        }
        Command::OpenSession(open) => open_session_to_proto(open, &SessionDetails::new()),
        Command::OpenSessionWithDetails(open, details) => open_session_to_proto(open, details),
        Command::EndSession { session } => v1::LogCommand { session: session.0, ..none() },
        Command::AcquireWorker(acquire) => acquire_to_proto(acquire, 1),
        Command::AcquireWorkers { acquire, count } => acquire_to_proto(acquire, *count),
        Command::CancelAcquire { request, not_after } => {
            let acquire = v1::LogRequest {
                request_id: format_request_id(request),
                not_after_ms: not_after.0,
                ..Default::default()
            };
            v1::LogCommand { acquire_request: Some(acquire), ..none() }
        }
        Command::RenewLeases { renewals } => {
            v1::LogCommand { parts: renewals.iter().map(renewal_to_proto).collect(), ..none() }
        }
        Command::BeginReturn { worker, job, epoch, secret, outcome, exit_code }
        | Command::ReturnAfterExit { worker, job, epoch, secret, outcome, exit_code } => v1::LogCommand {
            job_id: job.to_string(),
            epoch: epoch.0,
            secret_sha256: secret.0.to_vec(),
            outcome: job_outcome_to_proto(*outcome).into(),
            exit_code: exit_code.map_or(0, u32::from),
            ..log_command_for_worker(worker)
        },
        Command::ReturnJob(request) => v1::LogCommand {
            epoch: request.epoch.0,
            outcome: job_outcome_to_proto(request.outcome).into(),
            exit_code: request.exit_code.map_or(0, u32::from),
            now: request.work_stopped,
            actor: request.actor.to_string(),
            ..log_command_for_worker(&request.worker)
        },
        Command::EndLease { worker, epoch } | Command::ReportEnteredJob { worker, epoch, .. } => {
            v1::LogCommand { epoch: epoch.0, ..log_command_for_worker(worker) }
        }
        Command::ClaimGrants { leases } => {
            let part = |(worker, epoch): &(_, Token)| v1::LogPart {
                worker: name::worker_name(worker),
                epoch: epoch.0,
                ..Default::default()
            };
            v1::LogCommand { parts: leases.iter().map(part).collect(), ..none() }
        }
        Command::ReportProgress { runs } => {
            v1::LogCommand { parts: runs.iter().map(run_progress_to_proto).collect(), ..none() }
        }
        Command::CompleteCleaning { worker, run, session, receipt } => v1::LogCommand {
            run: run.0,
            session: session.0,
            receipt: Some(plan::receipt_to_proto(&receipt.decode())),
            receipt_digest: receipt.digest().0.to_vec(),
            ..log_command_for_worker(worker)
        },
        Command::EndRun { worker, run } => v1::LogCommand { run: run.0, ..log_command_for_worker(worker) },
        Command::Admit { worker, token }
        | Command::BeginIdleCheck { worker, token }
        | Command::RecheckWorker { worker, token }
        | Command::CheckWorker { worker, token }
        | Command::RetryWorker { worker, token }
        | Command::GiveUpWorker { worker, token }
        | Command::RemoveWorker { worker, token } => {
            v1::LogCommand { token: token.0, ..log_command_for_worker(worker) }
        }
        Command::AcknowledgeRetired { worker, session } => {
            v1::LogCommand { session: session.0, ..log_command_for_worker(worker) }
        }
        Command::Operate { worker, operation, actor, reason, etag } => v1::LogCommand {
            actor: actor.to_string(),
            reason: reason.to_string(),
            etag: etag.map(|etag| etag.to_string()).unwrap_or_default(),
            worker: name::worker_name(worker),
            ..operation_to_proto(operation)
        },
        Command::UnfenceJobKey { pool, key, actor, reason } => v1::LogCommand {
            job_key: key.to_string(),
            actor: actor.to_string(),
            reason: reason.to_string(),
            ..log_command_for_pool(pool, None)
        },
        Command::ResumeProbe { pool, probe, actor, reason } => v1::LogCommand {
            probe: probe.to_string(),
            actor: actor.to_string(),
            reason: reason.to_string(),
            ..log_command_for_pool(pool, None)
        },
        Command::DropWaiter { waiter } | Command::ExpireWaiter { waiter } => {
            v1::LogCommand { waiter: waiter.0, ..none() }
        }
        Command::GrantOwed { pool } | Command::EmptyPool { pool } | Command::AskToMakeWay { pool } => {
            log_command_for_pool(pool, None)
        }
        Command::ManageHosts { pool, action, actor } => {
            v1::LogCommand { pool: name::pool_name(pool), actor: actor.to_string(), ..host_action_to_proto(action) }
        }
        Command::AdvanceHost { pool, host } => {
            v1::LogCommand { host: host.to_string(), ..log_command_for_pool(pool, None) }
        }
        Command::Trim { table } => v1::LogCommand { verb: upper_snake_case(&format!("{table:?}")), ..none() },
        Command::ReportDigest { mark, replica, digest } => {
            v1::LogCommand { mark: mark.0, replica: replica.0, digest: digest.to_string(), ..none() }
        }
        Command::Tick => none(),
        Command::RaiseFeatureLevel { level } => v1::LogCommand { level: *level, ..none() },
        Command::CreateAccount(new) => v1::LogCommand { account: Some(new_account_to_proto(new)), ..none() },
        Command::CreateTeamAccount { account, team } => v1::LogCommand {
            account: Some(v1::Account { team: team.to_string(), ..new_account_to_proto(account) }),
            ..none()
        },
        Command::RemoveAccount { account } => {
            let account = v1::Account { name: account.to_string(), ..Default::default() };
            v1::LogCommand { account: Some(account), ..none() }
        }
        Command::RevokeAccount { account, actor, .. } => {
            let account = v1::Account { name: account.to_string(), ..Default::default() };
            v1::LogCommand { account: Some(account), actor: actor.to_string(), ..none() }
        }
        Command::RestoreObligations { worker, session, .. } => {
            v1::LogCommand { session: session.0, ..log_command_for_worker(worker) }
        }
        Command::StopJob { job, actor, reason } => {
            let job = match job {
                LiveJob::Waiting(waiter) => v1::LogCommand { waiter: waiter.0, ..none() },
                LiveJob::Running(worker, epoch) => v1::LogCommand { epoch: epoch.0, ..log_command_for_worker(worker) },
            };
            v1::LogCommand { actor: actor.to_string(), reason: reason.to_string(), ..job }
        }
        Command::DescribeJob { worker, epoch, secret, job, .. } => v1::LogCommand {
            job_id: job.as_ref().map(ToString::to_string).unwrap_or_default(),
            epoch: epoch.0,
            secret_sha256: secret.0.to_vec(),
            ..log_command_for_worker(worker)
        },
        Command::VisitJob { worker, job, visitor } => v1::LogCommand {
            job_id: job.to_string(),
            epoch: visitor.epoch.0,
            secret_sha256: visitor.secret.0.to_vec(),
            actor: visitor.actor.to_string(),
            verb: if visitor.enters { "ENTER" } else { "READ" }.to_owned(),
            account: Some(v1::Account { name: visitor.account.to_string(), ..Default::default() }),
            ..log_command_for_worker(worker)
        },
    }
}

fn log_command_for_pool(pool: &PoolId, etag: Option<u64>) -> v1::LogCommand {
    let etag = etag.map(|etag| etag.to_string()).unwrap_or_default();
    v1::LogCommand { pool: name::pool_name(pool), etag, ..Default::default() }
}

fn log_command_for_worker(worker: &WorkerId) -> v1::LogCommand {
    v1::LogCommand { worker: name::worker_name(worker), ..Default::default() }
}

fn acquire_to_proto(acquire: &AcquireWorker, count: u32) -> v1::LogCommand {
    let named = acquire.name.as_ref().map(|name| WorkerId { pool: acquire.pool.clone(), name: name.clone() });
    let request = v1::AcquireWorkerRequest {
        pool: name::pool_name(&acquire.pool),
        job_id: acquire.job.to_string(),
        job_labels: labels_to_proto(&acquire.job_labels),
        selector: acquire.selector.to_string(),
        secret_sha256: acquire.secret.0.to_vec(),
        ttl: acquire.ttl.map(duration),
        wait: Some(duration(acquire.wait)),
        priority: acquire.priority,
        request: None,
        count: if count > 1 { count } else { 0 },
        holder: acquire.holder.to_string(),
    };

    v1::LogCommand {
        pool: request.pool.clone(),
        worker: named.as_ref().map(name::worker_name).unwrap_or_default(),
        job_id: request.job_id.clone(),
        secret_sha256: request.secret_sha256.clone(),
        actor: acquire.holder.to_string(),
        acquire: Some(request),
        ..Default::default()
    }
}

fn open_session_to_proto(open: &OpenSession, details: &SessionDetails) -> v1::LogCommand {
    let texts = |texts: &[std::sync::Arc<str>]| texts.iter().map(ToString::to_string).collect();
    let worker = |presence: &remuda_registry::command::WorkerPresence| v1::SessionWorker {
        name: name::worker_name(&presence.worker),
        labels: labels_to_proto(&presence.labels),
        annotations: labels_to_proto(&presence.annotations),
        resource: details.get(&presence.worker).and_then(|it| it.resource.as_deref()).unwrap_or_default().to_owned(),
        configured_pool: details
            .get(&presence.worker)
            .and_then(|it| it.configured_pool.as_ref())
            .map(name::pool_name)
            .unwrap_or_default(),
        epoch: presence.epoch.map_or(0, |epoch| epoch.0),
        job: match presence.job {
            remuda_registry::command::JobPresence::Alive => v1::session_worker::Job::Alive,
            remuda_registry::command::JobPresence::Lost => v1::session_worker::Job::Lost,
        }
        .into(),
        ..Default::default()
    };

    let request = v1::OpenSessionRequest {
        agent_id: open.agent.to_string(),
        agent_key: Vec::new(),
        incarnation: open.incarnation,
        machine_id: open.machine.to_string(),
        boot_id: open.boot.to_string(),
        execution_endpoint: open.endpoint.to_string(),
        capabilities: texts(&open.capabilities),
        missing_capabilities: texts(&open.missing_capabilities),
        workers: open.workers.iter().map(worker).collect(),
        version: open.version.to_string(),
        lease_only: open.endpoint.is_empty(),
        serves_results: open.workers.is_empty(),
    };
    v1::LogCommand { secret_sha256: open.key.0.to_vec(), open: Some(request), ..Default::default() }
}

fn renewal_to_proto(renewal: &Renewal) -> v1::LogPart {
    v1::LogPart {
        worker: name::worker_name(&renewal.worker),
        epoch: renewal.epoch.0,
        secret_sha256: renewal.secret.0.to_vec(),
        ttl: renewal.ttl.map(duration),
        ..Default::default()
    }
}

fn run_progress_to_proto(progress: &RunProgress) -> v1::LogPart {
    v1::LogPart {
        worker: name::worker_name(&progress.worker),
        run: progress.run.0,
        session: progress.session.0,
        stage: upper_snake_case(&progress.stage.to_string()),
        ..Default::default()
    }
}

fn operation_to_proto(operation: &Operation) -> v1::LogCommand {
    let verb = |verb: &str, now| v1::LogCommand { verb: verb.to_owned(), now, ..Default::default() };
    match operation {
        Operation::Cordon => verb("CORDON", false),
        Operation::Uncordon => verb("UNCORDON", false),
        Operation::Drain { within, then } => v1::LogCommand {
            within: Some(duration(*within)),
            then: upper_snake_case(&then.to_string()),
            ..verb("DRAIN", false)
        },
        Operation::Maintain { now } => verb("MAINTAIN", *now),
        Operation::Resume => verb("RESUME", false),
        Operation::Retire { now } => verb("RETIRE", *now),
        Operation::Depart { session, now } => v1::LogCommand { session: session.0, ..verb("DEPART", *now) },
        Operation::ConfirmStopped { .. } => verb("CONFIRM_STOPPED", false),
        Operation::Release => verb("RELEASE", false),
        Operation::Hold { now } => verb("HOLD", *now),
        Operation::OfLease { epoch, operation } => v1::LogCommand { epoch: epoch.0, ..operation_to_proto(operation) },
        Operation::WithSource { operation, .. } => operation_to_proto(operation),
    }
}

/// Converts the result of a command to its protobuf form.
pub(crate) fn command_result_to_proto(result: &Result<Outcome, Refusal>) -> v1::LogResult {
    match result {
        Ok(outcome) => success_to_proto(outcome),
        Err(refusal) => refusal_to_proto(refusal),
    }
}

fn refusal_to_proto(refusal: &Refusal) -> v1::LogResult {
    let refused = reasons::of_refusal(refusal.code()).name.to_owned();
    let superseded_by = current_value_in_refusal(refusal).unwrap_or(0);
    v1::LogResult { refused, detail: refusal.to_string(), superseded_by, ..Default::default() }
}

/// Extracts the current value from the refusal of a command that presented an outdated one, such as a fencing token,
/// session ID or etag. For a lease that has ended, this is the ID of the record of the cleaning that followed. Returns
/// `None` if the refusal has no such value.
fn current_value_in_refusal(refusal: &Refusal) -> Option<u64> {
    match refusal {
        Refusal::StaleLease { current, .. } | Refusal::StaleRun { current, .. } => Some(current.0),
        Refusal::StaleToken { current, .. } => Some(current.0),
        Refusal::LeaseEnded { end, .. } => end.as_ref().map(|end| end.return_id.0),
        Refusal::SessionEnded { current, .. } => current.map(|current| current.0),
        Refusal::StaleIncarnation { last, .. } => Some(*last),
        Refusal::EtagMismatch { current, .. } => Some(*current),
        _ => None,
    }
}

fn empty_log_result(kind: &str) -> v1::LogResult {
    v1::LogResult { kind: kind.to_owned(), ..Default::default() }
}

fn log_result_for_worker(kind: &str, worker: &WorkerId, token: Token) -> v1::LogResult {
    v1::LogResult { worker: name::worker_name(worker), token: token.0, ..empty_log_result(kind) }
}

fn state_name(state: StateKind) -> String {
    upper_snake_case(&state.to_string())
}

fn success_to_proto(outcome: &Outcome) -> v1::LogResult {
    let none = Token(0);
    match outcome {
        Outcome::Bootstrapped => empty_log_result("BOOTSTRAPPED"),
        Outcome::PoolSaved { generation, .. } => {
            v1::LogResult { generation: *generation, ..empty_log_result("POOL_SAVED") }
        }
        Outcome::PoolDeleted { .. } => empty_log_result("POOL_DELETED"),
        Outcome::SessionOpened(opened) => v1::LogResult {
            token: opened.session.0,
            parts: opened.workers.iter().map(registration_to_proto).collect(),
            ..empty_log_result("SESSION_OPENED")
        },
        Outcome::SessionEnded { session } => v1::LogResult { token: session.0, ..empty_log_result("SESSION_ENDED") },
        Outcome::Granted(grant) => grant_to_proto(grant),
        Outcome::Queued { waiter, expires_at } => {
            v1::LogResult { token: waiter.0, deadline_ms: expires_at.0, ..empty_log_result("QUEUED") }
        }
        Outcome::AcquireCancelled { was } => cancellation_to_proto(was),
        Outcome::Renewed { results } => {
            let part = |result: &Result<remuda_registry::outcome::GrantedRenewal, Refusal>| match result {
                Ok(lease) => v1::LogResult {
                    deadline_ms: lease.deadline.0,
                    ..log_result_for_worker("RENEWED", &lease.worker, lease.epoch)
                },
                Err(refusal) => refusal_to_proto(refusal),
            };
            v1::LogResult { parts: results.iter().map(part).collect(), ..empty_log_result("RENEWED") }
        }
        Outcome::ReturnBegun { worker, return_id } => log_result_for_worker("RETURN_BEGUN", worker, *return_id),
        Outcome::LeaseEnded { worker, epoch, cause } => v1::LogResult {
            cause: upper_snake_case(&cause.to_string()),
            ..log_result_for_worker("LEASE_ENDED", worker, *epoch)
        },
        Outcome::ProgressNoted { results } => {
            let part = |result: &Result<remuda_registry::outcome::RunStatus, Refusal>| match result {
                Ok(run) => v1::LogResult {
                    deadline_ms: run.deadline.0,
                    ..log_result_for_worker("NOTED", &run.worker, run.run)
                },
                Err(refusal) => refusal_to_proto(refusal),
            };
            v1::LogResult { parts: results.iter().map(part).collect(), ..empty_log_result("PROGRESS_NOTED") }
        }
        Outcome::CleaningCompleted { worker, run, verdict, to } => v1::LogResult {
            verdict: format_verdict(verdict),
            state: state_name(*to),
            ..log_result_for_worker("CLEANING_COMPLETED", worker, *run)
        },
        Outcome::Moved { worker, to } => {
            v1::LogResult { state: state_name(*to), ..log_result_for_worker("MOVED", worker, none) }
        }
        Outcome::Operated { worker, generation, state } | Outcome::Revoked { worker, generation, state, .. } => {
            v1::LogResult {
                generation: *generation,
                state: state_name(*state),
                ..log_result_for_worker("OPERATED", worker, none)
            }
        }
        Outcome::JobKeyUnfenced { .. } => empty_log_result("JOB_KEY_UNFENCED"),
        Outcome::ProbeResumed { .. } => empty_log_result("PROBE_RESUMED"),
        Outcome::WorkerRemoved { worker } => log_result_for_worker("WORKER_REMOVED", worker, none),
        Outcome::RetiredAcknowledged { worker } => log_result_for_worker("RETIRED_ACKNOWLEDGED", worker, none),
        Outcome::WaiterEnded { waiter } => v1::LogResult { token: waiter.0, ..empty_log_result("WAITER_ENDED") },
        Outcome::AskedToMakeWay { waiters } => {
            v1::LogResult { count: *waiters, ..empty_log_result("ASKED_TO_MAKE_WAY") }
        }
        Outcome::GrantsMade { granted, more } => {
            v1::LogResult { count: *granted, more: *more, ..empty_log_result("GRANTS_MADE") }
        }
        Outcome::Trimmed { rows } => v1::LogResult { count: *rows, ..empty_log_result("TRIMMED") },
        Outcome::DigestNoted => empty_log_result("DIGEST_NOTED"),
        Outcome::GrantsClaimed => empty_log_result("GRANTS_CLAIMED"),
        Outcome::Ticked => empty_log_result("TICKED"),
        Outcome::FeatureLevelRaised { level } => {
            v1::LogResult { count: *level, ..empty_log_result("FEATURE_LEVEL_RAISED") }
        }
        Outcome::GrantedAll(grants) => {
            v1::LogResult { parts: grants.iter().map(grant_to_proto).collect(), ..empty_log_result("GRANTED_ALL") }
        }
        Outcome::AccountMade { .. } => empty_log_result("ACCOUNT_MADE"),
        Outcome::HostsChanged { etag, .. } => v1::LogResult { token: *etag, ..empty_log_result("HOSTS_CHANGED") },
        Outcome::ObligationsRestored { .. } => empty_log_result("OBLIGATIONS_RESTORED"),
        Outcome::AccountRemoved { .. } => empty_log_result("ACCOUNT_REMOVED"),
        Outcome::JobVisited { worker, epoch } => log_result_for_worker("JOB_VISITED", worker, *epoch),
        Outcome::JobDescribed { worker, epoch } => log_result_for_worker("JOB_DESCRIBED", worker, *epoch),
    }
}

fn grant_to_proto(grant: &Grant) -> v1::LogResult {
    v1::LogResult {
        deadline_ms: grant.deadline.0,
        unclaimed: grant.unclaimed,
        ..log_result_for_worker("GRANTED", &grant.worker, grant.epoch)
    }
}

fn cancellation_to_proto(prior_state: &PriorState) -> v1::LogResult {
    let kind = "ACQUIRE_CANCELLED";
    let result = match prior_state {
        PriorState::Unseen | PriorState::Waiting | PriorState::Over => empty_log_result(kind),
        PriorState::Unclaimed { worker } => log_result_for_worker(kind, worker, Token(0)),
        PriorState::Held { worker, epoch } => log_result_for_worker(kind, worker, *epoch),
    };
    v1::LogResult { cause: prior_state_code(prior_state).to_owned(), ..result }
}

fn registration_to_proto(registration: &Registration) -> v1::LogResult {
    let worker = name::worker_name(&registration.worker);
    match &registration.result {
        Ok(state) => v1::LogResult { worker, state: state_name(*state), ..empty_log_result("REGISTERED") },
        Err(refusal) => v1::LogResult { worker, ..refusal_to_proto(refusal) },
    }
}
