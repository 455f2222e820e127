//! Implements the gRPC `AgentService`: sessions, heartbeats, assignments and cleaning reports.
//!
//! An agent reports a cleaning run either in a unary call or on a stream. Both paths share the code that proposes the
//! report and builds the response. Only the response header differs.

mod reports;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{self, BoxStream, StreamExt as _};
use remuda_registry::command::{OpenSession, WorkerPresence};
use remuda_registry::limits::{IDLE_HEALTH_LEVEL, REVOCATIONS_LEVEL};
use remuda_registry::outcome::SessionOpened;
use remuda_registry::worker::{Obligation, Verdict, WorkerState};
use remuda_registry::{
    AccountId, AgentId, Command, Outcome, Request as Proposal, Revision, SessionId, Token, WorkerId,
};
use remuda_wire::convert::agent::{
    Heartbeat, cleaning_report_from_proto, heartbeat_from_proto, open_session_from_proto, parse_agent_id,
    registration_to_proto, session_details_from_proto, stored_obligations_from_proto,
};
use remuda_wire::convert::event::format_verdict;
use remuda_wire::convert::{Violations, duration};
use remuda_wire::{name, reasons, release, v1};
use tonic::{Response, Status, Streaming};

use super::call::calls;
use super::middleware::Deadline;
use crate::access;
use crate::failpoint;
use crate::failure::Failure;
use crate::replica::Replica;
use crate::util::method::method;
use crate::watch::assignments::{AssignmentStream, check_session};
use reports::ReportStreamHandler;

/// The timeout for committing the worker cleaning progress that an agent's heartbeat reports. If it expires, the next
/// heartbeat reports the progress again.
const PROGRESS_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The major and minor version of the oldest agent that replicas serve. Custom agents are exempt.
const OLDEST_AGENT_RELEASE: (u32, u32) = (0, 6);
/// A capability that Remuda's agent has reported as present or missing since the first release.
const BUILT_IN_AGENT_CAPABILITY: &str = "subreaper";

/// The gRPC service that agents call.
pub(crate) struct AgentService {
    replica: Arc<Replica>,
}

