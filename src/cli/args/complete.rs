//! Tab completion. The script of a shell calls this program, which knows the words and asks the cluster for names.
//!
//! Invariants
//! * A cluster that does not answer holds the shell up for half a second, and nothing is said about it.
//!
//! Never here: the words, see `args.rs`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory as _, Parser as _};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use remuda_client::{Client, Error};

use super::{Cli, CompletionsArgs, Context};
use crate::failure::Failure;
use crate::jobs::find::{self, Query};
use crate::{cells, lease_file, names, streams};

/// By this variable the script says that it asks for completions.
const VARIABLE: &str = "_REMUDA_COMPLETE";
/// For the cluster.
const SOON: Duration = Duration::from_millis(500);
/// Flags that say which cluster is meant.
const OF_CLUSTER: [&str; 3] = ["--endpoints", "--ca", "--token-file"];

/// Prints the script for a shell.
pub(crate) fn completions(args: &CompletionsArgs) -> Result<(), Failure> {
    let shells = Shells::builtins();
    let shell = shells.completer(&args.shell.to_string()).ok_or_else(|| Failure::usage("no script for that shell"))?;
    let mut script = Vec::new();
    let written = shell.write_registration(VARIABLE, "remuda", "remuda", "remuda", &mut script);
    written.map_err(|error| Failure::other(error.to_string()))?;
    streams::write(&script)
}

/// Answers a shell, if it is one that calls.
pub(super) fn answer() -> Option<ExitCode> {
    std::env::var_os(VARIABLE)?;
    let asked = CompleteEnv::with_factory(|| with_names(Cli::command(), "")).var(VARIABLE);
    match asked.try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref()) {
        Ok(false) => None,
        Ok(true) => Some(ExitCode::SUCCESS),
        Err(_) => Some(ExitCode::FAILURE),
    }
}

/// Gives arguments the names that they take. `above`: the command that this one is below.
fn with_names(command: clap::Command, above: &str) -> clap::Command {
    let name = command.get_name().to_owned();
    let is_for_holders = above == "remuda" && ["exec", "shell", "renew", "return"].contains(&name.as_str());
    let command = command.mut_args(|arg| {
        let names: fn() -> Vec<String> = match arg.get_id().as_str() {
            "pool" if name != "create" => || ask(async |client| names::pools(client).await),
            "worker" if is_for_holders && ["exec", "shell"].contains(&name.as_str()) => {
                || [held(), ask(async |client| jobs(client, 0).await)].concat()
            }
            "worker" if is_for_holders => held,
            "worker" | "workers" => || ask(workers),
            "name" if above == "returns" => || ask(workers),
            "host" => || ask(async |client| names::hosts(client).await),
            "job" if ["jobs", "logs", "fetch"].contains(&name.as_str()) => {
                || ask(async |client| jobs(client, 100).await)
            }
            "jobs" => || ask(async |client| jobs(client, 0).await),
            _ => return arg,
        };
        // Names of jobs are anybody's text, and shells put a completion into the line as it is.
        let is_word = |name: &String| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
        arg.add(ArgValueCandidates::new(move || {
            names().into_iter().filter(is_word).map(CompletionCandidate::new).collect()
        }))
    });
    command.mut_subcommands(|below| with_names(below, &name))
}

/// Asks the cluster that the line being typed names, or else the variables.
fn ask(question: impl AsyncFnOnce(&Client) -> Result<BTreeSet<String>, Error>) -> Vec<String> {
    let asked = async {
        let (context, _) = Context::of(Cli::try_parse_from(cluster_of(std::env::args())).ok()?);
        tokio::time::timeout(SOON, question(&context.quiet_client().ok()?)).await.ok()?.ok()
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return Vec::new() };
    let names = runtime.block_on(asked);
    // A name may still be looked up.
    runtime.shutdown_background();
    names.into_iter().flatten().collect()
}

/// A command line with no more of this one than which cluster it is for. Bash gives `=` and `:` as words of their own.
fn cluster_of(words: impl Iterator<Item = String>) -> Vec<OsString> {
    let line = words.collect::<Vec<_>>().join(" ").replace(" = ", " ").replace('=', " ").replace(" : ", ":");
    let words: Vec<&str> = line.split(' ').collect();
    // Standard input is the terminal.
    let flags = words.windows(2).filter(|pair| OF_CLUSTER.contains(&pair[0]) && pair[1] != "-").flatten();
    ["remuda", "needs"].iter().chain(flags).map(OsString::from).collect()
}

/// Each worker as `POOL/WORKER`, and by its id alone.
fn both_names(name: &str) -> [String; 2] {
    [cells::short(name), name.rsplit('/').next().unwrap_or_default().to_owned()]
}

fn held() -> Vec<String> {
    let stored = lease_file::stored(None).unwrap_or_default();
    stored.iter().flat_map(|lease| both_names(lease.key.worker.as_str())).collect::<BTreeSet<_>>().into_iter().collect()
}

async fn workers(client: &Client) -> Result<BTreeSet<String>, Error> {
    Ok(names::workers_with(client, "name").await?.iter().flat_map(|worker| both_names(&worker.name)).collect())
}

/// Those that wait and run, and so many that have ended.
async fn jobs(client: &Client, ended: usize) -> Result<BTreeSet<String>, Error> {
    let jobs = find::list(client, &Query { ended, ..Query::default() }).await?;
    Ok(jobs.iter().map(|job| job.name().to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_is_that_of_the_line() {
        for line in ["--endpoints a:1", "--endpoints=a:1", "--endpoints = a : 1"] {
            let words = format!("remuda -- remuda {line} --ca - worker get w");
            assert_eq!(cluster_of(words.split(' ').map(str::to_owned)), ["remuda", "needs", "--endpoints", "a:1"]);
        }
    }
}
