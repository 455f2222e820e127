//! Replaces a faulty leader without waiting for Raft's election timeout. This also covers a leader that is broken but
//! still sends heartbeats, for which that timeout would never expire.
//!
//! 1. Each follower watches its leader's messages, and probes it if its streams close or a call to it is overdue.
//!    `monitor` decides whether the leader is faulty. If so, the follower reports the leader as *lost* in its status.
//! 2. The follower polls the other voters until a majority has lost the leader.
//! 3. The voter with the longest log among them starts an election. It would lose if another follower received one more
//!    entry meanwhile, so the followers briefly hold back the leader's entries.
//!
//! Step 2 takes the place of Raft's pre-vote, and the election is started like a leadership transfer, so voters grant
//! it although the old leader's lease has not expired. A follower that is mistaken changes nothing in Raft. In
//! particular it keeps its leader lease, which openraft would not restore for the rest of the term. If any step fails,
//! the regular election timeout still applies.
//!
//! Safety does not depend on this module, because nothing relies on a pause between two leaders. Reads are confirmed by
//! a quorum, a write on behalf of an account can only commit in the term in which the account was checked, and a new
//! leader continues from the committed log time and gives every agent a full grace period.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use remuda_wire::raft::v1 as peer;

use super::node::Node;
use super::types::{LogId, ReplicaId, Vote, term_of};

mod delays;
mod election_pause;
mod link;
mod monitor;
mod split_vote;

pub(super) use election_pause::ElectionPauses;
pub(super) use link::{LeaderLink, OpenStream};
use monitor::{Fault, LeaderMonitor};
pub(super) use split_vote::yield_to_rival;

/// The shortest delay before probing a suspect leader again, or asking the other voters about it again. The delay grows
/// while the fault lasts.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(3);
/// The longest delay before probing a suspect leader again, or asking the other voters about it again.
const MAX_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the remaining voters' statuses once a majority has responded. Without the wait, two replicas
/// could each conclude that they have the longest log, and both start an election.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);

/// Monitors the leader while this replica is a follower, and helps to replace it if it fails. Runs until the node
/// stops.
pub(super) async fn run(node: Node) {
    let link = &node.inner.leader_link;
    let watching = async {
        let mut monitored = None;
        loop {
            let watch_leader = async {
                if let Some(term) = monitored {
                    tokio::join!(probe_leader(&node, term), replace_faulty_leader(&node, term));
                }
                std::future::pending().await
            };
            monitored = tokio::select! {
                biased;
                next = link.monitored_term_changed(monitored) => next,
                never = watch_leader => never,
            };
        }
    };

    tokio::select! {
        biased;
        _ = node.stopped() => {}
        () = watching => {}
        () = election_pause::give_voters_time(&node) => {}
    }
}

/// Sends status requests to the leader of `term` whenever its health is in doubt, and records the results. Returns once
/// the term is over.
async fn probe_leader(node: &Node, term: u64) {
    let link = &node.inner.leader_link;
    loop {
        link.wait_until(LeaderMonitor::needs_probe).await;
        let Some((vote, _)) = read_vote_and_log(node, term).await else { return };
        let leader = vote.leader_id.voted_for;
        let started = Instant::now();
        while link.read(LeaderMonitor::needs_probe) {
            link.update(|monitor, now| monitor.probe_sent(term, now));
            // Any kind of failure counts, because a proxy in front of a dead process accepts connections and then
            // closes them. A replica that responds but does not lead has been restarted, and so has this one if it was
            // the leader.
            let may_still_lead = |status: peer::StatusResponse| status.role == "LEADER" || status.term > term;
            let is_alive = leader != node.replica_id().0 && node.status_of(leader).await.is_ok_and(may_still_lead);
            link.update(
                |monitor, _| if is_alive { monitor.response_received(term) } else { monitor.probe_failed(term) },
            );
            pause_before_retry(started).await;
        }
    }
}

/// Whenever the leader of `term` is faulty, tries to replace it together with the other voters. Returns if the term is
/// over.
async fn replace_faulty_leader(node: &Node, term: u64) {
    let link = &node.inner.leader_link;
    loop {
        link.wait_until(|monitor, now| monitor.fault(now).is_some()).await;
        if link.read(LeaderMonitor::is_stalled_itself) {
            // The others may be a majority without this replica, and then choose a better leader.
            tokio::time::sleep(link.timeout() / 2).await;
        }

        let lost_at = Instant::now();
        while let Some(fault) = link.read(LeaderMonitor::fault) {
            // Hold back the leader's entries, so that the log position reported below stays correct. Limit this delay,
            // because it may itself keep the leader from committing.
            link.hold_entries(term, (lost_at + link.timeout()).min(Instant::now() + MAX_RETRY_INTERVAL * 2));

            let Some((vote, last_log)) = read_vote_and_log(node, term).await else { return };
            let lost_leader = peer::LostLeader {
                term,
                last_log_term: last_log.as_ref().map_or(0, term_of),
                last_log_index: last_log.map_or(0, |id| id.index),
            };
            link.set_report(Some(lost_leader));
            let is_successor = find_successor(node, vote, fault, lost_at).await == Some(node.replica_id().0);

            // The poll has measured the network, which may show that the leader is no slower than the others.
            if let Some(fault) = link.read(LeaderMonitor::fault).filter(|_| is_successor) {
                start_election(node, vote, fault).await;
            }
            pause_before_retry(lost_at).await;
        }
        link.set_report(None);
    }
}

