//! Removes files that a worker's user owns in world-writable locations outside the worker's directories.
//!
//! This works only for workers with a dedicated user, because ownership is what identifies the files. A job that runs
//! in its own namespaces has private copies of most of these locations, and scanning the host's `/tmp` is slow. Those
//! locations are therefore scanned only if a job has had access to them since they were last found clean (see
//! `host::job_access`). The small locations that all jobs share with the host are always scanned.
//!
//! # Invariants
//!
//! * Only entries that the worker's user owns are removed, and directories only once they are empty.
//! * An entry that is open stays until a later cleaning, because a neighbor may be using it, for example as a lock.
//! * No mount is crossed and no symlink is followed.

use std::collections::HashSet;
use std::ffi::{CStr, OsStr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::ignore_not_found;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::ipc;
use super::walk::{Selection, TreeDeleter};
use crate::host::WorkerPaths;
use crate::host::job_access::{HOST_SHARED_DIRECTORIES, HostWriteAccess};
use crate::os::{mounts, open, record, syscalls};
use crate::processes::{StepControl, StepError, StepTally, find_open_files, kept_files_record};

/// World-writable locations for temporary files, shared memory and message queues. A job in its own namespaces has
/// private copies of them.
const NAMESPACED_TEMP_DIRECTORIES: [&str; 4] = ["/tmp", "/var/tmp", "/dev/shm", "/dev/mqueue"];

/// The locations in which even open files are removed, because they would run a command or reach the next job.
const QUEUE_DIRECTORIES: [&str; 3] = ["/var/spool/cron", "/var/spool/at", "/dev/mqueue"];

/// Removes the files that the worker's user owns in shared locations. Does nothing if jobs run as the agent's user.
///
/// The pool's extra `directories` may lie inside these locations. They have already been emptied and are kept.
pub(super) fn remove_owned_files(
    worker_paths: &WorkerPaths,
    directories: &[PathBuf],
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let Some(uid) = worker_paths.uid() else { return Ok(()) };
    let had_host_access = HostWriteAccess::widest_since_last_clean(worker_paths)? != HostWriteAccess::Nothing;
    let record_path = kept_files_record(worker_paths);
    // A record that cannot be read may have listed any location.
    let kept_earlier = record::read::<Vec<String>>(&record_path).map(Option::unwrap_or_default).ok();
    let was_kept = |location| kept_earlier.as_ref().is_none_or(|kept| kept.iter().any(|it| it.starts_with(location)));
    let hidden = NAMESPACED_TEMP_DIRECTORIES.into_iter().filter(|location| had_host_access || was_kept(*location));

    let own: Vec<&Path> = directories.iter().map(PathBuf::as_path).chain([worker_paths.host().state()]).collect();
    let mut sweep = OwnedFileSweep {
        uid,
        skipped: identities(own.iter().copied()),
        ancestors: identities(own.iter().flat_map(|directory| directory.ancestors())),
        open_files: None,
    };

    let openat2 = worker_paths.host().capabilities().openat2;
    let mut kept = Vec::new();
    for location in hidden.chain(HOST_SHARED_DIRECTORIES) {
        // A symlink at one of these paths, such as /var/mail to /var/spool/mail, was made by the operator and is safe
        // to follow.
        let Ok(real) = fs::canonicalize(location) else { continue };
        let Some(top) = open::open_directory(&real, openat2)? else { continue };
        let top_identity = open::device_and_inode(top.as_fd())?;

        sweep.open_files = None;
        let mut owned = HashSet::new();
        let mut walker = TreeDeleter::new(control, openat2);
        let walked = walker.remove_selected(top, &mut |directory, name| {
            let (selection, is_owned) = sweep.select(directory, name, !QUEUE_DIRECTORIES.contains(&location))?;
            if is_owned && open::device_and_inode(directory)? == top_identity {
                owned.insert(Path::new(location).join(OsStr::from_bytes(name.to_bytes())));
            }
            Ok(selection)
        });
        tally.evidence.merge(walker.evidence);
        tally.removed += walker.removed;
        tally.left += walker.left;
        walked?;

        for path in owned {
            let remains = path.symlink_metadata().is_ok_and(|status| status.uid() == uid);
            let keyword = if walker.left == 0 { "owned-in-use" } else { "owned-left" };
            tally.evidence.note(if remains { keyword } else { "owned-removed" }, mounts::shown(&path));
            kept.extend((remains && walker.left == 0).then(|| mounts::shown(&path)));
        }
    }

    if kept.is_empty() {
        ignore_not_found(fs::remove_file(record_path))?
    } else {
        record::write(&record_path, &kept)?
    }
    if had_host_access { ipc::remove_sysv_objects(uid, control, tally) } else { Ok(()) }
}

/// Returns the device and inode of each of these paths that exists.
fn identities<'a>(paths: impl Iterator<Item = &'a Path>) -> HashSet<(u64, u64)> {
    paths.filter_map(|path| fs::metadata(path).ok()).map(|status| (status.dev(), status.ino())).collect()
}

