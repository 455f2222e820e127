//! Manages caches, which are job directories that are kept on a worker for the next job that has the same team and the
//! same client-chosen job key.
//!
//! A cache consists of *parts*: the directories in HOME where tools store downloads and build output, and the working
//! directory if the job has a project. HOME as a whole is never kept, because it also holds credentials. Parts are
//! moved by renaming, so their size does not affect the time taken.
//!
//! A cache has one working directory for each checkout of the project, so that build products stay with the checkout
//! that made them. Each is stored together with the index of the files that were sent into it.
//!
//! ```text
//!   kept/caches/<id> ──take──> leases/<epoch>/cache ──> its parts into home/ and work
//!   kept/caches/<id> <──keep── leases/<epoch>/cache <── back from there, once the job's processes are gone
//!        └──discard──> kept/caches/trash/<any>           deleted later, see `cleanup::caches`
//! ```
//!
//! # Invariants
//!
//! * A cache is either in the store or held by one lease, and moves between them in a single rename. Anything that a
//!   lease does not hand back is deleted with the lease's directory, so the agent may crash at any point.
//! * Jobs cannot reach a stored cache: the store is either inaccessible to their user or hidden from them. If neither
//!   is possible, nothing is cached.
//! * No symlink is followed on the path to a part, and only directories are kept, because a job could plant a link to
//!   another job's cache.
//! * A working directory is never reused without its index, because a file that is no longer sent would stay in it.
//! * After a reboot, a cache is only used if it is known to have been synced to disk.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_daemon::io_errors::ignore_not_found;
use remuda_wire::agent::v1::ReceivedProject;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::host::{JOB_OUTCOME_FILE, LeasePaths, PROJECT_UNUSED_MARKER, WorkerPaths};
use crate::os::{process, record};
use crate::supervisor::ExecutionState;
use crate::supervisor::commands::RESULTS_EXECUTION_ID;
use crate::supervisor::executions::list_executions;
use crate::{failpoint, sandbox, supervisor};

/// The directories in HOME that are cached. Most tools use the first one, and others can be configured to.
const CACHED_HOME_DIRECTORIES: [&str; 8] = [
    SHARED_CACHE_DIRECTORY,
    ".cargo/registry",
    ".cargo/git",
    ".gradle/caches",
    ".gradle/wrapper",
    ".m2/repository",
    ".npm",
    "go/pkg/mod",
];
/// The cached directory in HOME that many tools share, each with its own subdirectory.
pub(crate) const SHARED_CACHE_DIRECTORY: &str = ".cache";
/// The name of a lease's working directory. In a cache, the names of stored working directories start with it.
const WORK_DIRECTORY: &str = "work";
/// The maximum number of working directories in a cache. Without it, a CI system that makes a clone for every job would
/// add directories that all have to be measured after each job.
const MAX_CHECKOUTS: usize = 16;
/// The directory in HOME in which a project sync keeps its index.
const INDEX_DIRECTORY: &str = ".cache/remuda";
/// The name of the index in that directory.
const INDEX_FILE: &str = "project";
/// The name under which the index's directory is kept inside a stored working directory.
const STORED_INDEX_DIRECTORY: &str = ".remuda-index";
/// The file in a cache that holds its [`CacheRecord`].
const RECORD_FILE: &str = "record.json";
/// The file in a cache that records the measured sizes of its contents, as [`CacheSizes`].
pub(crate) const CACHE_SIZES_FILE: &str = "measured.json";
/// A marker file in the cache of a running job. It means that the client uploaded a project directory, so the job's
/// working directory is cached too. It contains the name under which to store that directory.
const PROJECT_UPLOADED_MARKER: &str = "has-project";
/// A marker file in the cache of a running job, which means that the project's index was lost during the job.
const INDEX_LOST_MARKER: &str = "index-lost";
/// A marker file in the cache of a running job, which is deleted when a client tells a command to stop.
const UNINTERRUPTED_MARKER: &str = "uninterrupted";
/// The directory in the cache store that holds entries awaiting deletion.
pub(crate) const TRASH_DIRECTORY: &str = "trash";

