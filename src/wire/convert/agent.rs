//! Converts the messages that agents exchange with replicas: sessions, heartbeats, cleaning reports and assignments.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::obligation::{obligation_from_proto, obligation_to_proto};
use remuda_registry::agent::Agent;
use remuda_registry::command::{JobPresence, OpenSession, RunProgress, SessionDetails, WorkerDetails, WorkerPresence};
use remuda_registry::limits::OBLIGATIONS_PER_WORKER_MAX;
use remuda_registry::limits::{ID_BYTES_MAX, UNREAD_RESULTS_MAX};
use remuda_registry::outcome::Registration;
use remuda_registry::worker::Obligation;
use remuda_registry::worker::{RunStage, Worker, WorkerState};
use remuda_registry::{AgentId, Command, LogTime, Millis, SessionId, State, Token, WorkerId};

use super::plan::{FrozenPlan, cleaning_plan_to_proto, isolation_to_proto, receipt_from_proto};
use super::worker::{capabilities_from_proto, retired_reason_code, run_stage_code, worker_state_to_proto};
use super::{Violations, duration, limits, upper_snake_case};
use crate::execution_endpoint::ExecutionEndpoint;
use crate::name::limits::{AGENT_BYTES_MAX, AGENT_BYTES_MIN};
use crate::{name, reasons, v1};

/// The name of the capability to run jobs' commands. An agent with the setting `commands = false` lists it among the
/// capabilities that it lacks.
pub const COMMANDS_CAPABILITY: &str = remuda_registry::agent::COMMANDS_CAPABILITY;
/// The name of the capability that an agent with `commands = false` lists if it has `measure_host = true`. With
/// `measure_host = false`, it lists it as missing.
pub const MEASURE_HOST_CAPABILITY: &str = remuda_registry::agent::MEASURE_HOST_CAPABILITY;
/// The name of the capability that an agent lists as missing if finishing the upgrade would take its workers out of
/// service.
pub const ISOLATION_CAPABILITY: &str = remuda_registry::agent::ISOLATION_CAPABILITY;

/// Parses an agent ID.
///
/// # Errors
/// Fails if `text` does not match `[a-z0-9-]{8,64}`.
pub fn parse_agent_id(text: &str) -> Result<AgentId, String> {
    let valid_length = (AGENT_BYTES_MIN..=AGENT_BYTES_MAX).contains(&text.len());
    let valid_characters = text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    if valid_length && valid_characters {
        Ok(AgentId::from(text))
    } else {
        Err("must have the form [a-z0-9-]{8,64}".to_owned())
    }
}

/// Validates an `OpenSession` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn open_session_from_proto(request: &v1::OpenSessionRequest) -> Result<OpenSession, Violations> {
    let mut found = Violations::default();
    let agent = found.take("agent_id", parse_agent_id(&request.agent_id));
    found.require(request.agent_key.len() == 32, "agent_key", "must have 32 bytes");
    let key = found.secret("agent_key", &request.agent_key);
    found.require(request.incarnation > 0, "incarnation", "must be above zero");

    let [machine, boot] = [("machine_id", &request.machine_id), ("boot_id", &request.boot_id)].map(|(field, id)| {
        if request.lease_only {
            found.text(field, id, limits::TEXT_BYTES_MAX)
        } else {
            found.required_text(field, id, limits::TEXT_BYTES_MAX)
        }
    });
    let endpoint = execution_endpoint_from_proto(&mut found, request);
    let version = found.text("version", &request.version, limits::TEXT_BYTES_MAX);

    let capabilities = capabilities_from_proto(&mut found, "capabilities", &request.capabilities);
    let mut missing = request.missing_capabilities.clone();
    missing.extend(request.lease_only.then(|| COMMANDS_CAPABILITY.to_owned()));
    let missing_capabilities = capabilities_from_proto(&mut found, "missing_capabilities", &missing);

    let count = request.workers.len();
    found.require(count > 0 || request.serves_results, "workers", "must not be empty");
    found.require(count <= limits::SESSION_WORKERS_MAX, "workers", "must have at most 1000 entries");
    let mut workers: Vec<WorkerPresence> = Vec::new();
    for (at, worker) in request.workers.iter().take(limits::SESSION_WORKERS_MAX).enumerate() {
        let presence = session_worker_from_proto(&mut found, &format!("workers[{at}]"), worker);
        workers.extend(presence);
    }
    let mut names: Vec<&WorkerId> = workers.iter().map(|presence| &presence.worker).collect();
    names.sort();
    found.require(names.windows(2).all(|pair| pair[0] != pair[1]), "workers", "must name each worker once");
    let made = agent.map(|agent| OpenSession {
        agent,
        key,
        incarnation: request.incarnation,
        machine,
        boot,
        endpoint,
        capabilities,
        missing_capabilities,
        version,
        workers,
    });
    found.finish(made)
}

