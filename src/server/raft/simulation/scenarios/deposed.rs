//! A scenario in which a leader does not learn that it has been replaced, while the other replicas can still call it.
//! Nothing that it says may make a replica stop, discard its data or serve a stale read.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, StreamAppendError};
use remuda_registry::{Frame, ReplicaId, Request};

use super::{deliver_append, random_ms};
use crate::raft::net::frame;
use crate::raft::simulation::clients::padding;
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::network::{with_interface, with_network};
use crate::raft::simulation::power::Loss;
use crate::raft::simulation::system::now;
use crate::raft::simulation::{HostId, ms};
use crate::raft::types::Payload;

/// The leader's lease. It is longer than usual, so that much can happen while the deposed leader trusts its quorum.
const LEASE_MS: u64 = 2_000;
/// The number of entries that the deposed leader cannot commit. The others write fewer, so their logs stay shorter.
const UNCOMMITTED_ENTRIES: usize = 100;

/// Cuts the leader off from all replicas that could tell it of a later term. The others then overwrite its entries,
/// change the membership and restart, first while it believes that it has a quorum, and then while it is the only leader
/// that responds.
pub(super) fn deposed_leader(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.timing.election_max = ms(LEASE_MS);
    let (deposed, followers) = cluster.start();
    let newcomer = cluster.founders + 1;
    let others: Vec<HostId> = followers.iter().copied().chain([newcomer]).collect();
    let let_call_deposed = |callers: &[HostId]| {
        others.iter().for_each(|host| {
            let blocked = (!callers.contains(host)).then_some(deposed);
            with_interface(*host, |interface| interface.cannot_call = blocked.into_iter().collect());
        });
        with_network(|network| network.reset_connections(deposed));
    };

    // Among five replicas, one follower can acknowledge entries without committing them.
    let witness = followers[0];
    let has_witness = cluster.founders == 5;
    let blocked_at = now();
    with_interface(deposed, |interface| interface.cannot_call.extend(&others[usize::from(has_witness)..]));
    let_call_deposed(&others);
    cluster.run_for(ms(10));
    let late_request = append_without_waiting(cluster, deposed);
    cluster.run_for(ms(150));
    if has_witness {
        cluster.kill(witness);
    }

    let term = cluster.term();
    with_interface(deposed, |interface| interface.cannot_call.insert(witness));
    let_call_deposed(&[]);
    cluster.run_until("another leader is elected", WAIT_TIMEOUT, |cluster| cluster.term() > term);
    let (leader, _) = cluster.roles();
    let_call_deposed(&Vec::from_iter(others.iter().copied().filter(|host| *host != leader)));
    cluster.start_replica(witness);
    cluster.start_replica(newcomer);
    cluster.add_replica(newcomer);
    wait_for_write(cluster, &others);
    cluster.read(deposed);

    let restarted = *followers.iter().rfind(|host| **host != leader).unwrap();
    cluster.run_for(random_ms(0..500));
    cluster.kill(restarted);
    cluster.start_replica(restarted);
    cluster.run_for((blocked_at + ms(LEASE_MS + 400)).saturating_sub(now()));
    wait_for_write(cluster, &others);

    let relayed = cluster.inspect(deposed, |node| node.relayed(ReplicaId(witness), Default::default()));
    assert!(relayed.is_err(), "a leader without a quorum has accepted the agents' heartbeats");
    let caller = cluster.inspect(witness, |node| node.parties().caller(deposed, None));
    let status = cluster.inspect(deposed, |node| node.membership_status_of(&caller));
    assert_eq!(status, None, "a leader without a quorum speaks for the cluster");
    for host in &others {
        let response = deliver_append(cluster, deposed, *host, late_request.clone(), None);
        assert!(matches!(response, Some(Err(StreamAppendError::HigherVote(_)))), "host {host} said {response:?}");
    }

    others.iter().for_each(|host| cluster.cut_power(*host, Loss::random()));
    let first = [witness, newcomer][rand::random_range(0..2)];
    let_call_deposed(&[first]);
    cluster.start_replica(first);
    cluster.wait_until_raft_runs(first);
    let_call_deposed(&[]);
    others.iter().for_each(|host| cluster.start_replica(*host));
    wait_for_write(cluster, &others);

    let is_removed = rand::random();
    if is_removed {
        cluster.may_discard.insert(deposed);
        cluster.remove_replica(ReplicaId(deposed));
    }
    others.iter().chain([&deposed]).for_each(|host| with_interface(*host, |interface| interface.cannot_call.clear()));
    if is_removed {
        cluster.run_until("the removed replica stops", WAIT_TIMEOUT, |cluster| cluster.errors.contains_key(&deposed));
    }
}

/// Appends entries to the log of `leader`, and returns the request with which it would replicate them.
fn append_without_waiting(cluster: &mut Cluster, leader: HostId) -> Bytes {
    cluster.call(leader, |replica| async move {
        let node = replica.node;
        let clock = node.clock();
        let requests = vec![Request::unmarked(padding(0))];
        let frame = Frame { term: clock.leads_in().unwrap(), stamp: clock.now(), wall_ms: 0, gap: false, requests };
        for _ in 0..UNCOMMITTED_ENTRIES {
            node.raft().write(Payload::from(frame.encode())).await.unwrap();
        }
        tokio::time::sleep(ms(10)).await;

        let state = node.read_raft_state(|state| (*state.vote_ref(), state.local_committed().copied()));
        let (vote, committed) = state.await.unwrap();
        let entries = node.log().entries(committed.unwrap().index + 1..u64::MAX).await;
        frame::put_append(&AppendEntriesRequest { vote, prev_log_id: committed, entries, leader_commit: committed })
    })
}

/// Waits until `hosts` have applied a new write.
fn wait_for_write(cluster: &mut Cluster, hosts: &[HostId]) {
    let earlier = cluster.clients.history.acknowledged();
    cluster.run_until("the other replicas apply a write", WAIT_TIMEOUT, |cluster| {
        let has_applied = |host| cluster.node(host).is_some_and(|node| node.applied().borrow().revision > earlier);
        hosts.iter().all(|host| cluster.serving().contains(host) && has_applied(*host))
    });
}
