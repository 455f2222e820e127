//! Simulates leaders: their election, partitioning and removal, their clock and their periodic tick.

use std::collections::{BTreeMap, VecDeque};

use remuda_registry::{Command, Request, State, due};
use remuda_tests::guarantees::history::{Answer, Cut};

use super::{Leader, REPLICAS, Requester, limits};
use crate::rules::InjectedBug;
use crate::world::{Timer, World};

impl World {
    /// Runs the leader's tick: advances log time, ends timed-out sessions and waiters, and proposes the commands that
    /// are due.
    pub(crate) fn tick(&mut self) {
        self.after(limits::TICK_MS, Timer::Tick);
        let now = self.now;
        let Some(leader) = self.cluster.leader.as_mut() else { return };
        leader.advance(now);
        let clock = leader.clock;
        let silent: Vec<_> =
            leader.last_heartbeats.iter().filter(|(_, heard)| **heard + limits::SESSION_TIMEOUT_MS < clock).collect();
        let silent: Vec<_> = silent.into_iter().map(|(session, _)| *session).collect();
        let unattended: Vec<_> =
            leader.waiters_confirmed_at.iter().filter(|(_, at)| **at + limits::WAITER_TIMEOUT_MS < clock).collect();
        let unattended: Vec<_> = unattended.into_iter().map(|(waiter, _)| *waiter).collect();
        for session in &silent {
            leader.last_heartbeats.remove(session);
        }
        for waiter in &unattended {
            leader.waiters_confirmed_at.remove(waiter);
        }
        for session in silent {
            self.propose(Request::unmarked(Command::EndSession { session }), Requester::None);
        }
        for waiter in unattended {
            self.propose(Request::unmarked(Command::DropWaiter { waiter }), Requester::None);
        }
        let leader = self.cluster.leader.as_ref().expect("the entry was just found in this collection");
        if leader.cut {
            return;
        }
        let clock = leader.clock;
        let stamped = leader.stamped;
        let mut due = if leader.due_in_flight { Vec::new() } else { due(&self.cluster.replicas[leader.replica].state) };
        self.forget_due(&mut due);
        if !due.is_empty() {
            for command in due {
                self.propose(Request::unmarked(command), Requester::Due);
            }
            self.leader().unwrap().due_in_flight = true;
        } else if stamped + limits::STAMP_EVERY_MS <= clock {
            self.propose(Request::unmarked(Command::Tick), Requester::None);
        }
    }

    /// Deposes the leader and schedules an election. A random prefix of its pending entries survives, and it may keep
    /// acting as the leader for a while.
    pub(crate) fn depose(&mut self) {
        let Some(mut old) = self.cluster.leader.take() else { return };
        self.faults.leader_changes += 1;
        let survive = self.rng.below(old.pending.len() as u64 + 1);
        for _ in 0..survive {
            let entry = old.pending.pop_front().expect("that many entries are in flight");
            self.faults.entries_survived += 1;
            self.cluster.survivors.push((old.term, entry));
        }
        self.faults.entries_dropped += old.pending.len() as u64;
        if old.cut && self.cluster.deposed_leader.is_some() {
            // An election needs two connected replicas, so the earlier deposed leader must rejoin first.
            self.step_down_deposed_leader();
        }
        let election = 150 + self.rng.below(2_500);
        let past = self.cluster.deposed_leader.as_ref().map(|leader| leader.replica);
        let others: Vec<_> = (0..REPLICAS).filter(|other| *other != old.replica && Some(*other) != past).collect();
        let other = others[self.rng.index(others.len())];
        self.after(election, Timer::Elected { replica: other });
        if old.cut || (past.is_none() && self.fault(500)) {
            self.keep_deposed_leader(old);
        }
    }

    /// Partitions a deposed leader, which keeps acting as the leader until it learns of the new term.
    fn keep_deposed_leader(&mut self, mut old: Leader) {
        let now = self.now;
        let term = old.term;
        if !old.cut {
            self.cut_off(&mut old);
        }
        self.faults.believers += 1;
        let step_down_delay = 500 + self.rng.below(12_000);
        self.cluster.replicas[old.replica].stalled_until = now + step_down_delay;
        self.after(step_down_delay, Timer::StepDown { term });
        self.cluster.deposed_leader = Some(old);
    }

    /// Makes the deposed leader learn of the new term. It tells its waiting callers that the outcome of their calls is
    /// unknown.
    pub(crate) fn step_down_deposed_leader(&mut self) {
        let Some(old) = self.cluster.deposed_leader.take() else { return };
        self.record.end_partition(old.replica as u64 + 1, self.now);
        self.cluster.replicas[old.replica].stalled_until = self.now;
        let pending = old.pending.into_iter().flat_map(|entry| entry.requesters);
        let asked: Vec<_> = old.inbox.into_iter().map(|(_, requester)| requester).collect();
        for requester in pending.chain(asked) {
            if let Requester::Op { from, op } = requester {
                self.reply(old.replica, (from, op), Answer::Unknown { reason: "LEADERSHIP_LOST".into() }, None);
            }
        }
    }

    /// Makes the deposed leader step down if it is still the leader of `term`.
    pub(crate) fn step_down_if_term(&mut self, term: u64) {
        if self.cluster.deposed_leader.as_ref().is_some_and(|leader| leader.term == term) {
            self.step_down_deposed_leader();
        }
    }