/// Validates and converts the details of an `OpenSession` request's workers, leaving out the workers that have none.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn session_details_from_proto(request: &v1::OpenSessionRequest) -> Result<SessionDetails, Violations> {
    let mut found = Violations::default();
    let mut details = SessionDetails::new();
    for (at, worker) in request.workers.iter().take(limits::SESSION_WORKERS_MAX).enumerate() {
        let resource = Some(&worker.resource).filter(|resource| !resource.is_empty());
        let resource = resource.map(|name| found.text(&format!("workers[{at}].resource"), name, ID_BYTES_MAX));
        let pool = Some(&worker.configured_pool).filter(|pool| !pool.is_empty());
        let pool = pool.and_then(|pool| found.take(format_args!("workers[{at}].configured_pool"), name::pool(pool)));

        if resource.is_some() || pool.is_some() {
            let id = found.take(format_args!("workers[{at}].name"), name::worker(&worker.name));
            details.extend(id.map(|id| (id, WorkerDetails { resource, configured_pool: pool })));
        }
    }
    found.finish(Some(details))
}

/// Validates and converts the obligations that an `OpenSession` request repeats, for those workers for which
/// `is_wanted` accepts the session in which the agent received them.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn stored_obligations_from_proto(
    request: &v1::OpenSessionRequest,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<Vec<(WorkerId, Vec<Obligation>)>, Violations> {
    let mut found = Violations::default();
    let mut workers = Vec::new();
    for (at, worker) in request.workers.iter().take(limits::SESSION_WORKERS_MAX).enumerate() {
        if worker.obligations.is_empty() || !is_wanted(worker.obligations_session) {
            continue;
        }

        let field = format!("workers[{at}].obligations");
        let stored = worker.obligations.iter().take(2 * OBLIGATIONS_PER_WORKER_MAX);
        let obligations = stored.filter_map(|stored| obligation_from_proto(&mut found, &field, stored)).collect();
        let id = found.take(format_args!("workers[{at}].name"), name::worker(&worker.name));
        workers.extend(id.map(|id| (id, obligations)));
    }
    found.finish(Some(workers))
}

fn execution_endpoint_from_proto(violations: &mut Violations, request: &v1::OpenSessionRequest) -> Arc<str> {
    let field = "execution_endpoint";
    let endpoint = violations.text(field, &request.execution_endpoint, limits::TEXT_BYTES_MAX);

    if request.lease_only {
        violations.require(endpoint.is_empty(), field, "must be empty if lease_only is set");
    } else {
        let form =
            "must have the form http://host:port or https://host:port#sha256:FINGERPRINT, unless lease_only is set";
        violations.require(ExecutionEndpoint::parse(&endpoint).is_some(), field, form);
    }
    endpoint
}

fn session_worker_from_proto(
    violations: &mut Violations,
    field: &str,
    worker: &v1::SessionWorker,
) -> Option<WorkerPresence> {
    let id = violations.take(format_args!("{field}.name"), name::worker(&worker.name));
    let labels = violations.labels(&format!("{field}.labels"), &worker.labels);
    let annotations = violations.annotations(&format!("{field}.annotations"), &worker.annotations);
    let job = match v1::session_worker::Job::try_from(worker.job) {
        Ok(v1::session_worker::Job::Unspecified | v1::session_worker::Job::Alive) => JobPresence::Alive,
        Ok(v1::session_worker::Job::Lost) => JobPresence::Lost,
        Err(_) => {
            violations.add(format!("{field}.job"), "must be ALIVE or LOST");
            JobPresence::Alive
        }
    };
    let epoch = Some(Token(worker.epoch)).filter(|epoch| epoch.0 > 0);
    id.map(|worker| WorkerPresence { worker, labels, annotations, epoch, job })
}

/// Converts the result of registering one worker in a session to its protobuf form.
pub fn registration_to_proto(registration: &Registration) -> v1::SessionWorkerResult {
    let refused = registration.result.as_ref().err();
    v1::SessionWorkerResult {
        name: name::worker_name(&registration.worker),
        refused: refused.map_or("", |refusal| reasons::of_refusal(refusal.code()).name).to_owned(),
        detail: refused.map(ToString::to_string).unwrap_or_default(),
    }
}

