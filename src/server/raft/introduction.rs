//! Peer discovery: how a replica describes itself, and how it asks other replicas to identify themselves.
//!
//! `Identify` is the only call between replicas that does not require membership. It is served before Raft starts, so
//! that a replica can find its cluster, the other founders, or another process with the same identity. `bootstrap` and
//! `net::addresses` act on the responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use remuda_wire::raft::v1 as peer;

use super::net::addresses::PeerAddresses;
use super::net::channel::{Channels, Purpose};
use super::types::{Identity, Member, ReplicaId};

/// The timeout for an `Identify` call. A replica that takes longer is considered unreachable.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(800);

/// The information that a replica gives other replicas about itself.
#[derive(Debug, Clone)]
pub(crate) struct Introduction {
    /// The replica's id and the random id of its data directory.
    pub identity: Identity,
    /// The id of the cluster that the replica belonged to at startup or is waiting to join. Empty if there is none.
    pub cluster: String,
    /// Whether the replica is known to have had no log entries and no vote at startup.
    pub empty: bool,
    /// Whether, at startup, the replica had been removed from a cluster and had not become a voter again.
    pub removed: bool,
    /// The address at which other replicas reach this replica.
    pub peer: String,
    /// The address at which clients reach this replica.
    pub client: String,
    /// A random id that identifies this process.
    pub process: u64,
    /// Whether the settings list no other replica, so that this replica would create its own cluster if its disk were
    /// empty.
    pub founds_alone: bool,
    /// Whether the settings require accounts.
    pub requires_accounts: bool,
    /// The clusters that the replica's cluster has replaced, as far as that was known at startup.
    pub replaced_clusters: Vec<String>,
    /// The files that showed at startup that this machine has run a cluster.
    pub history_files: Vec<String>,
}

impl Introduction {
    /// Builds the response to `Identify` from the currently known cluster id and members. `standing` is the caller's
    /// membership status, which only the leader provides.
    pub(crate) fn answer(
        &self,
        cluster: String,
        members: &[(ReplicaId, Member)],
        standing: Option<peer::Standing>,
    ) -> peer::IdentifyResponse {
        let member = |(id, member): &(ReplicaId, Member)| peer::PeerMember {
            id: *id,
            peer_endpoint: member.peer.clone(),
            client_endpoint: member.client.clone(),
            store_id: member.store_id.to_string(),
        };

        peer::IdentifyResponse {
            replica_id: self.identity.replica,
            store_id: self.identity.store.to_string(),
            cluster_id: if cluster.is_empty() { self.cluster.clone() } else { cluster },
            empty: self.empty && members.is_empty(),
            members: members.iter().map(member).collect(),
            peer_endpoint: self.peer.clone(),
            client_endpoint: self.client.clone(),
            standing,
            unconfirmed_standing: None,
            feature_level_max: super::upgrade::own_max_feature_level(),
            process: self.process,
            removed: self.removed && members.is_empty(),
            replaced_clusters: self.replaced_clusters.clone(),
            requires_accounts: self.requires_accounts,
            history_files: self.history_files.clone(),
        }
    }
}

/// A record of the peer calls that arrive while a replica is still starting. If its settings list no other replica,
/// these calls are its only way to learn that it belongs to an existing cluster.
#[derive(Debug)]
pub(super) struct EarlyCallers {
    endpoints: PeerAddresses,
    last_member_call: Mutex<Instant>,
}

impl Default for EarlyCallers {
    fn default() -> Self {
        Self { endpoints: PeerAddresses::default(), last_member_call: Mutex::new(Instant::now()) }
    }
}

impl EarlyCallers {
    /// Records the endpoint that a caller of `Identify` advertises.
    pub(super) fn record_endpoint(&self, endpoint: &str) {
        self.endpoints.record_stranger(endpoint);
    }

    /// Returns the endpoints of the recent callers of `Identify`.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.endpoints.strangers()
    }

    /// Records a call that only members of a cluster make to each other, such as a heartbeat.
    pub(super) fn record_member_call(&self) {
        *self.last_member_call.lock() = Instant::now();
    }

    /// Returns the time since the last call from a member, or since the peer port was opened.
    pub(super) fn quiet_for(&self) -> Duration {
        self.last_member_call.lock().elapsed()
    }
}

/// The results of `Identify` calls, keyed by the endpoint that was called.
pub(crate) type Answers = BTreeMap<String, Result<peer::IdentifyResponse, String>>;

/// Calls `Identify` on the replica at `endpoint`. The request includes this replica's identity and address.
///
/// # Errors
/// Fails if the call fails or times out.
pub(crate) async fn ask(
    me: &Introduction,
    endpoint: &str,
    channels: &Channels,
) -> Result<peer::IdentifyResponse, String> {
    let mut client = channels.client(endpoint, Purpose::Node).map_err(|error| error.to_string())?;
    let replica_id = me.identity.replica;
    let caller = peer::Caller { replica_id, store_id: me.identity.store.to_string(), ..Default::default() };
    let call = client.identify(peer::IdentifyRequest { caller: Some(caller), peer_endpoint: me.peer.clone() });
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, call).await.map_err(|_| "no answer in time".to_owned())?;
    answer.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
}

/// Calls `Identify` on `endpoints`, and on every further peer endpoint that the responses mention. All calls share one
/// [`ANSWER_TIMEOUT`].
pub(crate) async fn ask_around(
    me: &Introduction,
    endpoints: impl IntoIterator<Item = String>,
    channels: &Channels,
) -> Answers {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let identify = |endpoint: String| async move {
        let answer = tokio::time::timeout_at(deadline.into(), ask(me, &endpoint, channels)).await;
        (endpoint, answer.unwrap_or_else(|_| Err("no answer in time".to_owned())))
    };

    let mut seen: BTreeSet<String> = endpoints.into_iter().collect();
    let mut in_flight: FuturesUnordered<_> = seen.iter().cloned().map(&identify).collect();
    let mut answers = Answers::new();
    while let Some((endpoint, answer)) = in_flight.next().await {
        if let Ok(answer) = &answer {
            let members = answer.members.iter().map(|member| &member.peer_endpoint);
            for discovered in members.chain([&answer.peer_endpoint]).filter(|discovered| !discovered.is_empty()) {
                if seen.insert(discovered.clone()) {
                    in_flight.push(identify(discovered.clone()));
                }
            }
        }
        answers.insert(endpoint, answer);
    }
    answers
}
