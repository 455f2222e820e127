//! Tests membership planning for every cluster of up to five members, with every combination of unresponsive members
//! and lost disks.
//!
//! Changes are applied to a model of the cluster, as openraft would apply them, until no more are planned.

use super::*;
use crate::raft::types::StoreId;

/// An upper bound on the number of changes that any of these clusters needs.
const MAX_STEPS: usize = 20;

/// The condition of a member. The first member is the leader and is always healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Healthy,
    /// The member does not respond.
    Silent,
    /// The member does not respond, and an empty replica has taken its address.
    Lost,
}

const CONDITIONS: [Condition; 3] = [Condition::Healthy, Condition::Silent, Condition::Lost];

fn member(id: ReplicaId) -> Member {
    Member { peer: format!("p{id}:1"), client: String::new(), store_id: StoreId(id.into()) }
}

/// Returns a replica with an empty disk at the address of the member `id`.
fn successor(id: ReplicaId) -> Member {
    Member { store_id: StoreId(u128::from(id) + 1_000), ..member(id) }
}

fn progress(id: ReplicaId, is_healthy: bool) -> Progress {
    let silent_for = if is_healthy { Duration::ZERO } else { limits::AUTO_REPLACE_DELAY };
    let peer = member(id).peer;
    Progress { peer, answers: is_healthy, silent_for, behind: 0, was_in_step: is_healthy, caught_up: is_healthy }
}

/// A model of a cluster to which membership changes are applied.
#[derive(Debug, Clone)]
struct Model {
    configs: Vec<BTreeSet<ReplicaId>>,
    nodes: BTreeMap<ReplicaId, Member>,
    progress: BTreeMap<ReplicaId, Progress>,
    waiting: Vec<Member>,
    next: ReplicaId,
}

impl Model {
    /// Creates a cluster in which the first `voters` members are voters and the rest are learners.
    fn new(voters: usize, conditions: &[Condition]) -> Model {
        let ids = || (1..).take(conditions.len());
        let lost = ids().zip(conditions).filter(|(_, condition)| **condition == Condition::Lost);
        Model {
            configs: vec![ids().take(voters).collect()],
            nodes: ids().map(|id| (id, member(id))).collect(),
            progress: ids().zip(conditions).map(|(id, is)| (id, progress(id, *is == Condition::Healthy))).collect(),
            waiting: lost.map(|(id, _)| successor(id)).collect(),
            next: 1_001,
        }
    }

    fn membership(&self) -> Membership {
        Membership::new(self.configs.clone(), self.nodes.clone()).unwrap()
    }

    fn voters(&self) -> &BTreeSet<ReplicaId> {
        self.configs.last().unwrap()
    }

    /// Returns `true` if the cluster can elect a leader.
    fn has_quorum(&self) -> bool {
        self.configs.iter().all(|voters| spare(voters, &self.progress).is_some())
    }

    fn plan(&self) -> Option<Change> {
        plan(&self.membership(), &self.progress, &self.waiting)
    }

    /// Applies both entries of `change`. A new learner catches up immediately.
    fn apply(&mut self, change: Change) {
        let mut voters = self.voters().clone();
        match change {
            Change::Finish => {}
            Change::Admit { newcomer, lost } => {
                if let Some(lost) = lost {
                    voters.remove(&lost);
                    self.nodes.remove(&lost);
                    self.progress.remove(&lost);
                }
                let id = self.next;
                self.next += 1;
                self.waiting.retain(|waiting| *waiting != newcomer);
                self.progress.insert(id, Progress { peer: newcomer.peer.clone(), ..progress(id, true) });
                self.nodes.insert(id, newcomer);
            }
            Change::Promote(learners) => voters.extend(learners),
            Change::Remove(id) => {
                voters.remove(&id);
                self.nodes.remove(&id);
                self.progress.remove(&id);
            }
        }

        let former: BTreeSet<ReplicaId> = self.configs.iter().flatten().copied().collect();
        for removed in &former - &voters {
            self.nodes.remove(&removed);
            self.progress.remove(&removed);
        }
        self.configs = vec![voters];
    }
}

