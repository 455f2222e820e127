//! Converts the result of a remote command into this process's exit status, following the conventions of shells, and
//! explains why a command could not be started or was killed.

use std::path::Path;
use std::process::ExitCode;

use remuda_wire::agent::v1::ExitStatus;
use remuda_wire::image::NOT_FOUND_IN_IMAGE;
use remuda_wire::reasons;

use super::local_program::missing_on_worker_hint;
use crate::commands::jobs::{OUTPUT_LEFT_OPEN, describe_out_of_memory, describe_timeout};
use crate::error::Failure;

/// The exit status when Remuda itself fails, rather than the remote command. Like 126 (not executable) and 127 (not
/// found), it follows the conventions of shells.
pub(crate) const EXIT_REMUDA_FAILED: u8 = 125;
pub(crate) const EXIT_NOT_EXECUTABLE: u8 = 126;
pub(crate) const EXIT_COMMAND_NOT_FOUND: u8 = 127;

/// Shell builtins that users may mistakenly pass as the program.
const SHELL_BUILTINS: [&str; 10] = ["cd", "export", "source", ".", "set", "unset", "ulimit", "umask", "alias", "eval"];

/// A job's exit status, and whether its output was delivered.
pub(crate) struct JobExit {
    pub(crate) status: ExitStatus,
    /// Whether the program that reads this process's output closed it early, as `| head` does. The exit status then
    /// does not reflect the job's success.
    pub(crate) output_closed: bool,
    /// The number of output bytes that were lost.
    pub(crate) missing: u64,
}

impl JobExit {
    /// Returns the exit status for this process after the remote command has finished. If the command succeeded, fails
    /// if it had been asked to stop, if output was lost or if downloading its result files (`fetched`) failed.
    /// `command_kind` is what the error message calls the command.
    pub(crate) fn final_status(&self, fetched: Result<(), Failure>, command_kind: &str) -> Result<u8, Failure> {
        explain_exit(&self.status);
        match (shell_status(&self.status), fetched) {
            (0, _) if self.status.stopped() => Err(Failure::JobLost {
                message: format!("the {command_kind} was stopped, because its lease has ended"),
                reason: reasons::LEASE_ENDED.name.to_owned(),
            }),
            (0, Err(failure)) => Err(failure),
            (0, Ok(())) if self.missing > 0 => Err(Failure::other(format!(
                "the {command_kind} succeeded, but {} bytes of its output were lost",
                self.missing
            ))),
            (status, Ok(())) => Ok(status),
            (status, Err(failure)) => {
                failure.print();
                Ok(status)
            }
        }
    }
}

/// Returns `true` if a command was stopped or killed, so that the files that it was writing may be incomplete. A shell
/// reports a child's death by a signal as a status above 128.
pub(crate) fn was_cut_short(exit: &ExitStatus) -> bool {
    (129..=192).contains(&shell_status(exit))
        || exit.stopped()
        || exit.exceeded_timeout.is_some()
        || exit.out_of_memory.is_some()
}

/// Converts a result into the exit code: the command's status, or 125 after printing the failure.
pub(crate) fn into_exit_code(result: Result<u8, Failure>) -> ExitCode {
    match result {
        Ok(status) => ExitCode::from(status),
        Err(failure) => {
            failure.print();
            ExitCode::from(EXIT_REMUDA_FAILED)
        }
    }
}

/// Prints the notes from [`exit_notes`].
pub(crate) fn explain_exit(exit: &ExitStatus) {
    exit_notes(exit).into_iter().for_each(crate::output::streams::print_note);
}

/// Returns the lines that explain why a command could not be started or was killed, or that output is missing.
pub(crate) fn exit_notes(exit: &ExitStatus) -> Vec<String> {
    let notes = [
        (!exit.failure.is_empty()).then(|| format!("remuda: the job could not be started: {}", exit.failure)),
        not_found_hint(&exit.failure).map(|hint| format!("hint: {hint}")),
        exit.out_of_memory.as_ref().map(|oom| format!("remuda: {}", describe_out_of_memory(oom))),
        exit.output_left_open.then(|| format!("remuda: {OUTPUT_LEFT_OPEN}")),
        describe_timeout(exit).map(|timeout| format!("remuda: {timeout}")),
    ];
    notes.into_iter().flatten().collect()
}

