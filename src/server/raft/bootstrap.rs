//! Decides, when a replica starts, whether its data counts and what its role in the cluster is.
//!
//! It asks the replicas of its settings, the members that its data names, and those that they name, who they are. An empty
//! one asks again until there is a decision.
//!
//! | data folder | answers | decision |
//! |---|---|---|
//! | any | another process has the same number and store | the folder is a copy: `REPLICA_DUPLICATED` |
//! | has a log or a vote | the leader says that this replica is no member, or that it acknowledged entries which are not there | its data does not count: it starts anew, as an empty one |
//! | | anything else, silence included | it goes on |
//! | empty | a membership names its store | it joins, under the number that it has there |
//! | | the same, but the leader has heard it acknowledge entries | its store does not count: it starts anew |
//! | | others have data | it waits to be admitted |
//! | | an empty one knows a cluster: it was removed from it, or waits for it | it waits for the address of a member |
//! | | all founders answer, and are empty | the first of them initializes the cluster |
//! | | a founder is silent | it waits for that one |
//!
//! Invariants
//! * Two replicas never initialize: all founders must be empty, and only the first acts. The membership that it writes
//!   fixes each member's store.
//! * Nobody initializes a cluster with a replica that was removed from another: that one may live where the settings do not
//!   lead.
//! * Data is given up only at the word of a leader of the same cluster that a quorum has acknowledged just before. So a
//!   restored cluster takes no data from replicas of the former one.
//!
//! Never here: proposing the bootstrap command. The first leader does that.

use std::collections::{BTreeMap, BTreeSet};

use remuda_wire::raft::v1 as peer;

use super::introduction::{Answers, Introduction};
use super::types::{ASSIGNED_FROM, Member, ReplicaId};

/// What a data folder has of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Memory {
    /// The cluster's id; empty before its first command was applied.
    pub cluster: String,
    /// The highest term in which the replica has promised anything.
    pub term: u64,
    /// Index of the last entry.
    pub last_log: u64,
}

/// The replicas that form the cluster if there is none.
#[derive(Debug, Clone, Default)]
pub struct Founders {
    /// Their peer endpoints, by their numbers.
    pub endpoints: BTreeMap<ReplicaId, String>,
    /// This replica's number among them, where the settings say it.
    pub own: Option<ReplicaId>,
    /// False where an empty replica must wait for a cluster that is restored elsewhere, or that it was removed from.
    pub may_found: bool,
}

impl Founders {
    /// Whether `replica`, which is this one, would found a cluster without asking another replica if its disk were empty.
    pub fn found_alone(&self, replica: ReplicaId) -> bool {
        let is_founder = self.own.is_some() || self.endpoints.contains_key(&replica);
        self.may_found && is_founder && self.endpoints.len() == 1
    }
}

/// What a replica does at its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// It goes on as the member that it was.
    Continue,
    /// It becomes a member under this number; the others contact it.
    Join(ReplicaId),
    /// It initializes the cluster under this number, with these members.
    Initialize(ReplicaId, BTreeMap<ReplicaId, Member>),
    /// Its data does not count, for this reason.
    StartAnew(String),
    /// The process at this endpoint has the same data folder.
    Duplicated(String),
    /// It must ask again.
    Wait {
        /// What it waits for.
        reason: String,
        /// The cluster that it wants to join, if there is one.
        cluster: String,
    },
}

impl Decision {
    fn wait(reason: String) -> Decision {
        Decision::Wait { reason, cluster: String::new() }
    }
}

/// The table above. `memory` is `None` for an empty folder.
pub fn decide(me: &Introduction, memory: Option<&Memory>, founders: &Founders, answers: &Answers) -> Decision {
    let store = me.identity.store.to_string();
    let twin = others(me, answers)
        .find(|(_, answer)| answer.replica_id == me.identity.replica && answer.store_id == store)
        .map(|(endpoint, _)| endpoint.clone());
    if let Some(endpoint) = twin {
        return Decision::Duplicated(endpoint);
    }
    if let Some(memory) = memory {
        return find_objection(me, memory, answers).map_or(Decision::Continue, Decision::StartAnew);
    }
    let named = others(me, answers).find_map(|(_, answer)| {
        let member = answer.members.iter().find(|member| member.store_id == store)?;
        Some((member.id, answer.cluster_id.as_str()))
    });
    match named {
        Some((id, cluster)) if has_acknowledged(me, cluster, answers) => Decision::StartAnew(format!(
            "replica {id} has acknowledged entries of the log, and has none: its disk was put back to an earlier state"
        )),
        Some((id, _)) => Decision::Join(id),
        None => {
            let existing =
                wait_for_cluster(me, answers).or_else(|| find_cluster_elsewhere(me, answers).map(Decision::wait));
            existing.unwrap_or_else(|| found(me, founders, answers))
        }
    }
}

/// Whether the leader of this cluster has heard this replica acknowledge entries.
fn has_acknowledged(me: &Introduction, cluster: &str, answers: &Answers) -> bool {
    let mut answered = others(me, answers).filter(|(_, answer)| answer.cluster_id == cluster);
    answered.any(|(_, answer)| answer.standing.as_ref().is_some_and(|standing| standing.acknowledged > 0))
}

