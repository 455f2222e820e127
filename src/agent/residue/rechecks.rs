//! Decides which workers must be compared with their baselines again before they get another job.

use std::io;

use super::baseline::stored_host_snapshot;
use super::snapshot::HostSnapshot;
use crate::host::WorkerPaths;

/// Requests a recheck of the agent's other workers if their baselines differ from the guarded paths in this worker's
/// snapshot `now`. A guarded path belongs to the host, so a change that one worker finds also concerns the others.
pub(super) fn request_for_affected_siblings(worker_paths: &WorkerPaths, now: &HostSnapshot) -> io::Result<()> {
    let host = worker_paths.host();
    for sibling in host.other_workers(worker_paths.worker())? {
        if stored_host_snapshot(&sibling)?.is_some_and(|before| now.guarded_changes(&before).next().is_some()) {
            host.due_rechecks().add(sibling.worker());
        }
    }
    Ok(())
}

/// Requests a recheck if an earlier release recorded the worker's guarded directories, and left out their contents.
pub(crate) fn request_if_digests_are_missing(worker_paths: &WorkerPaths) -> io::Result<()> {
    if stored_host_snapshot(worker_paths)?.is_some_and(|snapshot| snapshot.lacks_digests()) {
        worker_paths.host().due_rechecks().add(worker_paths.worker());
    }
    Ok(())
}