/// The owner of a cache and the lease that last used it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CacheRecord {
    /// The cache's name, made of the job's team and its job key, a name that the client gives to related jobs.
    /// After a reset of the key's caches, it includes `#` and a number.
    name: String,
    /// The user that owns the cache's files.
    uid: Option<u32>,
    boot_id: String,
    /// The epoch of the lease that last used the cache.
    pub(crate) epoch: u64,
    pub(crate) used: SystemTime,
    /// The epoch of the lease that left each stored working directory, or 0 if its job did not end by itself.
    #[serde(default)]
    finished: BTreeMap<String, u64>,
}

/// The sizes of a cache's contents after a lease. This is written only once the contents are synced to disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CacheSizes {
    /// The epoch of the lease after which the cache was measured.
    pub(crate) epoch: u64,
    pub(crate) pieces: Vec<CacheEvictionUnit>,
}

/// The unit of cache eviction: one cached directory, such as the working directory or one tool's directory in `.cache`.
/// Deleting only part of one could corrupt it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CacheEvictionUnit {
    /// The path, relative to the cache's directory.
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// The Unix time, in seconds, at which any file in this cached directory was last read or written.
    pub(crate) used: i64,
}

/// Returns the directory in which a worker stores caches between jobs. It is under `kept`, which release 0.1.0 leaves
/// alone after a downgrade.
pub(crate) fn cache_store_path(worker: &Path) -> PathBuf {
    worker.join("kept/caches")
}

/// Returns where a cache is stored. The path does not depend on resets, so that a reset cache replaces the old one.
fn stored_cache_path(worker_paths: &WorkerPaths, name: &str) -> PathBuf {
    let (key, reset) = name.split_once('#').unwrap_or((name, ""));
    let name = [key, reset.trim_start_matches(|character: char| character.is_ascii_digit())].concat();
    cache_store_path(&worker_paths.folder()).join(&blake3::hash(name.as_bytes()).to_hex()[..32])
}

/// Reads a cache's record. Returns `None` if it is missing or unreadable.
pub(crate) fn read_cache_record(cache: &Path) -> Option<CacheRecord> {
    record::read(&cache.join(RECORD_FILE)).ok().flatten()
}

pub(crate) fn read_cache_sizes(cache: &Path) -> CacheSizes {
    record::read(&cache.join(CACHE_SIZES_FILE)).ok().flatten().unwrap_or_default()
}

/// Returns `true` if this worker can keep cached directories between jobs. That requires enough isolation to prevent a
/// job from reading other jobs' caches.
pub(crate) fn supports_caches(worker_paths: &WorkerPaths) -> bool {
    worker_paths.uid().is_some()
        || worker_paths.host().capabilities().namespaces && worker_paths.host().restricts_privileges()
}

/// Moves the named cache from the worker's cache store into a lease's directories, before the lease's first command.
/// Safe to retry after a failure or crash.
///
/// If `is_wanted` is `false`, the stored cache is discarded and the lease starts with an empty one. `uid` is the job's
/// user, and `project` is the request of the first command, if that is a project sync.
pub(crate) fn move_cache_to_lease(
    lease: &LeasePaths,
    name: &str,
    uid: Option<u32>,
    is_wanted: bool,
    project: Option<ReceivedProject>,
) -> io::Result<()> {
    let roots = lease.roots();
    let leased_cache = lease.cache();
    let boot_id = process::boot_id()?;
    let kept = stored_cache_path(roots, name);
    fs::create_dir_all(lease.home())?;

    if !leased_cache.try_exists()? {
        let is_intact =
            |record: &CacheRecord| record.boot_id == boot_id || read_cache_sizes(&kept).epoch == record.epoch;
        if is_wanted
            && read_cache_record(&kept)
                .is_some_and(|record| record.name == name && record.uid == uid && is_intact(&record))
        {
            fs::rename(&kept, &leased_cache)?;
            // Sync the rename, so that a power cut cannot put a half-written cache back in the store.
            File::open(cache_store_path(&roots.folder()))?.sync_all()?;
        } else {
            move_to_trash(&cache_store_path(&roots.folder()), &kept)?;
            DirBuilder::new().mode(0o700).create(&leased_cache)?;
        }
    }
    failpoint::hit("agent.cache.after_taken");

    let (last_epoch, finished) = read_cache_record(&leased_cache).map(|it| (it.epoch, it.finished)).unwrap_or_default();
    let record =
        CacheRecord { name: name.to_owned(), uid, boot_id, epoch: lease.epoch(), used: SystemTime::now(), finished };
    record::write_unsynced(&leased_cache.join(RECORD_FILE), &record)?;
    for path in CACHED_HOME_DIRECTORIES
        .map(Path::new)
        .into_iter()
        .filter(|path| leased_cache.join(cached_directory_name(path)).exists())
    {
        fs::create_dir_all(lease.home().join(path.parent().unwrap_or(path)))?;
        for parent in path.ancestors().skip(1) {
            sandbox::chown_to_job_user(&lease.home().join(parent), uid)?;
        }
        fs::rename(leased_cache.join(cached_directory_name(path)), lease.home().join(path))?;
        failpoint::hit("agent.cache.after_part_taken");
    }

    // A job without a project starts in an empty directory.
    let Some(work) = project.map(stored_work_name) else { return Ok(()) };
    let left_by = record.finished.get(&work).copied().unwrap_or(0);
    restore_project(lease, &work, uid, &format!("{left_by} {}", left_by != last_epoch))
}

