//! The [`Client`] type and its generic methods for reads, writes and lists.
//!
//! A client is cheap to clone. Clones share their connections, their knowledge of the leader and of log time, their
//! request sequence and their leases. When the last clone is dropped, renewal stops and the leases expire.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use remuda_wire::v1::{GetTimeRequest, GetTimeResponse};
use remuda_wire::{FEATURE_LEVEL_MIN, reasons};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Code, Response, Status};

use crate::clock::{BootInstant, LogClock, deadline_after};
use crate::connections::Purpose;
use crate::endpoints::Endpoints;
use crate::error::{Error, Outcome};
use crate::lease::LeaseTable;
use crate::pages::Pages;
use crate::requests::{self, RequestIdAllocator, RequestTicket};
use crate::retry::{self, Attempt, CallOptions, CallResponse, HasHeader};
use crate::rpc::{Call, Paged, Write};
use crate::streams::LeaseCallStreams;

/// The maximum number of times that a write is sent, each time with a new request id, if the cluster rejects it as
/// mistimed (`REQUEST_TOO_OLD` or `WINDOW_TOO_LONG`).
const MAX_WRITE_ATTEMPTS: u32 = 2;

/// A client for a Remuda cluster.
///
/// The client finds the leader, retries calls when replicas fail, and renews its leases in the background. It is cheap
/// to clone, and clones share their connections and leases. When the last clone is dropped, renewal stops and the
/// leases expire.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
    /// The long-lived gRPC streams over which acquires, renewals and returns are multiplexed, or `None` if this client
    /// sends them as unary calls.
    streams: Option<Arc<LeaseCallStreams>>,
    /// A human-readable name for the lease holder, sent with each acquire.
    pub(crate) holder: Arc<str>,
    /// The function that tells the user why a call is taking long.
    pub(crate) warn: fn(&str),
    /// Whether calls carry the client's access token, if it has one.
    sends_token: bool,
    /// Whether a call is moved as soon as probes suggest that its replica is faulty.
    leaves_faulty_replicas: bool,
    /// How long to wait for a silent host, if the user has chosen a limit.
    host_timeout: Option<Duration>,
}

pub(crate) struct ClientInner {
    pub(crate) endpoints: Endpoints,
    pub(crate) clock: LogClock,
    pub(crate) requests: Arc<RequestIdAllocator>,
    pub(crate) leases: LeaseTable,
    /// The tasks that are cancelling abandoned acquires.
    pub(crate) cancellations: TaskTracker,
    /// Whether the last connection to an agent went through a replica, which makes it likely that the next connection
    /// needs a relay too.
    pub(crate) needs_relay: AtomicBool,
    /// Whether the cluster is known to have the feature level that this client relies on.
    pub(crate) has_minimum_level: AtomicBool,
    /// A token that is cancelled when the last clone of the client is dropped, which stops the background renewal of
    /// leases.
    pub(crate) closed: CancellationToken,
}

impl Drop for ClientInner {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

impl Client {
    /// Creates a client from the replicas' client endpoints, each written as `host:port` or `http://host:port`.
    ///
    /// One reachable replica is enough, because the client discovers the others through it. The client does not connect
    /// until it is first used.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if the list is empty or contains an invalid endpoint.
    pub fn new<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Ok(Self::from_endpoints(Endpoints::new(endpoints)?))
    }

