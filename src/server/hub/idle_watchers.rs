//! Wakes an idle event stream only for the events of its own pools.
//!
//! Streams with the same pools share one signal, which fires once. It tells them the last revision before their next
//! event, so they skip what happened in other pools without reading it, even if it has left the ring buffer.

use std::sync::Arc;

use hashbrown::HashMap;
use parking_lot::Mutex;
use remuda_registry::account::Scope;
use remuda_registry::{Event, PoolId, Revision};
use remuda_wire::convert::event::pool_of_event;
use tokio::sync::watch;

/// The pools whose events a stream may send.
#[derive(Debug, Clone)]
pub(crate) enum Interest {
    Pool(PoolId),
    /// All pools that an account may access.
    Scope(Scope),
}

/// Returns `true` if an account with this scope may see the event. Events without a pool need access to all pools.
pub(crate) fn is_in_scope(scope: &Scope, event: &Event) -> bool {
    pool_of_event(&event.fact).map_or_else(|| scope.is_all(), |pool| scope.covers(pool))
}

/// A channel that wakes idle event streams when one of their pools has an event. It carries the revision before that
/// event, up to which the streams can skip.
type Signal = watch::Sender<Option<Revision>>;

/// The wake-up channels of the event streams that have nothing to send. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct IdleWatchers(Arc<Mutex<Signals>>);

#[derive(Default)]
struct Signals {
    /// The last published revision. The streams that are interested in its events have been woken.
    head: Revision,
    by_pool: HashMap<PoolId, Signal>,
    /// The wake-up channels of the streams that watch all of an account's pools. Accounts with access to the same pools
    /// share a channel.
    by_scope: Vec<(Scope, Signal)>,
}

impl IdleWatchers {
    /// Registers an idle event stream to be woken by the next event in the pools that `interest` selects. Returns
    /// `None` if there are already revisions after `last_read`, which the stream must read first.
    pub(super) fn subscribe(&self, interest: &Interest, last_read: Revision) -> Option<NextEvent> {
        let mut signals = self.0.lock();
        if signals.head > last_read {
            return None;
        }

        let receiver = match interest {
            Interest::Pool(pool) => signals.by_pool.entry(pool.clone()).or_default().subscribe(),
            Interest::Scope(scope) => match signals.by_scope.iter().find(|(other, _)| other == scope) {
                Some((_, signal)) => signal.subscribe(),
                None => {
                    let (signal, receiver) = watch::channel(None);
                    signals.by_scope.push((scope.clone(), signal));
                    receiver
                }
            },
        };
        Some(NextEvent { receiver, cleanup: Cleanup { all: self.clone(), interest: interest.clone() } })
    }

    /// Records `revision` as the latest one, and wakes the idle event streams that watch a pool affected by its
    /// `events`.
    pub(super) fn published(&self, revision: Revision, events: &[Event]) {
        let Signals { head, by_pool, by_scope } = &mut *self.0.lock();
        let previous = std::mem::replace(head, revision);

        if !by_pool.is_empty() {
            for signal in events.iter().filter_map(|event| by_pool.remove(pool_of_event(&event.fact)?)) {
                signal.send_replace(Some(previous));
            }
        }
        for (_, signal) in by_scope.extract_if(.., |(scope, _)| events.iter().any(|event| is_in_scope(scope, event))) {
            signal.send_replace(Some(previous));
        }
    }

    /// Wakes all streams, because a snapshot has skipped the events up to `revision`.
    pub(super) fn jumped(&self, revision: Revision) {
        let mut signals = self.0.lock();
        let old = std::mem::replace(&mut *signals, Signals { head: revision, ..Signals::default() });

        for signal in old.by_pool.values().chain(old.by_scope.iter().map(|(_, signal)| signal)) {
            signal.send_replace(Some(old.head));
        }
    }
}

/// One stream's subscription to its next event.
pub(crate) struct NextEvent {
    // The receiver is dropped first, so that the cleanup sees whether it was the last.
    receiver: watch::Receiver<Option<Revision>>,
    cleanup: Cleanup,
}

impl NextEvent {
    /// Waits until there may be an event of interest.
    pub(crate) async fn wait(&mut self) {
        // The sender is dropped only after it has fired.
        let _ = self.receiver.wait_for(Option::is_some).await;
    }

    /// Ends the subscription, and returns the revision up to which the watched pools had no events. The event stream
    /// can continue reading after that revision.
    pub(crate) fn skipped_through(self) -> Revision {
        let signals = self.cleanup.all.0.lock();
        self.receiver.borrow().unwrap_or(signals.head)
    }
}

/// A guard that, when dropped, removes a wake-up channel unless another event stream still waits on it.
struct Cleanup {
    all: IdleWatchers,
    interest: Interest,
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let mut signals = self.all.0.lock();
        match &self.interest {
            Interest::Pool(pool) if signals.by_pool.get(pool).is_some_and(Signal::is_closed) => {
                signals.by_pool.remove(pool);
            }
            Interest::Pool(_) => {}
            Interest::Scope(_) => signals.by_scope.retain(|(_, signal)| !signal.is_closed()),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use remuda_registry::{EventKind, LogTime};

    use super::*;

    fn publish(watchers: &IdleWatchers, revision: u64, pool: &str) {
        let fact = EventKind::PoolCreated { pool: pool.into(), generation: 1, actor: "".into() };
        watchers.published(Revision(revision), &[Event { at: LogTime(1), wall_ms: 1, term: 1, labels: None, fact }]);
    }

    #[test]
    fn a_watcher_skips_other_pools_but_none_of_its_own_events() {
        for interest in [Interest::Pool("ci-1".into()), Interest::Scope(Scope(vec!["ci-*".into()]))] {
            let watchers = IdleWatchers::default();
            let subscribe = |last_read| watchers.subscribe(&interest, Revision(last_read));
            let [mut staying, leaving] = [0, 0].map(|last_read| subscribe(last_read).unwrap());

            publish(&watchers, 1, "other");
            assert!(staying.wait().now_or_never().is_none());
            assert_eq!(leaving.skipped_through(), Revision(1));

            for (revision, pool) in [(2, "other"), (3, "ci-1"), (4, "ci-1")] {
                publish(&watchers, revision, pool);
            }
            assert!(staying.wait().now_or_never().is_some());
            assert_eq!(staying.skipped_through(), Revision(2));
            assert!(subscribe(3).is_none(), "revision 4 has not been read");

            let before_snapshot = subscribe(4).unwrap();
            watchers.jumped(Revision(9));
            assert_eq!(before_snapshot.skipped_through(), Revision(4));

            drop(subscribe(9).unwrap());
            let signals = watchers.0.lock();
            assert!(signals.by_pool.is_empty() && signals.by_scope.is_empty());
        }
    }
}
