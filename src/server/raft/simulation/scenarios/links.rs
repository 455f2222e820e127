//! Simulation scenarios that send a lot of data over slow network links. A busy link must not be mistaken for a faulty
//! replica, and a follower must receive at most twice the bytes that it lacks.

use std::time::Duration;

use remuda_registry::{Frame, Request};

use super::{MAX_GAP, Observation, grow_state_and_purge, start_snapshot_transfer};
use crate::raft::simulation::clients::padding;
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::network::{Link, with_interface, with_network};
use crate::raft::simulation::system::now;
use crate::raft::simulation::{HostId, ms};
use crate::raft::types::Payload;

/// An upper bound on the traffic that an up-to-date replica receives: heartbeats, small entries and status calls.
const BACKGROUND_BYTES_PER_SECOND: f64 = 20_000.0;

/// Returns a link with a random low bandwidth. Its packet queue is randomly either small, as in a host, or large, as in
/// a router.
fn narrow_link(min_megabits: u64) -> Link {
    let queue_bytes = if rand::random() { 70_000 } else { 1_500_000 };
    let link = Link::new(rand::random_range(min_megabits..=20), queue_bytes);
    tracing::info!(?link, "NARROW");
    link
}

fn set_uplinks(cluster: &Cluster, link: Link) {
    (1..=cluster.founders).for_each(|host| with_interface(host, |interface| interface.uplink = link));
}

/// Runs `catch_up`, and asserts that `host` receives at most twice as much data as it needs, apart from background
/// traffic. `lacking` is the number of bytes that the host is missing.
#[track_caller]
fn expect_little_traffic(host: HostId, lacking: usize, catch_up: impl FnOnce()) {
    let started = now();
    with_interface(host, |interface| interface.received_bytes = 0);
    catch_up();

    let received = with_interface(host, |interface| interface.received_bytes);
    let background = ((now() - started + ms(1_000)).as_secs_f64() * BACKGROUND_BYTES_PER_SECOND) as usize;
    assert!(received <= 2 * lacking + background, "host {host} lacked {lacking} bytes, but received {received}");
}

/// Checks that replicating one large log entry over slow links causes no election and little extra traffic. The entry
/// is proposed at the leader or through a follower.
pub(super) fn large_entry(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let link = narrow_link(10);
    set_uplinks(cluster, link);
    let observation = Observation::begin(cluster);

    let bytes = rand::random_range(300_000..3_000_000);
    expect_little_traffic(followers[0], bytes, || {
        cluster.commit(if rand::random() { leader } else { followers[1] }, padding(bytes));
        cluster.converge(WAIT_TIMEOUT);
    });

    // Other writes wait behind the entry.
    observation.expect_at_most(cluster, 0, link.time_for(bytes * followers.len()) + MAX_GAP);
}

/// Checks that a restarted follower catches up over a slow link without disrupting the cluster. It has missed either
/// many small entries or a few large ones.
pub(super) fn catch_up(cluster: &mut Cluster) {
    let (leader, followers) = cluster.start();
    let observation = Observation::begin(cluster);

    cluster.inject(followers[0], Fault::Crash);
    let bytes = rand::random_range(500_000..2_000_000);
    let entries = 1 << rand::random_range(0..8);
    append_entries(cluster, leader, entries, bytes / entries);

    with_interface(followers[0], |interface| interface.downlink = narrow_link(2));
    cluster.repair(followers[0], Fault::Crash);
    expect_little_traffic(followers[0], bytes, || cluster.converge(WAIT_TIMEOUT));
    observation.expect_at_most(cluster, 0, ms(600));
}

/// Checks that sending snapshots to lagging followers causes no election, although the snapshots share the leader's
/// slow uplink with its heartbeats.
pub(super) fn snapshot(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, followers) = cluster.start();
    let minority = &followers[..followers.len() / 2];
    let observation = Observation::begin(cluster);

    minority.iter().for_each(|host| cluster.inject(*host, Fault::Crash));
    let bytes = grow_state_and_purge(cluster, leader, rand::random_range(1_000..3_000));
    assert!(bytes > 1_000_000, "the snapshot is too small to fill a queue");
    set_uplinks(cluster, narrow_link(10));
    minority.iter().for_each(|host| cluster.repair(*host, Fault::Crash));
    expect_little_traffic(minority[0], bytes, || cluster.converge(WAIT_TIMEOUT));
    observation.expect_at_most(cluster, 0, MAX_GAP);
}

/// Checks that a follower with a long round trip receives entries or a snapshot at 15 MB/s or more, once the window has
/// had time to grow.
pub(super) fn distant_follower(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, followers) = cluster.start();
    let follower = followers[0];
    followers[..followers.len() / 2].iter().for_each(|host| cluster.kill(*host));
    if rand::random() {
        grow_state_and_purge(cluster, leader, 9_000);
    } else {
        append_entries(cluster, leader, 90, 100_000);
    }

    let round_trip = ms(if rand::random() { 20 } else { 80 });
    with_interface(follower, |interface| (interface.latency, interface.received_bytes) = (round_trip, 0));
    cluster.start_replica(follower);
    let [started_at, ended_at] = [4_000_000, 8_500_000].map(|bytes| {
        let has_arrived = |_: &Cluster| with_interface(follower, |interface| interface.received_bytes >= bytes);
        cluster.run_until("the data arrives", WAIT_TIMEOUT, has_arrived);
        now()
    });

    let rate = 4.5 / (ended_at - started_at).as_secs_f64();
    tracing::info!(?round_trip, rate, "MEASURED");
    assert!(rate >= 15.0, "a round trip of {round_trip:?} allows only {rate:.1} MB/s");
}

