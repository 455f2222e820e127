//! Incremental syncing: large files are written in parts, each on the disk before the next.
//!
//! To sync a large file at once blocks the Raft log's syncs, for which callers wait, for tens of milliseconds.
//!
//! Never here: what is in a file.

#![expect(unsafe_code, reason = "there is no safe call for it; see `waits_for_parts`")]

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rocksdb::Options;

/// Bytes of a part: a sync that waits behind them takes little longer.
const PART: usize = 1 << 20;

/// These settings of a database, whose files are then written in parts.
pub(crate) fn steadily(mut settings: Options) -> Options {
    let parts = format!("bytes_per_sync={PART};strict_bytes_per_sync={}", waits_for_parts());
    settings.get_options_from_string(parts).expect("RocksDB knows these settings")
}

/// Whether the system can wait until earlier parts of a file are written. gVisor cannot, and RocksDB would take that for a failure of
/// the disk.
fn waits_for_parts() -> bool {
    let Ok(file) = File::open("/proc/self/exe") else { return false };
    // SAFETY: the file is open, and the call gets no memory.
    let answer = unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE)
    };
    answer == 0
}

/// A file that is written in parts, if it is on the disk of the replica's data.
#[derive(Debug)]
pub(crate) struct SteadyFile {
    file: File,
    part: usize,
    unsynced: usize,
}

impl SteadyFile {
    /// `data` is on the disk of the replica's data.
    pub(crate) fn new(file: File, data: &Path) -> io::Result<Self> {
        // Elsewhere no log waits, and each sync may be an upload.
        let part = if file.metadata()?.dev() == fs::metadata(data)?.dev() { PART } else { usize::MAX };
        Ok(Self { file, part, unsynced: 0 })
    }

    /// The file is on the disk after this.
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
