//! Implements the gRPC `JobService`, which lists, describes and stops jobs, and manages visits. A visit gives an
//! account temporary access to a job.
//!
//! A job's team never changes, so ownership can be checked before a command is proposed. Requests for a job's commands
//! and output are forwarded to its agent by `job/output.rs`.
//!
//! # Invariants
//! * Visits require accounts. Otherwise anyone who can reach a replica, including a job, could enter every job.
//!   The only exception is the token in `access.owner_token_file`, which such a caller cannot create.

mod enter;
mod output;

use std::sync::Arc;
use std::time::Instant;

use remuda_registry::job::{EndedJob, JobEnd, LiveJob, Visitor};
use remuda_registry::row::{self, Table};
use remuda_registry::warm::TEAM_LABEL;
use remuda_registry::{Command, EndedJobFilter, JobId, Request, Revision, Token, WorkerId};
use remuda_wire::convert::job::{
    describe_job_from_proto, ended_job_to_proto, lease_id_from_proto, running_job_to_proto, stop_job_from_proto,
    visit_to_proto,
};
use remuda_wire::convert::sharing::why_granted;
use remuda_wire::convert::{Violations, duration, limits};
use remuda_wire::name::{self, Parent};
use remuda_wire::token::AccessToken;
use remuda_wire::{VISIT_PREFIX, reasons, selector, v1};

use super::call::calls;
use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::lists::pagination::query_hash;
use crate::raft::Rows;
use crate::raft::propose::Proposer;
use crate::replica::Replica;

/// The number of rows read from storage at a time.
const ROWS_PER_SCAN: usize = 500;
/// The number of rows read at a time by key, which costs more per row than a scan.
const ROWS_PER_LOOKUP: usize = 128;

/// The gRPC service that inspects and controls jobs.
pub(crate) struct JobService {
    replica: Arc<Replica>,
}

impl JobService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }
}

impl v1::job_service_server::JobService for JobService {
    calls!(JobService, |service, request, deadline| {
        get_job(GetJobRequest) -> GetJobResponse = get( &service.replica, request, deadline );
        list_ended_jobs(ListEndedJobsRequest) -> ListEndedJobsResponse = list(&service.replica, request, deadline);
        describe_job(DescribeJobRequest) -> DescribeJobResponse = describe(&service.replica, request, deadline);
        stop_job(StopJobRequest) -> StopJobResponse = stop( &service.replica, request, deadline );
        visit_job(VisitJobRequest) -> VisitJobResponse = visit( &service.replica, request, deadline );
        enter_job(EnterJobRequest) -> EnterJobResponse = enter::authorize(&service.replica, request, deadline);
        report_entered_job(ReportEnteredJobRequest) -> ReportEnteredJobResponse =
            enter::report(&service.replica, request, deadline);
        check_visit(CheckVisitRequest) -> CheckVisitResponse = check_visit(&service.replica, request, deadline);
        get_job_output(GetJobOutputRequest) -> GetJobOutputResponse =
            output::read_job_from_agent(&service.replica, request, deadline);
    });
}

async fn get(replica: &Replica, request: v1::GetJobRequest, deadline: Instant) -> Result<v1::GetJobResponse, Failure> {
    let mut found = Violations::default();
    let lease = lease_id_from_proto(&mut found, &request.worker, request.epoch);
    validate_read_options(&mut found, request.read.as_ref());
    let (worker, epoch) = found.finish(lease)?;
    let point = replica.prepare_read(About::Worker(&worker), request.read.as_ref(), deadline).await?;
    let (job, granted_in) = find_job(replica, &worker, epoch).await?;
    let events = replica.node.rows().await?.get(row::events_key(granted_in)).await.map_err(Failure::unreadable)?;
    let events = events.map(|row| row::decode_events(&row)).transpose().map_err(Failure::unreadable)?;
    let (waited, reason) = events.and_then(|events| why_granted(&events, epoch)).unzip();
    let (visits, shown) = replica.node.read(|state| {
        let own = state.visits(&worker).iter().filter(|visit| visit.visitor.epoch == epoch);
        (own.map(visit_to_proto).collect(), state.revision())
    });
    let header = Some(replica.read_header(point, shown)?);
    let waited = waited.map(duration);
    let reason = reason.unwrap_or_default();
    Ok(v1::GetJobResponse { header, job: Some(job), visits, waited, reason })
}

