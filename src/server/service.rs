//! The gRPC services. Each handler validates its request, proposes a command or reads the state, and builds the
//! response.
//!
//! Decisions about workers belong in the registry crate.

pub(crate) mod access;
pub(crate) mod agent;
mod backup;
mod call;
pub(crate) mod callback;
pub(crate) mod cluster;
pub(crate) mod event;
mod history;
pub(crate) mod host;
pub(crate) mod job;
pub(crate) mod job_keys;
pub(crate) mod leader_calls;
pub(crate) mod lease;
mod members;
pub(crate) mod middleware;
mod needs;
mod own_body;
pub(crate) mod pool;
pub(crate) mod probes;
mod queue;
pub(crate) mod relay;
pub(crate) mod request_size;
pub(crate) mod returns;
mod status;
mod stream;
mod upgrade;
pub(crate) mod worker;

use std::time::Duration;

use remuda_registry::Revision;
use remuda_wire::convert::Violations;
use remuda_wire::v1;

/// The timeout for opening a watch or handling a call on a stream, not counting any wait that the call requests.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Validates the consistency level of a read, and records an invalid one in `violations`.
fn validate_read_options(violations: &mut Violations, options: Option<&v1::ReadOptions>) {
    let known = options.is_none_or(|options| v1::Consistency::try_from(options.consistency).is_ok());
    violations.require(known, "read.consistency", "must be LINEARIZABLE or STALE");
}

/// Returns the header for one response in a batched message. It holds only the revision, because the message's own
/// header has the other fields.
fn revision_only_header(revision: Revision) -> Option<v1::ResponseHeader> {
    Some(v1::ResponseHeader { revision: revision.0, ..Default::default() })
}
