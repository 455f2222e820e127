//! Caches: folders of a job that the next job of the same team and key finds again on this worker.
//!
//! They are the folders in HOME where tools keep what they have downloaded or built, and the working folder where it has a project.
//! Never all of HOME: credentials lie there, too. They move by renames, so that their size costs no time.
//!
//! ```text
//!   kept/caches/<id> ──take──> leases/<epoch>/cache ──> its parts into home/ and work
//!   kept/caches/<id> <──keep── leases/<epoch>/cache <── back from there, once the job's processes are gone
//!        └──discard──> kept/caches/trash/<any>           deleted later, see `cleanup::caches`
//! ```
//!
//! Invariants
//! * A cache is either kept or with one lease, and gets from one to the other by one rename. Whatever is with a lease and does not
//!   come back goes with that lease's folder, so the agent may die at any point.
//! * No job reaches a cache that is kept: the folder is closed to its user, or hidden from it. Elsewhere nothing is kept.
//! * No link is followed on the way to a part, and only folders are taken: a job may have put a link to another's cache there.
//! * After a restart of the host, only a cache counts that is known to have reached the disk.
//!
//! Never here: how much is kept.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use serde::{Deserialize, Serialize};

use crate::host::{LeasePaths, OUTCOME, Roots};
use crate::os::{process, record};
use crate::{failpoint, sandbox};

/// The folders in HOME that are kept. Most tools use the first, and others can be told to.
const IN_HOME: [&str; 8] = [
    SHARED,
    ".cargo/registry",
    ".cargo/git",
    ".gradle/caches",
    ".gradle/wrapper",
    ".m2/repository",
    ".npm",
    "go/pkg/mod",
];
/// The part in which each tool has a folder of its own.
pub(crate) const SHARED: &str = ".cache";
/// The part that is the working folder.
const WORK: &str = "work";
/// In a cache: its [`Record`].
const RECORD: &str = "record.json";
/// In a cache: its [`Measured`].
pub(crate) const MEASURED: &str = "measured.json";
/// In a cache that is with a lease: a project was sent, so that the working folder is a part.
const HAS_PROJECT: &str = "has-project";
/// Beside the caches: what is to be deleted.
pub(crate) const TRASH: &str = "trash";

/// Whose a cache is, and who had it last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Team and job key.
    name: String,
    /// The user that its files belong to.
    uid: Option<u32>,
    boot_id: String,
    /// Of the lease.
    pub(crate) epoch: u64,
    pub(crate) used: SystemTime,
}

/// What a cache had after some lease. It is written once all of that is on the disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Measured {
    /// Of that lease.
    pub(crate) epoch: u64,
    pub(crate) pieces: Vec<Piece>,
}

/// What is dropped whole: a part, or one tool's folder in the shared part. Half a registry is worse than none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    /// From the cache's folder on.
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// When a file in it was read or written last, in seconds of Unix time.
    pub(crate) used: i64,
}

/// Where a worker with this folder keeps its caches. Release 0.1.0 leaves `kept` alone, should it come back.
pub(crate) fn store(worker: &Path) -> PathBuf {
    worker.join("kept/caches")
}

fn held(lease: &LeasePaths) -> PathBuf {
    lease.folder().join("cache")
}

fn place_of(roots: &Roots, name: &str) -> PathBuf {
    store(&roots.folder()).join(&blake3::hash(name.as_bytes()).to_hex()[..32])
}

/// The record of a cache; none where it has none that can be read.
pub(crate) fn record_of(cache: &Path) -> Option<Record> {
    record::read(&cache.join(RECORD)).ok().flatten()
}

pub(crate) fn measured(cache: &Path) -> Measured {
    record::read(&cache.join(MEASURED)).ok().flatten().unwrap_or_default()
}

/// Whether this worker's jobs are kept from the caches of others.
pub(crate) fn are_possible(roots: &Roots) -> bool {
    roots.uid().is_some() || roots.host().capabilities().namespaces && roots.host().closes_privileges()
}

/// Gives a lease the cache of this name, before its first command. `is_wanted`: else it begins with an empty one, which replaces that.
/// `uid`: the job's user. To be repeated after any failure or crash.
pub(crate) fn take(
    lease: &LeasePaths,
    name: &str,
    uid: Option<u32>,
    (is_wanted, has_project): (bool, bool),
) -> io::Result<()> {
    let (roots, held, boot_id) = (lease.roots(), held(lease), process::boot_id()?);
    let kept = place_of(roots, name);
    fs::create_dir_all(lease.home())?;
    if !held.try_exists()? {
        let is_whole = |record: &Record| record.boot_id == boot_id || measured(&kept).epoch == record.epoch;
        if is_wanted
            && record_of(&kept).is_some_and(|record| record.name == name && record.uid == uid && is_whole(&record))
        {
            fs::rename(&kept, &held)?;
            // A power cut must not bring it back with what the job has half written.
            File::open(store(&roots.folder()))?.sync_all()?;
        } else {
            discard(&store(&roots.folder()), &kept)?;
            DirBuilder::new().mode(0o700).create(&held)?;
        }
    }
    failpoint::hit("agent.cache.after_taken");
    let record = Record { name: name.to_owned(), uid, boot_id, epoch: lease.epoch(), used: SystemTime::now() };
    record::write_unsynced(&held.join(RECORD), &record)?;
    for path in IN_HOME.map(Path::new).into_iter().filter(|path| held.join(part_of(path)).exists()) {
        fs::create_dir_all(lease.home().join(path.parent().unwrap_or(path)))?;
        for above in path.ancestors().skip(1) {
            sandbox::hand_over(&lease.home().join(above), uid)?;
        }
        fs::rename(held.join(part_of(path)), lease.home().join(path))?;
        failpoint::hit("agent.cache.after_part_taken");
    }
    // A job without a project begins in an empty folder.
    if has_project { missing_is_fine(fs::rename(held.join(WORK), lease.work())) } else { Ok(()) }
}

