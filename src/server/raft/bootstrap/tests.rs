//! Tests of each row in the decision table of `decide`.

use super::*;
use crate::raft::introduction::Introduction;
use crate::raft::types::{Identity, StoreId};

const CLUSTER: &str = "build-farm";

/// Returns the introduction of the empty replica `number`. Its store id is `number * 11` and its process id is `number
/// + 100`.
fn introduction(number: ReplicaId) -> Introduction {
    let identity = Identity { replica: number, store: StoreId(u128::from(number) * 11) };
    let peer = format!("p{number}:1");
    let client = format!("c{number}:1");
    let cluster = String::new();
    let process = number + 100;
    Introduction {
        identity,
        cluster,
        empty: true,
        removed: false,
        peer,
        client,
        process,
        founds_alone: false,
        requires_accounts: false,
        replaced_clusters: Vec::new(),
        history_files: Vec::new(),
    }
}

/// Builds a member list from pairs of replica id and store id.
fn members(stores: &[(ReplicaId, u128)]) -> Vec<(ReplicaId, Member)> {
    stores.iter().map(|(id, store)| (*id, Member { store_id: StoreId(*store), ..Default::default() })).collect()
}

fn empty(number: ReplicaId) -> peer::IdentifyResponse {
    introduction(number).answer(String::new(), &[], None)
}

/// Returns the `Identify` response of the cluster member `number`, which knows the given members.
fn member(number: ReplicaId, stores: &[(ReplicaId, u128)]) -> peer::IdentifyResponse {
    let me = Introduction { empty: false, ..introduction(number) };
    me.answer(CLUSTER.to_owned(), &members(stores), None)
}

/// Returns the `Identify` response of replica 2 as the leader of `cluster`, with the given status for the caller.
fn leader(cluster: &str, term: u64, is_member: bool, acknowledged: u64) -> peer::IdentifyResponse {
    let standing = peer::Standing { term, is_member, acknowledged };
    peer::IdentifyResponse { cluster_id: cluster.to_owned(), standing: Some(standing), ..member(2, &[(2, 22)]) }
}

fn founders(own: Option<ReplicaId>, may_found: bool) -> Founders {
    Founders { endpoints: (1..=3).map(|id| (id, format!("p{id}:1"))).collect(), own, may_found }
}

/// Builds the responses for endpoints 1 to 3. An endpoint without a given response is unreachable.
fn answers(given: impl IntoIterator<Item = (ReplicaId, peer::IdentifyResponse)>) -> Answers {
    let mut answers: Answers = (1..=3).map(|id| (format!("p{id}:1"), Err("refused".to_owned()))).collect();
    answers.extend(given.into_iter().map(|(at, answer)| (format!("p{at}:1"), Ok(answer))));
    answers
}

fn wait_reason(decision: &Decision) -> (&str, &str) {
    match decision {
        Decision::Wait { reason, cluster } => (reason, cluster),
        other => panic!("expected a decision to wait, got {other:?}"),
    }
}

#[test]
fn replica_with_data_continues_unless_its_leader_objects() {
    let memory = Memory { cluster: CLUSTER.to_owned(), term: 5, last_log: 900 };
    let of_none = Memory { cluster: String::new(), ..memory.clone() };
    let rows = [
        ("no replica answers", &memory, None, ""),
        ("a follower does not know it", &memory, Some(member(2, &[(2, 22)])), ""),
        ("it is a member with all its entries", &memory, Some(leader(CLUSTER, 5, true, 900)), ""),
        ("it was removed", &memory, Some(leader(CLUSTER, 5, false, 0)), "not a member"),
        ("another cluster does not know it", &memory, Some(leader("restored", 9, false, 0)), ""),
        (
            "removed before it had learned the cluster's id",
            &of_none,
            Some(leader(CLUSTER, 5, false, 0)),
            "not a member",
        ),
        ("its disk is older than its word", &memory, Some(leader(CLUSTER, 5, true, 901)), "entry 901"),
        ("the leader is older than its vote", &memory, Some(leader(CLUSTER, 4, true, 901)), ""),
    ];

    for (name, memory, answer, objection) in rows {
        let answers = answers(answer.map(|answer| (2, answer)));
        match decide(&introduction(1), Some(memory), &founders(Some(1), true), &answers) {
            Decision::Continue => assert_eq!(objection, "", "{name}"),
            Decision::StartAnew(reason) => {
                assert!(!objection.is_empty() && reason.contains(objection), "{name}: {reason}")
            }
            other => panic!("{name}: {other:?}"),
        }
    }
}

#[test]
fn detects_another_process_with_a_copy_of_the_data() {
    let memory = Memory { cluster: CLUSTER.to_owned(), term: 5, last_log: 900 };
    let original = peer::IdentifyResponse { process: 7, ..member(1, &[(1, 11), (2, 22)]) };
    let itself = peer::IdentifyResponse { process: 101, ..original.clone() };
    for memory in [Some(&memory), None] {
        let decided = |answer| decide(&introduction(1), memory, &founders(Some(1), true), &answers([(3, answer)]));
        assert_eq!(decided(original.clone()), Decision::Duplicated("p3:1".to_owned()));
        assert!(
            !matches!(decided(itself.clone()), Decision::Duplicated(_)),
            "a replica's own response under another name is not a duplicate"
        );
    }
}

