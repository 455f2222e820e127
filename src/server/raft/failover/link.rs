//! Shares a follower's [`LeaderMonitor`] between the code that observes the leader and the tasks that act on its
//! faults.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::raft::v1 as peer;
use tokio::sync::watch;

use super::monitor::{Fault, LeaderMonitor};
use crate::raft::clock::TICK;
use crate::util::ticks;

/// A follower's view of its leader's health.
#[derive(Debug)]
pub(in crate::raft) struct LeaderLink {
    timeout: Duration,
    state: watch::Sender<LinkState>,
}

/// The mutable state of a [`LeaderLink`]: what this follower has observed about the leader, and how it is reacting to a
/// fault.
#[derive(Debug)]
pub(in crate::raft) struct LinkState {
    monitor: LeaderMonitor,
    /// This follower's latest report that the leader is faulty. It is ignored once the leader has recovered or been
    /// replaced.
    report: Option<peer::LostLeader>,
    held_entries: Option<HeldEntries>,
}

/// A delay of the entries from the faulty leader of `term`.
#[derive(Debug, Clone, Copy)]
struct HeldEntries {
    term: u64,
    until: Instant,
}

/// The conclusions about the leader whose changes wake subscribers.
#[derive(PartialEq)]
struct Assessment {
    term: Option<u64>,
    fault: Option<Fault>,
    needs_probe: bool,
    /// Whether calls to the leader would probably go unanswered.
    is_suspected: bool,
}

impl LinkState {
    fn current_report(&self, now: Instant) -> Option<peer::LostLeader> {
        let term = self.monitor.monitored_term();
        self.report.filter(|report| Some(report.term) == term && self.monitor.fault(now).is_some())
    }

    fn assess(&self, now: Instant) -> Assessment {
        let term = self.monitor.monitored_term();
        let is_suspected = term.is_some_and(|term| self.monitor.suspects(term, now));
        Assessment { term, fault: self.monitor.fault(now), needs_probe: self.monitor.needs_probe(now), is_suspected }
    }
}

impl LeaderLink {
    /// Creates the leader health tracker for a starting replica. `timeout` is the failover timeout, and `stored_term`
    /// is the Raft term found on disk.
    pub(in crate::raft) fn new(timeout: Duration, stored_term: u64) -> LeaderLink {
        let monitor = LeaderMonitor::new(timeout, stored_term, Instant::now());
        LeaderLink { timeout, state: watch::Sender::new(LinkState { monitor, report: None, held_entries: None }) }
    }

    /// Returns the failover timeout.
    pub(in crate::raft) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Records that the leader of `term` has opened an append stream.
    pub(in crate::raft) fn open_stream(self: &Arc<Self>, term: u64) -> OpenStream {
        self.update(|monitor, now| monitor.stream_opened(term, now));
        OpenStream { link: Arc::clone(self), term }
    }

    /// Awaits `call`, a request to the leader of `term`, and uses it to monitor the leader's health. If it does not
    /// succeed soon, this follower sends status requests to check on the leader.
    pub(in crate::raft) async fn observe_call<T, E>(
        &self,
        term: u64,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.update(|monitor, now| monitor.call_sent(term, now));
        call.await.inspect(|_| self.update(|monitor, _| monitor.response_received(term)))
    }

    /// Records that the Raft term `term` has begun, which ends the monitoring of an earlier term's leader.
    pub(in crate::raft) fn term_began(&self, term: u64) {
        self.update(|monitor, now| monitor.term_began(term, now));
    }

    /// Records that another follower considers the leader of `term` faulty.
    pub(in crate::raft) fn peer_lost_leader(&self, term: u64) {
        self.update(|monitor, now| monitor.peer_lost_leader(term, now));
    }

    /// Records a delay that the leader did not cause, such as a slow local disk. Such delays extend the timeouts after
    /// which the leader is considered faulty.
    pub(in crate::raft) fn record_latency(&self, latency: Duration) {
        self.update(|monitor, now| monitor.record_latency(latency, now));
    }

    /// Records that the leader's network link is busy with a large transfer. The leader then gets more time before it
    /// is considered faulty, because another leader would be just as slow.
    pub(in crate::raft) fn record_busy_link(&self) {
        self.update(LeaderMonitor::record_busy_link);
    }

