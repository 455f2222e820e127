//! The lifecycle scripts that send late declarations and operators' orders, and then give the cluster every chance to
//! forget them.
//!
//! They record what was acknowledged, so the `obligations` checker verifies it even if a fault interrupts the script.

use remuda_wire::v1::worker::State::{self, Available, Busy, Cleaning, Maintenance, Ready, Retired};
use remuda_wire::v1::{self, JobOutcome};

use super::stage::{FOREVER, Failure, Stage, Step, expect};
use super::states::{SHORT, maintain, retire};
use crate::history::observations::{Detail, Obligation};
use crate::plan::pools::short_name;

/// The only worker of the script with late declarations.
const WORKER: &str = "a";

/// The point after a lease's return at which its declaration arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrival {
    DuringHandover,
    DuringCleaning,
    AfterFailedCleaning,
    WhileAvailable,
    DuringNextLease,
}

const ARRIVALS: [Arrival; 5] = [
    Arrival::DuringHandover,
    Arrival::DuringCleaning,
    Arrival::AfterFailedCleaning,
    Arrival::WhileAvailable,
    Arrival::DuringNextLease,
];

/// The call that carries a declaration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReturnCall {
    WithSecret,
    ByJob,
    ByJobWithWorkStopped,
}

/// Chooses a case by a lease's epoch. All clients draw epochs from one counter, so the choice varies between attempts.
fn choose<T: Copy>(cases: &[T], epoch: u64) -> T {
    cases[usize::try_from(epoch % cases.len() as u64).expect("the remainder is less than a length")]
}

pub(super) fn revision_of(header: Option<v1::ResponseHeader>) -> Step<u64> {
    header.map(|header| header.revision).ok_or_else(|| Failure::Unexpected("a response has no header".into()))
}

fn record_imposed(stage: &Stage, worker: &str, obligation: Obligation, header: Option<v1::ResponseHeader>) -> Step {
    stage.record(&Detail::Imposed {
        worker: short_name(&stage.name(worker)),
        obligation,
        revision: revision_of(header)?,
        source: None,
    })
}

/// Resumes a worker, which must then be Available after a cleaning.
pub(super) async fn revoke(stage: &Stage, worker: &str) -> Step {
    // This is recorded first, because the resume may take effect even if its response is lost.
    let name = stage.name(worker);
    let read = stage.request(v1::GetWorkerRequest { name: name.clone(), read: None }).await?;
    stage.record(&Detail::Revoking { worker: short_name(&name), after: revision_of(read.header)?, source: None })?;

    stage.write(v1::ResumeWorkerRequest { name, ..Default::default() }).await?;
    stage.clean(worker, Available).await
}

/// Returns a lease, which may have ended. The result is the response's header, or `None` if the call is refused.
async fn send_return(
    stage: &Stage,
    lease: &v1::Lease,
    call: ReturnCall,
    outcome: JobOutcome,
) -> Step<Option<v1::ResponseHeader>> {
    if call == ReturnCall::WithSecret {
        return Ok(stage.try_write(stage.return_request(lease, outcome)).await?.and_then(|response| response.header));
    }

    let request = v1::ReturnWorkerToPoolRequest {
        worker: lease.worker.clone(),
        job_id: lease.job_id.clone(),
        epoch: lease.epoch,
        outcome: outcome.into(),
        work_stopped: call == ReturnCall::ByJobWithWorkStopped,
        ..Default::default()
    };
    Ok(stage.try_request(request).await?.and_then(|response| response.header))
}

/// Sends a declaration for a lease that has been returned. Returns `true` if it is acknowledged.
async fn declare(stage: &Stage, worker: &str, lease: &v1::Lease, call: ReturnCall, outcome: JobOutcome) -> Step<bool> {
    let Some(header) = send_return(stage, lease, call, outcome).await? else { return Ok(false) };

    let obligation = if outcome == JobOutcome::Broken { Obligation::Broken } else { Obligation::DoNotReuse };
    record_imposed(stage, worker, obligation, Some(header))?;
    Ok(true)
}

/// Reports the worker as clean if it is being cleaned.
pub(super) async fn finish_cleaning(stage: &Stage, worker: &str) -> Step {
    if stage.read(worker).await?.0.state() == Cleaning { stage.report(worker, |_| {}).await } else { Ok(()) }
}

/// Runs a job whose declaration follows its return, and checks that the worker ends up in `state`. Returns the lease.
async fn declare_late(stage: &mut Stage, arrival: Arrival, outcome: JobOutcome, state: State) -> Step<v1::Lease> {
    stage.lease(WORKER, "").await?;
    let lease = stage.latest_lease(WORKER);
    let first_call = if arrival == Arrival::DuringHandover { ReturnCall::ByJob } else { ReturnCall::WithSecret };
    expect(send_return(stage, &lease, first_call, JobOutcome::Success).await?.is_some(), "a return was refused")?;

    match arrival {
        Arrival::DuringHandover | Arrival::DuringCleaning => {}
        Arrival::AfterFailedCleaning => stage.report(WORKER, |receipt| receipt.generation += 1).await?,
        Arrival::WhileAvailable => stage.clean(WORKER, Available).await?,
        Arrival::DuringNextLease => {
            stage.clean(WORKER, Available).await?;
            stage.lease(WORKER, "").await?;
        }
    }

    let call = choose(&[ReturnCall::WithSecret, ReturnCall::ByJob, ReturnCall::ByJobWithWorkStopped], lease.epoch);
    let declaration = format!("the declaration {outcome:?} ({call:?}, {arrival:?})");
    expect(declare(stage, WORKER, &lease, call, outcome).await?, format!("{declaration} was refused"))?;

    match arrival {
        Arrival::DuringHandover if call == ReturnCall::ByJob => stage.end_lease(WORKER, JobOutcome::Success).await?,
        Arrival::AfterFailedCleaning => {
            let reason = stage.read(WORKER).await?.0.maintenance.unwrap_or_default().reason;
            expect(reason == "DECLARED_BROKEN", format!("the worker's reason is {reason} after {declaration}"))?;
        }
        Arrival::DuringNextLease => {
            stage.expect_state(WORKER, Busy, &declaration).await?;
            stage.end_lease(WORKER, JobOutcome::Success).await?;
        }
        Arrival::DuringHandover | Arrival::DuringCleaning | Arrival::WhileAvailable => {}
    }

    finish_cleaning(stage, WORKER).await?;
    stage.expect_state(WORKER, state, &declaration).await?;
    Ok(lease)
}

