//! Deletes the directories and expired output of ended jobs in the background, while later jobs run. Cleaning has
//! already moved those directories out of every job's reach.
//!
//! A set-aside directory is "closed" once no job can access it (see `directories::aside`). Closed directories are
//! recognized on disk, so a restarted agent needs no other state to continue deleting them.
//!
//! # Invariants
//!
//! * Anything that cannot be deleted is left to the worker's next cleaning run, which reports it.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use remuda_wire::v1::CleaningPlan;
use rustix::fs::AtFlags;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::caches;
use super::entries::entry_names;
use super::walk::{TreeDeleter, is_disk_space_low};
use crate::directories::aside;
use crate::host::Host;
use crate::host::archive::DiskSpaceLevel;
use crate::os::open;
use crate::processes::{StepControl, StepError, log_and_continue};
use crate::sandbox::view::sibling_aside_directory;
use crate::{images, rootfs};

/// The number of times that a full disk is synced and checked again while deleted files may still occupy it.
const MAX_FREE_SPACE_POLLS: u32 = 40;
/// The delay between two checks of whether deleted files have freed their disk space.
const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of a worker's directories that may await deletion before it proceeds at full speed, so that it keeps up
/// with the jobs.
const MAX_THROTTLED_BACKLOG: usize = 4;

/// How often archived job output is checked for expiry while no job ends.
const RETENTION_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Deletes the directories and expired output of ended jobs at startup, periodically and whenever `wakeup` is notified,
/// until `stop` is cancelled.
pub(crate) async fn delete_job_files_in_background(host: Arc<Host>, wakeup: Arc<Notify>, stop: CancellationToken) {
    let mut syncing: Option<JoinHandle<()>> = None;
    while !stop.is_cancelled() {
        // Syncing new image layers can take long on a busy disk, so neither deletions nor a shutdown wait for it.
        if syncing.as_ref().is_none_or(JoinHandle::is_finished) {
            let host = Arc::clone(&host);
            syncing = Some(tokio::task::spawn_blocking(move || {
                if let Err(error) = images::store::sync_layers(&host) {
                    tracing::warn!(%error, "cannot sync the layers of images; will retry");
                }
            }));
        }

        let host = Arc::clone(&host);
        let control = StepControl::new(Duration::MAX, &stop);
        let deleted = tokio::task::spawn_blocking(move || {
            host.archive().trim(|| Ok(DiskSpaceLevel::Enough))?;
            delete_set_aside_directories(&host, &control, TreeDeleter::throttled)?;
            // A template becomes unused only after the last root that was based on it has been deleted.
            if rootfs::discard_unused_templates(&host)? {
                delete_set_aside_directories(&host, &control, TreeDeleter::throttled)?;
            }
            // Likewise, an image's layers are pinned until the last lease or template that used them has been deleted.
            if let Some(worker) = host.other_workers("")?.first()
                && images::store::trim_store(worker)?
            {
                delete_set_aside_directories(&host, &control, TreeDeleter::throttled)?;
            }
            Ok::<_, StepError>(())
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
            () = wakeup.notified() => {}
            () = tokio::time::sleep(RETENTION_CHECK_INTERVAL) => {}
            () = stop.cancelled() => {}
        }
    }
}

/// The minimum free space and free inodes that a pool requires on a worker's disk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MinFreeDisk {
    bytes: u64,
    permille: u64,
    inodes_permille: u64,
}

impl MinFreeDisk {
    pub(super) fn from_plan(plan: &CleaningPlan) -> Self {
        Self {
            bytes: plan.disk_free_bytes,
            permille: plan.disk_free_permille,
            inodes_permille: plan.inodes_free_permille,
        }
    }

    /// Returns `true` if the directory's file system has less than `factor` times the required free space or inodes.
    fn is_violated(self, factor: u64, directory: impl AsFd) -> bool {
        self.is_violated_after_freeing((0, 0), factor, directory)
    }

    /// Returns `true` if the directory's file system would still have less than `factor` times the required free space
    /// or inodes after this many bytes and inodes are freed.
    fn is_violated_after_freeing(self, (bytes, inodes): (u64, u64), factor: u64, directory: impl AsFd) -> bool {
        let below = |free: u64, all: u64, permille: u64| {
            u128::from(free / factor) * 1000 < u128::from(all) * u128::from(permille)
        };
        rustix::fs::fstatvfs(directory).is_ok_and(|disk| {
            let free_blocks = disk.f_bavail.saturating_add(bytes / disk.f_frsize.max(1));
            free_blocks.saturating_mul(disk.f_frsize) / factor < self.bytes
                || below(free_blocks, disk.f_blocks, self.permille)
                || below(disk.f_favail.saturating_add(inodes), disk.f_files, self.inodes_permille)
        })
    }
}