impl AgentService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    async fn open_agent_session(
        &self,
        request: v1::OpenSessionRequest,
        deadline: Instant,
    ) -> Result<v1::OpenSessionResponse, Failure> {
        let (mut open, mut details) = match (open_session_from_proto(&request), session_details_from_proto(&request)) {
            (Err(mut violations), Err(mut more)) => {
                more.0.retain(|violation| !violations.0.contains(violation));
                violations.0.append(&mut more.0);
                return Err(violations.into());
            }
            (open, details) => (open?, details?),
        };
        if !request.lease_only {
            check_agent_release(&request.version, [&open.capabilities, &open.missing_capabilities])?;
        }
        let others = self.remove_unauthorized_workers(&mut open);
        self.keep_labels_of_leaving_workers(&request, &mut open);
        let lost_obligations = self.replica.node.read(|state| {
            let is_supported = state.feature_level() >= REVOCATIONS_LEVEL;
            stored_obligations_from_proto(&request, |session| {
                is_supported && state.is_epoch_from_before_restore(Token(session))
            })
        })?;

        let authorized: BTreeSet<_> = open.workers.iter().map(|presence| &presence.worker).collect();
        details.retain(|id, _| authorized.contains(id));

        // Allow a session without new workers even if disk space is low. It does not grow the state, and returns cannot
        // proceed without it.
        let known = self.replica.node.read(|state| open.workers.iter().all(|row| state.worker(&row.worker).is_some()));
        if !known {
            self.replica.check_disk()?;
        }

        let account = AccountId::of_agent(&open.agent);
        let command = if details.is_empty() {
            Command::OpenSession(Box::new(open))
        } else {
            Command::OpenSessionWithDetails(Box::new(open), details)
        };
        let done = self.replica.propose(Proposal::unmarked(command), deadline).await;
        let done =
            done.map_err(|failure| self.replica.node.read(|state| access::mark_if_removed(failure, state, &account)))?;
        let Outcome::SessionOpened(opened) = &done.outcome else { return Err(Failure::unexpected(&done.outcome)) };

        // For a retry, report the earlier revision at which the session was opened, since the agent waits for that
        // revision. It must not receive an assignment from before its workers have their obligations back.
        let restored = self.restore_obligations(opened, lost_obligations, deadline).await?;
        let header = Some(self.replica.header(restored.unwrap_or(opened.revision), false));
        Ok(v1::OpenSessionResponse {
            header,
            session: opened.session.0,
            heartbeat_interval: Some(duration(self.replica.liveness.interval())),
            workers: opened.workers.iter().map(registration_to_proto).chain(others).collect(),
            departures: true,
            resources: true,
        })
    }

    /// Gives the workers that have left an agent's settings the labels and annotations that they already have.
    fn keep_labels_of_leaving_workers(&self, request: &v1::OpenSessionRequest, open: &mut OpenSession) {
        let leaving = request.workers.iter().filter(|worker| worker.leaving);
        let leaving: BTreeSet<_> = leaving.filter_map(|worker| name::worker(&worker.name).ok()).collect();
        for presence in open.workers.iter_mut().filter(|presence| leaving.contains(&presence.worker)) {
            self.replica.node.read(|state| {
                if let Some(worker) = state.worker(&presence.worker) {
                    presence.labels = (**state.labels(worker)).clone();
                    presence.annotations = (*worker.annotations).clone();
                }
            });
        }
    }

    /// Proposes the obligations that a restore has lost, for the workers that the new session has registered. Returns
    /// the revision at which all are in force, or `None` if there are none.
    async fn restore_obligations(
        &self,
        opened: &SessionOpened,
        mut lost: Vec<(WorkerId, Vec<Obligation>)>,
        deadline: Instant,
    ) -> Result<Option<Revision>, Failure> {
        lost.retain(|(id, _)| opened.workers.iter().any(|worker| worker.worker == *id && worker.result.is_ok()));
        if lost.is_empty() {
            return Ok(None);
        }

        let session = opened.session;
        let commands = lost.into_iter().map(|(worker, obligations)| {
            Proposal::unmarked(Command::RestoreObligations { worker, session, obligations })
        });
        let mut revision = None;
        for result in self.replica.propose_all(commands.collect(), deadline).await {
            revision = revision.max(Some(result?.revision));
        }
        Ok(revision)
    }

    /// Removes from an agent's request to open a session (`open`) the workers in pools that the agent's account may not
    /// access, and returns a refusal for each. This keeps one misconfigured worker from blocking the rest.
    fn remove_unauthorized_workers(&self, open: &mut OpenSession) -> Vec<v1::SessionWorkerResult> {
        let caller = access::caller();
        let workers = std::mem::take(&mut open.workers).into_iter();
        let (own, others): (Vec<_>, Vec<_>) = self
            .replica
            .node
            .read(|state| workers.partition(|row: &WorkerPresence| caller.covers(state, &row.worker.pool)));
        open.workers = own;
        let refused = |row: WorkerPresence| v1::SessionWorkerResult {
            name: name::worker_name(&row.worker),
            refused: reasons::ROLE_MISSING.name.to_owned(),
            detail: format!("this agent's account has no access to pool {}", row.worker.pool),
        };
        others.into_iter().map(refused).collect()
    }

    async fn open_assignment_stream(
        &self,
        request: v1::WatchAssignmentsRequest,
        deadline: Instant,
    ) -> Result<AssignmentStream, Failure> {
        let mut violations = Violations::default();
        let agent = violations.take("agent_id", parse_agent_id(&request.agent_id));
        violations.require(request.session > 0, "session", "must be set");
        let agent = violations.finish(agent)?;
        self.replica.check_contact()?;
        self.replica.wait_for_minimum_level(deadline).await?;
        let known = Revision(request.min_revision);
        self.replica.node.wait_applied(known, deadline).await?;
        let session = SessionId(request.session);
        self.check_session(&agent, session, deadline).await?;
        let stream = AssignmentStream::open(self.replica.clone(), agent, session, known)?;
        Ok(stream.with_adaptive_progress(request.adaptive_progress))
    }

    /// Checks that `session` is the agent's current session, and that the agent is not too old. If the session seems
    /// not to be current, this replica may be behind, so it catches up and checks again.
    async fn check_session(&self, agent: &AgentId, session: SessionId, deadline: Instant) -> Result<(), Failure> {
        let node = &self.replica.node;
        access::check_agent(node, agent)?;
        if let Err(refusal) = node.read(|state| check_session(state, agent, session)) {
            node.read_index(deadline).await?;
            node.read(|state| check_session(state, agent, session)).map_err(|_| refusal)?;
        }

        // An old agent may have opened its session before the replicas were upgraded.
        node.read(|state| match state.agent(agent) {
            Some(agent) if !agent.is_custom() => {
                check_agent_release(&agent.version, [&agent.capabilities, &agent.missing_capabilities])
            }
            _ => Ok(()),
        })
    }

    async fn record_heartbeat(
        &self,
        request: v1::HeartbeatRequest,
        deadline: Instant,
    ) -> Result<v1::HeartbeatResponse, Failure> {
        let began = Instant::now();
        let heartbeat = heartbeat_from_proto(&request)?;
        self.check_session(&heartbeat.agent, heartbeat.session, deadline).await?;
        let (progress, retired) = self.proposals_from_heartbeat(&heartbeat);
        let repeated: Vec<_> = progress.into_iter().chain(self.recheck_proposals(&heartbeat)).collect();
        if !repeated.is_empty() {
            // The agent does not wait for these commands. It repeats the information until its assignment stream
            // reflects it.
            tokio::spawn(self.replica.node.propose(repeated, Instant::now() + PROGRESS_COMMIT_TIMEOUT));
        }

        // The results come first, because a managed host may be deleted as soon as its retirements are acknowledged.
        let Heartbeat { agent, session, unread_results, .. } = heartbeat;
        let results = self.replica.node.read(|state| state.unread_results_command(&agent, &unread_results));
        let reports = results.map(Proposal::unmarked).into_iter().chain(retired).collect();

        let recorded = self.replica.liveness.heartbeat(&self.replica.node, agent, session, deadline);
        let (reply, ()) = tokio::try_join!(recorded, self.commit_reports(reports, deadline))?;
        let mut header = self.replica.header(Revision(reply.revision), false);
        header.term = reply.term;
        header.log_time_ms = reply.log_time_ms;
        Ok(v1::HeartbeatResponse {
            header: Some(header),
            heartbeat_interval: Some(duration(reply.interval)),
            leader_wall_ms: reply.wall_ms,
            // The conversion cannot overflow, because a heartbeat completes before its deadline.
            held: began.elapsed().try_into().ok(),
        })
    }

    /// Proposes `reports`, which are commands derived from an agent's heartbeat, and waits for them to commit. They
    /// record which detached (background) jobs have unread results, and which workers the agent knows to be retired.
    /// The wait is needed because a departing agent sends this only once, so a leader failure could lose it
    /// permanently.
    async fn commit_reports(&self, reports: Vec<Proposal>, deadline: Instant) -> Result<(), Failure> {
        if reports.is_empty() {
            return Ok(());
        }
        for answer in self.replica.node.propose(reports, deadline).await {
            // A refusal by the registry also settles the matter, so only replication errors are returned.
            answer?;
        }
        Ok(())
    }

    /// Builds commands for the information in an agent's heartbeat that the replicated state does not have yet. The
    /// first result records progress in cleaning workers. The second has one command for each worker whose retirement
    /// the agent has newly acknowledged.
    fn proposals_from_heartbeat(&self, heartbeat: &Heartbeat) -> (Option<Proposal>, Vec<Proposal>) {
        let (runs, retired) = self.replica.node.read(|state| {
            let runs = heartbeat.progress.iter().filter(|run| {
                let open = state.worker(&run.worker).and_then(|worker| worker.cleaning());
                open.is_some_and(|open| open.run == run.run && open.stage < run.stage)
            });
            let retired = heartbeat.retired.iter().filter(|id| {
                let own = state.worker(id).filter(|worker| worker.agent == heartbeat.agent);
                // If the worker is not retired yet, this replica is behind the one that informed the agent.
                own.is_some_and(|worker| !matches!(worker.state, WorkerState::Retired { acknowledged: true, .. }))
            });
            (runs.cloned().collect::<Vec<_>>(), retired.cloned().collect::<Vec<_>>())
        });
        let session = heartbeat.session;
        let retired = retired.into_iter().map(|worker| Command::AcknowledgeRetired { worker, session });
        let runs = Some(runs).filter(|runs| !runs.is_empty()).map(|runs| Command::ReportProgress { runs });
        (runs.map(Proposal::unmarked), retired.map(Proposal::unmarked).collect())
    }

    /// Builds the commands that clean and health-check Available workers again at their agent's request. An agent asks
    /// for this in its heartbeat if the root for jobs has changed since a worker was last cleaned.
    /// An idle worker that the agent has found unhealthy is only checked.
    fn recheck_proposals(&self, heartbeat: &Heartbeat) -> Vec<Proposal> {
        if (heartbeat.recheck.is_empty() && heartbeat.unhealthy.is_empty()) || !self.replica.node.has_minimum_level() {
            return Vec::new();
        }
        self.replica.node.read(|state| {
            let available_token = |id| {
                let own = state.worker(id).filter(|worker| worker.agent == heartbeat.agent)?;
                matches!(own.state, WorkerState::Available { .. }).then_some(own.token)
            };
            let outdated = heartbeat.recheck.iter().filter_map(|id| Some((id.clone(), available_token(id)?)));
            let rechecks = outdated.map(|(worker, token)| Command::RecheckWorker { worker, token });

            // Replicas of an earlier release could not decode the command.
            let unhealthy = heartbeat.unhealthy.iter().filter(|_| state.feature_level() >= IDLE_HEALTH_LEVEL);
            let unhealthy = unhealthy.filter(|(id, token)| available_token(id) == Some(*token)).cloned();
            let checks = unhealthy.map(|(worker, token)| Command::CheckWorker { worker, token });
            rechecks.chain(checks).map(Proposal::unmarked).collect()
        })
    }

    async fn report(
        &self,
        request: v1::ReportCleaningRequest,
        deadline: Instant,
    ) -> Result<v1::ReportCleaningResponse, Failure> {
        let report = CleaningReport::parse(&request)?;
        self.check_session(&report.agent, report.session, deadline).await?;
        let done = self.replica.propose(report.proposal(), deadline).await?;
        let header = Some(self.replica.header(done.revision, false));
        Ok(v1::ReportCleaningResponse { header, ..report_response(&done.outcome)? })
    }
}

