//! Replaces a leader whose process has crashed, without waiting for the election timeout.
//!
//! When a process dies, the kernel closes its connections and refuses new ones. A follower acts on that in three steps:
//!
//! 1. When the leader's last append stream closes, the follower *suspects* the leader and holds back the requests that it would
//!    forward to it.
//! 2. It probes the leader's peer port. After several probes in a row have failed outright, it reports the leader as *lost* in its
//!    status. Any kind of failure counts, because a proxy in front of a dead process accepts connections and then closes them. A
//!    probe that times out does not count: a host that hangs or vanishes is left to the election timeout.
//! 3. It polls the other voters. Once a majority has lost the leader, the voter with the longest log among them starts an election.
//!
//! Step 3 takes the place of Raft's pre-vote, and the election is started like a leadership transfer, so voters grant it although the
//! old leader's lease has not expired. A follower that is mistaken changes nothing in Raft. In particular it keeps its leader lease,
//! which openraft would not restore for the rest of the term. If any step fails, the regular election timeout still applies.
//!
//! Safety does not depend on this module, because nothing relies on a pause between two leaders. Reads are confirmed by a quorum, a
//! write on behalf of an account can only commit in the term in which the account was checked, and a new leader continues from the
//! committed log time and gives every agent a full grace period.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use remuda_wire::raft::v1 as peer;
use tokio::sync::watch;

use super::node::Node;
use super::settings::Timing;
use super::types::{LogId, ReplicaId, Vote, term_of};

/// How many probes in a row must fail before the leader counts as lost. The first may fail only because it used a connection that
/// was reset together with the append streams.
const FAILED_PROBE_THRESHOLD: u32 = 3;
/// The shortest pause between two probes. The pause grows while the leader stays disconnected.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(3);
/// The longest pause between two probes.
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a probe may take. This is below the connect timeout, so that a host that drops packets never looks like a failure.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Tracks the leader's append streams to this replica, and whether their closing suggests that the leader has crashed.
#[derive(Debug, Default)]
pub(super) struct LeaderLink(watch::Sender<LinkState>);

/// The state of the leader's replication streams to this follower, and whether the leader seems to have crashed.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct LinkState {
    /// The highest term of any append stream so far.
    term: u64,
    /// The number of open append streams from the leader of `term`.
    open_streams: usize,
    /// Increases whenever the leader connects or disconnects, which makes the results of earlier probes obsolete.
    generation: u64,
    verdict: LeaderLiveness,
}

/// A follower's assessment of whether its leader's process is still running.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum LeaderLiveness {
    /// Nothing suggests that the leader has crashed.
    #[default]
    Trusted,
    /// The leader's append streams have closed, and it has not responded to a probe since.
    Suspected,
    /// Probes of the leader's peer port have failed too. `last_log` is the end of this replica's log.
    Lost { last_log: Option<LogId> },
}

/// Counts an append stream as open until it is dropped.
#[derive(Debug)]
pub(super) struct OpenStream {
    link: Arc<LeaderLink>,
    term: u64,
}

impl LeaderLink {
    /// Records that the leader of `term` has opened an append stream.
    pub(super) fn open_stream(self: &Arc<Self>, term: u64) -> OpenStream {
        self.0.send_if_modified(|state| {
            if term < state.term {
                return false;
            }
            let open_streams = if term == state.term { state.open_streams + 1 } else { 1 };
            *state =
                LinkState { term, open_streams, generation: state.generation + 1, verdict: LeaderLiveness::Trusted };
            true
        });
        OpenStream { link: Arc::clone(self), term }
    }

    /// Subscribes to changes in the leader's connection to this replica.
    pub(super) fn subscribe(&self) -> watch::Receiver<LinkState> {
        self.0.subscribe()
    }

    /// Returns `true` if the leader of `term` may have crashed.
    pub(super) fn suspects(&self, term: u64) -> bool {
        let state = self.0.borrow();
        state.term == term && state.verdict != LeaderLiveness::Trusted
    }

    /// Returns the report that tells other replicas that this one considers its leader crashed, or `None` if it does
    /// not.
    pub(super) fn report(&self) -> Option<peer::LostLeader> {
        let state = *self.0.borrow();
        let LeaderLiveness::Lost { last_log } = state.verdict else { return None };
        Some(peer::LostLeader {
            term: state.term,
            last_log_term: last_log.as_ref().map_or(0, term_of),
            last_log_index: last_log.map_or(0, |id| id.index),
        })
    }

