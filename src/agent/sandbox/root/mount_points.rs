//! Keeps the symlinks in a template or image from redirecting the mounts of a fresh root.
//!
//! The lease's directories are mounted with the host's privileges. A link at /root could otherwise turn a directory
//! that only the host's root may read, such as the lease's own, into the lower layer of the job's home.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};

/// Opens a directory of the job's root file system on which one of the lease's directories will be mounted. Symlinks,
/// such as /root on some distributions, are followed only if they stay within that file system.
pub(super) fn open_mount_point(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |resolve| rustix::fs::openat2(CWD, path, flags, Mode::empty(), resolve);
    Ok(open(ResolveFlags::NO_SYMLINKS).or_else(|_| open(ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS))?)
}

/// Makes room for a directory at `path` by removing a file or symlink that is in the way, either at `path` or at an
/// ancestor. An ancestor that is a symlink to a directory is kept.
pub(super) fn remove_non_directory(path: &Path) -> io::Result<()> {
    let is_in_the_way = |part: &&Path| {
        part.symlink_metadata().is_ok_and(|found| if *part == path { !found.is_dir() } else { !part.is_dir() })
    };
    path.ancestors().find(is_in_the_way).map_or(Ok(()), fs::remove_file)
}