/// Why the data of this replica must not count, if the leader of its cluster says so.
pub fn find_objection(me: &Introduction, memory: &Memory, answers: &Answers) -> Option<String> {
    let replica = me.identity.replica;
    let of_cluster = |id: &str| memory.cluster.is_empty() || memory.cluster == id;
    let answered = others(me, answers).filter(|(_, answer)| of_cluster(&answer.cluster_id));
    answered.filter_map(|(_, answer)| answer.standing.as_ref()).find_map(|standing| {
        if !standing.is_member {
            return Some(format!("replica {replica} is not a member of the cluster any more"));
        }
        // A later leader may have replaced entries that this one has heard of.
        let forgotten = standing.term >= memory.term && standing.acknowledged > memory.last_log;
        forgotten.then(|| {
            let (acknowledged, last) = (standing.acknowledged, memory.last_log);
            format!(
                "replica {replica} has acknowledged entry {acknowledged} of the log, but its own ends at {last}: its disk \
                 was put back to an earlier state"
            )
        })
    })
}

/// What other processes have answered.
fn others<'a>(
    me: &'a Introduction,
    answers: &'a Answers,
) -> impl Iterator<Item = (&'a String, &'a peer::IdentifyResponse)> {
    let answered = answers.iter().filter_map(|(endpoint, answer)| Some((endpoint, answer.as_ref().ok()?)));
    answered.filter(|(_, answer)| answer.process != me.process)
}

/// Where others have data there is a cluster, or there was one.
fn wait_for_cluster(me: &Introduction, answers: &Answers) -> Option<Decision> {
    let with_data: Vec<_> = others(me, answers).filter(|(_, answer)| !answer.empty).collect();
    let (endpoint, _) = with_data.first()?;
    let named = with_data.iter().map(|(_, answer)| answer.cluster_id.as_str()).filter(|id| !id.is_empty());
    let clusters: Vec<&str> = named.collect::<BTreeSet<_>>().into_iter().collect();
    Some(match clusters.as_slice() {
        [] => Decision::wait(format!("{endpoint} has data and does not say yet of which cluster")),
        [cluster] => {
            let own = &me.peer;
            let reason = format!(
                "waits to join cluster {cluster}: it takes the place of a member that had the address {own} and has lost \
                 its disk; if there is none, run `remuda cluster add {own}`"
            );
            Decision::Wait { reason, cluster: (*cluster).to_owned() }
        }
        several => {
            let several = several.join(", ");
            Decision::wait(format!("the addresses in `cluster` belong to more than one cluster: {several}"))
        }
    })
}

/// What an empty replica knows of a cluster of which no member answers here.
///
/// Whoever waits because of it names no cluster itself. Otherwise two could go on telling each other of one that is gone.
fn find_cluster_elsewhere(me: &Introduction, answers: &Answers) -> Option<String> {
    let helps = "add the address of one of its members to `cluster`, and restart this replica";
    others(me, answers).find_map(|(endpoint, answer)| {
        let cluster = &answer.cluster_id;
        if answer.removed {
            return Some(format!(
                "there is a cluster that went on without {endpoint}: {helps}. If that cluster is gone for good, delete the \
                 folder `replica.removed-ID` in the `data_dir` of {endpoint}, and restart that one"
            ));
        }
        (!cluster.is_empty()).then(|| format!("{endpoint} waits to join cluster {cluster}: {helps}"))
    })
}

/// What happens where no founder has data.
fn found(me: &Introduction, founders: &Founders, answers: &Answers) -> Decision {
    let is_me = |endpoint: &String| matches!(answers.get(endpoint), Some(Ok(answer)) if answer.process == me.process);
    let own = founders.own.or_else(|| founders.endpoints.iter().find(|(_, at)| is_me(at)).map(|(id, _)| *id));
    let mut members = BTreeMap::new();
    for (id, endpoint) in founders.endpoints.iter().filter(|(id, _)| Some(**id) != own) {
        let answer = match answers.get(endpoint) {
            Some(Ok(answer)) => answer,
            Some(Err(reason)) => return Decision::wait(format!("peer {id} does not answer: {reason}")),
            None => return Decision::wait(format!("peer {id} was not asked yet")),
        };
        let number = answer.replica_id;
        if number != *id && (1..ASSIGNED_FROM).contains(&number) {
            return Decision::wait(format!("{endpoint} is replica {number}, not {id}"));
        }
        let Ok(store_id) = answer.store_id.parse() else {
            return Decision::wait(format!("peer {id} has an invalid store id, `{}`", answer.store_id));
        };
        let (peer, client) = (answer.peer_endpoint.clone(), answer.client_endpoint.clone());
        members.insert(*id, Member { peer, client, store_id });
    }
    let Some(own) = own else {
        return Decision::wait("there is no cluster yet, and `cluster` does not list this replica".to_owned());
    };
    if !founders.may_found {
        let reason = "it waits for a cluster that exists, and forms none: `bootstrap = false` is set, or a cluster went on \
                      without it and left the folder `replica.removed-ID` in its `data_dir`";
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

#[cfg(test)]
mod tests;
