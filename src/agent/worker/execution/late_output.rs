//! Decides whether a client waits for the output of a command's background processes.
//!
//! Programs for releases before 0.5.0 expect a command that starts a server to end at once. Later ones expect the
//! output of filters such as `tee`.

use remuda_wire::agent::v1::ExecuteRequest;
use remuda_wire::release;
use tonic::Request;

/// What a request says about its client's wish for late output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LateOutput {
    Wanted,
    Unwanted,
    /// The request may be from 0.4.0 or from 0.5.0, whose Rust client names its release only to replicas.
    Unknown,
}

impl LateOutput {
    pub(super) fn of(request: &Request<ExecuteRequest>) -> Self {
        let metadata = request.metadata();
        let ExecuteRequest { timeout, detach, copy, .. } = request.get_ref();
        let is_plain_command = timeout.is_none() && detach.is_none() && copy.is_none();
        if metadata.contains_key(release::HEADER) || !is_plain_command {
            Self::Wanted
        } else if release::is_unnamed_rust_client(metadata) {
            Self::Unknown
        } else {
            Self::Unwanted
        }
    }

    /// Returns `true` if the command must end with its main process. `is_old_holder` says whether it is for the holder
    /// of a lease that a client before 0.5.0 has acquired.
    pub(super) fn is_skipped(self, is_old_holder: bool) -> bool {
        self == Self::Unwanted || (self == Self::Unknown && is_old_holder)
    }
}
