//! The connections to one replica. Each kind of call uses separate connections, so that no kind can block another.
//!
//! A replica accepts 1,024 concurrent calls per connection, and further calls queue up behind them. A waiting acquire
//! stays open for its whole wait, and a watch that is not being read uses up the connection's flow-control window. A
//! renewal that shared a connection with either of them could arrive too late.
//!
//! ```text
//!   leases   renewals, returns, cancels, log time ── short calls that leases depend on
//!   waits    waiting acquires ────────────────────── up to 8 connections with 1,000 calls each, opened on demand
//!   watches  watches ─────────────────────────────── likewise; each may have 256 KiB unread without blocking others
//!   others   all other calls
//! ```
//!
//! A connection is closed after a few seconds without calls, because a replica accepts a limited number. The endpoint
//! set keeps the connection of the latest lease call open, so that is the only one that a running job needs.
//!
//! # Invariants
//! * The number of connections is bounded, regardless of the number of calls. The exception is a relayed connection to
//!   an agent, which has a connection of its own in place of a direct one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use crate::route::EndpointConnector;

/// Limits for the connections to one replica.
mod limits {
    use std::time::Duration;

    /// The interval at which a connection is checked for calls. It is closed if it had none since the previous check.
    pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(4);
    /// The interval between keep-alive pings on an agent's connection to a replica. The replica sends progress messages
    /// on the agent's stream more often than this, so a healthy connection needs no pings.
    pub(super) const RARE_PING_INTERVAL: Duration = Duration::from_secs(8);
    /// How long a connection through a load balancer may lead to an unavailable replica before it is replaced. An
    /// ordinary election ends sooner, and must cause no reconnection, because the balancer might choose the leader that
    /// has just failed.
    pub(super) const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(3);
    /// The number of replacements in a row that are discarded at their first such error, because the balancer may have
    /// chosen the same replica again. Later ones get the timeout, so that clients do not keep reconnecting while the
    /// whole cluster is down.
    pub(super) const QUICK_REPLACEMENTS: u32 = 5;
    /// The maximum number of connections to one replica for each kind of call. Further calls share these connections.
    pub(super) const MAX_CONNECTIONS: usize = 8;
    /// The number of concurrent calls on a connection at which the client opens another connection. It is slightly
    /// below the replica's limit per connection.
    pub(super) const MAX_CALLS_PER_CONNECTION: usize = 1_000;
    /// The HTTP/2 flow-control window of one watch: the number of bytes that it may leave unread.
    pub(super) const WATCH_STREAM_WINDOW: u32 = 256 << 10;
    /// The flow-control window of a whole watch connection. It is large enough that no watch can starve another.
    pub(super) const WATCH_CONNECTION_WINDOW: u32 = WATCH_STREAM_WINDOW * 1_024;
}

/// The kind of a call, which determines the connection that carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Purpose {
    /// A short call that a lease depends on, such as a renewal, a return or a cancellation.
    Lease,
    /// An acquire request that waits in the pool's queue, so that the call stays open until a worker is free.
    Wait,
    /// A watch, which stays open and streams events.
    Watch,
    /// Any call that is not a lease operation, a waiting acquire or a watch.
    #[default]
    Other,
}

/// A guard that counts a call as in flight on its connection until the guard is dropped.
#[derive(Debug, Clone)]
pub(crate) struct InFlightGuard {
    _call: Arc<CallCounter>,
}

/// Counts the calls in flight on a connection: each call holds a clone of the `Arc` around this.
#[derive(Debug, Default)]
struct CallCounter {
    /// Whether the connection has been used since it was last checked for being idle.
    was_used: AtomicBool,
}

#[derive(Debug)]
struct Connection {
    /// The channel, or `None` once it has been closed for being idle.
    channel: Arc<Mutex<Option<Channel>>>,
    calls: Arc<CallCounter>,
    /// The task that closes the idle channel. It also finishes when the runtime that drives the connection shuts down.
    closer: AbortOnDropHandle<()>,
    /// The time at which the replica was first unavailable since a call of this kind last succeeded.
    unavailable_since: Option<Instant>,
}

