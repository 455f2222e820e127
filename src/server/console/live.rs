//! The stream of server-sent events that keeps the console up to date.
//!
//! | event | content | when |
//! |---|---|---|
//! | `state` | the serving replica, the leader and each pool's counts | each second on change, else every few seconds |
//! | `workers` | changed workers in the displayed pools, and the names of removed ones | a few times a second |
//! | `events` | new events; routine lease events are separate and optional | together with `workers` |
//! | `stale` | how long this replica has been without a leader | every second without a leader |
//! | `gone` | none; events were missed, so the page must reload its data | after a long disconnection |
//!
//! A worker that changes several times between two messages is sent once. A broken stream resumes from the id of its
//! last message. The stream never waits for a leader, because stale data with its age is better than none.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use axum::body::Body;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use remuda_registry::account::{Role, Scope};
use remuda_registry::{PoolId, Revision, WorkerId};
use remuda_wire::convert::event::event_to_proto;
use remuda_wire::convert::pool::worker_counts_to_proto;
use remuda_wire::json::to_json;
use remuda_wire::mask::ReadMask;
use remuda_wire::{name, v1};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Interval;

use super::{Console, call, files, session};
use crate::access::Origin;
use crate::access::{About, Caller};
use crate::hub::{Batch, RecentEvents, is_in_scope};
use crate::lists::worker_list;
use crate::metrics::OpenWatch;
use crate::replica::Replica;
use crate::util::ticks;
use crate::watch::resume;
use crate::watch::routine::is_routine;

/// Timing and size limits of the stream.
mod limits {
    use std::time::Duration;

    /// The interval at which changes are batched. People cannot follow faster updates.
    pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(250);
    /// The interval at which pool counts are checked for changes.
    pub(super) const STATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
    /// The interval at which unchanged state is sent again, so that the page knows it is still current.
    pub(super) const STATE_RESEND_INTERVAL: Duration = Duration::from_secs(5);
    /// The maximum number of revisions whose events are read from the in-memory event buffer at once.
    pub(super) const MAX_REVISIONS_PER_READ: usize = 1_024;
    /// The maximum number of events in one message to the browser, counted separately for routine lease events and all
    /// others. Larger bursts are better read on the events page.
    pub(super) const MAX_EVENTS_PER_MESSAGE: usize = 2_000;
}

/// The fields of workers that the console shows in lists; `web/api.js` asks for the same.
const WORKER_LIST_FIELDS: [&str; 21] = [
    "name",
    "state",
    "labels",
    "uses",
    "agent",
    "execution_endpoint",
    "cordon",
    "obligations",
    "run",
    "handover",
    "lease.job_id",
    "lease.epoch",
    "lease.granted_at",
    "maintenance.reason",
    "maintenance.subject",
    "maintenance.actor",
    "maintenance.actor_reason",
    "maintenance.retry_at_ms",
    "maintenance.given_up",
    "retired_reason",
    "since",
];
static WORKER_LIST_MASK: LazyLock<ReadMask> = LazyLock::new(|| ReadMask::new("remuda.v1.Worker", WORKER_LIST_FIELDS));

/// The query parameters of `/api/live`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct LiveQuery {
    /// A comma-separated list of the pools whose workers are displayed, or `-` for all.
    #[serde(default)]
    pools: String,
    /// `1` to include routine lease events.
    #[serde(default)]
    routine: String,
    /// The id of the last message that the browser received on an earlier stream. The new stream resumes after it.
    #[serde(default)]
    after: String,
    /// `1` to end the stream once it has caught up. Some proxies forward nothing until a response ends.
    #[serde(default)]
    brief: String,
    /// The key of the sign-in cookie. A browser cannot add a header to this request.
    #[serde(default)]
    key: String,
}

/// The pools whose workers the page displays.
#[derive(Debug, PartialEq, Eq)]
enum DisplayedPools {
    All,
    Of(BTreeSet<PoolId>),
}

impl DisplayedPools {
    fn new(pools: &str) -> Self {
        let named = pools.split(',').filter(|pool| name::is_id(pool)).map(PoolId::from);
        if pools == "-" { Self::All } else { Self::Of(named.collect()) }
    }

