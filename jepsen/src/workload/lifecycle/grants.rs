//! The lifecycle scripts that check which worker a job gets.

use remuda_wire::v1::worker::State::{Available, Busy, Cleaning, Maintenance};
use remuda_wire::v1::{self, AcquireWorkerRequest, Choice, JobOutcome};

use super::stage::{Failure, Stage, Step, expect, labels};

/// How long the cluster remembers a request whose id a script has chosen.
const REQUEST_WINDOW_MS: u64 = 20_000;

fn selecting(stage: &Stage, selector: &str) -> AcquireWorkerRequest {
    AcquireWorkerRequest { selector: selector.into(), ..stage.job("") }
}

/// Each form of selector matches exactly the workers that it should.
pub(super) async fn selectors(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["a tier=gold,gpu=yes", "b tier=silver", "c"]).await?;
    let cases: [(&str, &[&str]); 5] = [
        ("tier notin (gold,silver)", &["c"]),
        ("tier in (silver,bronze)", &["b"]),
        ("tier!=gold", &["b", "c"]),
        ("gpu", &["a"]),
        ("tier,!gpu", &["b"]),
    ];
    for (selector, expected) in cases {
        let mut granted = Vec::new();
        while let Some(worker) = stage.acquire(selecting(stage, selector)).await?.pop() {
            granted.push(worker);
        }
        granted.sort();
        expect(granted == expected, format!("`{selector}` selected {granted:?} instead of {expected:?}"))?;
        for worker in expected {
            stage.recycle(worker).await?;
        }
    }
    Ok(())
}

/// A free worker whose labels or annotations change is cleaned again, and is then selected by its new labels.
pub(super) async fn relabel(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["a zone=old"]).await?;
    stage.report_workers(&["a zone=new"]).await?;
    stage.expect_state("a", Cleaning, "a change of its labels").await?;
    stage.clean("a", Available).await?;
    stage.agent.report.workers[0].annotations = labels("port=1");
    stage.open_session().await?;
    stage.expect_state("a", Cleaning, "a change of its annotations").await?;
    stage.clean("a", Available).await?;
    stage.expect_grant(selecting(stage, "zone=old"), &[], "a job that selects the old label").await?;
    stage.expect_grant(selecting(stage, "zone=new"), &["a"], "a job that selects the new label").await
}

/// A job gets several workers at once or none. While it waits, free workers are reserved for it.
pub(super) async fn several_workers(stage: &mut Stage, share_by: &str) -> Step {
    let pair = |stage: &Stage| AcquireWorkerRequest { count: 2, ..stage.job("") };
    stage.create(v1::PoolSpec { share_by: share_by.into(), ..Stage::settings() }, &["a", "b"]).await?;
    stage.expect_grant(pair(stage), &["a", "b"], "a job for two workers").await?;
    stage.recycle("a").await?;
    stage.expect_grant(pair(stage), &[], "a job for two workers, of which one is busy").await?;

    let waiter = stage.enqueue(pair(stage)).await?;
    let overtaking = stage.acquire(stage.job("")).await?;
    stage.require_waiter(waiter).await?;
    expect(overtaking.is_empty(), "a later job got a worker that was reserved for a waiting one")?;
    stage.end_lease("b", JobOutcome::Success).await?;
    stage.report("b", |_| {}).await?;
    let granted = stage.await_grant().await?;
    expect(granted == ["a", "b"], format!("a waiting job for two workers got {granted:?}"))?;

    // When the waiting job is stopped, the reserved worker goes to the job behind it.
    stage.recycle("a").await?;
    let waiter = stage.enqueue(pair(stage)).await?;
    let behind = stage.enqueue(stage.job("")).await;
    stage.require_waiter(waiter).await?;
    behind?;
    stage.request(v1::StopJobRequest { waiter, ..Default::default() }).await?;
    stage.await_grant().await?;
    stage.expect_state("a", Busy, "the job for which it was reserved was stopped").await
}

/// Canceling an acquire that was already granted ends its leases, unless their holder has renewed them.
pub(super) async fn cancel(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["a", "b"]).await?;
    for (count, is_renewed) in [(0, false), (2, false), (0, true)] {
        let job = stage.job("");
        let acquire_request_id = format!("{}/1", job.job_id);
        let acquire_not_after_ms = stage.read("a").await?.1 + REQUEST_WINDOW_MS;
        let options = v1::RequestOptions {
            request_id: acquire_request_id.clone(),
            not_after_ms: acquire_not_after_ms,
            ..Default::default()
        };

        let response = stage.request(AcquireWorkerRequest { count, request: Some(options), ..job }).await?;
        let workers = stage.record_leases(response);
        if is_renewed {
            stage.renew(&workers[0]).await?;
        }

        stage.write(v1::CancelAcquireRequest { acquire_request_id, acquire_not_after_ms, request: None }).await?;
        // The cancellation counts only if it arrived while the acquire was still remembered.
        if stage.read("a").await?.1 > acquire_not_after_ms {
            return Err(Failure::Interrupted("the cancellation was late".into()));
        }

        for worker in &workers {
            if is_renewed {
                stage.expect_state(worker, Busy, "a cancellation of a lease that is in use").await?;
            } else {
                stage.clean(worker, Available).await?;
            }
        }
    }
    Ok(())
}

