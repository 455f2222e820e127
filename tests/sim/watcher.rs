//! Simulated watchers. Each one follows the events in a replica's durable rows, and sometimes resumes at another
//! replica where it left off.
//!
//! Watchers filter by the checkers' worker name prefix, rather than with the product's filter.

use std::collections::BTreeMap;

use remuda_registry::Revision;
use remuda_registry::row;
use remuda_tests::guarantees::history::{Event, Watch, WatchItem};

use crate::world::{Timer, World};

/// A simulated watcher and the messages that it has received.
pub(crate) struct Watcher {
    pub(crate) watch: Watch,
    replica: usize,
    delivered_revision: u64,
}

impl Watcher {
    pub(crate) fn new(name: &str, prefix: &str) -> Self {
        let items = vec![WatchItem::From(0)];
        Self { watch: Watch { name: name.into(), prefix: prefix.into(), items }, replica: 0, delivered_revision: 0 }
    }
}

impl World {
    /// Delivers new events to a watcher, occasionally moving it to another replica first, and schedules its next turn.
    pub(crate) fn watch(&mut self, number: usize) {
        if self.fault(60) {
            let replica = self.rng.index(3);
            let watcher = &mut self.watchers[number];
            watcher.replica = replica;
            watcher.watch.items.push(WatchItem::From(watcher.delivered_revision));
        }
        self.deliver_events(number);
        let next = 100 + self.rng.below(400);
        self.after(next, Timer::Watch { watcher: number });
    }

    /// Restarts a watcher from the first revision.
    pub(crate) fn restart_watcher(&mut self, number: usize) {
        let watcher = &mut self.watchers[number];
        watcher.watch.items.push(WatchItem::From(0));
        watcher.delivered_revision = 0;
    }

    /// Delivers all events that the watcher's replica has applied since the last delivery.
    pub(crate) fn deliver_events(&mut self, number: usize) {
        let watcher = &mut self.watchers[number];
        let replica = &self.cluster.replicas[watcher.replica];
        let trimmed = replica.state.events_trimmed().0;
        if watcher.delivered_revision < trimmed {
            // The requested events have been compacted. Report that, and continue with the oldest remaining ones.
            watcher.watch.items.extend([WatchItem::Compacted(trimmed + 1), WatchItem::From(trimmed)]);
            watcher.delivered_revision = trimmed;
            self.faults.compactions += 1;
        }
        let from = watcher.delivered_revision + 1;
        let to = replica.applied;
        if to < from {
            return;
        }
        let range = row::events_key(Revision(from))..row::events_key(Revision(to + 1));
        let mut batches: BTreeMap<u64, Vec<Event>> = BTreeMap::new();
        for (key, value) in replica.rows.range(range) {
            let revision = row::events_revision(key).expect("the key belongs to a row of events");
            let mut events = row::decode_events(value).expect("the row decodes as events");
            if replica.lost.contains(&revision) {
                events.pop();
            }
            for (ordinal, event) in (0..).zip(events) {
                let judged = self.record.history_event(revision.0, ordinal, &event);
                if judged.worker.starts_with(&watcher.watch.prefix) {
                    batches.entry(revision.0).or_default().push(judged);
                }
            }
        }
        let watcher = &mut self.watchers[number];
        watcher.watch.items.extend(batches.into_values().map(WatchItem::Batch));
        watcher.watch.items.push(WatchItem::Bookmark(to));
        watcher.delivered_revision = to;
    }
}
