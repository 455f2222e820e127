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

use remuda_registry::{Command, Request, RequestMark, Revision};
use remuda_wire::convert::Violations;
use remuda_wire::convert::request::mark_in;
use remuda_wire::v1;
use serde::Serialize;

/// How long a call may take at most beside its wait.
const PATIENCE: Duration = Duration::from_secs(15);

/// The request of a command with its mark.
///
/// # Errors
/// All violations of the command and of the request's options.
fn marked(
    method: &'static str,
    options: Option<&v1::RequestOptions>,
    command: Result<Command, Violations>,
) -> Result<Request, Violations> {
    let (command, mark) = mark_of(method, options, command)?;
    Ok(Request { mark, command })
}

/// What a request asks for, and its mark, by which a retry is recognized.
///
/// # Errors
/// Violations of both.
fn mark_of<T: Serialize>(
    method: &'static str,
    options: Option<&v1::RequestOptions>,
    effect: Result<T, Violations>,
) -> Result<(T, Option<RequestMark>), Violations> {
    let (effect, mut found) = match effect {
        Ok(effect) => (Some(effect), Violations::default()),
        Err(found) => (None, found),
    };
    let mark = mark_in(&mut found, "request", options, method, effect.as_ref());
    found.finish(effect.map(|effect| (effect, mark)))
}

/// Checks how fresh a read is asked to be.
fn read_in(found: &mut Violations, options: Option<&v1::ReadOptions>) {
    let known = options.is_none_or(|options| v1::Consistency::try_from(options.consistency).is_ok());
    found.require(known, "read.consistency", "must be LINEARIZABLE or STALE");
}

/// The header of one answer in a message of many: only its revision. The message's own header has the rest.
fn brief_header(revision: Revision) -> Option<v1::ResponseHeader> {
    Some(v1::ResponseHeader { revision: revision.0, ..Default::default() })
}
