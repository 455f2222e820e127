//! A watch that goes on: events in order, each once, whatever happens to the replica that served them.
//!
//! Every part of the stream carries a token that resumes after it. When the stream breaks, the watch is opened again
//! elsewhere with the last token; what is no longer kept ends it with `REVISION_COMPACTED`, so that nothing is ever
//! skipped in silence. A watch "from now on" first asks where now is, since a stream that breaks before its first part
//! would otherwise begin later than the caller asked for.
//!
//! Invariants
//! * Revisions of events only grow.
//!
//! Never here: keeping events; filtering, which the cluster does.

use std::time::{Duration, Instant};

use remuda_wire::v1::event_service_client::EventServiceClient;
use remuda_wire::v1::{Event, ListPoolsRequest, WatchEventsRequest, WatchEventsResponse, Worker};
use tonic::{Code, Streaming};

use crate::backoff::RoundBackoff;
use crate::client::Client;
use crate::clock::BootInstant;
use crate::connections::{InUse, Purpose};
use crate::error::{Error, Outcome, reason};
use crate::identity::{self, Sender, wrong_cluster};
use crate::pipe;
use crate::retry::is_transient;
use crate::token::{Header, carrying, signed};

/// Bounds of a watch.
mod limits {
    use std::time::Duration;

    /// Bookmarks come this often, so that a token is never older.
    pub(super) const PROGRESS: Duration = Duration::from_secs(2);
    /// A stream that sends neither events nor bookmarks for this long is dead, whatever its connection says.
    pub(super) const SILENT: Duration = Duration::from_secs(8);
    /// A watch that no replica serves for this long is given up.
    pub(super) const GIVE_UP: Duration = Duration::from_secs(60);
    /// The answer to the opening call.
    pub(super) const OPEN: Duration = Duration::from_secs(5);
}

/// Where a watch starts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum From {
    /// At the next event.
    #[default]
    Now,
    /// At this revision.
    Revision(u64),
    /// After the part with this token.
    Token(String),
    /// With the current state of every worker, followed by events.
    Workers,
}

/// What to watch.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    /// `pools/{pool}`, `pools/{pool}/workers/{worker}`, or empty for all.
    pub parent: String,
    /// Only workers with these labels, in Kubernetes selector syntax.
    pub selector: String,
    /// Where to start.
    pub from: From,
    /// End after the events that exist when the watch is opened.
    pub no_follow: bool,
    /// Return an error if no replica serves the watch for this long; a minute by default.
    pub give_up: Option<Duration>,
}

/// One part of a watch.
#[derive(Debug, Clone, PartialEq)]
pub enum Part {
    /// All events of one revision that passed the filter.
    Events {
        /// The events, by ordinal.
        events: Vec<Event>,
        /// Token to resume after them.
        token: String,
    },
    /// Current state of workers, all at one revision; only with [`From::Workers`].
    Workers {
        /// The workers of this part.
        workers: Vec<Worker>,
        /// True for the first of these parts: discard workers from an earlier, interrupted listing.
        first: bool,
    },
    /// All events up to this revision have been delivered.
    Bookmark {
        /// The revision.
        revision: u64,
        /// Token to resume after it.
        token: String,
    },
}

/// A stream that was opened and does not go on.
fn unserved(message: &str) -> Error {
    Error::own(reason::UNREACHABLE, Code::Unavailable, Outcome::Absent, message)
}

/// A watch in progress.
#[derive(Debug)]
pub struct Changes {
    client: Client,
    options: WatchOptions,
    stream: Option<(String, Streaming<WatchEventsResponse>, InUse)>,
    /// The access token with which it was opened.
    access: Option<Header>,
    /// Resumes after the last part given out.
    token: Option<String>,
    /// The last revision whose events were given out, or that a bookmark passed.
    passed: u64,
    /// Events of a revision that comes in several messages, until its last one is here.
    gathered: Vec<Event>,
    first_workers: bool,
    /// Whether the open stream has not sent a message yet.
    is_new_stream: bool,
    tried: Vec<String>,
    backoff: RoundBackoff,
    /// When the first replica failed since one has served the watch. Who reads slowly has not waited for one.
    failing_since: Option<Instant>,
    over: bool,
}