#[test]
fn an_empty_replica_joins_the_cluster_that_has_its_store() {
    let decided = |answers| decide(&introduction(1), None, &founders(Some(1), true), &answers);
    // The replica joins even while other peers are unreachable.
    assert_eq!(decided(answers([(2, member(2, &[(1, 11), (2, 22)]))])), Decision::Join(1));
    assert_eq!(decided(answers([(2, member(2, &[(1_342, 11), (2, 22)]))])), Decision::Join(1_342));

    // The disk may come from a machine image on which the replica had been started once.
    let admitted = member(2, &[(1, 11), (2, 22)]).members;
    let leads = |acknowledged| {
        let leader = leader(CLUSTER, 5, true, acknowledged);
        answers([(2, peer::IdentifyResponse { members: admitted.clone(), ..leader })])
    };
    assert_eq!(decided(leads(0)), Decision::Join(1));
    assert!(
        matches!(decided(leads(7)), Decision::StartAnew(_)),
        "the replica would vote without the entries that it acknowledged"
    );

    // The membership has a different store id for this replica, so it has lost its disk.
    let lost = decided(answers([(2, member(2, &[(1, 99), (2, 22)])), (3, empty(3))]));
    let (reason, cluster) = wait_reason(&lost);
    assert!(reason.contains("cluster add p1:1") && cluster == CLUSTER, "{reason}");

    let starting = peer::IdentifyResponse { empty: false, ..empty(2) };
    assert_eq!(wait_reason(&decided(answers([(2, starting)]))).1, "", "the peer does not know its cluster yet");

    let other = peer::IdentifyResponse { cluster_id: "other".to_owned(), ..member(3, &[(3, 33)]) };
    let torn = decided(answers([(2, member(2, &[(2, 22)])), (3, other)]));
    let (reason, cluster) = wait_reason(&torn);
    assert!(reason.contains("build-farm, other") && cluster.is_empty(), "{reason}");
}

#[test]
fn only_the_first_of_three_empty_founders_initializes() {
    let all = || answers([(1, empty(1)), (2, empty(2)), (3, empty(3))]);
    let decided =
        |number, own, may_found, answers| decide(&introduction(number), None, &founders(own, may_found), &answers);

    for own in [Some(1), None] {
        // Without a configured id, the replica recognizes itself by its own response.
        let Decision::Initialize(1, found) = decided(1, own, true, all()) else {
            panic!("expected replica 1 to initialize the cluster")
        };
        let stores: Vec<_> = found.iter().map(|(id, member)| (*id, member.store_id)).collect();
        assert_eq!(stores, [(1, StoreId(11)), (2, StoreId(22)), (3, StoreId(33))]);
    }

    for (name, decision, reason) in [
        ("another is first", decided(2, Some(2), true, all()), "the first replica"),
        ("one is silent", decided(1, Some(1), true, answers([(2, empty(2))])), "peer 3 does not answer: refused"),
        ("it must not", decided(1, Some(1), false, all()), "bootstrap = false"),
        ("it is none of them", decided(4, None, true, all()), "does not list"),
        (
            "numbers are mixed up",
            decided(1, Some(1), true, answers([(2, empty(3)), (3, empty(2))])),
            "p2:1 is replica 3",
        ),
        ("one is listed twice", decided(1, Some(1), true, answers([(2, empty(1_002)), (3, empty(1_002))])), "twice"),
    ] {
        assert!(wait_reason(&decision).0.contains(reason), "{name}: {decision:?}");
    }
}

#[test]
fn does_not_found_a_cluster_with_removed_replicas() {
    let decided = |second| {
        let answers = answers([(1, empty(1)), (2, second), (3, empty(3))]);
        decide(&introduction(1), None, &founders(Some(1), true), &answers)
    };
    assert!(matches!(decided(empty(2)), Decision::Initialize(1, _)));
    // Replica 2 was removed from a cluster that no address in the settings leads to.
    let removed = Introduction { removed: true, ..introduction(2) };
    let decision = decided(removed.answer(String::new(), &[], None));
    let (reason, cluster) = wait_reason(&decision);
    assert!(
        reason.contains("p2:1 was removed from a cluster") && reason.contains("`cluster`") && cluster.is_empty(),
        "{reason}"
    );
    // Replica 2's own settings do lead to that cluster.
    let waiting = Introduction { cluster: CLUSTER.to_owned(), ..introduction(2) };
    let decision = decided(waiting.answer(String::new(), &[], None));
    let (reason, cluster) = wait_reason(&decision);
    assert!(reason.contains("waits to join cluster build-farm") && cluster.is_empty(), "{reason}");
    // Once the replica is a member again, it stops reporting that it was removed.
    assert!(!removed.answer(CLUSTER.to_owned(), &members(&[(2, 22)]), None).removed);
}

#[test]
fn sole_founder_would_create_a_cluster_alone() {
    let alone = |own, may_found| {
        let endpoints = BTreeMap::from([(1, "p1:1".to_owned())]);
        Founders { endpoints, own, may_found }.found_alone(1_342)
    };
    assert!(alone(Some(1), true));
    assert!(!alone(Some(1), false) && !alone(None, true), "these replicas must not create a cluster alone");
    assert!(!founders(Some(1), true).found_alone(1));
}
