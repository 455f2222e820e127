//! Lists and inspects the entries of an open directory.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::BorrowedFd;

use rustix::fs::AtFlags;
use rustix::io::Errno;

use crate::directories::aside;
use crate::host::Host;

/// Returns the names in a directory, read through a separate descriptor. Use this only for small directories.
pub(super) fn entry_names(directory: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    first_entry_names(directory, usize::MAX)
}

/// Returns up to `limit` of the names in a directory.
pub(super) fn first_entry_names(directory: BorrowedFd<'_>, limit: usize) -> io::Result<Vec<CString>> {
    let mut found = Vec::new();
    for entry in rustix::fs::Dir::read_from(directory)? {
        if found.len() == limit {
            break;
        }
        let name = entry?.file_name().to_owned();
        if !matches!(name.to_bytes(), b"." | b"..") {
            found.push(name);
        }
    }
    Ok(found)
}

/// Returns `true` if an entry of a directory for files awaiting deletion cannot be left to the background task. That
/// task may have just deleted it.
pub(super) fn needs_deletion_now(host: &Host, aside: BorrowedFd<'_>, name: &CStr) -> bool {
    !aside::is_inaccessible(host, aside, name) && exists(aside, name)
}

pub(super) fn exists(directory: BorrowedFd<'_>, name: &CStr) -> bool {
    !matches!(rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW), Err(Errno::NOENT))
}
