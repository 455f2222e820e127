//! Tracks the current addresses of the other replicas.
//!
//! The membership records the addresses that each replica had when it was admitted, and never updates them, because
//! openraft keeps running streams at the old address and warns that changing it risks split brain. A replica may since
//! have moved to another machine or to other ports. Members are therefore identified by replica id and store id, and
//! this module discovers where they are:
//!
//! ```text
//!   settings (`cluster`) ────────┐
//!   membership ──────────────────┼─> `Identify` ──the member responds──> its address, for connections and hints
//!   what callers advertise ──────┘
//! ```
//!
//! Until a member has responded, its address from the membership is used. The settings only provide addresses to try,
//! because their ids mean nothing once the cluster exists. Each `Identify` request includes the caller's own address,
//! so a replica that has moved is found even if only its own settings were changed. The leader discovers empty replicas
//! that are waiting to join in the same way.
//!
//! These responses are also the only way for a replica to learn that it has been removed from the cluster, that
//! its cluster has been replaced, or that another member requires accounts. Calling every member also resolves its
//! name, so followers can still reach each other for an election if DNS fails.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, RwLock};
use remuda_wire::raft::v1::IdentifyResponse;
use tokio::sync::Notify;

use crate::raft::bootstrap::{Memory, find_objection, find_rollback, find_successor};
use crate::raft::introduction::{Answers, Introduction, ask_around};
use crate::raft::node::Node;
use crate::raft::types::{Member, ReplicaId};
use crate::raft::view::StopReason;
use crate::raft_runtime::run_blocking;

/// The initial delay between rounds of looking up the other replicas' addresses. It is short so that replicas that
/// start together find each other within one election.
const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest delay between discovery rounds while a member is unresponsive or no leader has responded.
const DISCOVERY_INTERVAL_DEGRADED: Duration = Duration::from_secs(1);
/// The delay between discovery rounds while all members respond.
const DISCOVERY_INTERVAL_HEALTHY: Duration = Duration::from_secs(5);
/// The number of address discovery rounds in which a member must fail to respond before a warning is logged. A member
/// that is missing for less is usually just starting late.
const MISSED_ROUNDS_BEFORE_WARNING: u32 = 12;
/// The number of rounds in a row in which a member must fail to respond before the link to it counts as broken.
const MISSED_ROUNDS_OF_BROKEN_LINK: u32 = 2;
/// The maximum length of an endpoint that a caller advertises.
const MAX_ENDPOINT_BYTES: usize = 300;
/// How long a non-member is remembered after its last call. Waiting replicas call every second.
const NON_MEMBER_TTL: Duration = Duration::from_secs(5);
/// The maximum number of non-members to remember. It is more than an operator would add at once.
const MAX_NON_MEMBERS: usize = 32;

/// The addresses of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Address {
    /// The `host:port` at which other replicas connect.
    pub peer: String,
    /// The `host:port` at which clients connect.
    pub client: String,
}

/// This replica's knowledge of the addresses of all replicas.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    /// The peer endpoints listed in the settings.
    listed: BTreeMap<ReplicaId, String>,
    /// The addresses at which members have responded, and this replica's own address.
    confirmed: RwLock<BTreeMap<ReplicaId, Address>>,
    /// The endpoints that members advertised in their calls.
    advertised: Mutex<BTreeMap<ReplicaId, String>>,
    /// The endpoints that non-members advertised, with the time of their last call.
    strangers: Mutex<BTreeMap<String, Instant>>,
    /// The addresses in the settings at which a replica of a different cluster responded.
    foreign: Mutex<Vec<String>>,
    /// The members that have not responded in the latest rounds.
    unreachable: Mutex<Vec<ReplicaId>>,
    /// The other members that required accounts when they last responded.
    requiring_accounts: RwLock<BTreeSet<ReplicaId>>,
    /// Notified when a member advertises a new address, or calls although it has not been responding.
    changed: Notify,
}

