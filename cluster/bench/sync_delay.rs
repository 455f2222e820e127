//! Makes a fast local disk behave like a network disk, by adding a delay to every `fsync` and `fdatasync`.
//!
//! The delay is in a preloaded library, so it applies only to programs that sync through the C library. Remuda and
//! PostgreSQL do. etcd makes its system calls directly, so it cannot be measured in this way.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::process::run_checked;

/// The time that the benchmarks of a slow disk add to every sync.
pub(crate) const SYNC_DELAY: Duration = Duration::from_millis(1);

/// A compiled library that delays the syncs of each process that preloads it.
#[derive(Debug, Clone)]
pub(crate) struct SyncDelay {
    library: String,
}

impl SyncDelay {
    /// Compiles the library in `directory`.
    pub(crate) fn build(directory: &Path, delay: Duration) -> Result<Self> {
        // The kernel lists mapped files by their canonical paths.
        let source = directory.canonicalize()?.join("sync_delay.c");
        let library = source.with_extension("so").display().to_string();
        std::fs::write(&source, include_str!("sync_delay.c"))?;

        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o", &library]);
        compiler.arg(format!("-DDELAY_NS={}L", delay.as_nanos())).arg(&source);
        run_checked(&mut compiler).context("cannot compile the library that delays syncs")?;
        Ok(Self { library })
    }

    /// Returns the name and value of the environment variable that preloads the library.
    pub(crate) fn variable(&self) -> (&'static str, &str) {
        ("LD_PRELOAD", &self.library)
    }

    /// Fails unless a running process has loaded the library. A process that cannot load it still starts, and would be
    /// measured without the delay.
    pub(crate) fn ensure_loaded(&self, pid: u32) -> Result<()> {
        let mappings = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
        ensure!(
            mappings.contains(&self.library),
            "process {pid} has not loaded {}; it must be linked dynamically, and --data must allow executable files",
            self.library
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::process::{Process, SHUTDOWN_TIMEOUT, until};

    #[test]
    fn delays_both_kinds_of_sync() {
        let directory = tempfile::tempdir().unwrap();
        let delay = Duration::from_millis(500);
        let library = SyncDelay::build(directory.path(), delay).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();

        for flags in [&[][..], &["--data"]] {
            let began = Instant::now();
            run_checked(Command::new("sync").args(flags).arg(file.path()).envs([library.variable()])).unwrap();
            assert!(began.elapsed() >= delay, "`sync {flags:?}` took {:?}", began.elapsed());
        }
    }

    #[test]
    fn notices_a_process_without_the_library() {
        let directory = tempfile::tempdir().unwrap();
        let library = SyncDelay::build(directory.path(), SYNC_DELAY).unwrap();
        assert!(library.ensure_loaded(std::process::id()).is_err());

        let mut command = Command::new("sleep");
        command.arg("600").envs([library.variable()]);
        let process = Process::start("sleep", &mut command, &directory.path().join("log")).unwrap();
        until("the library to be loaded", SHUTDOWN_TIMEOUT, || library.ensure_loaded(process.id())).unwrap();
    }
}
