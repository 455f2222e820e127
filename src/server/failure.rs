//! Converts errors to gRPC statuses. This is the only module that chooses status codes and details.
//!
//! A [`Failure`] carries a reason from `wire::reasons`, and [`Failure::status`] turns it into a status with all the
//! details that a caller can act on. Every status names the serving replica, its revision and the leader, and says
//! whether the call's outcome is absent or unknown.

mod truncate;

use std::collections::HashMap;
use std::time::Duration;

use remuda_registry::job::JobIdUser;
use remuda_registry::refusal::Refusal;
use remuda_registry::{Outcome, Revision};
use remuda_wire::convert::request::format_request_id;
use remuda_wire::convert::{Violations, upper_snake_case};
use remuda_wire::name;
use remuda_wire::reasons::{self, DOMAIN, Effect, Reason};
use remuda_wire::v1::ResponseHeader;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, FieldViolation, PreconditionViolation, StatusExt as _};

use crate::raft::ReadError;
use crate::raft::propose::{LeaderHint, ProposeError};

/// The error of a failed call, before it is converted to a gRPC status.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The machine-readable reason, from the table in `wire::reasons`.
    pub reason: &'static Reason,
    /// The human-readable message. Its variable parts are also in `metadata`.
    pub message: String,
    /// True if the call may have taken effect.
    pub unknown: bool,
    /// The revision (log index) at which the replicated state machine refused the call's command, or `None` for any
    /// other failure.
    pub revision: Option<Revision>,
    metadata: Vec<(&'static str, String)>,
    violations: Vec<FieldViolation>,
    resource: Option<(&'static str, String)>,
    hint: Option<LeaderHint>,
}

impl Failure {
    /// Creates a failure with the given reason and message.
    pub fn new(reason: &'static Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            unknown: reason.effect == Effect::Unknown,
            revision: None,
            metadata: Vec::new(),
            violations: Vec::new(),
            resource: None,
            hint: None,
        }
    }

    /// Adds a key and value to the error's metadata.
    #[must_use]
    pub fn with(mut self, key: &'static str, value: impl ToString) -> Self {
        self.metadata.push((key, value.to_string()));
        self
    }

    /// Returns the value that [`Self::with`] has added for `key`.
    pub(crate) fn fact(&self, key: &str) -> Option<&str> {
        self.metadata.iter().find(|(name, _)| *name == key).map(|(_, value)| value.as_str())
    }

    /// Returns the name of the quota or limit that refused the call, or `None` if it failed for another reason.
    pub(crate) fn limit_name(&self) -> Option<String> {
        let is_limit = self.reason.name.starts_with("TOO_MANY_")
            || [reasons::QUEUE_FULL, reasons::MESSAGE_TOO_LARGE, reasons::SLOW_CONSUMER, reasons::DISK_LOW]
                .contains(&self.reason);
        is_limit.then(|| self.fact("quota").unwrap_or(self.reason.name).to_ascii_lowercase())
    }

    /// Sets the type and name of the resource that the error concerns.
    #[must_use]
    pub fn about(mut self, kind: &'static str, name: String) -> Self {
        self.resource = Some((kind, name));
        self
    }

    /// Records that the replicated state machine refused the call's command at `revision`.
    #[must_use]
    pub fn decided_at(mut self, revision: Revision) -> Self {
        self.revision = Some(revision);
        self
    }

    /// Marks the call as one that may have taken effect.
    #[must_use]
    pub fn outcome_unknown(mut self) -> Self {
        self.unknown = true;
        self
    }

    /// Creates a DEADLINE_PASSED failure. Set `unknown` if the call may still take effect, because its command was
    /// already submitted to Raft.
    pub fn deadline(unknown: bool) -> Self {
        let mut failure = Self::new(reasons::DEADLINE_PASSED, "the call's deadline passed");
        failure.unknown = unknown;
        failure
    }

    /// Creates the failure for a call that arrives while this replica is shutting down.
    pub fn stopping() -> Self {
        Self::new(reasons::SHUTTING_DOWN, "this replica is stopping")
    }

    /// Logs a bug and returns a failure for it: applying a command produced a result that belongs to another kind of
    /// command.
    pub fn unexpected(outcome: &Outcome) -> Self {
        tracing::error!(
            %outcome,
            "bug: applying a command produced a result that belongs to a different kind of command"
        );
        Self::new(
            reasons::INTERNAL,
            "internal error: the command produced a result that belongs to a different kind of command",
        )
        .with("outcome_kind", upper_snake_case(&outcome.to_string()))
    }

    /// Logs and reports a failure to read a row of the state database.
    pub fn unreadable(error: impl std::fmt::Display) -> Self {
        tracing::error!(%error, "cannot read a row of the state database");
        Self::new(reasons::INTERNAL, format!("cannot read a row of the state database: {error}"))
    }

    /// Converts the failure to a gRPC status, taking the replica, revision and leader from `header`.
    pub fn status(self, header: &ResponseHeader) -> Status {
        let reason = self.reason;
        let message = truncate::truncate_text(&self.message, truncate::MAX_MESSAGE_BYTES);
        let (leader, leader_term) = match &self.hint {
            Some(hint) if hint.term >= header.leader_term => (hint.client.as_str(), hint.term),
            Some(_) | None => (header.leader_endpoint.as_str(), header.leader_term),
        };

        let facts = self.metadata.iter();
        let mut metadata: HashMap<String, String> = facts
            .map(|(key, value)| ((*key).to_owned(), truncate::truncate_text(value, truncate::MAX_METADATA_VALUE_BYTES)))
            .collect();
        for (key, value) in [
            ("outcome", if self.unknown { "unknown" } else { "absent" }.to_owned()),
            ("cluster_id", header.cluster_id.clone()),
            ("revision", header.revision.to_string()),
            ("term", header.term.to_string()),
            ("served_by", header.served_by.to_string()),
            ("leader_endpoint", leader.to_owned()),
            ("leader_term", leader_term.to_string()),
            ("log_time_ms", header.log_time_ms.to_string()),
        ] {
            metadata.insert(key.to_owned(), value);
        }

        let mut details = ErrorDetails::new();
        details.set_error_info(reason.name, DOMAIN, metadata);
        if reason.retry_after_ms > 0 {
            details.set_retry_info(Some(Duration::from_millis(reason.retry_after_ms)));
        }
        if !self.violations.is_empty() {
            details.set_bad_request(truncate::truncate_violations(self.violations));
        }

        let (kind, resource) = self.resource.unwrap_or_default();
        if reason.code == Code::FailedPrecondition {
            details.set_precondition_failure([PreconditionViolation::new(reason.name, &resource, &message)]);
        }
        if !resource.is_empty() {
            details.set_resource_info(kind, resource, "", &message);
        }

        details.add_help_link(reason.remedy, format!("remuda:explain/{}", reason.name));
        reasons::with_trailers(Status::with_error_details(reason.code, message, details), reason.name, self.unknown)
    }
}