    /// Makes a replica the leader. It first applies all committed entries, and then commits its predecessor's surviving
    /// entries before any of its own.
    pub(crate) fn elected(&mut self, number: usize) {
        while self.cluster.replicas[number].applied < self.cluster.log.len() as u64 {
            self.apply_next(number);
        }
        self.cluster.term += 1 + self.rng.below(2);
        let term = self.cluster.term;
        let now = self.now;
        self.cluster.leader = Some(Leader::new(number, term, now));
        for (old, mut entry) in std::mem::take(&mut self.cluster.survivors) {
            // The deposed leader's callers get no response.
            entry.requesters.fill(Requester::None);
            self.commit(old, entry);
        }
        self.cluster.log.push((term, None));
        self.apply_next(number);
        self.record.history.to_revision = self.cluster.log.len() as u64;
        let state = &self.cluster.replicas[number].state;
        let leader = self.cluster.leader.as_mut().unwrap();
        leader.clock = state.log_time().0;
        let first = leader.clock + limits::NEW_LEADER_GRACE_MS;
        leader.last_heartbeats = state.sessions().map(|(session, _)| (session, first)).collect();
        leader.waiters_confirmed_at = state.waiters().map(|waiter| (waiter.id, leader.clock)).collect();
        self.report_for_agents();
        self.propose(Request::unmarked(Command::Tick), Requester::None);
    }

    /// Partitions the leader from the other replicas for a while. They may elect a new leader in the meantime.
    pub(crate) fn cut(&mut self) {
        let duration = 500 + self.rng.below(20_000);
        let Some(mut leader) = self.cluster.leader.take_if(|leader| !leader.cut) else { return };
        let term = leader.term;
        self.cut_off(&mut leader);
        self.cluster.leader = Some(leader);
        self.faults.cuts += 1;
        self.after(duration, Timer::Healed { term });
        if self.rng.chance(500) {
            let election_delay = 1_000 + self.rng.below(4_000);
            self.after(election_delay, Timer::ReplaceLeader { term });
        }
    }

    /// Advances log time by `duration` at once, as if nothing but heartbeats had happened during that time.
    pub(crate) fn skip_time(&mut self, duration: u64) {
        let leader = self.leader().expect("there is a leader in the quiet phase");
        leader.clock += duration;
        leader
            .last_heartbeats
            .values_mut()
            .chain(leader.waiters_confirmed_at.values_mut())
            .for_each(|heard| *heard += duration);
    }

    fn cut_off(&mut self, leader: &mut Leader) {
        leader.advance(self.now);
        (leader.cut, leader.acked) = (true, self.now);
        self.record.history.cuts.push(Cut { replica: leader.replica as u64 + 1, from: self.now, until: u64::MAX });
    }

    /// Deposes the leader of `term` if it is still partitioned.
    pub(crate) fn depose_if_partitioned(&mut self, term: u64) {
        if self.cluster.leader.as_ref().is_some_and(|leader| leader.term == term && leader.cut) {
            self.depose();
        }
    }

    pub(crate) fn healed(&mut self, term: u64) {
        let now = self.now;
        let Some(leader) = self.leader().filter(|leader| leader.term == term) else { return };
        (leader.cut, leader.gap, leader.ticked_at) = (false, true, now);
        let replica = leader.replica as u64 + 1;
        self.record.end_partition(replica, now);
        self.commit_upto(term, u64::MAX);
    }

    /// Stops a random follower from applying entries for a while, so that its watchers lag.
    pub(crate) fn stall_replica(&mut self) {
        let number = self.rng.index(REPLICAS);
        self.cluster.replicas[number].stalled_until = self.now + self.rng.below(15_000);
    }

    /// Restarts a random replica from its durable rows, and checks that its state digest is unchanged.
    pub(crate) fn restart_replica(&mut self) {
        let number = self.rng.index(REPLICAS);
        let replica = &mut self.cluster.replicas[number];
        if replica.applied == 0 || self.injected_bug == Some(InjectedBug::DropEvent) {
            return;
        }
        let rows = replica.rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into()));
        let state = State::load(rows).expect("the rows of a replica load");
        assert_eq!(state.digest(), replica.state.digest(), "replica {number} differs after a restart");
        replica.state = state;
        self.faults.replica_restarts += 1;
    }
}

impl Leader {
    pub(super) fn new(replica: usize, term: u64, now: u64) -> Self {
        Self {
            replica,
            term,
            clock: 0,
            ticked_at: now,
            stamped: 0,
            cut: false,
            acked: now,
            gap: false,
            due_in_flight: false,
            inbox: Vec::new(),
            pending: VecDeque::new(),
            last_entry_number: 0,
            last_heartbeats: BTreeMap::new(),
            waiters_confirmed_at: BTreeMap::new(),
            calls: BTreeMap::new(),
        }
    }

    /// Returns `true` if the leader has heard from a quorum within its leader lease.
    pub(super) fn has_leader_lease(&self, now: u64) -> bool {
        !self.cut || now < self.acked + limits::LEADER_LEASE_MS
    }

    /// Advances the leader's log time by the elapsed real time, unless the leader is partitioned.
    pub(super) fn advance(&mut self, now: u64) {
        if !self.cut {
            self.clock += now - self.ticked_at;
        }
        self.ticked_at = now;
    }
}
