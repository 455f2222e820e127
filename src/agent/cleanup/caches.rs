//! Keeps each worker's caches within the pool's `cache_bytes` limit, and evicts caches when disk space is low.
//!
//! A return never waits for a cache to be measured. Caches are measured in the background while the next job runs, and
//! the result applies from then on. A worker can therefore exceed its limit by the amount that its last job added.
//!
//! ```text
//!   `files` step:  keep ──> trim, using earlier measurements
//!   background:    measure ──> sync the disk ──> record the sizes ──> trim ──> delete the trash
//! ```
//!
//! The unit of eviction is a [`CacheEvictionUnit`] of a cache. `folders::caches` defines how caches are stored and
//! moved.
//!
//! # Invariants
//!
//! * The least recently used pieces are evicted first. A piece that exceeds the limit on its own is evicted without
//!   displacing the others.
//! * A cache never fails a cleaning run. A cache that cannot be kept is deleted with its lease.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use remuda_wire::v1::Declaration;
use rustix::fs::{AtFlags, CWD, FileType};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::entries::entry_names;
use super::marker;
use super::walk::TreeDeleter;
use crate::directories::caches::{
    self, CACHE_SIZES_FILE, CacheEvictionUnit, CacheSizes, SHARED_CACHE_DIRECTORY, TRASH_DIRECTORY,
};
use crate::host::{Host, WorkerPaths};
use crate::os::{open, record};
use crate::processes::{StepControl, StepError, StepTally, log_and_continue};

mod limits {
    /// The maximum directory depth of a cache. Measuring holds one descriptor per level, so a deeper tree is treated as
    /// too large.
    pub(super) const MAX_CACHE_DEPTH: usize = 128;
    /// The maximum number of entries in `.cache` that are evicted individually. With more entries, the whole directory
    /// is evicted as a unit.
    pub(super) const MAX_EVICTION_UNITS: usize = 256;
    /// The maximum number of caches per worker, regardless of size. Every cleaning run reads one record per cache.
    pub(super) const MAX_CACHES: usize = 256;
}

/// Moves the cached directories of ended leases back into the worker's cache store, and trims the store to `max_bytes`.
/// A lease counts as ended if its epoch is at most `run_token`, the cleaning run's fencing token.
///
/// The `files` step calls this before it deletes the lease directories.
pub(super) fn store_and_trim_caches(worker_paths: &WorkerPaths, run_token: u64, max_bytes: u64, tally: &mut StepTally) {
    let store = caches::cache_store_path(&worker_paths.folder());
    let mut keep_and_trim = || -> io::Result<()> {
        let is_unprotected = max_bytes > 0 && !caches::supports_caches(worker_paths);
        if is_unprotected {
            tally.evidence.note(
                "cache-not-kept",
                "with this `containment` setting jobs could read each other's caches".to_owned(),
            );
        }

        // Caches built on a worker that was declared broken cannot be trusted.
        if max_bytes == 0
            || is_unprotected
            || marker::last_job_declaration(worker_paths, run_token) != Declaration::Unspecified
        {
            return if store.exists() { caches::discard_all_caches(worker_paths) } else { Ok(()) };
        }

        for epoch in worker_paths.epochs()?.into_iter().filter(|epoch| *epoch <= run_token) {
            if let Some(name) = caches::return_cache_to_store(&worker_paths.lease(epoch))? {
                tally.evidence.note("cache-kept", name);
            }
        }
        trim_cache_store(&store, max_bytes)
    };

    if let Err(error) = keep_and_trim() {
        tally.evidence.note("cache-not-kept", error.to_string());
    }
}

