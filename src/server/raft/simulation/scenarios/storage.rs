//! Scenarios in which disks damage, lose or revert data. Only a replica whose own data is affected may stop.

use std::time::Instant;

use remuda_registry::ReplicaId;

use super::{grow_state_and_purge, random_ms};
use crate::raft::simulation::clients::{padding, registration};
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::damage::{STATE_TABLE, file_length};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::network::{Link, with_interface};
use crate::raft::simulation::power::Loss;
use crate::raft::simulation::{HostId, ms};

/// Checks that a leader with a damaged or lost state file stops, instead of copying the damage to a follower or a
/// backup.
pub(super) fn damaged_leader(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, followers) = cluster.start();
    cluster.kill(followers[0]);
    grow_state_and_purge(cluster, leader, 200);

    let table = cluster.files(leader, STATE_TABLE).into_iter().max_by_key(|path| file_length(path)).unwrap();
    cluster.flip_bit(leader, &table, rand::random_range(0..file_length(&table) * 3 / 4));
    if rand::random_bool(0.2) {
        std::fs::remove_file(&table).unwrap();
        cluster.volume(leader).sync_everything();
    }
    if rand::random() {
        cluster.check_backup(leader);
        cluster.run_until("the backup has stopped the replica", ms(500), |cluster| !cluster.is_running(leader));
    }
    cluster.start_replica(followers[0]);

    expect_to_stay_stopped(cluster, leader, table.file_name().unwrap().to_str().unwrap());
    cluster.converge(WAIT_TIMEOUT);
    cluster.check_backup(followers[0]);
}

/// Waits until the replica on `host` stops with an error that contains `text`, and checks that it cannot start again.
fn expect_to_stay_stopped(cluster: &mut Cluster, host: HostId, text: &str) {
    cluster.run_until("the replica stops", ms(10_000), |cluster| cluster.errors.contains_key(&host));
    assert!(cluster.errors[&host].contains(text), "the error lacks `{text}`: {}", cluster.errors[&host]);

    cluster.cut_power(host, Loss::Everything);
    cluster.start_replica(host);
    cluster.wait_until_raft_runs(host);
    assert!(cluster.errors.get(&host).is_some_and(|error| error.contains(text)), "the replica has started again");
}

/// Damages the disks of a minority, while all replicas lose power, run out of space, fall behind, exchange snapshots
/// and save backups. The replicas that stop are then replaced.
pub(super) fn damaged_minority(cluster: &mut Cluster) {
    cluster.configure = |settings| (settings.snapshot_threshold, settings.log_keep) = (15, 2);
    let (leader, mut hosts) = cluster.start();
    cluster.commit(leader, registration("large", 10, 5)).result.unwrap();

    // The leader notices that a reverted follower lacks entries which it has acknowledged.
    if rand::random_bool(0.15) {
        cluster.copy_disk(hosts[0]);
        cluster.kill(hosts[0]);
        cluster.revert_disk(hosts[0]);
        cluster.start_replica(hosts[0]);
        cluster.wait_until_all_vote();
    }

    hosts.insert(rand::random_range(0..2), leader);
    let victims = &hosts[..hosts.len() / 2];
    for _ in 0..5 {
        cluster.flip_random_bit(victims[rand::random_range(0..victims.len())]);
        disturb_random_replica(cluster);
    }

    // A restart reveals the damage that has gone unnoticed.
    for victim in victims {
        cluster.kill(*victim);
        cluster.start_replica(*victim);
        cluster.converge(WAIT_TIMEOUT);
    }
    for victim in victims {
        if cluster.errors.contains_key(victim) {
            cluster.replace_replica(*victim);
            cluster.converge(WAIT_TIMEOUT);
        }
    }
}

fn disturb_random_replica(cluster: &mut Cluster) {
    let serving = cluster.serving();
    let host = serving[rand::random_range(0..serving.len())];
    cluster.write(host, padding(rand::random_range(0..50_000)));

    match rand::random_range(0..4) {
        0 => cluster.check_backup(host),
        1 => with_interface(host, |interface| interface.downlink = Link::new(4, 70_000)),
        2 => {
            cluster.inject(host, Fault::PowerLoss);
            cluster.run_for(random_ms(0..1_500));
            cluster.repair(host, Fault::PowerLoss);
        }
        _ => {
            // A replica with a full disk builds and accepts no snapshots, and aborts when a write fails.
            cluster.inspect(host, |node| node.record_free_space(0));
            cluster.run_for(random_ms(0..1_000));
            cluster.kill(host);
            cluster.start_replica(host);
        }
    }
    cluster.converge(WAIT_TIMEOUT);
}

/// Checks that no acknowledged write is lost if all replicas lose power after their journals have wrapped around.
pub(super) fn power_failures(cluster: &mut Cluster) {
    cluster.start();
    for _ in 0..2 {
        let (leader, _) = cluster.roles();
        for _ in 0..rand::random_range(15..30) {
            cluster.commit(leader, padding(rand::random_range(10_000..20_000)));
        }

        (1..=cluster.founders).for_each(|host| cluster.inject(host, Fault::PowerLoss));
        (1..=cluster.founders).for_each(|host| cluster.repair(host, Fault::PowerLoss));
        cluster.converge(WAIT_TIMEOUT);
    }
}

