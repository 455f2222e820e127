//! Copies of files on their way to a worker and back: what one side reads and the other puts in its place.
//!
//! Both sides run this code. On the worker it is the agent's helper, started as the job's command would be: as its user, in its
//! folder, with its view of the host. So it needs no program there, and reaches no file that the job does not. The stream between
//! the two is described in `proto/remuda/agent/v1/copy.proto`.
//!
//! ```text
//!   send: walk ──parts──> receive: all into a folder beside the target ──complete──> place: renamed, file by file
//! ```
//!
//! Invariants
//! * The target is not touched before all has arrived. Only what no file can replace, such as a pipe or a device, is written to
//!   as the copy comes.
//! * Memory is bounded by one part and by the folders that are open, whatever the size; files with several names are kept in mind.
//! * One file that cannot be copied is named, and keeps no other from being copied.
//!
//! Never here: connections, leases; what users type.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use remuda_daemon::escape;

mod helper;
mod parts;
mod pattern;
mod place;
pub mod project;
mod receive;
mod send;
mod stage;
#[cfg(test)]
mod tests;

pub use helper::Task;
pub(crate) use helper::{RESULTS_LIMIT_VARIABLE, run, to_text, to_word};
pub(crate) use place::copy_content;
pub use receive::{Target, receive, receive_into};
pub use send::{Sender, name_of};

mod limits {
    /// Bytes that are written at once: what one call takes to a worker.
    pub(super) const PIECE: usize = 512 << 10;
    /// Bytes of content in one part, of which two are a piece.
    pub(super) const DATA: usize = 250 << 10;
    /// Bytes of a part that is read: content as the protocol permits it, and a little more.
    pub(super) const PART: usize = (1 << 20) + (64 << 10);
    /// Bytes of the largest page of memory: the size that files in `/sys` claim.
    pub(super) const PAGE: u64 = 64 << 10;
    /// Letters of a path in a message; of a longer one its two ends.
    pub(super) const SHOWN: usize = 200;
    /// What a pipe to or from the helper holds, so that the two sides seldom wait for each other.
    pub(super) const PIPE: usize = 1 << 20;
}

/// Takes note of files that could not be copied, or not as they were.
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
    /// `say` gets a line for each file.
    pub fn new(say: impl FnMut(String) + Send + 'static) -> Self {
        Self { say: Box::new(say), failures: 0 }
    }

    /// How many files were not copied.
    pub fn failures(&self) -> u64 {
        self.failures
    }

    fn failed(&mut self, path: &Path, why: impl Display) {
        self.failures += 1;
        self.noted(path, why);
    }

    fn missing(&mut self, path: &Path) {
        self.failures += 1;
        (self.say)(format!("no file or folder {}", shown(path)));
    }

    /// It was copied all the same.
    fn noted(&mut self, path: &Path, what: impl Display) {
        (self.say)(format!("{}: {what}", shown(path)));
    }
}

/// A path as a part of a line. It may be of a job's choice.
pub fn shown(path: &Path) -> String {
    let path = path.strip_prefix("./").ok().filter(|rest| !rest.as_os_str().is_empty()).unwrap_or(path);
    let (text, end) = (path.to_string_lossy(), limits::SHOWN / 2);
    let letters = text.chars().count();
    if letters <= limits::SHOWN {
        return escape::line(&text).into_owned();
    }
    let (first, last): (String, String) =
        (text.chars().take(end).collect(), text.chars().skip(letters - end).collect());
    escape::line(&format!("{first}..{last}")).into_owned()
}

/// The system's words for an error, without its number.
fn words(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_owned()
}

/// An error that names its file.
fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {}", shown(path), words(error)))
}

fn other(path: &Path, what: &str) -> io::Error {
    io::Error::other(format!("{}: {what}", shown(path)))
}

fn path_of(bytes: Vec<u8>) -> PathBuf {
    OsString::from_vec(bytes).into()
}

/// Whether a path stays below the folder that it begins in, as far as its text says: names with one `/` between them.
pub fn is_below(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').all(|name| is_plain(OsStr::from_bytes(name)))
}

fn is_plain(name: &OsStr) -> bool {
    !matches!(name.as_bytes(), b"" | b"." | b"..") && !name.as_bytes().iter().any(|byte| matches!(byte, b'/' | 0))
}
