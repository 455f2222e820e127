//! Decides, when a replica starts, whether its data is still valid and how it takes part in the cluster.
//!
//! The replica sends `Identify` to the peers in its settings, the members in its data, and any members that those
//! report. An empty replica repeats this until it reaches a decision. The *founders* are the replicas that the settings
//! list for creating the cluster.
//!
//! | data directory | responses | decision |
//! |---|---|---|
//! | any | another process has the same replica id and store id | the directory is a copy: `REPLICA_DUPLICATED` |
//! | has a log or a vote | a cluster names this one as replaced | stop, and keep the data: `CLUSTER_REPLACED` |
//! | | the leader objects to this replica | discard the data and start empty |
//! | | anything else, including no response | continue as before |
//! | empty | a membership includes its store id | join, with the replica id from that membership |
//! | | the same, but the leader has seen it acknowledge entries | discard the store id and start again |
//! | | other replicas have data | wait to be admitted |
//! | | an empty peer knows of a cluster | wait for the address of a member |
//! | | a founder's machine has run a cluster | wait for a restore |
//! | | all founders respond and are empty | the first founder initializes the cluster |
//! | | a founder does not respond | wait for that founder |
//!
//! The leader objects if this replica is not a member, or has acknowledged entries that it lacks. An empty peer knows
//! of a cluster if it was removed from it or is waiting to join it. `role` makes a member that lacks entries wait with
//! its data until the others can replace it.
//!
//! The bootstrap command itself is proposed later, by the first leader.
//!
//! # Invariants
//! * At most one replica initializes the cluster: all founders must be empty, and only the first one acts. The
//!   membership that it writes records each member's store id.
//! * A cluster is never initialized with a replica that was removed from another cluster, because that cluster may
//!   still be running at addresses that are not in the settings.
//! * Data is discarded only on the word of a leader of the same cluster that a quorum has just confirmed. A restored
//!   cluster therefore never makes the replicas of the original cluster discard their data.

use std::collections::{BTreeMap, BTreeSet};

use remuda_wire::raft::v1 as peer;

use super::introduction::{Answers, Introduction};
use super::types::{ASSIGNED_FROM, Member, ReplicaId};

/// A summary of the Raft state that a non-empty data directory holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Memory {
    /// The id of the cluster. Empty until the cluster's first command has been applied.
    pub cluster: String,
    /// The highest term in which the replica has voted or accepted entries.
    pub term: u64,
    /// The index of the last log entry.
    pub last_log: u64,
}

/// The replicas that create the cluster if none exists yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct Founders {
    /// The peer endpoints of the replicas that create the cluster, by replica id.
    pub endpoints: BTreeMap<ReplicaId, String>,
    /// This replica's id, if the settings specify it.
    pub own: Option<ReplicaId>,
    /// Whether this replica may create a cluster. `false` if it must wait for a cluster that is being restored
    /// elsewhere or that it was removed from.
    pub may_found: bool,
}

impl Founders {
    /// Returns `true` if the settings make this replica, whose id is `replica`, the only initial member of a cluster.
    /// With an empty disk, it would then create a new cluster without asking any peer.
    pub(crate) fn found_alone(&self, replica: ReplicaId) -> bool {
        let is_founder = self.own.is_some() || self.endpoints.contains_key(&replica);
        self.may_found && is_founder && self.endpoints.len() == 1
    }
}

/// The action that a replica takes when it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The replica resumes with its existing data, as the same member as before.
    Continue,
    /// Join the cluster with this replica id, and wait for the other members to make contact.
    Join(ReplicaId),
    /// Initialize the cluster with this replica id and these members.
    Initialize(ReplicaId, BTreeMap<ReplicaId, Member>),
    /// Set the existing data aside and start empty, for the given reason.
    StartAnew(String),
    /// Stop, because the process at this endpoint uses a copy of the same data directory.
    Duplicated(String),
    /// Stop, because the cluster has been replaced, as the text explains.
    Replaced(String),
    /// Wait, then ask the peers again.
    Wait {
        /// A description of what the replica is waiting for.
        reason: String,
        /// The id of the cluster that the replica wants to join, or empty if it knows of none.
        cluster: String,
    },
}