/// A project is sent under this lease: its working folder is to be kept, if anything is.
pub(crate) fn note_project(lease: &LeasePaths) -> io::Result<()> {
    missing_is_fine(record::private(&held(lease).join(HAS_PROJECT)).map(drop))
}

/// Takes a lease's cache back, and gives its name; none where it has none, or the host was restarted under its job. To be repeated after
/// any failure or crash.
pub(crate) fn keep(lease: &LeasePaths) -> io::Result<Option<String>> {
    let (roots, held, boot_id) = (lease.roots(), held(lease), process::boot_id()?);
    let record = record_of(&held).filter(|record| record.boot_id == boot_id && record.epoch == lease.epoch());
    let Some(record) = record.filter(|_| are_possible(roots)) else { return Ok(None) };
    let cache = open(rustix::fs::CWD, &held)?;
    for path in IN_HOME.map(Path::new) {
        // What is no folder, or is closed, goes with the lease.
        let _ = move_folder(&lease.home(), path, &cache, &part_of(path));
        failpoint::hit("agent.cache.after_part_kept");
    }
    if held.join(HAS_PROJECT).exists() && lease.work().exists() {
        missing_is_fine(fs::rename(held.join(WORK), lease.folder().join("earlier-work")))?;
        if let Ok(work) = move_folder(&lease.folder(), Path::new(WORK), &cache, WORK) {
            // It was this job's word.
            let _ = rustix::fs::unlinkat(work, OUTCOME, AtFlags::empty());
        }
    }
    missing_is_fine(fs::remove_file(held.join(HAS_PROJECT)))?;
    let record = Record { used: SystemTime::now(), ..record };
    record::write(&held.join(RECORD), &record)?;
    let (store, kept) = (store(&roots.folder()), place_of(roots, &record.name));
    DirBuilder::new().recursive(true).mode(0o700).create(&store)?;
    discard(&store, &kept)?;
    failpoint::hit("agent.cache.before_kept");
    fs::rename(&held, &kept)?;
    Ok(Some(record.name))
}

/// Drops all caches of a worker, also those that its leases have.
pub(crate) fn drop_all(roots: &Roots) -> io::Result<()> {
    for epoch in roots.epochs()? {
        missing_is_fine(fs::remove_file(held(&roots.lease(epoch)).join(RECORD)))?;
    }
    let store = store(&roots.folder());
    kept_in(&store).iter().try_for_each(|cache| discard(&store, cache))
}

/// The caches in a store.
pub(crate) fn kept_in(store: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(store).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name() != TRASH).map(|entry| entry.path()).collect()
}

/// Puts a cache, or a piece of one, where it is deleted later.
pub(crate) fn discard(store: &Path, path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_err() {
        return Ok(());
    }
    fs::create_dir_all(store.join(TRASH))?;
    missing_is_fine(fs::rename(path, store.join(TRASH).join(uuid::Uuid::new_v4().simple().to_string())))
}

/// The name that a folder of HOME has in a cache.
fn part_of(path: &Path) -> String {
    path.to_string_lossy().replace('/', "+")
}

fn missing_is_fine(done: io::Result<()>) -> io::Result<()> {
    done.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Opens a folder, and no link to one.
pub(crate) fn open(above: impl std::os::fd::AsFd, name: impl rustix::path::Arg) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(above, name, flags, Mode::empty())?)
}

/// Moves a job's folder, which is at `path` below `top`, into a cache; and gives it.
fn move_folder(top: &Path, path: &Path, cache: &OwnedFd, part: &str) -> io::Result<OwnedFd> {
    let mut names = path.iter();
    let name = names.next_back().ok_or(ErrorKind::InvalidInput)?;
    let above = names.try_fold(open(rustix::fs::CWD, top)?, |above, name| open(above.as_fd(), name))?;
    let found = rustix::fs::statat(&above, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(found.st_mode) != FileType::Directory {
        return Err(ErrorKind::NotADirectory.into());
    }
    rustix::fs::renameat(&above, name, cache, part)?;
    // In a plan that deletes before it stops, a process may have put something else there meanwhile.
    open(cache, part).inspect_err(|_| {
        let _ = rustix::fs::unlinkat(cache, part, AtFlags::empty());
    })
}
