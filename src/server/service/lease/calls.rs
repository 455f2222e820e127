//! Handles lease calls that arrive on a stream. The commands in one message are proposed together.
//!
//! Renewals are batched with those of all other callers, just like unary renewals, and do not delay other calls. An
//! acquire that finds no free worker waits independently of the rest of its message.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use prost::Message as _;
use remuda_registry::Request as Proposal;
use remuda_transport::calls::server::{CallAnswers, Started};
use remuda_wire::convert::Violations;
use remuda_wire::convert::lease::renewals_from_proto;
use remuda_wire::v1::lease_answer::Answer;
use remuda_wire::v1::lease_call::Call;
use remuda_wire::{reasons, v1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::acquire::{AcquireCall, LeaseTimes};
use super::{
    cancel_acquire_proposal, cancel_acquire_response, requested_wait_time, return_worker_proposal,
    return_worker_response,
};
use crate::access::{self, CallClass};
use crate::failure::Failure;
use crate::replica::{Replica, WriteResult};
use crate::service::revision_only_header;
use crate::service::stream::{CallStreamHandler, limits};

/// The handler for one stream of lease calls.
pub(super) struct LeaseStreamHandler {
    replica: Arc<Replica>,
    /// Limits the number of acquires on this stream that may wait. Each holds one permit.
    waiting: Arc<Semaphore>,
}

/// A call whose command is being proposed, with the data that is needed to build its response.
enum ProposedCall {
    Acquire { call: AcquireCall, wait: Duration, permit: Option<OwnedSemaphorePermit> },
    Return,
    Cancel,
}

impl LeaseStreamHandler {
    /// Creates the handler for a new stream.
    pub(super) fn new(replica: Arc<Replica>) -> Self {
        Self { replica, waiting: Arc::new(Semaphore::new(limits::MAX_WAITING_ACQUIRES)) }
    }

    /// Validates a call and converts it to a proposal.
    fn proposal(&self, call: Option<Call>) -> Result<(Proposal, ProposedCall), Failure> {
        match call {
            Some(Call::AcquireWorker(request)) => {
                let (proposal, call) = AcquireCall::validate(&self.replica, &request)?;
                let permit = call.may_wait().then(|| Arc::clone(&self.waiting).try_acquire_owned()).transpose();
                let many = |_| Failure::new(reasons::NOT_ACCEPTED, "too many acquires are waiting on this stream");
                let permit = permit.map_err(many)?;
                let wait = requested_wait_time(request.wait.as_ref());
                Ok((proposal, ProposedCall::Acquire { call, wait, permit }))
            }
            Some(Call::ReturnWorker(request)) => {
                Ok((return_worker_proposal(&self.replica, &request)?, ProposedCall::Return))
            }
            Some(Call::CancelAcquire(request)) => Ok((cancel_acquire_proposal(&request)?, ProposedCall::Cancel)),
            Some(Call::RenewLeases(_)) | None => {
                let mut found = Violations::default();
                found.add("call", "must be a type of call that this replica supports");
                Err(found.into())
            }
        }
    }
}

impl CallStreamHandler for LeaseStreamHandler {
    const CALLS_FIELD: &'static str = "calls";
    type Request = v1::StreamCallsRequest;
    type CallResponse = v1::LeaseAnswer;
    type Response = v1::StreamCallsResponse;

    fn count(request: &v1::StreamCallsRequest) -> usize {
        request.calls.len()
    }

    fn start(&self, request: v1::StreamCallsRequest, deadline: Instant) -> Started<v1::LeaseAnswer> {
        let count = request.calls.len();
        let mut started = Vec::new();
        let mut invalid = Vec::new();
        let mut proposals = Vec::with_capacity(count);
        let mut calls = Vec::with_capacity(count);

        for v1::LeaseCall { tag, call } in request.calls {
            if let Some(Call::RenewLeases(request)) = call {
                started.push(renew(Arc::clone(&self.replica), tag, request, deadline).boxed());
                continue;
            }
            match self.proposal(call) {
                Ok((proposal, call)) => {
                    proposals.push(proposal);
                    calls.push((tag, call));
                }
                Err(failure) => invalid.push((tag, failure)),
            }
        }

        if !(calls.is_empty() && invalid.is_empty()) {
            let batch = CallBatch { replica: Arc::clone(&self.replica), calls, invalid, deadline };
            started.push(batch.run(proposals).boxed());
        }
        started
    }

    fn response(header: v1::ResponseHeader, answers: Vec<v1::LeaseAnswer>) -> v1::StreamCallsResponse {
        v1::StreamCallsResponse { header: Some(header), answers }
    }
}

/// The calls of one stream message, except for renewals.
struct CallBatch {
    replica: Arc<Replica>,
    /// The valid calls, each with the client-chosen tag that matches it to its response.
    calls: Vec<(u64, ProposedCall)>,
    /// The calls that failed validation, each with its error and the client-chosen tag that matches it to its response.
    invalid: Vec<(u64, Failure)>,
    deadline: Instant,
}

impl CallBatch {
    async fn run(self, proposals: Vec<Proposal>) -> CallAnswers<v1::LeaseAnswer> {
        let Self { replica, calls, invalid, deadline } = self;
        let results = replica.propose_all(proposals, deadline).await;
        let times = LeaseTimes::read(&replica);

        let mut ended = CallAnswers { answers: Vec::with_capacity(calls.len() + invalid.len()), waiting: Vec::new() };
        for ((tag, call), result) in calls.into_iter().zip(results) {
            let answer = match call {
                ProposedCall::Acquire { mut call, wait, permit } if call.is_unfinished(&result) => {
                    let replica = Arc::clone(&replica);
                    let deadline = deadline + wait;
                    let waiting = async move {
                        let _permit = permit;
                        let result = call.wait(&replica, result, deadline).await;
                        tagged_response(
                            &replica,
                            tag,
                            acquire_response(&replica, &LeaseTimes::read(&replica), call, result),
                        )
                    };
                    ended.waiting.push(waiting.boxed());
                    continue;
                }
                ProposedCall::Acquire { call, .. } => acquire_response(&replica, &times, call, result),
                ProposedCall::Return => result.and_then(|WriteResult { revision, outcome }| {
                    let header = revision_only_header(revision);
                    Ok(Answer::ReturnWorker(v1::ReturnWorkerResponse { header, ..return_worker_response(outcome)? }))
                }),
                ProposedCall::Cancel => result.and_then(|WriteResult { revision, outcome }| {
                    let header = revision_only_header(revision);
                    Ok(Answer::CancelAcquire(v1::CancelAcquireResponse { header, ..cancel_acquire_response(outcome)? }))
                }),
            };
            ended.answers.push(tagged_response(&replica, tag, answer));
        }

        ended.answers.extend(invalid.into_iter().map(|(tag, failure)| tagged_response(&replica, tag, Err(failure))));
        ended
    }
}

fn acquire_response(
    replica: &Replica,
    times: &LeaseTimes,
    call: AcquireCall,
    result: Result<WriteResult, Failure>,
) -> Result<Answer, Failure> {
    let (revision, answer) = call.into_response(replica, times, result)?;
    Ok(Answer::AcquireWorker(v1::AcquireWorkerResponse { header: revision_only_header(revision), ..answer }))
}

async fn renew(
    replica: Arc<Replica>,
    tag: u64,
    request: v1::RenewLeasesRequest,
    deadline: Instant,
) -> CallAnswers<v1::LeaseAnswer> {
    let renewed = async {
        let _share = replica.access.take_bytes(&access::caller(), CallClass::Upkeep, request.encoded_len())?;
        let renewals = renewals_from_proto(&request)?;
        access::check_holder(&replica.node, &renewals, deadline).await?;
        replica.renewals.renew(renewals, deadline).await
    };
    let answer = renewed.await.map(|(revision, results)| {
        Answer::RenewLeases(v1::RenewLeasesResponse { header: revision_only_header(revision), results })
    });
    CallAnswers::one(tagged_response(&replica, tag, answer))
}

fn tagged_response(replica: &Replica, tag: u64, answer: Result<Answer, Failure>) -> v1::LeaseAnswer {
    let answer = answer.unwrap_or_else(|failure| Answer::Failure(replica.call_failure(failure)));
    v1::LeaseAnswer { tag, answer: Some(answer) }
}
