//! Finds out which feature levels (versions of the replicated command set) the members support, and chooses the level
//! of a new cluster.
//!
//! A build supports every level up to its highest. Replicas of different releases must apply the log identically, so
//! the state's level is raised only when all members support the new one. That happens immediately in a new cluster,
//! and by an operator's command after an upgrade.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use remuda_registry::command::Bootstrap;
use remuda_registry::limits::{FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use remuda_registry::{ClusterId, Command, ReplicaId, Request};
use remuda_wire::raft::v1 as peer;

use super::batch::wall_ms;
use super::node::Node;

mod limits {
    use std::time::Duration;

    /// How long to keep asking a member before it is considered down. A member that is restarting for an upgrade needs
    /// about a second.
    pub(super) const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
    /// The delay between two requests to the same member.
    pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
    /// The timeout for a single request for a member's highest supported feature level.
    pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
}

impl Node {
    /// Returns the highest feature level (version of the replicated command set) that each member supports, or the
    /// reason why the member could not be asked.
    pub async fn known_levels(&self) -> BTreeMap<ReplicaId, Result<u32, String>> {
        let until = Instant::now() + limits::MEMBER_RESPONSE_TIMEOUT;
        let members = self.parties().admitted().into_iter();
        let levels =
            members.map(|(id, _)| async move { (ReplicaId(id), self.poll_max_feature_level(id, until).await) });
        join_all(levels).await.into_iter().collect()
    }

    /// Asks the member `id` for the highest feature level (version of the replicated command set) that it supports,
    /// retrying until the time `until`.
    async fn poll_max_feature_level(&self, id: u64, until: Instant) -> Result<u32, String> {
        if id == self.replica_id().0 {
            return Ok(FEATURE_LEVEL);
        }
        loop {
            match self.request_max_feature_level(id).await {
                Err(_) if Instant::now() < until && !self.is_stopping() => {
                    tokio::time::sleep(limits::RETRY_DELAY).await
                }
                response => return response,
            }
        }
    }

    /// Asks the member `id` once for the highest feature level (version of the replicated command set) that it
    /// supports. This uses the `Identify` call, which a replica serves even while it is starting.
    async fn request_max_feature_level(&self, id: u64) -> Result<u32, String> {
        let (mut client, caller) = self.peer_client(id)?;
        let store_id = caller.callee_store_id.clone();
        let call = client.identify(peer::IdentifyRequest { caller: Some(caller), ..Default::default() });
        let response =
            tokio::time::timeout(limits::REQUEST_TIMEOUT, call).await.map_err(|_| "no answer in time".to_owned())?;
        let response = response.map_err(|status| status.message().to_owned())?.into_inner();
        if response.store_id != store_id {
            return Err(format!("a different replica (store {}) answers at its address", response.store_id));
        }
        Ok(response.feature_level_max.max(FEATURE_LEVEL_FIRST))
    }

    /// Proposes a new cluster's first commands in one log entry. They set the cluster's id, and its feature level to
    /// the highest that all initial replicas support.
    pub(super) async fn bootstrap(&self, term: u64, voters: BTreeSet<ReplicaId>, timeout: Duration) {
        let levels = self.known_levels().await.into_values();
        let level = levels.map(|level| level.unwrap_or(FEATURE_LEVEL_FIRST)).min().unwrap_or(FEATURE_LEVEL_FIRST);
        let cluster = ClusterId::from(uuid::Uuid::new_v4().to_string());
        let mut commands = vec![Command::Bootstrap(Bootstrap { cluster, unix_ms: wall_ms(), voters })];
        if level > FEATURE_LEVEL_FIRST {
            commands.push(Command::RaiseFeatureLevel { level });
        }
        let requests = commands.into_iter().map(Request::unmarked).collect();
        // The result can be ignored, because the leader retries until the state has a cluster id.
        drop(self.propose_in_term(term, requests, Instant::now() + timeout).await);
    }
}
