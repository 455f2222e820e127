//! Decides which lease a command refers to: the one in the given file, the one for the given worker, or else the only
//! one held.
//!
//! ```text
//!   lease files ──match the name──> belong to the target cluster ──one───> use it
//!                                                                └─more──> still active ──one──> use it
//! ```
//!
//! Workers in two clusters may have the same name, and `exec` connects directly to the agent recorded in the file. Only
//! leases of the target cluster are therefore considered. Any replica can report its cluster's ID, even without a
//! leader. The files themselves are handled by `lease_file.rs`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{CallOptions, Client, Error, LeaseKey, Outcome};
use remuda_wire::reasons;
use remuda_wire::v1::{
    Consistency, GetJobRequest, GetLeaseRequest, GetWorkerRequest, ListEndedJobsRequest, ReadOptions, job,
};
use tonic::Code;

use crate::error::Failure;
use crate::output::formatting;
use crate::output::streams::print_note;
use crate::state::lease_file::{self, StoredLease};

/// The timeout for checking that an explicitly given lease file belongs to the target cluster. If the check times out,
/// the file is used anyway.
const EXPLICIT_FILE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for checking that a stored lease belongs to the target cluster before it is renewed or returned. It
/// matches the timeout of the return itself.
const RENEW_OR_RETURN_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for looking up an epoch that may have been rounded. It allows for a change of leader.
const EXACT_EPOCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The purpose for which a lease is looked up, which determines the leases that are considered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseLookupPurpose {
    /// Running a command or copying files alongside the job, without ending the lease.
    Work,
    /// The lease is needed to renew it or to give its worker back. Leases of running commands such as `remuda run` are
    /// skipped, because those commands give their workers back themselves.
    Holder,
}

impl LeaseLookupPurpose {
    /// Returns the timeouts for checking that a lease belongs to the target cluster. Renewals and returns wait longer,
    /// because a failed return leaves the worker unavailable until its lease expires.
    fn timeouts(self) -> CallOptions {
        match self {
            Self::Work => CallOptions::default(),
            Self::Holder => CallOptions::within(RENEW_OR_RETURN_CHECK_TIMEOUT),
        }
    }
}

/// Finds the lease that a command refers to, and returns it with the path of its file.
pub(crate) async fn find_lease(
    client: &Client,
    file: Option<&Path>,
    worker: Option<&str>,
    purpose: LeaseLookupPurpose,
) -> Result<(PathBuf, LeaseKey), Failure> {
    if let Some(path) = file {
        let mut key = lease_file::read_for_worker(path, worker)?;
        if lease_file::may_be_rounded(key.epoch) {
            key.epoch = find_exact_epoch(client, &key).await.unwrap_or(key.epoch);
        }

        return match belongs_to_cluster(client, &key, CallOptions::within(EXPLICIT_FILE_CHECK_TIMEOUT)).await {
            Ok(false) => Err(lease_not_in_cluster_error(path, &key)),
            Ok(true) | Err(_) => Ok((path.to_owned(), key)),
        };
    }

    let mut stored = lease_file::list_stored_leases(worker)?;
    stored.retain(|candidate| worker.is_some() || purpose == LeaseLookupPurpose::Work || !candidate.is_running);
    let mut candidates = Vec::new();
    let mut elsewhere = None;
    for candidate in stored {
        match belongs_to_cluster(client, &candidate.key, purpose.timeouts()).await {
            Ok(true) => candidates.push(candidate),
            Ok(false) => elsewhere = Some(lease_not_in_cluster_error(&candidate.path, &candidate.key)),
            Err(error) => return Err(unverified_lease_error(&candidate, &error)),
        }
    }

    if candidates.len() > 1 {
        candidates = retain_active_leases(client, candidates).await;
    }

    match (candidates.len(), worker) {
        (1, _) => Ok(candidates
            .pop()
            .map(|candidate| (candidate.path, candidate.key))
            .expect("the list has exactly one candidate")),
        (0, Some(worker)) => Err(elsewhere.unwrap_or_else(|| no_lease_for_worker_error(worker, purpose))),
        (0, None) => Err(no_lease_held_error()),
        (_, Some(worker)) => {
            Err(Failure::usage(format!("several pools have a worker {worker}; name it as POOL/WORKER")))
        }
        (_, None) => {
            Err(Failure::usage(format!("you hold several workers, so name one: {}", format_worker_names(&candidates))))
        }
    }
}

