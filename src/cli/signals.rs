//! The signals that end a command: interrupt, terminate, hang up.
//!
//! Invariants
//! * A hang-up that was ignored when the process began, as under `nohup`, stays ignored.
//! * A hang-up is never the second signal: kernel and shell may both send one, and service managers add it to SIGTERM.
//! * Nor is a SIGTERM soon after another: `timeout` sends one to the process and one to its group.
//! * Where Ctrl-C has ended a command, it dies of SIGINT. By that shells know that the loop or script around it is to end, too.
//!   The same holds if the command fails after Ctrl-C, or finishes without having looked at it.
//!
//! Never here: what a command does about them.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Failure, INTERRUPTED};
use crate::run::REMUDA_FAILED;

/// For what an interrupted command still has to send: one call to a cluster that answers.
pub(crate) const CANCEL_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// SIGHUP.
pub(crate) const HANG_UP: i32 = SignalKind::hangup().as_raw_value();

/// Between two SIGTERM that are one.
const ONE: Duration = Duration::from_secs(1);
/// SIGINT.
pub(crate) const INTERRUPT: i32 = SignalKind::interrupt().as_raw_value();

/// Set by the signal handler when this process receives SIGINT.
static INTERRUPT_RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
/// Set when the command has been told of a SIGINT, and so has had the chance to act on it.
static INTERRUPT_HANDLED: AtomicBool = AtomicBool::new(false);
/// Whether the process was in the foreground when it began to listen. If Ctrl-C kills a wrapper such as `make` first, the shell
/// takes the terminal back before this process ends.
static STARTED_IN_FRONT: OnceLock<bool> = OnceLock::new();

/// Ends this process by SIGINT where Ctrl-C has ended the command; else gives the status back. Elsewhere than at a terminal programs
/// rely on the status: they see the two apart.
pub(crate) fn end_as_expected(code: ExitCode) -> ExitCode {
    let is_interrupted = if INTERRUPT_HANDLED.load(Ordering::Relaxed) {
        // Any other status is that of a job that has caught the signal, or of a daemon that has shut down in good order.
        [INTERRUPTED, REMUDA_FAILED].map(ExitCode::from).contains(&code)
    } else {
        INTERRUPT_RECEIVED.load(Ordering::Relaxed)
    };
    if is_interrupted && (STARTED_IN_FRONT.get() == Some(&true) || is_in_front()) {
        // It returns only where that fails.
        let _ = signal_hook::low_level::emulate_default_handler(INTERRUPT);
    }
    code
}

/// Sends SIGINT to this process's group, as the terminal would have done for Ctrl-C if it had not been in raw mode.
pub(crate) fn interrupt_foreground_group() {
    if is_in_front() {
        // The handler may run on another thread, and later than `end_as_expected`.
        INTERRUPT_RECEIVED.store(true, Ordering::Relaxed);
        let _ = rustix::process::kill_current_process_group(rustix::process::Signal::INT);
    }
}

/// Whether what is typed at a terminal, such as Ctrl-C, reaches this process and those that it has started.
pub(crate) fn is_in_front() -> bool {
    let own = procfs::process::Process::myself().and_then(|process| process.stat());
    own.is_ok_and(|own| own.tty_nr != 0 && own.tpgid == own.pgrp)
}

/// A stream of them. The default action is off as long as the process lives.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// None where it is ignored. SIGINT is listened for in any case: shells ignore it for commands in the background, and a
    /// script that sends it there means it.
    hang_up: Option<Signal>,
    /// The first one, and when it came.
    first: Option<(i32, Instant)>,
}

impl Signals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let cannot_listen = |error: std::io::Error| Failure::other(format!("cannot listen for signals: {error}"));
        let listen = |kind| signal(kind).map_err(cannot_listen);
        STARTED_IN_FRONT.get_or_init(is_in_front);
        let interrupt = listen(SignalKind::interrupt())?;
        signal_hook::flag::register(INTERRUPT, Arc::clone(&INTERRUPT_RECEIVED)).map_err(cannot_listen)?;
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        Ok(Self {
            interrupt,
            terminate: listen(SignalKind::terminate())?,
            hang_up: if ignores(&status, HANG_UP) { None } else { Some(listen(SignalKind::hangup())?) },
            first: None,
        })
    }

    /// The number of the first signal that has come.
    pub(crate) fn first(&self) -> i32 {
        self.first.map_or(INTERRUPT, |(signal, _)| signal)
    }

    /// The number of the next signal. Dropping this future loses none.
    pub(crate) async fn next(&mut self) -> i32 {
        loop {
            // In this order: of two that came at once the hang-up is the one that may be forgotten.
            let signal = tokio::select! {
                biased;
                _ = self.interrupt.recv() => {
                    INTERRUPT_HANDLED.store(true, Ordering::Relaxed);
                    INTERRUPT
                }
                _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
                () = receive(&mut self.hang_up) => HANG_UP,
            };
            let Some((first, came)) = self.first else {
                self.first = Some((signal, Instant::now()));
                return signal;
            };
            let is_first = signal == first && signal != INTERRUPT && came.elapsed() < ONE;
            if signal != HANG_UP && !is_first {
                return signal;
            }
        }
    }
}

async fn receive(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}

/// Whether a process with this status, as in proc(5), ignores a signal.
pub(crate) fn ignores(status: &str, signal: i32) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_process_ignores_stands_in_its_status() {
        let status = "SigCgt:\t0000000000000001\nSigIgn:\t0000000000001001\n";
        assert!(ignores(status, HANG_UP) && ignores(status, 13));
        assert!(!ignores(status, 2) && !ignores("", HANG_UP));
    }
}
