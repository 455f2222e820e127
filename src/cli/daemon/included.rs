//! Starts replicas and agents, and dispatches the other commands that need their code.

use std::process::ExitCode;

use remuda_agent::config::OnStop;
use remuda_daemon::parent;
use remuda_daemon::settings::Sources;
use remuda_server::config::ServerConfig;
pub(crate) use remuda_server::raft::state::rows::wait_until_closed as wait_until_databases_close;
use tokio_util::sync::CancellationToken;

use super::{service_manager, shut_down_on_signal};
use crate::args::{AgentArgs, Command, Context, ReplicaSettingsArgs, ServerArgs};
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::{commands, run_until_signal};

/// The global allocator. jemalloc suits a loaded replica, which allocates on all threads and often frees memory on a
/// different thread. RocksDB keeps the system allocator, because replacing it for C++ would affect every library in the
/// process.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The subcommands that this build lacks.
pub(crate) const OMITTED_COMMANDS: &[&str] = &[];

/// Runs this process as one of an agent's helpers, such as a job's supervisor, and returns its exit status. Returns
/// `None` if it was not started as one.
pub(crate) fn run_as_helper() -> Option<ExitCode> {
    std::env::args_os().nth(1).is_some_and(|first| first == remuda_agent::HIDDEN).then(remuda_agent::helper_main)
}

/// Runs one of the commands that a client-only build omits.
pub(crate) async fn run_command(context: &Context, command: Command) -> ExitCode {
    let done = match command {
        Command::Dev(args) => return commands::dev::run_dev_command(args).await,
        Command::Server(args) => run_server(args).await,
        Command::Agent(args) => run_agent(context, args).await,
        Command::Join(args) => commands::join::join_cluster(context, &args).await,
        Command::Backup(command) => commands::backup::run_backup_command(context, command).await,
        Command::Recover(args) => commands::recover::recover_cluster(context, args).await,
        Command::Bench(args) => run_until_signal(commands::bench::run_benchmark(context, args)).await,
        Command::Generate(command) => commands::generate::generate_docs(&command),
        other => unreachable!("{other:?} is a client command"),
    };
    done.map_or_else(|failure| failure.report(), |()| ExitCode::SUCCESS)
}

async fn run_server(args: ServerArgs) -> Result<(), Failure> {
    let mut flags = parse_set_flags(&args.set)?;
    if args.insecure {
        flags.push(("insecure".to_owned(), "true".to_owned()));
    }
    let config = ServerConfig::load(&Sources::of_process(args.config.as_deref(), flags))
        .map_err(|e| Failure::usage(e.to_string()))?;
    if args.check {
        if let Some(directory) = config.backup.dir.as_ref().filter(|directory| !directory.is_dir()) {
            print_note(format_args!("warning: `backup.dir` is not an existing directory: {}", directory.display()));
        }
        return report_check(remuda_server::check(&config));
    }

    let shutdown = CancellationToken::new();
    shut_down_on_signal(&shutdown)?;
    if args.exit_with_parent {
        let shutdown = shutdown.clone();
        parent::at_end(move || {
            tracing::info!("stopping: standard input was closed");
            shutdown.cancel();
        });
    }
    remuda_server::run(config, shutdown).await.map_err(Failure::from)
}

/// Loads the settings of a stopped replica for `backup restore` or `recover`.
pub(crate) fn load_replica_settings(args: &ReplicaSettingsArgs) -> Result<ServerConfig, Failure> {
    let sources = Sources::of_process(args.config.as_deref(), parse_set_flags(&args.set)?);
    ServerConfig::load(&sources).map_err(|e| Failure::usage(e.to_string()))
}

async fn run_agent(context: &Context, args: AgentArgs) -> Result<(), Failure> {
    let mut flags = parse_set_flags(&args.set)?;
    let switches = [(args.insecure, "insecure"), (args.drain, "drain"), (args.exit_with_parent, "exit_with_parent")];
    flags.extend(switches.iter().filter(|(on, _)| *on).map(|(_, key)| ((*key).to_owned(), "true".to_owned())));
    let config = remuda_agent::config::AgentConfig::load(&Sources::of_process(args.config.as_deref(), flags))
        .map_err(|e| Failure::usage(e.to_string()))?;
    if config.proxy.is_none() && context.proxy_or(None).is_ok_and(|proxy| proxy.is_some()) {
        tracing::warn!("an agent ignores --proxy and REMUDA_PROXY: use its setting `proxy` instead");
    }
    if args.check {
        let shortfall = |shortfall| format!("the workers would stay out of service, because {shortfall}");
        let checked = remuda_agent::check(&config).map_err(|error| format!("{error:#}"));
        return report_check(checked.and_then(|found| found.map(shortfall).map_or(Ok(()), Err)));
    }

    let shutdown = CancellationToken::new();
    shut_down_on_signal(&shutdown)?;
    if config.on_stop == OnStop::Finish || config.drain {
        service_manager::extend_stop_timeout(&shutdown);
    }
    set_close_on_exec_for_inherited_fds()?;
    remuda_agent::adopt_orphans();
    remuda_agent::run(config, shutdown).await.map_err(|e| Failure::other(format!("{e:#}")))
}

/// Reports the result of validating a daemon's settings with `--check`. Prints a confirmation if they are valid, and
/// returns a usage error otherwise.
fn report_check(result: Result<(), impl std::fmt::Display>) -> Result<(), Failure> {
    result.map_err(|error| Failure::usage(format!("{error:#}")))?;
    print_note("the settings are valid");
    Ok(())
}

/// Keeps child processes from inheriting the file descriptors that this process inherited from its shell. Jobs could
/// otherwise read them.
pub(crate) fn set_close_on_exec_for_inherited_fds() -> Result<(), Failure> {
    remuda_agent::keep_open_files().map_err(|e| Failure::other(format!("cannot list open file descriptors: {e}")))
}

fn parse_set_flags(assignments: &[String]) -> Result<Vec<(String, String)>, Failure> {
    let split = |set: &String| {
        let (key, value) =
            set.split_once('=').ok_or_else(|| Failure::usage(format!("--set {set}: must be KEY=VALUE")))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    assignments.iter().map(split).collect()
}
