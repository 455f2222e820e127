//! Shifts a running replica's wall clock by preloading libfaketime.
//!
//! Only the time of day changes. The monotonic clock, which drives timers and log time, is unaffected.
//! `.ci/deps system` installs the library, and callers decide what to do if it is missing. Callers should confirm that
//! a shift took effect by reading the time that the replica reports.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// The path of libfaketime, relative to a system library directory.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// An adjustable wall clock for one process.
#[derive(Debug, Clone)]
pub struct WallClock {
    file: PathBuf,
}

/// Returns the path of libfaketime, or `None` if it is not installed.
pub fn library() -> Option<PathBuf> {
    let roots = ["/usr/lib", "/usr/lib64"].into_iter().map(PathBuf::from);
    let mut directories: Vec<PathBuf> = roots.collect();
    let below = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    directories.extend(below.map(|entry| entry.path()));
    directories.into_iter().map(|directory| directory.join(LIBRARY)).find(|path| path.is_file())
}

impl WallClock {
    /// Creates a clock with no offset for the process called `name`.
    ///
    /// # Errors
    /// Fails if the clock's file cannot be written.
    pub fn new(directory: &Path, name: &str) -> Result<Self> {
        let clock = Self { file: directory.join(format!("{name}.clock")) };
        clock.jump(0)?;
        Ok(clock)
    }

    /// Sets the clock's offset from real time to `seconds`.
    ///
    /// # Errors
    /// Fails if the clock's file cannot be replaced.
    pub fn jump(&self, seconds: i64) -> Result<()> {
        // Replace the file atomically, because the process rereads it whenever it asks for the time.
        let fresh = self.file.with_extension("clock-new");
        std::fs::write(&fresh, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(fresh, &self.file)?)
    }

    /// Returns the environment variables that make a process use this clock.
    pub fn environment(&self, library: &Path) -> Vec<(&'static str, OsString)> {
        vec![
            ("LD_PRELOAD", library.into()),
            ("FAKETIME_TIMESTAMP_FILE", self.file.clone().into()),
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
            ("NO_FAKE_STAT", "1".into()),
        ]
    }
}

/// Removes the shared memory files that libfaketime leaves behind when a process is killed.
pub fn forget(pid: u32) {
    for name in [format!("faketime_shm_{pid}"), format!("sem.faketime_sem_{pid}")] {
        let _ = std::fs::remove_file(Path::new("/dev/shm").join(name));
    }
}
