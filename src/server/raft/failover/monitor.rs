//! Decides whether a follower's leader is faulty. The current time is passed in, so this module reads no clock and does
//! no I/O.
//!
//! A leader is worth replacing only if another replica would do better. Every timeout is therefore extended for the
//! `delays` that are not the leader's fault: this follower's late timers, its slow disk, slow responses of the other
//! followers, and a link that is busy with a large transfer.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::delays::RecentDelays;

/// How many probes in a row must fail before the leader counts as crashed. The first may fail only because it used a
/// connection that was reset together with the append streams.
const FAILED_PROBE_THRESHOLD: u32 = 3;
/// The number of times that the leader must fall silent to be considered faulty, within the period set by
/// [`PAUSE_WINDOW_TIMEOUTS`]. Only silences longer than half of the failover timeout count.
const PAUSE_THRESHOLD: usize = 3;
/// The period over which long gaps between the leader's messages are counted, as a multiple of the failover timeout.
const PAUSE_WINDOW_TIMEOUTS: u32 = 4;
/// How long a leader must work until its election counts as having helped, as a multiple of the failover timeout.
const RECURRENCE_TIMEOUTS: u32 = 20;
/// The largest factor by which the timeouts grow when elections do not help.
const MAX_BACKOFF: u32 = 8;

/// The way in which a leader has failed, as one follower sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The leader's replication streams have closed, and probes either fail or reach a restarted process.
    Crashed,
    /// The leader has sent no message for the length of the failover timeout.
    Silent,
    /// The leader reports that it has been unable to commit its log entries for the length of the failover timeout.
    Stalled,
    /// The leader sends messages, but does not respond to this follower's calls.
    Unreachable,
    /// The leader repeatedly stops sending messages, each time for more than half of the failover timeout.
    Pausing,
}

/// Collects what a follower observes about its leader. Observations about an earlier term are ignored.
#[derive(Debug)]
pub(super) struct LeaderMonitor {
    timeout: Duration,
    /// The highest term so far.
    term: u64,
    /// The observations of the current leader. `None` if this replica has not heard from a leader in `term`, or is the
    /// leader itself.
    leader: Option<LeaderObservations>,
    delays: RecentDelays,
    last_replacement: Option<Replacement>,
}

/// The replacement of a leader that was still running. It is remembered to avoid repeated elections that do not help.
#[derive(Debug, Clone, Copy)]
struct Replacement {
    at: Instant,
    /// The factor by which the timeouts are extended. It doubles each time that the next leader is soon replaced too.
    backoff: u32,
}

/// A follower's observations of the leader of one term.
#[derive(Debug)]
struct LeaderObservations {
    open_streams: usize,
    /// Whether the leader has responded to this follower. It is reset when one of the leader's append streams closes or
    /// a health probe fails.
    has_responded: bool,
    first_heard_at: Instant,
    last_heard_at: Instant,
    /// How long the leader has been unable to commit, according to its last message.
    commit_stall: Duration,
    /// The most recent long gaps between two messages from the leader, each as its end time and its length.
    pauses: VecDeque<(Instant, Duration)>,
    /// The time from which the leader is to be probed, unless it responds first.
    probe_due_at: Option<Instant>,
    /// The send time of the first probe since the leader's last response.
    probing_since: Option<Instant>,
    failed_probes: u32,
    /// Whether another follower has found the leader faulty since its last response.
    is_reported: bool,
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
            is_reported: false,
        }
    }

    fn schedule_probe(&mut self, at: Instant) {
        self.probe_due_at = Some(self.probe_due_at.map_or(at, |due| due.min(at)));
    }
}

