//! Tests of snapshot transfers, in which a follower that is far behind installs a snapshot and continues from there.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage as _;
use remuda_registry::Command;
use remuda_wire::raft::v1 as peer;

use super::cluster::{Cluster, TEST_TIMEOUT, commit, eventually};
use crate::raft::Node;
use crate::raft::data_dir::DataDir;
use crate::raft::log::{LogOptions, LogStore};
use crate::raft::net::channel::{Channels, Purpose};
use crate::raft::simulation::damage::copy_directory;
use crate::raft::state::SnapshotDir;
use crate::raft::types::log_id;

/// Writes about `entries` entries, each a frame of its own.
pub(super) async fn write(cluster: &Cluster, entries: usize) {
    let leader = cluster.nodes[&cluster.leader().await].clone();
    for _ in 0..entries {
        // If the machine stalls, the leader refuses writes until it has heard from its followers again.
        commit(&leader, Command::Tick).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_far_behind_is_caught_up_by_a_snapshot() {
    let mut cluster = Cluster::started(100).await;
    write(&cluster, 10).await;
    let behind = cluster.follower().await;
    cluster.kill(behind).await;

    write(&cluster, 350).await;
    let leader = cluster.leader().await;
    let node = cluster.nodes[&leader].clone();
    eventually("the log no longer has what the follower lacks", || purged(&node) > 100).await;
    let committed = commit(&node, Command::Tick).await;

    cluster.start(&[behind]).await;
    cluster.wait_for_agreement(committed.revision).await;
    let jumps = cluster.recorders[&behind].jumps.lock().clone();
    assert_eq!(jumps.len(), 2, "once at start, once by the snapshot: {jumps:?}");
    assert!(jumps[1] > jumps[0]);
    let rows = cluster.nodes[&behind].rows().await.unwrap();
    assert!(rows.revision() >= committed.revision, "the snapshot must include the rows");
    drop(rows);

    let state = cluster.data_dir(behind).join("replica/state");
    eventually("the old database and the received directory are gone", || {
        let names: Vec<_> =
            std::fs::read_dir(&state).unwrap().map(|item| item.unwrap().file_name().into_string().unwrap()).collect();
        let count = |prefix: &str| names.iter().filter(|name| name.starts_with(prefix)).count();
        count("db-") == 1 && count("incoming-") == 0 && count("snap-") == 1
    })
    .await;

    cluster.kill(behind).await;
    cluster.start(&[behind]).await;
    cluster.wait_for_agreement(committed.revision).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_whose_state_is_ahead_of_its_log_keeps_its_data() {
    let mut cluster = Cluster::started(10_000).await;
    let follower = cluster.follower().await;
    cluster.kill(follower).await;
    let log = cluster.data_dir(follower).join("replica/log");
    let earlier_log = cluster.data_dir(follower).with_extension("log");
    copy_directory(&log, &earlier_log);

    cluster.start(&[follower]).await;
    let committed = commit(&cluster.nodes[&cluster.leader().await], Command::Tick).await;
    cluster.wait_for_agreement(committed.revision).await;
    cluster.nodes[&follower].shared().save().unwrap();
    cluster.kill(follower).await;

    // A power failure between installing a snapshot and purging the log leaves the same situation.
    std::fs::remove_dir_all(&log).unwrap();
    std::fs::rename(earlier_log, log).unwrap();
    let data_dir = cluster.data_dir(follower);
    let store = || DataDir::open(&data_dir, Some(follower)).unwrap().identity.store;
    let before = store();
    cluster.start(&[follower]).await;
    cluster.wait_for_agreement(committed.revision).await;

    cluster.kill(follower).await;
    assert_eq!(store(), before, "the follower has discarded its data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_needs_only_one_snapshot_while_newer_ones_are_built() {
    // Use a single voter, so that the leader cannot change.
    let mut cluster = Cluster::alone_with(50).await;
    let leader = cluster.nodes[&1].clone();
    write(&cluster, 70).await;
    eventually("the log no longer has its beginning", || purged(&leader) > 0).await;

    let (id, member) = cluster.newcomer();
    let starting = cluster.starting(id);
    let recorder = Arc::clone(&cluster.recorders[&id]);
    let (release, held) = mpsc::channel();
    *recorder.held.lock() = Some(held);
    let starting = tokio::spawn(starting);
    leader.raft().add_learner(id, member, false).await.unwrap();
    let installed = || recorder.jumps.lock().iter().map(|jump| jump.0).filter(|jump| *jump > 0).collect::<Vec<_>>();
    eventually("it installs a snapshot", || !installed().is_empty()).await;

    let sent = installed()[0];
    while leader.status().own.snapshot < sent + 100 {
        write(&cluster, 10).await;
    }
    eventually("the log is purged once more", || purged(&leader) >= sent).await;
    assert_eq!(purged(&leader), sent, "entries after the snapshot must be kept for the new replica");

    drop(release);
    let committed = commit(&leader, Command::Tick).await;
    let newcomer = tokio::time::timeout(TEST_TIMEOUT, starting).await.unwrap().unwrap().unwrap();
    newcomer.wait_applied(committed.revision, Instant::now() + TEST_TIMEOUT).await.unwrap();
    assert_eq!(installed(), [sent], "the new replica must install only the first snapshot");
    eventually("nothing more is kept for it", || purged(&leader) > sent).await;
}

/// Returns the last index that `node` has purged from its log.
fn purged(node: &Node) -> u64 {
    node.inner.raft.metrics().borrow_watched().purged.map_or(0, |id| id.index)
}

/// Flips a bit in the snapshot's largest file. The file is recreated, because the original is hard-linked to the live
/// database.
fn damage(snapshot: &SnapshotDir) {
    let largest = snapshot.manifest().files.iter().max_by_key(|file| file.length).unwrap();
    let path = snapshot.path().join(&largest.name);
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_is_refused_and_another_is_sent() {
    let mut cluster = Cluster::started(100).await;
    write(&cluster, 10).await;
    let behind = cluster.follower().await;
    cluster.kill(behind).await;
    write(&cluster, 350).await;
    let node = cluster.nodes[&cluster.leader().await].clone();
    eventually("the log no longer has what the follower lacks", || purged(&node) > 100).await;
    let due = |own: &remuda_wire::raft::v1::StatusResponse| own.applied >= own.snapshot + 100;
    eventually("the last snapshot that is due is built", || !due(&node.status().own)).await;
    let committed = commit(&node, Command::Tick).await;
    let damaged = node.shared().newest.lock().clone().expect("the list has exactly one candidate");
    damage(&damaged);
    cluster.start(&[behind]).await;
    cluster.wait_for_agreement(committed.revision).await;
    assert!(damaged.is_damaged(), "the leader must detect the damage");
    let newest = node.shared().newest.lock().clone().expect("there is always a snapshot");
    newest.verify().expect("a new snapshot was built");
    let jumps = cluster.recorders[&behind].jumps.lock().clone();
    assert_eq!(jumps.len(), 2, "the replica must catch up from a snapshot: {jumps:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_is_older_than_the_purged_log_is_replaced_after_the_start() {
    let mut cluster = Cluster::alone().await;
    write(&cluster, 10).await;
    let node = cluster.nodes[&1].clone();
    node.raft().trigger().snapshot().await.unwrap();
    eventually("the first snapshot is built", || node.status().own.snapshot >= 10).await;
    write(&cluster, 10).await;
    let applied = node.rows().await.unwrap().revision();
    let term = node.applied().borrow().term;
    assert!(applied.0 > node.status().own.snapshot);
    drop(node);
    cluster.kill(1).await;
    let mut log = LogStore::open(&cluster.data_dir(1).join("replica/log"), &LogOptions::default()).unwrap();
    log.purge(log_id(term, applied.0)).await.unwrap();
    drop(log);
    cluster.start(&[1]).await;
    let node = &cluster.nodes[&1];
    eventually("it says how far the log is purged", || purged(node) == applied.0).await;
    eventually("another snapshot is built", || node.status().own.snapshot >= applied.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_connection_survives_a_full_queue_on_its_link() {
    let mut cluster = Cluster::new(10_000);
    cluster.size = 1;
    cluster.add_proxies().await;
    cluster.start(&[1]).await;
    let mut client = Channels::default().client(&cluster.proxy(1).address.to_string(), Purpose::Snapshot).unwrap();
    client.identify(peer::IdentifyRequest::default()).await.unwrap();
    // A ping can take this long if it waits behind the chunks of a snapshot on a narrow link.
    cluster.proxy(1).delay_packets(Duration::from_millis(1_500));
    client.identify(peer::IdentifyRequest::default()).await.unwrap();
}