impl From<Violations> for Failure {
    fn from(found: Violations) -> Self {
        let fields = found.0.iter().map(|violation| violation.field.as_str());
        let violation = |v: &remuda_wire::convert::FieldViolation| FieldViolation::new(&v.field, &v.description);
        let violations: Vec<_> = found.0.iter().map(violation).collect();
        let mut failure = Self::new(reasons::INVALID_FIELD, truncate::describe_violations(&violations));
        failure.violations = violations;
        failure.with("fields", fields.take(truncate::MAX_LISTED_FIELDS).collect::<Vec<_>>().join(","))
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let message = error.to_string();
        match error {
            ProposeError::NoLeader { hint } => {
                let mut failure = Self::new(reasons::NO_LEADER, message);
                failure.hint = hint;
                failure
            }
            ProposeError::NotAccepted { .. } => Self::new(reasons::NOT_ACCEPTED, message),
            ProposeError::Unknown { .. } => Self::new(reasons::OUTCOME_UNKNOWN, message),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        let message = error.to_string();
        match error {
            ReadError::NoLeader { hint } => {
                let mut failure = Self::new(reasons::NO_LEADER, message);
                failure.hint = hint;
                failure
            }
            ReadError::Deadline => Self::new(reasons::LOG_BEHIND, message),
            ReadError::Stopping => Self::new(reasons::SHUTTING_DOWN, message),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let failure = Self::new(reasons::of_refusal(refusal.code()), refusal.to_string());
        add_refusal_details(failure, refusal)
    }
}

/// Copies the details of a refused command, such as the affected worker, into the failure's resource information and
/// metadata.
fn add_refusal_details(failure: Failure, refusal: Refusal) -> Failure {
    match refusal {
        Refusal::Invalid { violations } => {
            let mut failure = failure;
            failure.violations =
                violations.iter().map(|violation| FieldViolation::new(&violation.field, &violation.why)).collect();
            failure
        }
        Refusal::PoolNotFound { pool } | Refusal::PoolExists { pool } | Refusal::PoolDeleted { pool } => {
            failure.about("remuda.v1.Pool", name::pool_name(&pool))
        }
        Refusal::PoolNotEmpty { pool, workers } => {
            failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("workers", workers)
        }
        Refusal::NoAvailableWorker { pool, selector, waiting } => {
            let failure = failure.about("remuda.v1.Pool", name::pool_name(&pool));
            failure.with("selector", selector).with("waiting", waiting)
        }
        Refusal::LimitReached { pool, limit, waiting } => {
            failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("limit", limit).with("waiting", waiting)
        }
        Refusal::JobKeyFenced { pool, key, workers } => {
            let failure = failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("job_key", key);
            failure.with("workers", workers.join(" "))
        }
        Refusal::JobKeyNotFenced { pool, key } => {
            failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("job_key", key)
        }
        Refusal::ProbeNotSuspended { pool, probe } => {
            failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("probe", probe)
        }
        Refusal::QueueFull { pool, limit } | Refusal::TooManyClasses { pool, limit } => {
            failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("limit", limit)
        }
        Refusal::EtagMismatch { presented, current } => {
            failure.with("presented_etag", presented).with("current_etag", current)
        }
        Refusal::WorkerNotFound { worker } | Refusal::WorkerRetired { worker } => with_worker(failure, &worker),
        Refusal::WrongState { worker, state } => {
            with_worker(failure, &worker).with("state", upper_snake_case(&state.to_string()))
        }
        Refusal::StaleToken { worker, presented, current, state }
        | Refusal::StaleRun { worker, presented, current, state } => {
            let failure = with_worker(failure, &worker).with("state", upper_snake_case(&state.to_string()));
            failure.with("presented_token", presented).with("current_token", current)
        }
        Refusal::StaleLease { worker, presented, current, state, job } => {
            let failure = with_worker(failure, &worker).with("state", upper_snake_case(&state.to_string()));
            let failure = failure.with("presented_token", presented).with("current_token", current);
            failure.with("job_id", job.map(|job| job.to_string()).unwrap_or_default())
        }
        Refusal::LeaseEnded { worker, epoch, end } => {
            let failure = with_worker(failure, &worker).with("epoch", epoch);
            let Some(end) = end else { return failure };
            let named = name::return_name(&worker, end.return_id);
            failure
                .with("job_id", end.job)
                .with("cause", upper_snake_case(&end.cause.to_string()))
                .with("return", named)
        }
        Refusal::Interrupted { worker, epoch, deadline } => {
            with_worker(failure, &worker).with("epoch", epoch).with("deadline_ms", deadline.0)
        }
        Refusal::ReceiptConflict { worker, run } => with_worker(failure, &worker).with("run", run),
        Refusal::RunBacksOff { worker, run, not_before } => {
            with_worker(failure, &worker).with("run", run).with("not_before_ms", not_before.0)
        }
        Refusal::AlreadyRegistered { worker, owner } => with_worker(failure, &worker).with("owner", owner),
        Refusal::AgentKeyMismatch { agent } | Refusal::AgentDuplicated { agent } => failure.with("agent", agent),
        Refusal::StaleIncarnation { agent, presented, last } => {
            failure.with("agent", agent).with("presented", presented).with("last_incarnation", last)
        }
        Refusal::SessionEnded { session, current } => {
            let current = current.map(|current| current.to_string()).unwrap_or_default();
            failure.with("session", session).with("current_session", current)
        }
        other => add_request_details(failure, other),
    }
}

/// Copies the details of `refusal` into the failure's metadata, if it concerns a request id, a queued acquire, an
/// account or the cluster. For any other refusal, returns `failure` unchanged.
fn add_request_details(failure: Failure, refusal: Refusal) -> Failure {
    match refusal {
        Refusal::WaiterDropped { request }
        | Refusal::WaiterExpired { request }
        | Refusal::RequestCancelled { request }
        | Refusal::RequestTooOld { request }
        | Refusal::RequestIdReused { request } => failure.with("request_id", format_request_id(&request)),
        Refusal::WindowTooLong { request, latest } => {
            failure.with("request_id", format_request_id(&request)).with("latest_ms", latest.0)
        }
        Refusal::JobIdUsed { pool, job, by } => {
            let failure = failure.about("remuda.v1.Pool", name::pool_name(&pool)).with("job_id", job);
            let (state, worker, epoch) = match by {
                JobIdUser::Waiting => return failure.with("state", "WAITING"),
                JobIdUser::Running(worker, epoch) => ("RUNNING", worker, epoch),
                JobIdUser::Ended(worker, epoch) => ("ENDED", worker, epoch),
            };
            failure.with("state", state).with("worker", name::worker_name(&worker)).with("epoch", epoch)
        }
        Refusal::OthersOrders { worker, .. } => with_worker(failure, &worker),
        Refusal::WaiterNotFound { waiter } => failure.with("waiter", waiter),
        Refusal::TooManyOutcomes { limit } | Refusal::TooManyAccounts { limit } => failure.with("limit", limit),
        Refusal::Diverged { mark } | Refusal::DigestNotWanted { mark } => failure.with("mark", mark),
        Refusal::NotDue { due_at } => failure.with("due_at_ms", due_at.0),
        Refusal::FeatureLevel { current } | Refusal::LevelTooLow { current, .. } => failure.with("current", current),
        Refusal::AccountExists { account }
        | Refusal::AccountHasJobs { account, .. }
        | Refusal::AccountNotFound { account }
        | Refusal::JoinSpent { account }
        | Refusal::TokenRevoked { account } => failure.with("account", account),
        _ => failure,
    }
}

fn with_worker(failure: Failure, worker: &remuda_registry::WorkerId) -> Failure {
    failure.about("remuda.v1.Worker", name::worker_name(worker))
}

#[cfg(test)]
mod tests;