/// Returns a hint for a command that was not found.
fn not_found_hint(failure: &str) -> Option<String> {
    let (program, _) = failure.strip_prefix("NOT_FOUND: ")?.rsplit_once(": ")?;
    let mistake = common_mistake_hint(program).map(str::to_owned);
    if !failure.ends_with(NOT_FOUND_IN_IMAGE) {
        return mistake.or_else(|| missing_on_worker_hint(program));
    }
    // This machine's programs are no help in an image, which gets none of the agent's tools.
    let hint = "the image lacks that program, and its ENTRYPOINT is not run: choose an image that has it, or install \
                it first, as in -- sh -c 'pip install pytest && pytest'";
    mistake.filter(|_| !Path::new(program).is_absolute()).or_else(|| Some(hint.to_owned()))
}

/// Returns a hint if `program` looks like a common mistake, such as a shell line or a local file.
fn common_mistake_hint(program: &str) -> Option<&'static str> {
    if program.contains(|character: char| character.is_whitespace() || ";&|<>".contains(character)) {
        return Some(
            "the whole argument was taken as a program name; to run a command line, use a shell: -- sh -c '..'",
        );
    }
    if SHELL_BUILTINS.contains(&program) {
        return Some("that is a shell builtin, not a program; use a shell: -- sh -c 'cd build && make'");
    }
    if program.split_once('=').is_some_and(|(name, _)| !name.is_empty() && !name.contains('/')) {
        return Some("set the command's environment variables before the `--`: --env NAME=VALUE");
    }
    let exists_locally = program.contains('/') && Path::new(program).exists();
    exists_locally.then_some(
        "that file exists only on this machine: upload its directory with `remuda run . -- ..`, or copy it with \
         `remuda cp`",
    )
}

pub(crate) fn shell_status(exit: &ExitStatus) -> u8 {
    if exit.failure.starts_with("NOT_FOUND") {
        return EXIT_COMMAND_NOT_FOUND;
    }
    if exit.failure.starts_with("NOT_EXECUTABLE") {
        return EXIT_NOT_EXECUTABLE;
    }
    if !exit.failure.is_empty() {
        return EXIT_REMUDA_FAILED;
    }
    if exit.signal != 0 {
        exit_status_for_signal(exit.signal)
    } else {
        u8::try_from(exit.code & 0xff).unwrap_or(EXIT_REMUDA_FAILED)
    }
}

/// Returns the job's own exit code, or `None` if it never started.
pub(crate) fn job_exit_code(exit: &ExitStatus) -> Option<u8> {
    exit.failure.is_empty().then(|| shell_status(exit))
}

pub(crate) fn exit_status_for_signal(signal: i32) -> u8 {
    u8::try_from(128 + (signal & 0x7f)).unwrap_or(EXIT_REMUDA_FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_statuses_follow_shell_conventions() {
        let exit =
            |code, signal, failure: &str| ExitStatus { code, signal, failure: failure.into(), ..Default::default() };
        assert_eq!(shell_status(&exit(0, 0, "")), 0);
        assert_eq!(shell_status(&exit(3, 0, "")), 3);
        assert_eq!(shell_status(&exit(255, 0, "")), 255);
        assert_eq!(shell_status(&exit(0, 9, "")), 137);
        assert_eq!(shell_status(&exit(0, 15, "")), 143);
        assert_eq!(shell_status(&exit(127, 0, "NOT_FOUND: nosuch")), 127);
        assert_eq!(shell_status(&exit(126, 0, "NOT_EXECUTABLE: /etc/passwd")), 126);
        assert_eq!(shell_status(&exit(0, 0, "no space left")), 125);
        assert_eq!(exit_status_for_signal(2), 130);
    }

    #[test]
    fn hints_at_shell_lines_and_local_files_when_not_found() {
        let missing =
            |program: &str| not_found_hint(&format!("NOT_FOUND: {program}: No such file or directory (os error 2)"));
        for line in ["make test", "ls;pwd", "cd"] {
            assert!(missing(line).is_some_and(|hint| hint.contains("sh -c")), "{line}");
        }
        assert!(missing("CC=gcc").is_some_and(|hint| hint.contains("--env")));
        assert!(missing("/dev/null").is_some_and(|hint| hint.contains("remuda cp")));
        for other in ["nosuch", "./nosuch"] {
            assert_eq!(missing(other), None);
        }
        assert_eq!(not_found_hint("NOT_EXECUTABLE: a b: Permission denied (os error 13)"), None);
        for (program, advice) in
            [("sh", "ENTRYPOINT"), ("/bin/sh", "ENTRYPOINT"), ("nosuch", "ENTRYPOINT"), ("cd", "builtin")]
        {
            let hint = not_found_hint(&format!("NOT_FOUND: {program}: No such file or directory{NOT_FOUND_IN_IMAGE}"));
            assert!(hint.is_some_and(|hint| hint.contains(advice)), "{program}");
        }
        // Older agents do not include the program's name.
        assert_eq!(not_found_hint("NOT_FOUND: No such file or directory (os error 2)"), None);
    }
}
