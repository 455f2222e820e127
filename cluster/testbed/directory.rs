//! A temporary directory that prints the logs in it before it is deleted.

use std::path::{Path, PathBuf};

use anyhow::Result;
use tempfile::TempDir;

/// How many lines from the end of each log are printed.
const PRINTED_LINES: usize = 100;

/// The directory of one test, demo or benchmark. Declare it after the processes that use it, so that they stop first.
///
/// A test that returns an error does not panic, so the logs are printed unless [`Self::discard_logs`] was called.
/// Rust's test runner hides the output of tests that pass, so only other programs need to call it.
#[derive(Debug)]
pub struct Directory {
    directory: TempDir,
    prints_logs: bool,
}

impl Directory {
    /// Creates a directory whose name starts with `prefix` in the system's temporary directory.
    pub fn new(prefix: &str) -> Result<Self> {
        Self::new_in(&std::env::temp_dir(), prefix)
    }

    /// Creates a directory whose name starts with `prefix` in `parent`.
    pub fn new_in(parent: &Path, prefix: &str) -> Result<Self> {
        Ok(Self { directory: tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?, prints_logs: true })
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Keeps the logs from being printed, because nothing has failed.
    pub fn discard_logs(&mut self) {
        self.prints_logs = false;
    }

    /// Lists the `.log` files in this directory and those of a [`Dev`](crate::Dev) cluster in it.
    fn logs(&self) -> Vec<PathBuf> {
        let directories = [self.path().to_owned(), self.path().join("dev/logs")];
        let entries = directories.iter().flat_map(std::fs::read_dir).flatten().flatten();

        let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
        paths.retain(|path| path.is_file() && path.extension().is_some_and(|extension| extension == "log"));
        paths.sort();
        paths
    }
}

impl AsRef<Path> for Directory {
    fn as_ref(&self) -> &Path {
        self.path()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.prints_logs {
            for path in self.logs() {
                eprintln!("--- {}\n{}", path.display(), log_tail(&path));
            }
        }
    }
}

/// Returns the last lines of a log file, indented. A missing file counts as empty.
pub fn log_tail(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);

    let skipped = text.lines().count().saturating_sub(PRINTED_LINES);
    text.lines().skip(skipped).flat_map(|line| ["  ", line, "\n"]).collect()
}