impl PeerAddresses {
    /// Creates the address table from this replica's own addresses and the peer endpoints listed in the settings.
    pub(crate) fn new(me: &Introduction, listed: BTreeMap<ReplicaId, String>) -> PeerAddresses {
        let own = Address { peer: me.peer.clone(), client: me.client.clone() };
        let confirmed = RwLock::new(BTreeMap::from([(me.identity.replica, own)]));
        PeerAddresses { listed, confirmed, ..PeerAddresses::default() }
    }

    /// Returns `member` with the addresses at which it last responded, or else with those in the membership.
    pub(crate) fn current(&self, id: ReplicaId, member: &Member) -> Member {
        match self.confirmed.read().get(&id).cloned() {
            Some(Address { peer, client }) => Member { peer, client, ..member.clone() },
            None => member.clone(),
        }
    }

    /// Records that a member advertises `endpoint`.
    pub(crate) fn record(&self, id: ReplicaId, member: &Member, endpoint: &str) {
        if self.unreachable.lock().contains(&id) {
            self.changed.notify_one();
        }

        let known = self.confirmed.read().contains_key(&id) && self.current(id, member).peer == endpoint;
        if !is_usable_endpoint(endpoint) || known {
            return;
        }
        let before = self.advertised.lock().insert(id, endpoint.to_owned());
        if before.is_none_or(|before| before != endpoint) {
            self.changed.notify_one();
        }
    }

    /// Records a call from a non-member that advertises `endpoint`.
    pub(crate) fn record_stranger(&self, endpoint: &str) {
        let mut strangers = self.strangers.lock();
        strangers.retain(|_, called| called.elapsed() < NON_MEMBER_TTL);
        if is_usable_endpoint(endpoint) && (strangers.len() < MAX_NON_MEMBERS || strangers.contains_key(endpoint)) {
            strangers.insert(endpoint.to_owned(), Instant::now());
        }
    }

    /// Returns the endpoints of the non-members that have called recently.
    pub(crate) fn strangers(&self) -> Vec<String> {
        let strangers = self.strangers.lock();
        let recent = strangers.iter().filter(|(_, called)| called.elapsed() < NON_MEMBER_TTL);
        recent.map(|(endpoint, _)| endpoint.clone()).collect()
    }

    /// Returns the addresses in the settings at which a replica of a different cluster responded.
    pub(crate) fn foreign(&self) -> Vec<String> {
        self.foreign.lock().clone()
    }

    /// Records which addresses in the settings belong to a cluster other than `cluster`.
    fn record_foreign_addresses(&self, cluster: &str, answers: &Answers) {
        let is_foreign = |endpoint: &&String| match answers.get(*endpoint) {
            Some(Ok(answer)) => !answer.empty && ![cluster, ""].contains(&answer.cluster_id.as_str()),
            Some(Err(_)) | None => false,
        };
        *self.foreign.lock() = self.listed.values().filter(is_foreign).cloned().collect();
    }

    /// Returns the endpoints to try first: the members' current addresses and those in the settings.
    fn endpoints(&self, members: &[(ReplicaId, Member)]) -> BTreeSet<String> {
        let present = members.iter().map(|(id, member)| self.current(*id, member).peer);
        present.chain(self.listed.values().cloned()).collect()
    }

    /// Returns the endpoints to try for missing members: their original addresses and those that they advertised.
    fn fallback_endpoints(&self, members: &[(ReplicaId, Member)]) -> BTreeSet<String> {
        let advertised: Vec<String> = self.advertised.lock().values().cloned().collect();
        members.iter().map(|(_, member)| member.peer.clone()).chain(advertised).collect()
    }

    /// Records that a member responded at `address`.
    fn confirm_address(&self, id: ReplicaId, member: &Member, address: Address) {
        let before = self.confirmed.write().insert(id, address.clone());
        if address.peer != member.peer && before.is_none_or(|before| before != address) {
            let Address { peer, client } = address;
            tracing::info!(replica = id, peer, client, before = member.peer, "a replica has moved");
        }
    }
}