/// A declaration for the last returned lease takes effect in any state, but only once. One for an older lease fails.
pub(super) async fn late_declarations(stage: &mut Stage) -> Step {
    stage.agent.report.missing_capabilities = vec!["commands".into()];
    stage.create(Stage::settings(), &[WORKER]).await?;
    stage.lease(WORKER, "").await?;
    let oldest = stage.latest_lease(WORKER);
    stage.recycle(WORKER).await?;

    for arrival in ARRIVALS {
        let lease = declare_late(stage, arrival, JobOutcome::Broken, Maintenance).await?;
        revoke(stage, WORKER).await?;
        send_return(stage, &lease, ReturnCall::ByJob, JobOutcome::Broken).await?;
        stage.expect_state(WORKER, Available, "the duplicate of a declaration that was revoked").await?;
    }

    let is_acknowledged = declare(stage, WORKER, &oldest, ReturnCall::ByJob, JobOutcome::Broken).await?;
    expect(!is_acknowledged, "a declaration for an older lease was acknowledged")?;

    // A worker in Maintenance would stay there instead of being retired.
    let arrivals: Vec<_> = ARRIVALS.into_iter().filter(|arrival| *arrival != Arrival::AfterFailedCleaning).collect();
    declare_late(stage, choose(&arrivals, oldest.epoch), JobOutcome::DoNotReuse, Retired).await.map(drop)
}

/// Imposes an obligation on a worker whose latest lease has been returned.
pub(super) async fn impose(stage: &Stage, worker: &str, obligation: Obligation) -> Step {
    let name = stage.name(worker);
    let header = match obligation {
        Obligation::Maintenance => stage.write(maintain(stage, worker)).await?.header,
        Obligation::Retirement => stage.write(retire(stage, worker)).await?.header,
        Obligation::Cordon => stage.write(v1::CordonWorkerRequest { name, ..Default::default() }).await?.header,
        Obligation::Drain => {
            let then = v1::Then::Maintenance.into();
            stage.write(v1::DrainWorkerRequest { name, deadline: FOREVER, then, ..Default::default() }).await?.header
        }
        Obligation::Broken | Obligation::DoNotReuse => {
            let outcome = if obligation == Obligation::Broken { JobOutcome::Broken } else { JobOutcome::DoNotReuse };
            let is_acknowledged =
                declare(stage, worker, &stage.latest_lease(worker), ReturnCall::ByJob, outcome).await?;
            return expect(is_acknowledged, format!("the late declaration for {name} was refused"));
        }
    };
    record_imposed(stage, worker, obligation, header)
}

/// Orders and declarations outlast an absence that exceeds every retention time, whichever agent ends it.
pub(super) async fn long_absence(stage: &mut Stage) -> Step {
    let cases = [
        ("maintained", Obligation::Maintenance, Maintenance),
        ("to-be-maintained", Obligation::Maintenance, Maintenance),
        ("drained", Obligation::Drain, Maintenance),
        ("cordoned", Obligation::Cordon, Ready),
        ("to-be-retired", Obligation::Retirement, Retired),
        ("broken", Obligation::Broken, Maintenance),
        ("not-reusable", Obligation::DoNotReuse, Retired),
    ];
    let workers: Vec<_> = cases.iter().map(|(worker, ..)| *worker).chain(["ordinary"]).collect();
    let retention = Some(v1::RetentionSettings { lost: Some(SHORT), retired: Some(SHORT), ..Default::default() });
    // If "stays" first appeared while "broken" is missing, it would inherit the report of damage.
    stage.create(v1::PoolSpec { retention, ..Stage::settings() }, &[&workers[..], &["stays"]].concat()).await?;

    for (worker, obligation, _) in cases {
        stage.lease(worker, "").await?;
        stage.end_lease(worker, JobOutcome::Success).await?;
        impose(stage, worker, obligation).await?;
    }
    stage.clean("maintained", Maintenance).await?;

    stage.report_workers(&["stays"]).await?;
    let list = v1::ListWorkersRequest { parent: stage.pool.clone(), ..Default::default() };
    while stage.request(list.clone()).await?.workers.iter().any(|worker| worker.name != stage.name("stays")) {
        stage.pause().await?;
    }

    if choose(&[false, true], stage.epoch("broken")) {
        std::mem::swap(&mut stage.agent, &mut stage.other_agent);
    }
    stage.agent.report.missing_capabilities.clear();
    stage.report_workers(&workers).await?;
    for worker in &workers {
        finish_cleaning(stage, worker).await?;
    }

    for (worker, _, state) in cases {
        stage.expect_state(worker, state, "a long absence").await?;
    }
    stage.expect_state("ordinary", Available, "a long absence").await?;
    revoke(stage, "maintained").await?;
    revoke(stage, "broken").await
}
