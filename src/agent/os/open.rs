//! Helpers for walking untrusted directory trees: they open one name at a time, relative to a descriptor, and verify
//! what was opened.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, Statx, StatxFlags};
use rustix::io::Errno;

/// The number of times to try an `openat2` call that a concurrent rename interrupts.
const MAX_OPENAT2_ATTEMPTS: u32 = 64;

/// Opens an entry of `directory`, having the kernel ensure that it stays beneath the directory, on the same mount, and
/// follows no symlink.
pub(crate) fn open_beneath(directory: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    // An `O_PATH` handle may refer to a symlink itself. Any other open must not end in one.
    let resolve = if flags.contains(OFlags::PATH) { resolve } else { resolve | ResolveFlags::NO_SYMLINKS };
    let mut opened = Err(Errno::AGAIN);
    for _ in 0..MAX_OPENAT2_ATTEMPTS {
        opened = rustix::fs::openat2(directory, name, flags, Mode::empty(), resolve);
        if !matches!(opened, Err(Errno::AGAIN | Errno::INTR)) {
            break;
        }
    }
    opened
}

/// Opens the parent of `inner`, and checks that it still has the `expected` device and inode numbers.
pub(crate) fn reopen_parent(inner: BorrowedFd<'_>, expected: (u64, u64)) -> Result<OwnedFd, String> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = rustix::fs::openat(inner, "..", flags, Mode::empty()).map_err(errno_keyword)?;
    match device_and_inode(directory.as_fd()) {
        Ok(found) if found == expected => Ok(directory),
        Ok(_) => Err("another folder".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) fn device_and_inode(directory: BorrowedFd<'_>) -> io::Result<(u64, u64)> {
    let status = rustix::fs::fstat(directory)?;
    Ok((status.st_dev, status.st_ino))
}

/// Returns the ID of the mount that contains an open file. Unlike device numbers, mount IDs distinguish bind mounts of
/// the same filesystem.
pub(crate) fn mount_id(file: BorrowedFd<'_>) -> io::Result<u64> {
    if let Ok(found) = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)
        && StatxFlags::from_bits_retain(found.stx_mask).contains(StatxFlags::MNT_ID)
    {
        return Ok(found.stx_mnt_id);
    }
    // Before Linux 5.8, the mount ID is only available in /proc.
    let info = crate::os::kernel::read_text(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).and_then(|id| id.trim().parse().ok());
    id.ok_or_else(|| io::Error::other("no mount id"))
}

/// Returns `true` if `path` refers to this open directory, on the same mount, without following a final symlink. Always
/// returns `false` before Linux 5.8, which does not report the mount.
pub(crate) fn path_refers_to(path: &Path, directory: BorrowedFd<'_>) -> bool {
    let wanted = StatxFlags::INO | StatxFlags::MNT_ID;
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    let location = |found: Statx| {
        let is_known = StatxFlags::from_bits_retain(found.stx_mask).contains(wanted);
        is_known.then_some((found.stx_dev_major, found.stx_dev_minor, found.stx_ino, found.stx_mnt_id))
    };
    let there = rustix::fs::statx(CWD, path, flags, wanted).ok().and_then(location);
    there.is_some() && there == rustix::fs::statx(directory, c"", AtFlags::EMPTY_PATH, wanted).ok().and_then(location)
}

pub(crate) fn proc_path(file: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Opens the file behind an `O_PATH` handle for reading.
pub(crate) fn reopen(handle: BorrowedFd<'_>, flags: OFlags) -> Result<OwnedFd, Errno> {
    rustix::fs::open(proc_path(handle), OFlags::RDONLY | OFlags::CLOEXEC | flags, Mode::empty())
}

/// Formats an OS error as a short keyword for a cleaning step's report.
pub(crate) fn errno_keyword(error: Errno) -> String {
    match error {
        Errno::PERM => "not-permitted".to_owned(),
        Errno::ACCESS => "no-access".to_owned(),
        Errno::ROFS => "read-only".to_owned(),
        other => format!("error-{}", other.raw_os_error()),
    }
}

/// Opens a directory by a path that must not contain symlinks. Returns `None` if it does not exist.
pub(crate) fn open_directory(path: &Path, openat2: bool) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = if openat2 {
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        rustix::fs::openat2(rustix::fs::CWD, path, flags, Mode::empty(), resolve)
    } else {
        rustix::fs::open(path, flags, Mode::empty())
    };
    match opened {
        Ok(directory) => Ok(Some(directory)),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
