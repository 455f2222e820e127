//! The CLI's error type, which determines the message on stderr and the exit status.
//!
//! ```text
//! error: no worker of pools/default became free within 30s
//! hint: ...
//! reason: NO_AVAILABLE_WORKER
//! ```
//!
//! # Invariants
//!
//! * The exit status depends only on the reason, so that scripts can rely on it.

use std::process::ExitCode;

use remuda_client::{Error, Outcome, WorkerReturnError, reason};
use remuda_transport::TlsError;
use remuda_wire::execution_endpoint::OUTBOUND_ONLY_ADDRESS;
use remuda_wire::reasons;
use tonic::Code;

use crate::output::streams::print_note;

/// The exit status for any failure that has no more specific status.
pub(crate) const EXIT_OTHER: u8 = 1;
/// The exit status for an invalid command line or input file.
pub(crate) const EXIT_USAGE: u8 = 2;
/// The exit status when the named resource does not exist.
pub(crate) const EXIT_NOT_FOUND: u8 = 3;
/// The exit status when the resource is in the wrong state or was changed concurrently.
pub(crate) const EXIT_CONFLICT: u8 = 4;
/// The exit status when no worker is free or a limit has been reached.
pub(crate) const EXIT_NO_CAPACITY: u8 = 5;
/// The exit status when the caller is not authenticated or not authorized.
pub(crate) const EXIT_AUTH: u8 = 6;
/// The exit status when there is no leader or no response, and the call had no effect.
pub(crate) const EXIT_UNREACHABLE: u8 = 7;
/// The exit status when a call timed out and may have taken effect.
pub(crate) const EXIT_OUTCOME_UNKNOWN: u8 = 8;
/// The exit status of a replica that finds another process running with a copy of its data directory. It must not be
/// restarted automatically.
pub(crate) const EXIT_REPLICA_DUPLICATED: u8 = 9;
/// The exit status when the cluster or a worker responds but is unhealthy.
pub(crate) const EXIT_UNHEALTHY: u8 = 10;
/// The exit status when a signal interrupted the command.
pub(crate) const EXIT_INTERRUPTED: u8 = 130;

/// The error that a CLI command fails with.
#[derive(Debug)]
pub(crate) enum Failure {
    /// A call to the cluster or an agent failed.
    Call(Error),
    /// A call or the client's setup failed, and `hint` is more specific than the usual advice for the error's reason.
    Hinted { error: Error, hint: String },
    /// Returning a worker failed, or the worker did not come back clean.
    Return(WorkerReturnError),
    /// The command line is invalid.
    Usage(String),
    /// An input file is unreadable or invalid.
    File(String),
    /// Restoring or recovering a cluster failed. `reason` holds the reason code and the remedy, if there are any.
    NewCluster { message: String, status: u8, reason: Option<(&'static str, &'static str)> },
    /// The CLI could not find the resource that the user named.
    NotFound(String),
    /// The cluster or a worker responded but is unhealthy.
    Unhealthy(String),
    /// The lease ended while the job was running, or the job disappeared. The message includes the reason.
    JobLost { message: String, reason: String },
    /// The replica that this process runs must stop, because another process runs with a copy of its data or the data
    /// can no longer be used. Holds the message and the error code's description.
    Replica(String, &'static ReasonInfo),
    /// A signal interrupted the command.
    Interrupted,
    /// The reader closed standard output, so the remaining output is not needed.
    StdoutClosed,
    /// Any other failure.
    Other(String),
}

impl Failure {
    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::Other(message.into())
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    /// Converts an error from writing to stdout. A broken pipe becomes [`Self::StdoutClosed`].
    pub(crate) fn from_stdout_error(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Self::StdoutClosed,
            _ => Self::other(format!("cannot write to stdout: {error}")),
        }
    }

