//! A scenario that shows a follower each kind of evidence that its history differs from its leader's.
//!
//! A reverted disk usually produces several kinds at once, so one check can hide that another is broken. The requests
//! are therefore built by hand.

use std::fs;
use std::time::Instant;

use openraft::raft::AppendEntriesRequest;
use remuda_registry::{Frame, LogTime, Request};

use super::deliver_append;
use crate::raft::net::frame;
use crate::raft::simulation::clients::padding;
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::network::{with_interface, with_network};
use crate::raft::simulation::{HostId, ms};
use crate::raft::types::{Entry, EntryPayload, LogId, Payload, TypeConfig, Vote, log_id, term_of};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// An entry has the id of an applied one, but other content.
    OtherContent,
    /// The entry before the request has another fingerprint.
    OtherFingerprint,
    /// A later leader has committed an entry in the place of a committed one.
    OtherCommit,
    /// The term has a second leader.
    OtherLeader,
    /// The commit index is from a later term than the request. This is a race in release 0.2.0, and proves nothing.
    CommitFromLaterTerm,
}

/// Returns an entry that no leader has written.
fn foreign_entry(id: LogId) -> Entry {
    let requests = vec![Request::unmarked(padding(1))];
    let frame = Frame { term: term_of(&id), stamp: LogTime(0), wall_ms: 0, gap: false, requests };
    Entry { log_id: id, payload: EntryPayload::Normal(Payload::from(frame.encode())) }
}

/// Returns a heartbeat of `leader` that follows the last entry that `follower` has applied.
fn heartbeat(cluster: &Cluster, leader: HostId, follower: HostId) -> (AppendEntriesRequest<TypeConfig>, LogId) {
    let applied = cluster.inspect(follower, |node| *node.applied().borrow());
    let last = log_id(applied.term, applied.revision.0);
    let vote = Vote::new_committed(applied.term, leader);
    (AppendEntriesRequest { vote, prev_log_id: Some(last), entries: Vec::new(), leader_commit: None }, last)
}

/// Checks that a follower stops at each kind of evidence, and serves no read from a history of its own.
pub(super) fn each_contradiction(cluster: &mut Cluster) {
    use Evidence::*;

    let (leader, followers) = cluster.start();
    let follower = followers[0];
    cluster.may_stop.insert(follower);
    cluster.clients.unreachable.insert(follower);

    for evidence in [OtherContent, OtherFingerprint, OtherCommit, OtherLeader, CommitFromLaterTerm] {
        let (mut request, last) = heartbeat(cluster, leader, follower);
        let term = term_of(&last);
        match evidence {
            OtherContent => {
                request.prev_log_id = Some(log_id(term, last.index - 1));
                request.entries.push(foreign_entry(last));
            }
            OtherFingerprint => {}
            OtherCommit => {
                request.vote = Vote::new_committed(term + 1, leader);
                request.leader_commit = Some(log_id(term + 1, 1));
            }
            OtherLeader => request.vote = Vote::new_committed(term, followers[1]),
            CommitFromLaterTerm => request.leader_commit = Some(log_id(term + 1, 1)),
        }

        let fingerprint = (evidence == OtherFingerprint).then_some("0");
        deliver_append(cluster, leader, follower, frame::put_append(&request), fingerprint);
        cluster.run_for(ms(50));
        let has_stopped = cluster.errors.get(&follower).is_some_and(|error| error.contains("rolled back"));
        assert_eq!(has_stopped, evidence != CommitFromLaterTerm, "{evidence:?}");

        if has_stopped {
            fs::remove_file(cluster.data_dir(follower).join("replica/diverged")).unwrap();
            cluster.start_replica(follower);
            cluster.converge(WAIT_TIMEOUT);
        }
    }
    read_from_foreign_history(cluster, leader, follower);
}

/// Makes `follower` apply other entries than the leader under the same ids, while the leader cannot call it.
fn read_from_foreign_history(cluster: &mut Cluster, leader: HostId, follower: HostId) {
    cluster.kill(follower);
    let history = std::mem::take(&mut cluster.clients.history);
    cluster.start_replica(follower);
    cluster.clients.history = history;
    cluster.converge(WAIT_TIMEOUT);
    cluster.run_for(ms(30));

    with_interface(leader, |interface| interface.cannot_call.insert(follower));
    with_network(|network| network.reset_connections(follower));
    let (mut request, last) = heartbeat(cluster, leader, follower);
    request.entries = (1..=20).map(|offset| foreign_entry(log_id(term_of(&last), last.index + offset))).collect();
    request.leader_commit = request.entries.last().map(|entry| entry.log_id);
    deliver_append(cluster, leader, follower, frame::put_append(&request), None);
    cluster.commit(leader, padding(0));
    cluster.run_for(ms(50));

    let read = cluster.call(follower, |replica| async move { replica.node.read_index(Instant::now() + ms(200)).await });
    assert!(read.is_err(), "a replica with a different history has served a linearizable read");

    with_interface(leader, |interface| interface.cannot_call.clear());
    cluster.run_until("the follower stops", ms(5_000), |cluster| cluster.errors.contains_key(&follower));
}
