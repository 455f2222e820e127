//! Drives a [`LeaderMonitor`] with simulated time.

use super::*;

const TERM: u64 = 7;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// A follower with the default timeout, to which the leader of `term` has opened two streams.
struct Follower {
    monitor: LeaderMonitor,
    term: u64,
    now: Instant,
}

impl Follower {
    fn new() -> Follower {
        let now = Instant::now();
        let mut follower = Follower { monitor: LeaderMonitor::new(ms(500), 0, now), term: TERM, now };
        follower.follow(TERM);
        follower
    }

    fn follow(&mut self, term: u64) {
        self.term = term;
        self.monitor.stream_opened(term, self.now);
        self.monitor.stream_opened(term, self.now);
    }

    /// Lets time pass without a message, and returns the fault.
    fn wait(&mut self, milliseconds: u64) -> Option<Fault> {
        self.now += ms(milliseconds);
        self.monitor.fault(self.now)
    }

    /// Receives `count` heartbeats that are `interval` ms apart, and returns the fault after the last one.
    fn heartbeats(&mut self, count: u32, interval: u64) -> Option<Fault> {
        for _ in 0..count {
            self.now += ms(interval);
            self.monitor.message_received(self.term, Duration::ZERO, self.now);
        }
        self.wait(0)
    }

    /// Receives heartbeats that report a growing commit stall, and returns how long it takes until that is a fault.
    fn stall_until_faulty(&mut self, initial_stall: u64) -> u64 {
        let mut elapsed = 0;
        loop {
            self.monitor.message_received(self.term, ms(initial_stall + elapsed), self.now);
            if let Some(fault) = self.wait(0) {
                assert_eq!(fault, Fault::Stalled);
                return elapsed;
            }
            self.now += ms(100);
            elapsed += 100;
        }
    }
}

#[test]
fn a_healthy_leader_is_neither_probed_nor_suspected() {
    let mut follower = Follower::new();
    for _ in 0..1_000 {
        follower.monitor.call_sent(TERM, follower.now);
        assert_eq!(follower.wait(50), None);
        assert!(!follower.monitor.needs_probe(follower.now) && !follower.monitor.suspects(TERM, follower.now));
        follower.monitor.response_received(TERM);
        assert_eq!(follower.heartbeats(1, 100), None);
    }
}

#[test]
fn closed_streams_raise_suspicion_only_while_none_is_open() {
    let mut follower = Follower::new();
    let now = follower.now;
    let monitor = &mut follower.monitor;
    monitor.stream_closed(TERM);
    assert!(!monitor.suspects(TERM, now));
    monitor.stream_closed(TERM);
    assert!(monitor.suspects(TERM, now) && monitor.needs_probe(now));
    monitor.stream_opened(TERM - 1, now);
    assert!(monitor.suspects(TERM, now), "a stream of an earlier term says nothing about this leader");
    monitor.response_received(TERM);
    assert!(!monitor.suspects(TERM, now) && monitor.needs_probe(now), "it may be shutting down");
    for expected in [None, None, Some(Fault::Crashed)] {
        monitor.probe_failed(TERM);
        assert_eq!(monitor.fault(now), expected);
        assert!(monitor.suspects(TERM, now));
    }
    monitor.stream_opened(TERM, now);
    monitor.probe_failed(TERM);
    assert_eq!(monitor.fault(now), None, "a probe from before the reconnection is obsolete");
}

#[test]
fn the_leader_of_an_earlier_term_stays_suspected() {
    let mut follower = Follower::new();
    assert_eq!(follower.wait(500), Some(Fault::Silent));
    follower.monitor.term_began(TERM + 1, follower.now);
    assert!(follower.monitor.suspects(TERM, follower.now));
    follower.follow(TERM + 1);
    assert!(follower.monitor.suspects(TERM, follower.now) && !follower.monitor.suspects(TERM + 1, follower.now));
}

#[test]
fn a_restarted_replica_probes_the_leader_of_its_stored_term() {
    let now = Instant::now();
    let mut monitor = LeaderMonitor::new(ms(500), TERM, now);
    assert!(monitor.needs_probe(now));
    monitor.term_began(TERM + 1, now);
    assert_eq!((monitor.monitored_term(), monitor.fault(now + ms(9_000))), (None, None));
    assert!(!LeaderMonitor::new(ms(500), 0, now).needs_probe(now), "an empty replica has never had a leader");
}

#[test]
fn silence_is_a_fault_after_the_timeout_even_if_probes_succeed() {
    let mut follower = Follower::new();
    follower.heartbeats(3, 100);
    assert_eq!(follower.monitor.next_deadline(follower.now), Some(follower.now + ms(500)));
    assert_eq!(follower.wait(499), None);
    follower.monitor.response_received(TERM);
    assert_eq!(follower.wait(1), Some(Fault::Silent));
    assert_eq!(follower.heartbeats(1, 0), None);
}

