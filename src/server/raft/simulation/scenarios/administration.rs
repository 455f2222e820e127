//! Simulation scenarios for leadership transfers and membership changes. They check that the operator's response
//! matches what actually happened.

use std::time::Instant;

use remuda_registry::ReplicaId;

use super::{MAX_GAP, Observation, random_ms};
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::network::endpoint_of;
use crate::raft::simulation::{HostId, disk, ms};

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
    let added =
        cluster.call(leader, |replica| async move { replica.node.add_replicas(&[endpoint_of(newcomer)]).await });
    added.unwrap();
    cluster.converge(WAIT_TIMEOUT);

    let observation = Observation::begin(cluster);
    let removed = followers[0];
    let fault = Fault::random();
    cluster.clients.unreachable.insert(removed);
    let first_attempt = cluster.spawn(leader, |replica| async move {
        replica.node.remove_replica(ReplicaId(removed), Instant::now() + WAIT_TIMEOUT).await
    });
    cluster.run_for(random_ms(0..40));
    cluster.inject(leader, fault);
    cluster.run_for(random_ms(0..1_000));
    first_attempt.abort();
    cluster.repair(leader, fault);

    let is_removed = (0..100).any(|_| try_to_remove(cluster, removed));
    assert!(is_removed, "the removal keeps failing");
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
}

/// Asks the leader to remove `host`, and returns `true` if it confirms the removal.
fn try_to_remove(cluster: &mut Cluster, host: HostId) -> bool {
    cluster.run_for(ms(100));
    let (leader, _) = cluster.roles();
    let result = cluster.call(leader, |replica| async move {
        replica.node.remove_replica(ReplicaId(host), Instant::now() + ms(3_000)).await
    });
    tracing::info!(leader, ?result, "REMOVE");
    result.is_ok()
}
