//! Decides whether a follower's leader is faulty. The current time is passed in, so this module reads no clock and does no I/O.
//!
//! A leader is worth replacing only if another replica would do better. Every timeout is therefore extended by a multiple of the
//! follower's own recent *latency*: how late its timers fire, how long its disk takes, and how long the other followers take to
//! respond. On slow disks, slow networks and overloaded machines the timeouts grow by themselves.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The multiple of the follower's recent latency by which timeouts are extended. A commit takes a round trip and up to two syncs.
const LATENCY_FACTOR: u32 = 3;
/// A latency sample counts for at least this long, and for at most twice as long.
const LATENCY_WINDOW: Duration = Duration::from_secs(5);
/// How many probes in a row must fail before the leader counts as crashed. The first may fail only because it used a connection
/// that was reset together with the append streams.
const FAILED_PROBE_THRESHOLD: u32 = 3;
/// How many pauses within [`PAUSE_WINDOW_TIMEOUTS`] make a leader faulty.
const PAUSE_THRESHOLD: usize = 3;
/// The period in which pauses are counted, as a multiple of the failover timeout.
const PAUSE_WINDOW_TIMEOUTS: u32 = 4;
/// How long pauses are ignored after they have cost a leader its role. If its successor pauses too, the leader was not the cause.
const PAUSE_HOLDOFF: Duration = Duration::from_secs(60);

/// The way in which a leader has failed, as one follower sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Its append streams have closed, and probes either fail or reach a restarted process.
    Crashed,
    /// It has sent nothing for the failover timeout.
    Silent,
    /// It reports that it has been unable to commit for the failover timeout.
    Stalled,
    /// It sends messages, but does not respond to this follower's calls.
    Unreachable,
    /// It keeps falling silent for more than half of the failover timeout.
    Pausing,
}

impl Fault {
    /// Returns `true` if the leader may still be extending the followers' logs.
    pub(super) fn leader_replicates(self) -> bool {
        matches!(self, Fault::Unreachable | Fault::Pausing)
    }
}

/// Collects what a follower observes about its leader. Observations about an earlier term are ignored.
#[derive(Debug)]
pub(super) struct LeaderMonitor {
    timeout: Duration,
    /// The highest term so far.
    term: u64,
    /// `None` if this replica has not heard from a leader in `term`, or is the leader itself.
    leader: Option<LeaderObservations>,
    latency: RecentMaximum,
    pauses_ignored_until: Instant,
}

/// A follower's observations of the leader of one term.
#[derive(Debug)]
struct LeaderObservations {
    open_streams: usize,
    /// Whether the leader has responded since its last stream closed, and since the last probe that failed.
    has_responded: bool,
    first_heard_at: Instant,
    last_heard_at: Instant,
    /// How long the leader has been unable to commit, according to its last message.
    commit_stall: Duration,
    /// The end and the length of the latest long intervals between two messages.
    pauses: VecDeque<(Instant, Duration)>,
    /// The time from which the leader is to be probed, unless it responds first.
    probe_due_at: Option<Instant>,
    /// The send time of the first probe since the leader's last response.
    probing_since: Option<Instant>,
    failed_probes: u32,
}

impl LeaderObservations {
    fn new(now: Instant) -> LeaderObservations {
        LeaderObservations {
            open_streams: 0,
            has_responded: false,
            first_heard_at: now,
            last_heard_at: now,
            commit_stall: Duration::ZERO,
            pauses: VecDeque::new(),
            probe_due_at: None,
            probing_since: None,
            failed_probes: 0,
        }
    }

    fn schedule_probe(&mut self, at: Instant) {
        self.probe_due_at = Some(self.probe_due_at.map_or(at, |due| due.min(at)));
    }
}

impl LeaderMonitor {
    /// Creates the monitor of a replica that starts in `stored_term`.
    ///
    /// The leader of that term is treated as if its streams had just closed. Replicas that restart together thus find out that
    /// they have no leader without waiting for an election timeout.
    pub(super) fn new(timeout: Duration, stored_term: u64, now: Instant) -> LeaderMonitor {
        let leader = (stored_term > 0).then(|| LeaderObservations::new(now));
        LeaderMonitor {
            timeout,
            term: stored_term,
            leader,
            latency: RecentMaximum::new(now),
            pauses_ignored_until: now,
        }
    }

