//! The `remuda return` command, which ends a lease and waits for the worker to be cleaned.
//!
//! A return that presents the lease's secret confirms that the holder has stopped, so a lease-only worker is cleaned at
//! once. Anyone else returns the worker by its job. That includes a user who has access to the secret only because a
//! running `remuda acquire -- CMD` has stored it.

mod wait;

use remuda_client::{Client, LeaseKey, ReturnOptions, WorkerReturnError};
use remuda_daemon::files;
use remuda_wire::reasons;
use remuda_wire::v1::JobOutcome;

use crate::args::{Context, OutcomeArg, ReturnArgs};
use crate::commands::acquire::{inherited_lease_file, predates_enclosing_command, report_own_return};
use crate::commands::leases::find_own_lease;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::names;
use crate::output::streams::print_note;
use crate::state::{lease_file, lease_lookup, unique_leases};
use wait::{BegunReturn, Holder};

pub(crate) async fn return_worker(context: &Context, args: ReturnArgs) -> Result<(), Failure> {
    let client = context.client()?.held_by(&user_at_host());
    let begun = match job_without_lease_file(&client, &args).await? {
        Some((worker, job)) => return_by_job(&client, worker, job, &args).await,
        None => return_from_lease_file(&client, &args).await,
    };
    if begun.is_err() && args.epoch.is_some_and(lease_file::may_be_rounded) {
        print_note("remuda: a JSON tool may have rounded --epoch; `remuda jobs NAME -o json` has it as a string");
    }
    let begun = begun?;

    if let Some(status) = args.exit_code.filter(|status| u8::try_from(*status).is_err()) {
        print_note(format_args!("remuda: status {status} is above 255, so it counts as a failure without a number"));
    }

    let may_declare =
        args.exit_code.is_some() || matches!(args.outcome, Some(OutcomeArg::Broken | OutcomeArg::DoNotReuse));
    if args.no_wait {
        begun.report_without_waiting(&client, context.output).await
    } else {
        begun.wait_and_report(&client, context.output, may_declare).await
    }
}

/// Returns the worker and job names given to `remuda return`, if they are the only way to identify the lease.
///
/// Returns `None` if either name is missing. Also returns `None` if a lease file was given, or if a stored one matches.
async fn job_without_lease_file<'a>(
    client: &Client,
    args: &'a ReturnArgs,
) -> Result<Option<(&'a str, &'a str)>, Failure> {
    let worker = args.held.worker.as_deref();
    let job = args.job.as_deref().filter(|_| args.held.file.lease_file.is_none());
    let Some((worker, job)) = worker.zip(job) else { return Ok(None) };

    let stored = lease_file::list_stored_leases(Some(worker)).unwrap_or_default();
    for lease in stored.iter().filter(|lease| describe_mismatch(&lease.key, args).is_none()) {
        let is_identified = args.epoch.is_some() || inherited_lease_file(&lease.key).is_some();
        if is_identified || !lease_lookup::is_superseded(client, lease).await? {
            return Ok(None);
        }
    }
    Ok(Some((worker, job)))
}

/// Describes how a lease differs from `--job` or `--epoch`. Returns `None` if it matches them.
fn describe_mismatch(key: &LeaseKey, args: &ReturnArgs) -> Option<String> {
    if args.job.as_ref().is_some_and(|job| job != key.job.as_str()) {
        return Some(format!("belongs to another job, {}", key.job));
    }

    // A file that the caller has named identifies the lease by its secret, so an epoch from that file may be rounded.
    let is_file_given = args.held.file.lease_file.is_some();
    let matches = |epoch| epoch == key.epoch || (is_file_given && lease_file::is_same_or_rounded(epoch, key.epoch));
    args.epoch.is_some_and(|epoch| !matches(epoch)).then(|| format!("has another epoch, {}", key.epoch))
}

async fn return_by_job(client: &Client, worker: &str, job: &str, args: &ReturnArgs) -> Result<BegunReturn, Failure> {
    let worker = names::resolve_worker(client, worker).await?;
    let returned = client.return_worker_by_job(&worker, &job.parse()?, return_options(args)).await?;
    if returned.already_returned {
        print_note(format_args!("remuda: the worker of {job} had already been returned"));
    }
    Ok(BegunReturn { worker, name: returned.return_name, holder: Holder::Unknown })
}