/// All connections to one replica.
#[derive(Debug)]
pub(crate) struct ReplicaConnections {
    route: EndpointConnector,
    leases: Vec<Connection>,
    waits: Vec<Connection>,
    watches: Vec<Connection>,
    others: Vec<Connection>,
    /// For each [`Purpose`], how often its connections have been replaced since such a call last succeeded.
    replacements: [u32; 4],
    generation: u64,
    /// Whether the connections for [`Purpose::Other`] send keep-alive pings at the longer
    /// [`limits::RARE_PING_INTERVAL`].
    pings_rarely: bool,
}

impl ReplicaConnections {
    /// Creates an empty set of connections. They are opened on first use.
    pub(crate) fn new(route: EndpointConnector) -> Self {
        let no_connections = Vec::new;
        Self {
            route,
            leases: no_connections(),
            waits: no_connections(),
            watches: no_connections(),
            others: no_connections(),
            replacements: [0; 4],
            generation: 0,
            pings_rarely: false,
        }
    }

    /// Makes future connections for [`Purpose::Other`] send keep-alive pings less often. This suits agents, which keep
    /// a stream open on such a connection.
    pub(crate) fn ping_rarely(&mut self) {
        self.pings_rarely = true;
    }

    /// Returns how many TCP connections to this replica have closed or failed.
    pub(crate) fn closed_connection_count(&self) -> u64 {
        self.route.closed_connections()
    }

    /// Opens a connection that no other call uses, with frames of up to `max_frame_size` bytes.
    pub(crate) fn dedicated(&self, max_frame_size: u32) -> Channel {
        let mut route = self.route.clone();
        route.endpoint = route.endpoint.max_frame_size(max_frame_size);
        route.connect()
    }

    /// Records that a replica was unavailable for a call, and says that it has been so for `reported`. Discards the
    /// connections for `purpose` if that has lasted too long.
    pub(crate) fn record_unavailable(&mut self, purpose: Purpose, reported: Duration, now: Instant) {
        let is_hopeless = match self.replacements[purpose as usize] {
            0 => reported >= limits::UNAVAILABLE_TIMEOUT,
            replacements => replacements <= limits::QUICK_REPLACEMENTS,
        };
        let has_timed_out = self.for_purpose(purpose).iter_mut().any(|connection| {
            let since = *connection.unavailable_since.get_or_insert(now);
            now.saturating_duration_since(since) >= limits::UNAVAILABLE_TIMEOUT
        });

        if (is_hopeless || has_timed_out) && self.discard(purpose) {
            self.replacements[purpose as usize] = self.replacements[purpose as usize].saturating_add(1);
        }
    }

    /// Makes the next call for `purpose` open a new connection. Calls that are in flight continue. Returns `false` if
    /// no connection was open.
    pub(crate) fn discard(&mut self, purpose: Purpose) -> bool {
        let was_open = !std::mem::take(self.for_purpose(purpose)).is_empty();
        self.generation += u64::from(was_open);
        was_open
    }

    /// Returns a number that changes whenever connections are discarded. It is 0 until that first happens.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Records that the connections for `purpose` lead to a replica that is in contact with a leader.
    pub(crate) fn record_leader_contact(&mut self, purpose: Purpose) {
        self.replacements[purpose as usize] = 0;
        for connection in self.for_purpose(purpose) {
            connection.unavailable_since = None;
        }
    }

    fn for_purpose(&mut self, purpose: Purpose) -> &mut Vec<Connection> {
        match purpose {
            Purpose::Lease => &mut self.leases,
            Purpose::Wait => &mut self.waits,
            Purpose::Watch => &mut self.watches,
            Purpose::Other => &mut self.others,
        }
    }