/// Returns every cluster of up to five members that has a quorum.
fn clusters() -> Vec<Model> {
    let mut found = Vec::new();
    for size in 1..=5_u32 {
        for number in 0..3_usize.pow(size - 1) {
            let others = (0..size - 1).map(|place| CONDITIONS[number / 3_usize.pow(place) % 3]);
            let conditions: Vec<Condition> = std::iter::once(Condition::Healthy).chain(others).collect();
            found.extend((1..=conditions.len()).map(|voters| Model::new(voters, &conditions)));
        }
    }
    found.retain(Model::has_quorum);
    assert!(found.len() > 200, "only {} clusters", found.len());
    found
}

#[test]
fn every_cluster_converges_without_changing_size_or_losing_quorum() {
    for initial in clusters() {
        let mut cluster = initial.clone();
        let mut steps = 0;
        while let Some(change) = cluster.plan() {
            let before = spare(cluster.voters(), &cluster.progress);
            let promotes = matches!(change, Change::Promote(_));
            cluster.apply(change);
            let after = spare(cluster.voters(), &cluster.progress);
            assert!(after.is_some(), "a majority must be in sync: {initial:?}\n{cluster:?}");
            assert!(!promotes || after >= before, "a promotion reduced fault tolerance: {initial:?}\n{cluster:?}");
            assert_eq!(cluster.nodes.len(), initial.nodes.len(), "only a command changes the size: {initial:?}");
            steps += 1;
            assert!(steps < MAX_STEPS, "the membership does not converge: {initial:?}\n{cluster:?}");
        }
        assert_eq!(cluster.waiting, [], "each lost member is replaced: {initial:?}\n{cluster:?}");
        // One up-to-date learner may remain if another is unresponsive and promoting it would make the number of voters
        // even.
        let learners: Vec<_> = cluster.nodes.keys().copied().filter(|id| !cluster.voters().contains(id)).collect();
        let (ready, silent): (Vec<u64>, Vec<u64>) = learners.iter().partition(|id| cluster.progress[*id].is_in_step());
        let rests = ready.is_empty() || (ready.len() == 1 && !silent.is_empty() && cluster.voters().len() % 2 == 1);
        assert!(rests, "an in-sync learner was not promoted: {initial:?}\n{cluster:?}");
    }
}

#[test]
fn joint_membership_is_finished_first() {
    for initial in clusters() {
        for removed in initial.voters().clone() {
            let next = initial.voters() - &BTreeSet::from([removed]);
            let joint = Model { configs: vec![initial.voters().clone(), next.clone()], ..initial.clone() };
            if next.is_empty() || !joint.has_quorum() {
                continue;
            }
            assert_eq!(joint.plan(), Some(Change::Finish), "{joint:?}");
            let mut finished = joint.clone();
            finished.apply(Change::Finish);
            assert_eq!((finished.configs, finished.nodes.contains_key(&removed)), (vec![next], false));
        }
    }
}

#[test]
fn removal_keeps_a_majority_or_names_the_voters_to_remove_first() {
    let mut refused = 0;
    for initial in clusters() {
        for id in initial.nodes.keys().copied() {
            match removal(initial.voters(), &initial.progress, id) {
                Ok(change) => {
                    let mut left = initial.clone();
                    left.apply(change);
                    assert!(left.has_quorum() && !left.nodes.contains_key(&id), "{id}: {initial:?}");
                }
                Err(risk) => {
                    refused += 1;
                    for silent in &risk.silent {
                        let first = removal(initial.voters(), &initial.progress, *silent);
                        assert_eq!(first, Ok(Change::Remove(*silent)), "{id}: {initial:?}");
                    }
                    assert_eq!(risk.silent.is_empty(), initial.voters().len() == 1, "{id}: {initial:?}");
                }
            }
        }
    }
    assert!(refused > 0);

    let healthy = Condition::Healthy;
    let three = Model::new(3, &[healthy, healthy, Condition::Silent]);
    let risk = removal(three.voters(), &three.progress, 2).unwrap_err();
    assert!(risk.to_string().contains("remove replica 3 first"), "{risk}");
}

