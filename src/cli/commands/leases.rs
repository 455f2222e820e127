//! The `remuda acquire` and `renew` commands, which manage a lease that is stored in a file between commands.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::execution::RootOptions;
use remuda_client::{Acquire, Client, Error, JobReport, LeaseKey, Outcome, WorkerId};
use remuda_daemon::files;
use remuda_wire::v1::{self, AcquireWorkerResponse, GetLeaseResponse, RenewLeasesResponse};
use remuda_wire::{reasons, state_reasons};
use tonic::Code;

use crate::args::{AcquireArgs, Context, HeldWorkerArgs, LeaseRequestArgs, RenewArgs};
use crate::commands::acquire::inherited_lease_file;
use crate::commands::root::prepare_roots_or_return;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::names;
use crate::output::{self, formatting, streams, waiting};
use crate::state::lease_lookup::{self, FoundLease, LeaseLookupPurpose};
use crate::state::shell_leases::{self, Holder};
use crate::state::{active_leases, lease_file};

/// How long `acquire` waits for the current state of its leases before printing them.
const LEASE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest default TTL of a lease that nothing renews in the background. It leaves time to think or work between
/// commands, each of which renews the lease.
const UNATTENDED_TTL: Duration = Duration::from_secs(15 * 60);
/// How long a non-interactive command waits for a worker if `--wait` is not given.
pub(crate) const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds the acquire request from the command-line options. The job is named after `program` unless `--job` is given.
pub(crate) async fn build_acquire_request(
    client: &Client,
    wanted: &LeaseRequestArgs,
    program: &OsStr,
    wait: Duration,
    ttl: Option<Duration>,
) -> Result<Acquire, Failure> {
    let job = wanted.job.clone().unwrap_or_else(|| names::generate_job_name(program)).parse()?;
    let job_labels = names::parse_labels(&wanted.job_label)?;
    let pool = names::resolve_pool_or_worker(client, wanted.pool.as_deref()).await?;
    let request = Acquire {
        job_labels,
        selector: wanted.selector.clone(),
        ttl,
        wait,
        priority: wanted.priority,
        ..Acquire::new(pool, job)
    };
    Ok(wanted.root.image.iter().fold(request, Acquire::preferring_image))
}

pub(crate) async fn run_acquire_command(context: &Context, args: AcquireArgs) -> Result<(), Failure> {
    let client = context.client()?.held_by(&user_at_host());
    let wait = waiting::wait_timeout(args.wait, Duration::ZERO);
    let mut request = build_acquire_request(&client, &args.wanted, "acquire".as_ref(), wait, args.ttl).await?;
    if request.ttl.is_none() {
        request.ttl = Some(pool_ttl(&client, &request).await.unwrap_or_default().max(UNATTENDED_TTL));
    }

    forget_ended_leases(&client).await?;
    if args.count > 1 {
        return acquire_all(context, &client, &request, &args).await;
    }

    // A lease is useless without its file, so check that the file can be written before acquiring.
    let file = args.file.lease_file.as_deref();
    lease_file::prepare_directory(file)?;
    if let Some(file) = file {
        active_leases::check_file_is_free(&client, file, None).await?;
    }

    let held = acquire_without_renewal(&client, &request, 1, &args.wanted).await?;
    let Some((key, granted)) = held.into_iter().next() else {
        return Err(Failure::other("the cluster's response contains neither a lease nor an error"));
    };

    let path = match store_lease(&client, file, &key).await {
        Ok(path) => path,
        Err(failure) => {
            client.begin_return(&key, JobReport::NotStarted).await?;
            return Err(failure);
        }
    };
    shell_leases::record_leases([&key]);
    if files::is_stream(&path) {
        // The lease has already been printed to stdout, and is the only output.
        return Ok(());
    }

    let worker = formatting::short_name(key.worker.as_str());
    if output::is_interactive(context.output) {
        // The response has the time that is left, which lacks the milliseconds that the acquire has taken.
        let remaining = granted.remaining.unwrap_or_default();
        let seconds = remaining.seconds + i64::from(remaining.nanos > 0);
        let time = formatting::format_duration(Some(prost_types::Duration { seconds, nanos: 0 }));
        return output::print_line(&format!(
            "{worker} is yours for {time} after each command, or until `remuda return`."
        ));
    }
    streams::print_note(format_args!("lease: {}", path.display()));

    let deadline = tokio::time::Instant::now() + LEASE_LOOKUP_TIMEOUT;
    output::print(
        context.output,
        &GetLeaseResponse { header: None, lease: Some(current_lease(&client, &key, granted, deadline).await) },
    )
}

