//! The gRPC services. Each call is validated, translated, proposed or read, and answered.
//!
//! Never here: decisions about workers; those are the registry's.

pub mod access;
pub mod agent;
mod backup;
mod call;
pub mod cluster;
pub mod event;
mod history;
pub mod job;
pub mod job_keys;
pub mod lease;
mod members;
pub mod middleware;
mod needs;
pub mod pool;
pub mod probes;
mod queue;
pub mod returns;
mod stream;
mod upgrade;
pub mod worker;

use std::time::Duration;

use remuda_registry::Revision;
use remuda_wire::convert::Violations;
use remuda_wire::v1;

/// How long a call may take at most beside its wait.
const PATIENCE: Duration = Duration::from_secs(15);

/// Checks how fresh a read is asked to be.
fn read_in(found: &mut Violations, options: Option<&v1::ReadOptions>) {
    let known = options.is_none_or(|options| v1::Consistency::try_from(options.consistency).is_ok());
    found.require(known, "read.consistency", "must be LINEARIZABLE or STALE");
}

/// The header of one answer in a message of many: only its revision. The message's own header has the rest.
fn brief_header(revision: Revision) -> Option<v1::ResponseHeader> {
    Some(v1::ResponseHeader { revision: revision.0, ..Default::default() })
}
