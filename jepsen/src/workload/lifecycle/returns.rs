//! The lifecycle scripts that check who can end a lease, and who can end the wait for its holder.
//!
//! The `by_job` and `secrets` checkers verify the responses. These scripts ensure that a quick run gives them every
//! case.

use remuda_tests::guarantees::history::REUSED_JOB_PREFIX;
use remuda_wire::v1::worker::State::{Available, Busy};
use remuda_wire::v1::{self, JobOutcome};

use super::stage::{Failure, Stage, Step, expect};
use crate::history::observations::{JobReturn, JobReturnResponse, LeaseCall};

/// The only worker of each script.
const WORKER: &str = "a";

/// Abandons the script unless a call got a definite response.
fn definite<T>(response: anyhow::Result<Option<T>>) -> Step<T> {
    let response = response.map_err(|error| Failure::Unexpected(format!("{error:#}")))?;
    response.ok_or_else(|| Failure::Interrupted("a call without the secret got no definite response".into()))
}

/// Builds a return of the latest lease that names neither its epoch nor that the work has stopped.
fn plain_return(stage: &Stage) -> JobReturn {
    let v1::Lease { worker, job_id, epoch, .. } = stage.latest_lease(WORKER);
    JobReturn { worker, job: job_id, epoch, sends_epoch: false, work_stopped: false }
}

async fn send(stage: &Stage, call: &JobReturn) -> Step<JobReturnResponse> {
    definite(stage.without_secret().return_by_job(call).await)
}

async fn expect_wrong_secret_refused(stage: &Stage, call: LeaseCall) -> Step {
    let v1::Lease { worker, job_id, epoch, .. } = stage.latest_lease(WORKER);
    let accepted = definite(stage.without_secret().send_wrong_secret(call, &worker, &job_id, epoch).await)?;
    expect(!accepted, format!("a {call:?} call with a wrong secret was accepted for {worker}"))
}

/// Checks that the worker cannot be cleaned before the deadline that its latest holder was promised.
async fn expect_handover(stage: &Stage, because: &str) -> Step {
    let (worker, _) = stage.read(WORKER).await?;
    let promised = stage.latest_lease(WORKER).deadline_ms;
    let waits = worker.handover.as_ref().is_some_and(|handover| handover.deadline_ms >= promised);
    expect(waits, format!("{} does not wait for its holder after {because}", worker.name))?;

    stage.expect_early_report(&worker).await
}

/// Checks that the worker waits for nobody, and cleans it.
async fn expect_no_handover(stage: &Stage, because: &str) -> Step {
    let (worker, _) = stage.read(WORKER).await?;
    expect(worker.handover.is_none(), format!("{} still waits for its holder after {because}", worker.name))?;

    stage.clean(WORKER, Available).await
}

/// Duplicates of earlier returns, with or without an epoch, leave a later job with the same id alone.
pub(super) async fn reused_job_id(stage: &mut Stage) -> Step {
    stage.create(Stage::settings(), &[WORKER]).await?;
    let mut job = stage.job("");
    job.job_id.insert_str(0, REUSED_JOB_PREFIX);

    let mut earlier = Vec::new();
    // Only the first job with an id can be returned without its epoch.
    for (sends_epoch, work_stopped) in [(false, false), (true, true), (true, false)] {
        stage.expect_grant(job.clone(), &[WORKER], "a job with a reused id").await?;
        stage.pause().await?;
        for duplicate in &earlier {
            send(stage, duplicate).await?;
        }
        stage.expect_state(WORKER, Busy, "the duplicates of earlier returns").await?;

        let call = JobReturn { sends_epoch, work_stopped, ..plain_return(stage) };
        tokio::try_join!(send(stage, &call), send(stage, &call))?;
        earlier.push(call);
        stage.clean(WORKER, Available).await?;
    }
    Ok(())
}

/// A wrong secret neither renews nor returns a lease, nor confirms that its holder has stopped. The right one confirms
/// it.
pub(super) async fn wrong_secret(stage: &mut Stage) -> Step {
    stage.agent.report.missing_capabilities = vec!["commands".into()];
    stage.create(Stage::settings(), &[WORKER]).await?;
    stage.lease(WORKER, "").await?;
    expect_wrong_secret_refused(stage, LeaseCall::Renew).await?;
    expect_wrong_secret_refused(stage, LeaseCall::Return).await?;
    stage.expect_state(WORKER, Busy, "a return with a wrong secret").await?;

    send(stage, &plain_return(stage)).await?;
    expect_wrong_secret_refused(stage, LeaseCall::Return).await?;
    expect_handover(stage, "a return by job, and one with a wrong secret").await?;

    stage.end_lease(WORKER, JobOutcome::Success).await?;
    expect_no_handover(stage, "the holder's own return").await
}

/// A lease-only worker that is returned by job waits, until the caller or an operator says that this holder has
/// stopped.
pub(super) async fn confirmations(stage: &mut Stage) -> Step {
    stage.agent.report.missing_capabilities = vec!["commands".into()];
    stage.create(Stage::settings(), &[WORKER]).await?;
    stage.lease(WORKER, "").await?;
    let first = JobReturn { work_stopped: true, ..plain_return(stage) };
    send(stage, &first).await?;
    expect_no_handover(stage, "a return with work_stopped").await?;

    stage.lease(WORKER, "").await?;
    send(stage, &plain_return(stage)).await?;
    send(stage, &first).await?;
    expect_handover(stage, "a return by job, and a confirmation for the previous job").await?;
    send(stage, &JobReturn { work_stopped: true, ..plain_return(stage) }).await?;
    expect_no_handover(stage, "a second return with work_stopped").await?;

    stage.lease(WORKER, "").await?;
    send(stage, &JobReturn { sends_epoch: true, ..plain_return(stage) }).await?;
    expect_handover(stage, "a return by job and epoch").await?;
    stage.write(v1::ConfirmHolderStoppedRequest { name: stage.name(WORKER), ..Default::default() }).await?;
    expect_no_handover(stage, "an operator's override").await
}
