//! Parses this process's command line and reports usage errors.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, CommandFactory as _};
use remuda_daemon::escape;

use super::empty_env::{clean_flag_variables, ignore_empty_env};
use super::{Cli, complete, help};
use crate::commands::remote::exit_status::EXIT_REMUDA_FAILED;
use crate::error::{self, Failure};
use crate::output::streams;

/// The subcommands that exit with the status of the command they run.
const STATUS_FORWARDING_COMMANDS: [&str; 4] = ["run", "exec", "shell", "enter"];
/// How many arguments of `remuda exec` are searched for the start of the remote command when no `--` marks it.
const MAX_ARGS_BEFORE_COMMAND: usize = 16;

/// Parses the command line. Returns an exit status instead if nothing is left to do, such as after printing help or an
/// error.
///
/// Empty environment variables count as unset, because CI systems and unit files often leave unknown values empty.
pub(crate) fn parse() -> Result<Cli, ExitCode> {
    clean_flag_variables();
    if let Some(status) = complete::handle_completion_request() {
        return Err(status);
    }
    let argv: Vec<OsString> = std::env::args_os().collect();
    let mut command = ignore_empty_env(help::adapt_help_to_args(Cli::command(), &argv));
    let matches = match_arguments(&mut command, &argv);
    let cli = matches.and_then(|matches| Cli::from_matches(&matches).map_err(|error| error.format(&mut command)));
    cli.map_err(|error| report_clap_error(&add_tip(error, &argv)))
}

/// Adds a tip to the error for two common mistakes: `remuda run` without `--`, and `remuda status`.
fn add_tip(mut error: clap::Error, argv: &[OsString]) -> clap::Error {
    let has_word = |wanted: &str| argv.iter().any(|word| word == wanted);
    let tip = match (error.kind(), subcommand_name(argv.iter().cloned()).as_deref()) {
        (ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument, Some("run")) if !has_word("--") => {
            "put `--` before the command, as in `remuda run -- echo hello`"
        }
        (ErrorKind::InvalidSubcommand, None) if has_word("status") => {
            error.remove(ContextKind::SuggestedSubcommand);
            "`remuda cluster status` shows the replicas, and `remuda needs` shows whether the pools can run jobs"
        }
        _ => return error,
    };

    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn match_arguments(command: &mut clap::Command, argv: &[OsString]) -> Result<ArgMatches, clap::Error> {
    // A remote command's flag can cause any kind of error. With `df -h`, it even looks like a request for help.
    command.try_get_matches_from_mut(argv).or_else(|error| parse_ssh_style_exec(command, argv).ok_or(error))
}

/// Parses `exec WORKER CMD ARGUMENT...` without a `--` before CMD, which is how `rsync -e` invokes an ssh-like program.
fn parse_ssh_style_exec(command: &mut clap::Command, argv: &[OsString]) -> Option<ArgMatches> {
    if argv.iter().any(|word| word == "--") {
        return None;
    }
    let exec = argv.iter().position(|word| word == "exec")?;
    // The command starts after the worker, which may itself follow a few options.
    let is_program = |index: &usize| argv[*index] != "." && !argv[*index].as_encoded_bytes().starts_with(b"-");
    (exec + 2..argv.len()).take(MAX_ARGS_BEFORE_COMMAND).filter(is_program).find_map(|index| {
        let argv = argv[..index].iter().cloned().chain([OsString::from("--")]).chain(argv[index..].iter().cloned());
        let matches = command.try_get_matches_from_mut(argv).ok()?;
        matches.subcommand_matches("exec")?.contains_id("worker").then_some(matches)
    })
}

/// Prints a clap error and returns the exit status.
///
/// Help and version text go to stdout with status 0, and errors go to stderr with status 2. `run`, `exec` and `shell`
/// use 125 instead of 2, because other statuses belong to the command that they run.
fn report_clap_error(error: &clap::Error) -> ExitCode {
    // clap echoes arguments verbatim, including terminal control sequences and secrets, which `print_note` removes.
    let message = error.to_string();
    let plain = remuda_wire::redact::redact_secrets(&message) == message
        && std::env::args_os().all(|word| escape::line(&word.to_string_lossy()) == word.to_string_lossy());
    let printed = if plain {
        error.print()
    } else {
        streams::print_note(error.render());
        Ok(())
    };
    if error.use_stderr() {
        let other = u8::try_from(error.exit_code()).unwrap_or(error::EXIT_USAGE);
        return ExitCode::from(if forwards_exit_status(std::env::args_os()) { EXIT_REMUDA_FAILED } else { other });
    }
    printed.map_or_else(|error| Failure::from_stdout_error(&error).report(), |()| ExitCode::SUCCESS)
}

/// Returns `true` if the command line, valid or not, names a subcommand that exits with the status of the command it
/// runs.
fn forwards_exit_status(args: impl Iterator<Item = OsString>) -> bool {
    subcommand_name(args).is_some_and(|name| STATUS_FORWARDING_COMMANDS.contains(&name.as_str()))
}

/// Returns the top-level subcommand that the command line names, even if the line is invalid.
fn subcommand_name(args: impl Iterator<Item = OsString>) -> Option<String> {
    let command = Cli::command();
    let mut argv = args.skip(1).take_while(|word| word != "--").filter_map(|word| word.into_string().ok());
    argv.find(|word| command.find_subcommand(word).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_accepts_command_without_double_dash() {
        let exec = |line: &str| {
            let argv: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let mut command = Cli::command();
            let matches = match_arguments(&mut command, &argv).ok()?;
            let Cli { command: crate::args::Command::Exec(exec), .. } = Cli::from_matches(&matches).ok()? else {
                return None;
            };
            Some((exec.place.split().0.worker?, exec.command.join(" ".as_ref()).into_string().ok()?))
        };
        let found = |worker: &str, command: &str| Some((worker.to_owned(), command.to_owned()));
        assert_eq!(exec("remuda exec w rsync --server -re.L . dir"), found("w", "rsync --server -re.L . dir"));
        assert_eq!(exec("remuda exec --env A=b -n w ls -l"), found("w", "ls -l"));
        for command in ["df -h", "make --help", "ps -o pid", "ls -t -t"] {
            assert_eq!(exec(&format!("remuda exec w {command}")), found("w", command));
        }

        for help in ["remuda exec w -h", "remuda exec w . --help", "remuda exec w --env A=b -h"] {
            assert_eq!(exec(help), None, "{help}");
        }
        for none in ["remuda exec", "remuda exec w --nosuch", "remuda exec --nosuch w ls", "remuda pool get exec a b"] {
            assert_eq!(exec(none), None, "{none}");
        }
    }

    #[test]
    fn detects_status_forwarding_in_invalid_command_lines() {
        let forwards_exit_status = |line: &str| forwards_exit_status(line.split(' ').map(OsString::from));
        for line in ["remuda run --pool", "remuda --endpoints x run", "remuda -o json run -- pool get", "remuda exec w"]
        {
            assert!(forwards_exit_status(line), "{line}");
        }
        for line in ["remuda pool get run", "remuda", "remuda -- run", "remuda rnu"] {
            assert!(!forwards_exit_status(line), "{line}");
        }
    }
}