/// Returns a job and the revision at which its lease was granted. Running jobs are searched before ended ones, so that
/// a job that ends during the call is not missed.
pub(super) async fn find_job(
    replica: &Replica,
    worker: &WorkerId,
    epoch: Token,
) -> Result<(v1::Job, Revision), Failure> {
    find_job_with_agent(replica, worker, epoch).await.map(|(job, granted_in, _)| (job, granted_in))
}

/// Finds a job as [`find_job`] does, and also returns the agent that has its output.
pub(super) async fn find_job_with_agent(
    replica: &Replica,
    worker: &WorkerId,
    epoch: Token,
) -> Result<(v1::Job, Revision, remuda_registry::AgentId), Failure> {
    let node = &replica.node;
    let running = node.read(|state| {
        let job = running_job_to_proto(state, (worker, epoch), node.log_time(state))?;
        let worker = state.worker(worker)?;
        Some((job, worker.lease()?.granted.revision, worker.agent.clone()))
    });
    if let Some(running) = running {
        return Ok(running);
    }
    let ended = find_ended_job(&node.rows().await?, worker, epoch).await?;
    let (return_id, job) =
        ended.ok_or_else(|| job_not_found_error(format!("no job with epoch {epoch} was found on worker {worker}")))?;
    Ok((node.read(|state| ended_job_to_proto(state, return_id, &job)), job.granted_in, job.agent))
}

/// Finds the ended job whose lease on `worker` had the fencing token `epoch`. The result includes the ID of its return
/// record, which describes the worker's cleaning after the job. Those IDs are fencing tokens too, so this is the
/// worker's first record with an ID above `epoch`.
async fn find_ended_job(rows: &Rows, worker: &WorkerId, epoch: Token) -> Result<Option<(Token, EndedJob)>, Failure> {
    let from = row::return_key(worker, epoch);
    let until = row::return_key(worker, Token(u64::MAX));
    let Some((_, value)) = rows.scan(from, until, 1).await.map_err(Failure::unreadable)?.pop() else { return Ok(None) };
    let key = row::ended_job_key(row::decode_return(&value).map_err(Failure::unreadable)?.return_id);
    let value = rows.get(key.clone()).await.map_err(Failure::unreadable)?;
    let ended = value.map(|value| row::decode_ended_job(&key, &value)).transpose().map_err(Failure::unreadable)?;
    Ok(ended.filter(|(_, job)| job.epoch == epoch))
}

fn job_not_found_error(message: impl Into<String>) -> Failure {
    Failure::new(reasons::JOB_NOT_FOUND, message.into())
}

async fn list(
    replica: &Replica,
    request: v1::ListEndedJobsRequest,
    deadline: Instant,
) -> Result<v1::ListEndedJobsResponse, Failure> {
    let mut found = Violations::default();
    let parent = found.take("parent", name::parent(&request.parent));
    let selector = found.take("selector", selector::parse(&request.selector));
    let size = found.page_size("page_size", request.page_size);
    let failed = if request.failed { "failed" } else { "" };
    let query = query_hash(&["ended_jobs", &request.parent, &request.job_id, &request.selector, failed]);
    let token = replica.pages.token_in(&mut found, &request.page_token, query);
    validate_read_options(&mut found, request.read.as_ref());
    let (parent, selector) = found.finish(parent.zip(selector))?;

    let page = replica.page(About::filtered(&parent), token, query, request.read.as_ref(), deadline).await?;
    let pools = replica.node.read(|state| access::caller().scope(state));
    let message = |key: &[u8], value: &[u8]| {
        let (return_id, job) = row::decode_ended_job(key, value).map_err(Failure::unreadable)?;
        let is_under_parent = match &parent {
            Parent::All => pools.covers(&job.worker.pool),
            Parent::Pool(pool) => job.worker.pool == *pool,
            Parent::Worker(worker) => job.worker == *worker,
        };
        let matches_filters = (request.job_id.is_empty() || job.job.as_str() == request.job_id)
            && !(request.failed && job.end == JobEnd::Succeeded)
            && selector.matches(&job.labels);
        Ok((is_under_parent && matches_filters)
            .then(|| replica.node.read(|state| ended_job_to_proto(state, return_id, &job))))
    };

    let filter = EndedJobFilter {
        job: Some(request.job_id.as_str()).filter(|id| !id.is_empty()),
        pool: match &parent {
            Parent::All => None,
            Parent::Pool(pool) => Some(pool.as_str()),
            Parent::Worker(worker) => Some(worker.pool.as_str()),
        },
        team: selector.required_value(TEAM_LABEL),
        failed: request.failed,
    };
    let (jobs, last) = if filter == EndedJobFilter::default() {
        page.collect(Table::Job, None, size, ROWS_PER_SCAN, message).await?
    } else {
        page.collect_indexed(size, |after| job_keys_after(replica, filter, after), message).await?
    };

    let header = Some(replica.page_header(&page, request.read.as_ref()));
    Ok(v1::ListEndedJobsResponse { header, jobs, next_page_token: replica.pages.next_token(&page, last) })
}