    fn includes_worker(&self, worker: &WorkerId) -> bool {
        match self {
            Self::All => true,
            Self::Of(pools) => pools.contains(&worker.pool),
        }
    }
}

/// Handles `GET /api/live` by opening the event stream.
pub(super) async fn live(
    State(console): State<Arc<Console>>,
    ConnectInfo(from): ConnectInfo<Origin>,
    Query(query): Query<LiveQuery>,
    headers: HeaderMap,
) -> Response {
    let Some(open) = &console.backend(from) else {
        return call::rejection_response(StatusCode::SERVICE_UNAVAILABLE, "this replica is starting");
    };
    let token = session::usable_token(open, session::token(open, &headers, &query.key)).await;
    let caller = match session::identify(open, token).await {
        Ok(caller) => caller,
        Err(failure) => return call::error_response(&open.replica.status(failure)),
    };
    // A browser that reconnects automatically sends the last message's id in a header.
    let resumed = headers.get("last-event-id").and_then(|id| id.to_str().ok()).unwrap_or(&query.after);
    let stream = LiveStream::new(open.replica.clone(), caller, &console, &query, resumed);
    let messages = stream::unfold(stream, |mut live| async move {
        let message = live.next().await?;
        Some((Ok::<_, Infallible>(message), live))
    });
    // Without this header, nginx buffers the response.
    let headers = [(header::CONTENT_TYPE, "text/event-stream"), (HeaderName::from_static("x-accel-buffering"), "no")];
    (headers, Body::from_stream(messages)).into_response()
}

/// The changes collected since the previous message.
#[derive(Default)]
struct PendingChanges {
    /// The displayed workers that have changed.
    workers: BTreeSet<WorkerId>,
    events: Vec<Value>,
    /// The events of normal leasing and cleaning. They are kept apart from other events because browser tabs share the
    /// stream and only some of them want these.
    routine: Vec<Value>,
    /// True if events were dropped because of the limit per message.
    more: bool,
}

/// The state of one browser's event stream.
struct LiveStream {
    replica: Arc<Replica>,
    caller: Arc<Caller>,
    /// The pools that the caller may access. Events without a pool are sent only to callers with access to all pools.
    own: Scope,
    /// True if the caller may make changes.
    write: bool,
    encrypted: bool,
    /// The `pools` parameter, echoed back so that the page knows which workers the stream covers.
    requested_pools: String,
    shown: DisplayedPools,
    routine: bool,
    brief: bool,
    /// The next revision whose events this stream has to send.
    next: Revision,
    ready: VecDeque<String>,
    ticks: Interval,
    /// The pool state that was last sent. `state_sent_at` holds the time.
    last_state: Value,
    state_sent_at: Option<Instant>,
    state_polled_at: Instant,
    _watching: OpenWatch,
}

impl LiveStream {
    fn new(replica: Arc<Replica>, caller: Arc<Caller>, console: &Console, query: &LiveQuery, resumed: &str) -> Self {
        let (own, role) = replica.node.read(|state| (caller.scope(state), caller.role(state)));
        let head = replica.hub.head();
        let mut ready = VecDeque::new();
        let after = resume_revision(&replica.node.cluster_id(), resumed);
        if after.is_none() && !resumed.is_empty() {
            ready.push_back(format_server_sent_event("gone", None, &json!({})));
        }

        // A new page loads its data after the stream is open, so it misses nothing in between.
        let next = Revision(after.unwrap_or(head).0 + 1);
        Self {
            own,
            encrypted: console.encrypted,
            write: role.map_or(console.write, |role| (Role::Operator..=Role::Admin).contains(&role)),
            caller,
            requested_pools: query.pools.clone(),
            shown: DisplayedPools::new(&query.pools),
            routine: query.routine == "1",
            brief: query.brief == "1",
            next,
            ready,
            ticks: ticks::aligned_interval(limits::BATCH_INTERVAL),
            last_state: Value::Null,
            state_sent_at: None,
            state_polled_at: Instant::now(),
            _watching: replica.metrics.open_watch("console"),
            replica,
        }
    }

