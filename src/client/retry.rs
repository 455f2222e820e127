//! One call, tried until it is answered, refused, or out of time.
//!
//! Every call of ours may be sent twice: reads have no effect, writes carry a request id, renewals and reports are
//! fenced by what they name. So whatever goes wrong on the way is tried again, at once at every other endpoint, and
//! once all were tried after a pause (see `RoundBackoff`). What a replica decided (a refusal, a bad field) is final.
//!
//! ```text
//!   send ──answer──────────────────────────────> done
//!    │└────a decision: NOT_FOUND, STALE_LEASE ──> error
//!    └─────UNAVAILABLE, timeout, broken stream ─> next endpoint ──none left──> pause ──> all again
//! ```
//!
//! Where all replicas fail in TLS, as with a wrong CA, the call ends at once: waiting would not mend it.
//!
//! Invariants
//! * Each attempt has a deadline, and all of them together have one.
//! * An error says `absent` only where every attempt that was not answered is known to have had no effect.
//!
//! Never here: what is sent.

use std::time::{Duration, Instant};

use remuda_wire::v1::ResponseHeader;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::backoff::RoundBackoff;
use crate::clock::{BootInstant, LogClock, deadline};
use crate::connections::{InUse, Purpose};
use crate::endpoints::{Chosen, Endpoints};
use crate::error::{Error, Outcome, reason};
use crate::identity::{self, Sender, wrong_cluster};
use crate::token::carrying;

/// Bounds of trying again.
mod limits {
    use std::time::Duration;

    /// The whole of a call that does not wait for anything: several elections.
    pub(super) const TOTAL: Duration = Duration::from_secs(10);
    /// One attempt of such a call: a replica that does not answer for this long is stopped or cut off.
    pub(super) const ATTEMPT: Duration = Duration::from_millis(2_500);
    /// What a waiting call gets beyond its wait, for the way there and back and one election.
    pub(super) const BEYOND_WAIT: Duration = Duration::from_secs(5);
}

/// A replica without room refuses what makes the state grow; others may have room.
const DISK_LOW: &str = "DISK_LOW";
/// A replica of an earlier release does not know the call; during an upgrade others do.
const UNKNOWN_METHOD: &str = "UNKNOWN_METHOD";
/// Refusals that a replica gives before it looks for the request's first answer, or because it is forgotten: an earlier
/// attempt may have had its effect, or may still have it.
const BLIND: [&str; 11] = [
    reason::REQUEST_TOO_OLD,
    DISK_LOW,
    UNKNOWN_METHOD,
    "AGENT_NOT_ENROLLED",
    "DIVERGED",
    "ROLE_MISSING",
    "TOKEN_EXPIRED",
    "TOKEN_NEEDED",
    "TOKEN_UNKNOWN",
    "TOO_MANY_OUTCOMES",
    "WINDOW_TOO_LONG",
];

/// How long a call is retried.
#[derive(Debug, Clone)]
pub struct Patience {
    /// Time for all attempts together, pauses included.
    pub total: Duration,
    /// Time for one attempt.
    pub attempt: Duration,
    /// Whether the call changes something. If so, a failure without an answer has [`Outcome::Unknown`].
    pub effect: bool,
    /// URL of the replica to try first, such as the one that issued a page token.
    pub first: Option<String>,
    /// Maximum number of attempts; the call fails with the error of the last one, even if time is left.
    pub attempts: u32,
}

impl Default for Patience {
    fn default() -> Self {
        Self { total: limits::TOTAL, attempt: limits::ATTEMPT, effect: false, first: None, attempts: u32::MAX }
    }
}

impl Patience {
    /// For a call that the replica answers only after up to `wait`.
    pub fn waiting(wait: Duration) -> Self {
        let total = wait.saturating_add(limits::BEYOND_WAIT);
        Self { total, attempt: total, ..Self::default() }
    }

    /// `total` for all attempts together, and about a quarter of it for each.
    pub fn within(total: Duration) -> Self {
        Self { total, attempt: (total / 4).clamp(limits::ATTEMPT.min(total), limits::ATTEMPT * 2), ..Self::default() }
    }

    /// A single attempt, for callers that retry themselves.
    pub fn once(total: Duration) -> Self {
        Self { total, attempt: total, attempts: 1, ..Self::default() }
    }

    /// The same for a call that changes something.
    #[must_use]
    pub fn with_effect(mut self) -> Self {
        self.effect = true;
        self
    }
}

/// An answer with a header, which says which replica made it and at which revision.
pub trait Headed {
    /// Field 1 of every response.
    fn header(&self) -> Option<&ResponseHeader>;
}

/// Each message of a stream has its own header.
impl<M> Headed for Streaming<M> {
    fn header(&self) -> Option<&ResponseHeader> {
        None
    }
}

