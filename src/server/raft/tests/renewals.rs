//! Tests of lease renewal batching on a real node.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use remuda_registry::command::AcquireWorker;
use remuda_registry::lease::Renewal;
use remuda_registry::{Command, Millis, SecretHash, Token, WorkerId};
use tokio_util::sync::CancellationToken;

use super::cluster::{Cluster, TEST_TIMEOUT, commit};
use crate::metrics::Metrics;
use crate::raft::simulation::clients::{clean_report, registration};
use crate::tasks::renewals::Renewals;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_renewals_share_a_command_and_each_caller_gets_its_own_answer() {
    let cluster = Cluster::alone().await;
    let node = cluster.nodes[&cluster.leader().await].clone();
    let renewals = Renewals::new(node, Arc::new(Metrics::new()), CancellationToken::new());
    let deadline = Instant::now() + TEST_TIMEOUT;
    let renewal = |worker| {
        let worker = WorkerId::new("ci", worker);
        Renewal { worker, epoch: Token(1), secret: SecretHash::default(), ttl: None }
    };
    let calls = join_all(["w-1", "w-2", "w-3"].map(|worker| renewals.renew(vec![renewal(worker)], deadline)));
    // The calls are polled first, so all of them are already waiting when the proposal starts.
    let proposed = async { renewals.propose().await.await };
    let (answers, ()) = futures_util::join!(calls, proposed);
    let answers: Vec<_> = answers.into_iter().map(|answer| answer.unwrap()).collect();
    assert!(answers.windows(2).all(|pair| pair[0].0 == pair[1].0), "the renewals must share one entry: {answers:?}");
    let workers: Vec<_> = answers.iter().map(|(_, results)| results[0].worker.as_str()).collect();
    assert_eq!(workers, ["pools/ci/workers/w-1", "pools/ci/workers/w-2", "pools/ci/workers/w-3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_job_claims_its_lease_without_waiting_for_a_tick() {
    let cluster = Cluster::alone().await;
    let node = cluster.nodes[&cluster.leader().await].clone();
    let worker = WorkerId::new("ci", "w-0");
    let secret = SecretHash([1; 32]);
    let acquire = AcquireWorker {
        pool: "ci".into(),
        selector: Default::default(),
        name: None,
        job: "job".into(),
        job_labels: Default::default(),
        holder: "test".into(),
        secret,
        ttl: None,
        wait: Millis::secs(60),
        priority: 0,
    };

    let create = Command::CreatePool { pool: "ci".into(), spec: Box::default(), actor: "test".into() };
    for command in [create, registration("w", 1, 0), Command::AcquireWorker(Box::new(acquire))] {
        commit(&node, command).await.result.unwrap();
    }
    commit(&node, node.read(|state| clean_report(state, &worker))).await.result.unwrap();
    let lease = || node.read(|state| state.worker(&worker).unwrap().lease().unwrap().clone());
    assert!(!lease().claimed);

    // Nothing calls `run`, so there is no tick.
    let renewals = Renewals::new(node.clone(), Arc::new(Metrics::new()), CancellationToken::new());
    let claim = Renewal { worker: worker.clone(), epoch: lease().epoch, secret, ttl: None };
    renewals.renew(vec![claim], Instant::now() + TEST_TIMEOUT).await.unwrap();
    assert!(lease().claimed);
}
