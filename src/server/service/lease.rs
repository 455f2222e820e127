//! Implements the gRPC `LeaseService`, which acquires, renews and returns workers.
//!
//! Acquire, renew, return and cancel requests arrive either as unary calls or on a stream. Both paths use the same code
//! to build the proposal and the response. Only the response header differs.

mod acquire;
mod by_job;
mod calls;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::BoxStream;
use remuda_registry::lease::JobOutcome;
use remuda_registry::limits::{ENTERED_JOBS_LEVEL, WAIT_MAX};
use remuda_registry::refusal::Refusal;
use remuda_registry::request::{OutcomeRow, Record};
use remuda_registry::{Command, Outcome, Request as Proposal};
use remuda_wire::convert::Violations;
use remuda_wire::convert::lease::{
    cancel_acquire_from_proto, derived_outcome, lease_to_proto, prior_state_code, renewals_from_proto,
    return_worker_from_proto, with_worker_and_agent,
};
use remuda_wire::convert::request::{build_registry_request, parse_request_id};
use remuda_wire::{name, reasons, v1};
use tonic::{Response, Status, Streaming};

use super::call::calls;
use super::middleware::Deadline;
use super::{returns, stream, validate_read_options};
use crate::access::{self, About};
use crate::failure::Failure;
use crate::replica::Replica;
use crate::util::method::method;
use acquire::{AcquireCall, LeaseTimes};
pub(super) use by_job::not_busy_with_job_error;
use calls::LeaseStreamHandler;

/// The gRPC service through which clients lease workers, renew the leases and return the workers.
pub(crate) struct LeaseService {
    replica: Arc<Replica>,
}

impl LeaseService {
    /// Creates the service for `replica`.
    pub(crate) fn new(replica: Arc<Replica>) -> Self {
        Self { replica }
    }

    async fn acquire(
        &self,
        request: v1::AcquireWorkerRequest,
        deadline: Instant,
    ) -> Result<v1::AcquireWorkerResponse, Failure> {
        let (proposal, mut call) = AcquireCall::validate(&self.replica, &request)?;
        // The call may wait for hours, and the proposal has its own copy of the labels.
        drop(request);

        let result = self.replica.propose(proposal, deadline).await;
        let result = call.wait(&self.replica, result, deadline).await;
        let (revision, answer) = call.into_response(&self.replica, &LeaseTimes::read(&self.replica), result)?;
        Ok(v1::AcquireWorkerResponse { header: Some(self.replica.header(revision, false)), ..answer })
    }

    async fn cancel(
        &self,
        request: v1::CancelAcquireRequest,
        deadline: Instant,
    ) -> Result<v1::CancelAcquireResponse, Failure> {
        let done = self.replica.propose(cancel_acquire_proposal(&request)?, deadline).await?;
        let header = Some(self.replica.header(done.revision, false));
        Ok(v1::CancelAcquireResponse { header, ..cancel_acquire_response(done.outcome)? })
    }

    async fn renew(
        &self,
        request: v1::RenewLeasesRequest,
        deadline: Instant,
    ) -> Result<v1::RenewLeasesResponse, Failure> {
        let renewals = renewals_from_proto(&request)?;
        access::check_holder(&self.replica.node, &renewals, deadline).await?;
        let (revision, results) = self.replica.renewals.renew(renewals, deadline).await?;
        Ok(v1::RenewLeasesResponse { header: Some(self.replica.header(revision, false)), results })
    }

    async fn return_worker(
        &self,
        request: v1::ReturnWorkerRequest,
        deadline: Instant,
    ) -> Result<v1::ReturnWorkerResponse, Failure> {
        let done = self.replica.propose(return_worker_proposal(&self.replica, &request)?, deadline).await?;
        let header = Some(self.replica.header(done.revision, false));
        Ok(v1::ReturnWorkerResponse { header, ..return_worker_response(done.outcome)? })
    }

    async fn read_lease(
        &self,
        request: v1::GetLeaseRequest,
        deadline: Instant,
    ) -> Result<v1::GetLeaseResponse, Failure> {
        let mut found = Violations::default();
        let worker = found.take("worker", name::worker(&request.worker));
        validate_read_options(&mut found, request.read.as_ref());
        let worker = found.finish(worker)?;
        let point = self.replica.prepare_read(About::Worker(&worker), request.read.as_ref(), deadline).await?;
        let (lease, shown) = self.replica.node.read(|state| {
            let now = self.replica.node.log_time(state);
            let row = state.worker(&worker).ok_or_else(|| Refusal::WorkerNotFound { worker: worker.clone() })?;
            let live = row.session.and_then(|_| state.agent(&row.agent));
            let lease = lease_to_proto(row, live.map_or("", |agent| &agent.endpoint), now);
            let lease = lease.map(|lease| with_worker_and_agent(lease, state, row));
            Ok::<_, Refusal>((lease, state.revision()))
        })?;
        let none = || Failure::new(reasons::LEASE_NOT_FOUND, format!("worker {worker} has no lease"));
        let lease = lease.ok_or_else(|| none().about("remuda.v1.Worker", name::worker_name(&worker)))?;
        Ok(v1::GetLeaseResponse { header: Some(self.replica.read_header(point, shown)?), lease: Some(lease) })
    }

