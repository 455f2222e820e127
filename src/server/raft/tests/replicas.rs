//! Tests of a three-replica cluster: bootstrap, proposals and reads on any replica, restarts, and leadership transfer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use remuda_registry::limits::FEATURE_LEVEL;
use remuda_registry::{Command, LogTime, Outcome, ReplicaId, Request};
use remuda_wire::raft::v1 as peer;

use super::cluster::{Cluster, TEST_TIMEOUT, commit, eventually, propose};
use crate::raft::Timing;
use crate::raft::propose::ProposeError;
use crate::raft::state::database::{open_checkpoint, read_applied};
use crate::raft::state::directory::Folder;
use crate::raft::types::Membership;
use crate::tasks::watchdog;

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_bootstrap_and_take_proposals_anywhere() {
    let cluster = Cluster::started(10_000).await;
    let leader = cluster.leader().await;
    let mut last = None;
    for (id, node) in &cluster.nodes {
        let committed = propose(node, Command::Tick).await.unwrap_or_else(|error| panic!("at {id}: {error}"));
        assert_eq!(committed.result, Ok(Outcome::Ticked));
        assert!(last < Some(committed.revision), "revisions must increase");
        last = Some(committed.revision);
        let read = node.read_index(soon()).await.unwrap();
        assert!(Some(read) >= last, "a read at {id} sees the write");
    }
    let names: Vec<_> = cluster.nodes.values().map(|node| node.cluster_id()).collect();
    assert!(!names[0].is_empty() && names.iter().all(|name| *name == names[0]), "{names:?}");
    cluster.wait_for_agreement(last.unwrap()).await;
    let levels: Vec<_> = cluster.nodes.values().map(|node| node.read(|state| state.feature_level())).collect();
    assert_eq!(levels, [FEATURE_LEVEL; 3], "a new cluster must start at the current feature level");
    let hint = cluster.nodes[&leader].leadership().borrow().leader.clone().unwrap();
    assert_eq!((hint.id, hint.client), (ReplicaId(leader), format!("client-{leader}:1")));
    let statuses = cluster.nodes[&1].cluster().await;
    assert_eq!(statuses.len(), 3);
    assert!(statuses.iter().all(|(_, _, status)| status.as_ref().is_ok_and(|status| status.leader_id == leader)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_entry_is_published_once_and_in_order_everywhere() {
    let cluster = Cluster::started(10_000).await;
    let node = cluster.nodes[&cluster.follower().await].clone();
    let requests = |count| vec![Request::unmarked(Command::Tick); count];
    let proposals: Vec<_> = (0..40).map(|_| tokio::spawn(node.propose(requests(25), soon()))).collect();

    let mut ordinals = Vec::new();
    for proposal in proposals {
        let answers = proposal.await.unwrap();
        let answers: Vec<_> = answers.into_iter().map(|answer| answer.unwrap()).collect();
        let positions: Vec<_> = answers.iter().map(|answer| (answer.revision, answer.ordinal)).collect();
        assert!(positions.is_sorted_by(|a, b| a < b), "one caller's commands keep their order");
        ordinals.extend(positions);
    }

    ordinals.sort_unstable();
    ordinals.dedup();
    assert_eq!(ordinals.len(), 1000, "each command must have a unique position");

    let last = ordinals.last().unwrap().0;
    cluster.wait_for_agreement(last).await;
    for (id, recorder) in &cluster.recorders {
        let published = recorder.published.lock();
        let begin = published[0].0.0;
        let expected: Vec<_> = (begin..).take(published.len()).collect();
        assert_eq!(published.iter().map(|(revision, _)| revision.0).collect::<Vec<_>>(), expected, "replica {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_replicas_restart_with_what_was_acknowledged() {
    let mut cluster = Cluster::started(10_000).await;
    let leader = cluster.leader().await;
    let name = cluster.nodes[&leader].cluster_id();
    let committed = commit(&cluster.nodes[&leader], Command::Tick).await;
    for id in [1, 2, 3] {
        cluster.kill(id).await;
    }
    cluster.start(&[1, 2, 3]).await;
    cluster.wait_for_agreement(committed.revision).await;
    assert!(cluster.nodes.values().all(|node| node.cluster_id() == name));
    let later = commit(&cluster.nodes[&1], Command::Tick).await;
    assert!(later.revision > committed.revision && later.term > committed.term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_stop_no_entry_has_to_be_applied_again() {
    let cluster = Cluster::alone().await;
    let node = &cluster.nodes[&1];
    for _ in 0..3 {
        commit(node, Command::Tick).await;
    }
    node.shutdown().await;
    // The database is still open, as it is when a process exits.
    let state = Folder::new(cluster.data_dir(1).join("replica/state"));
    let saved = open_checkpoint(&state.database(state.current().unwrap().unwrap())).unwrap();
    assert_eq!(read_applied(&saved).unwrap().revision(), node.applied().borrow().revision.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_on_request_and_on_shutdown() {
    let mut cluster = Cluster::started(10_000).await;
    let first = cluster.leader().await;
    let to = cluster.follower().await;
    let taken = cluster.nodes[&first].transfer_leader(Some(ReplicaId(to)), soon()).await;
    assert_eq!(taken, Ok(ReplicaId(to)));
    assert_eq!(cluster.leader().await, to);
    let begun = Instant::now();
    let node = cluster.nodes.remove(&to).unwrap();
    node.step_down(Duration::from_secs(5)).await;
    node.shutdown().await;
    assert!(begun.elapsed() < Duration::from_secs(5), "the call must not wait for its timeout");
    let next = cluster.leader().await;
    assert_ne!(next, to);
    commit(&cluster.nodes[&next], Command::Tick).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_replica_never_loses_its_quorum() {
    let mut cluster = Cluster::new(10_000);
    cluster.size = 1;
    cluster.timing = Timing::default();
    cluster.start(&[1]).await;
    let node = cluster.nodes[&cluster.leader().await].clone();
    // Wait longer than a leader may go without an acknowledgement.
    eventually("log time passes", || node.clock().now().0 >= 3_000).await;
    assert!(node.clock().has_quorum() && !node.clock().has_lost_quorum());
    let written = propose(&node, Command::Tick).await.unwrap();
    assert!(node.read_index(soon()).await.unwrap() >= written.revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_time_runs_on_the_leader_and_followers_have_it() {
    let cluster = Cluster::started(10_000).await;
    let leader = cluster.nodes[&cluster.leader().await].clone();
    let follower = cluster.nodes[&cluster.follower().await].clone();
    let real = Instant::now();
    let log = leader.clock().now();
    eventually("log time passes", || leader.clock().now().since(log).0 >= 1_000).await;
    assert!(leader.clock().now().since(log).0 <= u64::try_from(real.elapsed().as_millis()).unwrap() + 100);
    let then = leader.clock().now();
    eventually("the follower has it", || follower.clock().now() >= then).await;
    assert!(follower.clock().now() <= leader.clock().now());
    eventually("contact is fresh", || follower.clock().contact_age().is_some_and(|age| age < Duration::from_secs(1)))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_heartbeats_reach_the_leaders_sink() {
    let cluster = Cluster::started(10_000).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let beat = peer::RelayedBeat { agent_id: "a".into(), session: 100, age_ms: 1 };
    for id in [leader, follower] {
        let response = cluster.nodes[&id].relay(vec![beat.clone()], Vec::new(), soon()).await.unwrap();
        assert_eq!((response.ended, response.term > 0), (vec![100 + id], true));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_for_another_term_fail_without_effect() {
    let cluster = Cluster::started(10_000).await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&leader].leadership().borrow().term;
    let tick = || vec![Request::unmarked(Command::Tick)];
    assert!(cluster.nodes[&leader].propose_in_term(term, tick(), soon()).await[0].is_ok());
    let stale = cluster.nodes[&leader].propose_in_term(term - 1, tick(), soon()).await.remove(0);
    assert!(matches!(stale, Err(ProposeError::NoLeader { hint: Some(_) })), "{stale:?}");
    let follower = cluster.follower().await;
    let foreign = cluster.nodes[&follower].propose_in_term(term, tick(), soon()).await.remove(0);
    assert!(matches!(foreign, Err(ProposeError::NoLeader { .. })), "{foreign:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_that_lost_its_data_does_not_rejoin_as_the_old_member() {
    let mut cluster = Cluster::started(10_000).await;
    let lost = cluster.follower().await;
    cluster.kill(lost).await;
    std::fs::remove_dir_all(cluster.data_dir(lost)).unwrap();
    let start = tokio::spawn(cluster.starting(lost));
    cluster.until_waiting(lost, "waits to join cluster").await;
    assert!(!start.is_finished(), "the replica started although it lost data that it had acknowledged");
    let leader = cluster.nodes[&cluster.leader().await].clone();
    commit(&leader, Command::Tick).await;
    let expected = [cluster.settings(lost).peer_advertise];
    let is_known = || cluster.nodes.values().any(|node| node.waiting() == expected);
    eventually("the leader knows that it waits", is_known).await;
    start.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_do_not_bootstrap() {
    let mut cluster = Cluster::new(10_000);
    let starts: Vec<_> = [1, 2].map(|id| tokio::spawn(cluster.starting(id))).into();
    for id in [1, 2] {
        cluster.until_waiting(id, "peer 3 does not answer").await;
    }
    assert!(starts.iter().all(|start| !start.is_finished()), "one peer is silent");
    let third = cluster.starting(3);
    let third = tokio::time::timeout(TEST_TIMEOUT, third).await.unwrap().unwrap();
    for start in starts {
        tokio::time::timeout(TEST_TIMEOUT, start).await.unwrap().unwrap().unwrap();
    }
    assert!(!third.cluster_id().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_leader_alone_does_not_believe_that_it_leads() {
    let mut cluster = Cluster::started(10_000).await;
    let former = cluster.leader().await;
    commit(&cluster.nodes[&former], Command::Tick).await;
    for id in [1, 2, 3] {
        cluster.kill(id).await;
    }
    cluster.start(&[former]).await;
    let node = &cluster.nodes[&former];
    let until = Instant::now() + Duration::from_secs(2);
    while Instant::now() < until {
        let leadership = node.leadership().borrow().clone();
        assert!(!leadership.leads && leadership.leader.is_none(), "{leadership:?}");
        assert_eq!(node.clock().leads_in(), None);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_fails_pending_and_new_writes() {
    let mut cluster = Cluster::started(10_000).await;
    let id = cluster.leader().await;
    let leader = cluster.nodes[&id].clone();
    commit(&leader, Command::Tick).await;
    for other in [1, 2, 3].into_iter().filter(|other| *other != id) {
        cluster.kill(other).await;
    }

    let deadline = Instant::now() + Duration::from_secs(60);
    let taken = leader.propose_locally(None, vec![Request::unmarked(Command::Tick)], deadline);
    let mut taken = std::pin::pin!(taken);
    assert!(
        tokio::time::timeout(Duration::from_millis(50), &mut taken).await.is_err(),
        "no other replica could commit it"
    );

    // Fill all slots for frames in flight, so that further proposals have to wait for one.
    let leader = &leader;
    let one_by_one = (0..100).map(async |number| {
        tokio::time::sleep(Duration::from_millis(2) * number).await;
        leader.propose_locally(None, vec![Request::unmarked(Command::Tick)], deadline).await.remove(0)
    });
    let waited = futures_util::future::join_all(one_by_one).await;
    let failed = |answer: &_| matches!(answer, Err(ProposeError::Unknown { .. } | ProposeError::NoLeader { .. }));
    assert!(waited.iter().all(failed), "{waited:?}");

    let taken = taken.await.remove(0);
    assert!(
        matches!(taken, Err(ProposeError::Unknown { .. })),
        "expected an unknown outcome, since the command may be in a log: {taken:?}"
    );
    let refused = leader.propose_locally(None, vec![Request::unmarked(Command::Tick)], deadline).await.remove(0);
    assert!(matches!(refused, Err(ProposeError::NoLeader { .. })), "{refused:?}");
    assert!(Instant::now() < deadline, "the commands failed only at their deadline");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_time_falls_back_to_the_state_without_a_leader() {
    let mut cluster = Cluster::started(10_000).await;
    let former = cluster.leader().await;
    let leader = cluster.nodes[&former].clone();
    eventually("log time passes", || leader.clock().now().0 >= 200).await;
    let written = commit(&leader, Command::Tick).await;
    cluster.wait_for_agreement(written.revision).await;
    let before = leader.read(|state| state.log_time());
    drop(leader);
    for id in [1, 2, 3] {
        cluster.kill(id).await;
    }
    // With only one replica running, there is no leader to send log time.
    cluster.start(&[former]).await;
    let node = &cluster.nodes[&former];
    assert_eq!(node.clock().now(), LogTime(0));
    node.read(|state| {
        assert!(before.0 > 0 && state.log_time() == before, "the applied state must be kept: {:?}", state.log_time());
        assert_eq!(node.log_time(state), before);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_clusters_state_keeps_up_with_log_time() {
    let mut cluster = Cluster::started(10_000).await;
    let leader = cluster.leader().await;
    let node = cluster.nodes[&leader].clone();
    assert!(!node.read(remuda_registry::has_deadline), "expected no deadline");
    let state_time = || node.read(|state| state.log_time());
    let begun = state_time();
    let now = node.clock().now();
    eventually("log time is written without other commands", || state_time().since(begun).0 >= 5_000).await;
    assert!(state_time() > now);
    // The next leader's log time must be close to this leader's.
    drop(node);
    cluster.kill(leader).await;
    let next = cluster.nodes[&cluster.leader().await].clone();
    for follower in cluster.nodes.values() {
        let ahead = || follower.clock().now().since(next.clock().now()).0;
        eventually("followers have the leader's log time", || ahead() <= 100).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_forwarded_command_has_unknown_outcome() {
    let cluster = Cluster::started(10_000).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let follower = &cluster.nodes[&cluster.follower().await];
    // Remove the follower from the leader's view, so that the leader ends its stream with a status that would mean
    // rejection for a single call.
    let members = leader.parties().admitted().into_iter();
    let others: BTreeMap<_, _> = members.filter(|(id, _)| *id != follower.replica_id().0).collect();
    let membership = Membership::new(vec![others.keys().copied().collect()], others).unwrap();
    leader.parties().learn(leader.cluster_id(), membership);
    let unanswered = propose(follower, Command::Tick).await;
    assert!(matches!(unanswered, Err(ProposeError::Unknown { .. })), "{unanswered:?}");
}

/// Returns a command of about `bytes` that has no effect.
fn large(bytes: usize) -> Command {
    Command::DeletePool { pool: "absent".into(), etag: None, actor: "x".repeat(bytes).into() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_commands_get_own_frames_and_oversized_ones_are_rejected() {
    let cluster = Cluster::started(10_000).await;
    for id in [cluster.leader().await, cluster.follower().await] {
        let node = &cluster.nodes[&id];
        let requests = [700 << 10, 700 << 10, 10].map(|bytes| Request::unmarked(large(bytes))).to_vec();
        let answers = node.propose(requests, soon()).await;
        let revisions: Vec<_> = answers.into_iter().map(|answer| answer.unwrap().revision).collect();
        assert!(revisions[0] < revisions[1] && revisions[1] <= revisions[2], "{revisions:?}");
        let refused = propose(node, large(9 << 20)).await;
        assert!(matches!(refused, Err(ProposeError::NotAccepted { .. })), "{refused:?}");
    }
}

#[tokio::test]
async fn watchdog_stops_with_the_runtime_of_its_replica() {
    let start = || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let cluster = Cluster::alone().await;
            let watchdog = watchdog::start(&cluster.nodes[&1], cluster.data_dir(1), 1).unwrap();
            (cluster, watchdog)
        })
    };
    let (_cluster, watchdog) = tokio::task::spawn_blocking(start).await.unwrap();
    eventually("the watchdog exits", || watchdog.is_finished()).await;
}
