//! The `remuda runners` command, which runs the jobs of a CI system on leased workers, one job per lease.
//!
//! This module validates the arguments and converts them into the settings of `remuda_runners`, which does the work.

mod check;
mod frontend;

use std::path::PathBuf;

use remuda_client::{Acquire, Client};
use remuda_runners::{EngineSettings, GithubApp, Provider, RunnerSoftware, ServerSettings};
use remuda_wire::convert::Violations;
use remuda_wire::convert::root::root_source;
use remuda_wire::v1::root_settings::Network;
use remuda_wire::{selector, v1};
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use crate::args::{CiSystemCommand, CommonRunnerArgs, Context, OnStopArg, RunnersCommand, SignalArg};
use crate::commands::remote::environment::parse_env_args;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::state::lease_file;
use crate::{daemon, names};
use frontend::CliFrontend;

/// A configured CI system, together with the `remuda runners` options that are common to all CI systems.
struct RunnerSetup {
    provider: Provider,
    args: CommonRunnerArgs,
    min_idle: usize,
    max: Option<usize>,
}

pub(crate) async fn run_runners_command(context: &Context, command: RunnersCommand) -> Result<(), Failure> {
    let (system, only_check) = match command {
        RunnersCommand::Serve(system) => (system, false),
        RunnersCommand::Check(system) => (system, true),
    };
    let private_paths = private_paths(context, &system);
    let RunnerSetup { provider, args, min_idle, max } = configure_provider(system)?;
    let software = RunnerSoftware::find(args.software.as_deref(), provider.program(), private_paths)?;
    for path in software.excluded_paths() {
        print_note(format_args!("remuda: {} holds credentials, so --software does not upload it", path.display()));
    }

    let env = parse_env_args(&args.env)?;
    let job_labels = names::parse_labels(&args.job_label)?;

    // Validate the options now, because the first job may not arrive until nobody is watching.
    let mut violations = Violations::default();
    violations.take("--selector", selector::parse(&args.selector));
    violations.labels("--job-label", &job_labels);
    violations.require(max.is_none_or(|max| min_idle <= max), "--min-idle", "must be at most --max");
    if let Some(violation) = violations.0.first() {
        return Err(Failure::usage(format!("{}: {}", violation.field, violation.description)));
    }

    let client = context.client()?.held_by(&user_at_host());
    let from = names::resolve_pool_or_worker(&client, args.pool.as_deref()).await?;
    let pool = from.split("/workers/").next().unwrap_or_default().to_owned();
    let acquire = Acquire {
        job_labels,
        selector: args.selector.clone(),
        priority: args.priority,
        ..Acquire::new(from, "runner".parse()?)
    };
    let acquire = args.root.image.iter().fold(acquire, Acquire::preferring_image);
    let root = args.root.options()?;

    let drain = args.on_stop == OnStopArg::Finish;
    let CommonRunnerArgs { idle_timeout, state_dir, admin, .. } = args;
    let settings =
        EngineSettings { acquire, root, pool, env, software, min_idle, max, idle_timeout, drain, state_dir, admin };

    let spec = fetch_pool_spec(&client, &settings.pool).await?;
    if only_check {
        return crate::run_until_signal(check::check_runner_setup(&client, &provider, &settings, &spec)).await;
    }

    let has_own_network =
        spec.root.is_some_and(|root| !root_source(&root).is_empty() && root.network() != Network::Host);
    if has_own_network && provider.program().has_loopback_server() {
        tracing::warn!("runners will not reach the CI server: {}", check::LOOPBACK_ADVICE);
    }

    let stop = CancellationToken::new();
    daemon::shut_down_on_signal(&stop)?;
    if drain {
        daemon::service_manager::extend_stop_timeout(&stop);
    }
    Ok(provider.run::<CliFrontend>(client, settings, &stop).await?)
}

/// Returns the files and directories that hold this process's tokens, keys and lease secrets.
fn private_paths(context: &Context, system: &CiSystemCommand) -> Vec<PathBuf> {
    let (credential, common) = match system {
        CiSystemCommand::Gitea(args) => (args.gitea_token_file.as_ref(), &args.runners),
        CiSystemCommand::Github(args) => {
            (args.github_token_file.as_ref().or(args.app_key_file.as_ref()), &args.runners)
        }
        CiSystemCommand::Buildkite(args) => (args.buildkite_token_file.as_ref(), &args.runners),
        CiSystemCommand::Command(args) => (None, &args.runners),
    };
    let state = lease_file::default_directory().ok().and_then(|leases| Some(leases.parent()?.to_owned()));

    context.credential_files().chain(credential.cloned()).chain(common.state_dir.clone()).chain(state).collect()
}

fn configure_provider(system: CiSystemCommand) -> Result<RunnerSetup, Failure> {
    Ok(match system {
        CiSystemCommand::Gitea(args) => {
            let server =
                ServerSettings { url: args.url, insecure: args.server.insecure, token_file: args.gitea_token_file };
            let provider = Provider::gitea(&server, &args.labels, args.config.as_deref(), args.idle.min_idle > 0)?;
            RunnerSetup { provider, args: args.runners, min_idle: args.idle.min_idle, max: args.server.max }
        }
        CiSystemCommand::Github(args) => {
            let server =
                ServerSettings { url: args.url, insecure: args.server.insecure, token_file: args.github_token_file };
            let app = args.app_key_file.zip(args.app_id).zip(args.app_installation);
            let app = app.map(|((key_file, id), installation)| GithubApp { key_file, id, installation });
            let provider = Provider::github(&server, app, &args.labels, args.group, user_at_host())?;
            RunnerSetup { provider, args: args.runners, min_idle: args.idle.min_idle, max: args.server.max }
        }
        CiSystemCommand::Buildkite(args) => {
            let server =
                ServerSettings { url: args.url, insecure: args.server.insecure, token_file: args.buildkite_token_file };
            let engine = format!("{} {} {:?} {}", user_at_host(), args.queue, args.runners.pool, args.runners.selector);
            let provider = Provider::buildkite(&server, args.queue, &args.tags, &engine)?;
            RunnerSetup { provider, args: args.runners, min_idle: 0, max: args.server.max }
        }
        CiSystemCommand::Command(args) => {
            let stop_signal = args.stop_signal.map(|signal| match signal {
                SignalArg::Hup => Signal::HUP,
                SignalArg::Int => Signal::INT,
                SignalArg::Quit => Signal::QUIT,
                SignalArg::Term => Signal::TERM,
                SignalArg::Usr1 => Signal::USR1,
            });
            let env = parse_env_args(&args.runners.env)?;
            let provider = Provider::command(args.command, &env, args.count, stop_signal);
            RunnerSetup { provider, args: args.runners, min_idle: 0, max: Some(args.count) }
        }
    })
}

async fn fetch_pool_spec(client: &Client, pool: &str) -> Result<v1::PoolSpec, Failure> {
    let pool = client.request(v1::GetPoolRequest { name: pool.to_owned(), read: None }).await?.pool;
    Ok(pool.and_then(|pool| pool.spec).unwrap_or_default())
}
