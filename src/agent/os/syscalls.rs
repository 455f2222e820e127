//! Wrappers for two system calls that jobs' fresh root file systems need and rustix does not provide.

#![expect(unsafe_code, reason = "rustix has neither call; each says why it is sound")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::mount::MountAttrFlags;

/// The kernel's `struct mount_attr`, from linux/mount.h.
#[repr(C)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Sets flags on a mount and all mounts below it. If `owners` is a user namespace, the mount is also ID-mapped, so that
/// files appear to have been written in that namespace.
pub(crate) fn mount_setattr(
    mount: BorrowedFd<'_>,
    flags: MountAttrFlags,
    owners: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let flags = if owners.is_some() { flags | MountAttrFlags::MOUNT_ATTR_IDMAP } else { flags };
    let user_namespace = owners.map_or(0, |owners| owners.as_raw_fd().unsigned_abs().into());
    let attributes = MountAttributes { set: flags.bits().into(), clear: 0, propagation: 0, user_namespace };
    let at = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    let size = size_of::<MountAttributes>();
    // SAFETY: The kernel only reads the empty path and `size` bytes of `attributes`, which both outlive the call.
    check_syscall(unsafe {
        libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), at, &raw const attributes, size)
    })
}

/// Gives this thread a new, empty session keyring. Namespaces do not isolate the inherited keyring or its keys.
pub(crate) fn join_new_keyring() -> io::Result<()> {
    // SAFETY: The name is null, so the kernel reads no memory.
    let joined = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) };
    check_syscall(joined).or_else(|error| if error.raw_os_error() == Some(libc::ENOSYS) { Ok(()) } else { Err(error) })
}

fn check_syscall(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
