//! A scenario in which the replicas change their machines, so that no settings list them under their real ids.

use std::fs;

use rand::seq::IndexedRandom as _;
use remuda_registry::ReplicaId;

use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::damage::copy_directory;
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::network::endpoint_of;
use crate::raft::simulation::{HostId, ms};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Replace,
    Reinstall,
    Move,
}

/// Replaces, reinstalls or moves random replicas, each of which has stayed down after a power failure of the whole
/// cluster. Like `remuda join`, the operator knows the replicas only by their addresses, and numbers them by position.
pub(super) fn changing_machines(cluster: &mut Cluster) {
    cluster.start();
    let mut machines: Vec<HostId> = (1..=cluster.founders).collect();

    for new_machine in cluster.founders + 1..=cluster.founders + 3 {
        let lost = machines.remove(rand::random_range(0..machines.len()));
        machines.iter().chain([&lost]).for_each(|host| cluster.inject(*host, Fault::PowerLoss));
        machines.iter().for_each(|host| cluster.repair(*host, Fault::PowerLoss));
        cluster.converge(WAIT_TIMEOUT);
        // The machine that has changed last has the most misleading settings.
        cluster.make_leader(*machines.last().unwrap());

        let change = *[Change::Replace, Change::Reinstall, Change::Move].choose(&mut rand::rng()).unwrap();
        let host = if change == Change::Reinstall { lost } else { new_machine };
        tracing::info!(lost, host, ?change, "CHANGE");
        machines.push(host);
        cluster.set_listed_replicas(host, &machines, change != Change::Move);

        if change == Change::Move {
            copy_directory(&cluster.data_dir(lost), &cluster.data_dir(host));
        }
        fs::remove_dir_all(cluster.data_dir(lost)).unwrap();
        [lost, host].into_iter().for_each(|host| cluster.volume(host).sync_everything());
        cluster.repair(host, Fault::PowerLoss);
        if change != Change::Move {
            cluster.add_replica(host);
        }

        cluster.wait_until_all_vote();
        remove_former_replicas(cluster, &machines);
        check_voters(cluster, &machines);
    }
}

/// Removes the members that the leader shows at other addresses than those of `machines`.
fn remove_former_replicas(cluster: &mut Cluster, machines: &[HostId]) {
    cluster.converge(WAIT_TIMEOUT);
    let (leader, _) = cluster.roles();
    let members = cluster.inspect(leader, |node| node.status().members);

    for (id, member) in members {
        if machines.iter().all(|host| endpoint_of(*host) != member.peer) {
            cluster.remove_replica(id);
        }
    }
}

/// Checks that every replica knows exactly the replicas on `machines` as voters, each at its real address.
fn check_voters(cluster: &mut Cluster, machines: &[HostId]) {
    let id_of = |host: &HostId| cluster.inspect(*host, |node| node.replica_id());
    let mut expected: Vec<(ReplicaId, String)> =
        machines.iter().map(|host| (id_of(host), endpoint_of(*host))).collect();
    expected.sort();

    cluster.run_until(&format!("all replicas know the voters {expected:?}"), ms(10_000), |cluster| {
        machines.iter().all(|host| {
            let node = cluster.node(*host).unwrap();
            let members = node.parties().members().into_iter().map(|(id, member)| (ReplicaId(id), member.peer));
            members.eq(expected.iter().cloned()) && node.voters().len() == expected.len()
        })
    });
}