/// Discards the caches of the leases up to `run_token`, because a process outside the job uses their directories. A
/// cache is moved by renaming, so that process would otherwise end up in the next job's directories.
pub(super) fn discard_caches_in_use(
    worker_paths: &WorkerPaths,
    run_token: u64,
    tally: &mut StepTally,
) -> io::Result<()> {
    for epoch in worker_paths.epochs()?.into_iter().filter(|epoch| *epoch <= run_token) {
        if caches::discard_leased_cache(&worker_paths.lease(epoch))? {
            tally.evidence.note("cache-not-kept", "a process outside the job uses its directories");
        }
    }
    Ok(())
}

/// Evicts the least recently used cache directories until the measured size of the worker's cache store is at most
/// `max_bytes`.
fn trim_cache_store(store: &Path, max_bytes: u64) -> io::Result<()> {
    let mut kept: Vec<_> =
        caches::list_caches(store).into_iter().map(|cache| (caches::read_cache_record(&cache), cache)).collect();
    kept.sort_by_key(|(record, _)| std::cmp::Reverse(record.as_ref().map(|record| record.used)));

    let mut remaining_bytes = max_bytes;
    for (number, (record, cache)) in kept.into_iter().enumerate() {
        let mut pieces = caches::read_cache_sizes(&cache).pieces;
        pieces.retain(|piece| cache.join(&piece.path).symlink_metadata().is_ok());
        pieces.sort_by_key(|piece| std::cmp::Reverse(piece.used));

        let is_budget_used = remaining_bytes == 0;
        for piece in pieces {
            if piece.bytes <= remaining_bytes {
                remaining_bytes -= piece.bytes;
                continue;
            }
            tracing::info!(
                cache = %cache.display(),
                piece = ?piece.path,
                piece.bytes,
                "evicting part of a cache that exceeds the pool's cache_bytes"
            );
            caches::move_to_trash(store, &cache.join(&piece.path))?;
            // Evict all older pieces too, unless this piece exceeds the limit on its own.
            remaining_bytes = if piece.bytes > max_bytes { remaining_bytes } else { 0 };
        }

        if is_budget_used || record.is_none() || number >= limits::MAX_CACHES {
            caches::move_to_trash(store, &cache)?;
        }
    }
    Ok(())
}

/// Syncs a stored cache to disk and records the sizes of its directories. Does nothing if that has been done since a
/// job last used the cache. It is safe for a new job to start using the cache meanwhile.
fn measure_cache(cache: &Path, control: &StepControl) -> Result<(), StepError> {
    let directory = caches::open_directory(CWD, cache)?;
    let fd_path = PathBuf::from(open::proc_path(directory.as_fd()));
    let Some(epoch) = caches::read_cache_record(&fd_path).map(|record| record.epoch) else { return Ok(()) };
    if caches::read_cache_sizes(&fd_path).epoch == epoch {
        return Ok(());
    }

    // Open all subdirectories first, because the next job moves them.
    let parts = entry_names(directory.as_fd())?
        .into_iter()
        .filter_map(|name| Some((caches::open_directory(&directory, &*name).ok()?, name)));
    let mut pieces = Vec::new();
    for (part, name) in parts.collect::<Vec<_>>() {
        let path = PathBuf::from(OsStr::from_bytes(name.to_bytes()));
        let entries = entry_names(part.as_fd())?;
        let evict_individually =
            entries.len() <= limits::MAX_EVICTION_UNITS && entries.iter().all(|name| name.to_str().is_ok());
        let groups: Vec<_> = match path == Path::new(SHARED_CACHE_DIRECTORY) && evict_individually {
            true => {
                entries.into_iter().map(|name| (path.join(OsStr::from_bytes(name.to_bytes())), vec![name])).collect()
            }
            false => vec![(path, entries)],
        };

        for (path, entries) in groups {
            let mut piece = CacheEvictionUnit { path, bytes: 0, used: 0 };
            entries.iter().try_for_each(|name| add_tree_disk_usage(&mut piece, part.as_fd(), name, 0, control))?;
            pieces.push(piece);
        }
    }

    rustix::fs::syncfs(&directory).map_err(io::Error::from)?;
    Ok(record::write(&fd_path.join(CACHE_SIZES_FILE), &CacheSizes { epoch, pieces })?)
}

