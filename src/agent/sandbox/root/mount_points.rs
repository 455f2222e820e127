//! Keeps the symlinks in a template or image from redirecting the mounts of a fresh root.
//!
//! The lease's directories are mounted with the host's privileges. A link at /root could otherwise turn a directory
//! that only the host's root may read, such as the lease's own, into the lower layer of the job's home.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};

/// Opens the directory on which one of the lease's directories is mounted. It follows symlinks only as long as they
/// stay within the root's own overlay, as the link at /root does on some distributions.
pub(super) fn open_mount_point(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |resolve| rustix::fs::openat2(CWD, path, flags, Mode::empty(), resolve);
    Ok(open(ResolveFlags::NO_SYMLINKS).or_else(|_| open(ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS))?)
}

/// Removes anything but a directory at `path`, and any of its parents that does not lead to a directory.
pub(super) fn remove_non_directory(path: &Path) -> io::Result<()> {
    let is_in_the_way = |part: &&Path| {
        part.symlink_metadata().is_ok_and(|found| if *part == path { !found.is_dir() } else { !part.is_dir() })
    };
    path.ancestors().find(is_in_the_way).map_or(Ok(()), fs::remove_file)
}