/// Returns the true epoch of a lease whose file has passed through a JSON tool that rounds large numbers. Returns
/// `None` unless the worker's current lease has another epoch and accepts the file's secret.
async fn find_exact_epoch(client: &Client, key: &LeaseKey) -> Option<u64> {
    let request = GetLeaseRequest { worker: key.worker.to_string(), read: None };
    let response = client.request_with(CallOptions::within(EXACT_EPOCH_TIMEOUT), request).await.ok()?.answer;
    let epoch = response.lease?.epoch;
    // Do not send the secret to another cluster. Epochs start at a cluster's creation time, so a nearly equal epoch
    // shows that this cluster granted the lease.
    if epoch == key.epoch || !lease_file::is_same_or_rounded(key.epoch, epoch) {
        return None;
    }

    let renewed = client.renew(&LeaseKey { epoch, ..key.clone() }, None).await.ok()?;
    let is_accepted = renewed.refused.is_empty() || renewed.interrupted;
    if is_accepted {
        print_note(format_args!("remuda: a JSON tool has rounded the lease's epoch, which is really {epoch}"));
    }
    is_accepted.then_some(epoch)
}

/// Returns `true` if a lease belongs to the cluster that `client` is connected to.
async fn belongs_to_cluster(client: &Client, key: &LeaseKey, timeouts: CallOptions) -> Result<bool, Error> {
    let read = ReadOptions { consistency: Consistency::Stale.into(), min_revision: 0 };
    let request = GetLeaseRequest { worker: key.worker.to_string(), read: Some(read) };
    let cluster = match client.request_with(timeouts.clone(), request.clone()).await {
        Ok(answered) => answered.answer.header.map(|header| header.cluster_id).unwrap_or_default(),
        // Error responses also carry the cluster ID.
        Err(error) => match error.fact("cluster_id") {
            Some(cluster) => cluster.to_owned(),
            None => return Err(error),
        },
    };
    if key.secret.is_for_cluster(&cluster) {
        return Ok(true);
    }

    // The lease may come from an earlier release or predate a restore from backup. It may also belong to another
    // cluster, and this cluster must then not learn its secret. So only send the secret if the cluster has a matching
    // lease.
    match client.request_with(timeouts, GetLeaseRequest { read: None, ..request }).await {
        Ok(answered) if answered.answer.lease.as_ref().is_some_and(|lease| is_same_lease(key, lease)) => {}
        Ok(_) => return Ok(false),
        Err(error) => match error.code() {
            Code::NotFound => return Ok(false),
            // A caller who has the lease but no account may not read it, so fall through to the renewal.
            Code::Unauthenticated | Code::PermissionDenied => {}
            _ => return Err(error),
        },
    }

    let renewed = client.renew(key, None).await?;
    Ok(renewed.refused.is_empty() || renewed.interrupted)
}

fn is_same_lease(key: &LeaseKey, lease: &remuda_wire::v1::Lease) -> bool {
    lease.epoch == key.epoch && lease.job_id == key.job.as_str()
}

/// Filters out the leases that the cluster reports as ended, and removes their files. Killed commands leave such files
/// behind.
async fn retain_active_leases(client: &Client, leases: Vec<StoredLease>) -> Vec<StoredLease> {
    let mut held = Vec::new();
    for candidate in leases {
        let ended = match client.lease(&candidate.key.worker).await {
            Ok(lease) => !is_same_lease(&candidate.key, &lease),
            Err(error) => error.is(reasons::LEASE_NOT_FOUND.name) || error.is(reasons::WORKER_NOT_FOUND.name),
        };
        if ended {
            remove_file_unless_awaited(client, &candidate.path, &candidate.key).await;
        } else {
            held.push(candidate);
        }
    }
    held
}

/// Removes the file of an ended lease, unless the worker's cleaning is waiting for the holder to return it.
pub(crate) async fn remove_file_unless_awaited(client: &Client, path: &Path, key: &LeaseKey) {
    let request = GetWorkerRequest { name: key.worker.to_string(), ..Default::default() };
    let handover = client.request(request).await.ok().and_then(|response| response.worker?.handover);

    // An epoch of zero means that the cluster does not say which holder it waits for.
    if !handover.is_some_and(|handover| [0, key.epoch].contains(&handover.epoch)) {
        lease_file::remove_or_archive(path, key);
    }
}

