//! Feature levels of the members: which each of them knows, and at which one a new cluster begins.
//!
//! A build knows every level up to its own highest. Replicas of another release must apply the log in the same way, so the
//! state's level is raised only when all members know the next one: in a new cluster at once, after an upgrade by command.
//!
//! Never here: what a level changes (the registry).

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

    /// A member that has not answered by then is down: one that starts again, as in an upgrade, takes a second.
    pub(super) const SILENT: Duration = Duration::from_secs(5);
    /// Between two questions to the same member.
    pub(super) const PAUSE: Duration = Duration::from_millis(100);
    /// For the answer to one of them.
    pub(super) const ANSWER: Duration = Duration::from_secs(1);
}

impl Node {
    /// The highest feature level that each member's build knows, or why the member does not answer.
    pub async fn known_levels(&self) -> BTreeMap<ReplicaId, Result<u32, String>> {
        let until = Instant::now() + limits::SILENT;
        let members = self.parties().admitted().into_iter();
        let levels = members.map(|(id, _)| async move { (ReplicaId(id), self.known_level(id, until).await) });
        join_all(levels).await.into_iter().collect()
    }

    /// Asks a member until it answers, or until then.
    async fn known_level(&self, id: u64, until: Instant) -> Result<u32, String> {
        if id == self.replica_id().0 {
            return Ok(FEATURE_LEVEL);
        }
        loop {
            match self.ask_level(id).await {
                Err(_) if Instant::now() < until && !self.is_stopping() => tokio::time::sleep(limits::PAUSE).await,
                answer => return answer,
            }
        }
    }

    /// A replica that is still starting answers this question too.
    async fn ask_level(&self, id: u64) -> Result<u32, String> {
        let (mut client, caller) = self.peer_client(id)?;
        let store_id = caller.callee_store_id.clone();
        let call = client.identify(peer::IdentifyRequest { caller: Some(caller), ..Default::default() });
        let answer = tokio::time::timeout(limits::ANSWER, call).await.map_err(|_| "no answer in time".to_owned())?;
        let answer = answer.map_err(|status| status.message().to_owned())?.into_inner();
        if answer.store_id != store_id {
            return Err(format!("store {} answers at its address", answer.store_id));
        }
        Ok(answer.feature_level_max.max(FEATURE_LEVEL_FIRST))
    }

    /// Proposes the first commands of the cluster in one entry: its id, and the feature level that all founders know.
    pub(super) async fn bootstrap(&self, term: u64, voters: BTreeSet<ReplicaId>, patience: Duration) {
        let levels = self.known_levels().await.into_values();
        let level = levels.map(|level| level.unwrap_or(FEATURE_LEVEL_FIRST)).min().unwrap_or(FEATURE_LEVEL_FIRST);
        let cluster = ClusterId::from(uuid::Uuid::new_v4().to_string());
        let mut commands = vec![Command::Bootstrap(Bootstrap { cluster, unix_ms: wall_ms(), voters })];
        if level > FEATURE_LEVEL_FIRST {
            commands.push(Command::RaiseFeatureLevel { level });
        }
        let requests = commands.into_iter().map(Request::unmarked).collect();
        // The result does not matter: while the state lacks a cluster, the leader tries again.
        drop(self.propose_in_term(term, requests, Instant::now() + patience).await);
    }
}