#[test]
fn grows_from_one_voter_to_three_in_one_change() {
    let healthy = Condition::Healthy;
    let promoted = |conditions: &[Condition]| Model::new(1, conditions).plan();
    assert_eq!(promoted(&[healthy, healthy, healthy]), Some(Change::Promote([2, 3].into())));
    assert_eq!(promoted(&[healthy, healthy, Condition::Silent]), None, "with two voters, a quorum would need both");
    assert_eq!(promoted(&[healthy, healthy]), Some(Change::Promote([2].into())), "no further replica is expected");
    let mut seen_once = Model::new(1, &[healthy, healthy]);
    seen_once.progress.get_mut(&2).unwrap().was_in_step = false;
    assert_eq!(seen_once.plan(), None);
}

#[test]
fn learner_without_entries_is_never_promoted() {
    let log = LogEnds { purged: 0, last: 900 };
    assert_eq!((behind(log, Some(890)), behind(log, Some(0)), behind(log, None)), (10, u64::MAX, u64::MAX));
    let learns = |progress: Progress| {
        let mut cluster = Model::new(1, &[Condition::Healthy, Condition::Healthy]);
        cluster.progress.insert(2, progress);
        cluster.plan()
    };
    let healthy = progress(2, true);
    assert_eq!(learns(Progress { behind: 10, ..healthy.clone() }), Some(Change::Promote([2].into())));
    assert_eq!(learns(Progress { behind: behind(log, None), ..healthy.clone() }), None);
    assert_eq!(learns(Progress { behind: 10, caught_up: false, ..healthy }), None, "entries may not reach it any more");
}

#[test]
fn member_that_needs_a_snapshot_counts_as_lagging() {
    let log = LogEnds { purged: 860, last: 900 };
    assert_eq!((behind(log, Some(860)), behind(log, Some(859))), (40, u64::MAX));
    let mut cluster = Model::new(3, &[Condition::Healthy, Condition::Healthy, Condition::Healthy]);
    assert_eq!(spare(cluster.voters(), &cluster.progress), Some(1), "any of them may be restarted");
    cluster.progress.get_mut(&3).unwrap().behind = behind(log, Some(859));
    assert_eq!(spare(cluster.voters(), &cluster.progress), Some(0), "the other two are needed");
}

#[test]
fn only_a_process_at_the_members_own_address_replaces_it() {
    let mut cluster = Model::new(3, &[Condition::Healthy, Condition::Healthy, Condition::Lost]);
    let newcomer = successor(3);
    let replaced = Some(Change::Admit { newcomer: newcomer.clone(), lost: Some(3) });
    assert_eq!(cluster.plan(), replaced);
    // The member has moved, and another machine has its old address.
    cluster.progress.get_mut(&3).unwrap().peer = "elsewhere:1".to_owned();
    assert_eq!(cluster.plan(), None);
    assert_eq!(
        admission(cluster.voters(), &cluster.progress, newcomer.clone()),
        Change::Admit { newcomer: newcomer.clone(), lost: None }
    );
    // A member that has been silent only briefly may come back, so only an operator can replace it.
    *cluster.progress.get_mut(&3).unwrap() = Progress { silent_for: Duration::from_secs(3), ..progress(3, false) };
    assert_eq!(cluster.plan(), None);
    assert_eq!(Some(admission(cluster.voters(), &cluster.progress, newcomer)), replaced);
}

#[test]
fn member_is_not_replaced_unless_the_others_are_a_majority() {
    let member = |id: ReplicaId, answers| {
        let silent_for = Duration::from_secs(60);
        (
            id,
            Progress { peer: id.to_string(), answers, silent_for, behind: 0, was_in_step: answers, caught_up: answers },
        )
    };
    let newcomer = Member { peer: "3".to_owned(), ..Member::default() };

    for (second_responds, lost) in [(true, Some(3)), (false, None)] {
        let progress = BTreeMap::from([member(1, true), member(2, second_responds), member(3, false)]);
        let change = admission(&[1, 2, 3].into(), &progress, newcomer.clone());
        assert_eq!(change, Change::Admit { newcomer: newcomer.clone(), lost });
    }
}