    /// Returns the exit status for this failure.
    pub(crate) fn status(&self) -> u8 {
        match self {
            Self::Call(error) | Self::Hinted { error, .. } => exit_status_for_call(error),
            Self::Return(error) => match error {
                WorkerReturnError::NotHeld { .. } | WorkerReturnError::Stale(_) => EXIT_CONFLICT,
                WorkerReturnError::Maintenance { .. } | WorkerReturnError::Lost { .. } => EXIT_UNHEALTHY,
                WorkerReturnError::Unfinished { .. } => EXIT_OUTCOME_UNKNOWN,
                WorkerReturnError::Refused(error) => exit_status_for_call(error),
            },
            Self::Usage(_) | Self::File(_) => EXIT_USAGE,
            Self::NewCluster { status, .. } => *status,
            Self::NotFound(_) => EXIT_NOT_FOUND,
            Self::JobLost { .. } => EXIT_CONFLICT,
            Self::Unhealthy(_) => EXIT_UNHEALTHY,
            Self::Replica(_, info) if [REPLICA_DUPLICATED, CLUSTER_REPLACED].contains(info) => EXIT_REPLICA_DUPLICATED,
            Self::Replica(..) => EXIT_OTHER,
            Self::Interrupted => EXIT_INTERRUPTED,
            Self::StdoutClosed => 0,
            Self::Other(_) => EXIT_OTHER,
        }
    }

    /// Returns the reason code that `remuda explain` describes, if this failure has one.
    pub(crate) fn reason(&self) -> Option<&str> {
        match self {
            Self::Call(error)
            | Self::Hinted { error, .. }
            | Self::Return(
                WorkerReturnError::Stale(error)
                | WorkerReturnError::Refused(error)
                | WorkerReturnError::Unfinished { last: error, .. },
            ) => Some(error.reason()),
            Self::Return(WorkerReturnError::Maintenance { reason, .. }) | Self::JobLost { reason, .. } => Some(reason),
            Self::NewCluster { reason, .. } => reason.map(|(name, _)| name),
            Self::Replica(_, (name, ..)) => Some(name),
            _ => None,
        }
    }

    /// Returns the error message, without hints.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Call(error) | Self::Return(WorkerReturnError::Stale(error) | WorkerReturnError::Refused(error)) => {
                error.message().to_owned()
            }
            Self::Hinted { error, .. } => error.message().to_owned(),
            Self::Return(error) => error.to_string(),
            Self::Usage(message)
            | Self::NewCluster { message, .. }
            | Self::File(message)
            | Self::NotFound(message)
            | Self::Unhealthy(message)
            | Self::JobLost { message, .. }
            | Self::Replica(message, _)
            | Self::Other(message) => message.clone(),
            Self::Interrupted => "interrupted".to_owned(),
            Self::StdoutClosed => "standard output was closed".to_owned(),
        }
    }

    /// Returns the first line to print for this failure. This is the error message or, if a request had invalid fields,
    /// just their names, because the following lines say what is wrong with each.
    fn headline(&self) -> String {
        match self {
            Self::Call(error) | Self::Return(WorkerReturnError::Refused(error)) if !error.violations().is_empty() => {
                let fields: Vec<_> = error.violations().iter().map(|violation| violation.field.as_str()).collect();
                format!("invalid fields: {}", fields.join(", "))
            }
            _ => self.message(),
        }
    }

    /// Prints the failure on stderr and returns its exit status.
    pub(crate) fn report(&self) -> ExitCode {
        self.print();
        ExitCode::from(self.status())
    }

    /// Prints the failure on stderr, with its hint and reason code if it has them.
    pub(crate) fn print(&self) {
        if matches!(self, Self::StdoutClosed) {
            return;
        }

        print_note(format_args!("error: {}", self.headline()));
        match self {
            Self::Call(error) | Self::Return(WorkerReturnError::Stale(error) | WorkerReturnError::Refused(error)) => {
                print_details(error);
            }
            Self::Return(WorkerReturnError::Unfinished { return_name, committed, last }) => {
                let state = if *committed { "it continues" } else { "it may continue" };
                print_note(format_args!("hint: {state}; `remuda returns get {return_name}` shows the result"));
                print_note(format_args!("reason: {}", last.reason()));
            }
            Self::Return(WorkerReturnError::Maintenance { reason, .. }) => {
                print_note(format_args!("hint: `remuda explain {reason}` explains what to do"));
                print_note(format_args!("reason: {reason}"));
            }
            Self::Hinted { error, hint } => {
                print_note(format_args!("hint: {hint}"));
                print_note(format_args!("reason: {}", error.reason()));
            }
            Self::Usage(_) => print_note("hint: see `remuda --help`"),
            Self::NewCluster { reason: Some((name, remedy)), .. } | Self::Replica(_, (name, _, remedy)) => {
                print_note(format_args!("hint: {remedy}"));
                print_note(format_args!("reason: {name}"));
            }
            _ => {}
        }
    }
}

