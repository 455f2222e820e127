//! Pulls container images from their registries, and stores their layers for use in jobs' disposable root file systems.
//!
//! ```text
//!   `pull`, in the agent ──requests──> `download`: an unprivileged process that talks to the registry
//!          │                               │ a layer's bytes, through a pipe
//!          ├──one for each layer────────> `unpack`: a confined process that applies them with `extract`
//!          └──> `store`: renames the finished layer into place, pins it and later evicts it
//! ```
//!
//! `lookups` remembers which image each name referred to. In the downloader, `repository` fetches and verifies
//! manifests and blobs, `manifest` parses them, and `registry` sends the HTTP requests.
//!
//! # Invariants
//!
//! * The agent's own process never parses what a registry sends.
//! * Only the registry decides who may use an image, even if the host has all of its layers.
//! * An unfinished pull exists only in its lease's directory and cgroup, so ordinary cleaning removes it.

use std::io;

use serde::{Deserialize, Serialize};

pub(crate) mod download;
mod extract;
mod lookups;
mod manifest;
mod pull;
mod registry;
mod repository;
mod sparse;
pub(crate) mod store;
#[cfg(test)]
mod tests;
pub(crate) mod unpack;

pub(crate) use pull::{ImagePuller, PullProgress};

/// The reason why an image cannot be used. The helper processes report it to the agent as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub(crate) struct PullError {
    pub(crate) kind: PullErrorKind,
    pub(crate) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PullErrorKind {
    NotFound,
    AccessDenied,
    /// The image is corrupt, malformed or for another platform.
    Invalid,
    /// The image exceeds the agent's `image_bytes` setting.
    TooLarge,
    DiskFull,
    /// The registry is unreachable, failing or overloaded.
    Unavailable,
    /// Something went wrong on this host.
    Failed,
}

impl PullErrorKind {
    pub(crate) fn because(self, message: impl ToString) -> PullError {
        /// The maximum length of an error message. A message may quote a name of any length from the image.
        const MAX_MESSAGE_CHARS: usize = 600;
        PullError { kind: self, message: message.to_string().chars().take(MAX_MESSAGE_CHARS).collect() }
    }
}

impl From<io::Error> for PullError {
    fn from(error: io::Error) -> Self {
        let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        if is_full { PullErrorKind::DiskFull } else { PullErrorKind::Failed }.because(error)
    }
}

/// Limits the memory of a helper process, so that an endless manifest or header only ends that process. It must not
/// dump core then, because it may hold a password.
fn limit_memory(bytes: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    for (resource, limit) in [(Resource::Data, bytes), (Resource::Core, 0)] {
        let limit = Some(getrlimit(resource).maximum.map_or(limit, |maximum| maximum.min(limit)));
        setrlimit(resource, Rlimit { current: limit, maximum: limit })?;
    }
    Ok(())
}
