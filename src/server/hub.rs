//! The hub: recent events in a ring, and wake-ups by key.
//!
//! ```text
//!   apply ──published──> Hub ──ring──> event streams
//!                         └───keys──> inboxes ──> assignment streams, returns, waiting acquires
//! ```
//!
//! Watchers of events pull from the ring by revision; older events they read from rows. Calls and streams that wait for
//! one worker, session or waiter have an inbox, are woken only for their keys, and then read the state.
//!
//! Invariants
//! * The head moves after ring and inboxes have the events of its revision.
//! * All events of a revision are in one batch.
//!
//! Never here: filters, messages, waiting in `published`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use hashbrown::HashMap;
use parking_lot::Mutex;
use remuda_registry::{Event, Fact, Revision, SessionId, WaiterId, WorkerId};
use tokio::sync::{Notify, watch};

use crate::raft::{AppliedEntry, Sink};
use crate::ring::Ring;

/// What an inbox can wait for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// Anything about a worker, its returns included.
    Worker(WorkerId),
    /// The end of a session.
    Session(SessionId),
    /// The end of a waiter.
    Waiter(WaiterId),
}

/// The events of one revision.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The revision.
    pub revision: Revision,
    /// The term of its entry.
    pub term: u64,
    /// The events; the ordinal is the position.
    pub events: Arc<[Event]>,
}

/// The events in the ring from a revision on.
#[derive(Debug)]
pub enum RecentEvents {
    /// Everything with events from there to `head`, at most as many batches as asked for.
    Batches {
        /// The batches, in revision order.
        batches: Vec<Batch>,
        /// Everything up to here is in `batches` or has no events.
        through: Revision,
    },
    /// The ring begins later. Rows may have the events.
    Earlier,
}

/// Passes applied events on to those who wait for them.
pub struct Hub {
    /// Batches, and the revision up to which all were added.
    ring: Mutex<(Ring<Batch>, Revision)>,
    inboxes: Mutex<HashMap<Key, Vec<Weak<Inbox>>>>,
    head: watch::Sender<Revision>,
}

/// Receives the keys that events concern.
pub struct Inbox {
    hub: Weak<Hub>,
    keys: Vec<Key>,
    dirty: Mutex<BTreeSet<Key>>,
    woken: Notify,
}

impl Hub {
    /// A hub that keeps at most `capacity` recent events.
    pub fn new(capacity: usize) -> Arc<Self> {
        let ring = Mutex::new((Ring::new(usize::MAX, capacity), Revision(0)));
        Arc::new(Self { ring, inboxes: Mutex::default(), head: watch::Sender::new(Revision(0)) })
    }

    /// The last revision that was published.
    pub fn head(&self) -> Revision {
        *self.head.borrow()
    }

    /// Follows the head.
    pub fn follow(&self) -> watch::Receiver<Revision> {
        self.head.subscribe()
    }

    /// What there is from `next` on, at most `limit` batches.
    pub fn since(&self, next: Revision, limit: usize) -> RecentEvents {
        let (ring, head) = &*self.ring.lock();
        if next <= ring.floor() {
            return RecentEvents::Earlier;
        }
        let mut kept = ring.since(next);
        let batches: Vec<Batch> = kept.by_ref().take(limit).map(|(_, batch)| batch.clone()).collect();
        let through = batches.last().filter(|_| kept.len() > 0).map_or(*head, |last| last.revision);
        RecentEvents::Batches { batches, through }
    }

    /// How many batches lie from `next` on, and whether some have left the ring.
    pub fn behind(&self, next: Revision) -> (usize, bool) {
        let (ring, _) = &*self.ring.lock();
        (ring.since(next).len(), next <= ring.floor())
    }