fn print_details(error: &Error) {
    for violation in error.violations() {
        print_note(format_args!("  {}: {}", violation.field, violation.description));
    }
    if let Some(hint) = hint_for_error(error) {
        print_note(format_args!("hint: {hint}"));
    }
    print_note(format_args!("reason: {}", error.reason()));
}

/// A reason code's name, meaning and remedy.
pub(crate) type ReasonInfo = (&'static str, &'static str, &'static str);

/// The error code reported when another replica process runs with the same data directory or a copy of it.
pub(crate) const REPLICA_DUPLICATED: ReasonInfo = (
    "REPLICA_DUPLICATED",
    "Another process is running with this replica's identity, because one data directory is a copy of the other. Both \
     would vote as the same replica, so this one exits.",
    "Stop the unwanted replica. To turn it into a separate replica, move the directory `replica` out of its `data_dir` \
     and restart it.",
);
/// The error code reported when a restore or recovery has replaced this replica's cluster.
pub(crate) const CLUSTER_REPLACED: ReasonInfo = (
    "CLUSTER_REPLACED",
    "A restore or recovery has replaced the replica's cluster. If its replicas ran, they could lease a worker to a \
     second job.",
    "To add the machine to the new cluster, move the directory `replica` out of `data_dir`, and start the replica. To \
     go back to the old cluster instead, stop the new one for good, and delete the file `replica/replaced`.",
);
/// The error code reported when the cluster has removed this replica.
pub(crate) const REPLICA_REMOVED: ReasonInfo = (
    "REPLICA_REMOVED",
    "The replica was removed from the cluster, or its disk was rolled back to an earlier state. Its data can no longer \
     be used.",
    "Restart the replica, unless systemd does. It sets its old data aside and waits to be added again. To keep it out, \
     stop it.",
);

/// The error codes with which restoring or recovering a cluster can be refused.
pub(crate) const RESTORE_REFUSAL_REASONS: [ReasonInfo; 2] = [
    (
        "CLUSTER_ALIVE",
        "A replica of the cluster that you are replacing is still running and has data. Clients and agents would see \
         two clusters.",
        "If a majority of the replicas still have their data, start them instead, and nothing is lost. Otherwise stop \
         the running replica and repeat the command.",
    ),
    (
        "CLOCK_BEHIND",
        "The clock of this machine is behind the last change in the data, so it is unknown how much time has passed \
         since.",
        "Correct the clock and repeat the command. If this clock is right, the cluster's clock was ahead. In that \
         case, pass an upper bound on the time since the last change, such as `--lost 2h`.",
    ),
];

/// The error codes that the client library generates itself, each as name, meaning and remedy.
pub(crate) const CLIENT_ERROR_REASONS: [(&str, &str, &str); 4] = [
    (
        "UNREACHABLE",
        "No replica could be reached, or the agent whose address the error names.",
        "Check that the cluster is running and that --endpoints or REMUDA_ENDPOINTS names its client endpoints. \
         `remuda dev` starts one on this machine.",
    ),
    (
        "TLS_FAILED",
        "The TLS handshake failed, because only one side uses TLS or a certificate was rejected. The error message \
         says which.",
        "Pass the cluster's CA with --ca or REMUDA_CACERT. Use `remuda cert show` to check certificates.",
    ),
    (
        "TRANSPORT",
        "The response came from a proxy or another program, not from a replica.",
        "Check that --endpoints or REMUDA_ENDPOINTS names client endpoints, not peer or admin endpoints.",
    ),
    ("BAD_ANSWER", "A response lacked a required field.", "Compare the versions of this command and of the replicas."),
];

fn hint_for_error(error: &Error) -> Option<&'static str> {
    // Do not suggest this for STALE_LEASE, because draining would stop whichever job holds the worker by then.
    if error.is(reasons::WRONG_SECRET.name) {
        return Some("to take the worker back without its lease file, run `remuda worker drain --now`");
    }
    if error.is(reason::NO_AVAILABLE_WORKER) {
        return Some("`remuda jobs` shows which jobs hold or wait for workers; use --wait to wait longer");
    }
    if error.is(reasons::REQUEST_CANCELLED.name) {
        return Some("nothing has run; repeat the command to wait again");
    }
    if error.is(reasons::STALE_LEASE.name) && crate::output::terminal::stderr_is_terminal() {
        return Some(
            "the lease has ended, and the worker was cleaned. Acquire a new one, and use --ttl to keep it longer",
        );
    }
    if let Some(address) = error.fact("agent_address")
        && exit_status_for_call(error) == EXIT_UNREACHABLE
    {
        return Some(if address == OUTBOUND_ONLY_ADDRESS {
            "check that the agent is running, and that its host can open new connections to the replicas"
        } else {
            "check that the agent is running, and that this machine or the replicas can reach the address in its \
             `listen` or `advertise` setting"
        });
    }
    if error.fact("unreachable") == Some("agent") {
        return Some("check that the worker's host and its agent are running; `remuda worker list` shows their state");
    }
    if error.fact("unreachable") == Some("full_port") {
        return Some("run fewer clients at once, or raise the replicas' limit on open files");
    }
    if error.fact("proxy").is_some() && !error.is(reason::TLS_FAILED) && error.outcome() == Outcome::Absent {
        return Some(
            "check that the proxy can reach the replicas. It is set by --proxy, REMUDA_PROXY or the saved login, and \
             `--proxy none` connects without it",
        );
    }

    let own = CLIENT_ERROR_REASONS.iter().find(|(name, ..)| error.is(name)).map(|(.., remedy)| *remedy);
    // The standard remedy for a transient error is to retry, but the client has already done that.
    match exit_status_for_call(error) {
        EXIT_OUTCOME_UNKNOWN => Some("the command may have taken effect: check the result before you repeat it"),
        EXIT_UNREACHABLE if own.is_none() && !error.is(reasons::TOO_MANY_CALLS.name) => {
            // The error says nothing about the command's earlier steps, which may have run a whole job.
            Some("the last request to the cluster had no effect: check `remuda cluster status`")
        }
        _ => own.or_else(|| reasons::find(error.reason()).map(|reason| reason.remedy)),
    }
}

