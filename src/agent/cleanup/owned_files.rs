//! Removes files that a worker's user owns in world-writable locations outside the worker's directories.
//!
//! This works only for workers with a dedicated user, because ownership is what identifies the files. A job that runs
//! in its own namespaces has private copies of most of these locations, and scanning the host's `/tmp` is slow. Those
//! locations are therefore scanned only if a job has had access to them since they were last found clean (see
//! `host::job_access`). The small locations that all jobs share with the host are always scanned.
//!
//! # Invariants
//!
//! * Only files that the worker's user owns, and the contents of directories that it owns, are removed.
//! * No mount is crossed and no symlink is followed.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::ipc;
use super::walk::TreeDeleter;
use crate::host::WorkerPaths;
use crate::host::job_access::HostWriteAccess;
use crate::os::{mounts, open};
use crate::processes::{StepControl, StepError, StepTally};

/// World-writable locations for temporary files, shared memory and message queues. A job in its own namespaces has
/// private copies of them.
const NAMESPACED_TEMP_DIRECTORIES: [&str; 4] = ["/tmp", "/var/tmp", "/dev/shm", "/dev/mqueue"];
/// Locations that every job shares with the host and in which any user can cause files to be created: locks, scheduled
/// commands, mail and crash reports.
///
/// Directories that an operator has opened to all users, such as a shared cache, are not listed. The pool decides about
/// those by configuring them as extra or guarded directories.
const HOST_SHARED_DIRECTORIES: [&str; 5] = ["/run/lock", "/var/spool/cron", "/var/spool/at", "/var/mail", "/var/crash"];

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
    let kept: Vec<&Path> = directories.iter().map(PathBuf::as_path).chain([worker_paths.host().state()]).collect();
    let sweep = OwnedFileSweep { uid, kept, openat2: worker_paths.host().capabilities().openat2, control };
    let hidden = NAMESPACED_TEMP_DIRECTORIES.into_iter().filter(|_| had_host_access);
    for location in hidden.chain(HOST_SHARED_DIRECTORIES) {
        // A symlink at one of these paths, such as /var/mail to /var/spool/mail, was made by the operator and is safe
        // to follow.
        let Ok(location) = fs::canonicalize(location) else { continue };
        sweep.remove_owned_files_in(&location, tally)?;
    }
    if had_host_access { ipc::remove_sysv_objects(uid, control, tally) } else { Ok(()) }
}

/// A scan of shared locations that removes one user's files.
struct OwnedFileSweep<'a> {
    uid: u32,
    /// The worker's own directories, which are skipped because other cleaning steps handle them.
    kept: Vec<&'a Path>,
    openat2: bool,
    control: &'a StepControl,
}

impl OwnedFileSweep<'_> {
    fn remove_owned_files_in(&self, location: &Path, tally: &mut StepTally) -> Result<(), StepError> {
        let Some(top) = open::open_directory(location, self.openat2)? else { return Ok(()) };

        // Queue paths relative to the top, because one descriptor per pending directory could exceed the descriptor
        // limit.
        let mut pending: Vec<Vec<CString>> = vec![Vec::new()];
        while let Some(components) = pending.pop() {
            self.control.check()?;
            let Some(directory) = open_descendant(top.as_fd(), &components)? else { continue };
            for name in super::files::entry_names(directory.as_fd())? {
                let status = match rustix::fs::statat(&directory, &name, AtFlags::SYMLINK_NOFOLLOW) {
                    Ok(status) => status,
                    Err(Errno::NOENT) => continue,
                    Err(error) => return Err(io::Error::from(error).into()),
                };

                let parts = components.iter().chain([&name]).map(|part| OsStr::from_bytes(part.to_bytes()));
                let path = parts.fold(location.to_path_buf(), |path, part| path.join(part));
                let contains_kept = self.kept.iter().any(|kept| kept.starts_with(&path));
                let is_directory = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
                if self.kept.contains(&path.as_path()) {
                    continue;
                }

                if status.st_uid == self.uid && !contains_kept {
                    self.remove(directory.as_fd(), &name, &path, tally)?;
                } else if is_directory && (contains_kept || status.st_mode & 0o001 != 0) {
                    // The worker's user cannot have created files below a directory that other users may not enter.
                    pending.push(components.iter().cloned().chain([name]).collect());
                }
            }
        }
        Ok(())
    }

    fn remove(
        &self,
        directory: BorrowedFd<'_>,
        name: &CStr,
        path: &Path,
        tally: &mut StepTally,
    ) -> Result<(), StepError> {
        let mut walker = TreeDeleter::new(self.control, self.openat2);
        let walked = walker.remove_entry(directory, name);
        tally.evidence.merge(walker.evidence);
        tally.removed += walker.removed;
        walked?;
        let gone = matches!(rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW), Err(Errno::NOENT));
        tally.evidence.note(if gone { "owned-removed" } else { "owned-left" }, mounts::shown(path));
        tally.left += u64::from(!gone);
        Ok(())
    }
}

/// Opens the directory at `components` below `top`. Returns `None` if it is no longer an accessible directory on the
/// same mount.
fn open_descendant(top: BorrowedFd<'_>, components: &[CString]) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut current = rustix::fs::openat(top, c".", flags, Mode::empty())?;
    let mount = open::mount_id(current.as_fd())?;
    for name in components {
        current = match rustix::fs::openat(&current, name, flags, Mode::empty()) {
            Ok(directory) => directory,
            // The directory was removed or replaced.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            // The directory is on another user's file system, which even the agent may not access.
            Err(Errno::ACCESS) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
    }
    // A different mount is its owner's responsibility.
    Ok((open::mount_id(current.as_fd())? == mount).then_some(current))
}
