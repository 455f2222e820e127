//! Tab completion. The shell's completion script calls this program, which completes commands and flags itself and
//! queries the cluster for names.
//!
//! # Invariants
//!
//! * An unresponsive cluster delays the shell by at most half a second, and no error is printed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::CommandFactory as _;
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use remuda_client::{Client, Error, Login};

use super::empty_env::ignore_empty_env;
use super::{Cli, CompletionsArgs, Context};
use crate::commands::jobs::find::{self, JobQuery};
use crate::error::Failure;
use crate::names;
use crate::output::{formatting, streams};
use crate::state::lease_file;

/// The environment variable that the completion script sets to request completions.
const COMPLETE_ENV_VAR: &str = "_REMUDA_COMPLETE";
/// How long a completion waits for the cluster to respond.
const COMPLETION_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The flags that select a cluster and authenticate to it.
const CONNECTION_FLAGS: [&str; 5] = ["--cluster", "--endpoints", "--ca", "--token-file", "--proxy"];

/// Prints the completion script for a shell.
pub(crate) fn print_completion_script(args: &CompletionsArgs) -> Result<(), Failure> {
    let shells = Shells::builtins();
    let shell = shells
        .completer(&args.shell.to_string())
        .ok_or_else(|| Failure::usage("completion is not supported for that shell"))?;
    let mut script = Vec::new();
    let written = shell.write_registration(COMPLETE_ENV_VAR, "remuda", "remuda", "remuda", &mut script);
    written.map_err(|error| Failure::other(error.to_string()))?;
    streams::write_stdout(&script)
}

/// Handles a completion request from a shell. Returns `None` if this process was not started for one.
pub(super) fn handle_completion_request() -> Option<ExitCode> {
    std::env::var_os(COMPLETE_ENV_VAR)?;
    let definition = || {
        let mut command = Cli::command();
        command.build();
        with_name_completion(command, "")
    };

    let asked = CompleteEnv::with_factory(definition).var(COMPLETE_ENV_VAR);
    match asked.try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref()) {
        Ok(false) => None,
        Ok(true) => Some(ExitCode::SUCCESS),
        Err(_) => Some(ExitCode::FAILURE),
    }
}

/// Attaches name completion to the arguments of `command` and its subcommands. `parent` is the name of the parent
/// command.
fn with_name_completion(command: clap::Command, parent: &str) -> clap::Command {
    let name = command.get_name().to_owned();
    let takes_held_worker = parent == "remuda" && ["exec", "shell", "renew", "return"].contains(&name.as_str());

    let command = command.mut_args(|arg| {
        let names: fn() -> Vec<String> = match arg.get_id().as_str() {
            "pool" if name != "create" => || query_cluster(async |client| names::list_pool_names(client).await),
            "worker" if takes_held_worker && ["exec", "shell"].contains(&name.as_str()) => {
                || [leased_worker_names(), query_cluster(async |client| list_job_names(client, 0).await)].concat()
            }
            "worker" if takes_held_worker => leased_worker_names,
            "worker" | "workers" => || query_cluster(list_worker_names),
            "name" if parent == "returns" => || query_cluster(list_worker_names),
            "cluster" => Login::saved_names,
            "name" if name == "logout" => Login::saved_names,
            "host" => || query_cluster(async |client| names::list_hosts(client).await),
            "job" if ["jobs", "logs", "fetch"].contains(&name.as_str()) => {
                || query_cluster(async |client| list_job_names(client, 100).await)
            }
            "jobs" => || query_cluster(async |client| list_job_names(client, 0).await),
            _ => return arg,
        };

        // Job names are untrusted text, and shells insert completions without quoting them.
        let is_shell_safe =
            |name: &String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
        arg.add(ArgValueCandidates::new(move || {
            names().into_iter().filter(is_shell_safe).map(CompletionCandidate::new).collect()
        }))
    });

    command.mut_subcommands(|subcommand| with_name_completion(subcommand, &name))
}

/// Queries the cluster selected by the command line being completed, or by the environment. Returns no names on
/// failure.
fn query_cluster(query: impl AsyncFnOnce(&Client) -> Result<BTreeSet<String>, Error>) -> Vec<String> {
    let asked = async {
        let matches = ignore_empty_env(Cli::command()).try_get_matches_from(connection_args(std::env::args())).ok()?;
        let (context, _) = Context::from_cli(Cli::from_matches(&matches).ok()?);
        tokio::time::timeout(COMPLETION_QUERY_TIMEOUT, query(&context.client_without_warning().ok()?)).await.ok()?.ok()
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return Vec::new() };
    let names = runtime.block_on(asked);
    // A DNS lookup may still be running, so do not wait for it.
    runtime.shutdown_background();
    names.into_iter().flatten().collect()
}

/// Builds a `remuda` command line with only the connection flags from `argv`, such as `--endpoints`. Rejoins the
/// arguments that Bash's completion has split at `=`, `:` and `@`.
fn connection_args(argv: impl Iterator<Item = String>) -> Vec<OsString> {
    let line = argv.collect::<Vec<_>>().join(" ").replace(" = ", " ").replace('=', " ").replace(" : ", ":");
    let line = line.replace(" @ ", "@");
    let argv: Vec<&str> = line.split(' ').collect();
    // Skip flags whose value is `-`, because standard input is the user's terminal.
    let flags = argv.windows(2).filter(|pair| CONNECTION_FLAGS.contains(&pair[0]) && pair[1] != "-").flatten();
    ["remuda", "needs"].iter().chain(flags).map(OsString::from).collect()
}

/// Returns the two ways to name a worker: `POOL/WORKER` and its ID alone.
fn worker_aliases(name: &str) -> [String; 2] {
    [formatting::short_name(name), name.rsplit('/').next().unwrap_or_default().to_owned()]
}

fn leased_worker_names() -> Vec<String> {
    let stored = lease_file::list_stored_leases(None).unwrap_or_default();
    stored
        .iter()
        .flat_map(|lease| worker_aliases(lease.key.worker.as_str()))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

async fn list_worker_names(client: &Client) -> Result<BTreeSet<String>, Error> {
    Ok(names::list_workers_with_field(client, "name")
        .await?
        .iter()
        .flat_map(|worker| worker_aliases(&worker.name))
        .collect())
}

/// Returns the names of all waiting and running jobs, and of up to `max_finished` finished jobs.
async fn list_job_names(client: &Client, max_finished: usize) -> Result<BTreeSet<String>, Error> {
    let jobs = find::list_jobs(client, &JobQuery { ended: max_finished, ..JobQuery::default() }).await?;
    Ok(jobs.iter().map(|job| job.name().to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejoins_the_url_of_a_proxy() {
        let argv = "remuda -- remuda --proxy http : //a : b @ c : 1 worker get w".split(' ').map(str::to_owned);
        assert_eq!(connection_args(argv), ["remuda", "needs", "--proxy", "http://a:b@c:1"]);
    }

    #[test]
    fn extracts_connection_flags_from_command_line() {
        for line in ["--endpoints a:1", "--endpoints=a:1", "--endpoints = a : 1"] {
            let argv = format!("remuda -- remuda {line} --ca - worker get w");
            assert_eq!(connection_args(argv.split(' ').map(str::to_owned)), ["remuda", "needs", "--endpoints", "a:1"]);
        }
    }
}