/// A validated heartbeat from an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The agent that sent the heartbeat.
    pub agent: AgentId,
    /// The agent's current session.
    pub session: SessionId,
    /// The cleaning runs that the agent has queued or started.
    pub progress: Vec<RunProgress>,
    /// The retired workers for which the agent confirms that it has seen the retirement.
    pub retired: Vec<WorkerId>,
    /// The workers that the agent wants cleaned and health-checked again, because the root file system for jobs has
    /// changed since their last cleaning.
    pub recheck: Vec<WorkerId>,
    /// The idle workers that have failed a check, each with its fencing token at that time.
    pub unhealthy: Vec<(WorkerId, Token)>,
    /// The detached (background) jobs whose results nobody has read, each identified by its lease's fencing token
    /// (epoch).
    pub unread_results: BTreeSet<Token>,
}

/// Validates a `Heartbeat` request.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn heartbeat_from_proto(request: &v1::HeartbeatRequest) -> Result<Heartbeat, Violations> {
    let mut found = Violations::default();
    let agent = found.take("agent_id", parse_agent_id(&request.agent_id));
    found.require(request.session > 0, "session", "must be set");
    let session = SessionId(request.session);
    let most = limits::SESSION_WORKERS_MAX;
    found.require(request.progress.len() <= most, "progress", "must have at most 1000 entries");
    let mut progress = Vec::new();
    for (at, run) in request.progress.iter().take(most).enumerate() {
        let field = format!("progress[{at}]");
        let worker = found.take(format_args!("{field}.worker"), name::worker(&run.worker));
        found.require(run.run > 0, format_args!("{field}.run"), "must be set");
        let stage = match run.phase() {
            v1::run_progress::Phase::Queued => Some(RunStage::Queued),
            v1::run_progress::Phase::Started => Some(RunStage::Started),
            v1::run_progress::Phase::Unspecified => {
                found.add(format!("{field}.phase"), "must be QUEUED or STARTED");
                None
            }
        };
        let made = worker.zip(stage);
        progress.extend(made.map(|(worker, stage)| RunProgress { worker, run: Token(run.run), session, stage }));
    }
    let [retired, recheck] = [("retired", &request.retired), ("recheck", &request.recheck)].map(|(field, names)| {
        found.require(names.len() <= most, field, "must have at most 1000 entries");
        let names = names.iter().take(most).enumerate();
        names.filter_map(|(at, worker)| found.take(format_args!("{field}[{at}]"), name::worker(worker))).collect()
    });

    found.require(request.unhealthy.len() <= most, "unhealthy", "must have at most 1000 entries");
    let parse =
        |(worker, token): (&String, &u64)| Some((found.take("unhealthy", name::worker(worker))?, Token(*token)));
    let unhealthy = request.unhealthy.iter().take(most).filter_map(parse).collect();

    let is_bounded = request.unread_results.len() <= UNREAD_RESULTS_MAX;
    found.require(is_bounded, "unread_results", format_args!("must have at most {UNREAD_RESULTS_MAX} entries"));
    let unread_results = request.unread_results.iter().take(UNREAD_RESULTS_MAX).copied().map(Token).collect();
    found.finish(agent.map(|agent| Heartbeat { agent, session, progress, retired, recheck, unhealthy, unread_results }))
}

/// Validates a `ReportCleaning` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn cleaning_report_from_proto(request: &v1::ReportCleaningRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    found.take("agent_id", parse_agent_id(&request.agent_id));
    found.require(request.session > 0, "session", "must be set");
    found.require(request.run > 0, "run", "must be set");
    let worker = found.take("worker", name::worker(&request.worker));
    found.require(request.receipt.is_some(), "receipt", "must be set");
    let receipt =
        receipt_from_proto(&mut found, "receipt", request.receipt.as_ref().unwrap_or(&Default::default())).into();
    let run = Token(request.run);
    let session = SessionId(request.session);
    found.finish(worker.map(|worker| Command::CompleteCleaning { worker, run, session, receipt }))
}

