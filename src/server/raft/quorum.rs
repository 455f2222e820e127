//! Tracks the latest time at which a quorum is known to have followed this leader. Linearizable reads, the cluster's
//! logical clock and the leader's membership reports all depend on it.
//!
//! openraft tracks this too, but less precisely. It lets a response cover every request that ends at the same entry or
//! earlier. A request that carries only a commit index ends at the same entry as the request before it, so the response
//! to the older request also counts for the newer one. A leader that was paused could then find old responses when it
//! resumes, although another leader has been elected meanwhile, and would serve stale reads.
//!
//! Here, each response counts only for its own request, as of the time just before that request was sent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use openraft::raft::{StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::types::{ReplicaId, StoredMembership, TypeConfig};

/// The term and send time of an append request or heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    /// The leader's term.
    pub term: u64,
    /// The time just before the request was sent.
    pub at: Instant,
}

/// Records the most recent request that each follower has acknowledged.
#[derive(Debug, Default)]
pub struct Answers {
    newest: Mutex<BTreeMap<ReplicaId, Sent>>,
    changed: Notify,
}

impl Answers {
    /// Records a follower's response to the request `sent`. A response with a higher vote is ignored, because that
    /// follower has moved on to a later leader.
    pub fn record(&self, follower: ReplicaId, sent: Sent, answer: &StreamAppendResult<TypeConfig>) {
        if matches!(answer, Err(StreamAppendError::HigherVote(_))) {
            return;
        }
        let mut newest = self.newest.lock();
        let known = newest.entry(follower).or_insert(sent);
        if (known.term, known.at) < (sent.term, sent.at) {
            *known = sent;
        }
        drop(newest);
        self.changed.notify_one();
    }

    /// Returns the age of the last request that `follower` acknowledged in `term`, or `None` if it has acknowledged
    /// none.
    pub fn age(&self, follower: ReplicaId, term: u64) -> Option<Duration> {
        let newest = self.newest.lock();
        newest.get(&follower).filter(|sent| sent.term == term).map(|sent| sent.at.elapsed())
    }

    /// Returns the latest time at which a quorum is known to have followed `leader` in `term`, or `None` if no quorum
    /// has yet.
    pub fn followed_at(&self, leader: ReplicaId, term: u64, membership: &StoredMembership) -> Option<Instant> {
        let newest = self.newest.lock();
        let now = Instant::now();
        let answered = |id: &ReplicaId| match newest.get(id) {
            _ if *id == leader => Some(now),
            known => known.filter(|sent| sent.term == term).map(|sent| sent.at),
        };
        let by_majority = |voters: &BTreeSet<ReplicaId>| {
            let mut times: Vec<Option<Instant>> = voters.iter().map(&answered).collect();
            times.sort_unstable();
            let others = times.len().checked_sub(times.len() / 2 + 1)?;
            times[others]
        };
        // A joint membership needs a majority of both voter sets.
        membership.get_joint_config().iter().map(by_majority).min().flatten()
    }

    /// Waits until the next response is recorded. Only one task may wait at a time.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Member, Membership, Vote};

    fn members(configs: &[&[ReplicaId]]) -> StoredMembership {
        let configs: Vec<BTreeSet<_>> = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        let nodes: BTreeMap<_, _> = configs.iter().flatten().map(|id| (*id, Member::default())).collect();
        StoredMembership::new(None, Membership::new(configs, nodes).unwrap())
    }

    #[test]
    fn quorum_time_is_the_oldest_acknowledgement_in_the_majority() {
        // Use times in the past, because the leader's own time is always the present.
        let answers = Answers::default();
        let start = Instant::now() - Duration::from_secs(1_000);
        let at = |seconds| start + Duration::from_secs(seconds);
        let answer = |follower, term, seconds| answers.record(follower, Sent { term, at: at(seconds) }, &Ok(None));
        let followed = |term, configs: &[&[ReplicaId]]| answers.followed_at(1, term, &members(configs));
        assert!(followed(3, &[&[1]]) >= Some(start), "it is a quorum by itself");
        assert_eq!(followed(3, &[&[1, 2, 3]]), None);
        answer(2, 3, 100);
        assert_eq!(followed(3, &[&[1, 2, 3]]), Some(at(100)));
        assert_eq!(followed(3, &[&[1, 2, 3, 4]]), None, "three of four are needed");
        answer(3, 3, 90);
        assert_eq!(followed(3, &[&[1, 2, 3]]), Some(at(100)), "the newest that a majority has");
        assert_eq!(followed(3, &[&[1, 2, 3, 4]]), Some(at(90)));
        assert_eq!(followed(3, &[&[2, 3, 4]]), Some(at(90)), "a leader without a vote does not count");
        assert_eq!(followed(3, &[&[1, 2], &[3]]), Some(at(90)), "both majorities of a joint membership");
        assert_eq!(followed(4, &[&[1, 2, 3]]), None, "another term");
        assert!(answers.age(2, 3).is_some_and(|age| age >= Duration::from_secs(900)) && answers.age(2, 4).is_none());
        answer(2, 3, 80);
        assert_eq!(followed(3, &[&[1, 2, 3]]), Some(at(100)), "answers over two connections may cross");
    }

    #[test]
    fn ignores_responses_with_a_higher_vote() {
        let answers = Answers::default();
        let refusal = Err(StreamAppendError::HigherVote(Vote::new(9, 2)));
        answers.record(2, Sent { term: 3, at: Instant::now() }, &refusal);
        assert_eq!(answers.followed_at(1, 3, &members(&[&[1, 2, 3]])), None);
    }
}
