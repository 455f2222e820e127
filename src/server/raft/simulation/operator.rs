//! The operator's commands that change a simulated cluster.
//!
//! Every confirmed change of members is checked to have been applied, which means that no later leader can undo it.

use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver as _;
use remuda_registry::ReplicaId;

use super::cluster::{Cluster, WAIT_TIMEOUT};
use super::network::endpoint_of;
use super::{HostId, ms};
use crate::raft::node::Node;

/// How often a command is tried before the scenario fails.
const MAX_ATTEMPTS: usize = 100;

/// Asks `node` to add the empty replica on `host`. Returns `true` if it confirms that.
pub(super) async fn try_to_add(node: Node, host: HostId) -> bool {
    let result = node.add_replicas(&[endpoint_of(host)]).await;
    tracing::info!(?result, "ADD");
    for id in result.iter().flatten() {
        assert!(is_applied_member(&node, *id), "the addition of replica {id} was confirmed before it was committed");
    }
    result.is_ok()
}

/// Asks `node` to remove a member. Returns `true` if it confirms that.
pub(super) async fn try_to_remove(node: Node, id: ReplicaId, timeout: Duration) -> bool {
    let result = node.remove_replica(id, Instant::now() + timeout).await;
    tracing::info!(?result, "REMOVE");
    let is_premature = result.is_ok() && is_applied_member(&node, id);
    assert!(!is_premature, "the removal of replica {id} was confirmed before it was committed");
    result.is_ok()
}

fn is_applied_member(node: &Node, id: ReplicaId) -> bool {
    node.shared().membership().get_node(&id.0).is_some()
}

impl Cluster {
    /// Adds the empty replica that runs on `host` to the cluster, and retries until the leader confirms that.
    pub(super) fn add_replica(&mut self, host: HostId) {
        self.retry("the addition", |cluster, leader| cluster.call(leader, |replica| try_to_add(replica.node, host)));
    }

    /// Removes a member, and retries until the leader confirms that.
    pub(super) fn remove_replica(&mut self, id: ReplicaId) {
        self.retry("the removal", |cluster, leader| {
            cluster.call(leader, |replica| try_to_remove(replica.node, id, ms(3_000)))
        });
    }

    /// Transfers leadership to the voter on `host`, and waits until it accepts commands.
    pub(super) fn make_leader(&mut self, host: HostId) {
        let wanted = Some(self.inspect(host, |node| node.replica_id()));
        self.retry("the transfer", |cluster, leader| {
            let result = cluster.call(leader, |replica| async move {
                replica.node.transfer_leader(wanted, Instant::now() + ms(3_000)).await
            });
            result.is_ok() && cluster.roles().0 == host
        });
    }

    /// Waits until all running replicas have started, and know that they are voters in a committed membership. A joint
    /// one does not count, because it still needs a majority of the former voters.
    pub(super) fn wait_until_all_vote(&mut self) {
        let is_settled = |node: &Node| {
            let metrics = node.raft().metrics().borrow_watched().clone();
            let membership = &metrics.membership_config;
            membership.get_joint_config().len() == 1 && *membership.log_id() <= metrics.last_applied
        };
        self.converge(WAIT_TIMEOUT);
        self.run_until("all replicas vote", WAIT_TIMEOUT, |cluster| {
            cluster.serving().into_iter().all(|host| cluster.inspect(host, |node| node.votes() && is_settled(node)))
        });
    }

    /// Calls `attempt` with the current leader until it returns `true`.
    fn retry(&mut self, what: &str, attempt: impl Fn(&mut Cluster, HostId) -> bool) {
        let has_succeeded = (0..MAX_ATTEMPTS).any(|_| {
            self.run_for(ms(100));
            let (leader, _) = self.roles();
            attempt(self, leader)
        });
        assert!(has_succeeded, "{what} keeps failing");
    }
}