/// Returns the name under which a cache holds the working directory of a project's checkout.
fn stored_work_name(project: ReceivedProject) -> String {
    match project.checkout {
        0 => WORK_DIRECTORY.to_owned(),
        checkout => format!("{WORK_DIRECTORY}-{checkout:016x}"),
    }
}

fn has_project_index(lease: &LeasePaths) -> bool {
    lease.home().join(INDEX_DIRECTORY).join(INDEX_FILE).symlink_metadata().is_ok()
}

/// Moves a stored working directory and its index into a lease, or discards the directory if it has no index.
fn restore_project(lease: &LeasePaths, name: &str, uid: Option<u32>, origin: &str) -> io::Result<()> {
    let store = cache_store_path(&lease.roots().folder());
    let work = lease.cache().join(name);
    if !work.try_exists()? {
        return Ok(());
    }

    // Releases before 0.6.0 left the index in `.cache`, so it is already in place.
    if work.join(STORED_INDEX_DIRECTORY).symlink_metadata().is_ok_and(|found| found.is_dir()) {
        let shared = lease.home().join(SHARED_CACHE_DIRECTORY);
        fs::create_dir_all(&shared)?;
        sandbox::chown_to_job_user(&shared, uid)?;
        move_to_trash(&store, &lease.home().join(INDEX_DIRECTORY))?;
        fs::rename(work.join(STORED_INDEX_DIRECTORY), lease.home().join(INDEX_DIRECTORY))?;
    }
    if !has_project_index(lease) {
        tracing::info!(worker = lease.roots().worker(), "discarding a cached project whose index was deleted");
        return move_to_trash(&store, &work);
    }

    // The marker comes first, so that a sync never takes the directory for this lease's own.
    fs::write(lease.project_origin(), origin)?;
    fs::rename(work, lease.work())
}

/// Records that a client is about to tell a command to stop, so that the next job does not trust its products.
pub(crate) fn mark_interrupted(lease: &LeasePaths) {
    // If the cache is unusable, it is not stored either.
    let _ = fs::remove_file(lease.cache().join(UNINTERRUPTED_MARKER));
}

/// Returns `true` if none of a lease's commands was stopped, killed or lost.
fn has_ended_by_itself(lease: &LeasePaths) -> bool {
    let has_ended = |execution: &LeasePaths| match supervisor::execution_state(execution) {
        Ok(ExecutionState::None) => true,
        // A shell reports a child's death by a signal as a status above 128.
        Ok(ExecutionState::Ended(exit)) => {
            !(129..=192).contains(&exit.shell_status())
                && exit.stopped == Some(false)
                && exit.exceeded_timeout.is_none()
                && exit.out_of_memory.is_none()
        }
        _ => false,
    };
    let mut commands = list_executions(lease).into_iter().filter(|it| it.execution_id() != Some(RESULTS_EXECUTION_ID));
    lease.cache().join(UNINTERRUPTED_MARKER).exists() && commands.all(|command| has_ended(&command))
}

