//! A replica's wall clock, moved while it runs: libfaketime between the process and its C library.
//!
//! Only what people read as the time of day is moved; the monotonic clock, which timers and log time are made of, stays
//! the system's. `.ci/deps integration` installs the library; what is done without it is up to the caller.
//!
//! Never here: believing that it works; a test and the nemesis look at what the replica says the time is.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// Where distributions put it, below `/usr/lib*`.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// A wall clock.
#[derive(Debug, Clone)]
pub struct WallClock {
    file: PathBuf,
}

/// The library, where this machine has it.
pub fn library() -> Option<PathBuf> {
    let roots = ["/usr/lib", "/usr/lib64"].into_iter().map(PathBuf::from);
    let mut folders: Vec<PathBuf> = roots.collect();
    let below = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    folders.extend(below.map(|entry| entry.path()));
    folders.into_iter().map(|folder| folder.join(LIBRARY)).find(|path| path.is_file())
}

impl WallClock {
    /// A clock that shows the time as it is, for a process of this name.
    ///
    /// # Errors
    /// Where its file cannot be written.
    pub fn new(folder: &Path, name: &str) -> Result<Self> {
        let clock = Self { file: folder.join(format!("{name}.clock")) };
        clock.jump(0)?;
        Ok(clock)
    }

    /// Shows so many seconds more than the time, from now on.
    ///
    /// # Errors
    /// Where its file cannot be replaced.
    pub fn jump(&self, seconds: i64) -> Result<()> {
        // Renamed into place: the process reads it at every look at the clock.
        let fresh = self.file.with_extension("clock-new");
        std::fs::write(&fresh, format!("{seconds:+}\n"))?;
        Ok(std::fs::rename(fresh, &self.file)?)
    }

    /// What makes a process look at this clock.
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

/// Removes what the library leaves behind of a process that was killed.
pub fn forget(pid: u32) {
    for name in [format!("faketime_shm_{pid}"), format!("sem.faketime_sem_{pid}")] {
        let _ = std::fs::remove_file(Path::new("/dev/shm").join(name));
    }
}
