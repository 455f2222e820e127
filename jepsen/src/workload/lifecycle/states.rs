//! The lifecycle scripts that check which state a worker goes to.

use remuda_wire::v1::worker::State::{Available, Busy, Cleaning, Lost, Maintenance, Ready, Retired};
use remuda_wire::v1::{self, JobOutcome, RetireWorkerRequest, SetMaintenanceRequest};

use super::stage::{FOREVER, Stage, Step, expect, labels};

/// The duration of the deadlines that a script waits for. It is the shortest that `idle_check` may be.
pub(super) const SHORT: prost_types::Duration = prost_types::Duration { seconds: 1, nanos: 0 };
const SHORT_MS: u64 = 1_000;

pub(super) fn maintain(stage: &Stage, worker: &str) -> SetMaintenanceRequest {
    SetMaintenanceRequest { name: stage.name(worker), ..Default::default() }
}

pub(super) fn retire(stage: &Stage, worker: &str) -> RetireWorkerRequest {
    RetireWorkerRequest { name: stage.name(worker), ..Default::default() }
}

/// Returns the request with which the agent gives a worker up.
fn depart(stage: &Stage, worker: &str) -> RetireWorkerRequest {
    RetireWorkerRequest { session: stage.heartbeat().session, ..retire(stage, worker) }
}

/// Resumes a worker, which must then be cleaned before it is Available.
async fn resume(stage: &Stage, worker: &str) -> Step {
    stage.write(v1::ResumeWorkerRequest { name: stage.name(worker), ..Default::default() }).await?;
    stage.clean(worker, Available).await
}

/// After its host reboots, a free worker is checked again, and the holder of a busy one learns that its job is gone.
pub(super) async fn reboot(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["idle", "busy"]).await?;
    stage.lease("busy", "").await?;
    stage.open_session().await?;
    stage.expect_state("idle", Available, "its agent restarted").await?;

    stage.agent.report.boot_id = format!("boot-{}", stage.agent.report.incarnation);
    stage.agent.report.workers[1].epoch = stage.epoch("busy");
    stage.agent.report.workers[1].set_job(v1::session_worker::Job::Lost);
    stage.open_session().await?;
    stage.expect_state("idle", Cleaning, "its host rebooted").await?;
    stage.clean("idle", Available).await?;
    expect(stage.renew("busy").await?.interrupted, "a holder was not told that its job is gone")?;

    stage.request(v1::HeartbeatRequest { recheck: vec![stage.name("idle")], ..stage.heartbeat() }).await?;
    stage.expect_change("idle", Available, Cleaning, "its agent asked for another check").await
}

/// A worker that its job declares broken, in its return or through its agent, is not offered until an operator resumes
/// it.
pub(super) async fn broken(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["a"]).await?;
    stage.lease("a", "").await?;
    stage.end_lease("a", JobOutcome::Broken).await?;
    stage.clean("a", Maintenance).await?;
    stage.open_session().await?;
    stage.expect_grant(stage.job(""), &[], "a job in a pool with only a broken worker").await?;
    resume(stage, "a").await?;

    stage.lease("a", "").await?;
    stage.end_lease("a", JobOutcome::Success).await?;
    stage.report("a", |receipt| receipt.set_declared(v1::Declaration::Broken)).await?;
    stage.expect_state("a", Maintenance, "its job declared it broken in a file").await?;
    resume(stage, "a").await?;

    let faults = Some(v1::FaultSettings { advisory_declarations: true, ..Default::default() });
    stage.update(v1::PoolSpec { faults, ..Stage::settings() }).await?;
    stage.lease("a", "").await?;
    stage.end_lease("a", JobOutcome::Broken).await?;
    stage.report("a", |receipt| receipt.set_declared(v1::Declaration::Broken)).await?;
    stage.expect_state("a", Available, "a declaration that is only advisory").await
}