    /// Records whether the leader seems to have crashed, unless it has connected or disconnected since the connection
    /// counter had the value `generation`.
    fn set_leader_liveness(&self, generation: u64, verdict: LeaderLiveness) {
        self.0.send_if_modified(|state| {
            let changes = state.generation == generation && state.verdict != verdict;
            if changes {
                state.verdict = verdict;
            }
            changes
        });
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.link.0.send_if_modified(|state| {
            if state.term != self.term {
                return false;
            }
            state.open_streams -= 1;
            if state.open_streams > 0 {
                return false;
            }
            state.generation += 1;
            state.verdict = LeaderLiveness::Suspected;
            true
        });
    }
}

/// Investigates each disconnection of a leader, until the node stops.
pub(super) async fn run(node: Node, timing: Timing) {
    let watching = async {
        let mut link = node.inner.leader_link.subscribe();
        loop {
            let state = *link.borrow_and_update();
            let investigation = async {
                if state.verdict == LeaderLiveness::Suspected {
                    probe_leader_and_fail_over(&node, state, timing).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                // The sender lives as long as the node.
                _ = link.wait_for(|now| now.generation != state.generation) => {}
                () = investigation => {}
            }
        }
    };
    tokio::select! {
        biased;
        _ = node.stopped() => {}
        () = watching => {}
    }
}

/// Probes a leader that has disconnected, and starts an election if this replica is to succeed it. Returns when the leader's term is
/// over, or when regular elections have had time to begin.
async fn probe_leader_and_fail_over(node: &Node, link: LinkState, timing: Timing) {
    let started = Instant::now();
    let set_verdict = |verdict| node.inner.leader_link.set_leader_liveness(link.generation, verdict);
    let mut failed_probes = 0;
    while started.elapsed() < timing.election_max * 2 {
        // Raft handles this request after all entries of the closed streams, so the log does not grow any more.
        let state = node.read_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await;
        let Ok((vote, last_log)) = state else { return };
        if vote.leader_id.term != link.term {
            return;
        }
        match probe_replica(node, vote.leader_id.voted_for).await {
            ProbeResult::Responded(status) if status.role == "LEADER" || status.term > link.term => {
                // Keep probing: a leader that is shutting down closes its streams before its port.
                failed_probes = 0;
                set_verdict(LeaderLiveness::Trusted);
            }
            ProbeResult::TimedOut => {
                failed_probes = 0;
                set_verdict(LeaderLiveness::Suspected);
            }
            // A replica that responds but does not lead has been restarted.
            ProbeResult::Responded(_) | ProbeResult::Failed => failed_probes += 1,
        }
        if failed_probes >= FAILED_PROBE_THRESHOLD {
            set_verdict(LeaderLiveness::Lost { last_log });
            // Waiting for the slower voters keeps two replicas from each believing that they have the longest log.
            let wait_for_all = started.elapsed() < timing.election_min / 4;
            if should_replace_leader(node, vote, wait_for_all).await {
                start_election(node, vote, last_log).await;
            }
        }
        tokio::time::sleep((started.elapsed() / 4).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)).await;
    }
    set_verdict(LeaderLiveness::Trusted);
}

/// The result of asking a replica for its status.
enum ProbeResult {
    Responded(Box<peer::StatusResponse>),
    Failed,
    TimedOut,
}

async fn probe_replica(node: &Node, replica: ReplicaId) -> ProbeResult {
    match tokio::time::timeout(PROBE_TIMEOUT, node.status_of(replica)).await {
        Ok(Ok(status)) => ProbeResult::Responded(Box::new(status)),
        Ok(Err(_)) => ProbeResult::Failed,
        Err(_) => ProbeResult::TimedOut,
    }
}

/// Polls the other voters. Returns `true` if this replica should replace the leader that `vote` names.
async fn should_replace_leader(node: &Node, vote: Vote, wait_for_all: bool) -> bool {
    let me = node.replica_id().0;
    let term = vote.leader_id.term;
    let membership = node.raft().server_metrics().borrow_watched().membership_config.clone();
    let voters: BTreeSet<ReplicaId> = membership.voter_ids().collect();
    if !voters.contains(&me) {
        return false;
    }
    let others = voters.into_iter().filter(|id| *id != me && *id != vote.leader_id.voted_for);
    let probes = join_all(others.map(|id| async move { (id, probe_replica(node, id).await) })).await;
    let mut reports: BTreeMap<_, _> = node.inner.leader_link.report().map(|own| (me, own)).into_iter().collect();
    for (id, probe) in probes {
        match probe {
            ProbeResult::Responded(status) if status.term > term => return false,
            ProbeResult::Responded(status) => match status.lost_leader.filter(|report| report.term == term) {
                Some(report) => drop(reports.insert(id, report)),
                None if wait_for_all => return false,
                None => {}
            },
            ProbeResult::TimedOut if wait_for_all => return false,
            ProbeResult::TimedOut | ProbeResult::Failed => {}
        }
    }
    choose_successor(&reports, membership.get_joint_config()) == Some(me)
}