/// Fails with `AGENT_TOO_OLD` if Remuda's own agent has a `version` that lacks the safety fixes of 0.6.0. The version
/// of a custom agent means nothing to us. `capabilities` are those that the agent has, and those that it lacks.
fn check_agent_release(version: &str, capabilities: [&[Arc<str>]; 2]) -> Result<(), Failure> {
    let is_built_in = capabilities.into_iter().flatten().any(|name| &**name == BUILT_IN_AGENT_CAPABILITY);
    if is_built_in && release::parse(version).is_some_and(|release| release < OLDEST_AGENT_RELEASE) {
        let (major, minor) = OLDEST_AGENT_RELEASE;
        let why = format!(
            "this agent runs release {version}, but replicas of release {} need {major}.{minor}.0 or later: upgrade \
             the agent",
            release::CURRENT
        );
        return Err(Failure::new(reasons::AGENT_TOO_OLD, why));
    }
    Ok(())
}

/// An agent's report on the result of cleaning a worker, after validation.
struct CleaningReport {
    /// The reporting agent. The registry checks only the session, so the service must check that the session belongs to
    /// this agent.
    agent: AgentId,
    session: SessionId,
    command: Command,
}

impl CleaningReport {
    fn parse(request: &v1::ReportCleaningRequest) -> Result<Self, Failure> {
        let command = cleaning_report_from_proto(request)?;
        let agent = parse_agent_id(&request.agent_id).map_err(|why| Failure::new(reasons::INVALID_FIELD, why))?;
        Ok(Self { agent, session: SessionId(request.session), command })
    }

