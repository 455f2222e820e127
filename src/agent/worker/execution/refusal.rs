//! Builds the gRPC errors of the execution service. Each has a status code and a machine-readable reason, and says
//! whether the call had an effect.

use std::collections::HashMap;
use std::io;

use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::reasons::{self, DOMAIN, Reason, with_trailers};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// Returns the error for a request that was refused and had no effect. `error_metadata` becomes the error's metadata.
pub(super) fn refusal_error(reason: &Reason, message: &str, error_metadata: &[(&str, &str)]) -> Status {
    let mut metadata: HashMap<String, String> =
        error_metadata.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
    metadata.insert("outcome".into(), "absent".into());
    let details = ErrorDetails::with_error_info(reason.name, DOMAIN, metadata);
    with_trailers(Status::with_error_details(reason.code, message, details), reason.name, false)
}

/// Returns the error for an invalid request, listing all invalid fields.
pub(super) fn invalid_request_error(violations: &[(&str, String)]) -> Status {
    let mut details = ErrorDetails::new();
    let outcome = HashMap::from([("outcome".into(), "absent".into())]);
    details.set_error_info(reasons::INVALID_FIELD.name, DOMAIN, outcome);
    for (field, description) in violations {
        details.add_bad_request_violation(*field, description);
    }
    let message: Vec<_> = violations.iter().map(|(field, description)| format!("{field}: {description}")).collect();
    with_trailers(
        Status::with_error_details(Code::InvalidArgument, message.join("; "), details),
        reasons::INVALID_FIELD.name,
        false,
    )
}

/// Logs an I/O error on the host and returns it as an internal error. The call may have had an effect.
pub(super) fn internal_error(error: &io::Error) -> Status {
    tracing::error!(%error, "an execution request failed because of an error on this host");
    let unknown = HashMap::from([("outcome".into(), "unknown".into())]);
    let details = ErrorDetails::with_error_info(reasons::INTERNAL.name, DOMAIN, unknown);
    let message = format!("the agent's host reported an error: {error}");
    with_trailers(Status::with_error_details(Code::Internal, message, details), reasons::INTERNAL.name, true)
}

/// Returns the error for a call that arrives while the agent is stopping. The job keeps running, and the next agent
/// process serves it.
pub(super) fn agent_stopping_error() -> Status {
    refusal_error(reasons::SHUTTING_DOWN, "the agent is stopping; its jobs keep running, so try again", &[])
}

/// Returns the error for a command or a file copy on an agent with the setting `commands = false`.
pub(super) fn commands_disabled_error(worker: &str) -> Status {
    let message = "this worker can only be leased: its agent has `commands = false`";
    refusal_error(reasons::COMMANDS_DISABLED, message, &[("worker", worker)])
}

/// Returns the error for a request to start a command when a different one was already started with the same lease and
/// ID.
pub(super) fn already_exists_error(proof: &LeaseProof, id: Option<&str>) -> Status {
    let message = match id {
        None => "another job was started under this lease; give further commands an id".to_owned(),
        Some(id) => format!("another command was started as `{id}` under this lease"),
    };
    refusal_error(reasons::EXECUTION_EXISTS, &message, &[("worker", &proof.worker)])
}

/// Returns the error for a command that was never started, or whose files are gone.
pub(super) fn not_found_error(proof: &LeaseProof) -> Status {
    let message = "no such command was started under this lease, or its files have been removed";
    refusal_error(reasons::EXECUTION_NOT_FOUND, message, &[("worker", &proof.worker)])
}

/// Returns the error for a request under a lease whose job is known to have been lost, for example in a reboot of the
/// host.
pub(super) fn job_interrupted_error(proof: &LeaseProof) -> Status {
    let message = "the job of this lease was lost: return the worker";
    refusal_error(reasons::INTERRUPTED, message, &[("worker", &proof.worker)])
}

/// Returns the error for a command whose exit status will never be known.
pub(super) fn job_lost_error(why: &str) -> Status {
    refusal_error(reasons::INTERRUPTED, &format!("the job was lost: {why}"), &[("why", why)])
}