/// One attempt, as the closure that sends it gets it.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// Connection to send on.
    pub channel: Channel,
    /// Its URL.
    pub url: String,
    /// The deadline to set.
    pub timeout: Duration,
    /// Counted from 1.
    pub number: u32,
}

/// An answer, and how it was obtained.
#[derive(Debug)]
pub struct Answered<T> {
    /// The answer.
    pub answer: T,
    /// URL of the replica that answered.
    pub url: String,
    /// When the attempt that was answered was sent.
    pub sent: BootInstant,
    /// Number of the attempt that was answered, from 1.
    pub attempt: u32,
}

/// Tries until answered, refused or out of time.
pub(crate) async fn call<T, F, Fut>(
    endpoints: &Endpoints,
    clock: &LogClock,
    purpose: Purpose,
    patience: &Patience,
    mut send: F,
) -> Result<Answered<T>, Error>
where
    T: Headed,
    F: FnMut(Attempt) -> Fut,
    Fut: Future<Output = Result<Response<T>, Status>>,
{
    let mut retry = Retry::new(purpose, patience);
    loop {
        let Some((chosen, _in_use)) = retry.choose(endpoints) else {
            retry.pause().await?;
            continue;
        };
        let checked = identity::check(endpoints, &chosen, retry.attempt_timeout()?).await;
        let Chosen { url, channel } = chosen;
        match checked {
            Ok(true) => {}
            Ok(false) => {
                retry.skip(endpoints, &url, Outcome::Absent);
                continue;
            }
            Err(error) => {
                retry.attempts = retry.attempts.saturating_add(1);
                retry.failed(endpoints, &url, error)?;
                continue;
            }
        }
        let attempt = retry.begin(&url, channel)?;
        let (number, timeout, sent) = (attempt.number, attempt.timeout, BootInstant::now());
        let token = endpoints.token();
        let sending = carrying(token.clone(), async { send(attempt).await });
        match tokio::time::timeout(timeout, sending).await {
            Ok(Ok(response)) => {
                let answer = response.into_inner();
                if let Some(header) = answer.header() {
                    if !is_ours(endpoints, &url, Sender::from_header(header)) {
                        retry.skip(endpoints, &url, Outcome::Unknown);
                        continue;
                    }
                    clock.observe(header.log_time_ms, BootInstant::now());
                }
                endpoints.succeeded(&url);
                return Ok(Answered { answer, url, sent, attempt: number });
            }
            Ok(Err(status)) => {
                let error = Error::from_status(&status).with_endpoint(&url);
                if Sender::from_error(&error).is_some_and(|sender| !is_ours(endpoints, &url, sender)) {
                    retry.skip(endpoints, &url, error.outcome());
                    continue;
                }
                if error.is(reason::REQUEST_TOO_OLD) {
                    clock.forget();
                }
                // With another token it is another call, and this one had no effect.
                if error.code() != Code::Unauthenticated || !endpoints.has_replaced_token(token.as_ref()) {
                    retry.failed(endpoints, &url, error)?;
                }
            }
            Err(_) => retry.failed(endpoints, &url, silent(&url, timeout))?,
        }
    }
}

/// Records a response from an endpoint that has passed its check. Returns `false` if it came from another cluster nevertheless.
fn is_ours(endpoints: &Endpoints, url: &str, sender: Sender<'_>) -> bool {
    if sender.cluster.is_empty() {
        // Responses on a stream of calls do not repeat the id.
        if sender.is_serving {
            endpoints.served();
        }
        return true;
    }
    endpoints.observe(url, sender)
}

/// The state of one call between its attempts.
struct Retry<'a> {
    purpose: Purpose,
    patience: &'a Patience,
    deadline: Instant,
    attempts: u32,
    round: Round,
    backoff: RoundBackoff,
    /// An attempt that was not answered may have had an effect.
    unknown: bool,
    last: Option<Error>,
}

/// The failures since the last pause. Each endpoint is tried once in a round.
#[derive(Default)]
struct Round {
    tried: Vec<String>,
    /// How many of them do not fit this client in TLS: nothing that passes by itself.
    misfits: usize,
    /// The refusal of a replica that lacks the call, or disk space for it.
    lacking: Option<Error>,
    /// The error of a replica that responded but cannot serve the call yet.
    busy: Option<Error>,
}

impl<'a> Retry<'a> {
    fn new(purpose: Purpose, patience: &'a Patience) -> Self {
        Self {
            purpose,
            patience,
            deadline: deadline(patience.total),
            attempts: 0,
            round: Round::default(),
            backoff: RoundBackoff::default(),
            unknown: false,
            last: None,
        }
    }

    fn choose(&self, endpoints: &Endpoints) -> Option<(Chosen, InUse)> {
        let first = self.patience.first.as_ref().filter(|url| !self.round.tried.contains(url));
        let first = first.and_then(|url| endpoints.at_for(self.purpose, url));
        first.or_else(|| endpoints.choose_for(self.purpose, &self.round.tried))
    }