/// Frees disk space if it is low, by deleting the remaining files of ended jobs, then unused images, then caches, then
/// archived job output. Only the first kind can be on the disks of the pool's extra `directories`.
///
/// This keeps a worker from failing its disk check because of data that can be deleted. Stops when `control` times out.
pub(super) fn free_disk_space(
    host: &Arc<Host>,
    directories: &[PathBuf],
    min_free: MinFreeDisk,
    control: &StepControl,
) -> Result<(), StepError> {
    let siblings: Vec<_> = directories.iter().map(|directory| sibling_aside_directory(directory)).collect();
    for place in siblings.iter().filter_map(|sibling| sibling.parent()).chain([host.state()]) {
        match finish_deletions_if_space_is_needed(host, place, min_free, control) {
            Err(StepError::TimedOut) => break,
            finished => log_and_continue(finished, "delete the files of ended jobs", place)?,
        }
    }

    let Some(state) = open::open_directory(host.state(), host.capabilities().openat2)? else { return Ok(()) };
    // Require twice the minimum, because the next job needs space too.
    let is_short = || min_free.is_violated(2, &state);
    if !is_disk_space_low(&state) && !is_short() {
        return Ok(());
    }

    // Some file systems report deleted files as free space only after a sync.
    let is_short_after_sync = || {
        if is_short() || is_disk_space_low(&state) {
            rustix::fs::syncfs(&state)?;
        }
        Ok(is_short())
    };
    let disk_space = || {
        if !is_short_after_sync()? {
            return Ok(DiskSpaceLevel::Enough);
        }
        // Unread results cannot be recreated, so they are deleted only if that keeps the workers in service.
        let archive_is_the_cause =
            min_free.is_violated(1, &state) && !min_free.is_violated_after_freeing(host.archive().usage(), 1, &state);
        Ok(if archive_is_the_cause { DiskSpaceLevel::Critical } else { DiskSpaceLevel::Low })
    };

    let deleted = wait_for_freed_space(&state, min_free, control).and_then(|()| {
        // An evicted layer frees space only once it is deleted. Until then, it can be kept in any worker's directory.
        while is_short_after_sync()?
            && let Some(worker) = host.other_workers("")?.first()
            && images::store::evict_oldest_layer(worker)?.is_some()
        {
            delete_set_aside_directories(host, control, |walker| walker)?;
        }
        if is_short_after_sync()? {
            caches::evict_caches_while_disk_is_low(host, control, is_short_after_sync)?;
            host.archive().trim(disk_space)?;
            is_short_after_sync()?;
        }
        Ok(())
    });

    match deleted {
        Err(StepError::TimedOut) => Ok(is_short_after_sync().map(drop)?),
        deleted => deleted,
    }
}

/// Deletes all files that await deletion on the disk of the directory `place`, if the next job may need their space.
fn finish_deletions_if_space_is_needed(
    host: &Host,
    place: &Path,
    min_free: MinFreeDisk,
    control: &StepControl,
) -> Result<(), StepError> {
    // The agent cannot have put files into a directory that it cannot open.
    let Ok(disk) = File::open(place) else { return Ok(()) };
    let has_dropped = host.free_space_peaks.has_space_dropped(disk.as_fd())?;
    if !has_dropped && !is_disk_space_low(&disk) && !min_free.is_violated(2, &disk) {
        return Ok(());
    }

    let device = disk.metadata()?.dev();
    let is_state_disk = host.state().metadata()?.dev() == device;
    let mut pending = aside::all_pending_deletion_directories(host)?;
    pending.retain(|path| {
        (is_state_disk && path.starts_with(host.state())) || path.metadata().is_ok_and(|it| it.dev() == device)
    });
    for path in &pending {
        let deleted = delete_worker_set_aside_directories(host, path, control, |walker| walker);
        log_and_continue(deleted, "delete the files of ended jobs", path)?;
    }

    // The caller waits for the state's disk.
    if !pending.is_empty() && !is_state_disk {
        wait_for_freed_space(&disk, min_free, control)?;
    }
    Ok(host.free_space_peaks.reset(disk.as_fd())?)
}

/// Waits up to a few seconds for the kernel to release the space of deleted files. Returns as soon as the directory's
/// file system has the free space that `min_free` requires.
///
/// A deleted file keeps its space while the kernel still refers to it, for example through the mount of a fresh root
/// that is being torn down. btrfs also needs several syncs to free a file that was deleted while it was being written.
fn wait_for_freed_space(directory: &impl AsFd, min_free: MinFreeDisk, control: &StepControl) -> Result<(), StepError> {
    for _ in 0..MAX_FREE_SPACE_POLLS {
        if !min_free.is_violated(1, directory) {
            break;
        }
        control.check()?;
        rustix::fs::syncfs(directory).map_err(std::io::Error::from)?;
        std::thread::sleep(FREE_SPACE_POLL_INTERVAL);
    }
    Ok(())
}

/// Deletes the directories of ended jobs that cleaning has set aside, for all workers. An I/O error in one worker's
/// directory is logged and does not stop the others.
pub(super) fn delete_set_aside_directories<'a>(
    host: &Host,
    control: &'a StepControl,
    throttle: impl Fn(TreeDeleter<'a>) -> TreeDeleter<'a>,
) -> Result<(), StepError> {
    for aside_path in aside::all_pending_deletion_directories(host)? {
        log_and_continue(
            delete_worker_set_aside_directories(host, &aside_path, control, &throttle),
            "delete the files of ended jobs",
            &aside_path,
        )?;
    }
    Ok(())
}

/// Deletes the directories of ended jobs that are waiting for background deletion in one worker's `aside` directory.
fn delete_worker_set_aside_directories<'a>(
    host: &Host,
    aside_path: &Path,
    control: &'a StepControl,
    throttle: impl Fn(TreeDeleter<'a>) -> TreeDeleter<'a>,
) -> Result<(), StepError> {
    let openat2 = host.capabilities().openat2;
    let Some(top) = open::open_directory(aside_path, openat2)? else { return Ok(()) };
    let names = entry_names(top.as_fd())?;
    for name in names.iter().filter(|name| aside::is_inaccessible(host, top.as_fd(), name)) {
        let walker = TreeDeleter::new(control, openat2);
        let mut walker = if names.len() > MAX_THROTTLED_BACKLOG { walker } else { throttle(walker) };
        walker.remove_entry(top.as_fd(), name)?;
        let removed = walker.removed;
        let stays = rustix::fs::statat(&top, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        tracing::debug!(folder = %aside_path.display(), ?name, removed, stays, "deleted the files of an ended job");
        if stays {
            // If this fails, the next background pass retries the deletion.
            let _ = aside::mark_deletion_failed(top.as_fd(), name);
        }
    }
    Ok(())
}