/// An operator's action on a leased worker takes effect after its cleaning, and a retirement is permanent.
pub(super) async fn operator(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["a", "b", "c"]).await?;
    resume(stage, "a").await?;
    stage.write(SetMaintenanceRequest { hold: true, ..maintain(stage, "a") }).await?;
    stage.expect_state("a", Maintenance, "an operator held it").await?;
    resume(stage, "a").await?;
    for hold in [false, true] {
        stage.lease("a", "").await?;
        let epoch = stage.epoch("a");
        let outdated = SetMaintenanceRequest { now: true, epoch: epoch - 1, ..maintain(stage, "a") };
        expect(stage.try_write(outdated).await?.is_none(), "an action for an earlier lease was accepted")?;
        stage.write(SetMaintenanceRequest { now: true, hold, epoch, ..maintain(stage, "a") }).await?;
        stage.clean("a", Maintenance).await?;
        resume(stage, "a").await?;
    }

    stage.lease("a", "").await?;
    stage.write(retire(stage, "a")).await?;
    stage.expect_state("a", Busy, "a retirement that waits for its job").await?;
    stage.end_lease("a", JobOutcome::Success).await?;
    stage.clean("a", Retired).await?;
    let then = v1::Then::Retired.into();
    stage
        .write(v1::DrainWorkerRequest { name: stage.name("b"), deadline: FOREVER, then, ..Default::default() })
        .await?;
    stage.open_session().await?;
    for worker in ["a", "b"] {
        stage.expect_state(worker, Retired, "its agent registered it again").await?;
    }
    expect(stage.try_write(maintain(stage, "a")).await?.is_none(), "a retired worker was sent to Maintenance")?;

    stage.lease("c", "").await?;
    stage
        .request(v1::StopJobRequest { worker: stage.name("c"), epoch: stage.epoch("c"), ..Default::default() })
        .await?;
    expect(!stage.renew("c").await?.refused.is_empty(), "the lease of a stopped job was renewed")?;
    stage.clean("c", Available).await
}

/// A receipt that does not prove a worker clean and healthy keeps it out of service, and so does a run that never ends.
pub(super) async fn failed_cleaning(stage: &mut Stage) -> Step {
    let probe = v1::Probe {
        name: "probe".into(),
        action: Some(v1::probe::Action::Tcp(v1::TcpProbe { port: 9, ..Default::default() })),
        ..Default::default()
    };
    let health = Some(v1::HealthSettings { probes: vec![probe], ..Default::default() });
    let workers = ["other-plan", "unknown-probe", "retiring", "maintained", "restarting"];
    stage.register(v1::PoolSpec { health, ..Stage::settings() }, &workers).await?;
    let probed = |outcome: v1::probe_result::Outcome| {
        let passed = outcome == v1::probe_result::Outcome::Passed;
        vec![v1::ProbeResult { name: "probe".into(), passed, outcome: outcome.into(), ..Default::default() }]
    };
    let for_other_plan = |receipt: &mut v1::CleaningReceipt| {
        receipt.generation += 1;
        receipt.probes = probed(v1::probe_result::Outcome::Passed);
    };
    stage.report("other-plan", for_other_plan).await?;
    stage.expect_state("other-plan", Maintenance, "a receipt for another plan").await?;
    stage.report("unknown-probe", |receipt| receipt.probes = probed(v1::probe_result::Outcome::Unknown)).await?;
    stage.expect_state("unknown-probe", Maintenance, "a probe without a result").await?;

    stage.write(retire(stage, "retiring")).await?;
    stage.write(maintain(stage, "maintained")).await?;
    for (worker, state) in [("retiring", Retired), ("maintained", Maintenance)] {
        stage.report(worker, |receipt| receipt.steps[0].observed = false).await?;
        stage.expect_state(worker, state, "a failed cleaning with a pending action").await?;
    }
    for _ in 0..10 {
        stage.open_session().await?;
    }
    stage.expect_state("restarting", Maintenance, "its agent restarted ten times during one cleaning").await
}

/// A worker that its agent gives up returns with that agent, and goes to another only after an operator has released
/// it.
pub(super) async fn departure(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["busy", "maintained", "switched-off"]).await?;
    stage.lease("busy", "").await?;
    stage.lease("switched-off", "").await?;
    stage.write(maintain(stage, "maintained")).await?;
    for (worker, state) in [("busy", Busy), ("maintained", Retired), ("switched-off", Busy)] {
        stage.write(depart(stage, worker)).await?;
        stage.expect_state(worker, state, "its agent gave it up").await?;
    }
    stage.end_lease("busy", JobOutcome::Success).await?;
    stage.clean("busy", Retired).await?;
    stage.report_workers(&["maintained"]).await?;
    // The operator's order outlasts the departure.
    stage.clean("maintained", Maintenance).await?;
    stage.end_lease("switched-off", JobOutcome::Success).await?;
    stage.expect_state("switched-off", Retired, "its host left before the job ended").await?;

    std::mem::swap(&mut stage.agent, &mut stage.other_agent);
    stage.report_workers(&["busy"]).await?;
    stage.expect_state("busy", Retired, "another agent claimed it").await?;
    stage.write(v1::ReleaseWorkerRequest { name: stage.name("busy"), ..Default::default() }).await?;
    stage.open_session().await?;
    stage.clean("busy", Available).await
}

