//! Files that are written in their place on btrfs, too.
//!
//! btrfs writes each changed block to a new place, so that on a full disk a file cannot even be written again in the space that it
//! has. An attribute switches that off, and btrfs's checksums with it: it is for files that have checksums of their own, or are
//! small and replaced whole. Files are made with the attribute of their folder.
//!
//! Invariants
//! * Other file systems are not asked for anything: some drop the attribute without a word.
//!
//! Never here: files of jobs, which keep btrfs's checksums.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{FsWord, IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

/// What `statfs` calls btrfs.
const BTRFS: FsWord = 0x9123_683E;

/// Has this file written in its place. It loses its content, unless it was made so: only an empty file takes the attribute.
///
/// # Errors
/// The file system is btrfs and refuses. What is written then may need new space each time.
pub fn write_in_place(file: &File) -> io::Result<()> {
    if !copies_on_write(file)? {
        return Ok(());
    }
    file.set_len(0)?;
    set(file)
}

/// Has the files written in their place that are made in this folder from now on.
///
/// # Errors
/// See [`write_in_place`].
pub fn write_new_files_in_place(folder: &Path) -> io::Result<()> {
    let folder = File::open(folder)?;
    if copies_on_write(&folder)? { set(&folder) } else { Ok(()) }
}

/// Whether a file or folder is on btrfs.
///
/// # Errors
/// The file system does not say.
pub fn is_on_btrfs(file: impl AsFd) -> io::Result<bool> {
    Ok(fstatfs(file)?.f_type == BTRFS)
}

/// Whether the file system writes what changes in this file to a new place.
///
/// # Errors
/// Any of the file system.
pub fn copies_on_write(file: &File) -> io::Result<bool> {
    Ok(is_on_btrfs(file)? && !ioctl_getflags(file)?.contains(IFlags::NOCOW))
}

fn set(file: impl AsFd) -> io::Result<()> {
    // A compressed block never fits into its place again.
    let flags = (ioctl_getflags(&file)? - IFlags::COMPRESSED) | IFlags::NOCOW;
    Ok(ioctl_setflags(file, flags)?)
}
