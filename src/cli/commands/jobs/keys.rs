//! Obtains the credentials for accessing a job: its lease if this user started it on this machine, or else a visit,
//! which is temporary, audited access granted by the cluster.

use remuda_client::{Client, LeaseKey};
use remuda_wire::v1::{GetJobRequest, GetTimeRequest, Job, ListWaitersRequest};

use super::find::{self, JobEntry};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::state::{lease_file, lease_lookup, shell_leases};

/// Returns the job's lease from this user's lease files, updated with the agent's current endpoint.
pub(crate) fn find_stored_lease(job: &Job) -> Option<LeaseKey> {
    let is_match = |key: &LeaseKey| key.epoch == job.epoch && key.worker.as_str() == job.worker;
    let held = || lease_file::list_stored_leases(None).ok()?.into_iter().map(|stored| stored.key).find(is_match);
    let key = lease_file::find_archived_lease(job.epoch).filter(is_match).or_else(held)?;
    Some(LeaseKey { execution_endpoint: job.execution_endpoint.clone(), ..key })
}

/// Returns the credentials for accessing a job: this user's lease if there is one, or else temporary access (a visit)
/// granted by the cluster. With `enter`, the visit also allows running commands.
pub(crate) async fn obtain_job_access_key(
    client: &Client,
    job: &Job,
    allow_commands: bool,
) -> Result<LeaseKey, Failure> {
    match find_stored_lease(job) {
        Some(key) => Ok(key),
        None => Ok(client.visit(&job.worker.parse()?, job.epoch, allow_commands, &user_at_host()).await?),
    }
}

/// Returns the credentials for running commands in the named job, or `None` if the caller cannot see a job with that
/// name. With `epoch`, no other job of that name counts.
pub(crate) async fn obtain_exec_access_key(
    client: &Client,
    name: &str,
    epoch: Option<u64>,
) -> Result<Option<LeaseKey>, Failure> {
    let exact = epoch.map(|epoch| format!("{name}@{epoch}"));
    let found = match find::resolve_single_job(client, exact.as_deref().unwrap_or(name)).await {
        Err(Failure::NotFound(_)) => return Ok(None),
        found => found?,
    };
    match &found {
        JobEntry::Leased(job, _) if found.is_live() => obtain_job_access_key(client, job, true).await.map(Some),
        JobEntry::Leased(job, _) => Err(Failure::NotFound(format!(
            "{}, and its worker is cleaned; use `remuda logs` to see its output",
            super::describe_job_ending(job)
        ))),
        JobEntry::Waiting(_) => {
            Err(Failure::NotFound(format!("{name} has no worker yet; `remuda jobs {name}` says why")))
        }
    }
}

/// Returns the lease of the latest job with this name that this user has started on this machine in this cluster.
pub(crate) async fn latest_own_lease(client: &Client, name: &str) -> Result<Option<LeaseKey>, Failure> {
    let cluster = client.request(GetTimeRequest {}).await?.header.unwrap_or_default().cluster_id;
    let is_match = |key: &LeaseKey| key.secret.is_for_cluster(&cluster) && name == key.job.as_str();
    let held =
        lease_file::list_stored_leases(None).unwrap_or_default().into_iter().map(|stored| stored.key).filter(is_match);
    Ok(held.chain(lease_file::list_archived_leases().find(is_match)).max_by_key(|key| key.epoch))
}

/// The job that a command refers to.
pub(crate) enum WantedJob {
    Leased(LeaseKey),
    /// The job must be looked up by this name, and may still be waiting.
    Named(String),
}

/// Returns the job of the enclosing `remuda acquire -- CMD`, or else the one that this shell has asked for last.
pub(crate) async fn find_default_job(client: &Client) -> Result<WantedJob, Failure> {
    let missing = |why: &str| Failure::NotFound(format!("{why}; run `remuda jobs` to find a job's name"));
    let Some(request) = shell_leases::of_this_shell().into_iter().next() else {
        let inherited = lease_lookup::partition_stored_leases(None)?.0.into_iter().next();
        return inherited.map(|it| WantedJob::Leased(it.key)).ok_or_else(|| missing("this shell has started no job"));
    };

    if request.is_orphaned {
        return Err(missing(&format!("the last job, {}, was started by another process, so name it", request.job)));
    }

    let Some((worker, epoch)) = request.leases.last().cloned() else {
        let with_name = ListWaitersRequest { job_id: request.job.clone(), page_size: 1000, ..Default::default() };
        let waiters = client.list(with_name).await?.waiters;
        let holder = user_at_host();
        let mut own = waiters.into_iter().filter(|waiter| waiter.holder == holder && waiter.job_id == request.job);
        let only = own.next().filter(|_| own.next().is_none());
        let name = only.map(|waiter| WantedJob::Named(JobEntry::Waiting(waiter).unambiguous_name()));
        return name.ok_or_else(|| missing("the last job of this shell has no worker"));
    };

    let cluster = client.request(GetTimeRequest {}).await?.header.unwrap_or_default().cluster_id;
    let held = lease_file::list_stored_leases(None).unwrap_or_default().into_iter().map(|stored| stored.key);
    let mut stored = lease_file::find_archived_lease(epoch).into_iter().chain(held);
    match stored.find(|key| key.epoch == epoch && key.secret.is_for_cluster(&cluster)) {
        Some(key) => Ok(WantedJob::Leased(key)),
        None => {
            let job = client.request(GetJobRequest { worker, epoch, read: None }).await?.job.unwrap_or_default();
            obtain_job_access_key(client, &job, false).await.map(WantedJob::Leased)
        }
    }
}