/// Adds the disk usage of the file or tree `name` to `piece.bytes`, and advances `piece.used` to the last time that one
/// of its files was used. Entries that disappear during the scan are ignored.
fn add_tree_disk_usage(
    piece: &mut CacheEvictionUnit,
    parent: BorrowedFd<'_>,
    name: &std::ffi::CStr,
    depth: usize,
    control: &StepControl,
) -> Result<(), StepError> {
    let Ok(stat) = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) else { return Ok(()) };
    let bytes = u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512);
    if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
        // Cargo and pnpm create hard links, so divide the size among the links.
        #[allow(clippy::useless_conversion, reason = "the number has 32 bits on some machines")]
        let link_count = u64::from(stat.st_nlink).max(1);
        piece.bytes = piece.bytes.saturating_add(bytes / link_count);
        // Use only the timestamps of files, because this scan itself updates the access times of directories.
        piece.used = piece.used.max(stat.st_atime).max(stat.st_ctime);
        return Ok(());
    }

    control.check()?;
    piece.bytes = piece.bytes.saturating_add(bytes);
    match caches::open_directory(parent, name).and_then(|directory| Ok((entry_names(directory.as_fd())?, directory))) {
        Ok((entries, directory)) if depth < limits::MAX_CACHE_DEPTH => {
            entries
                .iter()
                .try_for_each(|name| add_tree_disk_usage(piece, directory.as_fd(), name, depth + 1, control))?;
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
        // A directory that cannot be measured could be any size, so treat it as too large.
        Ok(_) | Err(_) => piece.bytes = u64::MAX,
    }
    Ok(())
}

/// Returns the directories in which the workers on this host store their jobs' caches.
fn list_cache_stores(host: &Host) -> Vec<PathBuf> {
    let workers = std::fs::read_dir(host.state().join("workers")).into_iter().flatten().flatten();
    workers.map(|worker| caches::cache_store_path(&worker.path())).filter(|store| store.exists()).collect()
}

fn empty_trash(store: &Path, mut walker: TreeDeleter<'_>) -> Result<(), StepError> {
    caches::open_directory(CWD, store.join(TRASH_DIRECTORY)).map_or(Ok(()), |trash| walker.empty_directory(trash))
}

/// Evicts the caches of all workers, least recently used first, until `is_disk_low` returns `false`.
pub(super) fn evict_caches_while_disk_is_low(
    host: &Host,
    control: &StepControl,
    is_disk_low: impl Fn() -> io::Result<bool>,
) -> Result<(), StepError> {
    let stores = list_cache_stores(host);
    let walker = || TreeDeleter::new(control, host.capabilities().openat2);
    for store in &stores {
        log_and_continue(empty_trash(store, walker()), "delete discarded caches", store)?;
    }
    let kept = stores.iter().flat_map(|store| caches::list_caches(store).into_iter().map(move |cache| (store, cache)));
    let kept = kept.map(|(store, cache)| (caches::read_cache_record(&cache).map(|record| record.used), store, cache));
    for (_, store, cache) in BTreeSet::from_iter(kept) {
        if !is_disk_low()? {
            break;
        }
        tracing::info!(cache = %cache.display(), "evicting a cache because disk space is low");
        let discarded = caches::move_to_trash(store, &cache).map_err(StepError::from);
        log_and_continue(discarded.and_then(|()| empty_trash(store, walker())), "evict a cache", &cache)?;
    }
    Ok(())
}

/// A background task that measures and trims the caches of workers while jobs run.
#[derive(Debug, Default)]
pub(crate) struct CacheTrimmer {
    pending_limits: Mutex<BTreeMap<PathBuf, u64>>,
    wakeup: Notify,
}

