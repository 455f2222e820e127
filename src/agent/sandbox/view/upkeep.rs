//! Repairs a job's view after the host has changed it, which the kernel offers no way to prevent. A mount that
//! propagates in is writable, and a mount on a file disappears when the host replaces that file, as `useradd` does.
//!
//! Without propagation, a job could not use automounts, and would keep busy every disk that the host unmounts.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{cover_file, read_only};
use crate::os::mounts;

/// The delay before a failed repair is repeated. A mount cannot become read-only while a file is open for writing.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The state in which a job's view is kept.
pub(in crate::sandbox) struct ViewUpkeep {
    /// The mount points at and below which the job may write.
    writable: Vec<PathBuf>,
    /// The paths of the host's files that are covered, each with its copy.
    copies: Vec<(PathBuf, File)>,
}

impl ViewUpkeep {
    /// Records the view that this process has just built.
    pub(super) fn new(copies: Vec<(PathBuf, File)>) -> io::Result<Self> {
        Ok(Self { writable: mounts::writable_points()?, copies })
    }

    /// Repairs the view whenever its mounts change. Returns only if they cannot be watched.
    #[expect(deprecated, reason = "unsound only for a type that can change its descriptor, which `File` cannot")]
    pub(in crate::sandbox) async fn run(self) -> io::Result<()> {
        let table = AsyncFd::with_interest(File::open("/proc/self/mountinfo")?, Interest::PRIORITY)?;
        loop {
            let covered = self.copies.iter().map(|(path, copy)| cover_file(path, copy));
            if covered.fold(read_only::protect_new_mounts(&self.writable), Result::and).is_ok() {
                table.ready(Interest::PRIORITY).await?.clear_ready();
            } else {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
