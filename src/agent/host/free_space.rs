//! Estimates how much of a disk the files that await deletion take up.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::BorrowedFd;

use parking_lot::Mutex;

/// Files awaiting deletion may take up `1 / PENDING_SPACE_DIVISOR` of the blocks or inodes that would be free without
/// them.
const PENDING_SPACE_DIVISOR: u64 = 10;

/// The most blocks and inodes that have been free on each device since its pending deletions were last completed. What
/// has been used since then is an upper bound for the size of the files awaiting deletion, which nobody has counted.
#[derive(Debug, Default)]
pub(crate) struct FreeSpacePeaks(Mutex<BTreeMap<u64, [u64; 2]>>);

impl FreeSpacePeaks {
    /// Measures the disk of `directory`. Returns `true` if files awaiting deletion may be taking up too much of it.
    pub(crate) fn has_space_dropped(&self, directory: BorrowedFd<'_>) -> io::Result<bool> {
        let (device, free) = measure_free_space(directory)?;
        let mut peaks = self.0.lock();
        let mut has_dropped = false;
        for (peak, free) in peaks.entry(device).or_default().iter_mut().zip(free) {
            *peak = free.max(*peak);
            has_dropped |= *peak - free > *peak / PENDING_SPACE_DIVISOR;
        }
        Ok(has_dropped)
    }

    /// Notes that no files await deletion on the disk of `directory`.
    pub(crate) fn reset(&self, directory: BorrowedFd<'_>) -> io::Result<()> {
        let (device, free) = measure_free_space(directory)?;
        self.0.lock().insert(device, free);
        Ok(())
    }
}

/// Returns a directory's device, and the numbers of its free blocks and inodes.
fn measure_free_space(directory: BorrowedFd<'_>) -> io::Result<(u64, [u64; 2])> {
    let disk = rustix::fs::fstatvfs(directory)?;
    Ok((rustix::fs::fstat(directory)?.st_dev, [disk.f_bavail, disk.f_favail]))
}
