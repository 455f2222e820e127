//! A scenario in which disk space runs short. It sets the free space that the watchdog would report.

use super::{MAX_GAP, Observation};
use crate::raft::simulation::clients::{padding, registration};
use crate::raft::simulation::cluster::{Cluster, WAIT_TIMEOUT};
use crate::raft::simulation::faults::Fault;
use crate::raft::simulation::ms;
use crate::raft::simulation::network::with_interface;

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