fn is_usable_endpoint(endpoint: &str) -> bool {
    !endpoint.is_empty() && endpoint.len() <= MAX_ENDPOINT_BYTES
}

/// Returns the address at which a member responded. Its advertised address is preferred, because that may be on a
/// network reserved for replicas.
fn find_address(id: ReplicaId, member: &Member, answers: &Answers) -> Option<Address> {
    let store = member.store_id.to_string();
    let answered = answers.iter().filter_map(|(endpoint, answer)| Some((endpoint, answer.as_ref().ok()?)));
    let found = answered.filter(|(_, answer)| answer.replica_id == id && answer.store_id == store);
    let (endpoint, answer) = found.max_by_key(|(endpoint, answer)| **endpoint == answer.peer_endpoint)?;
    Some(Address { peer: endpoint.clone(), client: answer.client_endpoint.clone() })
}

/// Requires two objections to this replica in a row, because its metrics may briefly lag behind its last
/// acknowledgement.
#[derive(Default)]
struct Objections {
    is_pending: bool,
}

impl Objections {
    /// Records the result of a round. Returns its objection if the previous round had one too.
    fn confirm(&mut self, objection: Option<String>) -> Option<String> {
        let was_pending = std::mem::replace(&mut self.is_pending, objection.is_some());
        objection.filter(|_| was_pending)
    }
}

/// Keeps the addresses of the other members up to date until the node stops. Stops the node if it has been removed from
/// the cluster.
pub(in crate::raft) async fn run_discovery(node: Node) {
    let searching = async {
        let mut silent = BTreeMap::new();
        let mut pause = MIN_DISCOVERY_INTERVAL;
        let mut objections = Objections::default();
        loop {
            let answers = identify_members(&node, &mut silent).await;
            let me = &node.inner.introduction;
            let memory = current_memory(&node);
            node.record_access_settings(&answers);
            if let Some(reason) = find_successor(&memory.cluster, &answers) {
                node.stop_as_replaced(&reason);
            }
            if let Some(reason) = objections.confirm(find_objection(me, &memory, &answers)) {
                if let Some(rollback) = find_rollback(me, &memory, &answers) {
                    run_blocking(|| node.inner.folder.mark_as_reverted(&rollback.describe()));
                }
                tracing::error!(reason, "REPLICA_REMOVED: this replica stops");
                node.stop(StopReason::Removed(reason));
            }

            let has_leader = node.clock().leads_in().is_some() || has_leader(&answers);
            let is_healthy = silent.is_empty() && has_leader && !objections.is_pending;
            pause = if is_healthy { DISCOVERY_INTERVAL_HEALTHY } else { DISCOVERY_INTERVAL_DEGRADED.min(pause * 2) };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = node.parties().addresses().changed.notified() => {}
            }
        }
    };

    tokio::select! {
        () = searching => {}
        _ = node.stopped() => {}
    }
}

impl Node {
    /// Returns the members that have stopped responding to this replica, because they or the links to them have failed.
    pub(crate) fn unreachable_members(&self) -> Vec<ReplicaId> {
        self.parties().addresses().unreachable.lock().clone()
    }

    /// Returns `true` if the settings of this replica or of another member require accounts.
    pub(crate) fn requires_accounts(&self) -> bool {
        self.inner.introduction.requires_accounts || !self.parties().addresses().requiring_accounts.read().is_empty()
    }

    /// Records which members require accounts. One that has not responded is assumed to have kept its settings.
    pub(in crate::raft) fn record_access_settings(&self, answers: &Answers) {
        let mut requiring = self.parties().addresses().requiring_accounts.write();
        let members = self.parties().admitted();
        // A replica that is joining knows no members yet, and learns of them from the responses.
        let is_member = |id: ReplicaId| members.is_empty() || members.iter().any(|(member, _)| *member == id);
        requiring.retain(|id| is_member(*id));

        let cluster = self.parties().cluster();
        let is_peer = |answer: &&IdentifyResponse| {
            let is_of_cluster = !answer.empty && (cluster.is_empty() || answer.cluster_id == cluster);
            is_of_cluster && is_member(answer.replica_id) && answer.process != self.inner.introduction.process
        };
        for answer in answers.values().flatten().filter(is_peer) {
            if answer.requires_accounts {
                requiring.insert(answer.replica_id);
            } else {
                requiring.remove(&answer.replica_id);
            }
        }
    }

