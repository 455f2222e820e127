//! Traits that associate each request message of the gRPC API with its call.
//!
//! A request type knows its service, its method and its response type, and a write also knows where its request options
//! go. The rest of the crate can therefore send every call in the same way, and
//! `client.request(GetWorkerRequest { .. })` is type-checked.

use std::time::Duration;

use futures_util::FutureExt as _;
use remuda_wire::v1::{self, RequestOptions, ResponseHeader, lease_answer, lease_call};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::connections::Purpose;
use crate::pipe;
use crate::retry::HasHeader;
use crate::token::with_access_token;

/// A request message of a unary call in the gRPC API.
pub trait Call: Clone + Send + Sync + 'static {
    /// The response message of the call.
    type Answer: HasHeader + Send + 'static;

    /// Whether the call can be multiplexed with others over a long-lived gRPC stream, instead of being sent as a unary
    /// call.
    const STREAMED: bool = false;

    /// Returns the kind of connection that the call needs.
    fn purpose(&self) -> Purpose {
        Purpose::Other
    }

    /// Sends the request once as a unary call, without retries.
    fn send(
        self,
        channel: Channel,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;

    /// Converts the request to a call on a shared stream, or returns `None` if it cannot be streamed.
    fn streamed(self) -> Option<lease_call::Call> {
        None
    }

    /// Extracts this call's response from a streamed response, or returns `None` if that belongs to another kind of
    /// call.
    fn answered(_answer: lease_answer::Answer) -> Option<Self::Answer> {
        None
    }
}

/// A request that modifies state. It carries a request id, which makes it safe to retry.
pub trait Write: Call {
    /// Sets the request's options, which contain its request id.
    fn stamp(&mut self, options: RequestOptions);

    /// Returns `true` if the cluster may hold the request for a long time, as it does with a waiting acquire.
    fn waits(&self) -> bool {
        false
    }

    /// Returns `true` if the request carries a fencing token that lets it take effect only once. Such a request is also
    /// safe to resend under a new request id.
    fn is_fenced(&self) -> bool {
        false
    }
}

/// A list request whose results come in pages.
pub trait Paged: Call {
    /// Sets the token of the page to request.
    fn at_page(&mut self, token: String);
    /// Returns the token of the page that follows `answer`, or an empty string if it is the last page.
    fn next_page(answer: &Self::Answer) -> &str;
    /// Appends the items of `page` to `whole`, and takes over its next page token.
    fn join(whole: &mut Self::Answer, page: Self::Answer);
}

macro_rules! calls {
    ($($client:ty {
        $($request:ident => $method:ident, $answer:ident $(, $streamed:ident)? $(for $purpose:expr)?;)+
    })+) => {$($(
        impl HasHeader for v1::$answer {
            fn header(&self) -> Option<&ResponseHeader> {
                self.header.as_ref()
            }
        }

        impl Call for v1::$request {
            type Answer = v1::$answer;

            // This future takes kilobytes, so box it. Otherwise every enclosing future would be as large, and every
            // crate that makes the call would compile it again.
            fn send(
                self,
                channel: Channel,
                timeout: Duration,
            ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send {
                async move {
                    let mut request = with_access_token(self);
                    request.set_timeout(timeout);
                    let mut service = <$client>::new(channel).max_decoding_message_size(pipe::limits::ANSWER_BYTES);
                    service.$method(request).await
                }
                .boxed()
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
        ConfirmHolderStoppedRequest => confirm_holder_stopped, ConfirmHolderStoppedResponse;
    }
    v1::lease_service_client::LeaseServiceClient<Channel> {
        AcquireWorkerRequest => acquire_worker, AcquireWorkerResponse, AcquireWorker
            for |r| if r.wait.is_some() { Purpose::Wait } else { Purpose::Other };
        CancelAcquireRequest => cancel_acquire, CancelAcquireResponse, CancelAcquire for |_| Purpose::Lease;
        RenewLeasesRequest => renew_leases, RenewLeasesResponse, RenewLeases for |_| Purpose::Lease;
        ReturnWorkerRequest => return_worker, ReturnWorkerResponse, ReturnWorker for |_| Purpose::Lease;
        RenewJobRequest => renew_job, RenewJobResponse;
        ReturnWorkerToPoolRequest => return_worker_to_pool, ReturnWorkerToPoolResponse;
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
        EnterJobRequest => enter_job, EnterJobResponse;
        ReportEnteredJobRequest => report_entered_job, ReportEnteredJobResponse;
        CheckVisitRequest => check_visit, CheckVisitResponse;
        GetJobOutputRequest => get_job_output, GetJobOutputResponse;
    }
    v1::agent_service_client::AgentServiceClient<Channel> {
        OpenSessionRequest => open_session, OpenSessionResponse;
        HeartbeatRequest => heartbeat, HeartbeatResponse;
        ReportCleaningRequest => report_cleaning, ReportCleaningResponse;
    }
    v1::callback_service_client::CallbackServiceClient<Channel> {
        CheckAgentRouteRequest => check_agent_route, CheckAgentRouteResponse;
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
    v1::host_service_client::HostServiceClient<Channel> {
        ListHostsRequest => list_hosts, ListHostsResponse;
        AddHostRequest => add_host, AddHostResponse;
        DrainHostRequest => drain_host, DrainHostResponse;
        RemoveHostRequest => remove_host, RemoveHostResponse;
        ReportProviderRequest => report_provider, ReportProviderResponse;
        AdoptHostsRequest => adopt_hosts, AdoptHostsResponse;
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
    ConfirmHolderStoppedRequest;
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