fn exit_status_for_call(error: &Error) -> u8 {
    match error.code() {
        // The status code of a transport error comes from a proxy or the connection, so ignore it.
        _ if error.is(reason::TRANSPORT) && error.outcome() == Outcome::Unknown => EXIT_OUTCOME_UNKNOWN,
        _ if error.is(reasons::TOO_MANY_POOLS.name) => EXIT_NO_CAPACITY,
        Code::NotFound => EXIT_NOT_FOUND,
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted | Code::OutOfRange => EXIT_CONFLICT,
        Code::ResourceExhausted => EXIT_NO_CAPACITY,
        Code::Unauthenticated | Code::PermissionDenied => EXIT_AUTH,
        Code::InvalidArgument => EXIT_USAGE,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => match error.outcome() {
            Outcome::Absent => EXIT_UNREACHABLE,
            Outcome::Unknown => EXIT_OUTCOME_UNKNOWN,
        },
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss | Code::Unimplemented => EXIT_OTHER,
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Self {
        Self::File(error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Call(error)
    }
}

impl From<remuda_runners::Error> for Failure {
    fn from(error: remuda_runners::Error) -> Self {
        match error {
            remuda_runners::Error::Usage(message) => Self::Usage(message),
            remuda_runners::Error::Other(message) => Self::Other(message),
        }
    }
}

impl From<WorkerReturnError> for Failure {
    fn from(error: WorkerReturnError) -> Self {
        Self::Return(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_pools_has_the_status_of_other_limits() {
        let reason = reasons::TOO_MANY_POOLS;
        let error = Error::local(reason.name, reason.code, Outcome::Absent, reason.meaning);
        assert_eq!(Failure::from(error).status(), EXIT_NO_CAPACITY);
    }

    #[test]
    fn statuses_follow_from_code_and_outcome() {
        let status = |code, outcome| Failure::Call(Error::local("X", code, outcome, "x")).status();
        assert_eq!(status(Code::NotFound, Outcome::Absent), 3);
        assert_eq!(status(Code::FailedPrecondition, Outcome::Absent), 4);
        assert_eq!(status(Code::AlreadyExists, Outcome::Absent), 4);
        assert_eq!(status(Code::ResourceExhausted, Outcome::Absent), 5);
        assert_eq!(status(Code::PermissionDenied, Outcome::Absent), 6);
        assert_eq!(status(Code::Unavailable, Outcome::Absent), 7);
        assert_eq!(status(Code::Unavailable, Outcome::Unknown), 8);
        assert_eq!(status(Code::DeadlineExceeded, Outcome::Unknown), 8);
        assert_eq!(status(Code::InvalidArgument, Outcome::Absent), 2);
        assert_eq!(status(Code::Internal, Outcome::Unknown), 1);
        let broken = Error::local("TRANSPORT", Code::ResourceExhausted, Outcome::Unknown, "x");
        assert_eq!(Failure::Call(broken).status(), 8, "a broken connection is not a capacity error");
        assert_eq!(Failure::Interrupted.status(), 130);
        assert_eq!(Failure::Unhealthy(String::new()).status(), 10);
    }

    #[test]
    fn a_hint_says_whether_a_command_can_be_repeated() {
        let hint = |reason, outcome| {
            hint_for_error(&Error::local(reason, Code::DeadlineExceeded, outcome, "x")).unwrap_or_default()
        };
        assert!(hint("DEADLINE_PASSED", Outcome::Unknown).contains("may have taken effect"));
        assert!(hint("DEADLINE_PASSED", Outcome::Absent).contains("no effect"));
        assert!(hint("UNREACHABLE", Outcome::Absent).contains("--endpoints"));
    }

    #[test]
    fn stale_lease_hint_does_not_suggest_draining() {
        let hint = |reason| {
            hint_for_error(&Error::local(reason, Code::FailedPrecondition, Outcome::Absent, "x")).unwrap_or_default()
        };
        assert!(hint("STALE_LEASE").contains("Stop the job") && !hint("STALE_LEASE").contains("drain"));
        assert!(hint("WRONG_SECRET").contains("drain"));
    }

    #[test]
    fn failed_return_status_depends_on_its_outcome() {
        let maintenance = WorkerReturnError::Maintenance {
            return_name: "r".into(),
            reason: "DISK_LOW".into(),
            evidence: String::new(),
        };
        assert_eq!(Failure::Return(maintenance).status(), 10);
        let stale = Error::local("STALE_LEASE", Code::FailedPrecondition, Outcome::Absent, "x");
        assert_eq!(Failure::Return(WorkerReturnError::Stale(stale)).status(), 4);
    }
}
