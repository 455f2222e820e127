//! The deadline and cancellation of a cleaning step.
//!
//! Steps are blocking code that runs on separate threads. They call [`StepControl::check`] in every loop iteration, so
//! that a cancelled run stops promptly and the canceller can wait for it.
//!
//! # Invariants
//!
//! * Steps only sleep through [`StepControl::pause`] and [`StepControl::wait_for_exits`].

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::os::process::Id;
use crate::os::process_exit;

mod limits {
    use std::time::Duration;

    /// How often a sleeping step checks for cancellation.
    pub(super) const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);
    /// The longest sleep between two polls.
    pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
    /// How many times a wait may end early because all the awaited processes exited. Without a limit, a job that starts
    /// processes as fast as they die would make the agent scan in a busy loop.
    pub(super) const MAX_EARLY_WAKEUPS: u32 = 10;
}

/// The reason that a cleaning step did not finish.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    /// The step was cancelled, for example because the registry gave the worker newer work.
    #[error("cancelled")]
    Cancelled,
    /// The step's deadline passed.
    #[error("out of time")]
    TimedOut,
    /// An operating system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Logs and drops an I/O error that concerns only `path`, so that a batch can continue with its other items.
/// Cancellation and timeouts are passed on, because they apply to the whole batch.
pub(crate) fn log_and_continue(result: Result<(), StepError>, action: &str, path: &Path) -> Result<(), StepError> {
    match result {
        Err(StepError::Io(error)) => {
            tracing::warn!(path = %path.display(), %error, "cannot {action}; will try again later");
            Ok(())
        }
        result => result,
    }
}

/// The deadline and cancellation token of a cleaning step.
#[derive(Debug, Clone)]
pub(crate) struct StepControl {
    deadline: Instant,
    cancel: CancellationToken,
}

impl StepControl {
    /// Creates the deadline and cancellation token of a step. The deadline is `timeout` from now.
    pub(crate) fn new(timeout: Duration, cancel: &CancellationToken) -> Self {
        let max_timeout = Duration::from_secs(365 * 24 * 3600);
        Self { deadline: Instant::now() + timeout.min(max_timeout), cancel: cancel.clone() }
    }

    /// Fails if the step has been cancelled or has passed its deadline.
    pub(crate) fn check(&self) -> Result<(), StepError> {
        match (self.cancel.is_cancelled(), Instant::now() >= self.deadline) {
            (true, _) => Err(StepError::Cancelled),
            (false, true) => Err(StepError::TimedOut),
            (false, false) => Ok(()),
        }
    }

    /// Sleeps for `time`, failing early if the step is cancelled or times out.
    pub(crate) fn pause(&self, time: Duration) -> Result<(), StepError> {
        let until = Instant::now() + time;
        loop {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(limits::CANCEL_CHECK_INTERVAL));
        }
    }

    /// Waits for all of these processes to exit, for at most one poll interval. Returns `false` if some are still
    /// running, and fails if the step is cancelled or times out.
    fn wait_for_exits(&self, ids: &[Id]) -> Result<bool, StepError> {
        let until = Instant::now() + limits::MAX_POLL_INTERVAL;
        loop {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            if process_exit::wait_for_exits(ids, left.min(limits::CANCEL_CHECK_INTERVAL))? {
                return Ok(true);
            }
            if left.is_zero() {
                return Ok(false);
            }
        }
    }

    /// Returns the time remaining until the deadline.
    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the step's cancellation token.
    pub(crate) fn token(&self) -> &CancellationToken {
        &self.cancel
    }
}

/// An exponential backoff for polling a condition that usually becomes true almost immediately.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
    /// The number of waits that ended early because the awaited processes exited.
    early_wakeups: u32,
}

impl Backoff {
    /// Creates a backoff that starts with the shortest delay.
    pub(crate) fn new() -> Self {
        Self { next: Duration::from_micros(500), early_wakeups: 0 }
    }

    /// Sleeps for the current delay and doubles the next one.
    pub(crate) fn wait(&mut self, control: &StepControl) -> Result<(), StepError> {
        let time = self.next;
        self.next = (time * 2).min(limits::MAX_POLL_INTERVAL);
        control.pause(time)
    }

    /// Waits until the next poll is due. If `use_pidfd` says that the kernel supports pidfds, the wait can end early
    /// when all processes in `ids` have exited.
    pub(crate) fn wait_for(&mut self, ids: &[Id], use_pidfd: bool, control: &StepControl) -> Result<(), StepError> {
        if !use_pidfd || ids.is_empty() || self.early_wakeups >= limits::MAX_EARLY_WAKEUPS {
            return self.wait(control);
        }
        self.early_wakeups += u32::from(control.wait_for_exits(ids)?);
        Ok(())
    }
}
