//! The records of `work.jsonl`, `jobs.json` and `members.jsonl`.

use serde::{Deserialize, Serialize};

/// One request to a simulated host, as stored in `work.jsonl`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Work {
    /// The worker whose host received the request.
    pub(crate) worker: String,
    /// The fencing token of the request.
    pub(crate) token: u64,
    /// The job that made the request.
    pub(crate) job: String,
    /// Whether the host accepted the token.
    pub(crate) taken: bool,
    /// The tokens whose marker files were present at this lease's first request, or at the examination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) found: Vec<u64>,
    /// Whether this record is an operator's examination of a held worker rather than a job's request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) examined: bool,
}

/// An entry in the cluster's list of ended jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListedJob {
    pub(crate) job: String,
    pub(crate) worker: String,
    pub(crate) epoch: u64,
    /// The job's final state, such as `Succeeded`.
    pub(crate) state: String,
    pub(crate) return_id: u64,
}

/// A cluster member, as reported by the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Member {
    /// The replica id that the cluster assigned.
    pub(crate) id: u64,
    /// The member's role: LEADER, FOLLOWER, CANDIDATE, LEARNER or UNREACHABLE.
    pub(crate) role: String,
    /// The index of the last entry in the member's log, as the member reports it.
    pub(crate) last: u64,
    /// The store id in the data directory that has this replica id, if there is one.
    pub(crate) store: Option<String>,
}

impl Member {
    /// Returns `true` if the member is a reachable voter.
    pub(crate) fn votes(&self) -> bool {
        matches!(self.role.as_str(), "LEADER" | "FOLLOWER" | "CANDIDATE")
    }
}

/// A snapshot of the membership, as stored in `members.jsonl`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sample {
    /// The time of the sample, on the history's clock.
    pub(crate) time: u64,
    /// The leader's term.
    pub(crate) term: u64,
    /// All members known to the leader, including learners.
    pub(crate) members: Vec<Member>,
    /// The ids of the replicas that responded to clients, including the leader.
    pub(crate) serving: Vec<u64>,
    /// The ids of the learners that were promoted since the previous sample.
    pub(crate) promoted: Vec<u64>,
}