impl Decision {
    fn wait(reason: String) -> Decision {
        Decision::Wait { reason, cluster: String::new() }
    }
}

/// Decides whether a starting replica resumes, joins or creates a cluster, discards its data, waits or stops. `answers`
/// holds what its peers say about themselves, and `stored_state` is `None` if the data directory is empty. The module
/// documentation lists the rules.
pub(crate) fn decide(
    me: &Introduction,
    stored_state: Option<&Memory>,
    founders: &Founders,
    answers: &Answers,
) -> Decision {
    let store = me.identity.store.to_string();
    let duplicate = peer_responses(me, answers)
        .find(|(_, answer)| answer.replica_id == me.identity.replica && answer.store_id == store)
        .map(|(endpoint, _)| endpoint.clone());
    if let Some(endpoint) = duplicate {
        return Decision::Duplicated(endpoint);
    }

    if let Some(stored_state) = stored_state {
        if let Some(reason) = find_successor(&stored_state.cluster, answers) {
            return Decision::Replaced(reason);
        }
        return find_objection(me, stored_state, answers).map_or(Decision::Continue, Decision::StartAnew);
    }

    let listed_as_member = peer_responses(me, answers).find_map(|(_, answer)| {
        let member = answer.members.iter().find(|member| member.store_id == store)?;
        Some((member.id, answer.cluster_id.as_str()))
    });
    match listed_as_member {
        Some((id, cluster)) if has_acknowledged_entries(me, cluster, answers) => Decision::StartAnew(format!(
            "replica {id} has acknowledged log entries, but its log is empty: its disk was rolled back to an \
             earlier state"
        )),
        Some((id, _)) => Decision::Join(id),
        None => {
            let existing =
                wait_for_cluster(me, answers).or_else(|| find_cluster_elsewhere(me, answers).map(Decision::wait));
            existing.unwrap_or_else(|| decide_cluster_creation(me, founders, answers))
        }
    }
}

/// Looks for a replica whose cluster has replaced `cluster` through a restore or recovery, and describes it.
pub(crate) fn find_successor(cluster: &str, answers: &Answers) -> Option<String> {
    answers.iter().find_map(|(endpoint, answer)| {
        let answer =
            answer.as_ref().ok().filter(|it| it.replaced_clusters.iter().any(|replaced| replaced == cluster))?;
        Some(format!("cluster {cluster} was replaced by cluster {}, which responded at {endpoint}", answer.cluster_id))
    })
}

/// Returns `true` if the leader of `cluster` has seen this replica acknowledge log entries.
fn has_acknowledged_entries(me: &Introduction, cluster: &str, answers: &Answers) -> bool {
    let mut responses = peer_responses(me, answers).filter(|(_, answer)| answer.cluster_id == cluster);
    responses.any(|(_, answer)| answer.standing.as_ref().is_some_and(|standing| standing.acknowledged > 0))
}

/// Checks whether a leader's response in `answers` shows that this replica must discard its data, because it was
/// removed from the cluster or has lost entries that it had acknowledged. Returns a message with the reason if so.
pub(crate) fn find_objection(me: &Introduction, stored_state: &Memory, answers: &Answers) -> Option<String> {
    let replica = me.identity.replica;
    cluster_responses(me, stored_state, answers).filter_map(|(_, answer)| answer.standing.as_ref()).find_map(
        |standing| {
            if !standing.is_member {
                return Some(format!("replica {replica} is not a member of the cluster any more"));
            }
            describe_lost_entries(replica, stored_state, standing)
        },
    )
}

/// A leader's evidence that this replica has lost entries which it had acknowledged.
pub(super) struct Rollback<'a> {
    /// The leader's peer endpoint.
    pub(super) endpoint: &'a str,
    pub(super) leader: &'a peer::IdentifyResponse,
    pub(super) reason: String,
}

