//! The command line: one binary for replicas, agents, a whole cluster on one machine, and everything one asks of it.
//!
//! A library, so that the product and the build with failpoints are the same program. Results go to stdout and all else
//! to stderr; what went wrong decides the exit status, see `failure.rs`.
//!
//! Never here: the protocol, which is the client's; anything that a script could not rely on.

// These panic when their reader is gone; `streams.rs` does not.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod accounts;
mod apply;
mod args;
mod backup;
mod bench;
mod cells;
mod certificates;
mod cluster;
mod console;
mod daemon;
mod dev;
#[cfg(test)]
mod docs;
mod events;
mod explain;
mod failure;
mod fleet_tables;
mod generate;
mod held;
mod jobs;
mod lease_file;
mod leases;
mod members;
mod names;
mod needs;
mod orders;
mod output;
mod panic_hook;
mod pool_stats;
mod pools;
mod project;
mod receipt_table;
mod recover;
mod returns;
mod roots;
mod run;
mod runners;
mod scratch;
mod signals;
mod spec;
mod streams;
mod tables;
mod terminal;
mod values;
mod waiting;
mod whole_file;
mod workers;
#[cfg(test)]
mod yaml;

use std::process::ExitCode;
use std::time::Duration;

use args::{Cli, Command};
use failure::Failure;

/// Under load a replica allocates on all threads at once, and frees on others than it allocated on. RocksDB keeps the system's
/// allocator: to replace that for C++ as well would change it for every library in the process.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// For a replica's tasks, and then its threads, to let go of its databases at the end. Each takes milliseconds.
const CLOSE: Duration = Duration::from_secs(2);

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // A job's supervisor is this binary again. It comes first: no runtime, no logging, no parsing.
    if std::env::args_os().nth(1).is_some_and(|a| a == remuda_agent::HIDDEN) {
        return remuda_agent::supervisor_main();
    }
    let cli = match args::parse() {
        Ok(cli) => cli,
        Err(status) => return status,
    };
    if let Err(failure) = daemon::start_logging(&cli.command) {
        let status = failure.report();
        let runs = matches!(cli.command, Command::Run(_) | Command::Exec(_) | Command::Shell(_));
        return if runs { ExitCode::from(run::OURS) } else { status };
    }
    if matches!(cli.command, Command::Server(_) | Command::Agent(_)) {
        panic_hook::abort_at_panic();
    }
    let serves = matches!(cli.command, Command::Server(_));
    let mut threads = tokio::runtime::Builder::new_multi_thread();
    if serves && std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        threads.worker_threads(serving_threads());
    }
    let runtime = match threads.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::other(format!("cannot start threads: {error}")).report(),
    };
    let code = runtime.block_on(run(cli));
    if serves {
        // RocksDB aborts a process that ends while a task still has a database open.
        runtime.shutdown_timeout(CLOSE);
    } else {
        // A thread may be stuck in a read of standard input; it must not hold up the end.
        runtime.shutdown_background();
    }
    remuda_server::raft::state::rows::wait_until_closed(CLOSE);
    remuda_daemon::log::flush();
    signals::end_as_expected(code)
}

/// Threads with which a replica serves its clients: one processor is left to Raft, which has a thread of its own. With one for each
/// processor they would wake each other for work that is done by then.
fn serving_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |processors| processors.get().saturating_sub(1).max(1))
}

async fn run(cli: Cli) -> ExitCode {
    let (context, command) = args::Context::from_cli(cli);
    let done = match command {
        Command::Run(args) => return run::run(&context, args).await,
        Command::Exec(args) => return run::exec(&context, args).await,
        Command::Shell(args) => return run::shell(&context, args).await,
        Command::Cp(args) => run::copy(&context, args).await,
        Command::Dev(args) => return dev::dev(args).await,
        Command::Server(args) => daemon::server(args).await,
        Command::Agent(args) => daemon::agent(args).await,
        Command::Acquire(args) if !args.command.is_empty() => return run::guard(&context, args).await,
        Command::Acquire(args) => interruptible(leases::acquire(&context, args)).await,
        Command::Renew(args) => interruptible(leases::renew(&context, args)).await,
        Command::Return(args) => interruptible(leases::return_worker(&context, args)).await,
        Command::Jobs(args) => interruptible(jobs::jobs(&context, args)).await,
        Command::Logs(args) => return run::logs(&context, args).await,
        Command::Stop(args) => interruptible(jobs::stop(&context, args)).await,
        Command::Fetch(args) => run::fetch_results(&context, args).await,
        Command::Runners(command) => runners::runners(&context, *command).await,
        Command::Pool(command) => interruptible(pools::pool(&context, command)).await,
        Command::Worker(command) => interruptible(workers::worker(&context, command)).await,
        Command::Events(args) => interruptible(events::events(&context, args)).await,
        Command::Returns(command) => interruptible(returns::returns(&context, command)).await,
        Command::Cluster(command) => interruptible(cluster::cluster(&context, command)).await,
        Command::Account(command) => interruptible(accounts::account(&context, command)).await,
        Command::Needs => interruptible(needs::needs(&context)).await,
        Command::Console => interruptible(console::console(&context)).await,
        Command::Backup(command) => backup::backup(&context, command).await,
        Command::Recover(args) => recover::recover(&context, args).await,
        Command::Bench(args) => interruptible(bench::bench(&context, args)).await,
        Command::Cert(command) => certificates::cert(&context, &command),
        Command::Explain(args) => explain::explain(&args),
        Command::Completions(args) => args::completions(&args),
        Command::Generate(command) => generate::generate(&command),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

/// Ends a command at SIGINT or SIGTERM. Dropping the command gives up what it had asked for.
async fn interruptible(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let mut signals = signals::Signals::new()?;
    tokio::select! {
        done = command => done,
        _ = signals.next() => {
            // What was given up is cancelled in the background; that takes one call.
            tokio::time::sleep(signals::GOODBYE).await;
            Err(Failure::Interrupted)
        }
    }
}