/// Updates a lease's cache for a command that is about to start, and does nothing if there is none. `project` is the
/// command's request if it is a project sync, after which the job's working directory is cached.
pub(crate) fn prepare_for_command(lease: &LeasePaths, project: Option<ReceivedProject>) -> io::Result<()> {
    let marker = |name: &str| lease.cache().join(name);
    let Some(project) = project else { return ignore_not_found(fs::remove_file(lease.project_origin())) };

    if project.discard_cached && fs::remove_file(lease.project_origin()).is_ok() {
        return discard_working_directory(lease);
    }
    ignore_not_found(match marker(PROJECT_UPLOADED_MARKER).exists() {
        false => fs::write(marker(PROJECT_UPLOADED_MARKER), stored_work_name(project))
            .and_then(|()| fs::write(marker(UNINTERRUPTED_MARKER), "")),
        true if has_project_index(lease) => Ok(()),
        true => fs::write(marker(INDEX_LOST_MARKER), ""),
    })
}

/// Empties a lease's working directory by renaming, which works even if it holds files that nobody here may delete.
fn discard_working_directory(lease: &LeasePaths) -> io::Result<()> {
    let store = cache_store_path(&lease.roots().folder());
    tracing::info!(worker = lease.roots().worker(), "discarding a cached project that an upload could not update");

    // Keep the directory itself if possible, because a fresh root has it mounted.
    let entries = fs::read_dir(lease.work()).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    if entries.and_then(|entries| entries.iter().try_for_each(|entry| move_to_trash(&store, &entry.path()))).is_ok() {
        return Ok(());
    }

    // An unprivileged agent cannot move another user's directory, but it can move that directory's parent.
    move_to_trash(&store, &lease.work())?;
    fs::create_dir(lease.work())?;
    ignore_not_found(supervisor::forget_shared_namespaces(lease))
}

/// Moves a lease's cache back to the worker's cache store and returns its name. Safe to retry after a failure or crash.
///
/// Returns `None` if the lease has no cache, or if the host rebooted during the job.
pub(crate) fn return_cache_to_store(lease: &LeasePaths) -> io::Result<Option<String>> {
    let roots = lease.roots();
    let leased_cache = lease.cache();
    let boot_id = process::boot_id()?;
    let record =
        read_cache_record(&leased_cache).filter(|record| record.boot_id == boot_id && record.epoch == lease.epoch());
    let Some(mut record) = record.filter(|_| supports_caches(roots)) else { return Ok(None) };

    // The project goes first, because it takes its index out of `.cache`.
    let cache = open_directory(rustix::fs::CWD, &leased_cache)?;
    store_project(lease, &cache, &mut record)?;
    record.finished.retain(|name, _| leased_cache.join(name).exists());
    for path in CACHED_HOME_DIRECTORIES.map(Path::new) {
        // A part that is inaccessible or not a directory is deleted with the lease.
        let _ = move_into_cache(&lease.home(), path, &cache, &cached_directory_name(path));
        failpoint::hit("agent.cache.after_part_kept");
    }

    let record = CacheRecord { used: SystemTime::now(), ..record };
    record::write(&leased_cache.join(RECORD_FILE), &record)?;

    let store = cache_store_path(&roots.folder());
    let kept = stored_cache_path(roots, &record.name);
    DirBuilder::new().recursive(true).mode(0o700).create(&store)?;
    move_to_trash(&store, &kept)?;
    failpoint::hit("agent.cache.before_kept");
    fs::rename(&leased_cache, &kept)?;
    Ok(Some(record.name))
}

