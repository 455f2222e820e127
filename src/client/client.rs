//! The client: one handle for all calls to a cluster.
//!
//! It is cheap to clone; clones share connections, what is known of the leader and of log time, the request sequence,
//! and the leases held. When the last clone goes, renewal stops and the leases run out.
//!
//! Never here: what any one call means.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::v1::{GetTimeRequest, GetTimeResponse};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::clock::{BootInstant, LogClock, deadline};
use crate::connections::Purpose;
use crate::endpoints::Endpoints;
use crate::error::{Error, Outcome, reason};
use crate::lease::Leases;
use crate::requests::{self, Requests, Ticket};
use crate::retry::{self, Answered, Attempt, Headed, Patience};
use crate::rpc::{Call, Paged, Write};
use crate::streams::Streams;

/// How often a list is begun anew because its pages expired, before the error is given back.
const LIST_ANEW: u32 = 3;
/// How often a write that the cluster found too old is made, before the error is given back.
const WRITE_ANEW: u32 = 2;

/// A client of a cluster. Clones are cheap and share connections and leases.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    /// Set where leases go over streams.
    streams: Option<Arc<Streams>>,
    /// Who asks for workers, for people.
    pub(crate) holder: Arc<str>,
}

pub(crate) struct Inner {
    pub(crate) endpoints: Endpoints,
    pub(crate) clock: LogClock,
    pub(crate) requests: Arc<Requests>,
    pub(crate) leases: Leases,
    /// Ends the background renewal.
    pub(crate) closed: CancellationToken,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

impl Client {
    /// Creates a client from client endpoints of the replicas, `host:port` or `http://host:port`. One reachable replica is
    /// enough; the others are learned from it. It connects on first use.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the list is empty or contains something that is not an endpoint.
    pub fn new<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Ok(Self::over(Endpoints::new(endpoints)?))
    }