    /// Returns the next server-sent event. Returns `None` if the caller has lost access, the replica is closing, or the
    /// stream was asked to end once it has caught up (`brief`) and has done so.
    async fn next(&mut self) -> Option<String> {
        loop {
            let begins = self.state_sent_at.is_none();
            if self.state_sent_at.is_none() || self.state_polled_at.elapsed() >= limits::STATE_POLL_INTERVAL {
                // The account may have been removed since the stream opened. The browser gets the error when it
                // reconnects.
                self.caller.ask(&self.replica.node, About::None).ok()?;
                self.poll_state();
            }
            if begins && self.brief {
                self.collect_changes();
            }

            if let Some(message) = self.ready.pop_front() {
                return Some(message);
            }
            if self.brief {
                return None;
            }

            tokio::select! {
                _ = self.ticks.tick() => {}
                () = self.replica.closing.cancelled() => return None,
            }
            self.collect_changes();
        }
    }

    /// Queues a `state` message with the pool summaries for the browser, unless the same summaries were sent recently.
    /// Also queues a `stale` message if this replica has no contact with a leader.
    fn poll_state(&mut self) {
        self.state_polled_at = Instant::now();
        let stale = !self.replica.health.has_contact();
        if stale {
            let age = self.replica.node.contact_age().map_or(0, |age| age.as_millis());
            self.ready.push_back(format_server_sent_event(
                "stale",
                None,
                &json!({ "ageMs": u64::try_from(age).unwrap_or(u64::MAX) }),
            ));
        }

        let last_state = json!({ "pools": self.pool_summaries(), "stale": stale });
        let sent_recently = self.state_sent_at.is_some_and(|at| at.elapsed() < limits::STATE_RESEND_INTERVAL);
        if sent_recently && last_state == self.last_state {
            return;
        }

        let header = self.replica.header(self.replica.node.applied().borrow().revision, stale);
        let state = json!({
            "header": to_json("remuda.v1.ResponseHeader", &header),
            "pools": last_state["pools"],
            "shown": self.requested_pools,
            "write": self.write,
            "encrypted": self.encrypted,
            "account": self.caller.account().map(|_| self.caller.name()),
            "build": *files::FILES_HASH,
        });

        // All processed changes are already queued, so the stream can be resumed from this message.
        self.ready.push_back(format_server_sent_event("state", Some(&self.resume_token()), &state));
        (self.last_state, self.state_sent_at) = (last_state, Some(Instant::now()));
    }

    /// Returns the caller's pools with their counts but without their settings.
    fn pool_summaries(&self) -> Vec<Value> {
        let to_u32 = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let pools = self.replica.node.read(|state| {
            let shown = state.pools().filter(|pool| pool.closed.is_none() && self.own.covers(&pool.id));
            let pools = shown.map(|pool| {
                let counts = state.pool_counts(&pool.id).unwrap_or_default();
                v1::Pool {
                    name: name::pool_name(&pool.id),
                    etag: pool.generation.to_string(),
                    workers: Some(worker_counts_to_proto(counts.by_state.map(to_u32))),
                    waiting: to_u32(counts.waiting),
                    ..Default::default()
                }
            });
            pools.collect::<Vec<_>>()
        });
        pools.iter().filter_map(|pool| to_json("remuda.v1.Pool", pool)).collect()
    }

    /// Queues messages that tell the browser about the new events and changed workers since the previous call.
    fn collect_changes(&mut self) {
        let mut changes = PendingChanges::default();
        loop {
            match self.replica.hub.since(self.next, limits::MAX_REVISIONS_PER_READ) {
                RecentEvents::Earlier => {
                    self.next = Revision(self.replica.hub.head().0 + 1);
                    self.ready.push_back(format_server_sent_event("gone", Some(&self.resume_token()), &json!({})));
                    return;
                }
                RecentEvents::Batches { batches, through } => {
                    batches.iter().for_each(|batch| self.add_batch(batch, &mut changes));
                    self.next = self.next.max(Revision(through.0 + 1));
                    if batches.len() < limits::MAX_REVISIONS_PER_READ {
                        break;
                    }
                }
            }
        }

        let token = self.resume_token();
        let PendingChanges { workers, events, routine, more } = changes;
        let happened = !events.is_empty() || !routine.is_empty();
        if !workers.is_empty() {
            let changed: Vec<WorkerId> = workers.into_iter().collect();
            let workers = worker_list::present(&self.replica.node, &changed, &WORKER_LIST_MASK);
            let present: BTreeSet<&str> = workers.iter().map(|worker| worker.name.as_str()).collect();
            let names = changed.iter().map(name::worker_name);
            let gone: Vec<String> = names.filter(|name| !present.contains(name.as_str())).collect();
            let workers: Value = workers.iter().filter_map(|worker| to_json("remuda.v1.Worker", worker)).collect();
            // Only the last message of a batch carries the resume token, so an interrupted batch is sent again in full.
            let id = (!happened).then_some(token.as_str());
            self.ready.push_back(format_server_sent_event("workers", id, &json!({ "workers": workers, "gone": gone })));
        }

        if happened {
            let events = json!({ "events": events, "routine": routine, "more": more });
            self.ready.push_back(format_server_sent_event("events", Some(&token), &events));
        }
    }

