//! The `remuda` command line: a single executable that runs replicas, agents and development clusters, and provides all
//! client commands. Without the default feature `daemons`, it provides only the client commands.
//!
//! It is a library so that the production binary and the failpoint-enabled test binary share the same code. Results go
//! to stdout and everything else goes to stderr. `error.rs` maps errors to exit statuses. The protocol itself is
//! implemented by the client crate.

// `println!` and `eprintln!` panic if the pipe is closed. Use `streams.rs` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]
// The commands that a client-only build omits share arguments and helpers with the others. The full build finds what is
// really unused.
#![cfg_attr(not(feature = "daemons"), allow(dead_code, unused_imports))]

mod args;
mod commands;
mod daemon;
#[cfg(test)]
mod docs;
mod error;
mod invite;
mod names;
mod os;
mod output;
mod panic_hook;
mod pool_spec;
mod process_table;
mod project;
mod signals;
mod state;
#[cfg(test)]
mod yaml;

use std::process::ExitCode;
use std::time::Duration;

use args::{Cli, Command};
use error::Failure;
use state::shell_leases;

/// How long to wait at exit for a replica's tasks, and then its threads, to close its databases. Each step normally
/// takes milliseconds.
const DATABASE_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Parses this process's command line, runs the command and returns its exit status.
pub fn main() -> ExitCode {
    // This executable also serves as a job's supervisor and as a local command's watchdog, which must start without a
    // runtime, logging or argument parsing.
    if let Some(status) = daemon::run_as_helper().or_else(commands::acquire::run_as_watchdog) {
        return status;
    }

    let cli = match args::parse() {
        Ok(cli) => cli,
        Err(status) => return status,
    };

    if let Err(failure) = daemon::service_manager::connect(&cli.command) {
        return failure.report();
    }
    if let Err(failure) = daemon::start_logging(&cli.command) {
        let status = failure.report();
        let runs = matches!(cli.command, Command::Run(_) | Command::Exec(_) | Command::Shell(_) | Command::Enter(_));
        return if runs { ExitCode::from(commands::remote::exit_status::EXIT_REMUDA_FAILED) } else { status };
    }
    if matches!(cli.command, Command::Server(_) | Command::Agent(_)) {
        panic_hook::abort_on_panic();
    }

    let is_replica = matches!(cli.command, Command::Server(_));
    let mut threads = tokio::runtime::Builder::new_multi_thread();
    if is_replica && std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        threads.worker_threads(replica_thread_count());
    }
    let runtime = match threads.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::other(format!("cannot start the async runtime: {error}")).report(),
    };

    let code = runtime.block_on(run_subcommand(cli));

    if is_replica {
        // RocksDB aborts the process if it exits while a task still has a database open.
        runtime.shutdown_timeout(DATABASE_CLOSE_TIMEOUT);
    } else {
        // A thread may be blocked reading standard input, and must not delay the exit.
        runtime.shutdown_background();
    }
    daemon::wait_until_databases_close(DATABASE_CLOSE_TIMEOUT);
    remuda_daemon::log::flush();
    signals::reraise_interrupt(code)
}

/// Returns the number of runtime threads for a replica, leaving one CPU for Raft's dedicated thread. With one thread
/// per CPU, the threads would keep waking each other for work that is already done.
fn replica_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, |cpus| cpus.get().saturating_sub(1).max(1))
}

async fn run_subcommand(cli: Cli) -> ExitCode {
    match &cli.command {
        Command::Acquire(args) if args.command.is_empty() => {
            shell_leases::begin_acquire(args.file.lease_file.as_deref());
        }
        Command::Acquire(_) | Command::Run(_) => shell_leases::record_job(""),
        _ => {}
    }

    let (context, command) = args::Context::from_cli(cli);
    let done = match command {
        Command::Run(args) => return commands::run::run(&context, args).await,
        Command::Exec(args) => return commands::exec::exec(&context, args).await,
        Command::Shell(args) => return commands::shell::run_shell_command(&context, args).await,
        Command::Enter(args) => return commands::enter::enter(&context, args).await,
        Command::Cp(args) => commands::copy::copy(&context, args).await,
        Command::Acquire(args) if !args.command.is_empty() => {
            return commands::acquire::acquire_and_run(&context, args).await;
        }
        Command::Acquire(args) => run_until_signal(commands::leases::run_acquire_command(&context, args)).await,
        Command::Renew(args) => run_until_signal(commands::leases::renew_lease(&context, args)).await,
        Command::Return(args) => run_until_signal(commands::returning::return_worker(&context, args)).await,
        Command::Jobs(args) => run_until_signal(commands::jobs::run_jobs_command(&context, args)).await,
        Command::Logs(args) => return commands::logs::run_logs_command(&context, args).await,
        Command::Stop(args) => run_until_signal(commands::jobs::stop_jobs(&context, args)).await,
        Command::Fetch(args) => commands::fetch::fetch_results(&context, args).await,
        Command::Runners(command) => commands::runners::run_runners_command(&context, *command).await,
        Command::Hosts(command) => commands::hosts::run_hosts_command(&context, command).await,
        Command::Pool(command) => run_until_signal(commands::pool::run_pool_command(&context, command)).await,
        Command::Worker(command) => run_until_signal(commands::worker::run_worker_command(&context, command)).await,
        Command::Events(args) => run_until_signal(commands::events::run_events_command(&context, args)).await,
        Command::Traces(command) => commands::traces::run_traces_command(&context, command).await,
        Command::Returns(command) => run_until_signal(commands::returns::run_returns_command(&context, command)).await,
        Command::Cluster(command) => run_until_signal(commands::cluster::run_cluster_command(&context, command)).await,
        Command::Account(command) => run_until_signal(commands::account::run_account_command(&context, command)).await,
        Command::Login(args) => commands::login::log_in(&context, &args).await,
        Command::Logout(args) => commands::login::log_out(&args),
        Command::Needs => run_until_signal(commands::needs::list_problems_needing_attention(&context)).await,
        Command::Console => run_until_signal(commands::console::open_console(&context)).await,
        Command::Cert(command) => commands::cert::run_cert_command(&context, &command),
        Command::Explain(args) => commands::explain::explain_reason(&args),
        Command::Completions(args) => args::print_completion_script(&args),
        Command::Dev(_)
        | Command::Server(_)
        | Command::Agent(_)
        | Command::Join(_)
        | Command::Backup(_)
        | Command::Recover(_)
        | Command::Bench(_)
        | Command::Generate(_) => return daemon::run_command(&context, command).await,
    };

    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// Runs `command` until it finishes or a termination signal arrives. Dropping the command cancels its pending requests.
fn run_until_signal<'a, T>(
    command: impl Future<Output = Result<T, Failure>> + 'a,
) -> impl Future<Output = Result<T, Failure>> {
    // The box keeps the optimizer from merging all commands into one huge function.
    run_boxed_until_signal(Box::pin(command))
}

async fn run_boxed_until_signal<T>(
    command: futures_util::future::LocalBoxFuture<'_, Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut signals = signals::TerminationSignals::new()?;
    tokio::select! {
        done = command => done,
        _ = signals.next() => {
            signals.finish_cancellation().await;
            Err(Failure::Interrupted)
        }
    }
}