/// Lets the power fail in the middle of whatever a replica is doing, such as starting, or building or installing a
/// snapshot. Sometimes the others lose theirs just afterward.
pub(super) fn power_fails_at_any_sync(cluster: &mut Cluster) {
    cluster.configure = |settings| (settings.snapshot_threshold, settings.log_keep) = (8, 1);
    cluster.start();

    for _ in 0..3 {
        let host = rand::random_range(1..=cluster.founders);
        if rand::random_bool(0.7) {
            cluster.kill(host);
            cluster.run_for(random_ms(500..1_500));
        }

        cluster.volume(host).plan_failure(Some((rand::random_range(0..60), Loss::random())));
        cluster.start_replica(host);
        cluster.run_until("the power fails", WAIT_TIMEOUT, |cluster| !cluster.is_running(host));
        if rand::random_bool(0.3) {
            (1..=cluster.founders).for_each(|host| cluster.cut_power(host, Loss::random()));
        }
        (1..=cluster.founders).for_each(|host| cluster.start_replica(host));
        cluster.converge(WAIT_TIMEOUT);
    }
}

/// Reverts a follower that the leader needs for its quorum. It must keep its data, and must not help to elect a leader
/// that lacks the lost entries, even after a power failure has removed all replicas that know about them.
pub(super) fn reverted_follower(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let (absent, present) = followers.split_at(followers.len() / 2);
    let reverted = present[0];
    absent.iter().for_each(|host| cluster.kill(*host));
    cluster.copy_disk(reverted);
    cluster.run_for(random_ms(300..600));
    let identity = cluster.promises(reverted).unwrap().identity;

    // The leader may or may not have noticed by then that it has no quorum.
    cluster.kill(reverted);
    cluster.revert_disk(reverted);
    cluster.run_for(ms(if rand::random() { 0 } else { 1_500 }));
    cluster.start_replica(reverted);
    let marker = cluster.data_dir(reverted).join("replica/reverted");
    cluster.run_until("the replica learns of its loss", ms(5_000), |_| marker.exists());

    let acknowledged = cluster.clients.history.acknowledged();
    present.iter().chain([&leader]).for_each(|host| cluster.cut_power(*host, Loss::Everything));
    absent.iter().chain([&reverted]).for_each(|host| cluster.start_replica(*host));
    cluster.run_for(ms(2_500));
    assert!(cluster.node(reverted).is_none(), "a replica that has lost acknowledged entries takes part in Raft");
    assert_eq!(cluster.clients.history.acknowledged(), acknowledged, "a write succeeded without a quorum");

    present.iter().chain([&leader]).for_each(|host| cluster.start_replica(*host));
    cluster.converge(WAIT_TIMEOUT);
    assert_eq!(cluster.promises(reverted).unwrap().identity, identity, "the replica has discarded its data");
}

/// Reverts one disk of the bare majority that has committed some writes, so that the cluster continues without them.
/// A replica that still has those writes must stop when it returns.
pub(super) fn reverted_majority(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let (absent, present) = followers.split_at(followers.len() / 2);
    let mut majority = vec![leader];
    majority.extend(present);

    let reverted = present[0];
    absent.iter().for_each(|host| cluster.kill(*host));
    cluster.copy_disk(reverted);

    // If the disk also forgets elections, the cluster uses their terms a second time, for different entries.
    for (from, to) in [(leader, reverted), (reverted, leader)].into_iter().take(rand::random_range(0..=2)) {
        cluster.converge(WAIT_TIMEOUT);
        let transfer = cluster.call(from, |replica| async move {
            replica.node.transfer_leader(Some(ReplicaId(to)), Instant::now() + WAIT_TIMEOUT).await
        });
        transfer.unwrap();
    }
    cluster.run_for(random_ms(300..1_500));
    majority.iter().for_each(|host| cluster.kill(*host));

    let lost_history = std::mem::take(&mut cluster.clients.history);
    cluster.revert_disk(reverted);
    absent.iter().chain([&reverted]).for_each(|host| cluster.start_replica(*host));
    cluster.converge(WAIT_TIMEOUT);
    cluster.run_for(random_ms(0..2_000));

    // The returning replica applies its own entries again, which belong to the lost history.
    let history = std::mem::replace(&mut cluster.clients.history, lost_history);
    cluster.start_replica(leader);
    cluster.clients.history = history;
    cluster.clients.unreachable.insert(leader);
    cluster.may_stop.insert(leader);

    cluster.run_until("the replica has started", WAIT_TIMEOUT, |cluster| {
        cluster.serving().contains(&leader) || cluster.errors.contains_key(&leader)
    });
    if !cluster.errors.contains_key(&leader) {
        cluster.spawn(leader, |replica| async move {
            while replica.node.read_index(Instant::now() + ms(500)).await.is_err() {
                tokio::time::sleep(ms(5)).await;
            }
            panic!("a replica with a different history has served a linearizable read");
        });
    }
    expect_to_stay_stopped(cluster, leader, "rolled back");
}