    /// Converts an agent's cleaning report to a Raft proposal. Call this immediately before proposing, because it
    /// triggers the failpoint with which tests inject a fault at that moment.
    fn proposal(self) -> Proposal {
        failpoint::hit("report.before_propose");
        Proposal::unmarked(self.command)
    }
}

/// Builds the response to a cleaning report, without its header.
fn report_response(outcome: &Outcome) -> Result<v1::ReportCleaningResponse, Failure> {
    let Outcome::CleaningCompleted { verdict, .. } = outcome else { return Err(Failure::unexpected(outcome)) };
    let accepted = matches!(verdict, Verdict::Clean | Verdict::Stopped);
    let reason = if accepted { String::new() } else { format_verdict(verdict) };
    Ok(v1::ReportCleaningResponse { header: None, accepted, reason })
}

/// The stream that tells an agent what each of its workers should currently be doing.
type AssignmentResponses = BoxStream<'static, Result<v1::WatchAssignmentsResponse, Status>>;
/// The stream of cleaning reports that an agent sends.
type ReportRequests = Streaming<v1::StreamReportsRequest>;
type ReportResponses = BoxStream<'static, Result<v1::StreamReportsResponse, Status>>;

impl v1::agent_service_server::AgentService for AgentService {
    calls!(AgentService, |service, request, deadline| {
        open_session(OpenSessionRequest) -> OpenSessionResponse = service.open_agent_session(request, deadline);
        heartbeat(HeartbeatRequest) -> HeartbeatResponse = service.record_heartbeat(request, deadline);
        report_cleaning(ReportCleaningRequest) -> ReportCleaningResponse = service.report(request, deadline);
    });

    type WatchAssignmentsStream = AssignmentResponses;

    method!(AgentService, watch_assignments, v1::WatchAssignmentsRequest, AssignmentResponses, |service, request| {
        let deadline = Deadline::of(&request, Duration::ZERO).min(Instant::now() + super::CALL_TIMEOUT);
        let opened = service.open_assignment_stream(request.into_inner(), deadline).await;
        let open = opened.map_err(|failure| service.replica.status(failure))?;
        let watching = service.replica.metrics.open_watch("assignments");
        let replica = service.replica.clone();
        let stream = stream::unfold((open, replica, watching), |(mut open, replica, watching)| async move {
            let message = open.next().await?;
            let message = message.map_err(|failure| replica.status(failure));
            Some((message, (open, replica, watching)))
        });
        Ok(Response::new(stream.boxed()))
    });

    type StreamReportsStream = ReportResponses;

    method!(AgentService, stream_reports, ReportRequests, ReportResponses, |service, request| {
        let calls = ReportStreamHandler::new(service.replica.clone());
        Ok(Response::new(super::stream::serve(&service.replica, calls, request.into_inner())))
    });
}