async fn pause_before_retry(first_attempt_at: Instant) {
    tokio::time::sleep((first_attempt_at.elapsed() / 4).clamp(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL)).await;
}

/// Returns this replica's vote and the end of its log, after Raft has handled all messages so far. Returns `None` if
/// `term` is over or Raft has stopped.
async fn read_vote_and_log(node: &Node, term: u64) -> Option<(Vote, Option<LogId>)> {
    loop {
        let (vote, last_log) =
            node.read_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await.ok()?;
        if vote.leader_id.term >= term {
            return (vote.leader_id.term == term).then_some((vote, last_log));
        }
        // The first message of the term is still on its way to Raft.
        tokio::time::sleep(MAX_RETRY_INTERVAL).await;
    }
}

/// Asks the other voters whether they also consider the leader faulty. Returns the replica that should replace the
/// leader, or `None` if no majority agrees.
async fn find_successor(node: &Node, vote: Vote, fault: Fault, lost_at: Instant) -> Option<ReplicaId> {
    let me = node.replica_id().0;
    let term = vote.leader_id.term;
    let membership = node.raft().server_metrics().borrow_watched().membership_config.clone();
    let mut others: BTreeSet<ReplicaId> = membership.voter_ids().collect();
    let needed = others.len() / 2;

    // A single voter elects itself anyway.
    if !others.remove(&me) || others.is_empty() {
        return None;
    }
    // A crashed leader may have been restarted, and then counts like any other voter.
    if fault != Fault::Crashed {
        others.remove(&vote.leader_id.voted_for);
    }

    let statuses = poll_voters(node, others, needed, term).await;
    let mut reports = BTreeMap::from([(me, node.inner.leader_link.report()?)]);
    for (id, status) in statuses {
        match status.lost_leader.filter(|report| report.term == term) {
            _ if status.term > term => return None,
            Some(report) => drop(reports.insert(id, report)),
            None if lost_at.elapsed() < STRAGGLER_TIMEOUT => return None,
            None => {}
        }
    }
    choose_successor(&reports, membership.get_joint_config())
}

/// Tells `voters` that this replica considers the leader of `term` faulty, and returns their statuses. Once `needed` of
/// them have responded, it waits at most [`STRAGGLER_TIMEOUT`] for the rest.
async fn poll_voters(
    node: &Node,
    voters: BTreeSet<ReplicaId>,
    needed: usize,
    term: u64,
) -> Vec<(ReplicaId, peer::StatusResponse)> {
    let started = Instant::now();
    let calls = voters.into_iter().map(|id| async move { (id, node.request_status(id, term).await) });
    let mut calls: FuturesUnordered<_> = calls.collect();
    let mut statuses = Vec::new();
    while statuses.len() < needed {
        let Some((id, result)) = calls.next().await else { return statuses };
        statuses.extend(result.map(|status| (id, status)));
    }
    node.inner.leader_link.record_latency(started.elapsed());
    let deadline = tokio::time::Instant::now() + STRAGGLER_TIMEOUT;
    while let Ok(Some((id, result))) = tokio::time::timeout_at(deadline, calls.next()).await {
        statuses.extend(result.map(|status| (id, status)));
    }
    statuses
}

/// Chooses the next leader among the voters that report the current one as faulty. The longest log wins, and the lowest
/// id breaks a tie. Returns `None` unless those voters are a majority of each set in `voter_sets`, of which there are
/// two during a membership change.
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

/// Starts an election with this replica as the candidate. The voters take part even if they have recently heard from
/// the faulty leader, which would normally make them refuse.
async fn start_election(node: &Node, vote: Vote, fault: Fault) {
    let term = vote.leader_id.term;
    let leader = vote.leader_id.voted_for;
    tracing::warn!(leader, term, ?fault, "a majority has lost the leader: starting an election");
    // The driver reports it if Raft has stopped.
    if !vote.is_committed() {
        // This replica follows nobody in this term. If it was the leader, the voters' leases do not apply to it.
        let _ = node.raft().trigger().elect(false).await;
        return;
    }

    // openraft ignores this request if the vote has changed meanwhile. If the request named an entry, openraft would
    // wait to see it flushed, which never happens to an entry from before a restart.
    let request = TransferLeaderRequest::new(vote, node.replica_id().0, None);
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
}