    /// Returns the endpoints at which the members currently serve clients.
    pub(crate) fn client_endpoints(&self) -> Vec<String> {
        let endpoints = self.parties().members().into_iter().map(|(_, member)| member.client);
        endpoints.filter(|endpoint| !endpoint.is_empty()).collect()
    }
}

/// Returns `true` if any of the responses came from a leader.
pub(in crate::raft) fn has_leader(answers: &Answers) -> bool {
    answers.values().flatten().any(|answer| answer.standing.is_some())
}

/// Returns this replica's cluster, term and last entry, for comparison with what a leader knows about it.
fn current_memory(node: &Node) -> Memory {
    let metrics = node.raft().metrics().borrow_watched().clone();
    let last_log = metrics.last_log_index.unwrap_or(0).max(node.applied().borrow().revision.0);
    let mut cluster = node.cluster_id();
    let me = &node.inner.introduction;
    if cluster.is_empty() {
        // The command that sets the cluster id has not been reapplied since the restart.
        cluster.clone_from(&me.cluster);
    }
    Memory { cluster, term: metrics.current_term, last_log }
}

/// Calls `Identify` on the other members, and tries fallback addresses for those that do not respond at their current
/// one.
async fn identify_members(node: &Node, missed_rounds: &mut BTreeMap<ReplicaId, u32>) -> Answers {
    let me = &node.inner.introduction;
    let addresses = node.parties().addresses();
    let members = node.parties().admitted();
    let others = || members.iter().filter(|(id, _)| *id != me.identity.replica);

    let mut answers = ask_around(me, addresses.endpoints(&members), node.channels()).await;
    if others().any(|(id, member)| find_address(*id, member, &answers).is_none()) {
        let endpoints = addresses.fallback_endpoints(&members).into_iter();
        let endpoints: Vec<String> = endpoints.filter(|endpoint| !answers.contains_key(endpoint)).collect();
        answers.extend(ask_around(me, endpoints, node.channels()).await);
    }
    addresses.record_foreign_addresses(&node.cluster_id(), &answers);

    missed_rounds.retain(|id, _| others().any(|(other, _)| other == id));
    for (id, member) in others() {
        if let Some(address) = find_address(*id, member, &answers) {
            addresses.confirm_address(*id, member, address);
            missed_rounds.remove(id);
            continue;
        }

        // Another replica has responded at the member's endpoint, perhaps because its name resolved to an old address.
        let endpoint = addresses.current(*id, member).peer;
        if answers.get(&endpoint).is_some_and(Result::is_ok) {
            node.channels().disconnect(&endpoint);
        }

        let rounds = missed_rounds.entry(*id).or_default();
        *rounds += 1;
        if *rounds == MISSED_ROUNDS_BEFORE_WARNING {
            let tried = answers.keys().cloned().collect::<Vec<_>>().join(", ");
            tracing::warn!(
                replica = id,
                tried,
                "a replica does not answer: start it; if it has moved, change its address in `cluster` and \
                 restart this one"
            );
        }
    }

    let unreachable = missed_rounds.iter().filter(|(_, rounds)| **rounds >= MISSED_ROUNDS_OF_BROKEN_LINK);
    *addresses.unreachable.lock() = unreachable.map(|(id, _)| *id).collect();
    answers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Identity, StoreId};

    fn member(peer: &str, client: &str) -> Member {
        Member { peer: peer.into(), client: client.into(), store_id: StoreId(22) }
    }

    #[test]
    fn only_two_objections_in_a_row_stop_a_replica() {
        let mut objections = Objections::default();
        let rounds = [Some("a"), None, Some("b"), Some("c")];
        let confirmed = rounds.map(|objection| objections.confirm(objection.map(str::to_owned)));
        assert_eq!(confirmed, [None, None, None, Some("c".to_owned())]);
    }

    fn introduction(replica: ReplicaId, peer: &str) -> Introduction {
        Introduction {
            identity: Identity { replica, store: StoreId(22) },
            cluster: "c".into(),
            empty: false,
            removed: false,
            peer: peer.into(),
            client: "client".into(),
            process: replica,
            founds_alone: false,
            requires_accounts: false,
            replaced_clusters: Vec::new(),
            history_files: Vec::new(),
        }
    }

    #[test]
    fn only_a_confirmed_address_overrides_the_membership() {
        let me = introduction(1, "new:1");
        let listed = [(1, "new:1"), (2, "b:1"), (3, "c:9")].map(|(id, peer)| (id, peer.to_owned()));
        let addresses = PeerAddresses::new(&me, listed.into());
        assert_eq!(addresses.current(1, &member("old:1", "old:2")), member("new:1", "client"), "this replica itself");
        assert_eq!(addresses.current(2, &member("b:1", "b:2")), member("b:1", "b:2"), "it has not moved");
        let moved = member("c:1", "c:2");
        assert_eq!(addresses.current(3, &moved), moved, "the settings do not say who a replica is");
        addresses.record(3, &moved, "c:8");
        addresses.record(3, &moved, "");
        let endpoints = addresses.endpoints(&[(3, moved.clone())]);
        assert_eq!(endpoints, ["b:1", "c:1", "c:9", "new:1"].map(str::to_owned).into());
        assert_eq!(addresses.fallback_endpoints(&[(3, moved.clone())]), ["c:1", "c:8"].map(str::to_owned).into());
        addresses.confirm_address(3, &moved, Address { peer: "c:8".into(), client: "c:7".into() });
        assert_eq!(addresses.current(3, &moved), member("c:8", "c:7"));
    }

    #[test]
    fn finds_member_by_replica_id_and_store_id() {
        let answer = |id, peer| Ok(introduction(id, peer).answer("c".into(), &[], None));
        let answers = Answers::from([
            ("a:1".to_owned(), Err("refused".to_owned())),
            ("b:1".to_owned(), answer(3, "inner:1")),
            ("inner:1".to_owned(), answer(3, "inner:1")),
            ("d:1".to_owned(), answer(4, "outer:1")),
        ]);
        let found = |id| find_address(id, &member("a:1", ""), &answers).map(|address| address.peer);
        assert_eq!(found(3).as_deref(), Some("inner:1"), "expected the advertised address");
        assert_eq!(found(4).as_deref(), Some("d:1"), "the advertised address is unreachable");
        assert_eq!(found(2), None);
        let other = Member { store_id: StoreId(1), ..member("b:1", "") };
        assert_eq!(find_address(3, &other, &answers), None, "a different store has this replica ID");
    }

    #[test]
    fn records_addresses_of_other_clusters() {
        let answer = |cluster: &str| Ok(introduction(2, "b:1").answer(cluster.to_owned(), &[], None));
        let listed = [(1, "a:1"), (2, "b:1"), (3, "c:1")].map(|(id, peer)| (id, peer.to_owned()));
        let addresses = PeerAddresses::new(&introduction(1, "a:1"), listed.into());
        let at = |endpoint: &str, answer| (endpoint.to_owned(), answer);
        let answers = [at("a:1", answer("c")), at("b:1", answer("d")), at("c:1", Err("refused".to_owned()))];
        addresses.record_foreign_addresses("c", &answers.into());
        assert_eq!(addresses.foreign(), ["b:1"]);
    }

    #[test]
    fn limits_the_number_of_remembered_non_members() {
        let addresses = PeerAddresses::default();
        for number in 0..2 * MAX_NON_MEMBERS {
            addresses.record_stranger(&format!("host-{number}:1"));
        }
        addresses.record_stranger("");
        assert_eq!(addresses.strangers().len(), MAX_NON_MEMBERS);
    }
}
