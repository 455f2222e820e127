//! Copies files to and from a worker.
//!
//! Both sides run this code. On the worker it runs in the agent's helper, which is started like a job's command: as the
//! job's user, in its directory and with its view of the host. A copy therefore needs no program on the worker, and
//! cannot reach any file that the job cannot. The stream format is defined in `proto/remuda/agent/v1/copy.proto`.
//!
//! ```text
//!   send: walk ─parts─> receive: into a staging directory next to the target ─complete─> place: rename file by file
//! ```
//!
//! [`project`] selects and merges files differently, but shares the layer that moves them: `parts` frames the messages,
//! `content` reads the files, `stage` holds them until they are complete, and `dates` gives them their times.
//!
//! This crate only reads and writes byte streams, and knows nothing about connections, leases or command-line syntax.
//!
//! # Invariants
//!
//! * The target is not touched until everything has arrived. The exceptions are targets that a file cannot replace,
//!   such as pipes and devices, which are written as the data arrives.
//! * Memory use does not depend on file sizes. It covers one part, the open directories, and the paths of the files.
//! * A file that cannot be copied is reported, and does not prevent other files from being copied.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::escape;

mod content;
mod dates;
mod helper;
mod os;
mod parts;
mod pattern;
mod place;
pub mod project;
mod receive;
mod send;
mod stage;
#[cfg(test)]
mod tests;

pub use content::copy_content;
pub use helper::{
    CACHE_VARIABLE, JOB_START_VARIABLE, ORIGIN_VARIABLE, RESULTS_LIMIT_VARIABLE, Task, decode_argument,
    encode_argument, run,
};
pub use os::enlarge_pipe;
pub use receive::{Target, receive, receive_into};
pub use send::{Sender, name_of};

mod limits {
    /// The size of the buffer for writing the copy stream. It matches the amount of input that one gRPC call carries to
    /// a worker.
    pub(super) const WRITE_BUFFER_BYTES: usize = 512 << 10;
    /// The maximum number of bytes of file content in one message of the copy stream. Two such messages fit in the
    /// write buffer.
    pub(super) const MAX_DATA_CHUNK_BYTES: usize = 250 << 10;
    /// The size in bytes of the largest message that is accepted in a copy stream: the most file content that the
    /// protocol allows, plus some overhead.
    pub(super) const MAX_STREAM_MESSAGE_BYTES: usize = (1 << 20) + (64 << 10);
    /// The largest memory page size, which is the size that files in `/sys` report.
    pub(super) const MAX_MEMORY_PAGE_BYTES: u64 = 64 << 10;
    /// The maximum number of characters of a path to show in a message. Longer paths are shortened in the middle.
    pub(super) const MAX_DISPLAYED_PATH_CHARS: usize = 200;
    /// The maximum number of files that are named with the same warning. More would push the job's output off the
    /// screen.
    pub(super) const MAX_REPEATED_WARNINGS: usize = 20;
    /// The buffer size of the pipes to and from the process that copies files on the worker. It is large enough that
    /// the two sides rarely wait for each other.
    pub(super) const PIPE_BUFFER_BYTES: usize = 1 << 20;
}

/// Collects errors and warnings about individual files during a copy.
pub struct Report {
    say: Box<dyn FnMut(String) + Send>,
    failures: u64,
}

impl std::fmt::Debug for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Report").field("failures", &self.failures).finish_non_exhaustive()
    }
}

impl Report {
    /// Creates a report that calls `print_line` with one line for each error or warning.
    pub fn new(print_line: impl FnMut(String) + Send + 'static) -> Self {
        Self { say: Box::new(print_line), failures: 0 }
    }

    /// Returns the number of files that could not be copied.
    pub fn failures(&self) -> u64 {
        self.failures
    }

    fn record_failure(&mut self, path: &Path, reason: impl Display) {
        self.failures += 1;
        self.warn(path, reason);
    }

    /// Reports an entry that cannot be read. If it was deleted after its directory was listed, this is only a warning.
    fn record_unreadable(&mut self, path: &Path, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::NotFound => self.warn(path, "was removed during the copy"),
            _ => self.record_failure(path, error_message(error)),
        }
    }

    fn record_missing_file(&mut self, path: &Path) {
        self.failures += 1;
        (self.say)(format!("no file or folder {}", shown(path)));
    }

    /// Reports a warning about a file, which does not count as a failure.
    fn warn(&mut self, path: &Path, message: impl Display) {
        (self.say)(format!("{}: {message}", shown(path)));
    }

    /// Reports the same warning about each of these files, in order. If there are many, the rest are only counted.
    fn warn_about_each(&mut self, paths: &BTreeSet<PathBuf>, message: &str) {
        for path in paths.iter().take(limits::MAX_REPEATED_WARNINGS) {
            self.warn(path, message);
        }
        if paths.len() > limits::MAX_REPEATED_WARNINGS {
            (self.say)(format!("the same applies to {} more", paths.len() - limits::MAX_REPEATED_WARNINGS));
        }
    }
}

/// Formats a path for a one-line message. The path is escaped and shortened, since a job may have chosen it.
pub fn shown(path: &Path) -> String {
    let path = path.strip_prefix("./").ok().filter(|rest| !rest.as_os_str().is_empty()).unwrap_or(path);
    let text = path.to_string_lossy();
    let end = limits::MAX_DISPLAYED_PATH_CHARS / 2;
    let length = text.chars().count();
    if length <= limits::MAX_DISPLAYED_PATH_CHARS {
        return escape::line(&text).into_owned();
    }
    let first: String = text.chars().take(end).collect();
    let last: String = text.chars().skip(length - end).collect();
    escape::line(&format!("{first}..{last}")).into_owned()
}

/// Returns an error's message without its OS error number.
fn error_message(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_owned()
}

/// Prefixes an error with the path of the file that it concerns.
fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {}", shown(path), error_message(error)))
}

/// Converts a path from its protocol form, which is raw bytes.
pub fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Returns `true` if a path is relative and cannot lexically escape its base directory: it consists only of ordinary
/// names separated by single slashes.
pub fn is_below(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').all(|name| is_plain_name(OsStr::from_bytes(name)))
}

fn is_plain_name(name: &OsStr) -> bool {
    !matches!(name.as_bytes(), b"" | b"." | b"..") && !name.as_bytes().iter().any(|byte| matches!(byte, b'/' | 0))
}