impl Rollback<'_> {
    /// Says which entries were lost, and which leader had them.
    pub(super) fn describe(&self) -> String {
        format!("{}. The leader at {} had the lost entries", self.reason, self.endpoint)
    }
}

/// Looks for a leader that knows this replica to have lost entries. A leader without a quorum counts only if no other
/// has one.
pub(super) fn find_rollback<'a>(
    me: &'a Introduction,
    stored_state: &'a Memory,
    answers: &'a Answers,
) -> Option<Rollback<'a>> {
    let has_leader = has_own_leader(me, stored_state, answers);
    cluster_responses(me, stored_state, answers).find_map(|(endpoint, leader)| {
        let standing = if has_leader { &leader.standing } else { &leader.unconfirmed_standing };
        let reason = describe_lost_entries(me.identity.replica, stored_state, standing.as_ref()?)?;
        Some(Rollback { endpoint, leader, reason })
    })
}

/// Returns `true` if a leader of this replica's cluster has responded and has a quorum.
pub(super) fn has_own_leader(me: &Introduction, stored_state: &Memory, answers: &Answers) -> bool {
    cluster_responses(me, stored_state, answers).any(|(_, answer)| answer.standing.is_some())
}

fn describe_lost_entries(replica: ReplicaId, stored_state: &Memory, standing: &peer::Standing) -> Option<String> {
    let acknowledged = standing.acknowledged;
    let last = stored_state.last_log;
    // Trust only a leader whose term is at least ours, because a later leader may have truncated entries that an
    // earlier one saw acknowledged.
    (standing.term >= stored_state.term && acknowledged > last).then(|| {
        format!(
            "replica {replica} has acknowledged entry {acknowledged} of the log, but its log ends at {last}: its disk \
             was rolled back to an earlier state"
        )
    })
}

/// Returns the responses from the other replicas of this replica's cluster.
fn cluster_responses<'a>(
    me: &'a Introduction,
    stored_state: &'a Memory,
    answers: &'a Answers,
) -> impl Iterator<Item = (&'a String, &'a peer::IdentifyResponse)> {
    let cluster = &stored_state.cluster;
    peer_responses(me, answers).filter(move |(_, answer)| cluster.is_empty() || *cluster == answer.cluster_id)
}

/// Returns the successful responses from processes other than this one.
fn peer_responses<'a>(
    me: &'a Introduction,
    answers: &'a Answers,
) -> impl Iterator<Item = (&'a String, &'a peer::IdentifyResponse)> {
    let responses = answers.iter().filter_map(|(endpoint, answer)| Some((endpoint, answer.as_ref().ok()?)));
    responses.filter(|(_, answer)| answer.process != me.process)
}

/// Decides that this empty replica must wait instead of creating a cluster, if any peer has data. Such data means that
/// a cluster exists or once existed. Returns `None` if no responding peer has any.
fn wait_for_cluster(me: &Introduction, answers: &Answers) -> Option<Decision> {
    let with_data: Vec<_> = peer_responses(me, answers).filter(|(_, answer)| !answer.empty).collect();
    let (endpoint, _) = with_data.first()?;
    let listed_as_member = with_data.iter().map(|(_, answer)| answer.cluster_id.as_str()).filter(|id| !id.is_empty());
    let clusters: Vec<&str> = listed_as_member.collect::<BTreeSet<_>>().into_iter().collect();
    Some(match clusters.as_slice() {
        [] => Decision::wait(format!("{endpoint} has data but has not reported its cluster id yet")),
        [cluster] => {
            let own = &me.peer;
            let reason = format!(
                "waits to join cluster {cluster}: this replica automatically replaces a member that had the address \
                 {own} and lost its disk; if there is none, run `remuda cluster add {own}`"
            );
            Decision::Wait { reason, cluster: (*cluster).to_owned() }
        }
        several => {
            let several = several.join(", ");
            Decision::wait(format!("the addresses in `cluster` belong to more than one cluster: {several}"))
        }
    })
}