/// Returns `true` if a stored lease was returned, and its worker has since been leased again under the same job id.
/// Returns `false` if the cluster does not let the caller find out.
pub(crate) async fn is_superseded(client: &Client, stored: &StoredLease) -> Result<bool, Failure> {
    let key = &stored.key;
    let timeouts = LeaseLookupPurpose::Holder.timeouts();
    let tolerate_refusal = |error: Error| match error.code() {
        Code::NotFound
        | Code::Unauthenticated
        | Code::PermissionDenied
        | Code::Unimplemented
        | Code::FailedPrecondition => Ok(()),
        _ => Err(unverified_lease_error(stored, &error)),
    };

    // The holder of a lease that expired or was stopped may still return it, and must not end the later job.
    let request = GetJobRequest { worker: key.worker.to_string(), epoch: key.epoch, read: None };
    match client.request_with(timeouts.clone(), request).await.map(|response| response.answer.job) {
        Ok(Some(job)) if matches!(job.state(), job::State::Succeeded | job::State::Failed) => {}
        Ok(_) => return Ok(false),
        Err(error) => return tolerate_refusal(error).map(|()| false),
    }

    let request = GetLeaseRequest { worker: key.worker.to_string(), read: None };
    match client.request_with(timeouts, request).await.map(|response| response.answer.lease) {
        Ok(Some(lease)) if lease.job_id == key.job.as_str() => return Ok(lease.epoch > key.epoch),
        Ok(_) => {}
        Err(error) => tolerate_refusal(error)?,
    }

    let request =
        ListEndedJobsRequest { parent: key.worker.to_string(), job_id: key.job.to_string(), ..Default::default() };
    match client.list(request).await {
        Ok(ended) => Ok(ended.jobs.iter().any(|job| job.epoch > key.epoch)),
        Err(error) => tolerate_refusal(error).map(|()| false),
    }
}

fn format_worker_names(leases: &[StoredLease]) -> String {
    leases.iter().map(|candidate| formatting::short_name(candidate.key.worker.as_str())).collect::<Vec<_>>().join(", ")
}

/// Returns the error for a lease that the target cluster does not have.
fn lease_not_in_cluster_error(path: &Path, key: &LeaseKey) -> Failure {
    let path = remuda_daemon::files::name(path).into_owned();
    let message = format!(
        "the cluster has no lease on {} that matches {}: it has ended or belongs to another cluster",
        key.worker,
        path.display()
    );
    Error::local(reasons::STALE_LEASE.name, reasons::STALE_LEASE.code, Outcome::Absent, message).into()
}

/// Returns the error for a lease whose cluster could not be verified.
fn unverified_lease_error(lease: &StoredLease, error: &Error) -> Failure {
    let message = format!(
        "cannot verify that the lease in {} belongs to this cluster ({}); pass the file with --lease-file to use it \
         anyway",
        lease.path.display(),
        error.message()
    );
    Error::local(error.reason(), error.code(), Outcome::Absent, message).into()
}

fn no_lease_for_worker_error(worker: &str, purpose: LeaseLookupPurpose) -> Failure {
    let why = missing_file_hint("only the user who leased the worker with `remuda run` or `remuda acquire` has one");
    let alternative = match purpose {
        LeaseLookupPurpose::Work => "",
        LeaseLookupPurpose::Holder => ". Without it, pass --job with the name that `remuda jobs` shows",
    };
    Failure::NotFound(format!("no lease file for {worker}: {why}{alternative}"))
}

fn no_lease_held_error() -> Failure {
    let why = missing_file_hint("run `remuda acquire` to lease one");
    Failure::NotFound(format!("you hold no worker in this cluster: {why}"))
}

/// Returns a hint for a missing lease file: the error if the lease directory is not writable, and otherwise
/// `default_hint`.
fn missing_file_hint(default_hint: &str) -> String {
    lease_file::lease_directory_write_error().unwrap_or_else(|| default_hint.to_owned())
}
