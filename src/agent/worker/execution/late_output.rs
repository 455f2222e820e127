//! Decides how long a client waits for the output of a command's background processes.
//!
//! Programs for releases before 0.5.0 expect a command that starts a server to end at once. Later ones expect the
//! output of filters such as `tee`.

use std::time::Duration;

use remuda_wire::agent::v1::ExecuteRequest;
use remuda_wire::release;
use tonic::Request;

/// The longest wait for a client that may belong to either 0.4.0 or 0.5.0. It is what 0.5.0 waits for a silent server.
const UNKNOWN_RELEASE_LIMIT: Duration = Duration::from_secs(2);

/// Returns the time after the main process's exit at which a request's command ends, or `None` for the full wait.
pub(super) fn late_output_limit(request: &Request<ExecuteRequest>) -> Option<Duration> {
    let metadata = request.metadata();
    let ExecuteRequest { timeout, detach, copy, .. } = request.get_ref();
    if metadata.contains_key(release::HEADER) || timeout.is_some() || detach.is_some() || copy.is_some() {
        return None;
    }

    // The Rust client of 0.5.0 named its release only to replicas, so its requests look like those of 0.4.0.
    let is_rust_client = metadata.get("user-agent").is_some_and(|agent| agent.as_bytes().starts_with(b"tonic/"));
    Some(if is_rust_client { UNKNOWN_RELEASE_LIMIT } else { Duration::ZERO })
}