    /// Creates a client that only uses the given endpoints. Use this instead of [`Client::new`] when the other replicas
    /// are not reachable from this machine.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::new`].
    pub fn fixed<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Ok(Self::from_endpoints(Endpoints::new(endpoints)?.fixed()))
    }

    /// Creates a client that picks one of the given endpoints at random and keeps using it for as long as it responds,
    /// even if it is not the leader.
    ///
    /// Use this for programs that run in thousands of instances, so that they spread across the replicas instead of all
    /// calling the leader. Like [`Client::fixed`], the client does not discover other replicas.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::new`].
    pub fn sticky<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Ok(Self::from_endpoints(Endpoints::new(endpoints)?.sticky()))
    }

    pub(crate) fn from_endpoints(endpoints: Endpoints) -> Self {
        // A closed tracker still accepts tasks, and waiting for it ends whenever it has none.
        let cancellations = TaskTracker::new();
        cancellations.close();
        let inner = ClientInner {
            cancellations,
            endpoints,
            clock: LogClock::default(),
            requests: RequestIdAllocator::new(),
            leases: LeaseTable::default(),
            needs_relay: AtomicBool::new(false),
            has_minimum_level: AtomicBool::new(false),
            closed: CancellationToken::new(),
        };
        Self::from_inner(Arc::new(inner))
    }

    pub(crate) fn from_inner(inner: Arc<ClientInner>) -> Self {
        let warn = |message: &str| tracing::warn!("{message}");
        Self {
            inner,
            streams: None,
            holder: Arc::default(),
            warn,
            sends_token: true,
            leaves_faulty_replicas: true,
            host_timeout: None,
        }
    }

    /// Returns a clone of this client that waits for a job's silent host for `timeout`, instead of for
    /// [`DEFAULT_AGENT_TIMEOUT`](crate::execution::DEFAULT_AGENT_TIMEOUT). The job keeps its lease meanwhile.
    #[must_use]
    pub fn with_host_timeout(&self, timeout: Duration) -> Self {
        Self { host_timeout: Some(timeout), ..self.clone() }
    }

    /// Returns the limit that was set with [`Client::with_host_timeout`], or `None` if the default applies.
    pub fn host_timeout(&self) -> Option<Duration> {
        self.host_timeout
    }

    /// Returns a clone of this client that sends no access token. Its calls are unary, because opening a shared stream
    /// requires an access token.
    #[doc(hidden)]
    #[must_use]
    pub fn without_token(&self) -> Self {
        Self { streams: None, sends_token: false, ..self.clone() }
    }

    /// Returns a clone of this client that calls `warn` when a worker's agent has not responded for a few
    /// seconds. It also does so when it has to guess which lease you mean. By default, these warnings are logged with
    /// `tracing`.
    #[must_use]
    pub fn warning_with(&self, warn: fn(&str)) -> Self {
        Self { warn, ..self.clone() }
    }

    /// Returns a clone of this client that records `holder` as the holder of each lease that it acquires. The name is
    /// only for display, such as `alice@laptop`, and can have at most 64 characters.
    #[must_use]
    pub fn held_by(&self, holder: &str) -> Self {
        Self { holder: holder.into(), ..self.clone() }
    }

    /// Returns a clone of this client that sends acquires, renewals, returns and cancellations over one shared gRPC
    /// stream.
    ///
    /// Concurrent calls are then sent, committed and answered in batches, which is much cheaper than the same number of
    /// unary calls. Methods, errors and retries work the same way, even when the leader changes. Responses arrive in
    /// the order in which the calls complete. The original client keeps using unary calls. A client has at most 4,000
    /// writes in flight, and further writes wait.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: remuda_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use remuda_client::{Acquire, wire::v1::JobOutcome};
    ///
    /// let client = client.streamed();
    /// let mut jobs = tokio::task::JoinSet::new();
    /// for number in 0..1_000 {
    ///     let client = client.clone();
    ///     jobs.spawn(async move {
    ///         let job = format!("build-{number}").parse()?;
    ///         let lease = client.acquire(&Acquire::new("pools/ci", job)).await?;
    ///         // .. work on lease.worker() ..
    ///         client.begin_return(lease.key(), JobOutcome::Success).await?;
    ///         Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
    ///     });
    /// }
    /// while let Some(done) = jobs.join_next().await {
    ///     done?.map_err(|error| error.to_string())?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn streamed(&self) -> Self {
        Self { streams: Some(LeaseCallStreams::new(&self.inner)), ..self.clone() }
    }

    /// Returns the replica endpoints that this client knows, both configured and discovered.
    pub fn endpoints(&self) -> &Endpoints {
        &self.inner.endpoints
    }

    /// Sends a read request of the gRPC API, such as `GetWorkerRequest`, and retries it for up to 10 seconds.
    ///
    /// # Errors
    /// Fails if the cluster refuses the request or no replica responds in time.
    pub async fn request<R: Call>(&self, request: R) -> Result<R::Answer, Error> {
        Ok(self.request_with(CallOptions::default(), request).await?.answer)
    }

    /// Sends a read request like [`Client::request`], but with the given timeouts and retry limits.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::request`].
    pub async fn request_with<R: Call>(
        &self,
        timeouts: CallOptions,
        request: R,
    ) -> Result<CallResponse<R::Answer>, Error> {
        self.call_with_purpose(request.purpose(), &timeouts, |attempt| self.send(request.clone(), attempt)).await
    }

    /// Sends a write request of the gRPC API, such as `CordonWorkerRequest`, and retries it for up to 10 seconds.
    ///
    /// The method adds a request id, which ensures that the write takes effect only once, no matter how often it is
    /// sent.
    ///
    /// # Errors
    /// Fails if the cluster refuses the request or no replica responds in time. [`Error::outcome`] tells whether the
    /// write may still have taken effect.
    pub async fn write<R: Write>(&self, request: R) -> Result<R::Answer, Error> {
        Ok(self.write_with(CallOptions::default(), request).await?.answer)
    }

    /// Sends a write request like [`Client::write`], but with the given timeouts and retry limits.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::write`].
    pub async fn write_with<R: Write>(
        &self,
        timeouts: CallOptions,
        request: R,
    ) -> Result<CallResponse<R::Answer>, Error> {
        let deadline = deadline_after(timeouts.total);
        let window = requests::limits::REQUEST_LIFETIME.max(timeouts.total);
        let mut attempts = 0;
        let mut outcome_unknown = false;

        loop {
            attempts += 1;
            let ticket = if request.waits() {
                self.allocate_unsequenced_ticket(window).await
            } else {
                self.allocate_request_ticket(window).await
            };
            // Failing to get a ticket sends no write, but the previous request may have taken effect.
            let ticket =
                ticket.map_err(|error| if outcome_unknown { error.with_outcome(Outcome::Unknown) } else { error })?;

            let total = deadline.saturating_duration_since(Instant::now());
            match self.write_with_ticket(&ticket, CallOptions { total, ..timeouts.clone() }, &request).await {
                Err(error) if error.needs_new_request() && attempts < MAX_WRITE_ATTEMPTS => {}
                // This happens if the cluster is restored from a backup during the call, because it then forgets all
                // earlier requests.
                Err(error) if error.is_mistimed() && request.is_fenced() && attempts < MAX_WRITE_ATTEMPTS => {
                    outcome_unknown = true;
                }
                // This request may have failed only because the previous one took effect.
                Err(error) if outcome_unknown => return Err(error.with_outcome(Outcome::Unknown)),
                done => return done,
            }
        }
    }

    /// Sends a write under a request id that the caller has already allocated (`ticket`), so that the caller can refer
    /// to the request later, for example to cancel it.
    pub(crate) async fn write_with_ticket<R: Write>(
        &self,
        ticket: &RequestTicket,
        timeouts: CallOptions,
        request: &R,
    ) -> Result<CallResponse<R::Answer>, Error> {
        self.call_with_purpose(request.purpose(), &timeouts.with_effect(), |attempt| {
            let mut request = request.clone();
            request.stamp(ticket.options(attempt.number));
            self.send(request, attempt)
        })
        .await
    }

    /// Sends one attempt of a call, over the shared stream if this client uses one.
    async fn send<R: Call>(&self, request: R, attempt: Attempt) -> Result<Response<R::Answer>, Status> {
        match &self.streams {
            Some(streams) => streams.send(request, attempt).await,
            None => request.send(attempt.channel, attempt.timeout).await,
        }
    }

    /// Sends a list request, fetches all pages and merges them into one response.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::request`].
    pub async fn list<R: Paged>(&self, request: R) -> Result<R::Answer, Error> {
        self.list_until(request, |_| false).await
    }

    /// Lists like [`Client::list`], but fetches no more pages once `is_enough` returns `true` for the merged response.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::request`].
    pub async fn list_until<R: Paged>(
        &self,
        request: R,
        is_enough: impl Fn(&R::Answer) -> bool + Sync,
    ) -> Result<R::Answer, Error> {
        let mut pages = self.pages(request);
        let mut merged = pages.next().await?;

        while !R::next_page(&merged).is_empty() && !is_enough(&merged) {
            let page = pages.next().await?;
            if pages.is_at_first_page() {
                merged = page;
            } else {
                R::join(&mut merged, page);
            }
        }
        Ok(merged)
    }

    /// Starts a list whose pages the caller fetches one by one, so that they need not all be in memory.
    pub fn pages<R: Paged>(&self, request: R) -> Pages<R> {
        Pages::new(self.clone(), request)
    }

    /// Returns a client that waits for a slow replica instead of moving to another.
    pub(crate) fn staying_with_faulty_replicas(&self) -> Self {
        Self { leaves_faulty_replicas: false, ..self.clone() }
    }

    /// Runs a custom gRPC call with the client's failover and retry logic. Use this for calls that this crate has no
    /// method for.
    ///
    /// `send` is invoked once per attempt, until the call succeeds, is refused or times out.
    ///
    /// # Errors
    /// Fails if the cluster refuses the request or no replica responds in time.
    pub async fn call<T, F, Fut>(&self, timeouts: &CallOptions, send: F) -> Result<CallResponse<T>, Error>
    where
        T: HasHeader,
        F: FnMut(Attempt) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_with_purpose(Purpose::Other, timeouts, send).await
    }

    async fn call_with_purpose<T, F, Fut>(
        &self,
        purpose: Purpose,
        timeouts: &CallOptions,
        send: F,
    ) -> Result<CallResponse<T>, Error>
    where
        T: HasHeader,
        F: FnMut(Attempt) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        retry::call(
            &self.inner.endpoints,
            &self.inner.clock,
            purpose,
            timeouts,
            self.sends_token,
            self.leaves_faulty_replicas,
            send,
        )
        .await
    }

    /// Allocates a request id for a write. The cluster rejects the request once `lifetime` has elapsed on its
    /// replicated clock (log time).
    pub(crate) async fn allocate_request_ticket(&self, lifetime: Duration) -> Result<RequestTicket, Error> {
        let now = self.log_time().await?;
        Ok(self.inner.requests.allocate_request_ticket(now, lifetime).await)
    }

    /// Allocates a request id without a sequence number, for a call that may wait for a long time. The cluster stores
    /// responses for retries until the client acknowledges them in sequence, so a slow numbered request would keep it
    /// from discarding all later responses.
    pub(crate) async fn allocate_unsequenced_ticket(&self, lifetime: Duration) -> Result<RequestTicket, Error> {
        let now = self.log_time().await?;
        Ok(self.inner.requests.allocate_unsequenced_ticket(now, lifetime))
    }

    /// Returns the time on the cluster's replicated clock (log time), in milliseconds. Estimates it from a recent
    /// response if possible, and otherwise asks a replica. Fails if the cluster is too old for this client's writes.
    async fn log_time(&self) -> Result<u64, Error> {
        if self.inner.has_minimum_level.load(Ordering::Relaxed)
            && let Some(now) = self.inner.clock.now(BootInstant::now())
        {
            return Ok(now);
        }

        let mut time = self.fetch_time().await?;
        if time.feature_level < FEATURE_LEVEL_MIN {
            // A follower of release 0.6.0 reports an outdated level while it replays the start of the log. Its response
            // has named the leader, which gets this call.
            time = self.fetch_time().await?;
        }
        check_feature_level(&time)?;
        self.inner.has_minimum_level.store(true, Ordering::Relaxed);
        Ok(time.header.ok_or_else(|| Error::incomplete_response("log time"))?.log_time_ms)
    }

    /// Checks that the cluster has the feature level that this client relies on. [`Client::write`] does so by itself.
    ///
    /// # Errors
    /// Fails with `UPGRADE_UNFINISHED` if the level is too low. Also fails if no replica responds in time.
    #[doc(hidden)]
    pub async fn check_cluster_level(&self) -> Result<(), Error> {
        self.log_time().await.map(drop)
    }

    /// Asks the replicas for the time on the cluster's replicated clock (log time), skipping those that do not know it.
    async fn fetch_time(&self) -> Result<GetTimeResponse, Error> {
        let has_log_time =
            |r: &tonic::Response<GetTimeResponse>| r.get_ref().header.as_ref().is_some_and(|h| h.log_time_ms > 0);
        let answered = self
            .call_with_purpose(Purpose::Lease, &CallOptions::default(), |attempt| async move {
                let response = GetTimeRequest {}.send(attempt.channel, attempt.timeout).await?;
                if has_log_time(&response) {
                    Ok(response)
                } else {
                    Err(Status::unavailable("the replica does not know log time"))
                }
            })
            .await?;
        Ok(answered.answer)
    }
}

/// Checks the feature level in a response to `GetTime`. An older cluster would silently ignore fields of requests.
///
/// # Errors
/// Fails with `UPGRADE_UNFINISHED` if the level is below that of release 0.6.0.
#[doc(hidden)]
pub fn check_feature_level(time: &GetTimeResponse) -> Result<(), Error> {
    if time.feature_level >= FEATURE_LEVEL_MIN {
        return Ok(());
    }
    let message = format!(
        "this release needs a cluster at feature level {FEATURE_LEVEL_MIN} or higher: upgrade the replicas, or run \
         `remuda cluster finish-upgrade` if they run 0.6.0"
    );
    Err(Error::local(reasons::UPGRADE_UNFINISHED.name, Code::FailedPrecondition, Outcome::Absent, message))
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.inner.endpoints.urls()).finish_non_exhaustive()
    }
}