/// Returns the `lease.ttl` of the pool that a request asks, or `None` if it cannot be read. The acquire reports why.
async fn pool_ttl(client: &Client, request: &Acquire) -> Option<Duration> {
    let name = request.pool.as_str().split("/workers/").next()?.to_owned();
    let pool = client.request(v1::GetPoolRequest { name, read: None }).await.ok()?.pool?;
    pool.spec?.lease?.ttl?.try_into().ok()
}

/// Forgets this shell's earlier leases that have ended, so that the next lease is its only one.
async fn forget_ended_leases(client: &Client) -> Result<(), Failure> {
    let requests = shell_leases::of_this_shell();
    let stored = lease_file::list_stored_leases(None).unwrap_or_default();
    for (worker, epoch) in
        requests.iter().filter(|it| it.holder == Holder::Shell && !it.is_orphaned).flat_map(|it| it.unreleased())
    {
        if let Some(lease) = stored.iter().find(|lease| lease.key.epoch == *epoch) {
            let cluster = client.request(v1::GetTimeRequest {}).await?.header.unwrap_or_default().cluster_id;
            if !lease.key.secret.is_for_cluster(&cluster) || active_leases::is_active(client, &lease.key).await? {
                continue;
            }
            lease_file::remove_or_archive(&lease.path, &lease.key);
        }
        shell_leases::release(worker, *epoch);
    }
    Ok(())
}

/// Writes a lease to `file` or to its worker's default file, and returns the path. Fails instead of overwriting an
/// active lease.
async fn store_lease(client: &Client, file: Option<&Path>, key: &LeaseKey) -> Result<PathBuf, Failure> {
    let Some(file) = file else { return lease_file::write(None, key) };
    let _lock = active_leases::lock_directory_of(file).await?;
    active_leases::check_file_is_free(client, file, Some(key)).await?;
    lease_file::write(Some(file), key)
}

/// Acquires `count` workers, preferring those whose agents respond, and prepares their roots. The leases are not
/// renewed in the background.
pub(crate) async fn acquire_without_renewal(
    client: &Client,
    request: &Acquire,
    count: u32,
    wanted: &LeaseRequestArgs,
) -> Result<Vec<(LeaseKey, v1::Lease)>, Failure> {
    let report_unresponsive = |worker: &WorkerId| {
        streams::print_note(format_args!(
            "remuda: the agent of {worker} does not answer: returning this worker and acquiring another"
        ));
    };
    let root = wanted.root.options()?;
    let acquire = async |asked: &_| client.acquire_preferring_reachable(asked, count, report_unresponsive).await;
    let held = acquire_under_free_name(client, request, count, wanted, acquire).await?;
    if root == RootOptions::default() {
        return Ok(held);
    }

    let held = held.into_iter().map(|(key, granted)| (client.hold(key), granted)).collect();
    let held = prepare_roots_or_return(client, request, held, &root).await?;
    for (lease, _) in &held {
        // If this fails, the lease expires a little earlier.
        drop(client.renew(lease.key(), None).await);
        client.stop_renewing(lease);
    }
    Ok(held.into_iter().map(|(lease, granted)| (lease.key().clone(), granted)).collect())
}

/// Runs `acquire` like [`waiting::acquire_with_status`]. If the pool has seen a generated job name before, which
/// happens in a busy pool, tries again with a longer one.
pub(crate) async fn acquire_under_free_name<T>(
    client: &Client,
    request: &Acquire,
    count: u32,
    wanted: &LeaseRequestArgs,
    acquire: impl AsyncFn(&Acquire) -> Result<T, Error>,
) -> Result<T, Failure> {
    shell_leases::record_job(request.job.as_str());
    let is_generated = wanted.job.is_none() || wanted.is_job_generated;
    waiting::acquire_with_status(client, request, count, async |asked| match acquire(asked).await {
        Err(error) if is_generated && error.is(reasons::JOB_ID_USED.name) => {
            let job = format!("{}{}", asked.job, names::random_characters(8)).parse()?;
            acquire(&Acquire { job, ..asked.clone() }).await
        }
        acquired => acquired,
    })
    .await
}

/// Fetches the current state of a lease for display. Falls back to the state at the grant if that fails or the deadline
/// passes.
async fn current_lease(
    client: &Client,
    key: &LeaseKey,
    granted: v1::Lease,
    deadline: tokio::time::Instant,
) -> v1::Lease {
    let lease = tokio::time::timeout_at(deadline, client.lease(&key.worker)).await.ok().and_then(Result::ok);
    lease.filter(|lease| lease.epoch == key.epoch).unwrap_or(granted)
}