    async fn read_request_outcome(
        &self,
        request: v1::GetRequestOutcomeRequest,
        deadline: Instant,
    ) -> Result<v1::GetRequestOutcomeResponse, Failure> {
        let mut found = Violations::default();
        let id = found.take("request_id", parse_request_id(&request.request_id));
        validate_read_options(&mut found, request.read.as_ref());
        let id = found.finish(id)?;
        let point = self.replica.prepare_read(About::None, request.read.as_ref(), deadline).await?;
        let caller = access::caller();
        let (row, shown) = self.replica.node.read(|state| {
            let own = access::pool_of(state, &id).is_none_or(|pool| caller.covers(state, &pool));
            (state.outcome(&id).filter(|_| own).cloned(), state.revision())
        });
        let none = || Failure::new(reasons::OUTCOME_NOT_FOUND, "no result is recorded for a request with this id");
        let row = row.ok_or_else(none)?;
        let header = Some(self.replica.read_header(point, shown)?);
        Ok(v1::GetRequestOutcomeResponse { header, ..outcome_to_proto(&row) })
    }
}

/// Validates a `CancelAcquire` request and converts it to a proposal.
fn cancel_acquire_proposal(request: &v1::CancelAcquireRequest) -> Result<Proposal, Violations> {
    build_registry_request("CancelAcquire", request.request.as_ref(), cancel_acquire_from_proto(request))
}

/// Builds the response to a `CancelAcquire` request, without its header.
fn cancel_acquire_response(outcome: Outcome) -> Result<v1::CancelAcquireResponse, Failure> {
    let Outcome::AcquireCancelled { was } = outcome else { return Err(Failure::unexpected(&outcome)) };
    Ok(v1::CancelAcquireResponse { header: None, met: prior_state_code(&was).to_owned() })
}

/// Validates a `ReturnWorker` request and converts it to a proposal.
///
/// The outcome is adjusted after the request's deduplication mark has been computed, as in release 0.6.0, so that a
/// retry is recognized during an upgrade.
fn return_worker_proposal(replica: &Replica, request: &v1::ReturnWorkerRequest) -> Result<Proposal, Failure> {
    let mut proposal =
        build_registry_request("ReturnWorker", request.request.as_ref(), return_worker_from_proto(request))?;
    let Command::BeginReturn { worker, epoch, job, secret, mut outcome, exit_code } = proposal.command else {
        unreachable!("a ReturnWorker request becomes a BeginReturn command");
    };

    outcome = derived_outcome(request.outcome, request.exit_code).unwrap_or(outcome);
    if request.not_started {
        outcome = if request.agent_unreachable { JobOutcome::AgentUnreachable } else { JobOutcome::NotStarted };
    }

    // No job can be entered below this level, so there is no exit to wait for.
    proposal.command = if request.after_exit && replica.require_feature_level(ENTERED_JOBS_LEVEL).is_ok() {
        Command::ReturnAfterExit { worker, epoch, job, secret, outcome, exit_code }
    } else {
        Command::BeginReturn { worker, epoch, job, secret, outcome, exit_code }
    };
    Ok(proposal)
}

/// Builds the response to a `ReturnWorker` request, without its header.
fn return_worker_response(outcome: Outcome) -> Result<v1::ReturnWorkerResponse, Failure> {
    let Outcome::ReturnBegun { worker, return_id } = outcome else { return Err(Failure::unexpected(&outcome)) };
    Ok(v1::ReturnWorkerResponse { header: None, return_name: name::return_name(&worker, return_id) })
}