    /// Returns the least loaded connection for `purpose`, opening one if needed. Must be called within a Tokio runtime.
    pub(crate) fn least_loaded(&mut self, purpose: Purpose) -> (Channel, InFlightGuard) {
        let open = match purpose {
            Purpose::Lease => &mut self.leases,
            Purpose::Wait => &mut self.waits,
            Purpose::Watch => &mut self.watches,
            Purpose::Other => &mut self.others,
        };

        // Discard the connections that were idle, or whose runtime has shut down. A client can outlive the runtime in
        // which it was first used.
        open.retain(|connection| !connection.closer.is_finished() && connection.mark_used());

        let full = |connection: &Connection| connection.calls_in_flight() >= limits::MAX_CALLS_PER_CONNECTION;
        if open.iter().all(full) && open.len() < limits::MAX_CONNECTIONS {
            let mut route = self.route.clone();
            if purpose == Purpose::Watch {
                let endpoint = route.endpoint.initial_stream_window_size(limits::WATCH_STREAM_WINDOW);
                route.endpoint = endpoint.initial_connection_window_size(limits::WATCH_CONNECTION_WINDOW);
            }
            if purpose == Purpose::Other && self.pings_rarely {
                route.endpoint = route.endpoint.http2_keep_alive_interval(limits::RARE_PING_INTERVAL);
            }
            open.push(Connection::open(&route));
        }

        let least = open
            .iter()
            .min_by_key(|connection| connection.calls_in_flight())
            .expect("there is at least one connection, because one is opened when there is none");
        let guard = InFlightGuard { _call: Arc::clone(&least.calls) };
        // The channel is gone only if this thread was suspended for a whole idle period since it was marked as used.
        (least.channel.lock().clone().unwrap_or_else(|| self.route.connect()), guard)
    }
}

impl Connection {
    fn open(route: &EndpointConnector) -> Self {
        let channel = Arc::new(Mutex::new(Some(route.connect())));
        let calls = Arc::default();
        let watched = (Arc::clone(&channel), Arc::downgrade(&calls));
        let closer = tokio::spawn(async move {
            loop {
                tokio::time::sleep(limits::IDLE_CHECK_INTERVAL).await;
                if close_if_idle(&watched.0, &watched.1) {
                    return;
                }
            }
        });
        Self { channel, calls, closer: AbortOnDropHandle::new(closer), unavailable_since: None }
    }

    /// Postpones the closing of the connection. Returns `false` if it is already closed.
    fn mark_used(&self) -> bool {
        let channel = self.channel.lock();
        self.calls.was_used.store(true, Ordering::Relaxed);
        channel.is_some()
    }

    fn calls_in_flight(&self) -> usize {
        Arc::strong_count(&self.calls) - 1
    }
}

