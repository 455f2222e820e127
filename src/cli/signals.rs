//! Handles the signals that terminate a command: SIGINT, SIGTERM and SIGHUP.
//!
//! # Invariants
//!
//! * If SIGHUP was ignored when the process started, as under `nohup`, it stays ignored.
//! * SIGHUP never counts as a second signal. The kernel and the shell may both send one, and service managers send it
//!   along with SIGTERM.
//! * A SIGTERM shortly after another does not count either, because `timeout` sends one to the process and one to its
//!   group.
//! * A command that Ctrl-C interrupted dies of SIGINT, which tells the shell to stop the surrounding loop or script
//!   too. This also applies if the command fails after Ctrl-C, or finishes without noticing it.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

use crate::commands::remote::exit_status::EXIT_REMUDA_FAILED;
use crate::error::{EXIT_INTERRUPTED, Failure};
use crate::os::{is_in_foreground, is_signal_ignored};

/// How long an interrupted command has to withdraw its request for a worker. This is enough for one call to a
/// responsive cluster, which otherwise drops the request a little later.
pub(crate) const CANCEL_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// How long an exiting command waits for the response to a cleanup request, such as one that stops a remote process or
/// returns a worker.
const FINAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The signal number of SIGHUP.
pub(crate) const SIGHUP: i32 = SignalKind::hangup().as_raw_value();

/// The window within which a repeated SIGTERM counts as a duplicate of the first.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_secs(1);
/// The signal number of SIGINT.
pub(crate) const SIGINT: i32 = SignalKind::interrupt().as_raw_value();

/// Set by the signal handler when this process receives SIGINT.
static INTERRUPT_RECEIVED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
/// Set once the command has been told about a SIGINT, and so has had the chance to act on it.
static INTERRUPT_HANDLED: AtomicBool = AtomicBool::new(false);
/// Whether the process was in the terminal's foreground when it started listening for signals. Checking at exit is not
/// enough: if Ctrl-C kills a wrapper such as `make` first, the shell takes the terminal back before this process exits.
static STARTED_IN_FOREGROUND: OnceLock<bool> = OnceLock::new();

/// The cleanup requests, such as worker returns, that an interrupted command is sending in the background before it
/// exits.
static FINAL_REQUESTS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// Sends a cleanup request in the background, on behalf of a future that is being dropped because of a signal.
/// [`TerminationSignals::finish_cancellation`] waits for the request before the process exits.
pub(crate) fn spawn_final_request(request: impl Future<Output: Send + 'static> + Send + 'static) {
    FINAL_REQUESTS.spawn(request);
}

/// Terminates this process with SIGINT if Ctrl-C ended the command in a terminal. Otherwise returns `code` unchanged,
/// because programs that run this one rely on its exit status.
pub(crate) fn reraise_interrupt(code: ExitCode) -> ExitCode {
    let is_interrupted = if INTERRUPT_HANDLED.load(Ordering::Relaxed) {
        // Any other status comes from a job that caught the signal, or from a daemon that shut down gracefully.
        [EXIT_INTERRUPTED, EXIT_REMUDA_FAILED].map(ExitCode::from).contains(&code)
    } else {
        INTERRUPT_RECEIVED.load(Ordering::Relaxed)
    };
    if is_interrupted && (STARTED_IN_FOREGROUND.get() == Some(&true) || is_in_foreground()) {
        // This call only returns if it fails.
        let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
    }
    code
}

/// Sends SIGINT to this process's group, as the terminal would have done for Ctrl-C if it had not been in raw mode.
pub(crate) fn interrupt_foreground_group() {
    if is_in_foreground() {
        // Set the flag here, because the handler may run on another thread after `reraise_interrupt` has checked it.
        INTERRUPT_RECEIVED.store(true, Ordering::Relaxed);
        let _ = rustix::process::kill_current_process_group(rustix::process::Signal::INT);
    }
}

/// A stream of termination signals. Their default actions stay disabled for the life of the process.
pub(crate) struct TerminationSignals {
    interrupt: Signal,
    terminate: Signal,
    /// The SIGHUP listener, or `None` if SIGHUP is ignored. SIGINT is handled even if it was ignored, because shells
    /// ignore it for background commands, and a script that sends it anyway means it.
    hang_up: Option<Signal>,
    /// The first signal received, and when it arrived.
    first: Option<(i32, Instant)>,
}

impl TerminationSignals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let cannot_listen = |error: std::io::Error| Failure::other(format!("cannot listen for signals: {error}"));
        let listen = |kind| signal(kind).map_err(cannot_listen);
        STARTED_IN_FOREGROUND.get_or_init(is_in_foreground);
        let interrupt = listen(SignalKind::interrupt())?;
        signal_hook::flag::register(SIGINT, Arc::clone(&INTERRUPT_RECEIVED)).map_err(cannot_listen)?;
        Ok(Self {
            interrupt,
            terminate: listen(SignalKind::terminate())?,
            hang_up: if is_signal_ignored(SIGHUP) { None } else { Some(listen(SignalKind::hangup())?) },
            first: None,
        })
    }

    /// Returns the number of the first signal received, or SIGINT if there was none.
    pub(crate) fn first(&self) -> i32 {
        self.first.map_or(SIGINT, |(signal, _)| signal)
    }

    /// Returns `true` if the first signal received was SIGINT, as from Ctrl-C.
    pub(crate) fn was_interrupted(&self) -> bool {
        matches!(self.first, Some((SIGINT, _)))
    }

    /// Waits for the response to a cleanup request before exiting, but only for a few seconds or until another signal
    /// arrives.
    pub(crate) async fn wait_for_final_request(&mut self, request: impl Future) {
        let another_signal = async {
            // A signal that is already pending must not cancel the request before it has been sent.
            sleep(CANCEL_GRACE_PERIOD).await;
            self.next().await
        };
        tokio::select! {
            _ = timeout(FINAL_REQUEST_TIMEOUT, request) => {}
            _ = another_signal => {}
        }
    }

    /// Waits for the background requests that undo the work of a future that a signal has cancelled.
    pub(crate) async fn finish_cancellation(&mut self) {
        FINAL_REQUESTS.close();
        tokio::join!(sleep(CANCEL_GRACE_PERIOD), self.wait_for_final_request(FINAL_REQUESTS.wait()));
    }

    /// Waits for the next signal and returns its number. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> i32 {
        loop {
            // Poll SIGHUP last, so that it is the one dropped when two signals arrive together.
            let signal = tokio::select! {
                biased;
                _ = self.interrupt.recv() => {
                    INTERRUPT_HANDLED.store(true, Ordering::Relaxed);
                    SIGINT
                }
                _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
                () = wait_for_signal(&mut self.hang_up) => SIGHUP,
            };
            let Some((first, received_at)) = self.first else {
                self.first = Some((signal, Instant::now()));
                return signal;
            };
            let is_duplicate = signal == first && signal != SIGINT && received_at.elapsed() < DUPLICATE_SIGNAL_WINDOW;
            if signal != SIGHUP && !is_duplicate {
                return signal;
            }
        }
    }
}

async fn wait_for_signal(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}
