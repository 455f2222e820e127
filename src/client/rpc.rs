//! Every call of the public API, as a property of its request message.
//!
//! A request knows its service, its method and its answer, and a write knows where its request options go. So the rest
//! of the crate has one way to send, and `client.ask(GetWorkerRequest { .. })` is checked by the compiler.
//!
//! Never here: trying again, see `retry.rs`.

use std::time::Duration;

use remuda_wire::v1::{self, RequestOptions, ResponseHeader, lease_answer, lease_call};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::connections::Purpose;
use crate::pipe;
use crate::retry::Headed;
use crate::token::signed;

/// A request of the public API with its one answer.
pub trait Call: Clone + Send + Sync + 'static {
    /// What answers it.
    type Answer: Headed + Send + 'static;

    /// Whether streams carry it.
    const STREAMED: bool = false;

    /// What it needs of its connection.
    fn purpose(&self) -> Purpose {
        Purpose::Other
    }

    /// Sends it once.
    fn send(
        self,
        channel: Channel,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;

    /// The same on a stream; `None` where streams do not carry it.
    fn streamed(self) -> Option<lease_call::Call> {
        None
    }

    /// Its answer, where a stream's is of its kind.
    fn answered(_answer: lease_answer::Answer) -> Option<Self::Answer> {
        None
    }
}

/// A request that has an effect, and so carries what makes it safe to send again.
pub trait Write: Call {
    /// Sets the request options.
    fn stamp(&mut self, options: RequestOptions);

    /// Whether it asks to be kept until something happens, for however long.
    fn waits(&self) -> bool {
        false
    }

    /// Whether a token in it lets it have its effect only once. Then it may be sent again under another request id, too.
    fn is_fenced(&self) -> bool {
        false
    }
}

/// A request for a list in pages.
pub trait Paged: Call {
    /// Asks for the page of this token.
    fn at_page(&mut self, token: String);
    /// The token of the page after this answer; empty at the end.
    fn next_page(answer: &Self::Answer) -> &str;
    /// Adds a later page to an earlier one.
    fn join(whole: &mut Self::Answer, page: Self::Answer);
}

macro_rules! calls {
    ($($client:ty { $($request:ident => $method:ident, $answer:ident $(, $streamed:ident)? $(for $purpose:expr)?;)+ })+) => {$($(
        impl Headed for v1::$answer {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header.as_ref()
            }
        }

        impl Call for v1::$request {
            type Answer = v1::$answer;

            // Boxed, since it takes kilobytes: every future around it would have its size, streamed calls' too, and be copied
            // with it each time that it is handed on.
            fn send(
                self,
                channel: Channel,
                timeout: Duration,
            ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send {
                Box::pin(async move {
                    let mut request = signed(self);
                    request.set_timeout(timeout);
                    let mut service = <$client>::new(channel).max_decoding_message_size(pipe::limits::ANSWER_BYTES);
                    service.$method(request).await
                })
            }

            $(fn purpose(&self) -> Purpose {
                let purpose: fn(&Self) -> Purpose = $purpose;
                purpose(self)
            })?

            $(
                const STREAMED: bool = true;

                fn streamed(self) -> Option<lease_call::Call> {
                    Some(lease_call::Call::$streamed(self))
                }

                fn answered(answer: lease_answer::Answer) -> Option<Self::Answer> {
                    match answer {
                        lease_answer::Answer::$streamed(answer) => Some(answer),
                        _ => None,
                    }
                }
            )?
        }
    )+)+};
}

