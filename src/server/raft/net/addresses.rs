//! The addresses of the other replicas.
//!
//! The membership has the addresses that each replica was admitted with, and they do not change there. A replica may have
//! moved since then, to another machine with its disk or to other ports. So the membership identifies a member by number
//! and store, and this file has its present address:
//!
//! ```text
//!   settings (`cluster`) ────────┐
//!   membership ──────────────────┼─> asked who is there ──the member itself──> its address, for connections and hints
//!   what callers advertise ──────┘
//! ```
//! Until a member has answered, the address of the settings is used. A replica that asks others who they are sends its own
//! address, so one that has moved is found though only its own settings were changed. The leader finds the empty replicas
//! that wait for this cluster in the same way.
//!
//! Only these answers tell a replica that the cluster went on without it.
//!
//! Never here: changing the membership; openraft keeps running streams at the old address and warns of split brain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::raft::bootstrap::{Memory, find_objection};
use crate::raft::introduction::{Answers, Introduction, ask_around};
use crate::raft::node::Node;
use crate::raft::types::{Member, ReplicaId};
use crate::raft::view::StopReason;

/// Between two rounds at first: replicas that start together find each other within an election.
const ROUND_MIN: Duration = Duration::from_millis(100);
/// While a member does not answer, or no leader has.
const ROUND_MISSING: Duration = Duration::from_secs(1);
/// While all members answer.
const ROUND_CALM: Duration = Duration::from_secs(5);
/// Rounds without an answer before the log warns: most members only start later.
const SILENT_ROUNDS: u32 = 12;
/// Longest endpoint that is taken from a caller.
const ENDPOINT_BYTES_MAX: usize = 300;
/// Replicas call each second while they wait. One that has not called for so long has gone.
const STRANGER_AGE_MAX: Duration = Duration::from_secs(5);
/// Callers that are remembered though they are no members: more than an operator adds at once.
const STRANGERS_MAX: usize = 32;

/// The addresses of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Address {
    /// `host:port` for replicas.
    pub peer: String,
    /// `host:port` for clients.
    pub client: String,
}

/// The addresses of all replicas, as far as this one knows them.
#[derive(Debug, Default)]
pub struct PeerAddresses {
    /// Peer endpoints as the settings have them.
    listed: BTreeMap<ReplicaId, String>,
    /// Where members have answered, and this replica's own.
    confirmed: RwLock<BTreeMap<ReplicaId, Address>>,
    /// What members advertise when they call.
    advertised: Mutex<BTreeMap<ReplicaId, String>>,
    /// What others advertise, and when they called last.
    strangers: Mutex<BTreeMap<String, Instant>>,
    /// Addresses of the settings at which a replica of another cluster has answered.
    foreign: Mutex<Vec<String>>,
    /// Notified when a caller advertises another address.
    changed: Notify,
}

impl PeerAddresses {
    /// The addresses of the settings: this replica's own, and the peer endpoints of all.
    pub fn new(me: &Introduction, listed: BTreeMap<ReplicaId, String>) -> PeerAddresses {
        let own = Address { peer: me.peer.clone(), client: me.client.clone() };
        let confirmed = RwLock::new(BTreeMap::from([(me.identity.replica, own)]));
        PeerAddresses { listed, confirmed, ..PeerAddresses::default() }
    }

    /// The member with its present addresses. The clients' endpoint is empty while it is not known.
    pub fn current(&self, id: ReplicaId, member: &Member) -> Member {
        if let Some(Address { peer, client }) = self.confirmed.read().get(&id).cloned() {
            return Member { peer, client, ..member.clone() };
        }
        match self.listed.get(&id) {
            Some(peer) if *peer != member.peer => {
                Member { peer: peer.clone(), client: String::new(), ..member.clone() }
            }
            Some(_) | None => member.clone(),
        }
    }

    /// Whether the settings have a replica with this number.
    pub fn lists(&self, id: ReplicaId) -> bool {
        self.listed.contains_key(&id)
    }

    /// Records that a member advertises `endpoint`.
    pub fn record(&self, id: ReplicaId, member: &Member, endpoint: &str) {
        let known = self.confirmed.read().contains_key(&id) && self.current(id, member).peer == endpoint;
        if !is_usable(endpoint) || known {
            return;
        }
        let before = self.advertised.lock().insert(id, endpoint.to_owned());
        if before.is_none_or(|before| before != endpoint) {
            self.changed.notify_one();
        }
    }

    /// Records that a replica which is no member has called, and advertises `endpoint`.
    pub fn record_stranger(&self, endpoint: &str) {
        let mut strangers = self.strangers.lock();
        strangers.retain(|_, called| called.elapsed() < STRANGER_AGE_MAX);
        if is_usable(endpoint) && (strangers.len() < STRANGERS_MAX || strangers.contains_key(endpoint)) {
            strangers.insert(endpoint.to_owned(), Instant::now());
        }
    }