/// Decides which entries of the shared locations to remove. Files are identified by their device and inode.
struct OwnedFileSweep {
    uid: u32,
    /// The worker's own directories, which other cleaning steps handle.
    skipped: HashSet<(u64, u64)>,
    /// The directories that contain those.
    ancestors: HashSet<(u64, u64)>,
    /// The files that are open. They are only searched for once a file could be removed, which is rare.
    open_files: Option<HashSet<(u64, u64)>>,
}

impl OwnedFileSweep {
    /// Decides about one entry. The flag is `true` if the entry is a leftover of the worker's user.
    fn select(&mut self, directory: BorrowedFd<'_>, name: &CStr, keeps_open: bool) -> io::Result<(Selection, bool)> {
        let status = match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(status) => status,
            // Even the agent may not access a file system that another user has mounted.
            Err(Errno::NOENT | Errno::ACCESS) => return Ok((Selection::Keep, false)),
            Err(error) => return Err(error.into()),
        };
        let identity = (status.st_dev, status.st_ino);
        let kind = FileType::from_raw_mode(status.st_mode);

        if status.st_uid != self.uid || self.ancestors.contains(&identity) {
            // The worker's user cannot have created files below a directory that other users may not enter.
            let may_enter = status.st_mode & 0o001 != 0 || self.ancestors.contains(&identity);
            let is_searched = kind == FileType::Directory && may_enter && !self.skipped.contains(&identity);
            return Ok((if is_searched { Selection::Search } else { Selection::Keep }, false));
        }

        if keeps_open && self.open_files.is_none() {
            self.open_files = Some(find_open_files()?);
        }
        let is_open = || self.open_files.as_ref().is_some_and(|open_files| open_files.contains(&identity));
        let selection = match kind {
            FileType::Directory if keeps_open && is_open() => Selection::Search,
            _ if keeps_open && is_open() => Selection::Keep,
            FileType::RegularFile if keeps_open && is_open_now(directory, name, self.uid) => Selection::Keep,
            _ => Selection::Remove,
        };
        Ok((selection, true))
    }
}

/// Returns `true` if a process has this file open. That process may be hidden in another container, or may have opened
/// the file after the search for open files.
fn is_open_now(directory: BorrowedFd<'_>, name: &CStr, owner: u32) -> bool {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let opened = rustix::fs::openat(directory, name, flags, Mode::empty());
    // NFS refuses a lease even if nobody has the file open.
    let is_local = |file: &OwnedFd| rustix::fs::fstatfs(file).is_ok_and(|it| it.f_type != rustix::fs::NFS_SUPER_MAGIC);
    opened.is_ok_and(|file| is_local(&file) && syscalls::is_open_elsewhere(file.as_fd(), owner))
}
