//! The `remuda return` command, which ends a lease and waits for the worker to be cleaned.
//!
//! The holder returns a worker with the lease's secret, which confirms that its work has stopped. That is whoever names
//! the lease's file, or the shell that has acquired the lease. Anyone else returns the worker by its job.

mod wait;

use remuda_client::{Client, JobReport, LeaseKey, ReturnOptions, WorkerReturnError};
use remuda_daemon::files;
use remuda_wire::reasons;
use remuda_wire::v1::JobOutcome;

use crate::args::{Context, OutcomeArg, ReturnArgs};
use crate::commands::acquire::{inherited_lease_file, report_own_return};
use crate::commands::leases::{find_own_lease, own_epoch};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::names;
use crate::output::streams::print_note;
use crate::state::lease_lookup::{self, FoundLease, LeaseLookupPurpose};
use crate::state::{lease_file, shell_leases};
use wait::{BegunReturn, Holder};

pub(crate) async fn return_worker(context: &Context, args: ReturnArgs) -> Result<(), Failure> {
    let client = context.client()?.held_by(&user_at_host());
    let begun = begin_return(&client, &args).await;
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

async fn begin_return(client: &Client, args: &ReturnArgs) -> Result<BegunReturn, Failure> {
    let file = &args.held.file;
    let named = args.held.worker.as_deref().zip(args.job.as_deref());
    let Some((worker, job)) = named.filter(|_| file.lease_file.is_none() || file.is_inherited()) else {
        return return_found_lease(client, find_own_lease(client, &args.held).await?, args).await;
    };

    // The worker and the job are named, so a lease that the shell happens to have counts only if it is that one.
    let inherited = file.lease_file.as_deref().filter(|file| {
        files::is_stream(file)
            || lease_lookup::read_own_file(file, Some(worker)).is_ok_and(|key| describe_mismatch(&key, args).is_none())
    });
    let own = lease_lookup::partition_stored_leases(Some(worker)).unwrap_or_default().0;
    if inherited.is_some() || own.iter().any(|lease| describe_mismatch(&lease.key, args).is_none()) {
        let found = lease_lookup::find_lease(client, inherited, Some(worker), LeaseLookupPurpose::Holder).await?;
        return return_found_lease(client, found, args).await;
    }
    return_by_job(client, worker, job, args).await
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
    let options = return_options(args).epoch(args.epoch.or_else(|| own_epoch(&args.held, &worker, job)));
    let returned = client.return_worker_by_job(&worker, &job.parse()?, options).await?;
    shell_leases::release(worker.as_str(), returned.epoch);
    if returned.already_returned {
        print_note(format_args!("remuda: the worker of {job} had already been returned"));
    }
    Ok(BegunReturn { worker, name: returned.return_name, holder: Holder::Unknown })
}

async fn return_found_lease(client: &Client, found: FoundLease, args: &ReturnArgs) -> Result<BegunReturn, Failure> {
    let FoundLease { path, key, is_holder } = found;
    if let Some(mismatch) = describe_mismatch(&key, args) {
        return Err(Failure::usage(format!("the lease in {} {mismatch}", files::name(&path).display())));
    }

    if !is_holder && !args.work_stopped {
        // The command that holds the lease then stops its work, and tells the cluster.
        let options = return_options(args).epoch(key.epoch);
        let name = client.return_worker_by_job(&key.worker, &key.job, options).await?.return_name;
        return Ok(BegunReturn { worker: key.worker, name, holder: Holder::LocalCommand });
    }

    let begun = client.begin_return(&key, JobReport::Ran(job_outcome(args.outcome), args.exit_code)).await;
    if begun.is_ok() {
        report_own_return(&key.worker, key.epoch);
        shell_leases::release(key.worker.as_str(), key.epoch);
    }
    // The removal of the inherited file also tells `remuda acquire` that the worker was returned, and was not lost.
    let inherited = inherited_lease_file(&key);
    if begun.is_ok() || (matches!(begun, Err(WorkerReturnError::Stale(_))) && inherited.is_none()) {
        inherited.iter().chain([&path]).for_each(|file| lease_file::remove_or_archive(file, &key));
    }

    // The cluster recognizes only the last lease's secret, but it remembers the returns of earlier jobs.
    if args.job.is_some()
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
