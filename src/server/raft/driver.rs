//! The background loop that tracks openraft's leadership and membership, advances the cluster's logical clock (log
//! time), and proposes the commands that the leader itself issues.
//!
//! It updates the state that the rest of the server sees on each tick, and immediately when openraft's metrics or the
//! applied revision change. The registry's deadline-driven commands are proposed by the coordinator, not here.
//!
//! # Invariants
//! * Log time starts to accumulate only once the first entry of the term has been applied on this replica, and only for
//!   that term.
//! * The state's log time never falls far behind the accumulator of a leader that can write. The next leader continues
//!   from the state's time, and must not reject clients that have already seen the accumulator's.

use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use remuda_registry::{Command, Millis, ReplicaId, Request};
use tokio::task::JoinHandle;

use super::clock::TICK;
use super::node::Node;
use super::types::{LogId, StoredMembership};
use super::view::{Leadership, StopReason};
use crate::failpoint;
use crate::raft::propose::LeaderHint;
use crate::util::ticks;

/// How long the leader may go without writing an entry while a deadline, such as a lease's expiry, is pending. It then
/// writes a tick, which is an entry that advances the replicated clock.
const TICK_ENTRY_INTERVAL: Duration = Duration::from_secs(1);
/// How far the time in the replicated state may lag behind the leader's logical clock before the leader writes an entry
/// to advance it. This matters only while no deadline, such as a lease's expiry, is pending.
///
/// The value is a third of the maximum age of the timestamp in a client's request (`REQUEST_TIME_AGE_MAX`).
const MAX_LOG_TIME_LAG: Millis = Millis::secs(10);
/// The amount by which the `clock.leap` failpoint advances the cluster's logical clock. It exceeds the one hour for
/// which events are kept.
const FAILPOINT_TIME_LEAP: Duration = Duration::from_secs(3_700);
/// How long the leader waits for one of its own commands to commit before it tries again.
const INTERNAL_COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the background loop that follows Raft's status and does the leader's periodic work, until the node stops.
pub(super) async fn run(node: Node) {
    let mut metrics = node.raft().server_metrics();
    let mut applied = node.applied();
    let mut stop = node.inner.stop.subscribe();
    let mut ticks = ticks::aligned_interval(TICK);
    let mut driver = Driver {
        node,
        membership: StoredMembership::default(),
        bootstrap: None,
        proposed_at: None,
        last_leader_term: None,
        waiting_at: None,
        entry_wait: Duration::ZERO,
        apply_delay: Duration::ZERO,
    };

    driver.update_from_raft_metrics();
    loop {
        let waits_for_first_entry = driver.is_elected() && driver.node.clock().leads_in().is_none();
        tokio::select! {
            due_at = ticks.tick() => driver.tick(due_at.elapsed()),
            changed = metrics.changed() => if changed.is_err() { break },
            _ = applied.changed(), if waits_for_first_entry => {}
            _ = stop.wait_for(Option::is_some) => break,
        }
        driver.update_from_raft_metrics();
    }

    driver.node.clock().end();
    driver.node.inner.leadership.send_replace(Leadership::default());
    // Unless the replica was asked to stop, openraft has exited on its own, because of an error or a panic in one of
    // its tasks.
    driver.stop_if_failed();
    driver.node.stop(StopReason::Fatal("openraft exited unexpectedly".to_owned()));
}

struct Driver {
    node: Node,
    membership: StoredMembership,
    /// The task that proposes the cluster's first commands.
    bootstrap: Option<JoinHandle<()>>,
    /// The time at which the leader last proposed one of its own commands.
    proposed_at: Option<Instant>,
    /// The latest term in which a leader was seen.
    last_leader_term: Option<u64>,
    /// The index of the last applied log entry at the previous tick, or `None` if no entries were waiting to be applied
    /// then.
    waiting_at: Option<u64>,
    /// How long entries have been waiting without any being applied.
    entry_wait: Duration,
    /// How long committed entries have been waiting to be applied. Such a delay is caused by this replica, not by the
    /// leader or the network.
    apply_delay: Duration,
}

impl Driver {
    fn is_elected(&self) -> bool {
        self.node.election().is_some()
    }

    /// Does the periodic work: advances the cluster's logical clock, and proposes the commands that the leader itself
    /// issues. `lateness` is the time since the tick was due.
    fn tick(&mut self, lateness: Duration) {
        self.measure_progress();
        let disk_delay = self.node.log().stalled_for().unwrap_or_default().max(self.apply_delay);
        self.node.inner.leader_link.record_latency(lateness.max(disk_delay));

        if let Some(elected) = self.node.election()
            && self.node.clock().leads_in() == Some(elected.term)
        {
            // This failpoint simulates the passing of an hour.
            if failpoint::fails("clock.leap") {
                self.node.clock().jump_forward(FAILPOINT_TIME_LEAP);
            }
            let diverged = self.node.read_blocking(|state| state.group().diverged.is_some());
            let reachable_at =
                self.node.inner.answers.reachable_at(self.node.replica_id().0, elected.term, &self.membership);
            let is_unreachable = reachable_at.is_none_or(|at| at.elapsed() > self.node.clock().lease() / 2);
            let renewals_wait = self.entry_wait > self.node.clock().lease() / 2;
            self.node.clock().tick(elected.acked_at, diverged || is_unreachable || renewals_wait);
            self.propose_internal_commands(elected.term);
        }

        self.stop_if_failed();
    }