impl CacheTrimmer {
    /// Schedules a worker's caches, if it has any, to be measured and trimmed to `max_bytes`.
    pub(crate) fn request_trim(&self, worker_paths: &WorkerPaths, max_bytes: u64) {
        let store = caches::cache_store_path(&worker_paths.folder());
        if store.exists() {
            self.pending_limits.lock().insert(store, max_bytes);
            self.wakeup.notify_one();
        }
    }

    /// Measures and trims workers' caches on request, until `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, host: Arc<Host>, stop: CancellationToken) {
        while stop.run_until_cancelled(self.wakeup.notified()).await.is_some() {
            let host = Arc::clone(&host);
            let control = StepControl::new(Duration::MAX, &stop);
            let pending_limits = std::mem::take(&mut *self.pending_limits.lock());
            match tokio::task::spawn_blocking(move || measure_and_trim_caches(&host, pending_limits, &control)).await {
                Ok(Ok(()) | Err(StepError::Cancelled)) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot trim job caches; retrying after the next job")
                }
                Err(error) => {
                    tracing::error!(%error, "trimming the caches of jobs stopped because of a bug in the agent")
                }
            }
        }
    }
}

fn measure_and_trim_caches(
    host: &Arc<Host>,
    mut pending_limits: BTreeMap<PathBuf, u64>,
    control: &StepControl,
) -> Result<(), StepError> {
    // A worker that was removed from the configuration is never cleaned again, so delete its caches here. All
    // configured workers are known by the time the first one is cleaned.
    match host.other_workers("") {
        Ok(workers) => {
            let served: BTreeSet<_> = workers.iter().map(|roots| caches::cache_store_path(&roots.folder())).collect();
            pending_limits.extend(
                list_cache_stores(host).into_iter().filter(|store| !served.contains(store)).map(|store| (store, 0)),
            );
        }
        Err(error) => tracing::warn!(%error, "cannot list the workers; the caches of removed workers stay for now"),
    }

    for (store, max_bytes) in pending_limits {
        for cache in caches::list_caches(&store).into_iter().filter(|_| max_bytes > 0) {
            match measure_cache(&cache, control) {
                Err(StepError::Io(error)) => {
                    tracing::debug!(cache = %cache.display(), %error, "cannot measure a cache")
                }
                measured => measured?,
            }
        }

        log_and_continue(
            trim_cache_store(&store, max_bytes).map_err(StepError::from),
            "trim a worker's caches",
            &store,
        )?;
        let walker = TreeDeleter::new(control, host.capabilities().openat2).throttled();
        log_and_continue(empty_trash(&store, walker), "delete discarded caches", &store)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::host::fixtures::{TEST_TIMEOUT, TestHost};

    /// Gives two workers a cache each. The first one's cannot be discarded, because its trash is a regular file.
    /// Returns the second worker's cache.
    fn cache_behind_a_broken_store(host: &Host) -> PathBuf {
        let [broken, healthy] =
            ["a", "b"].map(|name| caches::cache_store_path(&host.state().join("workers").join(name)));
        for store in [&broken, &healthy] {
            fs::create_dir_all(store.join("cache")).unwrap();
        }
        fs::write(broken.join(TRASH_DIRECTORY), "").unwrap();
        healthy.join("cache")
    }

    #[test]
    fn trimming_continues_after_one_workers_error() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let cache = cache_behind_a_broken_store(bench.roots.host());
        let result = measure_and_trim_caches(
            bench.roots.host(),
            BTreeMap::new(),
            &StepControl::new(TEST_TIMEOUT, &CancellationToken::new()),
        );
        assert!(!cache.exists(), "{result:?}");
    }

    #[test]
    fn eviction_from_a_full_disk_continues_after_one_workers_error() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let cache = cache_behind_a_broken_store(bench.roots.host());
        let result = evict_caches_while_disk_is_low(
            bench.roots.host(),
            &StepControl::new(TEST_TIMEOUT, &CancellationToken::new()),
            || Ok(true),
        );
        assert!(!cache.exists(), "{result:?}");
    }
}
