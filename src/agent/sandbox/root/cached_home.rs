//! Removes the entries of a job's cached home directory that would hide or replace files that its root file system
//! template has in that directory.
//!
//! The caches are the upper layer of an overlay. Besides the files that earlier jobs added, they hold the overlay's
//! records of template files that those jobs deleted, renamed or changed. Without these, a job with caches differs from
//! one without only by the added files.
//!
//! # Invariants
//!
//! * Nothing is deleted here. Entries are moved to a directory that is deleted with the lease.
//! * No symlink is followed below either home directory, and no mount is entered.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::io::Errno;

/// The extended attribute with which overlayfs marks a directory that was deleted and created again. Such a directory
/// hides the template's directory at the same path.
const OPAQUE_ATTRIBUTE: &CStr = c"trusted.overlay.opaque";
/// The extended attribute with which overlayfs marks a renamed directory. Such a directory shows the contents that the
/// template has under the old name.
const REDIRECT_ATTRIBUTE: &CStr = c"trusted.overlay.redirect";
/// The lease's subdirectory that receives the entries removed from the cached home directory. It is renamed to
/// [`FINISHED_DIRECTORY`] once all of them have been moved.
const UNFINISHED_DIRECTORY: &str = "overridden-new";
const FINISHED_DIRECTORY: &str = "overridden";
/// The maximum depth to which the cached home directory is inspected. Deeper directories are removed whole, because
/// each level holds two descriptors.
pub(super) const MAX_DEPTH: usize = 128;
/// The mount point of the home directory without the caches. It exists only if a daemon has a socket or FIFO there.
pub(super) const ORIGINAL_HOME: &str = "/run/.remuda-home";

/// Removes the entries of a job's cached home directory that would hide files in `template_home`, the home directory of
/// its root file system template. `lease` is the lease's directory. Safe to retry after a failure or crash.
pub(super) fn remove_overrides(lease: &Path, template_home: &Path) -> io::Result<()> {
    // After a crash the overlay may be mounted already, and all cached files would seem to be the template's.
    if lease.join(FINISHED_DIRECTORY).try_exists()? {
        return Ok(());
    }
    fs::create_dir_all(lease.join(UNFINISHED_DIRECTORY))?;
    let open = |path: &Path| rustix::fs::openat(CWD, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let template = open(template_home)?;
    let cached = open(&lease.join("home"))?;
    copy_owner_and_mode(&template, &cached)?;

    // With an empty template there is nothing to override, so the size of the caches does not delay the job.
    if !list_entries(&template)?.is_empty() {
        let removed = open(&lease.join(UNFINISHED_DIRECTORY))?;
        visit_directory(&cached, Some(&template), &removed, 0)?;
    }
    fs::rename(lease.join(UNFINISHED_DIRECTORY), lease.join(FINISHED_DIRECTORY))
}

/// Moves the entries of the directory `cached` that would hide files of the root file system template into `removed`,
/// recursively. `template` is the template's directory at the same path, if there is one.
fn visit_directory(cached: &OwnedFd, template: Option<&OwnedFd>, removed: &OwnedFd, depth: usize) -> io::Result<()> {
    for (name, kind) in list_entries(cached)? {
        let is_added = template.is_none_or(|template| {
            matches!(rustix::fs::statat(template, &name, AtFlags::SYMLINK_NOFOLLOW), Err(Errno::NOENT))
        });
        let is_kept = match kind {
            FileType::Directory if depth < MAX_DEPTH => {
                visit_subdirectory(cached, template.filter(|_| !is_added), &name, removed, depth)?
            }
            // The overlay records a deletion as a character device. Jobs cannot create any other.
            FileType::Directory | FileType::CharacterDevice => false,
            // A link to the socket of an earlier job's daemon leads nowhere.
            FileType::Symlink if is_added => {
                !rustix::fs::readlinkat(cached, &name, Vec::new())?.to_bytes().starts_with(ORIGINAL_HOME.as_bytes())
            }
            _ => is_added,
        };
        if !is_kept {
            rustix::fs::renameat(cached, &name, removed, uuid::Uuid::new_v4().simple().to_string())?;
        }
    }
    Ok(())
}

/// Moves the entries of `cached/name` that would hide files of the root file system template into `removed`. Returns
/// `false` if the caller must remove the whole subdirectory instead.
///
/// `template` is the template's counterpart of `cached`, or `None` if the template has no entry `name` there.
fn visit_subdirectory(
    cached: &OwnedFd,
    template: Option<&OwnedFd>,
    name: &CStr,
    removed: &OwnedFd,
    depth: usize,
) -> io::Result<bool> {
    let cached = open_subdirectory(cached, name)?;
    if rustix::fs::fgetxattr(&cached, REDIRECT_ATTRIBUTE, &mut [0_u8; 0]).is_ok() {
        return Ok(false);
    }

    let template = match template.map(|template| open_subdirectory(template, name)).transpose() {
        Ok(template) => template,
        Err(Errno::NOTDIR | Errno::LOOP) => return Ok(false),
        // A host directory is mounted there, which will cover the cached one.
        Err(Errno::XDEV) => return Ok(true),
        Err(error) => return Err(error.into()),
    };

    if let Some(template) = &template {
        match rustix::fs::fremovexattr(&cached, OPAQUE_ATTRIBUTE) {
            Ok(()) | Err(Errno::NODATA) => {}
            Err(error) => return Err(error.into()),
        }
        copy_owner_and_mode(template, &cached)?;
    }

    visit_directory(&cached, template.as_ref(), removed, depth + 1)?;
    Ok(true)
}

/// Gives a cached directory the owner and mode of the template's, because an overlay shows those of its upper layer.
fn copy_owner_and_mode(template: &OwnedFd, cached: &OwnedFd) -> io::Result<()> {
    let wanted = rustix::fs::fstat(template)?;
    rustix::fs::fchown(cached, Some(Uid::from_raw(wanted.st_uid)), Some(Gid::from_raw(wanted.st_gid)))?;
    Ok(rustix::fs::fchmod(cached, Mode::from_raw_mode(wanted.st_mode))?)
}

pub(super) fn open_subdirectory(parent: impl AsFd, name: impl rustix::path::Arg) -> rustix::io::Result<OwnedFd> {
    let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    rustix::fs::openat2(parent, name, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Lists a directory. Every file system that can hold an overlay's upper layer reports the types of its entries.
pub(super) fn list_entries(directory: &OwnedFd) -> io::Result<Vec<(CString, FileType)>> {
    let mut entries = Vec::new();
    for entry in rustix::fs::Dir::read_from(directory)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            entries.push((entry.file_name().to_owned(), entry.file_type()));
        }
    }
    Ok(entries)
}
