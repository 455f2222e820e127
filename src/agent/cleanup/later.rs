//! Deletes set-aside directories and expired job output in the background, while later jobs run.
//!
//! A set-aside directory is "closed" once no job can access it (see `folders::aside`). Closed directories are
//! recognized on disk, so a restarted agent needs no other state to continue deleting them.
//!
//! # Invariants
//!
//! * Anything that cannot be deleted is left to the worker's next cleaning run, which reports it.

use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::v1::CleaningPlan;
use rustix::fs::AtFlags;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::caches;
use super::files::names;
use super::walk::{Walker, is_low};
use crate::folders::aside;
use crate::host::Host;
use crate::host::archive::DiskSpace;
use crate::os::open;
use crate::processes::{Control, StepError, log_and_continue};
use crate::roots;

/// How long to wait for btrfs to report deleted files as free space.
const FREEING: Duration = Duration::from_secs(2);

/// How often archived job output is checked for expiry while no job ends.
const AGEING: Duration = Duration::from_secs(60);

/// Deletes set-aside directories and expired job output at startup, periodically and whenever `wakeup` is notified,
/// until `stop` is cancelled.
pub(crate) async fn delete_beside_jobs(host: Arc<Host>, asked: Arc<Notify>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let (host, control) = (Arc::clone(&host), Control::new(Duration::MAX, &stop));
        let deleted = tokio::task::spawn_blocking(move || {
            host.archive().trim(|| Ok(DiskSpace::Enough))?;
            delete(&host, &control, Walker::resting)?;
            // A template becomes unused only after the last root that was based on it has been deleted.
            if roots::discard_unused(&host)? { delete(&host, &control, Walker::resting) } else { Ok(()) }
        });
        let deleted = deleted.await;
        match deleted {
            Ok(Ok(()) | Err(StepError::Cancelled)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot delete the files of ended jobs; will retry"),
            Err(error) => {
                tracing::error!(%error, "deleting the files of ended jobs failed because of a bug in the agent")
            }
        }
        tokio::select! {
            () = asked.notified() => {}
            () = tokio::time::sleep(AGEING) => {}
            () = stop.cancelled() => {}
        }
    }
}

/// The minimum free space and free inodes that a pool requires on a worker's disk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FreeDisk {
    bytes: u64,
    permille: u64,
    inodes_permille: u64,
}

impl FreeDisk {
    pub(super) fn of(plan: &CleaningPlan) -> Self {
        Self {
            bytes: plan.disk_free_bytes,
            permille: plan.disk_free_permille,
            inodes_permille: plan.inodes_free_permille,
        }
    }

    /// Returns `true` if the directory's file system has less than `factor` times the required free space or inodes.
    fn lacks(self, times: u64, folder: impl AsFd) -> bool {
        self.lacks_after_freeing((0, 0), times, folder)
    }

    /// Like [`Self::lacks`], assuming that this many bytes and inodes are freed first.
    fn lacks_after_freeing(self, (bytes, inodes): (u64, u64), times: u64, folder: impl AsFd) -> bool {
        let below = |free: u64, all: u64, permille: u64| {
            u128::from(free / times) * 1000 < u128::from(all) * u128::from(permille)
        };
        rustix::fs::fstatvfs(folder).is_ok_and(|disk| {
            let free_blocks = disk.f_bavail.saturating_add(bytes / disk.f_frsize.max(1));
            free_blocks.saturating_mul(disk.f_frsize) / times < self.bytes
                || below(free_blocks, disk.f_blocks, self.permille)
                || below(disk.f_favail.saturating_add(inodes), disk.f_files, self.inodes_permille)
        })
    }
}

/// Frees disk space if it is low, by deleting set-aside files, then caches, then archived job output.
///
/// This keeps a worker from failing its disk check because of data that can be deleted. Stops when `control` times out.
pub(super) fn make_room(host: &Host, least: FreeDisk, control: &Control) -> Result<(), StepError> {
    let Some(state) = open::open_folder(host.state(), host.capabilities().openat2)? else { return Ok(()) };
    // Require twice the minimum, because the next job needs space too.
    let is_short = || least.lacks(2, &state);
    if !is_low(&state) && !is_short() {
        return Ok(());
    }
    // Some file systems report deleted files as free space only after a sync.
    let stays_short = || {
        if is_short() || is_low(&state) {
            rustix::fs::syncfs(&state)?;
        }
        Ok(is_short())
    };
    let disk_space = || {
        if !stays_short()? {
            return Ok(DiskSpace::Enough);
        }
        // Unread results cannot be recreated, so they are deleted only if that keeps the workers in service.
        let archive_is_the_cause =
            least.lacks(1, &state) && !least.lacks_after_freeing(host.archive().usage(), 1, &state);
        Ok(if archive_is_the_cause { DiskSpace::Critical } else { DiskSpace::Low })
    };
    let deleted = delete(host, control, |walker| walker).and_then(|()| {
        wait_for_btrfs(&state, least, control)?;
        if stays_short()? {
            caches::make_room(host, control, stays_short)?;
            host.archive().trim(disk_space)?;
            stays_short()?;
        }
        Ok(())
    });
    match deleted {
        Err(StepError::TimedOut) => Ok(stays_short().map(drop)?),
        deleted => deleted,
    }
}

/// Waits for btrfs to release deleted space. If a file is deleted while it is being written, btrfs frees it
/// asynchronously, several syncs later.
fn wait_for_btrfs(folder: &impl AsFd, least: FreeDisk, control: &Control) -> Result<(), StepError> {
    let (is_btrfs, began) = (remuda_daemon::in_place::is_on_btrfs(folder)?, Instant::now());
    while is_btrfs && least.lacks(1, folder) && began.elapsed() < FREEING {
        control.check()?;
        rustix::fs::syncfs(folder).map_err(std::io::Error::from)?;
        std::thread::sleep(FREEING / 40);
    }
    Ok(())
}

/// Deletes the closed directories of all workers. An I/O error in one worker's directory is logged and does not stop
/// the others.
pub(super) fn delete<'a>(
    host: &Host,
    control: &'a Control,
    pace: impl Fn(Walker<'a>) -> Walker<'a>,
) -> Result<(), StepError> {
    for place in aside::all(host)? {
        log_and_continue(delete_in(host, &place, control, &pace), "delete the files of ended jobs", &place)?;
    }
    Ok(())
}

/// Deletes the closed directories in one worker's `aside` directory.
fn delete_in<'a>(
    host: &Host,
    place: &Path,
    control: &'a Control,
    pace: impl Fn(Walker<'a>) -> Walker<'a>,
) -> Result<(), StepError> {
    let openat2 = host.capabilities().openat2;
    let Some(top) = open::open_folder(place, openat2)? else { return Ok(()) };
    for name in names(top.as_fd())?.iter().filter(|name| aside::is_closed(host, top.as_fd(), name)) {
        let mut walker = pace(Walker::new(control, openat2));
        walker.remove_entry(top.as_fd(), name)?;
        let removed = walker.removed;
        let stays = rustix::fs::statat(&top, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        tracing::debug!(folder = %place.display(), ?name, removed, stays, "deleted the files of an ended job");
        if stays {
            // If this fails, the next background pass retries the deletion.
            let _ = aside::leave_to_cleaning(top.as_fd(), name);
        }
    }
    Ok(())
}
