//! Parses this process's command line and reports usage errors.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _};
use remuda_daemon::escape;

use super::unset::without_empty;
use super::{Cli, complete, help};
use crate::failure::{self, Failure};
use crate::{run, streams};

/// The subcommands that exit with the status of the command they run.
const RUNNING: [&str; 3] = ["run", "exec", "shell"];
/// The maximum number of arguments after `exec` that are tried as the start of its command when `--` is missing.
const OPTIONS: usize = 16;

/// Parses the command line. Returns an exit status instead if nothing is left to do, such as after printing help or an
/// error.
///
/// Empty environment variables count as unset, because CI systems and unit files often leave unknown values empty.
pub(crate) fn parse() -> Result<Cli, ExitCode> {
    if let Some(status) = complete::answer() {
        return Err(status);
    }
    let words: Vec<OsString> = std::env::args_os().collect();
    let mut command = help::for_words(without_empty(Cli::command()), &words);
    let matches = command.try_get_matches_from_mut(&words);
    let matches = matches.or_else(|error| match error.kind() {
        ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument => {
            exec_as_by_ssh(&mut command, &words).ok_or(error)
        }
        _ => Err(error),
    });
    let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command)));
    cli.map_err(|error| report(&error))
}

/// Parses `exec WORKER CMD ARGUMENT...` without a `--` before CMD, which is how `rsync -e` invokes an ssh-like program.
fn exec_as_by_ssh(command: &mut clap::Command, words: &[OsString]) -> Option<ArgMatches> {
    if words.iter().any(|word| word == "--") {
        return None;
    }
    let exec = words.iter().position(|word| word == "exec")?;
    // The command starts after the worker, which may itself follow a few options.
    let is_program = |place: &usize| !words[*place].as_encoded_bytes().starts_with(b"-");
    (exec + 2..words.len()).take(OPTIONS).filter(is_program).find_map(|place| {
        let words = words[..place].iter().cloned().chain([OsString::from("--")]).chain(words[place..].iter().cloned());
        let matches = command.try_get_matches_from_mut(words).ok()?;
        matches.subcommand_matches("exec")?.contains_id("worker").then_some(matches)
    })
}

/// Prints a clap error and returns the exit status.
///
/// Help and version text go to stdout with status 0, and errors go to stderr with status 2. `run`, `exec` and `shell`
/// use 125 instead of 2, because other statuses belong to the command that they run.
fn report(error: &clap::Error) -> ExitCode {
    // clap echoes arguments verbatim, including terminal control sequences, so escape the message if there are any.
    let plain = std::env::args_os().all(|word| escape::line(&word.to_string_lossy()) == word.to_string_lossy());
    let printed = if plain {
        error.print()
    } else {
        streams::note(error.render());
        Ok(())
    };
    if error.use_stderr() {
        let other = u8::try_from(error.exit_code()).unwrap_or(failure::USAGE);
        return ExitCode::from(if runs(std::env::args_os()) { run::OURS } else { other });
    }
    printed.map_or_else(|error| Failure::unwritten(&error).report(), |()| ExitCode::SUCCESS)
}

/// Returns `true` if the command line, valid or not, names a subcommand that exits with the status of the command it
/// runs.
fn runs(args: impl Iterator<Item = OsString>) -> bool {
    let command = Cli::command();
    let mut words = args.skip(1).take_while(|word| word != "--").filter_map(|word| word.into_string().ok());
    let word = words.find(|word| command.find_subcommand(word).is_some());
    word.is_some_and(|word| RUNNING.contains(&word.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_follows_its_worker_as_with_ssh() {
        let exec = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let mut command = Cli::command();
            let matches = exec_as_by_ssh(&mut command, &words)?;
            let Cli { command: crate::args::Command::Exec(exec), .. } = Cli::from_arg_matches(&matches).ok()? else {
                return None;
            };
            Some((exec.place.split().0.worker?, exec.command.join(" ".as_ref()).into_string().ok()?))
        };
        let found = |worker: &str, command: &str| Some((worker.to_owned(), command.to_owned()));
        assert_eq!(exec("remuda exec w rsync --server -re.L . dir"), found("w", "rsync --server -re.L . dir"));
        assert_eq!(exec("remuda exec --env A=b -n w ls -l"), found("w", "ls -l"));
        for none in ["remuda exec", "remuda exec w --nosuch", "remuda exec --nosuch w ls", "remuda pool get exec a b"] {
            assert_eq!(exec(none), None, "{none}");
        }
    }

    #[test]
    fn a_bad_line_of_run_is_told_from_others() {
        let runs = |line: &str| runs(line.split(' ').map(OsString::from));
        for line in ["remuda run --pool", "remuda --endpoints x run", "remuda -o json run -- pool get", "remuda exec w"]
        {
            assert!(runs(line), "{line}");
        }
        for line in ["remuda pool get run", "remuda", "remuda -- run", "remuda rnu"] {
            assert!(!runs(line), "{line}");
        }
    }
}
