//! Finds the lease that a command refers to: the one in the given file, or else one that the command's shell has asked
//! for (see `shell_leases.rs`). If that leaves none or several, the command fails with the candidates.
//!
//! Workers in two clusters may have the same name, and `exec` connects directly to the agent recorded in the file. Only
//! leases of the target cluster are therefore considered. Any replica can report its cluster's ID, even without a
//! leader. The files themselves are handled by `lease_file.rs`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{CallOptions, Client, Error, LeaseKey, Outcome};
use remuda_wire::reasons;
use remuda_wire::v1::{Consistency, GetLeaseRequest, GetWorkerRequest, ReadOptions};
use tonic::Code;

use crate::commands::acquire::inherited_lease_file;
use crate::error::Failure;
use crate::output::formatting;
use crate::output::streams::print_note;
use crate::state::lease_file::{self, StoredLease};
use crate::state::shell_leases::{self, Holder, LeaseRequest};

/// The timeout for checking that an explicitly given lease file belongs to the target cluster. If the check times out,
/// the file is used anyway.
const EXPLICIT_FILE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for checking that a stored lease belongs to the target cluster before it is renewed or returned. It
/// matches the timeout of the return itself.
const RENEW_OR_RETURN_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for looking up an epoch that may have been rounded. It allows for a change of leader.
const EXACT_EPOCH_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_LISTED_LEASES: usize = 8;

/// The purpose for which a lease is looked up, which determines the leases that are considered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseLookupPurpose {
    /// Running a command or copying files alongside the job, without ending the lease.
    Work,
    /// The lease is needed to renew it or to give its worker back. The lease of a running command such as
    /// `remuda run` must be named, because that command gives its worker back itself.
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

/// The lease that a command refers to.
pub(crate) struct FoundLease {
    pub(crate) path: PathBuf,
    pub(crate) key: LeaseKey,
    /// Whether this process acts for the lease's holder. Otherwise another command, such as `remuda run`, holds it.
    pub(crate) is_holder: bool,
}

/// Finds the lease that a command refers to.
pub(crate) async fn find_lease(
    client: &Client,
    file: Option<&Path>,
    worker: Option<&str>,
    purpose: LeaseLookupPurpose,
) -> Result<FoundLease, Failure> {
    if let Some(path) = file {
        let mut key = read_own_file(path, worker)?;
        if lease_file::may_be_rounded(key.epoch) {
            key.epoch = find_exact_epoch(client, &key).await.unwrap_or(key.epoch);
        }

        return match belongs_to_cluster(client, &key, CallOptions::within(EXPLICIT_FILE_CHECK_TIMEOUT)).await {
            Ok(false) => Err(lease_not_in_cluster_error(path, &key)),
            Ok(true) | Err(_) => Ok(FoundLease { path: path.to_owned(), key, is_holder: true }),
        };
    }

    let (mut own, others) = partition_stored_leases(worker)?;
    if worker.is_none() {
        let mut acquires = shell_leases::of_this_shell();
        acquires.retain(|request| request.holder == Holder::Shell);

        // The job of a running command must not stand in for a lease that has ended.
        let has_lease = acquires.iter().any(|it| it.unreleased().next().is_some());
        if purpose == LeaseLookupPurpose::Holder || (has_lease && own.iter().all(|lease| !lease.is_holder)) {
            own.retain(|lease| lease.is_holder);
        }

        // The lease of a later acquire may be the one that is meant, even if that was refused or is out of reach.
        let later = acquires.iter().take_while(|it| it.is_orphaned);
        let orphaned: Vec<_> = others.iter().filter(|key| later.clone().any(|it| it.contains(key))).collect();
        let was_refused = acquires.iter().find(|it| !it.is_orphaned).is_some_and(|it| it.leases.is_empty());
        if !own.is_empty() && (was_refused || !orphaned.is_empty()) {
            let why = if was_refused { "got no worker" } else { "ran in another process" };
            let names = describe_leases(own.iter().map(|lease| &lease.key).chain(orphaned));
            return Err(Failure::usage(format!("this shell's last acquire {why}, so name one: {names}")));
        }
    }

    let mut candidates = Vec::new();
    let mut elsewhere = None;
    for lease in own {
        match belongs_to_cluster(client, &lease.key, purpose.timeouts()).await {
            Ok(true) => candidates.push(lease),
            Ok(false) => elsewhere = Some(lease_not_in_cluster_error(&lease.path, &lease.key)),
            Err(error) => return Err(unverified_lease_error(&lease, &error)),
        }
    }

    if candidates.len() > 1 {
        let names = describe_leases(candidates.iter().map(|lease| &lease.key));
        let how = if worker.is_some() { " as POOL/WORKER" } else { "" };
        return Err(Failure::usage(format!("this shell holds several workers, so name one{how}: {names}")));
    }
    let missing = || elsewhere.filter(|_| worker.is_some()).unwrap_or_else(|| no_lease_error(worker, &others, purpose));
    candidates.pop().ok_or_else(missing)
}