async fn return_from_lease_file(client: &Client, args: &ReturnArgs) -> Result<BegunReturn, Failure> {
    let (path, key) = find_own_lease(client, &args.held).await?;
    if let Some(mismatch) = describe_mismatch(&key, args) {
        return Err(Failure::usage(format!("the lease in {} {mismatch}", files::name(&path).display())));
    }

    let is_file_given = args.held.file.lease_file.is_some();
    let is_named = args.held.worker.is_some() || args.job.is_some() || args.epoch.is_some();
    if !is_file_given && !is_named && predates_enclosing_command(&key) {
        return Err(Failure::usage(format!(
            "{} was leased outside this script, so name the worker to return",
            key.worker
        )));
    }

    let inherited = if is_file_given { None } else { inherited_lease_file(&key) };
    if !is_file_given && inherited.is_none() && args.job.is_none() && args.epoch.is_none() {
        unique_leases::check_may_guess(client, &key).await?;
    }

    let is_found_by_job = args.job.is_some() && !is_file_given && inherited.is_none();
    if is_found_by_job && args.epoch.is_none() {
        client.warn_if_job_id_is_reused(&key.worker, &key.job, key.epoch).await;
    }

    let speaks_for_holder = is_file_given || inherited.is_some() || args.work_stopped;
    if !speaks_for_holder && lease_file::is_used_by_local_command(&path) {
        // The running `remuda acquire -- CMD` then stops CMD, and tells the cluster that the work has stopped.
        let options = return_options(args).epoch(key.epoch);
        let name = client.return_worker_by_job(&key.worker, &key.job, options).await?.return_name;
        return Ok(BegunReturn { worker: key.worker, name, holder: Holder::LocalCommand });
    }

    if is_found_by_job
        && !args.work_stopped
        && client.lease(&key.worker).await.is_ok_and(|lease| lease.commands_disabled)
    {
        print_note("remuda: this machine has the job's lease file, so this return implies --work-stopped");
    }

    let begun = client.begin_return_with_exit_status(&key, job_outcome(args.outcome), args.exit_code).await;
    if begun.is_ok() {
        report_own_return(&key.worker, key.epoch);
    }
    // The removal of the inherited file also tells `remuda acquire` that the worker was returned, and was not lost.
    if begun.is_ok() || (matches!(begun, Err(WorkerReturnError::Stale(_))) && inherited_lease_file(&key).is_none()) {
        inherited.iter().chain([&path]).for_each(|file| lease_file::remove_or_archive(file, &key));
    }

    // The cluster recognizes only the last lease's secret, but it remembers the returns of earlier jobs.
    if is_found_by_job
        && matches!(&begun, Err(WorkerReturnError::Stale(error)) if error.is(reasons::STALE_LEASE.name))
        && let Ok(returned) =
            client.return_worker_by_job(&key.worker, &key.job, return_options(args).epoch(key.epoch)).await
    {
        return Ok(BegunReturn { worker: key.worker, name: returned.return_name, holder: Holder::Unknown });
    }
    Ok(BegunReturn { worker: key.worker, name: begun?, holder: Holder::Stopped })
}

fn return_options(args: &ReturnArgs) -> ReturnOptions {
    ReturnOptions::default()
        .outcome(job_outcome(args.outcome))
        .exit_status(args.exit_code)
        .epoch(args.epoch)
        .work_stopped(args.work_stopped)
        .no_wait()
}

fn job_outcome(outcome: Option<OutcomeArg>) -> JobOutcome {
    match outcome {
        None => JobOutcome::Unspecified,
        Some(OutcomeArg::Success) => JobOutcome::Success,
        Some(OutcomeArg::Failure) => JobOutcome::Failure,
        Some(OutcomeArg::Broken) => JobOutcome::Broken,
        Some(OutcomeArg::DoNotReuse) => JobOutcome::DoNotReuse,
    }
}