impl LeaderMonitor {
    /// Creates the monitor of a replica that starts in `stored_term`.
    ///
    /// The leader of that term is treated as if its streams had just closed. Replicas that restart together thus find
    /// out that they have no leader without waiting for an election timeout.
    pub(super) fn new(timeout: Duration, stored_term: u64, now: Instant) -> LeaderMonitor {
        let leader = (stored_term > 0).then(|| LeaderObservations::new(now));
        LeaderMonitor {
            timeout,
            term: stored_term,
            leader,
            delays: RecentDelays::new(timeout / 2),
            last_replacement: None,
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

        if matches!(self.fault(now), Some(Fault::Stalled | Fault::Unreachable | Fault::Pausing)) {
            let backoff = self.backoff(now).map_or(1, |backoff| (backoff * 2).min(MAX_BACKOFF));
            self.last_replacement = Some(Replacement { at: now, backoff });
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

    /// Records that another follower considers the leader of `term` faulty, and schedules an immediate probe. If this
    /// follower is idle, it may not have noticed the fault itself.
    pub(super) fn peer_lost_leader(&mut self, term: u64, now: Instant) {
        if let Some(leader) = self.leader_of(term) {
            leader.schedule_probe(now);
            leader.is_reported = true;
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
        leader.is_reported = false;
        leader.probe_due_at = None;
        leader.probing_since = None;
        leader.failed_probes = 0;
    }

    /// Records a delay that the leader did not cause, such as a slow local disk. Such delays extend the timeouts after
    /// which the leader is considered faulty.
    pub(super) fn record_latency(&mut self, latency: Duration, now: Instant) {
        self.delays.record(latency, now);
    }

    /// Records that the leader's link is busy with a large transfer.
    pub(super) fn record_busy_link(&mut self, now: Instant) {
        self.delays.record_busy_link(now);
    }

    /// Returns `true` if this replica is itself too slow to be a good leader.
    pub(super) fn is_stalled_itself(&self, now: Instant) -> bool {
        self.delays.current(now) > self.timeout
    }

    /// Returns `true` if this follower should send a status request to check that the leader is alive. That is always
    /// the case while the leader has no append stream open, because a leader that is shutting down closes its streams
    /// before its port.
    pub(super) fn needs_probe(&self, now: Instant) -> bool {
        let Some(leader) = &self.leader else { return false };
        let is_due = leader.probe_due_at.is_some_and(|due| due <= now);
        leader.open_streams == 0 || leader.probing_since.is_some() || is_due
    }

    /// Returns the leader's fault, or `None` if it seems healthy or no leader is being monitored.
    pub(super) fn fault(&self, now: Instant) -> Option<Fault> {
        let leader = self.leader.as_ref()?;
        if leader.open_streams == 0 && leader.failed_probes >= FAILED_PROBE_THRESHOLD {
            Some(Fault::Crashed)
        } else if now >= self.silence_deadline(leader) {
            Some(Fault::Silent)
        } else if self.is_stalled(leader, now) {
            Some(Fault::Stalled)
        } else if self.probe_deadline(leader, now).is_some_and(|deadline| now >= deadline) {
            Some(Fault::Unreachable)
        } else if self.keeps_pausing(leader, now) {
            Some(Fault::Pausing)
        } else {
            None
        }
    }

    /// Returns the next time at which the leader will count as faulty unless something is heard from it.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let leader = self.leader.as_ref()?;
        let deadlines = [Some(self.silence_deadline(leader)), self.probe_deadline(leader, now)];
        deadlines.into_iter().flatten().filter(|deadline| *deadline > now).min()
    }

    /// Returns `true` if a call to the leader of `term` would probably get no response.
    pub(super) fn suspects(&self, term: u64, now: Instant) -> bool {
        // The monitor may learn of a new term before the caller learns of the new leader.
        let Some(leader) = self.leader.as_ref().filter(|_| term == self.term) else { return term < self.term };
        let lacks_contact = leader.open_streams == 0 && !leader.has_responded;
        lacks_contact || matches!(self.fault(now), Some(Fault::Crashed | Fault::Silent | Fault::Unreachable))
    }

    /// Returns for how long the leader has left probes unanswered.
    pub(super) fn unreachable_for(&self, now: Instant) -> Duration {
        let since = self.leader.as_ref().and_then(|leader| leader.probing_since);
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    fn leader_of(&mut self, term: u64) -> Option<&mut LeaderObservations> {
        self.leader.as_mut().filter(|_| term == self.term)
    }

    /// Returns the factor by which to extend the timeouts, or `None` if no running leader was recently replaced.
    fn backoff(&self, now: Instant) -> Option<u32> {
        let last = self.last_replacement?;
        (now < last.at + self.timeout * RECURRENCE_TIMEOUTS).then_some(last.backoff)
    }

    /// Returns the time at which a symptom that began at `since` counts as a fault, if it persists.
    fn deadline(&self, since: Instant, timeout: Duration, now: Instant) -> Instant {
        since + timeout * self.backoff(now).unwrap_or(1) + self.delays.margin(since)
    }

    /// Returns the time at which the leader is considered faulty if it sends no further message. This timeout does not
    /// grow after repeated failovers, because Raft's election timeout would then replace the leader anyway.
    fn silence_deadline(&self, leader: &LeaderObservations) -> Instant {
        leader.last_heard_at + self.timeout + self.delays.margin(leader.last_heard_at)
    }

    fn probe_deadline(&self, leader: &LeaderObservations, now: Instant) -> Option<Instant> {
        let since = leader.probing_since?;
        // An idle follower probes only once another has given up. That one has already waited for the grace period.
        let already_waited =
            if leader.is_reported { self.delays.margin(since).min(self.timeout / 2) } else { Duration::ZERO };
        Some(self.deadline(since, self.timeout / 2, now) - already_waited)
    }

    fn is_stalled(&self, leader: &LeaderObservations, now: Instant) -> bool {
        let since = leader.last_heard_at - leader.commit_stall;
        leader.last_heard_at >= self.deadline(since, self.timeout, now)
    }

    fn keeps_pausing(&self, leader: &LeaderObservations, now: Instant) -> bool {
        let shortest_pause = self.timeout / 2 * self.backoff(now).unwrap_or(1);
        let is_long_and_recent = |(ended_at, length): &&(Instant, Duration)| {
            now < *ended_at + self.timeout * PAUSE_WINDOW_TIMEOUTS
                && *length > shortest_pause.max(self.timeout / 5 + self.delays.margin(*ended_at - *length))
        };
        leader.pauses.iter().filter(is_long_and_recent).count() >= PAUSE_THRESHOLD
    }
}

#[cfg(test)]
mod tests;