/// A worker that is due to be retired does not escape that by departing and registering again.
pub(super) async fn lasting_retirement(stage: &mut Stage) -> Step {
    let workers = ["declared", "retired"];
    stage.create(Stage::settings(), &workers).await?;
    for worker in workers {
        stage.lease(worker, "").await?;
    }
    stage.end_lease("declared", JobOutcome::DoNotReuse).await?;
    stage.write(retire(stage, "retired")).await?;
    for worker in workers {
        stage.write(RetireWorkerRequest { now: true, ..depart(stage, worker) }).await?;
        stage.clean(worker, Retired).await?;
    }
    stage.open_session().await?;
    for worker in workers {
        stage.expect_state(worker, Retired, "its agent registered it again").await?;
    }
    Ok(())
}

/// A free worker that its agent stops reporting is Lost and returns through a cleaning, while a lease continues.
pub(super) async fn reconnect(stage: &mut Stage) -> Step {
    let workers = ["free", "busy", "stays"];
    stage.create(Stage::settings(), &workers).await?;
    stage.lease("busy", "").await?;
    stage.report_workers(&["stays"]).await?;
    stage.expect_state("free", Lost, "its agent stopped reporting it").await?;
    stage.report_workers(&workers).await?;
    stage.clean("free", Available).await?;
    stage.expect_state("busy", Busy, "its agent came back").await
}

/// Leftovers that any job on the host may have caused send the workers of overlapping jobs through another cleaning.
pub(super) async fn siblings(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["finder", "returned", "busy", "unused"]).await?;
    for worker in ["finder", "returned", "busy"] {
        stage.lease(worker, "").await?;
    }
    stage.recycle("returned").await?;
    stage.end_lease("finder", JobOutcome::Success).await?;
    stage.report("finder", |receipt| receipt.shared_residue = true).await?;
    stage.expect_state("returned", Cleaning, "another worker found leftovers").await?;
    stage.expect_state("unused", Available, "another worker found leftovers").await?;
    expect(stage.read("busy").await?.0.suspected, "a busy worker is not suspected of another's leftovers")?;
    stage.recycle("busy").await
}

/// The cleaning of a lease-only worker waits for a holder whose lease was taken away, also if its resource has moved.
pub(super) async fn lease_only(stage: &mut Stage) -> Step {
    /// Returns `true` if the worker's cleaning may not start until well after it was assigned.
    async fn is_delayed(stage: &Stage, worker: &str) -> Step<bool> {
        let (found, _) = stage.read(worker).await?;
        Ok(found.run.is_some_and(|run| run.not_before_ms > found.since_log_ms + SHORT_MS))
    }

    stage.agent.report.missing_capabilities = vec!["commands".into()];
    stage.create(Stage::settings(), &["a"]).await?;
    stage.lease("a", "").await?;
    stage.agent.report.workers[0].annotations = labels("port=1");
    stage.open_session().await?;
    expect(stage.read("a").await?.0.annotations.is_empty(), "the annotations of a resource changed under its holder")?;
    stage
        .request(v1::StopJobRequest { worker: stage.name("a"), epoch: stage.epoch("a"), ..Default::default() })
        .await?;
    expect(is_delayed(stage, "a").await?, "a resource is cleaned without waiting for its stopped holder")?;
    stage.end_lease("a", JobOutcome::Broken).await?;
    stage.clean("a", Maintenance).await?;
    resume(stage, "a").await?;

    stage.lease("a", "").await?;
    stage.agent.report.workers[0].name = stage.name("renamed");
    stage.open_session().await?;
    expect(!stage.renew("a").await?.refused.is_empty(), "a lease continues although its resource has moved")?;
    expect(is_delayed(stage, "renamed").await?, "a renamed resource is cleaned without waiting for its holder")
}