    fn add_batch(&self, batch: &Batch, changes: &mut PendingChanges) {
        for (ordinal, event) in (0_u32..).zip(batch.events.iter()).filter(|(_, event)| is_in_scope(&self.own, event)) {
            changes.workers.extend(event.fact.worker().filter(|worker| self.shown.includes_worker(worker)).cloned());
            let routine = is_routine(&event.fact);
            let list = if routine { &mut changes.routine } else { &mut changes.events };
            if routine && !self.routine {
                continue;
            }
            if list.len() < limits::MAX_EVENTS_PER_MESSAGE {
                list.extend(to_json("remuda.v1.Event", &event_to_proto(batch.revision, ordinal, event)));
            } else {
                changes.more = true;
            }
        }
    }

    /// Returns the token that resumes the stream after the last processed revision.
    fn resume_token(&self) -> String {
        resume::token(&self.replica.node.cluster_id(), Revision(self.next.0.saturating_sub(1)))
    }
}

/// Returns the revision that a message id resumes after, or `None` if the id is not valid for this cluster.
fn resume_revision(cluster: &str, id: &str) -> Option<Revision> {
    // Clients can forge ids, and `u64::MAX` has no next revision.
    resume::read(cluster, id).ok().filter(|revision| revision.0 < u64::MAX)
}

/// Formats a server-sent event. Compact JSON contains no line breaks, so the data fits on one line.
fn format_server_sent_event(kind: &str, id: Option<&str>, data: &Value) -> String {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("event: {kind}\n{id}data: {data}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_server_sent_events() {
        let data = json!({ "text": "a\nb\u{2028}" });
        let text = format_server_sent_event("events", Some("x"), &data);
        assert_eq!(text, "event: events\nid: x\ndata: {\"text\":\"a\\nb\u{2028}\"}\n\n");
        assert_eq!(format_server_sent_event("gone", None, &json!({})), "event: gone\ndata: {}\n\n");
    }

    #[test]
    fn rejects_forged_message_ids() {
        let of = |cluster, revision| resume_revision("a", &resume::token(cluster, Revision(revision)));
        assert_eq!(of("a", 7), Some(Revision(7)));
        assert_eq!([of("b", 7), of("a", u64::MAX), resume_revision("a", "x")], [None; 3]);
    }

    #[test]
    fn a_page_names_the_pools_that_it_shows() {
        let of = |pool: &str| WorkerId::new(pool, "w");
        assert!(DisplayedPools::new("-").includes_worker(&of("ci")));
        let some = DisplayedPools::new("ci,gpu,Not an id");
        assert!(
            some.includes_worker(&of("ci")) && some.includes_worker(&of("gpu")) && !some.includes_worker(&of("mac"))
        );
        assert_eq!(DisplayedPools::new(""), DisplayedPools::Of(BTreeSet::new()));
    }

    #[test]
    fn lists_ask_for_the_fields_that_the_stream_sends() {
        let camel = |path: &str| {
            let mut words = path.split('_');
            let first = words.next().unwrap_or_default().to_owned();
            words.fold(first, |text, word| text + &word[..1].to_uppercase() + &word[1..])
        };
        let mask = WORKER_LIST_FIELDS.map(camel).join(",");
        assert!(include_str!("web/api.js").contains(&format!("\"{mask}\"")), "{mask}");
    }
}
