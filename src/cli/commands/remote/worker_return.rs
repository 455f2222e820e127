//! Returns a worker to its pool after a job, and optionally waits for it to be cleaned.

use std::pin::pin;
use std::time::Duration;

use remuda_client::{Client, JobReport, Lease, WorkerReturnError};
use remuda_wire::v1::JobOutcome;

use super::lease_terms::{LeaseTerms, fetch_job};
use crate::commands::copy::JobFiles;
use crate::error::{EXIT_OUTCOME_UNKNOWN, EXIT_UNREACHABLE, Failure};
use crate::signals::TerminationSignals;

/// How long `--wait-clean` waits. This covers a pool's default number of cleaning attempts and the pauses between them.
const WAIT_CLEAN_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// How long to wait for a worker's cleaning after the cluster has accepted its return.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CleaningWaitMode {
    No,
    /// Wait briefly, so that the next job can find this job's caches.
    Caches,
    Clean,
}

impl CleaningWaitMode {
    pub(crate) fn for_job_files(files: &JobFiles) -> Self {
        if files.project().is_some() { Self::Caches } else { Self::No }
    }
}

/// Gives a leased worker back to its pool, and waits for its cleaning as `wait` specifies. If a signal interrupts that
/// wait, returns the signal's number.
///
/// Before the return is committed, it takes two signals to abort, because otherwise the worker stays leased until its
/// lease expires.
///
/// `result` is the job's outcome and exit code, or `None` if we failed before anything was started.
pub(crate) async fn return_worker(
    client: &Client,
    lease: &Lease,
    result: impl Into<Option<(JobOutcome, Option<u8>)>>,
    wait: CleaningWaitMode,
    signals: &mut TerminationSignals,
) -> Result<Option<i32>, Failure> {
    let worker = lease.worker();
    let result = result.into();
    let mut begun = pin!(async {
        let report = match result {
            Some((outcome, exit_code)) => JobReport::Ran(outcome, exit_code.map(u32::from)),
            None => JobReport::NotStarted,
        };
        let begun = client.begin_return(lease.key(), report).await;
        begun.map_err(Failure::from).inspect_err(|failure| {
            // Without this note, the error would read as if the job had never reached the cluster.
            if let Some((_, Some(status))) = result
                && matches!(failure.status(), EXIT_UNREACHABLE | EXIT_OUTCOME_UNKNOWN)
            {
                crate::output::streams::print_note(format_args!(
                    "remuda: the job ran and exited with status {status}, but the return of {worker} was not confirmed"
                ));
            }
        })
    });

    let begun = tokio::select! {
        name = &mut begun => name,
        _ = signals.next() => {
            crate::output::streams::print_note(format_args!(
                "remuda: returning {worker}; interrupt again to exit without returning it"
            ));
            tokio::select! {
                name = &mut begun => name,
                _ = signals.next() => {
                    return Err(Failure::other(format!(
                        "{worker} was not returned; it becomes free when its lease expires"
                    )));
                }
            }
        }
    };

    if let (Err(Failure::Return(WorkerReturnError::Stale(_))), CleaningWaitMode::Clean) = (&begun, wait) {
        wait_for_cleaning_of_ended_lease(client, lease, signals).await;
    }
    wait_for_cleaning(client, lease, &begun?, wait, signals).await
}

/// Reports a failed return that does not affect the exit status.
pub(crate) fn warn_of_failed_return(lease: &Lease, failure: &Failure) {
    crate::output::streams::print_note(format_args!(
        "warning: cannot return {}, which becomes free without a return: {}",
        lease.worker(),
        remuda_daemon::escape::line(&failure.message())
    ));
}

/// Waits for the cleaning that followed a stop, an expiry or someone else's return. The caller reports the end of the
/// lease, so problems with the cleaning are only printed.
async fn wait_for_cleaning_of_ended_lease(client: &Client, lease: &Lease, signals: &mut TerminationSignals) {
    let name = fetch_job(client, lease.key()).await.map(|job| job.return_name).filter(|name| !name.is_empty());
    let Some(name) = name else {
        return crate::output::streams::print_note(format_args!(
            "remuda: cannot wait until {} is clean, because the cluster has not named its cleaning",
            lease.worker()
        ));
    };

    if let Err(failure) = wait_for_cleaning(client, lease, &name, CleaningWaitMode::Clean, signals).await {
        failure.print();
    }
}

/// Waits for the cleaning of the return `name`, as `wait` specifies. If a signal interrupts the wait, returns the
/// signal's number.
async fn wait_for_cleaning(
    client: &Client,
    lease: &Lease,
    name: &str,
    wait: CleaningWaitMode,
    signals: &mut TerminationSignals,
) -> Result<Option<i32>, Failure> {
    let waited = async {
        match wait {
            CleaningWaitMode::No => {}
            CleaningWaitMode::Caches => LeaseTerms::new(client, lease.worker()).wait_for_cleaning_if_cached(name).await,
            CleaningWaitMode::Clean => return client.finish_return(name, WAIT_CLEAN_TIMEOUT).await.map(drop),
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = waited => Ok(ended.map(|()| None)?),
        signal = signals.next() => {
            crate::output::streams::print_note(format_args!(
                "remuda: no longer waiting for {name}; the worker's cleaning continues"
            ));
            Ok(Some(signal))
        }
    }
}
