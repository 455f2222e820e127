//! Learns the cluster's id and its leader from responses, and adds the leader's endpoint if it is new.

use std::sync::Arc;
use std::time::Instant;

use super::Endpoints;
use crate::identity::{ClusterCheckLock, SenderInfo};
use crate::route::normalize_url;

impl Endpoints {
    /// Returns the id of the client's cluster, or an empty string until a replica has responded.
    pub fn cluster_id(&self) -> String {
        self.set.lock().identity.cluster_id().to_owned()
    }

    /// Returns the lock that concurrent calls share while they verify that `url` belongs to the client's cluster, or
    /// `None` if no verification is needed. A replica that was faulty is verified again, so that it must respond before
    /// it is trusted with a call.
    pub(crate) fn pending_cluster_check(&self, url: &str) -> Option<Arc<ClusterCheckLock>> {
        let set = self.set.lock();
        let Some(member) = set.members.iter().find(|m| m.url == url) else { return Some(Arc::default()) };
        let is_verified = set.identity.is_verified(url, member.connections.closed_connection_count());
        (!is_verified || member.faulty_cooldown.is_some()).then(|| Arc::clone(&member.check))
    }

    /// Records the cluster id and the leader's address from a message that `url` has just sent. Returns `false` if the
    /// message came from another cluster.
    pub(crate) fn record_sender(&self, url: &str, sender: SenderInfo<'_>) -> bool {
        let mut set = self.set.lock();
        let Some(member) = set.members.iter().find(|m| m.url == url) else {
            return sender.cluster == set.identity.cluster_id();
        };
        let closed = member.connections.closed_connection_count();
        let current = set.identity.cluster_id();
        let is_different = !current.is_empty() && !sender.cluster.is_empty() && sender.cluster != current;
        if !set.identity.record_reported_cluster(url, closed, sender, Instant::now()) {
            return false;
        }
        if is_different {
            set.forget_discovered_endpoints(url);
        }
        drop(set);
        self.follow_leader_hint(sender);
        true
    }

    /// Records that the client's cluster has served a call whose response carries no cluster id.
    pub(crate) fn record_call_served(&self) {
        self.set.lock().identity.record_call_served(Instant::now());
    }

    /// Updates the known leader from a message, and returns `true` if the message came from the client's cluster.
    /// Unlike [`Endpoints::record_sender`], this records nothing about the endpoint that sent it, so it suits stream
    /// messages, which may have been buffered for a long time.
    pub(crate) fn follow_leader_hint(&self, sender: SenderInfo<'_>) -> bool {
        let is_ours = !sender.cluster.is_empty() && sender.cluster == self.set.lock().identity.cluster_id();
        if is_ours {
            self.hint(sender.leader, sender.leader_term);
        }
        is_ours
    }

    /// Records a replica's report that `endpoint` is the leader in the Raft term `term`. The report is ignored if a
    /// leader of a later term is already known.
    pub fn hint(&self, endpoint: &str, term: u64) {
        let mut set = self.set.lock();
        if endpoint.is_empty() || set.sticky || term < set.leader_term {
            return;
        }
        let url = normalize_url(endpoint, set.dialer.is_some());
        let index = set.find_or_add(&url, self.credentials.is_some());
        if index.is_some() {
            set.leader = index;
            set.leader_term = term;
        }
    }
}