    /// Updates the measurements of how long log entries have been waiting without any being applied. It counts ticks
    /// instead of elapsed time, so that a process that was suspended does not look stalled.
    fn measure_progress(&mut self) {
        let (committed, last_known) = {
            let metrics = self.node.raft().data_metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            (index(metrics.local_committed), index(metrics.last_log).max(index(metrics.cluster_committed)))
        };
        let applied = self.node.applied().borrow().revision.0;
        let is_waiting = applied < last_known && self.waiting_at == Some(applied);
        self.waiting_at = (applied < last_known).then_some(applied);

        let extend_if = |condition, duration| if condition { duration + TICK } else { Duration::ZERO };
        self.entry_wait = extend_if(is_waiting, self.entry_wait);
        self.apply_delay = extend_if(is_waiting && applied < committed, self.apply_delay);

        // An entry that is still being sent makes progress, however long it takes.
        let clock = self.node.clock();
        let is_sending = self.node.inner.answers.take_transfer_progress() && self.apply_delay.is_zero();
        clock.set_commit_stall(extend_if(is_waiting && !is_sending, clock.commit_stall()));
    }

    /// Stops the replica if its data is damaged or openraft has failed. A requested shutdown does not count as a
    /// failure.
    fn stop_if_failed(&self) {
        if let Some(damage) = self.node.shared().damage().or_else(|| self.node.log().damage()) {
            return self.node.stop_as_damaged(&damage);
        }

        let running = self.node.raft().metrics().borrow_watched().running_state.clone();
        if let Err(fatal) = running {
            if matches!(fatal, Fatal::Stopped) && self.node.is_asked_to_stop() {
                return;
            }
            tracing::error!(%fatal, "stopping this replica because openraft has failed");
            self.node.stop(StopReason::Fatal(fatal.to_string()));
        }
    }

    /// Updates members, clock and leadership from openraft's metrics.
    fn update_from_raft_metrics(&mut self) {
        let metrics = self.node.raft().server_metrics().borrow_watched().clone();
        let cluster = self.node.cluster_id();
        if *metrics.membership_config != self.membership || cluster != self.node.parties().cluster() {
            self.membership = (*metrics.membership_config).clone();
            self.node.parties().learn(cluster, self.membership.membership().clone());
        }

        let elected = self.node.election();
        match elected {
            Some(elected) => {
                let applied = *self.node.applied().borrow();
                let is_clock_running = self.node.clock().leads_in() == Some(elected.term);
                // The clock starts once an entry of this term is applied, because only then is the log time up to date.
                if !is_clock_running && applied.term == elected.term {
                    self.node.shared().sink.leads(elected.term);
                    let log_time = self.node.read_blocking(|state| state.log_time());
                    self.node.clock().begin(elected.term, log_time, elected.acked_at);
                } else if !is_clock_running {
                    self.node.clock().end();
                }
            }
            None => self.node.clock().end(),
        }

        let term = metrics.vote.leader_id.term;
        self.node.inner.leader_link.term_began(term);
        let me = self.node.replica_id().0;
        let leader = metrics.current_leader.filter(|id| *id != me || elected.is_some()).and_then(|id| {
            let member = self.node.parties().member(id)?;
            Some(LeaderHint { id: ReplicaId(id), client: member.client, term })
        });
        if leader.is_some() && self.last_leader_term != Some(term) && self.last_leader_term.replace(term).is_some() {
            self.node.metrics().leader_changes.inc();
        }

        let leads = self.node.clock().leads_in() == Some(term);
        let now = Leadership { term, leader, leads };
        self.node.inner.leadership.send_if_modified(|before| {
            let changed = *before != now;
            if changed {
                tracing::info!(term, leader = now.leader.as_ref().map(|hint| hint.id.0), leads, "leadership changed");
                *before = now;
            }
            changed
        });
    }

    /// Returns `true` if the leader should write a log entry just to advance the time in the replicated state.
    ///
    /// That is the case while a deadline is pending, or when that time lags far behind. It is also the case when the
    /// replicas have diverged, which only a new comparison of their state checksums can resolve.
    fn needs_tick_entry(&self) -> bool {
        let now = self.node.clock().now();
        self.node.read_blocking(|state| {
            remuda_registry::has_deadline(state)
                || now.since(state.log_time()) >= MAX_LOG_TIME_LAG
                || state.group().diverged.is_some()
        })
    }

    /// Proposes the commands that the leader itself issues. If the cluster has no id yet, this initializes it.
    /// Otherwise, when no entry has been written recently, it may propose one that only advances the replicated clock.
    fn propose_internal_commands(&mut self, term: u64) {
        if self.proposed_at.is_some_and(|at| at.elapsed() < TICK_ENTRY_INTERVAL) {
            return;
        }
        if self.node.cluster_id().is_empty() {
            return self.bootstrap(term);
        }
        if self.node.clock().since_stamp().is_none_or(|since| since < TICK_ENTRY_INTERVAL) || !self.needs_tick_entry() {
            return;
        }
        self.proposed_at = Some(Instant::now());
        let tick = vec![Request::unmarked(Command::Tick)];
        let proposal = self.node.propose_in_term(term, tick, Instant::now() + INTERNAL_COMMAND_TIMEOUT);
        // The result does not matter: the next tick decides again.
        tokio::spawn(async move { drop(proposal.await) });
    }

    /// Spawns a task to propose the cluster's first commands, unless one is already running.
    fn bootstrap(&mut self, term: u64) {
        if self.bootstrap.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        failpoint::hit("bootstrap.before_command");
        self.proposed_at = Some(Instant::now());
        let node = self.node.clone();
        let voters = self.membership.voter_ids().map(ReplicaId).collect();
        self.bootstrap =
            Some(tokio::spawn(async move { node.bootstrap(term, voters, INTERNAL_COMMAND_TIMEOUT).await }));
    }
}