/// Builds the assignment that tells an agent what to do with worker `id`. For a worker that is being cleaned, it uses
/// the version of the pool's settings that was recorded for that cleaning. For a leased worker, it uses the current
/// settings.
pub fn worker_assignment_to_proto(state: &State, id: &WorkerId, now: LogTime) -> v1::Assignment {
    let Some(worker) = state.worker(id) else { return removed_worker_assignment(id) };
    let generation = match &worker.state {
        WorkerState::Cleaning(cleaning) => Some(cleaning.generation),
        WorkerState::Busy(_) => state.pool(&id.pool).map(|pool| pool.generation),
        WorkerState::Ready { .. }
        | WorkerState::Available { .. }
        | WorkerState::Maintenance(_)
        | WorkerState::Lost { .. }
        | WorkerState::Retired { .. } => None,
    };
    let settings = generation.and_then(|generation| Some((generation, state.settings(&id.pool, generation)?)));
    let frozen = settings.map(|(generation, spec)| FrozenPlan { spec, generation });
    let mut assignment = assignment_to_proto(state, worker, frozen, now);

    if let Some(plan) = assignment.run.as_mut().and_then(|run| run.plan.as_mut()) {
        plan.lease_start_wall_ms = worker.uncleaned_lease_start().unwrap_or_default();
        plan.wait_for_processes = settings.is_some_and(|(_, spec)| spec.waits_for_processes(state.feature_level()));
        plan.isolation = settings.map(|(_, spec)| isolation_to_proto(&spec.plan, state.feature_level()));
        plan.starts_after_processes = worker.awaited_processes().is_some_and(|awaited| awaited.until > now);

        if worker.only_checks() && worker.stop_only().is_none() {
            plan.steps.clear();
            plan.wait_for_processes = false;
        }
        if state.agent(&worker.agent).is_some_and(Agent::is_custom) {
            plan.steps.retain(|step| matches!(step.kind(), v1::step::Kind::Hook | v1::step::Kind::Reset));
        }
    }
    assignment
}

fn assignment_to_proto(state: &State, worker: &Worker, frozen: Option<FrozenPlan<'_>>, now: LogTime) -> v1::Assignment {
    let remembered = worker.list_obligations().into_iter().filter(Obligation::must_outlive_restore);
    let without_deadline = |mut record: Obligation| {
        record.deadline = None;
        obligation_to_proto(&record, now)
    };
    let mut made = v1::Assignment {
        worker: name::worker_name(&worker.id),
        state: worker_state_to_proto(worker.state.kind()).into(),
        token: worker.token.0,
        obligations: remembered.map(without_deadline).collect(),
        ..Default::default()
    };

    match &worker.state {
        WorkerState::Cleaning(cleaning) => {
            let last = worker.last_lease.as_ref().filter(|last| Some(last.epoch) == cleaning.epoch);
            let job = worker.uncleaned_job().or(last.map(|last| (last.epoch, &last.job)));
            made.run = Some(v1::RunAssignment {
                run: cleaning.run.0,
                attempt: cleaning.attempt,
                cause: upper_snake_case(&cleaning.cause.to_string()),
                begin_after: Some(duration(cleaning.not_before.since(now))),
                plan: frozen.map(|frozen| cleaning_plan_to_proto(frozen, cleaning)),
                epoch: job.map_or(0, |(epoch, _)| epoch.0),
                phase: run_stage_code(cleaning.stage),
                job_id: job.map(|(_, job)| job.to_string()).unwrap_or_default(),
                stop_only: cleaning.stop_only.is_some(),
            });
        }
        WorkerState::Busy(lease) => {
            let settings_with_cache = frozen.filter(|frozen| frozen.spec.placement.cache_bytes.is_some());
            made.lease = Some(v1::LeaseAssignment {
                epoch: lease.epoch.0,
                job_id: lease.job.to_string(),
                secret_sha256: lease.secret.0.to_vec(),
                stop_grace: Some(duration(frozen.map_or(Millis(0), |frozen| frozen.spec.cleaning.stop_grace))),
                folders: frozen.map(|frozen| frozen.spec.plan.folders.clone()).unwrap_or_default(),
                interrupted: lease.interrupted,
                isolation: frozen.map(|frozen| isolation_to_proto(&frozen.spec.plan, state.feature_level())),
                root: frozen.and_then(|frozen| super::root::root_settings_to_proto(&frozen.spec.plan)),
                cache: settings_with_cache
                    .and_then(|frozen| state.current_cache_name(&worker.id.pool, frozen.spec, &lease.job_labels))
                    .unwrap_or_default(),
            });
        }
        WorkerState::Retired { reason, .. } => made.retired_reason = retired_reason_code(*reason),
        WorkerState::Ready { .. }
        | WorkerState::Available { .. }
        | WorkerState::Maintenance(_)
        | WorkerState::Lost { .. } => {}
    }

    made
}

/// Builds the empty assignment for a worker that has been removed from the registry, which tells the agent to forget
/// it.
fn removed_worker_assignment(worker: &WorkerId) -> v1::Assignment {
    v1::Assignment { worker: name::worker_name(worker), ..Default::default() }
}