    /// Returns the term whose leader is being monitored, if there is one.
    pub(super) fn monitored_term(&self) -> Option<u64> {
        self.leader.as_ref().map(|_| self.term)
    }

    /// Records that `term` has begun, which ends the monitoring of an earlier leader.
    pub(super) fn term_began(&mut self, term: u64, now: Instant) {
        if term <= self.term {
            return;
        }
        if self.fault(now) == Some(Fault::Pausing) {
            self.pauses_ignored_until = now + PAUSE_HOLDOFF;
        }
        self.term = term;
        self.leader = None;
    }

    /// Records that the leader of `term` has opened an append stream.
    pub(super) fn stream_opened(&mut self, term: u64, now: Instant) {
        self.term_began(term, now);
        if term == self.term {
            self.leader.get_or_insert_with(|| LeaderObservations::new(now)).open_streams += 1;
        }
    }

    /// Records that one of the append streams of the leader of `term` has closed.
    pub(super) fn stream_closed(&mut self, term: u64) {
        let Some(leader) = self.leader_of(term) else { return };
        leader.open_streams -= 1;
        leader.has_responded = false;
        leader.failed_probes = 0;
    }

    /// Records an append message, in which the leader of `term` says for how long it has been unable to commit.
    pub(super) fn message_received(&mut self, term: u64, commit_stall: Duration, now: Instant) {
        let shortest_pause = self.timeout / 2;
        let Some(leader) = self.leader_of(term) else { return };
        let silence = now.saturating_duration_since(leader.last_heard_at);
        if silence > shortest_pause {
            if leader.pauses.len() == PAUSE_THRESHOLD {
                leader.pauses.pop_front();
            }
            leader.pauses.push_back((now, silence));
            // The pause explains why a probe is unanswered, so the leader gets the full time to respond again.
            leader.probing_since = leader.probing_since.map(|_| now);
        }
        leader.last_heard_at = now;
        // A new leader may have waited for its own disk before it could send anything to commit.
        leader.commit_stall = commit_stall.min(now.saturating_duration_since(leader.first_heard_at));
    }

    /// Records that this follower has sent a call to the leader of `term`.
    pub(super) fn call_sent(&mut self, term: u64, now: Instant) {
        let due = now + self.timeout / 5;
        if let Some(leader) = self.leader_of(term) {
            leader.schedule_probe(due);
        }
    }

    /// Records that another follower considers the leader of `term` faulty. This one may not have called it lately.
    pub(super) fn peer_lost_leader(&mut self, term: u64, now: Instant) {
        if let Some(leader) = self.leader_of(term) {
            leader.schedule_probe(now);
        }
    }

    /// Records that a probe has been sent to the leader of `term`.
    pub(super) fn probe_sent(&mut self, term: u64, now: Instant) {
        if let Some(leader) = self.leader_of(term) {
            leader.probing_since.get_or_insert(now);
        }
    }

    /// Records that a probe has failed, or has reached a process that no longer leads.
    pub(super) fn probe_failed(&mut self, term: u64) {
        if let Some(leader) = self.leader_of(term) {
            leader.has_responded = false;
            leader.failed_probes = leader.failed_probes.saturating_add(1);
        }
    }

    /// Records that the leader of `term` has responded to a call or a probe.
    pub(super) fn response_received(&mut self, term: u64) {
        let Some(leader) = self.leader_of(term) else { return };
        leader.has_responded = true;
        leader.probe_due_at = None;
        leader.probing_since = None;
        leader.failed_probes = 0;
    }

    /// Records how long something took that does not depend on the leader.
    pub(super) fn record_latency(&mut self, latency: Duration, now: Instant) {
        self.latency.record(latency, now);
    }

    /// Returns `true` if the leader should be probed. Probing continues while no stream is open, because a leader that is
    /// shutting down closes its streams before its port.
    pub(super) fn needs_probe(&self, now: Instant) -> bool {
        self.leader.as_ref().is_some_and(|leader| {
            leader.open_streams == 0
                || leader.probing_since.is_some()
                || leader.probe_due_at.is_some_and(|due| due <= now)
        })
    }

