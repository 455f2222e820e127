//! `server` and `agent`: the two long-running processes, their settings, logs, and end.
//!
//! The first SIGTERM or SIGINT begins an orderly end, the second ends the process at once. SIGHUP ends it in good order with
//! its terminal; without one it is meant to open logs or settings again, and the process goes on. So it does after SIGUSR1 and
//! SIGUSR2, which mean the same elsewhere. A child of `remuda dev` also ends at the end of its standard input, which is a pipe
//! that only its parent holds.
//!
//! Never here: what they do.

use std::ffi::OsString;
use std::fs::File;

use remuda_daemon::settings::{Sources, unquote};
use remuda_daemon::{log, parent};
use remuda_server::config::ServerConfig;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::args::{AgentArgs, Command, RunnersCommand, ServerArgs, SettingsArgs};
use crate::failure::{self, Failure};
use crate::signals::{HANG_UP, Signals};

/// What daemons log. openraft logs each step of an election at `info`, and the server itself logs the leader. The usual round
/// of each worker is in the cluster's events, and would be most of the log.
pub(crate) const DAEMONS: &str = "info,openraft=warn,remuda::routine=off";
/// What other commands log.
const COMMANDS: &str = "error";

/// Logs go to stderr: of a daemon from `info` on, of other commands only errors. REMUDA_LOG says otherwise, in the form of
/// `tracing`'s filters, `info` being the most there is; REMUDA_LOG_FORMAT=json makes them one JSON document per line.
pub(crate) fn start_logging(command: &Command) -> Result<(), Failure> {
    let has_runners = matches!(command, Command::Runners(runners) if matches!(**runners, RunnersCommand::Serve(_)));
    let daemon = has_runners || matches!(command, Command::Server(_) | Command::Agent(_));
    let filter = log_filter(std::env::var_os("REMUDA_LOG"), if daemon { DAEMONS } else { COMMANDS })?;
    let serves = daemon || matches!(command, Command::Dev(_));
    write_logs(serves, filter, std::env::var("REMUDA_LOG_FORMAT").is_ok_and(|format| unquote(&format) == "json"))
}

/// Sets up logging. A task that logs never waits for the reader of the log.
pub(crate) fn write_logs(serves: bool, filter: EnvFilter, json: bool) -> Result<(), Failure> {
    log::start(serves).map_err(|e| Failure::other(format!("cannot start the log: {e}")))?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| log::Lines).with_ansi(false);
    // It would report them with a panic.
    let builder = builder.log_internal_errors(false);
    if json {
        builder.json().init();
    } else {
        builder.init();
    }
    Ok(())
}

/// The filter that was asked for, or else the default one.
fn log_filter(asked: Option<OsString>, default: &str) -> Result<EnvFilter, Failure> {
    let wrong = |why: String| Failure::usage(format!("REMUDA_LOG: {why}"));
    let asked = asked.unwrap_or_default();
    match unquote(asked.to_str().ok_or_else(|| wrong("must be UTF-8".to_owned()))?) {
        "" => Ok(EnvFilter::new(default)),
        asked => EnvFilter::builder().parse(asked).map_err(|error| wrong(error.to_string())),
    }
}

pub(crate) async fn server(args: ServerArgs) -> Result<(), Failure> {
    let mut flags = flags(&args.set)?;
    if args.insecure {
        flags.push(("insecure".to_owned(), "true".to_owned()));
    }
    let config = ServerConfig::load(&Sources::of_process(args.config.as_deref(), flags))
        .map_err(|e| Failure::usage(e.to_string()))?;
    let shutdown = CancellationToken::new();
    stop_at_signals(&shutdown)?;
    if args.exit_with_parent {
        let shutdown = shutdown.clone();
        parent::at_end(move || {
            tracing::info!("stopping: standard input was closed");
            shutdown.cancel();
        });
    }
    remuda_server::run(config, shutdown).await.map_err(Failure::from)
}

/// The settings of a replica that is stopped.
pub(crate) fn replica_settings(args: &SettingsArgs) -> Result<ServerConfig, Failure> {
    let sources = Sources::of_process(args.config.as_deref(), flags(&args.set)?);
    ServerConfig::load(&sources).map_err(|e| Failure::usage(e.to_string()))
}

pub(crate) async fn agent(args: AgentArgs) -> Result<(), Failure> {
    let mut flags = flags(&args.set)?;
    let switches = [(args.insecure, "insecure"), (args.drain, "drain"), (args.exit_with_parent, "exit_with_parent")];
    flags.extend(switches.iter().filter(|(on, _)| *on).map(|(_, key)| ((*key).to_owned(), "true".to_owned())));
    let config = remuda_agent::config::AgentConfig::load(&Sources::of_process(args.config.as_deref(), flags))
        .map_err(|e| Failure::usage(e.to_string()))?;
    let shutdown = CancellationToken::new();
    stop_at_signals(&shutdown)?;
    keep_open_files()?;
    remuda_agent::adopt_orphans();
    remuda_agent::run(config, shutdown).await.map_err(|e| Failure::other(format!("{e:#}")))
}

/// What the shell had open that this process was started from is for nothing that it starts: jobs would read it.
pub(crate) fn keep_open_files() -> Result<(), Failure> {
    remuda_agent::keep_open_files().map_err(|e| Failure::other(format!("cannot see which files are open: {e}")))
}

fn flags(sets: &[String]) -> Result<Vec<(String, String)>, Failure> {
    let split = |set: &String| {
        let (key, value) =
            set.split_once('=').ok_or_else(|| Failure::usage(format!("--set {set}: must be KEY=VALUE")))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    sets.iter().map(split).collect()
}

pub(crate) fn stop_at_signals(shutdown: &CancellationToken) -> Result<(), Failure> {
    let (mut signals, shutdown) = (Signals::new()?, shutdown.clone());
    let has_terminal = File::open("/dev/tty").is_ok();
    for other in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
        // The handler stays when its listener is dropped.
        drop(signal(other).map_err(|e| Failure::other(format!("cannot listen for signals: {e}")))?);
    }
    tokio::spawn(async move {
        while signals.next().await == HANG_UP && !has_terminal {
            tracing::info!(
                "SIGHUP has no effect: settings are read at the start, and the log has no file to open again"
            );
        }
        shutdown.cancel();
        signals.next().await;
        log::flush();
        // Without the destructors of C++, under which RocksDB's threads would abort the process.
        signal_hook::low_level::exit(i32::from(failure::INTERRUPTED));
    });
    Ok(())
}

#[cfg(test)]
mod deployments;
#[cfg(test)]
mod shipped;
#[cfg(test)]
mod tests;