/// The pool's `choice` decides among free workers.
pub(super) async fn choice(stage: &mut Stage) -> Step {
    // Worker a has had the most leases, b the fewest, and c the last one. Only b has run a job with the key `lint`.
    let history = [("a", ""), ("a", ""), ("a", ""), ("b", "job-key=lint"), ("c", ""), ("c", "")];
    let settings = |choice: Choice| v1::PoolSpec { choice: choice.into(), ..Stage::settings() };
    stage.create(settings(Choice::Warm), &["a", "b", "c"]).await?;
    for (worker, job_labels) in history {
        stage.lease(worker, job_labels).await?;
        stage.recycle(worker).await?;
    }
    stage.expect_grant(stage.job("job-key=lint"), &["b"], "a job whose cache is warm on one worker").await?;
    stage.end_lease("b", JobOutcome::Success).await?;
    stage.clean("b", Available).await?;

    // A worker takes its place under a new choice when it is next offered.
    for (choice, expected) in [(Choice::MostRecentlyUsed, "c"), (Choice::LeastUsed, "b")] {
        stage.update(settings(choice)).await?;
        for worker in ["a", "b", "c"] {
            stage.lease(worker, "").await?;
            // Leases that end at the same log time are equally recent.
            let (_, leased_at) = stage.read(worker).await?;
            stage.wait_until_after(worker, leased_at).await?;
            stage.recycle(worker).await?;
        }
        stage.expect_grant(stage.job(""), &[expected], &format!("a job under {choice:?}")).await?;
        stage.recycle(expected).await?;
    }
    Ok(())
}

/// In a shared pool, a limit holds a team back, and the team with the fewest workers is served first.
///
/// The label `repo` names the teams, because accounts would override the label `team`.
pub(super) async fn sharing(stage: &mut Stage) -> Step {
    let limits = vec![v1::Limit { jobs: "repo=small".into(), workers: 1, ..Default::default() }];
    stage.create(v1::PoolSpec { share_by: "repo".into(), limits, ..Stage::settings() }, &["a", "b"]).await?;
    stage.lease("a", "repo=small").await?;
    stage.expect_grant(stage.job("repo=small"), &[], "a team at its limit").await?;
    stage.recycle("a").await?;

    stage.lease("a", "repo=large").await?;
    stage.lease("b", "repo=large").await?;
    stage.enqueue(stage.job("repo=large")).await?;
    let later = stage.enqueue(stage.job("repo=small")).await?;
    stage.end_lease("a", JobOutcome::Success).await?;
    stage.report("a", |_| {}).await?;
    let team = stage.read("a").await?.0.lease.and_then(|mut lease| lease.job_labels.remove("repo"));
    if team.as_deref() != Some("small") {
        stage.require_waiter(later).await?;
        return expect(false, format!("a worker went to {team:?}, although a team without any was waiting"));
    }
    stage.await_grant().await.map(drop)
}

/// Jobs with a key that has broken a worker are refused until an operator unblocks the key.
pub(super) async fn job_key(stage: &mut Stage) -> Step {
    let faults = Some(v1::FaultSettings { job_key_workers: Some(1), ..Default::default() });
    stage.create(v1::PoolSpec { faults, ..Stage::settings() }, &["a", "b"]).await?;
    stage.lease("a", "job-key=untidy").await?;
    stage.lease("b", "").await?;
    stage.enqueue(stage.job("job-key=untidy")).await?;
    stage.end_lease("a", JobOutcome::Success).await?;
    stage.report("a", |receipt| receipt.steps[0].left = 1).await?;
    stage.expect_state("a", Maintenance, "its job left a process").await?;
    // The job that was already waiting does not get this worker either.
    stage.recycle("b").await?;
    stage.expect_grant(stage.job("job-key=untidy"), &[], "a job with a blocked key").await?;
    let pool = stage.pool.clone();
    stage.write(v1::UnfenceJobKeyRequest { pool, key: "untidy".into(), ..Default::default() }).await?;
    // The waiting job may get the worker first, if a fault has made its client send it again.
    stage.acquire(stage.job("job-key=untidy")).await?;
    let uses = stage.read("b").await?.0.uses;
    expect(uses > 1, "a job with an unblocked key was refused")
}
