//! Project sync: the working folder of a job is made equal to a folder of its caller, and results come back.
//!
//! Only what differs travels. The caller need not know what a worker has: the worker sums its files up by groups, and lists those of
//! the groups that differ. `proto/remuda/agent/v1/project.proto` has the exchange.
//!
//! ```text
//!   caller: send ──files that differ──> worker: receive ──> sweep: what else git would see is removed
//!   caller: fetch <─────results──────── worker: send_results
//! ```
//!
//! Invariants
//! * Afterwards each file of the project has the caller's content, whatever an earlier job did to it.
//! * A file that arrives has the worker's time, and all others keep theirs. So `make` builds what has changed, whatever the two
//!   clocks say.
//! * No side follows a link on the way to a file of the project, and the worker gets no file that is not on the caller's list.
//!
//! Never here: which files a project has; the caller lists them.

use std::io;
use std::path::PathBuf;

mod fetch;
mod files;
mod groups;
mod index;
mod receive;
mod results;
mod rules;
mod send;
mod stream;
mod sweep;
#[cfg(test)]
mod tests;

pub use fetch::{Wanted, fetch};
pub(super) use receive::receive;
pub(super) use results::send_results;
pub use rules::Rules;
pub use send::{Progress, Sent, Source, send};

/// Files of a project. Both sides have their list in memory, some 200 bytes for each.
pub const FILES_MAX: usize = 1_000_000;

/// Bytes of a path, as the kernel has them.
const PATH_MAX: usize = 4096;

/// Where a job has its project.
#[derive(Debug, Clone)]
pub(super) struct Place {
    /// The working folder.
    pub(super) folder: PathBuf,
    /// The file that lists what was sent last.
    pub(super) list: PathBuf,
    /// The epoch of the job's lease.
    pub(super) lease: u64,
}

/// The other side has said what it should not.
fn bad(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the exchange of files is broken: {why}"))
}