/// Returns the database keys of the next batch of ended jobs that may match `filter`, newest first. `after` is the last
/// key of the previous batch, or empty for the first batch.
fn job_keys_after(replica: &Replica, filter: EndedJobFilter<'_>, after: &[u8]) -> Vec<Vec<u8>> {
    let before = row::ended_job_return_id(after).unwrap_or(Token(u64::MAX));
    let return_ids = replica.node.read(|state| state.find_ended_jobs(filter, before, ROWS_PER_LOOKUP));
    return_ids.into_iter().map(row::ended_job_key).collect()
}

async fn describe(
    replica: &Replica,
    request: v1::DescribeJobRequest,
    deadline: Instant,
) -> Result<v1::DescribeJobResponse, Failure> {
    let command = describe_job_from_proto(&request)?;
    let done = replica.propose(Request::unmarked(command), deadline).await?;
    Ok(v1::DescribeJobResponse { header: Some(replica.header(done.revision, false)) })
}

async fn stop(
    replica: &Replica,
    request: v1::StopJobRequest,
    deadline: Instant,
) -> Result<v1::StopJobResponse, Failure> {
    let (job, command) = stop_job_from_proto(&request)?;
    let about = if let LiveJob::Running(worker, _) = &job { About::Worker(worker) } else { About::None };
    replica.prepare_read(about, None, deadline).await?;

    let gone = || job_not_found_error("the job is no longer waiting or running");
    let live = replica.node.read(|state| match &job {
        LiveJob::Waiting(id) => {
            state.waiter(*id).map(|waiter| (waiter.pool.clone(), waiter.job.clone(), waiter.job_labels.clone()))
        }
        LiveJob::Running(id, epoch) => {
            let lease = state.worker(id)?.lease().filter(|lease| lease.epoch == *epoch)?;
            Some((id.pool.clone(), lease.job.clone(), lease.job_labels.clone()))
        }
    });
    let (pool, job_id, labels) = live.ok_or_else(gone)?;

    access::caller().record_job(job_id.as_str());
    access::check_team(&replica.node, &pool, labels.get(TEAM_LABEL).map(|team| &**team))?;

    // The job may have been granted a worker or have ended since it was read.
    let late = [reasons::WAITER_NOT_FOUND, reasons::STALE_TOKEN, reasons::WRONG_STATE, reasons::WORKER_NOT_FOUND];
    let done = replica.propose(Request::unmarked(command), deadline).await;
    let done = done.map_err(|failure| if late.contains(&failure.reason) { gone() } else { failure })?;
    Ok(v1::StopJobResponse { header: Some(replica.header(done.revision, false)) })
}

