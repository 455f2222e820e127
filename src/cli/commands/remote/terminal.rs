//! Runs a command in a pseudo-terminal on the worker, for `remuda shell` and for `-t`.
//!
//! If the user is at a terminal, it is put in raw mode and every key is sent, including Ctrl-C. Otherwise, as in a CI
//! job or a pipeline, input and signals are forwarded as for any other command. Input from a pipe or a file reaches the
//! command through a pipe, because a terminal would cut long lines and interpret control characters.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use remuda_client::execution::Execution;
use remuda_client::{Client, Lease};
use rustix::fs::FileType;
use rustix::termios::isatty;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::forward::{JobCommand, JobEnd, forward_io, start_and_forward};
use super::raw_terminal::{self, HiddenInput, RawTerminal};
use super::relayed_signals::RelayedSignals;
use crate::error::Failure;
use crate::os::is_in_foreground;
use crate::signals::{SIGHUP, SIGINT, TerminationSignals, interrupt_foreground_group};

/// Set if a Ctrl-C that the user typed in raw mode has killed the command.
static KILLED_BY_CTRL_C: AtomicBool = AtomicBool::new(false);
static TYPED_CTRL_C: AtomicBool = AtomicBool::new(false);

/// Returns `true` if the user has typed Ctrl-C in raw mode, where only the command gets it.
pub(crate) fn has_typed_ctrl_c() -> bool {
    TYPED_CTRL_C.load(Ordering::Relaxed)
}

/// Sends SIGINT to the calling script if Ctrl-C killed the command on the worker. In raw mode, the key went only to the
/// worker, so the script would otherwise continue. Call this just before exiting.
pub(crate) fn pass_on_ctrl_c() {
    if KILLED_BY_CTRL_C.load(Ordering::Relaxed) {
        interrupt_foreground_group();
    }
}

/// Gives a command a terminal of the local one's size, if `is_wanted`.
pub(crate) fn with_terminal_if(is_wanted: bool, execution: Execution) -> Execution {
    if !is_wanted {
        return execution;
    }
    let (rows, columns) = raw_terminal::terminal_size();
    execution.at_terminal(rows, columns).piping_input()
}

/// Returns `true` if our standard input is data, as opposed to a terminal or `/dev/null`.
fn is_input_data() -> bool {
    rustix::fs::fstat(rustix::stdio::stdin())
        .is_ok_and(|input| FileType::from_raw_mode(input.st_mode) != FileType::CharacterDevice)
}

/// Adds the local `TERM` to a command's environment, unless it is set there.
pub(crate) fn with_terminal_type(mut env: HashMap<String, String>) -> HashMap<String, String> {
    env.entry("TERM".to_owned()).or_insert_with(|| std::env::var("TERM").unwrap_or_else(|_| "xterm".to_owned()));
    env
}

/// Starts a command, with or without a terminal, and forwards its input, output and signals until it exits or we stop
/// waiting.
pub(crate) async fn start_and_forward_command(
    execution: &Arc<Execution>,
    client: &Client,
    lease: Lease,
    job: JobCommand,
    signals: &mut TerminationSignals,
) -> Result<JobEnd, Failure> {
    if !job.terminal {
        return start_and_forward(execution, client, lease, job, signals).await;
    }

    let is_interactive = job.input && isatty(rustix::stdio::stdin()) && isatty(rustix::stdio::stdout());
    let mut env = with_terminal_type(job.env);
    if !is_interactive {
        // A pager would wait forever for a key.
        env.entry("PAGER".to_owned()).or_insert_with(|| "cat".to_owned());
    }

    let mut relayed = RelayedSignals::listen()?;
    tokio::select! {
        started = execution.start_os(job.command, env, job.input && is_input_data()) => started?,
        signal = signals.next() => return Ok(JobEnd::Signalled(signal, None)),
    };

    if is_interactive && is_in_foreground() {
        return forward_terminal(execution, client, lease, Some(signals), &mut relayed).await;
    }

    if !job.input {
        // A terminal cannot be closed, so this types Ctrl-D. If it fails, the output stream will report the problem.
        let execution = Arc::clone(execution);
        tokio::spawn(async move { execution.write(0, &[], true).await });
    }
    tokio::select! {
        biased;
        failure = mirror_echo(execution), if job.input && isatty(rustix::stdio::stdin()) => Err(failure),
        end = forward_io(execution, client, lease, job.input, Some(signals), &mut relayed) => end,
    }
}

/// Hides what the user types for as long as the command's terminal does, as at a password prompt. Returns only
/// if it cannot do so.
async fn mirror_echo(execution: &Execution) -> Failure {
    let mut hides_input = execution.watch_hidden_input();
    // While this process is stopped or in the background, the user's shell sets the terminal's mode.
    let mut resumed = match signal(SignalKind::from_raw(rustix::process::Signal::CONT.as_raw())) {
        Ok(resumed) => resumed,
        Err(error) => return Failure::other(format!("cannot use this terminal: {error}")),
    };
    loop {
        let _hidden = (*hides_input.borrow_and_update()).then(HiddenInput::new);
        tokio::select! {
            Ok(()) = hides_input.changed() => {}
            _ = resumed.recv() => {}
        }
    }
}

/// Connects the local terminal to that of a running command until the command exits, the user disconnects or the lease
/// ends. The local terminal is restored when the future completes or is dropped.
///
/// If `signals` is `None`, the caller handles termination signals.
pub(crate) async fn forward_terminal(
    execution: &Arc<Execution>,
    client: &Client,
    lease: Lease,
    signals: Option<&mut TerminationSignals>,
    relayed: &mut RelayedSignals,
) -> Result<JobEnd, Failure> {
    let (_raw, typed_ahead) =
        RawTerminal::new().map_err(|error| Failure::other(format!("cannot use this terminal: {error}")))?;

    let (leave, left) = oneshot::channel();
    let forward_input = async {
        let typing = raw_terminal::forward_keys(Arc::clone(execution), typed_ahead, leave, &TYPED_CTRL_C);
        tokio::join!(typing, sync_terminal_size(Arc::clone(execution)));
        std::future::pending().await
    };

    let end = tokio::select! {
        end = forward_io(execution, client, lease, false, signals, relayed) => end?,
        Ok(()) = left => JobEnd::Signalled(SIGHUP, None),
        never = forward_input => never,
    };

    Ok(match end {
        JobEnd::Exited(exit) if exit.status.signal == SIGINT && has_typed_ctrl_c() => {
            KILLED_BY_CTRL_C.store(true, Ordering::Relaxed);
            JobEnd::Signalled(SIGINT, Some(exit.status))
        }
        end => end,
    })
}

/// Keeps the remote terminal's size equal to the local one.
async fn sync_terminal_size(execution: Arc<Execution>) {
    // After this process is stopped and resumed, the terminal's mode and size may have changed.
    let resumed = SignalKind::from_raw(rustix::process::Signal::CONT.as_raw());
    let (Ok(mut resized), Ok(mut resumed)) = (signal(SignalKind::window_change()), signal(resumed)) else { return };
    loop {
        let (rows, columns) = raw_terminal::terminal_size();
        // If this fails, the output stream will report the problem.
        let _ = execution.resize(rows, columns).await;
        tokio::select! {
            _ = resized.recv() => {}
            _ = resumed.recv() => {
                let _ = raw_terminal::make_raw();
            }
        }
    }
}
