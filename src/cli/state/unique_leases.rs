//! Keeps a lease file or a worker's name from reaching somebody else's lease, in pools that set `lease.unique_job_ids`.
//!
//! The cluster issues each job id only once in such a pool. A file name and a worker's name are chosen on this machine,
//! so the command line has to protect them.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use remuda_client::{Client, LeaseKey};
use remuda_daemon::atomic_file::folder_of;
use remuda_daemon::files;
use remuda_wire::v1::{Consistency, GetPoolRequest, GetWorkerRequest, ReadOptions};
use tonic::Code;

use crate::error::Failure;
use crate::output::formatting::short_name;
use crate::state::{atomic_file, lease_file};

/// How long to wait for other commands that write a lease file in the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fails if `file` holds an active lease, and either that lease's pool has unique job ids or `is_protected` is `true`.
pub(crate) async fn check_file_is_free(client: &Client, file: &Path, is_protected: bool) -> Result<(), Failure> {
    let is_regular_file = !files::is_stream(file) && file.is_file();
    let Some(key) = is_regular_file.then(|| lease_file::read(file).ok()).flatten() else { return Ok(()) };

    let is_protected = is_protected || has_unique_job_ids(client, key.worker.pool()).await?;
    if !is_protected || !is_active(client, &key).await? {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} holds the active lease of job {} on {}; return that worker, or choose another file with --lease-file",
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

/// Fails if the pool has unique job ids. Call this for a lease that was found without its job id, epoch or file.
pub(crate) async fn check_may_guess(client: &Client, key: &LeaseKey) -> Result<(), Failure> {
    if !has_unique_job_ids(client, key.worker.pool()).await? {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "pool {} sets lease.unique_job_ids, so name the lease by its worker and --job, or with --lease-file; the latest \
         lease of {} on this machine belongs to job {}",
        short_name(key.worker.pool()),
        short_name(key.worker.as_str()),
        key.job
    )))
}

/// Returns `true` if the pool sets `lease.unique_job_ids`, or `false` if the caller may not read it.
async fn has_unique_job_ids(client: &Client, pool: &str) -> Result<bool, Failure> {
    // A replica answers this even without a leader.
    let read = Some(ReadOptions { consistency: Consistency::Stale.into(), min_revision: 0 });
    match client.request(GetPoolRequest { name: pool.to_owned(), read }).await {
        Ok(response) => Ok(response.pool.and_then(|pool| pool.spec?.lease).is_some_and(|lease| lease.unique_job_ids)),
        Err(error) if matches!(error.code(), Code::NotFound | Code::Unauthenticated | Code::PermissionDenied) => {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns `true` if a lease is running, or if its worker's cleaning waits for its holder.
async fn is_active(client: &Client, key: &LeaseKey) -> Result<bool, Failure> {
    let worker = match client.request(GetWorkerRequest { name: key.worker.to_string(), read: None }).await {
        Ok(response) => response.worker.unwrap_or_default(),
        Err(error) if error.code() == Code::NotFound => return Ok(false),
        Err(error) if error.code() == Code::PermissionDenied => return Ok(true),
        Err(error) => return Err(error.into()),
    };

    let epochs = [worker.lease.map(|lease| lease.epoch), worker.handover.map(|handover| handover.epoch)];
    Ok(epochs.into_iter().flatten().any(|epoch| lease_file::is_same_or_rounded(key.epoch, epoch)))
}