    /// An inbox for `keys`.
    pub fn inbox(self: &Arc<Self>, keys: Vec<Key>) -> Arc<Inbox> {
        let (hub, dirty, woken) = (Arc::downgrade(self), Mutex::default(), Notify::new());
        let inbox = Arc::new(Inbox { hub, keys, dirty, woken });
        let mut inboxes = self.inboxes.lock();
        for key in &inbox.keys {
            inboxes.entry(key.clone()).or_default().push(Arc::downgrade(&inbox));
        }
        inbox
    }

    fn wake(&self, keys: impl Iterator<Item = Key>) {
        // The last owner of an inbox may let go of it meanwhile: its drop takes the table's lock, so ours must be free.
        let mut reached = Vec::new();
        let inboxes = self.inboxes.lock();
        let mut last = None;
        for key in keys {
            // A command tells what it does to a worker in several events, one after the other.
            if last.as_ref() == Some(&key) {
                continue;
            }
            for inbox in inboxes.get(&key).into_iter().flatten().filter_map(Weak::upgrade) {
                let was_empty = inbox.put(key.clone());
                reached.push((inbox, was_empty));
            }
            last = Some(key);
        }
        drop(inboxes);
        // Whoever has not looked yet at what came before sees all of it at once. Each wake-up of a thread that sleeps may take the
        // processor from this one.
        for (inbox, _) in reached.iter().filter(|(_, was_empty)| *was_empty) {
            inbox.woken.notify_one();
        }
    }

    fn wake_all(&self) {
        let all: Vec<Arc<Inbox>> = self.inboxes.lock().values().flatten().filter_map(Weak::upgrade).collect();
        for inbox in all {
            inbox.dirty.lock().extend(inbox.keys.iter().cloned());
            inbox.woken.notify_one();
        }
    }
}

impl Sink for Hub {
    fn published(&self, published: AppliedEntry) {
        let AppliedEntry { revision, term, events, .. } = published;
        if !events.is_empty() {
            self.wake(events.iter().filter_map(key_of));
        }
        let mut ring = self.ring.lock();
        ring.1 = revision;
        if !events.is_empty() {
            ring.0.push(revision, events.len(), Batch { revision, term, events });
        }
        drop(ring);
        self.head.send_replace(revision);
    }

    fn jumped(&self, revision: Revision) {
        let mut ring = self.ring.lock();
        ring.0.restart(revision);
        ring.1 = revision;
        drop(ring);
        self.wake_all();
        self.head.send_replace(revision);
    }
}

impl Inbox {
    /// Waits until something happened to one of the keys, and says to which.
    pub async fn next(&self) -> BTreeSet<Key> {
        loop {
            let woken = self.woken.notified();
            let dirty = self.take();
            if !dirty.is_empty() {
                return dirty;
            }
            woken.await;
        }
    }

    /// Puts a key in; whether there was none.
    fn put(&self, key: Key) -> bool {
        let mut dirty = self.dirty.lock();
        let was_empty = dirty.is_empty();
        dirty.insert(key);
        was_empty
    }

    /// What happened since the last look, without waiting.
    pub fn take(&self) -> BTreeSet<Key> {
        std::mem::take(&mut *self.dirty.lock())
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        let Some(hub) = self.hub.upgrade() else { return };
        let mut inboxes = hub.inboxes.lock();
        for key in &self.keys {
            if let Some(list) = inboxes.get_mut(key) {
                list.retain(|inbox| inbox.strong_count() > 0);
                if list.is_empty() {
                    inboxes.remove(key);
                }
            }
        }
    }
}

/// The key that an event concerns, if it concerns one.
fn key_of(event: &Event) -> Option<Key> {
    match &event.fact {
        Fact::SessionOpened { replaced, .. } => replaced.map(Key::Session),
        Fact::SessionEnded { session, .. } => Some(Key::Session(*session)),
        Fact::WaiterEnded { waiter, .. } => Some(Key::Waiter(*waiter)),
        fact => fact.worker().cloned().map(Key::Worker),
    }
}

#[cfg(test)]
mod tests;
