//! Reserves disk space so that a replica can start on a full disk. RocksDB creates some new files each time it opens a
//! database.
//!
//! A spare file holds the space. A start on a full disk deletes the file. The running replica then takes back half of
//! whatever is left, and the rest once there is room.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs, syncfs};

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

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = statvfs(directory)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Returns `true` if the disk is nearly full. In that case, deletes the file that reserves space for startup.
pub(super) fn release_if_disk_full(directory: &Path) -> io::Result<bool> {
    if free_bytes(directory)? >= full_reservation_bytes(directory)? * FULL_DISK_RESERVATIONS {
        return Ok(false);
    }
    if fs::remove_file(spare_file_path(directory)).is_ok() {
        // Some file systems report the space as free only after a sync.
        syncfs(File::open(directory)?)?;
        tracing::warn!(folder = %directory.display(), "the disk is full: using the reserved disk space to start");
    }
    Ok(true)
}

/// Reserves disk space for the next start of the log in `directory`, unless that has been done. Errors are ignored,
/// because the reservation only matters for a start on a full disk.
pub(crate) fn reserve_disk_space(directory: &Path) {
    let _ = try_reserve(directory);
}

fn try_reserve(directory: &Path) -> io::Result<()> {
    let path = spare_file_path(directory);
    let wanted = full_reservation_bytes(directory)?;
    let held = fs::metadata(&path).map_or(0, |file| file.len());
    if held >= wanted {
        return Ok(());
    }

    let free = free_bytes(directory)?;
    let size = if held == 0 || free >= wanted * FULL_DISK_RESERVATIONS { wanted.min(free / 2) } else { held };
    if size > held {
        fallocate(File::options().create(true).append(true).open(path)?, FallocateFlags::empty(), 0, size)?;
    }
    Ok(())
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

        fs::write(spare_file_path(directory.path()), [0; 512]).unwrap();
        reserve_disk_space(directory.path());
        assert_eq!(fs::metadata(spare_file_path(directory.path())).unwrap().len(), 1 << 16, "a part grows back");
    }

    #[test]
    fn a_full_disk_is_recognized_without_a_spare_file() {
        let directory = tempfile::tempdir().unwrap();
        let journal = File::create(directory.path().join("journal")).unwrap();
        journal.set_len(free_bytes(directory.path()).unwrap()).unwrap();
        assert!(release_if_disk_full(directory.path()).unwrap());
    }
}