/// Reads a lease file. Fails if this shell has asked for a lease in that file, and the file has another one.
pub(crate) fn read_own_file(path: &Path, worker: Option<&str>) -> Result<LeaseKey, Failure> {
    let key = lease_file::read_for_worker(path, worker)?;
    let mut requests = shell_leases::of_this_shell();
    requests.retain(|request| request.holder == Holder::of_file(path));

    let is_its_epoch = |epoch: u64| lease_file::is_same_or_rounded(key.epoch, epoch);
    let has_asked = requests.iter().any(|it| it.is_open() && (!it.is_orphaned || it.found_in_file == Some(key.epoch)));
    let has_got = requests.iter().flat_map(|request| &request.leases).any(|(_, epoch)| is_its_epoch(*epoch));
    if has_asked && !has_got && !remuda_daemon::files::is_stream(path) {
        requests.into_iter().filter(|it| it.leases.is_empty()).for_each(LeaseRequest::mark_as_reported);
        let lease = describe_leases([&key].into_iter());
        return Err(Failure::usage(format!(
            "{} holds the lease of {lease}, which is not the one that this shell has asked for; to use it \
             anyway, name the job",
            path.display()
        )));
    }
    Ok(key)
}

/// Returns the stored leases that this shell has asked for, and the user's other ones.
pub(crate) fn partition_stored_leases(worker: Option<&str>) -> Result<(Vec<FoundLease>, Vec<LeaseKey>), Failure> {
    let requests = shell_leases::of_this_shell();
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for StoredLease { path, key } in lease_file::list_stored_leases(worker)? {
        let is_own = |it: &&LeaseRequest| !it.is_orphaned && it.contains(&key) && !it.released.contains(&key.epoch);
        let recorded = || requests.iter().find(is_own).map(|it| it.holder == Holder::Shell);
        // A script under `remuda acquire -- CMD` that has asked for its own worker must name the enclosing ones.
        let inherited = inherited_lease_file(&key)
            .filter(|_| worker.is_some() || requests.iter().all(|it| it.holder == Holder::Command));
        match inherited.map(|_| true).or_else(recorded) {
            Some(is_holder) => own.push(FoundLease { path, key, is_holder }),
            None => others.push(key),
        }
    }
    Ok((own, others))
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

/// Removes the file of an ended lease, unless the worker's cleaning is waiting for the holder to return it.
pub(crate) async fn remove_file_unless_awaited(client: &Client, path: &Path, key: &LeaseKey) {
    let request = GetWorkerRequest { name: key.worker.to_string(), ..Default::default() };
    let handover = client.request(request).await.ok().and_then(|response| response.worker?.handover);

    // An epoch of zero means that the cluster does not say which holder it waits for.
    if !handover.is_some_and(|handover| [0, key.epoch].contains(&handover.epoch)) {
        lease_file::remove_or_archive(path, key);
    }
}

fn describe_leases<'a>(keys: impl Iterator<Item = &'a LeaseKey>) -> String {
    let names = keys.map(|key| format!("{} (job {})", formatting::short_name(key.worker.as_str()), key.job));
    formatting::join_names_with_limit(names, MAX_LISTED_LEASES)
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
fn unverified_lease_error(lease: &FoundLease, error: &Error) -> Failure {
    let message = format!(
        "cannot verify that the lease in {} belongs to this cluster ({}); pass the file with --lease-file to use it \
         anyway",
        lease.path.display(),
        error.message()
    );
    Error::local(error.reason(), error.code(), Outcome::Absent, message).into()
}

/// Returns the error for a shell that holds no lease, or none of `worker`. `others` are the leases of other shells.
fn no_lease_error(worker: Option<&str>, others: &[LeaseKey], purpose: LeaseLookupPurpose) -> Failure {
    let problem = match worker {
        Some(worker) => format!("this shell holds no lease of {worker}"),
        None => "this shell holds no worker in this cluster".to_owned(),
    };
    let remedy = match purpose {
        LeaseLookupPurpose::Work => "give the job's name",
        LeaseLookupPurpose::Holder => "give the worker and --job",
    };

    let hint = match lease_file::lease_directory_write_error() {
        Some(error) => error,
        None if !others.is_empty() => {
            format!("to use another shell's lease, {remedy}, or use --lease-file: {}", describe_leases(others.iter()))
        }
        None if worker.is_some() => format!("{remedy}, which `remuda jobs` shows"),
        None => "run `remuda acquire` to lease one".to_owned(),
    };
    Failure::NotFound(format!("{problem}: {hint}"))
}