impl Client {
    /// Watches events in order, each exactly once, and resumes at another replica when the stream breaks. Connects at the
    /// first [`Changes::next`].
    pub fn watch(&self, options: WatchOptions) -> Changes {
        Changes {
            client: self.clone(),
            options,
            stream: None,
            access: None,
            token: None,
            passed: 0,
            gathered: Vec::new(),
            first_workers: true,
            is_new_stream: true,
            tried: Vec::new(),
            backoff: RoundBackoff::default(),
            failing_since: None,
            over: false,
        }
    }
}

impl Changes {
    /// The next part; `None` at the end of a watch with `no_follow`. Dropping this future loses nothing.
    ///
    /// # Errors
    /// `REVISION_COMPACTED` if the requested events are no longer kept; `UNREACHABLE` and the like if no replica served the
    /// watch for a minute. After the latter, the next call tries again.
    pub async fn next(&mut self) -> Option<Result<Part, Error>> {
        while !self.over {
            if self.stream.is_none()
                && let Err(error) = self.open().await
            {
                match self.broken(&error).await {
                    Ok(()) => continue,
                    Err(error) => return Some(Err(error)),
                }
            }
            let Some((_, stream, _)) = &mut self.stream else { continue };
            let message = match tokio::time::timeout(limits::SILENT, stream.message()).await {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None)) if self.options.no_follow => {
                    self.over = true;
                    return None;
                }
                Ok(Ok(None)) => match self.broken(&unserved("the stream ended")).await {
                    Ok(()) => continue,
                    Err(error) => return Some(Err(error)),
                },
                Ok(Err(status)) => {
                    let error = Error::from_status(&status);
                    match self.broken(&error).await {
                        Ok(()) => continue,
                        Err(error) => return Some(Err(error)),
                    }
                }
                Err(_) => match self.broken(&unserved("the stream sent nothing for too long")).await {
                    Ok(()) => continue,
                    Err(error) => return Some(Err(error)),
                },
            };
            if let Err(error) = self.observe(&message) {
                match self.broken(&error).await {
                    Ok(()) => continue,
                    Err(error) => return Some(Err(error)),
                }
            }
            self.failing_since = None;
            self.tried.clear();
            self.backoff = RoundBackoff::default();
            if let Some(part) = self.take(message) {
                return Some(Ok(part));
            }
        }
        None
    }

    /// Token to resume after the last part returned.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Records the header of a message. Fails if the first message of a stream comes from another cluster.
    fn observe(&mut self, message: &WatchEventsResponse) -> Result<(), Error> {
        let (Some(header), Some((url, ..))) = (&message.header, &self.stream) else { return Ok(()) };
        let endpoints = &self.client.inner.endpoints;
        let sender = Sender::from_header(header);
        if std::mem::take(&mut self.is_new_stream) && !endpoints.observe(url, sender) {
            return Err(wrong_cluster(endpoints, url, Outcome::Absent));
        }
        if endpoints.follow(sender) {
            self.client.inner.clock.observe(header.log_time_ms, BootInstant::now());
        }
        Ok(())
    }

    fn take(&mut self, message: WatchEventsResponse) -> Option<Part> {
        let revision = message.header.as_ref().map_or(0, |h| h.revision);
        if !message.initial.is_empty() {
            let first = std::mem::replace(&mut self.first_workers, false);
            return Some(Part::Workers { workers: message.initial, first });
        }
        if let Some(event) = message.events.first() {
            if event.revision <= self.passed {
                // A replica that shows a revision again is wrong; the caller must not see it twice.
                tracing::warn!(
                    revision = event.revision,
                    passed = self.passed,
                    "ignoring a revision that the watch has delivered before"
                );
                return None;
            }
            let revision = event.revision;
            self.gathered.extend(message.events);
            if message.more {
                return None;
            }
            self.passed = revision;
            self.token = Some(message.resume_token.clone());
            let events = std::mem::take(&mut self.gathered);
            return Some(Part::Events { events, token: message.resume_token });
        }
        self.passed = self.passed.max(revision);
        self.token = Some(message.resume_token.clone());
        Some(Part::Bookmark { revision, token: message.resume_token })
    }

    async fn open(&mut self) -> Result<(), Error> {
        if self.options.from == From::Now && self.token.is_none() && !self.options.no_follow {
            let now = self.client.ask(ListPoolsRequest { page_size: 1, ..Default::default() }).await?;
            let revision = now.header.map(|h| h.revision).ok_or_else(|| Error::incomplete_response("header"))?;
            self.options.from = From::Revision(revision + 1);
        }
        let Some((chosen, in_use)) = self.client.inner.endpoints.choose_for(Purpose::Watch, &self.tried) else {
            tokio::time::sleep(self.backoff.pause(None)).await;
            self.tried.clear();
            return Ok(());
        };
        self.tried.push(chosen.url.clone());
        let endpoints = &self.client.inner.endpoints;
        let checked = identity::check(endpoints, &chosen, limits::OPEN).await;
        if !matches!(checked, Ok(true)) {
            endpoints.failed(&chosen.url);
            return Err(checked.err().unwrap_or_else(|| wrong_cluster(endpoints, &chosen.url, Outcome::Absent)));
        }
        let mut service = EventServiceClient::new(chosen.channel).max_decoding_message_size(pipe::limits::ANSWER_BYTES);
        let request = self.request();
        self.access = self.client.inner.endpoints.token();
        let opening = carrying(self.access.clone(), async { service.watch_events(signed(request)).await });
        let opened = tokio::time::timeout(limits::OPEN, opening).await;
        let failed = match opened {
            Ok(Ok(response)) => {
                self.stream = Some((chosen.url, response.into_inner(), in_use));
                self.is_new_stream = true;
                return Ok(());
            }
            Ok(Err(status)) => Error::from_status(&status),
            Err(_) => {
                let message = format!("{} did not answer within {:?}", chosen.url, limits::OPEN);
                Error::own(reason::DEADLINE_PASSED, Code::DeadlineExceeded, Outcome::Absent, message)
            }
        };
        self.client.inner.endpoints.failed(&chosen.url);
        Err(failed)
    }

    fn request(&self) -> WatchEventsRequest {
        let mut request = WatchEventsRequest {
            parent: self.options.parent.clone(),
            selector: self.options.selector.clone(),
            progress_interval: limits::PROGRESS.try_into().ok(),
            no_follow: self.options.no_follow,
            min_revision: self.passed,
            ..Default::default()
        };
        match (&self.token, &self.options.from) {
            (Some(token), _) | (None, From::Token(token)) => request.resume_token.clone_from(token),
            (None, From::Revision(revision)) => request.start_revision = *revision,
            (None, From::Workers) => request.send_initial = true,
            (None, From::Now) => {}
        }
        request
    }

    /// Leaves a stream that says nothing more.
    fn leave(&mut self) {
        if let Some((url, ..)) = self.stream.take() {
            self.client.inner.endpoints.failed(&url);
            self.first_workers = true;
            self.gathered.clear();
        }
    }

    /// Goes on elsewhere after an error, unless it is one that would be the same everywhere.
    async fn broken(&mut self, error: &Error) -> Result<(), Error> {
        tracing::debug!(%error, "a watch was interrupted; resuming it");
        self.leave();
        let endpoints = &self.client.inner.endpoints;
        let readmitted = error.code() == Code::Unauthenticated && endpoints.has_replaced_token(self.access.as_ref());
        if error.is("SLOW_CONSUMER") || readmitted {
            self.tried.clear();
            return Ok(());
        }
        if !is_transient(error) {
            self.over = true;
            return Err(error.clone().with_outcome(Outcome::Absent));
        }
        // At the first contact, where no replica is left that could fit.
        let misfits = error.is(reason::TLS_FAILED)
            && self.token.is_none()
            && (self.tried.is_empty() || self.tried.len() >= self.client.inner.endpoints.urls().len());
        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        if misfits || failing_since.elapsed() > self.options.give_up.unwrap_or(limits::GIVE_UP) {
            self.failing_since = None;
            return Err(error.clone().with_outcome(Outcome::Absent));
        }
        Ok(())
    }
}