async fn visit(
    replica: &Replica,
    request: v1::VisitJobRequest,
    deadline: Instant,
) -> Result<v1::VisitJobResponse, Failure> {
    let mut secret: [u8; 32] = rand::random();
    secret[..VISIT_PREFIX.len()].copy_from_slice(VISIT_PREFIX);

    let mut found = Violations::default();
    let lease = lease_id_from_proto(&mut found, &request.worker, request.epoch);
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    let hash = found.secret("secret", &secret);
    let (worker, epoch) = found.finish(lease)?;

    replica.prepare_read(About::Worker(&worker), None, deadline).await?;
    let caller = access::caller();
    let account = match caller.account() {
        Some(caller) if replica.access.is_required() || is_owner(replica, caller).await => caller.account.clone(),
        Some(_) | None => {
            let message = "without accounts, only the client that started a job can access it";
            return Err(Failure::new(reasons::ACCOUNTS_NOT_REQUIRED, message));
        }
    };

    let (job, _) = find_job(replica, &worker, epoch).await?;
    caller.record_job(&job.job_id);
    access::check_team(&replica.node, &worker.pool, job.job_labels.get(TEAM_LABEL).map(String::as_str))?;
    if request.enter && job.state() != v1::job::State::Running {
        return Err(job_not_found_error(format!("job {} has ended", job.job_id)));
    }
    if job.host_deleted {
        let message = format!("the output and files of {} were deleted with its host {}", job.job_id, job.host);
        return Err(Failure::new(reasons::OUTPUT_NOT_KEPT, message));
    }

    let visitor = Box::new(Visitor { epoch, secret: hash, account, actor, enters: request.enter });
    let command = Command::VisitJob { worker, job: JobId::from(job.job_id.as_str()), visitor };
    let done = replica.propose(Request::unmarked(command), deadline).await?;
    let header = Some(replica.header(done.revision, false));
    Ok(v1::VisitJobResponse { header, secret: secret.to_vec(), job: Some(job) })
}

/// Returns `true` if the caller authenticated with the access token that is stored in the file
/// `access.owner_token_file`. Comparing account names would not be enough, because anyone can replace an account while
/// authentication is optional.
async fn is_owner(replica: &Replica, caller: &Proposer) -> bool {
    let Some(path) = &replica.settings.access.owner_token_file else { return false };
    let text = tokio::fs::read_to_string(path).await;
    let text = text.inspect_err(|error| tracing::warn!(%error, "cannot read access.owner_token_file"));
    let token = text.ok().and_then(|text| AccessToken::parse(&text).ok());
    token.is_some_and(|token| *token.account() == caller.account && token.hash() == caller.secret)
}

async fn check_visit(
    replica: &Replica,
    request: v1::CheckVisitRequest,
    deadline: Instant,
) -> Result<v1::CheckVisitResponse, Failure> {
    let (_, visit, shown) =
        find_active_visit(replica, &request.worker, request.epoch, &request.secret, deadline).await?;
    Ok(v1::CheckVisitResponse { header: Some(replica.header(shown, false)), visit: Some(visit_to_proto(&visit)) })
}

/// Returns the visit (a grant of temporary access to a job) that `secret` identifies. Fails if the visit has ended,
/// taking into account every write that preceded the call.
async fn find_active_visit(
    replica: &Replica,
    worker: &str,
    epoch: u64,
    secret: &[u8],
    deadline: Instant,
) -> Result<(WorkerId, remuda_registry::job::Visit, Revision), Failure> {
    let mut found = Violations::default();
    let lease = lease_id_from_proto(&mut found, worker, epoch);
    let secret = found.secret("secret", secret);
    let (worker, epoch) = found.finish(lease)?;
    replica.prepare_read(About::Worker(&worker), None, deadline).await?;
    let node = &replica.node;
    let (visit, shown) = node.read(|state| {
        let visit = state.visit((&worker, epoch), &secret, node.log_time(state));
        let has_expired = |account| state.account(account).and_then(|row| node.has_expired(row)) == Some(true);
        (visit.filter(|visit| !has_expired(&visit.visitor.account)).cloned(), state.revision())
    });
    Ok((worker, visit.ok_or_else(visit_ended_error)?, shown))
}

fn visit_ended_error() -> Failure {
    Failure::new(reasons::VISIT_ENDED, "this visit has ended or does not exist")
}