    /// Returns the timeout of the next attempt, or the call's error if no time is left.
    fn attempt_timeout(&mut self) -> Result<Duration, Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(self.out_of_time()) } else { Ok(self.patience.attempt.min(left)) }
    }

    fn begin(&mut self, url: &str, channel: Channel) -> Result<Attempt, Error> {
        let timeout = self.attempt_timeout()?;
        self.attempts = self.attempts.saturating_add(1);
        Ok(Attempt { channel, url: url.to_owned(), timeout, number: self.attempts })
    }

    /// Skips an endpoint of another cluster. Errors of the client's own cluster say more, so this replaces none of them.
    fn skip(&mut self, endpoints: &Endpoints, url: &str, outcome: Outcome) {
        tracing::debug!(url, "skipping an endpoint of another cluster");
        endpoints.failed(url);
        self.round.tried.push(url.to_owned());
        self.unknown |= outcome == Outcome::Unknown;
        self.last.get_or_insert_with(|| wrong_cluster(endpoints, url, outcome));
    }

    /// Returns an error that another attempt would give as well; after any other the call goes on.
    fn failed(&mut self, endpoints: &Endpoints, url: &str, error: Error) -> Result<(), Error> {
        self.round.tried.push(url.to_owned());
        if error.is(DISK_LOW) || error.is(UNKNOWN_METHOD) {
            self.round.lacking = Some(error.clone());
        } else if !is_transient(&error) {
            return Err(self.judged(error));
        } else if error.said_by_cluster() {
            self.round.busy = Some(error.clone());
        }
        tracing::debug!(url, attempt = self.attempts, %error, "an attempt failed");
        // A replica of an earlier release is still a good choice for other calls.
        if !error.is(UNKNOWN_METHOD) {
            endpoints.failed(url);
        }
        self.unknown |= error.outcome() == Outcome::Unknown;
        self.round.misfits += usize::from(error.is(reason::TLS_FAILED));
        self.last = Some(error);
        if self.attempts >= self.patience.attempts { Err(self.out_of_time()) } else { Ok(()) }
    }

    /// Waits before another round, or returns the call's error if another round cannot help.
    async fn pause(&mut self) -> Result<(), Error> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        // Every replica that responded lacks something. Endpoints that are down may stay down, so the call does not wait for them.
        let is_refused = self.round.lacking.is_some() && self.round.busy.is_none();
        if left.is_zero() || is_refused || self.round.misfits == self.round.tried.len() {
            return Err(self.out_of_time());
        }
        let round = std::mem::take(&mut self.round);
        let pause = self.backoff.pause(round.busy.as_ref());
        if round.lacking.is_some() {
            self.last = round.busy;
        }
        tokio::time::sleep(pause.min(left)).await;
        Ok(())
    }

    /// A decision. One that the cluster made without looking for the request's first answer does not tell what became of
    /// earlier attempts; one that something on the way made does not even tell what became of this one.
    fn judged(&mut self, error: Error) -> Error {
        if !error.said_by_cluster() {
            self.unknown |= error.outcome() == Outcome::Unknown;
            return error.with_outcome(self.outcome());
        }
        let blind = BLIND.iter().any(|reason| error.is(reason));
        if blind && self.unknown && self.patience.effect { error.with_outcome(Outcome::Unknown) } else { error }
    }

    /// What is known of the effect of all attempts that were not answered.
    fn outcome(&self) -> Outcome {
        if self.unknown && self.patience.effect { Outcome::Unknown } else { Outcome::Absent }
    }

    fn out_of_time(&mut self) -> Error {
        let outcome = self.outcome();
        let refusal = self.round.lacking.take().map(|lacking| self.round.busy.take().unwrap_or(lacking));
        match refusal.or_else(|| self.last.take()) {
            Some(error) => error.with_outcome(outcome),
            None => Error::own(
                reason::DEADLINE_PASSED,
                Code::DeadlineExceeded,
                outcome,
                "no time was left to send the call",
            ),
        }
    }
}

/// An attempt that was not answered in its time.
pub(crate) fn silent(url: &str, timeout: Duration) -> Error {
    let message = format!("{url} did not answer within {timeout:?}");
    Error::own(reason::DEADLINE_PASSED, Code::DeadlineExceeded, Outcome::Unknown, message)
}

/// Whether another attempt can bring another answer.
pub(crate) fn is_transient(error: &Error) -> bool {
    match error.code() {
        Code::Unavailable | Code::DeadlineExceeded => true,
        // Without a reason of ours these come from the transport: a broken connection, a reset stream, load shed.
        Code::Cancelled | Code::Unknown | Code::Internal | Code::ResourceExhausted => !error.said_by_cluster(),
        Code::Ok
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::DataLoss
        | Code::Unauthenticated => false,
    }
}