#[test]
fn a_leader_that_cannot_commit_is_faulty_although_its_heartbeats_arrive() {
    let mut follower = Follower::new();
    follower.heartbeats(10, 100);
    assert_eq!(follower.stall_until_faulty(0), 500);
    assert_eq!(follower.heartbeats(1, 100), None, "it has committed again");
}

#[test]
fn a_new_leader_is_not_blamed_for_the_time_before_its_first_message() {
    assert_eq!(Follower::new().stall_until_faulty(2_000), 500);
}

#[test]
fn a_leader_that_ignores_calls_is_faulty_although_its_heartbeats_arrive() {
    let mut follower = Follower::new();
    follower.monitor.call_sent(TERM, follower.now);
    assert_eq!(follower.heartbeats(1, 100), None);
    assert!(follower.monitor.needs_probe(follower.now));
    follower.monitor.probe_sent(TERM, follower.now);
    assert_eq!(follower.heartbeats(2, 100), None);
    assert_eq!(follower.heartbeats(1, 100), Some(Fault::Unreachable));
    assert_eq!(follower.monitor.unreachable_for(follower.now), ms(300));
    follower.monitor.response_received(TERM);
    assert_eq!(follower.wait(0), None);
}

#[test]
fn an_idle_follower_probes_when_another_has_lost_the_leader() {
    let mut follower = Follower::new();
    follower.monitor.peer_lost_leader(TERM - 1, follower.now);
    assert!(!follower.monitor.needs_probe(follower.now));
    follower.monitor.peer_lost_leader(TERM, follower.now);
    assert!(follower.monitor.needs_probe(follower.now));
}

#[test]
fn repeated_pauses_are_tolerated_once_an_election_has_not_helped() {
    let mut follower = Follower::new();
    assert_eq!(follower.heartbeats(2, 330), None);
    assert_eq!(follower.heartbeats(20, 100), None);
    assert_eq!(follower.heartbeats(2, 330), None, "the earlier pauses are too old");
    assert_eq!(follower.heartbeats(1, 330), Some(Fault::Pausing));
    follower.follow(TERM + 1);
    assert_eq!(follower.heartbeats(3, 330), Some(Fault::Pausing));
    follower.follow(TERM + 2);
    assert_eq!(follower.heartbeats(30, 330), None);
    assert_eq!(follower.heartbeats(3, 330), Some(Fault::Pausing), "ten seconds have passed");
}

#[test]
fn a_follower_that_is_slow_itself_waits_longer() {
    let mut follower = Follower::new();
    for _ in 0..10 {
        follower.monitor.record_latency(ms(300), follower.now);
        assert_eq!(follower.heartbeats(1, 300), None, "heartbeats are a round trip apart");
    }

    for _ in 0..13 {
        assert_eq!(follower.wait(100), None);
        follower.monitor.record_latency(ms(300), follower.now);
    }
    assert_eq!([follower.wait(99), follower.wait(1)], [None, Some(Fault::Silent)]);
}

#[test]
fn a_delay_that_is_over_adds_at_most_half_a_timeout() {
    let recovered_follower = || {
        let mut follower = Follower::new();
        follower.monitor.record_latency(ms(3_000), follower.now);
        follower
    };
    assert_eq!(recovered_follower().stall_until_faulty(0), 800);

    let mut follower = recovered_follower();
    follower.monitor.probe_sent(TERM, follower.now);
    assert_eq!([follower.heartbeats(4, 100), follower.heartbeats(1, 100)], [None, Some(Fault::Unreachable)]);

    // Two followers that probe one after the other do not both add it.
    let mut follower = recovered_follower();
    follower.monitor.peer_lost_leader(TERM, follower.now);
    follower.monitor.probe_sent(TERM, follower.now);
    assert_eq!([follower.heartbeats(2, 100), follower.heartbeats(1, 100)], [None, Some(Fault::Unreachable)]);

    let mut follower = recovered_follower();
    assert_eq!([follower.wait(749), follower.wait(1)], [None, Some(Fault::Silent)]);

    follower.heartbeats(100, 100);
    follower.monitor.record_latency(Duration::ZERO, follower.now);
    assert_eq!(follower.wait(500), Some(Fault::Silent), "the delay is forgotten after ten seconds");
}

#[test]
fn a_fault_that_recurs_under_each_successor_backs_off() {
    let mut follower = Follower::new();
    for expected in [500, 500, 1_000, 2_000, 4_000, 4_000] {
        assert_eq!(follower.stall_until_faulty(0), expected);
        follower.follow(follower.term + 1);
    }

    follower.heartbeats(100, 100);
    assert_eq!(follower.stall_until_faulty(0), 500, "this leader has worked for ten seconds");
}