/// Drops the channel and returns `true` if it has had no call since the previous check. The connection closes as soon
/// as no stream uses it either.
fn close_if_idle(channel: &Mutex<Option<Channel>>, calls: &Weak<CallCounter>) -> bool {
    let mut channel = channel.lock();
    let has_calls = calls.strong_count() > 1;
    let was_used = calls.upgrade().is_some_and(|calls| calls.was_used.swap(has_calls, Ordering::Relaxed));
    if !has_calls && !was_used {
        *channel = None;
    }
    channel.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn no_connections() -> ReplicaConnections {
        ReplicaConnections::new(EndpointConnector::new("http://127.0.0.1:1", None).unwrap())
    }

    #[tokio::test]
    async fn opens_connections_on_demand_up_to_the_limit() {
        let mut connections = no_connections();
        let mut calls: Vec<_> =
            (0..limits::MAX_CALLS_PER_CONNECTION).map(|_| connections.least_loaded(Purpose::Wait)).collect();
        assert_eq!(connections.waits.len(), 1);
        calls.push(connections.least_loaded(Purpose::Wait));
        assert_eq!(connections.waits.len(), 2);
        calls.extend(
            (0..limits::MAX_CALLS_PER_CONNECTION * limits::MAX_CONNECTIONS)
                .map(|_| connections.least_loaded(Purpose::Wait)),
        );
        assert_eq!(connections.waits.len(), limits::MAX_CONNECTIONS);
        let most = connections.waits.iter().map(Connection::calls_in_flight).max();
        let least = connections.waits.iter().map(Connection::calls_in_flight).min();
        assert!(most.zip(least).is_some_and(|(most, least)| most - least <= 1), "{most:?} {least:?}");
        assert_eq!((connections.leases.len(), connections.others.len()), (0, 0));
        drop(calls);
        assert!(connections.waits.iter().all(|connection| connection.calls_in_flight() == 0));
    }

    #[tokio::test]
    async fn closes_a_connection_only_after_an_interval_without_calls() {
        let mut connections = no_connections();
        let check = |connections: &ReplicaConnections| {
            let [connection] = &connections.waits[..] else { panic!("{connections:?}") };
            close_if_idle(&connection.channel, &Arc::downgrade(&connection.calls))
        };
        let long_call = connections.least_loaded(Purpose::Wait);
        assert!(!check(&connections) && !check(&connections));
        drop(long_call);
        assert!(!check(&connections), "the call ended in this interval");
        drop(connections.least_loaded(Purpose::Wait));
        assert!(!check(&connections), "a short call was made in this interval");
        assert!(check(&connections));
        let _call = connections.least_loaded(Purpose::Wait);
        assert!(!check(&connections), "the closed connection was replaced");
    }

    #[tokio::test]
    async fn discards_a_connection_only_if_it_stays_without_a_leader() {
        let mut connections = no_connections();
        let _calls = [Purpose::Lease, Purpose::Other].map(|purpose| connections.least_loaded(purpose));
        let start = Instant::now();
        let timeout = limits::UNAVAILABLE_TIMEOUT;

        connections.record_unavailable(Purpose::Lease, Duration::ZERO, start);
        connections.record_unavailable(Purpose::Lease, Duration::ZERO, start + timeout / 2);
        connections.record_leader_contact(Purpose::Lease);
        connections.record_unavailable(Purpose::Lease, Duration::ZERO, start + timeout);
        assert_eq!(connections.leases.len(), 1, "these were two short elections");

        // The other connection may lead to a different replica.
        connections.record_leader_contact(Purpose::Other);
        connections.record_unavailable(Purpose::Lease, Duration::ZERO, start + timeout * 2);
        assert_eq!((connections.leases.len(), connections.others.len()), (0, 1));
    }

    #[tokio::test]
    async fn only_the_first_few_replacements_are_discarded_at_once() {
        fn is_discarded_after_an_error(connections: &mut ReplicaConnections, now: Instant) -> bool {
            let _call = connections.least_loaded(Purpose::Lease);
            connections.record_unavailable(Purpose::Lease, Duration::ZERO, now);
            connections.leases.is_empty()
        }

        let mut connections = no_connections();
        let start = Instant::now();
        let later = start + limits::UNAVAILABLE_TIMEOUT;
        for _ in 0..2 {
            let times = [start, later, later, later, later, later, later, later];
            let discarded = times.map(|now| is_discarded_after_an_error(&mut connections, now));
            assert_eq!(discarded, [false, true, true, true, true, true, true, false]);
            connections.record_leader_contact(Purpose::Lease);
        }
    }

    #[tokio::test]
    async fn leaves_a_long_isolated_replica_at_once_but_not_in_an_endless_loop() {
        let mut connections = no_connections();
        let now = Instant::now();
        for _ in 0..20 {
            let _call = connections.least_loaded(Purpose::Lease);
            connections.record_unavailable(Purpose::Lease, limits::UNAVAILABLE_TIMEOUT, now);
        }
        assert_eq!(connections.generation(), u64::from(limits::QUICK_REPLACEMENTS) + 1);
    }

    #[test]
    fn replaces_a_connection_whose_runtime_has_shut_down() {
        let mut connections = no_connections();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for _ in 0..limits::MAX_CONNECTIONS * 2 {
            let runtime = runtime();
            runtime.block_on(async { drop(connections.least_loaded(Purpose::Lease)) });
            assert!(!connections.leases[0].closer.is_finished());
            drop(runtime);
            assert!(connections.leases[0].closer.is_finished());
        }
        assert_eq!(connections.leases.len(), 1);
    }
}
