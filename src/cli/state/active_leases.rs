//! Keeps `remuda acquire` from overwriting the file of an active lease, whose holder would then return the new one.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use remuda_client::{Client, LeaseKey};
use remuda_daemon::atomic_file::folder_of;
use remuda_daemon::files;
use remuda_wire::v1::{GetTimeRequest, GetWorkerRequest};
use tonic::Code;

use crate::error::Failure;
use crate::output::formatting::short_name;
use crate::state::{atomic_file, lease_file};

/// How long to wait for other commands that write a lease file in the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fails if `file` holds a lease that may be active. `granted` is the lease that is about to be stored there, which
/// shows that the earlier leases of its worker have ended.
pub(crate) async fn check_file_is_free(
    client: &Client,
    file: &Path,
    granted: Option<&LeaseKey>,
) -> Result<(), Failure> {
    let is_regular_file = !files::is_stream(file) && file.is_file();
    let Some(key) = is_regular_file.then(|| lease_file::read(file).ok()).flatten() else { return Ok(()) };

    let cluster = client.request(GetTimeRequest {}).await?.header.unwrap_or_default().cluster_id;
    let has_successor = granted.is_some_and(|granted| granted.worker == key.worker);
    let (lease, remedy) = if !has_successor && is_active(client, &key).await? {
        ("the active lease", "return that worker")
    } else if !key.secret.is_for_cluster(&cluster) {
        ("another cluster's lease", "delete the file if that lease has ended")
    } else {
        return Ok(());
    };
    Err(Failure::usage(format!(
        "{} holds {lease} of job {} on {}; {remedy}, or choose another file with --lease-file",
        file.display(),
        key.job,
        short_name(key.worker.as_str())
    )))
}

/// Locks the directory of a lease file until the result is dropped, so that two commands cannot both find the file
/// free. Returns `None` for a stream, and on a file system without locks.
pub(crate) async fn lock_directory_of(file: &Path) -> Result<Option<File>, Failure> {
    if files::is_stream(file) {
        return Ok(None);
    }
    let target = atomic_file::resolve_target(file)?;
    let Ok(directory) = File::open(folder_of(&target)) else { return Ok(None) };

    let until = Instant::now() + LOCK_TIMEOUT;
    loop {
        match directory.try_lock() {
            Ok(()) => return Ok(Some(directory)),
            Err(TryLockError::Error(_)) => return Ok(None),
            Err(TryLockError::WouldBlock) if Instant::now() < until => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
            Err(TryLockError::WouldBlock) => {
                return Err(Failure::other(format!("another program has locked the directory of {}", file.display())));
            }
        }
    }
}

/// Returns `true` if a lease is running, or if its worker's cleaning waits for its holder.
pub(crate) async fn is_active(client: &Client, key: &LeaseKey) -> Result<bool, Failure> {
    let worker = match client.request(GetWorkerRequest { name: key.worker.to_string(), read: None }).await {
        Ok(response) => response.worker.unwrap_or_default(),
        Err(error) if error.code() == Code::NotFound => return Ok(false),
        Err(error) if error.code() == Code::PermissionDenied => return Ok(true),
        Err(error) => return Err(error.into()),
    };

    // An epoch that only looks rounded also matches the worker's next leases, so compare their jobs too.
    let leases = [worker.lease.map(|it| (it.epoch, it.job_id)), worker.handover.map(|it| (it.epoch, it.job_id))];
    Ok(leases.into_iter().flatten().any(|(epoch, job)| {
        epoch == key.epoch || (job == key.job.as_str() && lease_file::is_same_or_rounded(key.epoch, epoch))
    }))
}
