//! Simulation scenarios that try to violate the safety properties that the `clients` module checks, such as
//! linearizable reads. They may make a majority of the replicas fail.

use std::collections::BTreeMap;

use super::random_ms;
use crate::raft::simulation::clients::padding;
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::ms;
use crate::raft::simulation::network::with_interface;

/// Simulates random replicas failing and recovering at random times, while frequent snapshots keep the log short.
pub(super) fn overlapping_faults(cluster: &mut Cluster) {
    cluster.configure = |settings| (settings.snapshot_threshold, settings.log_keep) = (20, 2);
    cluster.start();

    let mut faults = BTreeMap::new();
    for _ in 0..12 {
        let host = rand::random_range(1..=cluster.founders);
        match faults.remove(&host) {
            Some(fault) => cluster.repair(host, fault),
            None => cluster.inject(host, *faults.entry(host).or_insert_with(Fault::random)),
        }
        cluster.serving().into_iter().for_each(|host| cluster.read(host));
        cluster.run_for(random_ms(0..1_000));
    }

    faults.into_iter().for_each(|(host, fault)| cluster.repair(host, fault));
    cluster.run_for(ms(1_000));
}

/// Simulates a leader that loses power before it has synced entries that its followers already store. It restarts
/// without those entries, before the followers have noticed the failure.
pub(super) fn leader_loses_unsynced_entries(cluster: &mut Cluster) {
    let (leader, _) = cluster.start();
    cluster.inject(leader, Fault::SlowSync);
    cluster.run_for(random_ms(100..1_500));

    cluster.inject(leader, Fault::PowerLoss);
    cluster.repair(leader, Fault::SlowSync);
    cluster.run_for(random_ms(0..300));
    cluster.repair(leader, Fault::PowerLoss);
    cluster.run_for(ms(1_000));
}

/// Makes the leader fail in each way that ends its calls, while writes are at every stage of their commit. None of them
/// may be applied after its client was told that it had no effect.
pub(super) fn writes_in_flight(cluster: &mut Cluster) {
    cluster.start();
    for fault in [Fault::Crash, Fault::PowerLoss, Fault::Pause, Fault::Isolated] {
        let (leader, _) = cluster.roles();
        for _ in 0..12 {
            cluster.serving().into_iter().for_each(|host| cluster.write_numbered(host));
            cluster.run_for(ms(2));
        }

        cluster.inject(leader, fault);
        cluster.run_for(ms(1_500));
        cluster.repair(leader, fault);
        cluster.converge(WAIT_TIMEOUT);
    }
}

/// Checks that a deposed leader does not serve a stale read when it receives delayed acknowledgements from the time
/// when it still led.
pub(super) fn late_acknowledgements(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    cluster.clients.unreachable.extend(cluster.serving());
    cluster.run_for(ms(50));

    for host in &followers {
        with_interface(*host, |interface| interface.latency = random_ms(900..960));
    }
    cluster.write(leader, padding(0));
    cluster.run_for(ms(10));
    cluster.inject(leader, Fault::Isolated);
    for host in &followers {
        with_interface(*host, |interface| interface.latency = ms(0));
        cluster.clients.unreachable.remove(host);
    }

    cluster.run_for(random_ms(850..890));
    cluster.read(leader);
    cluster.run_for(ms(300));
    cluster.repair(leader, Fault::Isolated);
}
