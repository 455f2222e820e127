//! Reserves disk space so that a replica can start on a full disk. RocksDB creates some new files each time it opens a
//! database.
//!
//! A spare file holds the space. A start on a full disk deletes the file, and reserves whatever is left once the
//! replica is running.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs, syncfs};

/// The largest factor by which the file that reserves disk space for the next start may be shrunk to fit on a nearly
/// full disk. A smaller file is not worth creating.
const MIN_RESERVATION_DIVISOR: u64 = 16;
/// The free space below which a disk counts as full, as a multiple of the reserved space. Replicas that share a disk
/// must each release their own reservation, instead of all counting on the first one that was released.
const FULL_DISK_RESERVATIONS: u64 = 3;

fn spare_file_path(directory: &Path) -> PathBuf {
    directory.join("spare")
}

/// Returns the amount of disk space to reserve for the next start, which equals the size of the log's journal file.
/// That covers what the databases write at startup, including entries that are not yet in a table file.
fn full_reservation_bytes(directory: &Path) -> io::Result<u64> {
    Ok(fs::metadata(directory.join("journal"))?.len())
}

/// Deletes the file that reserves disk space for startup, if the disk is nearly full. Returns `true` if it was deleted.
pub(super) fn release_if_disk_full(directory: &Path) -> io::Result<bool> {
    let disk = statvfs(directory)?;
    let has_room =
        disk.f_bavail.saturating_mul(disk.f_frsize) >= full_reservation_bytes(directory)? * FULL_DISK_RESERVATIONS;
    if has_room || fs::remove_file(spare_file_path(directory)).is_err() {
        return Ok(false);
    }
    // Some file systems report the space as free only after a sync.
    syncfs(File::open(directory)?)?;
    tracing::warn!(folder = %directory.display(), "the disk is full: using the reserved disk space to start");
    Ok(true)
}

/// Creates the file that reserves disk space for the next start, as large as possible, unless it already exists. Errors
/// are ignored, because the reservation only matters for a start on a full disk.
pub(super) fn reserve_disk_space(directory: &Path) {
    let (path, Ok(full_size)) = (spare_file_path(directory), full_reservation_bytes(directory)) else { return };
    if path.exists() {
        return;
    }
    let is_reserved = File::create(&path).is_ok_and(|file| {
        let sizes = std::iter::successors(Some(full_size), |size| Some(size / 2));
        let mut sizes = sizes.take_while(|size| *size > full_size / (2 * MIN_RESERVATION_DIVISOR));
        sizes.any(|size| fallocate(&file, FallocateFlags::empty(), 0, size).is_ok())
    });
    if !is_reserved {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_stays_reserved_until_the_disk_is_full() {
        let directory = tempfile::tempdir().unwrap();
        reserve_disk_space(directory.path());
        assert!(!spare_file_path(directory.path()).exists(), "no journal");
        fs::write(directory.path().join("journal"), [0; 1 << 16]).unwrap();
        reserve_disk_space(directory.path());
        assert_eq!(fs::metadata(spare_file_path(directory.path())).unwrap().len(), 1 << 16);
        assert!(!release_if_disk_full(directory.path()).unwrap(), "there is room");
        assert!(spare_file_path(directory.path()).exists());
    }
}
