//! Collects a job's result files after its processes have ended, however they ended, unless its client has already
//! fetched them.
//!
//! The results are the output of one more command under the lease, which runs as the job's user and sees the job's
//! files. When a detached job ends by itself, `worker::execution::detached` starts that command. Otherwise, or if
//! the agent ends its jobs, [`end_job_and_collect_results`] does, just before the lease is closed to new commands:
//!
//! ```text
//!   SIGTERM ──grace──> SIGKILL ──> results command ──> step `stop`: close the lease, end its root
//! ```
//!
//! Invariants
//! * The results command is started at most once per lease.
//! * A failure to collect results never fails a cleaning run.

use std::io;
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;

use crate::host::LeasePaths;
use crate::processes::{self, StepControl, StepError, StepTally, spawn_blocking_in_span};
use crate::supervisor::commands::{DetachedJob, RESULTS_EXECUTION_ID};
use crate::supervisor::{self, ExecutionState, HelperWork, JobSpec};
use crate::transfer::{self, Task};

/// How long to wait for processes to exit after SIGKILL. Any that remain are left to the `stop` step, which can kill
/// whole cgroups.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether the command that collects a job's result files has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the record of the lease's job if its result files are being collected or still can be, and `None`
/// otherwise.
pub(crate) fn job_awaiting_results(lease: &LeasePaths) -> Option<DetachedJob> {
    let job = DetachedJob::read_any(lease).filter(|job| !job.results.is_empty())?;
    (lease.roots().host().archives_job_output() && !supervisor::is_lease_closed(lease)).then_some(job)
}

/// Ends the job's processes, so that its result files no longer change. The agent then collects those files with a
/// command that runs in the same lease. Once that command has started, this function ends no process, because it would
/// end the command too.
pub(crate) async fn end_job(lease: &LeasePaths, grace: Duration, cancel: &CancellationToken) -> StepTally {
    let lease = lease.clone();
    let control = StepControl::new(grace + KILL_TIMEOUT, cancel);
    let ending = spawn_blocking_in_span(move || {
        // This directory is created before the command's first process.
        let records = lease.execution(Some(RESULTS_EXECUTION_ID)).records();
        let mut tally = StepTally::default();
        match processes::end_job_processes(&lease, grace, &control, &mut tally, || records.exists()) {
            Ok(()) | Err(StepError::Cancelled) => {}
            Err(error) => {
                tracing::warn!(
                    worker = lease.roots().worker(),
                    %error,
                    "cannot end a job before collecting its results"
                );
            }
        }
        tally
    });
    ending.await.unwrap_or_default()
}

/// Ends a job and collects its result files, if the client requested any. Returns what was done to its
/// processes.
///
/// Collecting may take half of the time that is left until `deadline` once the processes have ended. The caller must
/// make sure that no other command is being started under the lease, and must stop the lease afterwards.
pub(crate) async fn end_job_and_collect_results(
    lease: &LeasePaths,
    grace: Duration,
    deadline: Instant,
    cancel: &CancellationToken,
) -> StepTally {
    let Some(job) = job_awaiting_results(lease) else { return StepTally::default() };
    if let Err(error) = supervisor::mark_lease_ended(lease) {
        // The job's exit would look like its own. Without results, the `stop` step ends it properly.
        tracing::warn!(worker = lease.roots().worker(), epoch = lease.epoch(), %error, "cannot collect a job's results");
        return StepTally::default();
    }
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let tally = end_job(lease, processes::grace_within(grace, time_left()), cancel).await;
    match run_results_command(lease, job, &StepControl::new(time_left() / 2, cancel)).await {
        Ok(()) | Err(StepError::Cancelled) => {}
        Err(error) => {
            let worker = lease.roots().worker();
            tracing::warn!(worker, epoch = lease.epoch(), %error, "cannot collect all results of a job");
        }
    }
    tally
}

/// Starts the command that collects a job's result files, unless that has been done, and waits for it to exit.
async fn run_results_command(lease: &LeasePaths, job: DetachedJob, control: &StepControl) -> Result<(), StepError> {
    control.check()?;
    if !supervisor::has_prepared_execution(lease)? {
        // The job never started.
        return Ok(());
    }

    let execution = lease.execution(Some(RESULTS_EXECUTION_ID));
    if supervisor::start_result_if_decided(&execution)?.is_none() {
        let spec = JobSpec {
            job: job.job,
            command: job.results.iter().map(|path| transfer::encode_argument(path)).collect(),
            helper: Some(HelperWork::Copy(Task::Results)),
            secret_sha256: Sha256::digest(&job.secret).to_vec(),
            ..JobSpec::default()
        };
        supervisor::start(&execution, &spec, supervisor::extra_directories(lease), None)
            .await
            .map_err(io::Error::other)?;
    }

    while matches!(supervisor::execution_state(&execution)?, ExecutionState::Running { .. }) {
        control.check()?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