/// Acquires several workers at once and writes each lease to its worker's default file.
async fn acquire_all(context: &Context, client: &Client, request: &Acquire, args: &AcquireArgs) -> Result<(), Failure> {
    if args.file.lease_file.is_some() {
        let why = "one lease file cannot hold several leases: omit --lease-file and unset REMUDA_LEASE";
        return Err(Failure::usage(why));
    }
    lease_file::prepare_directory(None)?;
    let held = acquire_without_renewal(client, request, args.count, &args.wanted).await?;
    // Write the files immediately, because a signal before that would leave leases that nobody can return.
    if let Err(failure) = write_lease_files(&held) {
        for (key, _) in &held {
            // If a return fails, the worker is freed when its lease expires.
            let _ = client.begin_return(key, JobReport::NotStarted).await;
        }
        return Err(failure);
    }
    shell_leases::record_leases(held.iter().map(|(key, _)| key));

    let mut answer = AcquireWorkerResponse::default();
    let deadline = tokio::time::Instant::now() + LEASE_LOOKUP_TIMEOUT;
    for (key, granted) in held {
        answer.leases.push(current_lease(client, &key, granted, deadline).await);
    }
    output::print(context.output, &answer)
}

/// Writes a file for each lease. If one cannot be written, none is kept.
fn write_lease_files(held: &[(LeaseKey, v1::Lease)]) -> Result<(), Failure> {
    let mut written = Vec::new();
    for (key, _) in held {
        match lease_file::write(None, key) {
            Ok(path) => written.push((path, key)),
            Err(failure) => {
                written.iter().for_each(|(path, key)| lease_file::remove_or_archive(path, key));
                return Err(failure);
            }
        }
    }
    written.iter().for_each(|(path, _)| streams::print_note(format_args!("lease: {}", path.display())));
    Ok(())
}

/// Finds the lease that the arguments of `renew` or `return` refer to.
pub(super) async fn find_own_lease(client: &Client, held: &HeldWorkerArgs) -> Result<FoundLease, Failure> {
    let worker = held.worker.as_deref();
    lease_lookup::find_lease(client, held.file.lease_file.as_deref(), worker, LeaseLookupPurpose::Holder).await
}

/// Returns the epoch of the lease of a job on a worker, if the lease file or this shell knows it.
pub(super) fn own_epoch(held: &HeldWorkerArgs, worker: &WorkerId, job: &str) -> Option<u64> {
    let file = held.file.lease_file.as_deref().filter(|file| !files::is_stream(file));
    let in_file = file.and_then(|file| lease_file::read_for_worker(file, Some(worker.as_str())).ok());
    let in_file = in_file.filter(|key| key.job.as_str() == job && !lease_file::may_be_rounded(key.epoch));

    shell_leases::unreleased_epoch(Some(worker.as_str()), job).or(in_file.map(|key| key.epoch))
}

pub(crate) async fn renew_lease(context: &Context, args: RenewArgs) -> Result<(), Failure> {
    let client = context.client()?;
    if let (Some(worker), Some(job)) = (&args.held.worker, &args.job) {
        let worker = names::resolve_worker(&client, worker).await?;
        let epoch = args.epoch.or_else(|| own_epoch(&args.held, &worker, job));
        let result = client.renew_by_job(&worker, &job.parse()?, epoch, args.ttl).await?;
        return output::print(context.output, &RenewLeasesResponse { header: None, results: vec![result] });
    }

    let FoundLease { path, key, .. } = find_own_lease(&client, &args.held).await?;
    let result = client.renew(&key, args.ttl).await?;
    if !result.refused.is_empty() {
        // An interrupted lease cannot be renewed, but keep its file so that the worker can still be returned.
        // An enclosing `remuda acquire` would mistake the removal of its file for a return.
        if !result.interrupted && inherited_lease_file(&key).is_none() {
            lease_lookup::remove_file_unless_awaited(&client, &path, &key).await;
        }
        let message = state_reasons::with(key.worker.as_str(), &result.detail);
        let code = reasons::find(&result.refused).map_or(Code::FailedPrecondition, |reason| reason.code);
        return Err(Error::local(&result.refused, code, Outcome::Absent, message).into());
    }
    output::print(context.output, &RenewLeasesResponse { header: None, results: vec![result] })
}
