//! Keeps the sockets and FIFOs that `root.start` has created in the home directory usable for a job with caches.
//!
//! The caches are an overlay on that directory, and an overlay's socket or FIFO is not connected to the one beneath it.
//! Each is therefore replaced with a symlink into a second mount of the original directory. Unlike a mount on the
//! socket itself, a symlink can be deleted by a daemon that the job restarts.
//!
//! # Invariants
//!
//! * No symlink is followed below the home directory, and no mount is entered.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Gid, Uid};
use rustix::io::Errno;

use super::cached_home::{MAX_DEPTH, ORIGINAL_HOME, list_entries, open_subdirectory};

/// Lists the sockets and FIFOs below `home`, relative to it. This searches only the root's `upper_layer`, so that the
/// size of the template does not delay the job.
pub(super) fn find(upper_layer: impl AsFd, home: &Path) -> io::Result<Vec<PathBuf>> {
    let home = home.strip_prefix("/").unwrap_or(home);
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];

    while let Some(path) = pending.pop() {
        let Some(directory) = open_if_present(&upper_layer, &home.join(&path))? else { continue };
        for (name, kind) in list_entries(&directory)? {
            let entry = || path.join(OsStr::from_bytes(name.to_bytes()));
            match kind {
                FileType::Socket | FileType::Fifo => found.push(entry()),
                FileType::Directory if path.components().count() < MAX_DEPTH => pending.push(entry()),
                _ => {}
            }
        }
    }
    Ok(found)
}

/// Replaces each of `sockets` in the overlay at `home` with a link to its original. The links belong to `owner`.
pub(super) fn link_to_originals(home: &Path, sockets: &[PathBuf], owner: u32) -> io::Result<()> {
    let overlay = File::open(home)?;
    for socket in sockets {
        let Some((parent, name)) = socket.parent().zip(socket.file_name()) else { continue };
        let Some(parent) = open_if_present(&overlay, &Path::new(".").join(parent))? else { continue };

        match rustix::fs::unlinkat(&parent, name, AtFlags::empty()) {
            // The daemon has removed it in the meantime.
            Err(Errno::NOENT) => continue,
            removed => removed?,
        }
        rustix::fs::symlinkat(Path::new(ORIGINAL_HOME).join(socket), &parent, name)?;
        rustix::fs::chownat(
            &parent,
            name,
            Some(Uid::from_raw(owner)),
            Some(Gid::from_raw(owner)),
            AtFlags::SYMLINK_NOFOLLOW,
        )?;
    }
    Ok(())
}

/// Opens a subdirectory. Returns `None` if it is gone, or is behind a symlink or a mount.
fn open_if_present(parent: impl AsFd, path: &Path) -> io::Result<Option<OwnedFd>> {
    match open_subdirectory(parent, path) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}
