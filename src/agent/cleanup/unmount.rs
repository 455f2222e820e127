//! Unmounts leftover mounts in a worker's directories, newest first.
//!
//! Every mount inside the worker's directory is a leftover. Operators may have their own mounts on the worker's
//! directory itself, and on or inside the pool's extra directories. Mounts that existed there before the job are kept.
//! They are counted per mount point, so a mount stacked on top of an operator's mount is a leftover.
//!
//! A mount over one of the worker's directories hides the files that must be cleaned, so it is removed before any step
//! inspects them. Mounts in other namespaces disappear with their last process.
//!
//! # Invariants
//!
//! * The extra directories have already been validated (see `folders`).
//! * Unmounting succeeds only after `/proc/self/mountinfo` shows no remaining leftovers.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use crate::host::WorkerPaths;
use crate::os::mounts;
use crate::os::mounts::{Mount, Stacks};
use crate::processes::{Backoff, StepControl, StepError, StepTally};

/// How long a busy mount is retried before it is detached lazily. It is usually kept busy by a process that is
/// about to exit.
const BUSY_MOUNT_TIMEOUT: Duration = Duration::from_millis(300);

/// Unmounts what jobs left mounted below the worker's directory, and at or below the pool's extra `directories`. In the
/// latter, it keeps the `baseline_mounts`, which the host's operator made.
pub(crate) fn unmount_leftovers(
    worker_paths: &WorkerPaths,
    directories: &[PathBuf],
    baseline_mounts: &Stacks,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let own = [worker_paths.folder()];
    let find_mounts = || {
        let mut found = mounts::beyond(mounts::at_or_below(directories)?, baseline_mounts);
        found.extend(mounts::below(&own)?);
        Ok(found)
    };
    unmount_all(find_mounts, "unmounted", control, tally)
}

/// Unmounts anything that hides the worker's directories, so that later steps see their real contents.
///
/// Returns an error if a mount covers the state directory or one of its ancestors, because a worker must not remove
/// such a mount.
pub(crate) fn unmount_covering_mounts(
    worker_paths: &WorkerPaths,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    worker_paths.host().check_state_directory_not_moved()?;
    // Fast path: every step calls this, and usually nothing is mounted over the directories.
    if worker_paths.folder().parent().is_some_and(mounts::is_accessible_plain_directory)
        && worker_paths.directories_are_accessible()
    {
        return Ok(());
    }
    let left = tally.left;
    unmount_all(|| worker_paths.covering_mounts(), "uncovered", control, tally)?;
    tally.left = left;
    // Create missing directories only now, or they would have been created inside the covering mount.
    Ok(worker_paths.create_directories()?)
}

fn unmount_all(
    find_mounts: impl Fn() -> io::Result<Vec<Mount>>,
    evidence_key: &str,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let since = Instant::now();
    let mut backoff = Backoff::new();
    loop {
        control.check()?;
        let found = find_mounts()?;
        tally.left = found.len() as u64;
        if found.is_empty() {
            return Ok(());
        }

        for mount in &found {
            let shown = mounts::shown(&mount.point);
            match rustix::mount::unmount(&mount.point, unmount_flags(since.elapsed())) {
                Ok(()) => {
                    tally.removed += 1;
                    tally.evidence.note(evidence_key, shown);
                }
                // The mount is busy, has disappeared with its parent, or is hidden by another mount. The next iteration
                // checks again.
                Err(Errno::BUSY | Errno::INVAL | Errno::NOENT) => {}
                Err(error) => return Err(unmount_error(&shown, error).into()),
            }
        }

        backoff.wait(control)?;
        mounts::forget_table();
    }
}

fn unmount_error(shown: &str, error: Errno) -> io::Error {
    let error = io::Error::from(error);
    io::Error::new(error.kind(), format!("mount left at {shown}: {error}"))
}

fn unmount_flags(waited: Duration) -> UnmountFlags {
    if waited < BUSY_MOUNT_TIMEOUT { UnmountFlags::NOFOLLOW } else { UnmountFlags::NOFOLLOW | UnmountFlags::DETACH }
}