/// Moves a lease's working directory and its index into the lease's cache, if a project was uploaded. Notes in
/// the cache's record whether the job has ended by itself.
fn store_project(lease: &LeasePaths, cache: &OwnedFd, record: &mut CacheRecord) -> io::Result<()> {
    let store = cache_store_path(&lease.roots().folder());
    let leased_cache = lease.cache();
    let Ok(name) = fs::read_to_string(leased_cache.join(PROJECT_UPLOADED_MARKER)) else { return Ok(()) };
    // The marker is empty if an earlier release started the job.
    let name = if name.is_empty() { WORK_DIRECTORY } else { &name };
    // The record comes first, so that a crash cannot leave this job's files under an earlier job's epoch.
    record.finished.insert(name.to_owned(), if has_ended_by_itself(lease) { lease.epoch() } else { 0 });
    record::write_unsynced(&leased_cache.join(RECORD_FILE), record)?;

    if lease.work().exists() {
        move_to_trash(&store, &leased_cache.join(name))?;
        let stored = move_into_cache(&lease.folder(), Path::new(WORK_DIRECTORY), cache, name).and_then(|work| {
            // The outcome file applies only to the job that wrote it.
            let _ = rustix::fs::unlinkat(&work, JOB_OUTCOME_FILE, AtFlags::empty());
            move_into_cache(&lease.home(), Path::new(INDEX_DIRECTORY), &work, STORED_INDEX_DIRECTORY)
        });
        if stored.is_err() || leased_cache.join(INDEX_LOST_MARKER).exists() {
            tracing::info!(worker = lease.roots().worker(), "not caching a project whose index was deleted");
            move_to_trash(&store, &leased_cache.join(name))?;
        }
    }
    for marker in [PROJECT_UPLOADED_MARKER, INDEX_LOST_MARKER, PROJECT_UNUSED_MARKER, UNINTERRUPTED_MARKER] {
        ignore_not_found(fs::remove_file(leased_cache.join(marker)))?;
    }

    // Storing the index has updated the directory's time, so the least recently used ones come last.
    let mut checkouts: Vec<_> = fs::read_dir(&leased_cache)?.flatten().collect();
    checkouts.retain(|entry| entry.file_name().to_string_lossy().starts_with(WORK_DIRECTORY));
    checkouts.sort_by_cached_key(|entry| Reverse(entry.metadata().and_then(|found| found.modified()).ok()));
    checkouts.iter().skip(MAX_CHECKOUTS).try_for_each(|entry| move_to_trash(&store, &entry.path()))
}

/// Makes a lease's cache be deleted with the lease, instead of being stored. Returns `true` if the lease had a cache.
pub(crate) fn discard_leased_cache(lease: &LeasePaths) -> io::Result<bool> {
    match fs::remove_file(lease.cache().join(RECORD_FILE)) {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Discards all of a worker's caches, including those held by its leases.
pub(crate) fn discard_all_caches(worker_paths: &WorkerPaths) -> io::Result<()> {
    for epoch in worker_paths.epochs()? {
        discard_leased_cache(&worker_paths.lease(epoch))?;
    }
    let store = cache_store_path(&worker_paths.folder());
    list_caches(&store).iter().try_for_each(|cache| move_to_trash(&store, cache))
}

/// Lists the caches in a worker's cache store directory.
pub(crate) fn list_caches(store: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(store).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name() != TRASH_DIRECTORY).map(|entry| entry.path()).collect()
}

/// Moves a cache, or one of its directories, to the trash to be deleted later.
pub(crate) fn move_to_trash(store: &Path, path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_err() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(store.join(TRASH_DIRECTORY))?;
    ignore_not_found(fs::rename(path, store.join(TRASH_DIRECTORY).join(uuid::Uuid::new_v4().simple().to_string())))
}

/// Returns the name under which a directory in HOME is stored in a cache.
fn cached_directory_name(path: &Path) -> String {
    path.to_string_lossy().replace('/', "+")
}

/// Opens a directory without following a symlink.
pub(crate) fn open_directory(parent: impl std::os::fd::AsFd, name: impl rustix::path::Arg) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?)
}

/// Moves the job's directory at `top/path` into the directory `cache` under the name `part`, and returns a handle to
/// it.
fn move_into_cache(top: &Path, path: &Path, cache: &OwnedFd, part: &str) -> io::Result<OwnedFd> {
    let mut names = path.iter();
    let name = names.next_back().ok_or(ErrorKind::InvalidInput)?;
    let parent =
        names.try_fold(open_directory(rustix::fs::CWD, top)?, |parent, name| open_directory(parent.as_fd(), name))?;
    let found = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(found.st_mode) != FileType::Directory {
        return Err(ErrorKind::NotADirectory.into());
    }
    rustix::fs::renameat(&parent, name, cache, part)?;
    // If the cleaning plan deletes files before it stops the job, a process may have swapped the directory since the
    // check.
    open_directory(cache, part).inspect_err(|_| {
        let _ = rustix::fs::unlinkat(cache, part, AtFlags::empty());
    })
}
