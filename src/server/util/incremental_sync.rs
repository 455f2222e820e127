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
const SYNC_CHUNK_BYTES: usize = 1 << 20;

/// Returns `settings` with the RocksDB options that make it sync its files incrementally.
pub(crate) fn with_incremental_sync(mut settings: Options) -> Options {
    let parts = format!("bytes_per_sync={SYNC_CHUNK_BYTES};strict_bytes_per_sync={}", supports_range_sync());
    settings.get_options_from_string(parts).expect("these are valid RocksDB options")
}

/// Returns `true` if the system can wait for a range of a file to be written. gVisor cannot, and RocksDB would treat
/// the error as a disk failure.
fn supports_range_sync() -> bool {
    let Ok(file) = File::open("/proc/self/exe") else { return false };
    // SAFETY: the file descriptor is open, and the call takes no pointers.
    let result = unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE)
    };
    result == 0
}

/// A file that is synced incrementally if it is on the same disk as the replica's data.
#[derive(Debug)]
pub(crate) struct IncrementalSyncFile {
    file: File,
    part: usize,
    unsynced: usize,
}

impl IncrementalSyncFile {
    /// Wraps `file`. `data` is any path on the disk that holds the replica's data.
    pub(crate) fn new(file: File, data_dir: &Path) -> io::Result<Self> {
        // Sync only once on other disks, where the log is not affected and each sync may cause an upload.
        let part = if file.metadata()?.dev() == fs::metadata(data_dir)?.dev() { SYNC_CHUNK_BYTES } else { usize::MAX };
        Ok(Self { file, part, unsynced: 0 })
    }

    /// Syncs the rest of the file to disk and closes it.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for IncrementalSyncFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(&bytes[..bytes.len().min(SYNC_CHUNK_BYTES)])?;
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
    fn writes_all_data_and_bounds_unsynced_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let mut file = IncrementalSyncFile::new(File::create(&path).unwrap(), directory.path()).unwrap();
        let bytes: Vec<u8> = (0..5 * SYNC_CHUNK_BYTES / 2).map(|at| (at / 1000) as u8).collect();
        for part in bytes.chunks(SYNC_CHUNK_BYTES / 3) {
            file.write_all(part).unwrap();
            assert!(file.unsynced < SYNC_CHUNK_BYTES);
        }
        file.write_all(&bytes).unwrap();
        assert!(file.unsynced < SYNC_CHUNK_BYTES);
        file.finish().unwrap();
        assert!(std::fs::read(&path).unwrap() == [&bytes[..], &bytes].concat());
    }

    #[test]
    fn a_file_on_another_disk_is_not_synced_incrementally() {
        let data = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir_in("/dev/shm").unwrap();
        let file = File::create(elsewhere.path().join("file")).unwrap();
        let mut file = IncrementalSyncFile::new(file, data.path()).unwrap();
        file.write_all(&vec![7; 2 * SYNC_CHUNK_BYTES]).unwrap();
        assert_eq!(file.unsynced, 2 * SYNC_CHUNK_BYTES);
    }
}