    /// Where replicas are that are no members and have called lately.
    pub fn strangers(&self) -> Vec<String> {
        let strangers = self.strangers.lock();
        let lately = strangers.iter().filter(|(_, called)| called.elapsed() < STRANGER_AGE_MAX);
        lately.map(|(endpoint, _)| endpoint.clone()).collect()
    }

    /// Addresses of the settings at which a replica of another cluster has answered.
    pub fn foreign(&self) -> Vec<String> {
        self.foreign.lock().clone()
    }

    /// Notes which addresses of the settings are of another cluster than `cluster`.
    fn record_foreign_addresses(&self, cluster: &str, answers: &Answers) {
        let is_foreign = |endpoint: &&String| match answers.get(*endpoint) {
            Some(Ok(answer)) => !answer.empty && ![cluster, ""].contains(&answer.cluster_id.as_str()),
            Some(Err(_)) | None => false,
        };
        *self.foreign.lock() = self.listed.values().filter(is_foreign).cloned().collect();
    }

    /// Where the members should be, and the addresses of the settings.
    fn places(&self, members: &[(ReplicaId, Member)]) -> BTreeSet<String> {
        let present = members.iter().map(|(id, member)| self.current(*id, member).peer);
        present.chain(self.listed.values().cloned()).collect()
    }

    /// Where members may be as well.
    fn other_places(&self, members: &[(ReplicaId, Member)]) -> BTreeSet<String> {
        let advertised: Vec<String> = self.advertised.lock().values().cloned().collect();
        members.iter().map(|(_, member)| member.peer.clone()).chain(advertised).collect()
    }

    /// Records that a member has answered at `address`.
    fn confirm(&self, id: ReplicaId, member: &Member, address: Address) {
        let before = self.confirmed.write().insert(id, address.clone());
        if address.peer != member.peer && before.is_none_or(|before| before != address) {
            let Address { peer, client } = address;
            tracing::info!(replica = id, peer, client, before = member.peer, "a replica has moved");
        }
    }
}

fn is_usable(endpoint: &str) -> bool {
    !endpoint.is_empty() && endpoint.len() <= ENDPOINT_BYTES_MAX
}

/// Where a member has answered: where it says that it is, if it can be reached there. That may be in a network which only
/// replicas reach.
fn find_address(id: ReplicaId, member: &Member, answers: &Answers) -> Option<Address> {
    let store = member.store_id.to_string();
    let answered = answers.iter().filter_map(|(endpoint, answer)| Some((endpoint, answer.as_ref().ok()?)));
    let found = answered.filter(|(_, answer)| answer.replica_id == id && answer.store_id == store);
    let (endpoint, answer) = found.max_by_key(|(endpoint, answer)| **endpoint == answer.peer_endpoint)?;
    Some(Address { peer: endpoint.clone(), client: answer.client_endpoint.clone() })
}

