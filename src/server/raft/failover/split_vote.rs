//! Keeps candidates from splitting the vote again and again.
//!
//! Raft separates candidates by random timeouts, but the default ones differ by at most 200 ms. If a vote request takes
//! about as long to arrive, two candidates keep starting the same term. So when two have met in one term, the one with
//! the shorter log, or else the higher id, skips its next election. It still votes meanwhile.

use std::cmp::Reverse;

use openraft::raft::{VoteRequest, VoteResponse};

use crate::raft::node::Node;
use crate::raft::types::{TypeConfig, Vote};

/// Resolves a split vote, after this replica has refused a rival's vote `request` because both are candidates in the
/// same term. This replica postpones its next election if the rival has a longer log. With equal logs, the candidate
/// with the higher id postpones.
pub(in crate::raft) fn yield_to_rival(
    node: &Node,
    request: &VoteRequest<TypeConfig>,
    response: &VoteResponse<TypeConfig>,
) {
    let me = node.replica_id().0;
    let rival = request.vote.leader_id;
    let is_split = response.vote == Vote::new(rival.term, me);
    if !is_split || (request.last_log_id, Reverse(rival.voted_for)) < (response.last_log_id, Reverse(me)) {
        return;
    }

    tracing::info!(
        rival = rival.voted_for,
        term = rival.term,
        "the vote is split: leaving the next election to the other candidate"
    );
    node.raft().runtime_config().elect(false);

    // The rival waits for one election timeout, and then needs time for its pre-vote and its request.
    let pause = node.clock().lease() * 2;
    let node = node.clone();
    tokio::spawn(async move {
        let _ = tokio::time::timeout(pause, node.stopped()).await;
        node.raft().runtime_config().elect(true);
    });
}
