//! Project sync, which makes a job's working directory match a directory on the client, and fetches results back.
//!
//! Only the differences are sent. The client need not know what a worker has: the worker sends digests of groups of
//! files, and then lists the files of the groups that differ. The protocol is defined in
//! `proto/remuda/agent/v1/project.proto`. The client decides which files belong to the project.
//!
//! ```text
//!   client: snapshot, send ──files that differ──> worker: receive ──> sweep: remove what must not be reused
//!   client: fetch <───────────results──────────── worker: send_results
//! ```
//!
//! # Invariants
//!
//! * After a sync, every project file has the contents that it had in the snapshot, whatever an earlier job did to it.
//! * An earlier job's files stay only if the client can vouch for them (`reuse.rs`).
//! * The oldest file whose contents or local time have changed gets the worker's present time, and so do all newer ones.
//!   The worker therefore has the client's order of times, and no product hides a change.
//! * Only the first sync of a lease sweeps. Later ones keep whatever the lease's commands have created.
//! * Neither side follows a symlink in the path of a project file, and the worker gets no file that is not on the
//!   client's list.

use std::io;
use std::path::PathBuf;

use remuda_wire::agent::v1::ProjectOrigin;

mod baseline;
mod fetch;
mod files;
mod groups;
mod index;
mod merge;
mod receive;
mod repository;
mod results;
mod reuse;
mod root;
mod rules;
mod send;
mod snapshot;
mod stream;
mod sweep;
#[cfg(test)]
mod tests;

pub use fetch::fetch;
pub use files::is_in_git_directory;
pub use merge::{Checkout, Destination, Fetched};
pub(super) use receive::receive;
pub use results::is_empty_results_stream;
pub(super) use results::send_results;
pub use root::reject_if_too_broad;
pub use rules::{GitRules, Rules};
pub use send::{Progress, Sent, list_modified, send};
pub use snapshot::{Snapshot, Source};

/// The maximum number of files in a project. Both sides keep the list in memory, at up to 500 bytes per file.
pub const FILES_MAX: usize = 1_000_000;

/// The maximum length of a path, which matches the kernel's limit.
const PATH_MAX: usize = 4096;

/// The maximum length of each list of paths that the worker reports during a project sync, such as the paths that it
/// kept or removed. Two such lists must fit in one message.
const MAX_REPORTED_PATHS: usize = 200;

/// Sorts a list of paths, and shortens it so that it fits in a message.
fn shorten_path_list(mut paths: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    paths.retain(|path| path.len() <= PATH_MAX / 2);
    paths.sort_unstable();
    paths.truncate(MAX_REPORTED_PATHS);
    paths
}

/// The location of a job's project on the worker.
#[derive(Debug, Clone)]
pub(super) struct ProjectLocation {
    /// The job's working directory.
    pub(super) folder: PathBuf,
    /// The path of the file that lists the project files last sent to this worker, with their hashes.
    pub(super) list: PathBuf,
    /// The epoch (fencing token) of the job's lease.
    pub(super) lease: u64,
    /// The name of the job's cache.
    pub(super) cache: String,
    /// The earlier job that has left the working directory, unless this lease has used it since.
    pub(super) origin: Option<ProjectOrigin>,
}

/// Builds the error for a protocol violation by the other side.
fn protocol_error(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("protocol error in the file transfer: {reason}"))
}
