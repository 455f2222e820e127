//! Reserves disk space so that a replica can start on a full disk. RocksDB creates some new files each time it opens a
//! database.
//!
//! A spare file holds the space. A start on a full disk deletes the file, and reserves whatever is left once the
//! replica is running.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs, syncfs};

/// The smallest useful reservation is the full reservation divided by this number.
const LEAST: u64 = 16;

fn path(folder: &Path) -> PathBuf {
    folder.join("spare")
}

/// Returns the size of a full reservation, which is the size of the journal. That covers what the databases write at
/// startup, including entries that are not yet in a table file.
fn most(folder: &Path) -> io::Result<u64> {
    Ok(fs::metadata(folder.join("journal"))?.len())
}

/// Deletes the spare file if the disk is nearly full. Returns `true` if it was deleted.
pub(super) fn release(folder: &Path) -> io::Result<bool> {
    let disk = statvfs(folder)?;
    let has_room = disk.f_bavail.saturating_mul(disk.f_frsize) >= most(folder)?;
    if has_room || fs::remove_file(path(folder)).is_err() {
        return Ok(false);
    }
    // Some file systems report the space as free only after a sync.
    syncfs(File::open(folder)?)?;
    tracing::warn!(folder = %folder.display(), "the disk is full: using the reserved disk space to start");
    Ok(true)
}

/// Reserves as much space as possible, unless the spare file already exists. Errors are ignored, because the
/// reservation only matters for a start on a full disk.
pub(super) fn reserve(folder: &Path) {
    let (path, Ok(most)) = (path(folder), most(folder)) else { return };
    if path.exists() {
        return;
    }
    let taken = File::create(&path).is_ok_and(|file| {
        let sizes = std::iter::successors(Some(most), |size| Some(size / 2));
        let mut sizes = sizes.take_while(|size| *size > most / (2 * LEAST));
        sizes.any(|size| fallocate(&file, FallocateFlags::empty(), 0, size).is_ok())
    });
    if !taken {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_kept_until_the_disk_is_full() {
        let folder = tempfile::tempdir().unwrap();
        take(folder.path());
        assert!(!path(folder.path()).exists(), "no journal");
        fs::write(folder.path().join("journal"), [0; 1 << 16]).unwrap();
        take(folder.path());
        assert_eq!(fs::metadata(path(folder.path())).unwrap().len(), 1 << 16);
        assert!(!release(folder.path()).unwrap(), "there is room");
        assert!(path(folder.path()).exists());
    }
}