/// Looks for signs that a cluster exists although none of its members has responded: an empty peer is waiting to join
/// it, or was removed from it. If there is such a sign, returns a message that explains why no new cluster is created.
///
/// A replica that waits for this reason does not advertise the cluster itself. Otherwise two replicas could keep
/// telling each other about a cluster that is gone.
fn find_cluster_elsewhere(me: &Introduction, answers: &Answers) -> Option<String> {
    let hint = "add the address of one of its members to `cluster`, and restart this replica";
    peer_responses(me, answers).find_map(|(endpoint, answer)| {
        let cluster = &answer.cluster_id;
        if answer.removed {
            return Some(format!(
                "{endpoint} was removed from a cluster that may still be running: {hint}. If that cluster is gone for \
                 good, move the directory `replica.removed-ID` out of the `data_dir` of {endpoint}, and restart \
                 that replica"
            ));
        }
        (!cluster.is_empty()).then(|| format!("{endpoint} waits to join cluster {cluster}: {hint}"))
    })
}

/// Decides whether to initialize a new cluster or keep waiting, when none of the replicas in the `cluster` setting has
/// data.
fn decide_cluster_creation(me: &Introduction, founders: &Founders, answers: &Answers) -> Decision {
    let is_me = |endpoint: &String| matches!(answers.get(endpoint), Some(Ok(answer)) if answer.process == me.process);
    let own = founders.own.or_else(|| founders.endpoints.iter().find(|(_, at)| is_me(at)).map(|(id, _)| *id));

    if own.is_some() && !me.history_files.is_empty() {
        return Decision::wait(describe_history("this replica", &me.history_files));
    }

    let mut members = BTreeMap::new();
    for (id, endpoint) in founders.endpoints.iter().filter(|(id, _)| Some(**id) != own) {
        let answer = match answers.get(endpoint) {
            Some(Ok(answer)) => answer,
            Some(Err(reason)) => return Decision::wait(format!("peer {id} does not answer: {reason}")),
            None => return Decision::wait(format!("peer {id} was not asked yet")),
        };

        if !answer.history_files.is_empty() {
            return Decision::wait(describe_history(endpoint, &answer.history_files));
        }
        let reported_id = answer.replica_id;
        if reported_id != *id && (1..ASSIGNED_FROM).contains(&reported_id) {
            return Decision::wait(format!("{endpoint} is replica {reported_id}, not {id}"));
        }
        let Ok(store_id) = answer.store_id.parse() else {
            return Decision::wait(format!("peer {id} has an invalid store id, `{}`", answer.store_id));
        };

        let peer = answer.peer_endpoint.clone();
        members.insert(*id, Member { peer, client: answer.client_endpoint.clone(), store_id });
    }

    let Some(own) = own else {
        return Decision::wait("there is no cluster yet, and `cluster` does not list this replica".to_owned());
    };
    if !founders.may_found {
        let reason = "this replica waits for an existing cluster and will not create one: `bootstrap = false` is set, \
            or it was removed from a cluster and still has the directory `replica.removed-ID` in its `data_dir`";
        return Decision::wait(reason.to_owned());
    }
    if founders.endpoints.keys().next() != Some(&own) {
        return Decision::wait("the first replica in `cluster` is about to create the cluster".to_owned());
    }

    members.insert(own, Member { peer: me.peer.clone(), client: me.client.clone(), store_id: me.identity.store });
    let stores: BTreeSet<_> = members.values().map(|member| member.store_id).collect();
    if stores.len() < members.len() {
        return Decision::wait("`cluster` lists one replica twice".to_owned());
    }
    Decision::Initialize(own, members)
}

/// Explains why no cluster is created with an empty `replica` whose machine has run one, as its `files` show.
fn describe_history(replica: &str, files: &[String]) -> String {
    format!(
        "{replica} has run a cluster before, so it does not create an empty one. Start that cluster's other replicas, \
         mount the disk with its data, or restore a backup. To begin again with an empty cluster, delete {} on its \
         machine and restart it",
        files.join(" and ")
    )
}

#[cfg(test)]
mod tests;
