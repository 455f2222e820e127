//! The connections to one replica. Each kind of call has its own, so that none holds up another.
//!
//! A replica takes 1,024 calls at once on a connection. The next call waits until another has ended, and every later one
//! waits behind it. An acquire that waits for a worker is a call that stays open for its whole wait, and a watch that is not
//! read uses up what the connection may carry: on one connection with them, a renewal could come too late.
//!
//! ```text
//!   leases   renewals, returns, cancels, log time ── short calls that leases depend on
//!   waits    acquires that wait ──────────────────── up to 8 connections with 1,000 calls each, opened on demand
//!   watches  watches ─────────────────────────────── the same; each may have 256 KiB unread without holding up others
//!   others   all else
//! ```
//!
//! Invariants
//! * The number of connections is bounded, whatever is called.
//!
//! Never here: which replica to call.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use crate::route::Route;

/// Bounds of connections.
mod limits {
    /// Connections of one kind to one replica; further calls share them.
    pub(super) const CONNECTIONS: usize = 8;
    /// Calls on a connection before another is opened: a little less than a replica takes.
    pub(super) const CALLS: usize = 1_000;
    /// Bytes that a watch may have unread.
    pub(super) const WATCH_WINDOW: u32 = 256 << 10;
    /// Bytes that all watches of a connection may have unread: so many that none takes them from another.
    pub(super) const WATCHES_WINDOW: u32 = WATCH_WINDOW * 1_024;
}

/// What a call needs of its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Purpose {
    /// Leases depend on it: a renewal, a return, a cancel.
    Lease,
    /// It stays open until a worker is free.
    Wait,
    /// It stays open and sends events.
    Watch,
    /// Anything else.
    #[default]
    Other,
}

/// A call in progress on a connection; the connection counts it until this is dropped.
#[derive(Debug, Clone)]
pub(crate) struct InUse {
    _call: Arc<()>,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    /// Cloned for each call in progress.
    calls: Arc<()>,
    /// Ends with the runtime that drives the connection.
    driven: AbortOnDropHandle<()>,
}

/// All connections to one replica.
#[derive(Debug)]
pub(crate) struct Connections {
    route: Route,
    leases: Vec<Connection>,
    waits: Vec<Connection>,
    watches: Vec<Connection>,
    others: Vec<Connection>,
}

impl Connections {
    /// None yet.
    pub(crate) fn new(route: Route) -> Self {
        let none = Vec::new;
        Self { route, leases: none(), waits: none(), watches: none(), others: none() }
    }

    /// Returns how many TCP connections to this replica have closed or failed.
    pub(crate) fn closed(&self) -> u64 {
        self.route.closed_connections()
    }

    /// The connection for a call, made when it is first used. Needs a tokio runtime.
    pub(crate) fn take(&mut self, purpose: Purpose) -> (Channel, InUse) {
        let open = match purpose {
            Purpose::Lease => &mut self.leases,
            Purpose::Wait => &mut self.waits,
            Purpose::Watch => &mut self.watches,
            Purpose::Other => &mut self.others,
        };
        // A client may outlive the runtime that it was first used in.
        open.retain(|connection| !connection.driven.is_finished());
        let full = |connection: &Connection| connection.in_use() >= limits::CALLS;
        if open.iter().all(full) && open.len() < limits::CONNECTIONS {
            let mut route = self.route.clone();
            if purpose == Purpose::Watch {
                let endpoint = route.endpoint.initial_stream_window_size(limits::WATCH_WINDOW);
                route.endpoint = endpoint.initial_connection_window_size(limits::WATCHES_WINDOW);
            }
            open.push(Connection::open(&route));
        }
        let least =
            open.iter().min_by_key(|connection| connection.in_use()).expect("one was just opened, or all are full");
        (least.channel.clone(), InUse { _call: Arc::clone(&least.calls) })
    }
}

impl Connection {
    fn open(route: &Route) -> Self {
        let driven = AbortOnDropHandle::new(tokio::spawn(std::future::pending()));
        Self { channel: route.connect(), calls: Arc::default(), driven }
    }

    fn in_use(&self) -> usize {
        Arc::strong_count(&self.calls) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn none() -> Connections {
        Connections::new(Route::to("http://127.0.0.1:1", None).expect("a URL"))
    }

    #[tokio::test]
    async fn connections_are_opened_as_calls_need_them_and_never_too_many() {
        let mut connections = none();
        let mut calls: Vec<_> = (0..limits::CALLS).map(|_| connections.take(Purpose::Wait)).collect();
        assert_eq!(connections.waits.len(), 1);
        calls.push(connections.take(Purpose::Wait));
        assert_eq!(connections.waits.len(), 2);
        calls.extend((0..limits::CALLS * limits::CONNECTIONS).map(|_| connections.take(Purpose::Wait)));
        assert_eq!(connections.waits.len(), limits::CONNECTIONS);
        let (most, least) = (
            connections.waits.iter().map(Connection::in_use).max(),
            connections.waits.iter().map(Connection::in_use).min(),
        );
        assert!(most.zip(least).is_some_and(|(most, least)| most - least <= 1), "{most:?} {least:?}");
        assert_eq!((connections.leases.len(), connections.others.len()), (0, 0));
        drop(calls);
        assert!(connections.waits.iter().all(|connection| connection.in_use() == 0));
    }

    #[test]
    fn a_connection_ends_with_its_runtime_and_another_takes_its_place() {
        let mut connections = none();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        for _ in 0..limits::CONNECTIONS * 2 {
            let runtime = runtime();
            runtime.block_on(async { drop(connections.take(Purpose::Lease)) });
            assert!(!connections.leases[0].driven.is_finished());
            drop(runtime);
            assert!(connections.leases[0].driven.is_finished());
        }
        assert_eq!(connections.leases.len(), 1);
    }
}