/// Keeps the addresses of the other members up to date until the node stops. Ends the node if the cluster went on without
/// it.
pub(in crate::raft) async fn search(node: Node) {
    let searching = async {
        let (mut silent, mut pause, mut objected) = (BTreeMap::new(), ROUND_MIN, false);
        loop {
            let answers = ask_members(&node, &mut silent).await;
            let objection = object(&node, &answers);
            // What this replica knows of itself may be a moment older than its last acknowledgement.
            if let Some(reason) = objection.clone().filter(|_| objected) {
                tracing::error!(reason, "REPLICA_REMOVED: this replica stops");
                node.stop(StopReason::Removed(reason));
            }
            objected = objection.is_some();
            let has_leader = node.clock().leads_in().is_some() || has_leader(&answers);
            let is_calm = silent.is_empty() && has_leader && !objected;
            pause = if is_calm { ROUND_CALM } else { ROUND_MISSING.min(pause * 2) };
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

/// Whether a leader is among those who answered.
pub(in crate::raft) fn has_leader(answers: &Answers) -> bool {
    answers.values().flatten().any(|answer| answer.standing.is_some())
}

/// Why this replica must not go on, if the leader says so.
fn object(node: &Node, answers: &Answers) -> Option<String> {
    let metrics = node.raft().metrics().borrow_watched().clone();
    let last_log = metrics.last_log_index.unwrap_or(0).max(node.applied().borrow().revision.0);
    let (mut cluster, me) = (node.cluster_id(), &node.inner.introduction);
    if cluster.is_empty() {
        // The command that sets it is not applied again yet.
        cluster.clone_from(&me.cluster);
    }
    let memory = Memory { cluster, term: metrics.current_term, last_log };
    find_objection(me, &memory, answers)
}

/// Asks the other members who they are, and looks for those elsewhere that are not at their present addresses.
async fn ask_members(node: &Node, silent: &mut BTreeMap<ReplicaId, u32>) -> Answers {
    let (me, addresses) = (&node.inner.introduction, node.parties().addresses());
    let members = node.parties().admitted();
    let others = || members.iter().filter(|(id, _)| *id != me.identity.replica);
    let mut answers = ask_around(me, addresses.places(&members), node.channels()).await;
    if others().any(|(id, member)| find_address(*id, member, &answers).is_none()) {
        let places = addresses.other_places(&members).into_iter();
        let places: Vec<String> = places.filter(|place| !answers.contains_key(place)).collect();
        answers.extend(ask_around(me, places, node.channels()).await);
    }
    addresses.record_foreign_addresses(&node.cluster_id(), &answers);
    silent.retain(|id, _| others().any(|(other, _)| other == id));
    for (id, member) in others() {
        if let Some(address) = find_address(*id, member, &answers) {
            addresses.confirm(*id, member, address);
            silent.remove(id);
            continue;
        }
        let rounds = silent.entry(*id).or_default();
        *rounds += 1;
        if *rounds == SILENT_ROUNDS {
            let tried = answers.keys().cloned().collect::<Vec<_>>().join(", ");
            tracing::warn!(
                replica = id,
                tried,
                "a replica does not answer: start it; if it has moved, change its address in `cluster` and restart this one"
            );
        }
    }
    answers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Identity, StoreId};

    fn member(peer: &str, client: &str) -> Member {
        Member { peer: peer.into(), client: client.into(), store_id: StoreId(22) }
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
        }
    }

    #[test]
    fn the_settings_win_over_the_membership_and_an_answer_over_both() {
        let me = introduction(1, "new:1");
        let listed = [(1, "new:1"), (2, "b:1"), (3, "c:9")].map(|(id, peer)| (id, peer.to_owned()));
        let addresses = PeerAddresses::new(&me, listed.into());
        assert_eq!(addresses.current(1, &member("old:1", "old:2")), member("new:1", "client"), "this replica itself");
        assert_eq!(addresses.current(2, &member("b:1", "b:2")), member("b:1", "b:2"), "it has not moved");
        let moved = member("c:1", "c:2");
        assert_eq!(addresses.current(3, &moved), member("c:9", ""), "its clients' endpoint may have changed as well");
        addresses.record(3, &moved, "c:8");
        addresses.record(3, &moved, "");
        assert_eq!(addresses.places(&[(3, moved.clone())]), ["b:1", "c:9", "new:1"].map(str::to_owned).into());
        assert_eq!(addresses.other_places(&[(3, moved.clone())]), ["c:1", "c:8"].map(str::to_owned).into());
        addresses.confirm(3, &moved, Address { peer: "c:8".into(), client: "c:7".into() });
        assert_eq!(addresses.current(3, &moved), member("c:8", "c:7"));
    }

    #[test]
    fn a_member_is_where_its_number_and_store_answer() {
        let answer = |id, peer| Ok(introduction(id, peer).answer("c".into(), &[], None));
        let answers = Answers::from([
            ("a:1".to_owned(), Err("refused".to_owned())),
            ("b:1".to_owned(), answer(3, "inner:1")),
            ("inner:1".to_owned(), answer(3, "inner:1")),
            ("d:1".to_owned(), answer(4, "outer:1")),
        ]);
        let found = |id| find_address(id, &member("a:1", ""), &answers).map(|address| address.peer);
        assert_eq!(found(3).as_deref(), Some("inner:1"), "where it says that it is");
        assert_eq!(found(4).as_deref(), Some("d:1"), "it is not reached where it says");
        assert_eq!(found(2), None);
        let other = Member { store_id: StoreId(1), ..member("b:1", "") };
        assert_eq!(find_address(3, &other, &answers), None, "another store has the number");
    }

    #[test]
    fn addresses_of_another_cluster_are_noted() {
        let answer = |cluster: &str| Ok(introduction(2, "b:1").answer(cluster.to_owned(), &[], None));
        let listed = [(1, "a:1"), (2, "b:1"), (3, "c:1")].map(|(id, peer)| (id, peer.to_owned()));
        let addresses = PeerAddresses::new(&introduction(1, "a:1"), listed.into());
        let at = |endpoint: &str, answer| (endpoint.to_owned(), answer);
        let answers = [at("a:1", answer("c")), at("b:1", answer("d")), at("c:1", Err("refused".to_owned()))];
        addresses.record_foreign_addresses("c", &answers.into());
        assert_eq!(addresses.foreign(), ["b:1"]);
    }

    #[test]
    fn strangers_are_remembered_up_to_a_bound() {
        let addresses = PeerAddresses::default();
        for number in 0..2 * STRANGERS_MAX {
            addresses.record_stranger(&format!("host-{number}:1"));
        }
        addresses.record_stranger("");
        assert_eq!(addresses.strangers().len(), STRANGERS_MAX);
    }
}
