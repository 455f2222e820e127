//! The `remuda runners` command, which runs the jobs of a CI system on leased workers, one job per lease.
//!
//! ```text
//!   CI server <──poll── engine ──plan──> one runner for each waiting job:
//!                                        lease ─> upload software ─> register ─> run ─> describe ─> return ─> unregister
//! ```
//!
//! The command is an ordinary client of the cluster. `engine.rs` keeps as many runners as `plan.rs` asks for,
//! `runner/` handles the lifecycle of one runner, and each CI system implements `Source`. Workflows are interpreted
//! by the CI system's own runner program. All runners are futures in a single task, so their shared state needs no
//! locks.
//!
//! # Invariants
//!
//! * The CI server's token only reaches a worker if that system's runner cannot work without it.
//! * Secrets never appear on a command line.

mod buildkite;
mod check;
mod command;
mod engine;
mod gitea;
mod github;
mod http;
pub(crate) mod metrics;
mod plan;
mod runner;
mod software;
mod source;
mod store;

use std::collections::HashMap;

use remuda_client::{Acquire, Client};
use remuda_wire::convert::Violations;
use remuda_wire::v1::root_settings::Network;
use remuda_wire::{selector, v1};
use tokio_util::sync::CancellationToken;

use crate::args::{CiServerArgs, CiSystemCommand, Context, IdleRunnerArgs, RunnersArgs, RunnersCommand};
use crate::commands::run;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::{daemon, names};
use software::RunnerSoftware;
use source::Source;

/// The validated command-line options of the runner engine.
struct EngineSettings {
    args: RunnersArgs,
    /// The base acquire request for every runner. Each job adds its own name, labels and priority.
    acquire: Acquire,
    /// The pool's resource name, `pools/{pool}`.
    pool: String,
    env: HashMap<String, String>,
    software: RunnerSoftware,
    min_idle: usize,
    max: Option<usize>,
}

pub(crate) async fn run_runners_command(context: &Context, command: RunnersCommand) -> Result<(), Failure> {
    let (system, only_check) = match command {
        RunnersCommand::Serve(system) => (system, false),
        RunnersCommand::Check(system) => (system, true),
    };
    let mode = (context, only_check);
    match system {
        CiSystemCommand::Gitea(args) => {
            run_with_source(mode, gitea::Gitea::new(&args)?, args.runners, args.idle, args.server).await
        }
        CiSystemCommand::Github(args) => {
            run_with_source(mode, github::Github::new(&args)?, args.runners, args.idle, args.server).await
        }
        CiSystemCommand::Buildkite(args) => {
            run_with_source(
                mode,
                buildkite::Buildkite::new(&args)?,
                args.runners,
                IdleRunnerArgs::default(),
                args.server,
            )
            .await
        }
        CiSystemCommand::Command(args) => {
            let server = CiServerArgs { max: Some(args.count), insecure: false };
            run_with_source(mode, command::CommandSource::new(&args), args.runners, IdleRunnerArgs::default(), server)
                .await
        }
    }
}

async fn run_with_source(
    (context, only_check): (&Context, bool),
    source: impl Source,
    args: RunnersArgs,
    IdleRunnerArgs { min_idle }: IdleRunnerArgs,
    CiServerArgs { max, .. }: CiServerArgs,
) -> Result<(), Failure> {
    let software = RunnerSoftware::find(args.software.as_deref(), &source.program())?;
    let env = run::parse_env_args(&args.env)?;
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
    let settings = EngineSettings { args, acquire, pool, env, software, min_idle, max };
    let spec = fetch_pool_spec(&client, &settings.pool).await?;
    if only_check {
        return crate::run_until_signal(check::check_runner_setup(&client, &source, &settings, &spec)).await;
    }
    let has_own_network = spec.root.is_some_and(|root| !root.from.is_empty() && root.network() != Network::Host);
    if has_own_network && source.program().server.parse().is_ok_and(|url| http::is_loopback(&url)) {
        tracing::warn!("runners will not reach the CI server: {}", check::LOOPBACK_ADVICE);
    }
    let stop = CancellationToken::new();
    daemon::shut_down_on_signal(&stop)?;
    engine::Engine::new(client, source, settings).await?.run(&stop).await
}

async fn fetch_pool_spec(client: &Client, pool: &str) -> Result<v1::PoolSpec, Failure> {
    let pool = client.ask(v1::GetPoolRequest { name: pool.to_owned(), read: None }).await?.pool;
    Ok(pool.and_then(|pool| pool.spec).unwrap_or_default())
}