fn outcome_to_proto(row: &OutcomeRow) -> v1::GetRequestOutcomeResponse {
    let mut response = v1::GetRequestOutcomeResponse { revision: row.revision.0, ..Default::default() };

    let (kind, refused) = match &row.record {
        Record::Waiting { waiter } => {
            response.token = waiter.0;
            ("ACQUIRE", "")
        }
        Record::Granted { worker, epoch } => {
            (response.worker, response.token) = (name::worker_name(worker), epoch.0);
            ("ACQUIRE", "")
        }
        Record::Cancelled => ("ACQUIRE", reasons::REQUEST_CANCELLED.name),
        Record::Dropped => ("ACQUIRE", reasons::WAITER_DROPPED.name),
        Record::Expired => ("ACQUIRE", reasons::WAITER_EXPIRED.name),
        Record::PoolGone { .. } => ("ACQUIRE", reasons::POOL_DELETED.name),
        Record::Returned { worker, return_id } => {
            (response.worker, response.token) = (name::worker_name(worker), return_id.0);
            ("RETURN", "")
        }
        Record::PoolSaved { generation, .. } => {
            response.token = *generation;
            ("SAVE_POOL", "")
        }
        Record::PoolDeleted { .. } => ("DELETE_POOL", ""),
        Record::Operated { worker, generation, .. } | Record::Revoked { worker, generation, .. } => {
            (response.worker, response.token) = (name::worker_name(worker), *generation);
            ("OPERATE", "")
        }
        Record::JobKeyUnblocked { .. } => ("UNFENCE_JOB_KEY", ""),
        Record::ProbeResumed { .. } => ("RESUME_PROBE", ""),
        Record::GrantedAll { leases } => {
            if let Some((worker, epoch)) = leases.first() {
                (response.worker, response.token) = (name::worker_name(worker), epoch.0);
            }
            ("ACQUIRE", "")
        }
        Record::JobKeyBlocked { .. } => ("ACQUIRE", reasons::JOB_KEY_FENCED.name),
        Record::Cancellation { .. } => ("CANCEL", ""),
        Record::Refused { code, .. } => ("", reasons::of_refusal(*code).name),
    };

    (response.kind, response.refused) = (kind.to_owned(), refused.to_owned());
    response
}

fn requested_wait_time(wait: Option<&prost_types::Duration>) -> Duration {
    // An invalid duration is rejected later, with an error that names the field.
    let wait = Violations::default().duration("wait", wait).unwrap_or_default();
    Duration::from_millis(wait.0.min(WAIT_MAX.0))
}

/// The stream of calls that a client sends.
type CallRequests = Streaming<v1::StreamCallsRequest>;
type CallResponses = BoxStream<'static, Result<v1::StreamCallsResponse, Status>>;

impl v1::lease_service_server::LeaseService for LeaseService {
    method!(LeaseService, acquire_worker, v1::AcquireWorkerRequest, v1::AcquireWorkerResponse, |service, request| {
        let deadline = Deadline::of(&request, requested_wait_time(request.get_ref().wait.as_ref()));
        service.replica.respond(service.acquire(request.into_inner(), deadline).await)
    });
    calls!(LeaseService, |service, request, deadline| {
        cancel_acquire(CancelAcquireRequest) -> CancelAcquireResponse = service.cancel(request, deadline);
        renew_leases(RenewLeasesRequest) -> RenewLeasesResponse = service.renew(request, deadline);
        return_worker(ReturnWorkerRequest) -> ReturnWorkerResponse = service.return_worker(request, deadline);
        renew_job(RenewJobRequest) -> RenewJobResponse = by_job::renew(&service.replica, request, deadline);
        get_lease(GetLeaseRequest) -> GetLeaseResponse = service.read_lease(request, deadline);
        list_returns(ListReturnsRequest) -> ListReturnsResponse = returns::list(&service.replica, request, deadline);
        get_request_outcome(GetRequestOutcomeRequest) -> GetRequestOutcomeResponse =
            service.read_request_outcome(request, deadline);
    });
    method!(
        LeaseService,
        return_worker_to_pool,
        v1::ReturnWorkerToPoolRequest,
        v1::ReturnWorkerToPoolResponse,
        |service, request| {
            let deadline = Deadline::of(&request, requested_wait_time(request.get_ref().wait.as_ref()));
            service.replica.respond(by_job::return_worker(&service.replica, request.into_inner(), deadline).await)
        }
    );

    type StreamCallsStream = CallResponses;

    method!(LeaseService, stream_calls, CallRequests, CallResponses, |service, request| {
        let calls = LeaseStreamHandler::new(service.replica.clone());
        Ok(Response::new(stream::serve(&service.replica, calls, request.into_inner())))
    });
    method!(LeaseService, get_return, v1::GetReturnRequest, v1::GetReturnResponse, |service, request| {
        let deadline = Deadline::of(&request, requested_wait_time(request.get_ref().wait.as_ref()));
        service.replica.respond(returns::get(&service.replica, request.into_inner(), deadline).await)
    });
}