    /// Returns the leader's fault, or `None` if it seems healthy or no leader is being monitored.
    pub(super) fn fault(&self, now: Instant) -> Option<Fault> {
        let leader = self.leader.as_ref()?;
        let margin = self.margin(now);
        // Up to this length, the follower's own latency explains an interval between two heartbeats.
        let explained = self.timeout / 5 + margin;
        let is_long_and_recent = |(ended_at, length): &&(Instant, Duration)| {
            *length > explained && now < *ended_at + self.timeout * PAUSE_WINDOW_TIMEOUTS
        };
        if leader.open_streams == 0 && leader.failed_probes >= FAILED_PROBE_THRESHOLD {
            Some(Fault::Crashed)
        } else if now >= self.silence_deadline(leader, now) {
            Some(Fault::Silent)
        } else if leader.commit_stall >= self.timeout + margin {
            Some(Fault::Stalled)
        } else if self.probe_deadline(leader, now).is_some_and(|deadline| now >= deadline) {
            Some(Fault::Unreachable)
        } else if now >= self.pauses_ignored_until
            && leader.pauses.iter().filter(is_long_and_recent).count() >= PAUSE_THRESHOLD
        {
            Some(Fault::Pausing)
        } else {
            None
        }
    }

    /// Returns the next time at which the leader will count as faulty unless something is heard from it.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let leader = self.leader.as_ref()?;
        let deadlines = [Some(self.silence_deadline(leader, now)), self.probe_deadline(leader, now)];
        deadlines.into_iter().flatten().filter(|deadline| *deadline > now).min()
    }

    /// Returns `true` if a call to the leader of `term` would probably get no response.
    pub(super) fn suspects(&self, term: u64, now: Instant) -> bool {
        // The monitor may learn of a new term before the caller learns of the new leader.
        let Some(leader) = self.leader.as_ref().filter(|_| term == self.term) else { return term < self.term };
        (leader.open_streams == 0 && !leader.has_responded)
            || matches!(self.fault(now), Some(Fault::Crashed | Fault::Silent | Fault::Unreachable))
    }

    /// Returns for how long the leader has left probes unanswered.
    pub(super) fn unreachable_for(&self, now: Instant) -> Duration {
        let since = self.leader.as_ref().and_then(|leader| leader.probing_since);
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    fn leader_of(&mut self, term: u64) -> Option<&mut LeaderObservations> {
        self.leader.as_mut().filter(|_| term == self.term)
    }

    fn margin(&self, now: Instant) -> Duration {
        self.latency.get(now) * LATENCY_FACTOR
    }

    fn silence_deadline(&self, leader: &LeaderObservations, now: Instant) -> Instant {
        leader.last_heard_at + self.timeout + self.margin(now)
    }

    fn probe_deadline(&self, leader: &LeaderObservations, now: Instant) -> Option<Instant> {
        Some(leader.probing_since? + self.timeout / 2 + self.margin(now))
    }
}

/// The largest sample of the current and the previous [`LATENCY_WINDOW`].
#[derive(Debug, Clone, Copy)]
struct RecentMaximum {
    window_began: Instant,
    current: Duration,
    previous: Duration,
}

impl RecentMaximum {
    fn new(now: Instant) -> RecentMaximum {
        RecentMaximum { window_began: now, current: Duration::ZERO, previous: Duration::ZERO }
    }

    fn record(&mut self, sample: Duration, now: Instant) {
        *self = self.advanced_to(now);
        self.current = self.current.max(sample);
    }

    fn get(&self, now: Instant) -> Duration {
        let windows = self.advanced_to(now);
        windows.current.max(windows.previous)
    }

    fn advanced_to(self, now: Instant) -> RecentMaximum {
        let next_window = self.window_began + LATENCY_WINDOW;
        if now < next_window {
            self
        } else if now < next_window + LATENCY_WINDOW {
            RecentMaximum { window_began: next_window, current: Duration::ZERO, previous: self.current }
        } else {
            RecentMaximum::new(now)
        }
    }
}

#[cfg(test)]
mod tests;