/// A worker that has been cordoned is cleaned and checked again before it is offered.
pub(super) async fn old_receipt(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &["a"]).await?;
    stage.write(v1::CordonWorkerRequest { name: stage.name("a"), ..Default::default() }).await?;
    stage.write(v1::UncordonWorkerRequest { name: stage.name("a"), ..Default::default() }).await?;
    stage.expect_change("a", Ready, Cleaning, "the end of a cordon").await
}

/// Free workers are cleaned again when their pool's root changes, and lease-only ones when any part of its plan does.
pub(super) async fn pool_change(stage: &mut Stage) -> Step {
    let mut settings = Stage::settings();
    stage.create(settings.clone(), &["a"]).await?;
    settings.cleaning.get_or_insert_default().steps[0].retries += 1;
    stage.update(settings.clone()).await?;
    stage.expect_state("a", Available, "a change of its pool's cleaning steps").await?;

    stage.agent.report.missing_capabilities = vec!["commands".into()];
    stage.open_session().await?;
    settings.cleaning.get_or_insert_default().steps[0].retries += 1;
    stage.update(settings.clone()).await?;
    stage.expect_state("a", Cleaning, "a change of a lease-only worker's cleaning steps").await?;
    // A run that began under the previous settings does not count.
    settings.cleaning.get_or_insert_default().steps[0].retries += 1;
    stage.update(settings.clone()).await?;
    stage.report("a", |receipt| receipt.generation -= 1).await?;
    stage.clean("a", Available).await?;

    stage.agent.report.missing_capabilities.clear();
    stage.open_session().await?;
    let root_step = v1::Step { name: "root".into(), kind: v1::step::Kind::Root.into(), ..Default::default() };
    settings.cleaning.get_or_insert_default().steps.push(root_step);
    settings.root = Some(v1::RootSettings { from: "host".into(), ..Default::default() });
    stage.update(settings).await?;
    stage.expect_state("a", Cleaning, "a change of its pool's root").await
}

/// A worker whose agent stays away is retired, and returns through a cleaning. A retired worker is eventually removed.
pub(super) async fn lost(stage: &mut Stage) -> Step {
    let retention = |retired| Some(v1::RetentionSettings { lost: Some(SHORT), retired, ..Default::default() });
    stage
        .create(v1::PoolSpec { retention: retention(FOREVER), ..Stage::settings() }, &["a", "maintained", "stays"])
        .await?;
    stage.write(maintain(stage, "maintained")).await?;
    stage.report_workers(&["stays"]).await?;
    stage.expect_change("a", Lost, Retired, "its agent stayed away").await?;
    stage.expect_change("maintained", Maintenance, Retired, "its agent stayed away").await?;
    stage.report_workers(&["a", "stays"]).await?;
    stage.clean("a", Available).await?;

    stage.update(v1::PoolSpec { retention: retention(Some(SHORT)), ..Stage::settings() }).await?;
    stage.write(retire(stage, "a")).await?;
    stage.request(v1::HeartbeatRequest { retired: vec![stage.name("a")], ..stage.heartbeat() }).await?;
    let list = v1::ListWorkersRequest { parent: stage.pool.clone(), ..Default::default() };
    while stage.request(list.clone()).await?.workers.iter().any(|worker| worker.name == stage.name("a")) {
        stage.pause().await?;
    }
    Ok(())
}

/// An idle worker is checked again after `idle_check`.
pub(super) async fn idle_check(stage: &mut Stage) -> Step {
    stage.register(v1::PoolSpec { idle_check: Some(SHORT), ..Stage::settings() }, &["a"]).await?;
    stage.report("a", |_| {}).await?;
    stage.expect_change("a", Available, Cleaning, "it was idle").await
}

/// A worker whose cleaning never starts goes to Maintenance.
pub(super) async fn cleaning_timeout(stage: &mut Stage) -> Step {
    let mut settings = Stage::settings();
    settings.cleaning.get_or_insert_default().start_within = Some(SHORT);
    stage.register(settings, &["a"]).await?;
    stage.expect_change("a", Cleaning, Maintenance, "its cleaning timed out").await
}