    /// Like [`Client::new`], but uses only these endpoints, for clients that cannot reach the others.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn fixed<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Ok(Self::over(Endpoints::new(endpoints)?.fixed()))
    }

    /// Like [`Client::fixed`], but stays with one of the endpoints, chosen at random, for as long as it answers, whether or
    /// not it leads. For programs that run in thousands: they spread over the replicas and do not all call the leader.
    ///
    /// # Errors
    /// As [`Client::new`].
    pub fn sticky<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Ok(Self::over(Endpoints::new(endpoints)?.sticky()))
    }

    pub(crate) fn over(endpoints: Endpoints) -> Self {
        let inner = Inner {
            endpoints,
            clock: LogClock::default(),
            requests: Requests::new(),
            leases: Leases::default(),
            closed: CancellationToken::new(),
        };
        Self::of(Arc::new(inner))
    }

    pub(crate) fn of(inner: Arc<Inner>) -> Self {
        Self { inner, streams: None, holder: Arc::default() }
    }

    /// The same client, which says with each lease who holds it, such as `alice@laptop`: for people, at most 64 characters.
    #[must_use]
    pub fn held_by(&self, holder: &str) -> Self {
        Self { holder: holder.into(), ..self.clone() }
    }

    /// The same client, which sends acquires, renewals, returns and cancels over one shared gRPC stream. Concurrent calls
    /// are then sent, committed and answered in batches, which costs a fraction of as many unary calls.
    ///
    /// Methods, errors and retries stay the same, also when the leader changes. Answers arrive as calls end, not in the
    /// order of sending. The original client keeps using unary calls. At most 4,000 writes of a client are in flight;
    /// further ones wait.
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
        Self { streams: Some(Streams::of(&self.inner)), ..self.clone() }
    }

    /// The replicas that this client knows, configured and learned.
    pub fn endpoints(&self) -> &Endpoints {
        &self.inner.endpoints
    }

    /// Sends a read request of the gRPC API, such as `GetWorkerRequest`, and retries it for up to 10 s.
    ///
    /// # Errors
    /// The refusal of the cluster, or that no replica answered.
    pub async fn ask<R: Call>(&self, request: R) -> Result<R::Answer, Error> {
        Ok(self.ask_with(Patience::default(), request).await?.answer)
    }

    /// Like [`Client::ask`], with other time limits.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub async fn ask_with<R: Call>(&self, patience: Patience, request: R) -> Result<Answered<R::Answer>, Error> {
        self.call_for(request.purpose(), &patience, |attempt| self.send(request.clone(), attempt)).await
    }

    /// Sends a write request of the gRPC API, such as `CordonWorkerRequest`, and retries it for up to 10 s. The request id
    /// that this method adds makes sure that it takes effect once, however often it is sent.
    ///
    /// # Errors
    /// The refusal of the cluster, or that no replica answered. [`Error::outcome`] says whether the write may have happened.
    pub async fn write<R: Write>(&self, request: R) -> Result<R::Answer, Error> {
        Ok(self.write_with(Patience::default(), request).await?.answer)
    }

    /// Like [`Client::write`], with other time limits.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn write_with<R: Write>(&self, patience: Patience, request: R) -> Result<Answered<R::Answer>, Error> {
        let deadline = deadline(patience.total);
        let window = requests::limits::WINDOW.max(patience.total);
        let (mut made, mut unknown) = (0, false);
        loop {
            made += 1;
            let ticket = if request.waits() { self.separate_ticket(window).await } else { self.ticket(window).await };
            // This has sent nothing, but the first one may have had its effect.
            let ticket = ticket.map_err(|error| if unknown { error.with_outcome(Outcome::Unknown) } else { error })?;
            let total = deadline.saturating_duration_since(Instant::now());
            match self.write_under(&ticket, Patience { total, ..patience.clone() }, &request).await {
                Err(error) if error.was_too_old() && made < WRITE_ANEW => {}
                // So ends a call during which the cluster was restored from a backup: it forgets all requests of before.
                Err(error) if error.is(reason::REQUEST_TOO_OLD) && request.is_fenced() && made < WRITE_ANEW => {
                    unknown = true;
                }
                // Perhaps only because the first one had its effect.
                Err(error) if unknown => return Err(error.with_outcome(Outcome::Unknown)),
                done => return done,
            }
        }
    }

    /// Writes under a ticket that the caller keeps.
    pub(crate) async fn write_under<R: Write>(
        &self,
        ticket: &Ticket,
        patience: Patience,
        request: &R,
    ) -> Result<Answered<R::Answer>, Error> {
        self.call_for(request.purpose(), &patience.with_effect(), |attempt| {
            let mut request = request.clone();
            request.stamp(ticket.options(attempt.number));
            self.send(request, attempt)
        })
        .await
    }

    /// Sends one attempt.
    async fn send<R: Call>(&self, request: R, attempt: Attempt) -> Result<Response<R::Answer>, Status> {
        match &self.streams {
            Some(streams) => streams.send(request, attempt).await,
            None => request.send(attempt.channel, attempt.timeout).await,
        }
    }

    /// Sends a list request and collects all pages.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub async fn list<R: Paged>(&self, request: R) -> Result<R::Answer, Error> {
        let mut begun = 0;
        loop {
            begun += 1;
            match self.list_once(request.clone()).await {
                // The replica that kept the pages is gone or forgot them: the list begins anew elsewhere.
                Err(e) if e.is("PAGE_EXPIRED") && begun < LIST_ANEW => {}
                done => return done,
            }
        }
    }

    async fn list_once<R: Paged>(&self, mut request: R) -> Result<R::Answer, Error> {
        let first = self.ask_with(Patience::default(), request.clone()).await?;
        let (mut whole, url) = (first.answer, first.url);
        while !R::next_page(&whole).is_empty() {
            request.at_page(R::next_page(&whole).to_owned());
            // A page token belongs to the replica that made it.
            let patience = Patience { first: Some(url.clone()), ..Patience::default() };
            let page = self.ask_with(patience, request.clone()).await?;
            R::join(&mut whole, page.answer);
        }
        Ok(whole)
    }

    /// Retries any call until it is answered, refused or out of time, for gRPC calls that this crate does not know.
    ///
    /// # Errors
    /// The refusal of the cluster, or that no replica answered.
    pub async fn call<T, F, Fut>(&self, patience: &Patience, send: F) -> Result<Answered<T>, Error>
    where
        T: Headed,
        F: FnMut(Attempt) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_for(Purpose::Other, patience, send).await
    }

    async fn call_for<T, F, Fut>(&self, purpose: Purpose, patience: &Patience, send: F) -> Result<Answered<T>, Error>
    where
        T: Headed,
        F: FnMut(Attempt) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        retry::call(&self.inner.endpoints, &self.inner.clock, purpose, patience, send).await
    }

    /// A new request id, good for `window` of log time from now on.
    pub(crate) async fn ticket(&self, window: Duration) -> Result<Ticket, Error> {
        let now = self.log_time().await?;
        Ok(self.inner.requests.ticket(now, window).await)
    }

    /// The same for a request that may wait for long. It is outside the sequence, so that the cluster can forget the answers of
    /// later requests meanwhile.
    pub(crate) async fn separate_ticket(&self, window: Duration) -> Result<Ticket, Error> {
        let now = self.log_time().await?;
        Ok(self.inner.requests.separate_ticket(now, window))
    }

    /// Log time, from a recent answer or else asked for.
    async fn log_time(&self) -> Result<u64, Error> {
        match self.inner.clock.now(BootInstant::now()) {
            Some(now) => Ok(now),
            None => self.ask_log_time().await,
        }
    }

    /// Asks for log time; a replica that does not know it is passed over.
    async fn ask_log_time(&self) -> Result<u64, Error> {
        let known =
            |r: &tonic::Response<GetTimeResponse>| r.get_ref().header.as_ref().is_some_and(|h| h.log_time_ms > 0);
        let answered = self
            .call_for(Purpose::Lease, &Patience::default(), |attempt| async move {
                let response = GetTimeRequest {}.send(attempt.channel, attempt.timeout).await?;
                if known(&response) {
                    Ok(response)
                } else {
                    Err(Status::unavailable("the replica does not know log time"))
                }
            })
            .await?;
        let header = answered.answer.header.ok_or_else(|| Error::bad_answer("log time"))?;
        Ok(header.log_time_ms)
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.inner.endpoints.urls()).finish_non_exhaustive()
    }
}