calls! {
    v1::pool_service_client::PoolServiceClient<Channel> {
        CreatePoolRequest => create_pool, CreatePoolResponse;
        GetPoolRequest => get_pool, GetPoolResponse;
        ListPoolsRequest => list_pools, ListPoolsResponse;
        UpdatePoolRequest => update_pool, UpdatePoolResponse;
        DeletePoolRequest => delete_pool, DeletePoolResponse;
        GetPoolStatsRequest => get_pool_stats, GetPoolStatsResponse;
        ListWaitersRequest => list_waiters, ListWaitersResponse;
        ListPoolMinutesRequest => list_pool_minutes, ListPoolMinutesResponse;
        ListJobKeysRequest => list_job_keys, ListJobKeysResponse;
        UnfenceJobKeyRequest => unfence_job_key, UnfenceJobKeyResponse;
        ResumeProbeRequest => resume_probe, ResumeProbeResponse;
    }
    v1::worker_service_client::WorkerServiceClient<Channel> {
        GetWorkerRequest => get_worker, GetWorkerResponse;
        ListWorkersRequest => list_workers, ListWorkersResponse;
        GetWorkerHistoryRequest => get_worker_history, GetWorkerHistoryResponse;
        CordonWorkerRequest => cordon_worker, CordonWorkerResponse;
        UncordonWorkerRequest => uncordon_worker, UncordonWorkerResponse;
        DrainWorkerRequest => drain_worker, DrainWorkerResponse;
        SetMaintenanceRequest => set_maintenance, SetMaintenanceResponse;
        ResumeWorkerRequest => resume_worker, ResumeWorkerResponse;
        RetireWorkerRequest => retire_worker, RetireWorkerResponse;
        ReleaseWorkerRequest => release_worker, ReleaseWorkerResponse;
    }
    v1::lease_service_client::LeaseServiceClient<Channel> {
        AcquireWorkerRequest => acquire_worker, AcquireWorkerResponse, AcquireWorker for |r| if r.wait.is_some() { Purpose::Wait } else { Purpose::Other };
        CancelAcquireRequest => cancel_acquire, CancelAcquireResponse, CancelAcquire for |_| Purpose::Lease;
        RenewLeasesRequest => renew_leases, RenewLeasesResponse, RenewLeases for |_| Purpose::Lease;
        ReturnWorkerRequest => return_worker, ReturnWorkerResponse, ReturnWorker for |_| Purpose::Lease;
        GetLeaseRequest => get_lease, GetLeaseResponse;
        GetReturnRequest => get_return, GetReturnResponse;
        ListReturnsRequest => list_returns, ListReturnsResponse;
        GetRequestOutcomeRequest => get_request_outcome, GetRequestOutcomeResponse;
    }
    v1::job_service_client::JobServiceClient<Channel> {
        GetJobRequest => get_job, GetJobResponse;
        ListEndedJobsRequest => list_ended_jobs, ListEndedJobsResponse;
        DescribeJobRequest => describe_job, DescribeJobResponse;
        StopJobRequest => stop_job, StopJobResponse;
        VisitJobRequest => visit_job, VisitJobResponse;
        CheckVisitRequest => check_visit, CheckVisitResponse;
        GetJobOutputRequest => get_job_output, GetJobOutputResponse;
    }
    v1::agent_service_client::AgentServiceClient<Channel> {
        OpenSessionRequest => open_session, OpenSessionResponse;
        HeartbeatRequest => heartbeat, HeartbeatResponse;
        ReportCleaningRequest => report_cleaning, ReportCleaningResponse;
    }
    v1::event_service_client::EventServiceClient<Channel> {
        ListEventsRequest => list_events, ListEventsResponse;
    }
    v1::cluster_service_client::ClusterServiceClient<Channel> {
        GetClusterStatusRequest => get_cluster_status, GetClusterStatusResponse;
        ListNeedsRequest => list_needs, ListNeedsResponse;
        GetTimeRequest => get_time, GetTimeResponse for |_| Purpose::Lease;
        TransferLeaderRequest => transfer_leader, TransferLeaderResponse;
        FinishUpgradeRequest => finish_upgrade, FinishUpgradeResponse;
        AddReplicaRequest => add_replica, AddReplicaResponse;
        RemoveReplicaRequest => remove_replica, RemoveReplicaResponse;
    }
    v1::access_service_client::AccessServiceClient<Channel> {
        WhoAmIRequest => who_am_i, WhoAmIResponse;
        CreateAccountRequest => create_account, CreateAccountResponse;
        ListAccountsRequest => list_accounts, ListAccountsResponse;
        RemoveAccountRequest => remove_account, RemoveAccountResponse;
        EnrolAgentRequest => enrol_agent, EnrolAgentResponse;
    }
}

macro_rules! writes {
    ($($request:ident $(waits $wait:ident)? $(fenced by $token:ident)?;)+) => {$(
        impl Write for v1::$request {
            fn stamp(&mut self, options: RequestOptions) {
                self.request = Some(options);
            }

            $(fn waits(&self) -> bool {
                self.$wait.is_some()
            })?

            $(fn is_fenced(&self) -> bool {
                self.$token > 0
            })?
        }
    )+};
}

writes! {
    CreatePoolRequest;
    UpdatePoolRequest;
    DeletePoolRequest;
    UnfenceJobKeyRequest;
    ResumeProbeRequest;
    CordonWorkerRequest;
    UncordonWorkerRequest;
    DrainWorkerRequest;
    SetMaintenanceRequest;
    ResumeWorkerRequest;
    RetireWorkerRequest;
    ReleaseWorkerRequest;
    AcquireWorkerRequest waits wait;
    CancelAcquireRequest;
    ReturnWorkerRequest fenced by epoch;
}

macro_rules! paged {
    ($($request:ident $items:ident;)+) => {$(
        impl Paged for v1::$request {
            fn at_page(&mut self, token: String) {
                self.page_token = token;
            }

            fn next_page(answer: &Self::Answer) -> &str {
                &answer.next_page_token
            }

            fn join(whole: &mut Self::Answer, page: Self::Answer) {
                whole.$items.extend(page.$items);
                whole.next_page_token = page.next_page_token;
            }
        }
    )+};
}

paged! {
    ListPoolsRequest pools;
    ListWorkersRequest workers;
    ListReturnsRequest returns;
    ListEndedJobsRequest jobs;
    ListJobKeysRequest job_keys;
    ListWaitersRequest waiters;
    ListAccountsRequest accounts;
}