/// Checks that a failed leader's unfinished snapshot does not delay the one from its successor, which needs the same
/// follower for a quorum.
pub(super) fn leader_fails_during_snapshot(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 0;
    let (leader, followers) = cluster.start();
    followers[..followers.len() / 2].iter().for_each(|host| cluster.kill(*host));
    grow_state_and_purge(cluster, leader, 500);
    with_interface(followers[0], |interface| interface.downlink = Link::new(10, 70_000));
    start_snapshot_transfer(cluster, followers[0]);

    let observation = Observation::begin(cluster);
    let fault = [Fault::Pause, Fault::PowerLoss, Fault::Isolated][rand::random_range(0..3)];
    cluster.inject(leader, fault);
    with_interface(followers[0], |interface| interface.downlink = Link::default());
    cluster.run_for(MAX_GAP * 2 + ms(200));
    observation.expect_at_most(cluster, 1, MAX_GAP * 2);
    cluster.repair(leader, fault);
}

/// Checks that the replicas reach each other again after the name of one of them has resolved to another one for a
/// while, as it can when pods are replaced.
pub(super) fn outdated_address(cluster: &mut Cluster) {
    let (_, followers) = cluster.start();
    cluster.kill(followers[0]);
    with_interface(followers[0], |interface| interface.resolves_to = Some(followers[1]));
    if rand::random() {
        cluster.serving().into_iter().for_each(|host| drop(reachable_members(cluster, host)));
    }
    cluster.run_for(ms(500));

    with_interface(followers[0], |interface| interface.resolves_to = None);
    cluster.start_replica(followers[0]);
    cluster.converge(ms(3_000));
    for host in cluster.serving() {
        assert_eq!(reachable_members(cluster, host), cluster.serving(), "as seen from host {host}");
    }
}

fn reachable_members(cluster: &mut Cluster, host: HostId) -> Vec<HostId> {
    let members = cluster.call(host, |replica| async move { replica.node.cluster().await });
    members.into_iter().filter(|(.., status)| status.is_ok()).map(|(id, ..)| id.0).collect()
}

/// Checks that failover is fast when the new leader must first bring lagging followers up to date to get a quorum. They
/// lack only the last few entries of a long log.
pub(super) fn lagging_survivor(cluster: &mut Cluster) {
    let (leader, _) = cluster.start();
    append_entries(cluster, leader, rand::random_range(100..300), 2_000);
    crash_leader_while_followers_lag(cluster);
}

/// Checks that a failover with lagging followers takes at most twice as long with 300,000 log entries as with a short
/// log.
pub(super) fn mature_log(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_keep = 1_000_000;
    cluster.start();
    let median_gap = |cluster: &mut Cluster| {
        let mut gaps = [(); 3].map(|()| crash_leader_while_followers_lag(cluster));
        gaps.sort();
        tracing::info!(?gaps, "MEASURED");
        gaps[1]
    };
    let with_short_log = median_gap(cluster);

    let (leader, _) = cluster.roles();
    (0..300).for_each(|_| append_entries(cluster, leader, 1_000, 100));
    let with_long_log = median_gap(cluster);
    assert!(with_long_log <= with_short_log * 2, "a crash costs {with_long_log:?} instead of {with_short_log:?}");
}

/// Crashes and restarts the leader, and returns the time from the crash until its successor accepts commands.
fn crash_leader_while_followers_lag(cluster: &mut Cluster) -> Duration {
    cluster.converge(WAIT_TIMEOUT);
    let (leader, followers) = cluster.roles();
    let lagging = &followers[..followers.len() / 2];
    set_uplinks(cluster, Link::new(20, 70_000));

    lagging.iter().for_each(|host| cluster.inject(*host, Fault::Deaf));
    append_entries(cluster, leader, 5, 1_000);
    lagging.iter().for_each(|host| cluster.repair(*host, Fault::Deaf));

    let observation = Observation::begin(cluster);
    cluster.inject(leader, Fault::Crash);
    with_network(|network| network.reset_connections(leader));
    expect_little_traffic(lagging[0], 5_000, || drop(cluster.roles()));
    let gap = now() - observation.since;

    set_uplinks(cluster, Link::default());
    cluster.repair(leader, Fault::Crash);
    cluster.converge(WAIT_TIMEOUT);
    observation.expect_at_most(cluster, 1, MAX_GAP);
    gap
}

/// Commits `count` log entries of about `bytes` bytes each. They are written directly to Raft, because the leader's
/// proposal queue would batch them into fewer entries.
fn append_entries(cluster: &mut Cluster, leader: HostId, count: usize, bytes: usize) {
    cluster.call(leader, |replica| async move {
        let clock = replica.node.clock();
        let requests = vec![Request::unmarked(padding(bytes))];
        let frame = Frame { term: clock.leads_in().unwrap(), stamp: clock.now(), wall_ms: 0, gap: false, requests };

        let payload = Payload::from(frame.encode());
        for _ in 0..count {
            replica.node.raft().write(payload.clone()).await.unwrap();
        }
    });
    cluster.commit(leader, padding(0));
}