    /// Subscribes to changes in what is known about the leader's health. Only new observations send a notification, so
    /// a subscriber must check for expired timeouts itself.
    pub(in crate::raft) fn subscribe(&self) -> watch::Receiver<LinkState> {
        self.state.subscribe()
    }

    /// Returns `true` if a call to the leader of `term` would probably get no response.
    pub(in crate::raft) fn suspects(&self, term: u64) -> bool {
        self.read(|monitor, now| monitor.suspects(term, now))
    }

    /// Returns for how long the leader has left this follower's probes unanswered.
    pub(in crate::raft) fn unreachable_for(&self) -> Duration {
        self.read(LeaderMonitor::unreachable_for)
    }

    /// Returns the report that tells the other followers that this one considers its leader faulty, or `None` if it
    /// does not.
    pub(in crate::raft) fn report(&self) -> Option<peer::LostLeader> {
        self.state.borrow().current_report(Instant::now())
    }

    /// Returns `true` if the leader fails to respond to this follower's calls. This only pauses log time, which is
    /// harmless if it is wrong, so it needs no margin.
    pub(in crate::raft) fn cannot_reach_leader(&self) -> bool {
        self.unreachable_for() >= self.timeout / 2
    }

    pub(super) fn set_report(&self, report: Option<peer::LostLeader>) {
        self.state.send_if_modified(|state| {
            state.report = report;
            false
        });
    }

    /// Delays log entries from the leader of `term` until the time `until`, so that this replica's log stays unchanged
    /// while a successor is chosen. This is safe, because Raft cannot tell it from a slow network.
    pub(super) fn hold_entries(&self, term: u64, until: Instant) {
        self.state.send_if_modified(|state| {
            state.held_entries = Some(HeldEntries { term, until });
            false
        });
    }

    /// Waits until entries from the leader of `term` are no longer held back.
    pub(in crate::raft) async fn wait_until_entries_pass(&self, term: u64) {
        let applies = |held: &HeldEntries| held.term == term && Instant::now() < held.until;
        let current_hold = || self.state.borrow().held_entries.filter(applies);
        while let Some(HeldEntries { until, .. }) = current_hold() {
            tokio::time::sleep_until(until.into()).await;
        }
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&LeaderMonitor, Instant) -> T) -> T {
        read(&self.state.borrow().monitor, Instant::now())
    }

    /// Applies `change` to the leader monitor, and notifies subscribers if the assessment of the leader's health has
    /// changed.
    pub(super) fn update(&self, change: impl FnOnce(&mut LeaderMonitor, Instant)) {
        self.state.send_if_modified(|state| {
            let now = Instant::now();
            let before = state.assess(now);
            change(&mut state.monitor, now);
            state.assess(now) != before
        });
    }

    /// Waits until the Raft term whose leader this follower monitors differs from `term`, and returns the new term.
    /// `None` means that no leader is being monitored.
    pub(super) async fn monitored_term_changed(&self, term: Option<u64>) -> Option<u64> {
        let mut changes = self.subscribe();
        let state = changes.wait_for(|state| state.monitor.monitored_term() != term).await;
        state.expect("the link owns the sender").monitor.monitored_term()
    }

    /// Waits until `condition` holds for the monitor of the leader's health. It is evaluated whenever the assessment of
    /// the leader changes, and also periodically, because it may depend on the time.
    pub(super) async fn wait_until(&self, condition: impl Fn(&LeaderMonitor, Instant) -> bool) {
        let mut changes = self.subscribe();
        let mut ticks = ticks::aligned_interval(TICK);
        while !self.read(&condition) {
            let deadline = self.read(|monitor, now| monitor.next_deadline(now).unwrap_or(now + self.timeout));
            tokio::select! {
                _ = changes.changed() => {}
                _ = ticks.tick() => {}
                () = tokio::time::sleep_until(deadline.into()) => {}
            }
        }
    }
}

/// Counts an append stream as open until it is dropped.
#[derive(Debug)]
pub(in crate::raft) struct OpenStream {
    link: Arc<LeaderLink>,
    term: u64,
}

impl OpenStream {
    /// Records a message on this stream, in which the leader says for how long it has been unable to commit.
    pub(in crate::raft) fn message_received(&self, commit_stall: Duration) {
        self.link.update(|monitor, now| monitor.message_received(self.term, commit_stall, now));
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.link.update(|monitor, _| monitor.stream_closed(self.term));
    }
}
