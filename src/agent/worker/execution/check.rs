//! Validates the fields of execution requests before any state is consulted, and reports all violations at once.

use std::ops::RangeInclusive;
use std::time::Duration;

use remuda_wire::agent::v1::{
    ExecuteRequest, LeaseProof, NamedExecution, PrepareRootRequest, SignalExecutionRequest, TerminalSize,
    WriteInputRequest, file_copy::Direction,
};
use remuda_wire::convert::limits::SECRET_BYTES_MAX;
use remuda_wire::image::ImageName;
use remuda_wire::name;
use tonic::Status;

use super::limits;
use super::refusal::invalid_request_error;
use crate::supervisor;
use crate::transfer::is_below;

const SIGPIPE: i32 = rustix::process::Signal::PIPE.as_raw();
/// The valid timeouts of a command. The longest exceeds any lease, but cannot overflow a deadline.
const TIMEOUT_RANGE: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(365 * 24 * 3_600);

/// The invalid fields found so far, each with a description of the problem.
type FieldViolations = Vec<(&'static str, String)>;

/// The execution that a request refers to.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExecutionRef<'a> {
    /// The caller's proof that it holds the lease.
    pub(super) proof: &'a LeaseProof,
    /// The execution's ID, or `None` for the lease's main command.
    pub(super) id: Option<&'a str>,
}

/// Validates a request in which only the reference to the execution needs checking.
pub(super) fn validate_execution_ref<'a>(
    lease: Option<&'a LeaseProof>,
    execution: Option<&'a NamedExecution>,
) -> Result<ExecutionRef<'a>, Status> {
    finish_validation(lease, execution, FieldViolations::new())
}

/// Validates a request that must refer to a command by its ID, and has no other fields to check.
pub(super) fn validate_named_execution(execution: Option<&NamedExecution>) -> Result<ExecutionRef<'_>, Status> {
    finish_named_validation(execution, FieldViolations::new())
}

/// Validates a request to prepare a lease's root file system, and returns the lease and the container image that it
/// names.
pub(super) fn validate_prepare_root(request: &PrepareRootRequest) -> Result<(&LeaseProof, Option<ImageName>), Status> {
    let mut violations = FieldViolations::new();
    let image = (!request.image.is_empty()).then(|| request.image.parse::<ImageName>()).transpose();
    violations.extend(image.as_ref().err().map(|error| ("image", error.to_string())));
    let login_bytes = request.login.as_ref().map_or(0, |login| login.username.len().max(login.password.len()));
    if login_bytes > limits::MAX_LOGIN_BYTES {
        violations.push(("login", "must have a user name and a password of at most 16 KiB each".to_owned()));
    }
    Ok((finish_validation(request.lease.as_ref(), None, violations)?.proof, image.unwrap_or_default()))
}

/// Validates a request to resize a terminal.
pub(super) fn validate_resize(
    execution: Option<&NamedExecution>,
    size: Option<TerminalSize>,
) -> Result<ExecutionRef<'_>, Status> {
    let mut violations = FieldViolations::new();
    match size {
        Some(size) => validate_terminal_size(size, ["size.rows", "size.columns"], &mut violations),
        None => violations.push(("size", "must be set".to_owned())),
    }
    finish_named_validation(execution, violations)
}

