//! Syncs large files incrementally, so that each chunk reaches the disk before the next is written.
//!
//! Syncing a large file all at once would block the Raft log's syncs, and the callers that wait for them, for tens of
//! milliseconds.

#![expect(unsafe_code, reason = "`sync_file_range` has no safe wrapper; see `supports_range_sync`")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rocksdb::Options;

/// The number of bytes written between two syncs. It is small enough to barely delay a concurrent sync of the log.
const PART: usize = 1 << 20;

/// Returns `settings` with the RocksDB options that make it sync its files incrementally.
pub(crate) fn steadily(mut settings: Options) -> Options {
    let parts = format!("bytes_per_sync={PART};strict_bytes_per_sync={}", waits_for_parts());
    settings.get_options_from_string(parts).expect("these are valid RocksDB options")
}

/// Returns `true` if the system can wait for a range of a file to be written. gVisor cannot, and RocksDB would treat
/// the error as a disk failure.
fn waits_for_parts() -> bool {
    let Ok(file) = File::open("/proc/self/exe") else { return false };
    // SAFETY: the file descriptor is open, and the call takes no pointers.
    let answer = unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE)
    };
    answer == 0
}

/// A file that is synced incrementally if it is on the same disk as the replica's data.
#[derive(Debug)]
pub(crate) struct SteadyFile {
    file: File,
    part: usize,
    unsynced: usize,
}

impl SteadyFile {
    /// Wraps `file`. `data` is any path on the disk that holds the replica's data.
    pub(crate) fn new(file: File, data: &Path) -> io::Result<Self> {
        // Sync only once on other disks, where the log is not affected and each sync may cause an upload.
        let part = if file.metadata()?.dev() == fs::metadata(data)?.dev() { PART } else { usize::MAX };
        Ok(Self { file, part, unsynced: 0 })
    }

    /// Syncs the rest of the file to disk and closes it.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for SteadyFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(&bytes[..bytes.len().min(PART)])?;
        self.unsynced = self.unsynced.saturating_add(written);
        if self.unsynced >= self.part {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_everything_and_never_much_that_is_not_on_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let mut file = SteadyFile::new(File::create(&path).unwrap(), folder.path()).unwrap();
        let bytes: Vec<u8> = (0..5 * PART / 2).map(|at| (at / 1000) as u8).collect();
        for part in bytes.chunks(PART / 3) {
            file.write_all(part).unwrap();
            assert!(file.unsynced < PART);
        }
        file.write_all(&bytes).unwrap();
        assert!(file.unsynced < PART);
        file.finish().unwrap();
        assert!(std::fs::read(&path).unwrap() == [&bytes[..], &bytes].concat());
    }

    #[test]
    fn a_file_elsewhere_is_synced_at_its_end() {
        let (data, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
        let file = File::create(elsewhere.path().join("file")).unwrap();
        let mut file = SteadyFile::new(file, data.path()).unwrap();
        file.write_all(&vec![7; 2 * PART]).unwrap();
        assert_eq!(file.unsynced, 2 * PART);
    }
}
