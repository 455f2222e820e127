//! Simulation scenarios for leadership transfers and membership changes. They check that the operator's response
//! matches what actually happened.

use std::time::Instant;

use openraft::async_runtime::watch::WatchReceiver as _;
use remuda_registry::ReplicaId;

use super::{MAX_GAP, Observation, random_ms};
use crate::raft::simulation::clients::padding;
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::network::{Link, with_interface};
use crate::raft::simulation::operator::{try_to_add, try_to_remove};
use crate::raft::simulation::{disk, ms};

/// Simulates a leadership transfer while the leader's disk is slow or a follower is faulty, and checks that the
/// response matches the outcome.
pub(super) fn transfer(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let target = followers[0];
    let observation = Observation::begin(cluster);

    // The other faults leave a replica able to take over, at least for a moment.
    let faults = [Fault::Crash, Fault::PowerLoss, Fault::Pause, Fault::Firewall, Fault::SlowSync];
    let fault = faults.get(rand::random_range(0..2 * faults.len())).copied();
    match fault {
        Some(fault) => cluster.inject(target, fault),
        None => disk::configure(leader, |disk| disk.sync_delay = random_ms(0..2_000)),
    }
    cluster.run_for(random_ms(0..300));

    let wanted = rand::random_bool(0.7).then_some(ReplicaId(target));
    let result = cluster
        .call(leader, |replica| async move { replica.node.transfer_leader(wanted, Instant::now() + ms(5_000)).await });
    tracing::info!(?wanted, ?result, "TRANSFER");
    cluster.run_for(ms(700));

    assert_eq!(cluster.roles().0, result.as_ref().map_or(leader, |id| id.0), "the response was {result:?}");
    assert_eq!(result.is_err(), fault.is_some() && wanted.is_some(), "the response was {result:?}");
    observation.expect_at_most(cluster, result.is_ok().into(), ms(600));

    cluster.repair(leader, Fault::SlowSync);
    fault.into_iter().for_each(|fault| cluster.repair(target, fault));
}

/// Simulates adding one replica and removing another. The leader fails during the removal, and the operator's retries
/// must complete it.
pub(super) fn membership(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let newcomer = cluster.founders + 1;
    cluster.start_replica(newcomer);
    cluster.add_replica(newcomer);
    cluster.converge(WAIT_TIMEOUT);

    let observation = Observation::begin(cluster);
    let removed = followers[0];
    let fault = Fault::random();
    cluster.clients.unreachable.insert(removed);
    cluster.may_discard.insert(removed);
    let first_attempt = cluster.spawn(leader, |replica| try_to_remove(replica.node, ReplicaId(removed), WAIT_TIMEOUT));
    cluster.run_for(random_ms(0..40));
    cluster.inject(leader, fault);
    cluster.run_for(random_ms(0..1_000));
    first_attempt.abort();
    cluster.repair(leader, fault);

    cluster.remove_replica(ReplicaId(removed));
    cluster.kill(removed);
    cluster.run_until("the newcomer has taken the removed replica's place", WAIT_TIMEOUT, |cluster| {
        cluster.serving().into_iter().all(|host| {
            let voters = cluster.inspect(host, |node| node.voters());
            voters.len() as u64 == cluster.founders && !voters.contains(&ReplicaId(removed))
        })
    });

    // With two voters left, the faulty leader is part of every majority.
    cluster.converge(WAIT_TIMEOUT);
    observation.expect_at_most(cluster, 3, if cluster.founders == 3 { WAIT_TIMEOUT } else { MAX_GAP });

    cluster.run_until("checksums are compared among the current voters", ms(3_000), |cluster| {
        cluster.inspect(leader, |node| node.read(|state| state.group().voters.clone()) == node.voters())
    });
}

/// Checks that the leader does not tell a replica to discard its data while its removal could still be rolled back.
pub(super) fn uncommitted_removal(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let removed = followers[0];
    cluster.clients.unreachable.insert(removed);
    cluster.may_discard.insert(removed);
    cluster.serving().into_iter().for_each(|host| disk::configure(host, |disk| disk.sync_delay = ms(100)));

    let removal = cluster.spawn(leader, |replica| try_to_remove(replica.node, ReplicaId(removed), WAIT_TIMEOUT));
    cluster.run_until("the leader has proposed the final membership", WAIT_TIMEOUT, |cluster| {
        cluster.inspect(leader, |node| !node.voters().contains(&ReplicaId(removed)))
    });

    let caller = cluster.inspect(removed, |node| node.parties().caller(leader, None));
    let is_member =
        |cluster: &Cluster| cluster.inspect(leader, |node| node.membership_status_of(&caller).unwrap().is_member);
    assert!(is_member(cluster), "the removal counts although no replica has stored it");

    cluster.run_until("the removal is final", WAIT_TIMEOUT, |cluster| removal.is_finished() && !is_member(cluster));
    cluster.kill(removed);
}

/// Repeats a change of members at a leader that has lost its quorum since it put the change into its log.
pub(super) fn repeated_change(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let adds = rand::random_bool(0.5);
    let subject = if adds { cluster.founders + 1 } else { followers[0] };
    let attempt = |cluster: &mut Cluster| {
        cluster.spawn(leader, |replica| async move {
            if adds {
                try_to_add(replica.node, subject).await
            } else {
                try_to_remove(replica.node, ReplicaId(subject), WAIT_TIMEOUT).await
            }
        })
    };
    let member_count = |cluster: &Cluster| {
        cluster.inspect(leader, |node| node.raft().metrics().borrow_watched().membership_config.nodes().count())
    };

    if adds {
        cluster.start_replica(subject);
        cluster.run_for(ms(500));
    } else {
        cluster.clients.unreachable.insert(subject);
        cluster.may_discard.insert(subject);
    }
    cluster.serving().into_iter().for_each(|host| disk::configure(host, |disk| disk.sync_delay = ms(100)));
    let before = member_count(cluster);
    let first = attempt(cluster);
    cluster.run_until("the change is in the leader's log", WAIT_TIMEOUT, |cluster| member_count(cluster) != before);

    followers.iter().for_each(|host| cluster.inject(*host, Fault::Isolated));
    first.abort();
    let second = attempt(cluster);
    cluster.run_until("the repeated change ends", WAIT_TIMEOUT, |_| second.is_finished());

    followers.iter().for_each(|host| cluster.repair(*host, Fault::Isolated));
    cluster.serving().into_iter().for_each(|host| disk::configure(host, |disk| disk.sync_delay = ms(0)));
    if adds {
        cluster.add_replica(subject);
        cluster.wait_until_all_vote();
    } else {
        cluster.remove_replica(ReplicaId(subject));
        cluster.kill(subject);
    }
}

/// Checks that a new replica does not vote before it has caught up, which takes several seconds.
pub(super) fn slow_newcomer(cluster: &mut Cluster) {
    let (leader, _) = cluster.start();
    let revision = cluster.commit(leader, padding(900_000)).revision;

    let newcomer = cluster.founders + 1;
    with_interface(newcomer, |interface| interface.downlink = Link::new(2, 70_000));
    cluster.start_replica(newcomer);
    cluster.add_replica(newcomer);

    cluster.run_until("the newcomer votes", WAIT_TIMEOUT, |cluster| {
        cluster.inspect(leader, |node| node.voters().len() as u64 > cluster.founders)
    });
    let last_log = cluster.inspect(newcomer, |node| node.status().own.last_log);
    assert!(last_log >= revision.0, "a replica votes although its log ends at {last_log}, before {revision}");
}