fn validate_terminal_size(size: TerminalSize, fields: [&'static str; 2], violations: &mut FieldViolations) {
    let bad = fields
        .into_iter()
        .zip([size.rows, size.columns])
        .filter(|(_, number)| !limits::TERMINAL_SIZE_RANGE.contains(number));
    violations.extend(bad.map(|(field, _)| (field, "must be from 1 to 65535".to_owned())));
}

/// Validates a request to start a command.
pub(super) fn validate_execute(request: &ExecuteRequest) -> Result<ExecutionRef<'_>, Status> {
    let mut violations = FieldViolations::new();
    if request.command.first().is_none_or(String::is_empty) {
        violations.push(("command", "must not be empty".to_owned()));
    }
    if request.command.iter().any(|word| word.contains('\0')) {
        violations.push(("command", "must not contain NUL bytes".to_owned()));
    }
    let bad_name = |name: &String| name.is_empty() || name.contains(['=', '\0']);
    if request.env.iter().any(|(name, value)| bad_name(name) || value.contains('\0')) {
        violations.push(("env", "must not have empty names, names with `=`, or NUL bytes".to_owned()));
    }

    let env: usize = request.env.iter().map(|(name, value)| name.len() + value.len()).sum();
    validate_copy(request, &mut violations);
    let paths = match request.copy.as_ref().and_then(|copy| copy.direction.as_ref()) {
        Some(Direction::Send(files)) => &files.paths[..],
        Some(Direction::Receive(files)) => std::slice::from_ref(&files.path),
        Some(Direction::Results(files)) => &files.paths[..],
        Some(Direction::Project(_)) | None => &[],
    };
    let bytes: usize = request.command_bytes.iter().chain(paths).map(Vec::len).sum();
    if request.command.iter().map(String::len).sum::<usize>() + bytes + env > limits::MAX_COMMAND_BYTES {
        violations.push((
            "command",
            format!("must have at most {} bytes, the environment included", limits::MAX_COMMAND_BYTES),
        ));
    }

    let is_valid_folder = request.folder.len() <= limits::MAX_PATH_BYTES && is_below(request.folder.as_bytes());
    if !request.folder.is_empty() && !is_valid_folder {
        violations.push(("folder", "must be a path relative to the working directory, without `..`".to_owned()));
    }

    if request.detach.is_some() && (request.execution.is_some() || request.input) {
        violations
            .push(("detach", "is only allowed for the lease's main command, and not together with input".to_owned()));
    }
    let detached_results = request.detach.as_ref().map_or(&[][..], |detach| &detach.results);
    for (field, results) in [("detach.results", detached_results), ("results", &request.results)] {
        if !results.iter().all(|path| path.is_empty() || is_below(path))
            || results.iter().map(Vec::len).sum::<usize>() > limits::MAX_COMMAND_BYTES
        {
            violations.push((field, "must have paths relative to the working directory, without `..`".to_owned()));
        }
    }

    if let Some(timeout) = request.timeout
        && !Duration::try_from(timeout).is_ok_and(|timeout| TIMEOUT_RANGE.contains(&timeout))
    {
        violations.push(("timeout", "must be from 1 ms to 365 days".to_owned()));
    }

    if let Some(size) = request.terminal {
        validate_terminal_size(size, ["terminal.rows", "terminal.columns"], &mut violations);
        if request.execution.is_none() {
            violations.push(("terminal", "is only for a command with an id".to_owned()));
        }
    }

    finish_validation(request.lease.as_ref(), request.execution.as_ref(), violations)
}

/// Validates the `command_bytes` and `copy` fields, which replace the plain command.
fn validate_copy(request: &ExecuteRequest, violations: &mut FieldViolations) {
    let has_nul = |word: &Vec<u8>| word.contains(&0);
    let lacks_program = request.command_bytes.first().is_some_and(Vec::is_empty);
    if lacks_program || request.command_bytes.iter().any(has_nul) {
        violations.push(("command_bytes", "must name a program, without NUL bytes".to_owned()));
    }

    let is_result = |path: &[u8]| path.is_empty() || is_below(path);
    let Some(copy) = &request.copy else { return };
    match &copy.direction {
        None => violations.push(("copy", "must say in which direction to copy".to_owned())),
        Some(Direction::Send(files)) if files.paths.is_empty() || files.paths.iter().any(has_nul) => {
            violations.push(("copy.send.paths", "must have a path, and must not contain NUL bytes".to_owned()));
        }
        Some(Direction::Receive(files)) if files.path.is_empty() || has_nul(&files.path) => {
            violations.push(("copy.receive.path", "must be a path without NUL bytes".to_owned()));
        }
        Some(Direction::Results(files))
            if files.paths.is_empty() || !files.paths.iter().all(|path| is_result(path)) =>
        {
            violations.push((
                "copy.results.paths",
                "must have paths relative to the working directory, without `..`".to_owned(),
            ));
        }
        Some(Direction::Receive(_) | Direction::Project(_)) if !request.input => {
            violations.push(("input", "must be set in order to receive files".to_owned()));
        }
        Some(_) => {}
    }

    if request.execution.is_none() || request.terminal.is_some() || request.merge_output {
        violations.push((
            "copy",
            "requires an execution with an id, and cannot be used with `terminal` or `merge_output`".to_owned(),
        ));
    }
}

