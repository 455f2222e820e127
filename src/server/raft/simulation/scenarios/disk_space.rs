//! Scenarios about the size of the log and about disk space. They set the free space that the watchdog would report.

use super::{MAX_GAP, Observation, grow_state_and_purge, start_snapshot_transfer};
use crate::raft::simulation::clients::{padding, registration};
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::ms;
use crate::raft::simulation::network::{Link, with_interface};

const LOG_MAX_BYTES: u64 = 2 << 20;

/// Checks that the leader builds no snapshot, and a lagging follower accepts none, while their disks are full. Both
/// must recover once space is free again.
pub(super) fn short_of_space(cluster: &mut Cluster) {
    cluster.configure = |settings| settings.log_max_bytes = LOG_MAX_BYTES;
    let (leader, followers) = cluster.start();
    let follower = followers[0];
    let observation = Observation::begin(cluster);
    let log_bytes = |cluster: &Cluster| cluster.inspect(leader, |node| node.log().with_sizes(|log| log.bytes_after(0)));

    cluster.inject(follower, Fault::Crash);
    cluster.inspect(leader, |node| node.record_free_space(0));
    cluster.commit(leader, registration("large", 100, 10)).result.unwrap();
    cluster.commit(leader, padding(rand::random_range(1_200_000..2_000_000)));
    cluster.run_for(ms(300));
    assert!(log_bytes(cluster) > LOG_MAX_BYTES, "a snapshot was built on a full disk");

    cluster.inspect(leader, |node| node.record_free_space(u64::MAX));
    cluster.run_until("the log is within its limit", ms(3_000), |cluster| log_bytes(cluster) <= LOG_MAX_BYTES);

    cluster.repair(follower, Fault::Crash);
    cluster.wait_until_raft_runs(follower);
    cluster.inspect(follower, |node| node.record_free_space(0));
    with_interface(follower, |interface| interface.received_bytes = 0);
    cluster.run_for(ms(2_500));
    for host in [leader, follower] {
        assert!(
            cluster.inspect(host, |node| node.metrics().snapshot_failures.get()) > 0,
            "host {host} counted nothing"
        );
    }
    let received = with_interface(follower, |interface| interface.received_bytes);
    assert!(received < 1_000_000, "a follower without room has received {received} bytes");

    cluster.inspect(follower, |node| node.record_free_space(u64::MAX));
    cluster.converge(WAIT_TIMEOUT);
    observation.expect_at_most(cluster, 0, MAX_GAP);
}

/// Checks that the leader's log stays within its bound although a follower receives much less than is written.
pub(super) fn slow_follower(cluster: &mut Cluster) {
    const WRITE_BYTES: usize = 250_000;
    /// The bound may be exceeded by what is written until the next purge.
    const SLACK_BYTES: u64 = 4 * WRITE_BYTES as u64;

    cluster.configure = |settings| settings.log_max_bytes = LOG_MAX_BYTES;
    let (leader, followers) = cluster.start();
    let observation = Observation::begin(cluster);
    with_interface(followers[0], |interface| interface.downlink = Link::new(rand::random_range(2..5), 70_000));

    for _ in 0..32 {
        cluster.commit(leader, padding(WRITE_BYTES));
        cluster.run_for(ms(80));

        let bytes = cluster.inspect(leader, |node| node.log().with_sizes(|log| log.bytes_after(0)));
        let snapshot_bytes = cluster.inspect(leader, |node| node.metrics().snapshot_bytes.get()).cast_unsigned();
        assert!(bytes <= 2 * LOG_MAX_BYTES + snapshot_bytes + SLACK_BYTES, "the log has grown to {bytes} bytes");
    }

    with_interface(followers[0], |interface| interface.downlink = Link::default());
    cluster.converge(WAIT_TIMEOUT);
    observation.expect_at_most(cluster, 0, ms(600));
}

/// Checks that a follower needs only one snapshot, although the log exceeds its usual size during the transfer.
pub(super) fn writes_during_snapshot(cluster: &mut Cluster) {
    cluster.configure = |settings| (settings.log_max_bytes, settings.log_keep) = (LOG_MAX_BYTES, 0);
    let (leader, followers) = cluster.start();
    cluster.kill(followers[0]);
    grow_state_and_purge(cluster, leader, 400);

    with_interface(followers[0], |interface| interface.downlink = Link::new(2, 70_000));
    start_snapshot_transfer(cluster, followers[0]);
    let sent = cluster.inspect(leader, |node| node.status().own.snapshot);
    for _ in 0..6 {
        cluster.commit(leader, padding(500_000));
        cluster.run_for(ms(100));
    }

    let purged = cluster.inspect(leader, |node| node.acknowledged().0.purged);
    assert!(purged <= sent, "the log was purged up to {purged}, but the follower's snapshot ends at {sent}");
    with_interface(followers[0], |interface| interface.downlink = Link::default());
}
