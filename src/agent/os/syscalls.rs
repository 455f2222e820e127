//! Wrappers for the system calls that the agent needs and rustix does not provide.

#![expect(unsafe_code, reason = "rustix lacks these calls; each says why it is sound")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::mount::MountAttrFlags;

/// The kernel's `struct mount_attr`, from linux/mount.h.
#[derive(Default)]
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
    let attributes = MountAttributes { set: flags.bits().into(), user_namespace, ..MountAttributes::default() };
    set_mount_attributes(mount, libc::AT_RECURSIVE, &attributes)
}

/// Makes one mount read-only or writable, but not the mounts below it.
pub(crate) fn set_read_only(mount: BorrowedFd<'_>, is_read_only: bool) -> io::Result<()> {
    let flag = MountAttrFlags::MOUNT_ATTR_RDONLY.bits().into();
    let (set, clear) = if is_read_only { (flag, 0) } else { (0, flag) };
    set_mount_attributes(mount, 0, &MountAttributes { set, clear, ..MountAttributes::default() })
}

/// Returns `true` if the kernel can make a tree of mounts read-only, which needs Linux 5.12.
pub(crate) fn has_mount_setattr() -> bool {
    let result = set_mount_attributes(rustix::fs::CWD, 0, &MountAttributes::default());
    !result.is_err_and(|error| error.raw_os_error() == Some(libc::ENOSYS))
}

fn set_mount_attributes(mount: BorrowedFd<'_>, flags: libc::c_int, attributes: &MountAttributes) -> io::Result<()> {
    let at = libc::AT_EMPTY_PATH | flags;
    let size = size_of::<MountAttributes>();
    // SAFETY: The kernel only reads the empty path and `size` bytes of `attributes`, which both outlive the call.
    check_syscall(unsafe {
        libc::syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), at, &raw const *attributes, size)
    })
}

/// Gives this thread a new, empty session keyring. Namespaces do not isolate the inherited keyring or its keys.
pub(crate) fn join_new_keyring() -> io::Result<()> {
    // SAFETY: The name is null, so the kernel reads no memory.
    let joined = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) };
    check_syscall(joined).or_else(|error| if error.raw_os_error() == Some(libc::ENOSYS) { Ok(()) } else { Err(error) })
}

/// Returns `true` if `file`, which belongs to `owner`, is also open anywhere else, even in another container. The kernel
/// then refuses a write lease. Unlike a trial lock, a lease does not make another process's lock fail.
pub(crate) fn is_open_elsewhere(file: BorrowedFd<'_>, owner: u32) -> bool {
    const F_SETSIG: libc::c_int = 10;
    // SAFETY: These calls take only integers, and `setfsuid` affects only this thread.
    unsafe {
        // A process that opens the file meanwhile causes a signal, so choose one that is ignored.
        libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG);
        // Root in a container lacks CAP_LEASE, and must act as the owner.
        let own = libc::setfsuid(owner);
        let leased = check_syscall(libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK).into());
        libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK);
        libc::setfsuid(own.cast_unsigned());
        leased.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

fn check_syscall(result: libc::c_long) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
