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
//! # Invariants
//! * The number of connections is bounded, regardless of the number of calls. The exception is a relayed connection to an
//!   agent, which has a connection of its own in place of a direct one.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use crate::route::EndpointConnector;

/// Limits for the connections to one replica.
mod limits {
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
    _call: Arc<()>,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    /// Counts the calls in flight: each call holds a clone of this `Arc`.
    calls: Arc<()>,
    /// A task that never completes by itself. It finishes only when the runtime that drives this connection shuts down.
    runtime_sentinel: AbortOnDropHandle<()>,
}

/// All connections to one replica.
#[derive(Debug)]
pub(crate) struct ReplicaConnections {
    route: EndpointConnector,
    leases: Vec<Connection>,
    waits: Vec<Connection>,
    watches: Vec<Connection>,
    others: Vec<Connection>,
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
        }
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

    /// Returns the least loaded connection for `purpose`, opening one if needed. Must be called within a Tokio runtime.
    pub(crate) fn least_loaded(&mut self, purpose: Purpose) -> (Channel, InFlightGuard) {
        let open = match purpose {
            Purpose::Lease => &mut self.leases,
            Purpose::Wait => &mut self.waits,
            Purpose::Watch => &mut self.watches,
            Purpose::Other => &mut self.others,
        };
        // A client can outlive the runtime in which it was first used, so discard connections whose runtime has shut
        // down.
        open.retain(|connection| !connection.runtime_sentinel.is_finished());
        let full = |connection: &Connection| connection.calls_in_flight() >= limits::MAX_CALLS_PER_CONNECTION;
        if open.iter().all(full) && open.len() < limits::MAX_CONNECTIONS {
            let mut route = self.route.clone();
            if purpose == Purpose::Watch {
                let endpoint = route.endpoint.initial_stream_window_size(limits::WATCH_STREAM_WINDOW);
                route.endpoint = endpoint.initial_connection_window_size(limits::WATCH_CONNECTION_WINDOW);
            }
            open.push(Connection::open(&route));
        }
        let least = open
            .iter()
            .min_by_key(|connection| connection.calls_in_flight())
            .expect("there is at least one connection, because one is opened when there is none");
        (least.channel.clone(), InFlightGuard { _call: Arc::clone(&least.calls) })
    }
}

impl Connection {
    fn open(route: &EndpointConnector) -> Self {
        let runtime_sentinel = AbortOnDropHandle::new(tokio::spawn(std::future::pending()));
        Self { channel: route.connect(), calls: Arc::default(), runtime_sentinel }
    }

    fn calls_in_flight(&self) -> usize {
        Arc::strong_count(&self.calls) - 1
    }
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

    #[test]
    fn replaces_a_connection_whose_runtime_has_shut_down() {
        let mut connections = no_connections();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for _ in 0..limits::MAX_CONNECTIONS * 2 {
            let runtime = runtime();
            runtime.block_on(async { drop(connections.least_loaded(Purpose::Lease)) });
            assert!(!connections.leases[0].runtime_sentinel.is_finished());
            drop(runtime);
            assert!(connections.leases[0].runtime_sentinel.is_finished());
        }
        assert_eq!(connections.leases.len(), 1);
    }
}