/// Chooses the voter with the longest log among those that have lost the leader, and of equal logs the lowest id. Returns `None`
/// unless they are a majority of each set of voters. There are two sets during a membership change.
fn choose_successor(
    reports: &BTreeMap<ReplicaId, peer::LostLeader>,
    voter_sets: &[BTreeSet<ReplicaId>],
) -> Option<ReplicaId> {
    let has_majority =
        |voters: &BTreeSet<ReplicaId>| voters.iter().filter(|id| reports.contains_key(id)).count() > voters.len() / 2;
    if !voter_sets.iter().all(has_majority) {
        return None;
    }
    let best = reports.iter().max_by_key(|(id, report)| (report.last_log_term, report.last_log_index, Reverse(**id)));
    best.map(|(id, _)| *id)
}

/// Starts an election that overrides the voters' leader leases. openraft ignores the request if the vote has changed meanwhile.
async fn start_election(node: &Node, vote: Vote, last_log: Option<LogId>) {
    let term = vote.leader_id.term;
    tracing::warn!(leader = vote.leader_id.voted_for, term, "a majority has lost the leader: starting an election");
    let request = TransferLeaderRequest::new(vote, node.replica_id().0, last_log);
    // The driver reports it if Raft has stopped.
    if let Ok(Err(error)) = node.raft().handle_transfer_leader(request).await {
        tracing::debug!(%error, term, "the election did not start");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among reports given as (replica, last log term, last log index).
    fn choose(reports: &[(ReplicaId, u64, u64)], voter_sets: &[&[ReplicaId]]) -> Option<ReplicaId> {
        let reports = reports.iter().map(|&(id, last_log_term, last_log_index)| {
            (id, peer::LostLeader { term: 7, last_log_term, last_log_index })
        });
        let voter_sets: Vec<BTreeSet<_>> = voter_sets.iter().map(|voters| voters.iter().copied().collect()).collect();
        choose_successor(&reports.collect(), &voter_sets)
    }

    #[test]
    fn the_longest_log_wins_and_then_the_lowest_id() {
        assert_eq!(choose(&[(2, 7, 10), (3, 7, 10)], &[&[1, 2, 3]]), Some(2));
        assert_eq!(choose(&[(2, 7, 10), (3, 7, 11)], &[&[1, 2, 3]]), Some(3));
        assert_eq!(choose(&[(2, 6, 99), (3, 7, 11)], &[&[1, 2, 3]]), Some(3));
    }

    #[test]
    fn a_minority_chooses_no_successor() {
        let two = [(2, 7, 10), (3, 7, 10)];
        assert_eq!(choose(&two[..1], &[&[1, 2, 3]]), None);
        assert_eq!(choose(&two, &[&[1, 2, 3, 4]]), None);
        assert_eq!(choose(&two, &[&[1, 2, 3, 4, 5]]), None);
        assert_eq!(choose(&two, &[&[1, 2, 3], &[1, 2, 4]]), None, "a joint membership needs both majorities");
    }

    #[test]
    fn the_leader_is_suspected_only_while_all_its_streams_are_closed() {
        let link = Arc::new(LeaderLink::default());
        let former_leader = link.open_stream(6);
        let heartbeats = link.open_stream(7);
        let entries = link.open_stream(7);
        drop(former_leader);
        drop(heartbeats);
        assert!(!link.suspects(7));
        drop(entries);
        assert!(link.suspects(7));
        let _late = link.open_stream(6);
        assert!(link.suspects(7), "a stream of an earlier term says nothing about this leader");

        let generation = link.0.borrow().generation;
        let _reconnected = link.open_stream(7);
        link.set_leader_liveness(generation, LeaderLiveness::Lost { last_log: None });
        assert!(!link.suspects(7), "a probe from before the reconnection is obsolete");
        assert_eq!(link.report(), None);
    }
}