/// Validates a request to write to a command's standard input, and returns the command that it refers to.
pub(super) fn validate_input(request: &WriteInputRequest) -> Result<ExecutionRef<'_>, Status> {
    let mut violations = FieldViolations::new();
    if request.data.len() > limits::MAX_INPUT_BYTES {
        violations.push(("data", format!("must have at most {} bytes", limits::MAX_INPUT_BYTES)));
    }
    finish_validation(request.lease.as_ref(), request.execution.as_ref(), violations)
}

/// Validates a request to send a signal.
pub(super) fn validate_signal(request: &SignalExecutionRequest) -> Result<ExecutionRef<'_>, Status> {
    let mut violations = FieldViolations::new();
    if !supervisor::is_signal(request.signal) {
        violations.push(("signal", format!("{} is not the number of a signal", request.signal)));
    }
    if (request.close_stdout || request.close_stderr) && request.signal != SIGPIPE {
        violations.push(("signal", format!("must be {SIGPIPE}, SIGPIPE, to close an output stream")));
    }
    finish_validation(request.lease.as_ref(), request.execution.as_ref(), violations)
}

/// Checks that a request identifies its command through exactly one of `lease` and `execution`, and returns that
/// command. Fails if any field is invalid, including those that the caller has already put in `violations`.
fn finish_validation<'a>(
    lease: Option<&'a LeaseProof>,
    execution: Option<&'a NamedExecution>,
    mut violations: FieldViolations,
) -> Result<ExecutionRef<'a>, Status> {
    match (lease, execution) {
        (None, None) => violations.push(("lease", "must be set".to_owned())),
        (None, Some(_)) => return finish_named_validation(execution, violations),
        (Some(_), Some(_)) => violations.push(("execution", "must not be set together with `lease`".to_owned())),
        (Some(proof), None) => {
            validate_lease_proof(proof, ["lease.worker", "lease.epoch", "lease.secret"], &mut violations)
        }
    }
    lease
        .filter(|_| violations.is_empty())
        .map(|proof| ExecutionRef { proof, id: None })
        .ok_or_else(|| invalid_request_error(&violations))
}

fn finish_named_validation(
    execution: Option<&NamedExecution>,
    mut violations: FieldViolations,
) -> Result<ExecutionRef<'_>, Status> {
    let proof = execution.and_then(|execution| execution.lease.as_ref());
    match (execution, proof) {
        (None, _) => violations.push(("execution", "must be set".to_owned())),
        (Some(_), None) => violations.push(("execution.lease", "must be set".to_owned())),
        (Some(_), Some(proof)) => {
            let fields = ["execution.lease.worker", "execution.lease.epoch", "execution.lease.secret"];
            validate_lease_proof(proof, fields, &mut violations);
        }
    }
    if execution.is_some_and(|execution| !is_valid_execution_id(&execution.id)) {
        let message = format!(
            "must have 1 to {} letters, digits, `-`, `_` and `.`, the first a letter or digit",
            limits::MAX_EXECUTION_ID_BYTES
        );
        violations.push(("execution.id", message));
    }
    let subject = execution.zip(proof).map(|(execution, proof)| ExecutionRef { proof, id: Some(&execution.id) });
    subject.filter(|_| violations.is_empty()).ok_or_else(|| invalid_request_error(&violations))
}

/// Returns `true` if `id` is a valid execution ID, which is also safe to use as a directory name.
fn is_valid_execution_id(id: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    id.len() <= limits::MAX_EXECUTION_ID_BYTES
        && id.bytes().all(is_plain)
        && id.starts_with(|first: char| first.is_ascii_alphanumeric())
}

fn validate_lease_proof(
    proof: &LeaseProof,
    [worker, epoch, secret]: [&'static str; 3],
    violations: &mut FieldViolations,
) {
    if let Err(error) = name::worker(&proof.worker) {
        violations.push((worker, error.to_string()));
    }
    if proof.epoch == 0 {
        violations.push((epoch, "must be set".to_owned()));
    }
    if !(1..=SECRET_BYTES_MAX).contains(&proof.secret.len()) {
        violations.push((secret, format!("must have 1 to {SECRET_BYTES_MAX} bytes")));
    }
}
