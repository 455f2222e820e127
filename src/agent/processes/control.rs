//! The bounds of a step: its deadline and the token that cancels it.
//!
//! Steps are blocking code on threads of their own. They ask [`Control::check`] at every turn of every loop, so that a
//! cancelled run has ended soon after, and the one that cancelled it can wait for that.
//!
//! Invariants
//! * No step sleeps otherwise than through [`Control::pause`] and [`Control::await_ends`].
//!
//! Never here: what a step does.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::os::endings;
use crate::os::process::Id;

mod limits {
    use std::time::Duration;

    /// A sleeping step looks at its token this often.
    pub(super) const LOOK: Duration = Duration::from_millis(10);
    /// The longest sleep between two looks at what may change.
    pub(super) const BETWEEN_LOOKS: Duration = Duration::from_millis(20);
    /// So often a look follows at once on the ends of all that the last one has found. A job that starts processes as fast as
    /// they end would else have the agent look without a pause.
    pub(super) const AT_ONCE: u32 = 10;
}

/// Why a step stopped before its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    /// Something newer took its place.
    #[error("cancelled")]
    Cancelled,
    /// Its time is over.
    #[error("out of time")]
    TimedOut,
    /// The system says no.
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

/// A step's bounds.
#[derive(Debug, Clone)]
pub(crate) struct Control {
    deadline: Instant,
    cancel: CancellationToken,
}

impl Control {
    /// Bounds that end in `timeout`.
    pub(crate) fn new(timeout: Duration, cancel: &CancellationToken) -> Self {
        let far = Duration::from_secs(365 * 24 * 3600);
        Self { deadline: Instant::now() + timeout.min(far), cancel: cancel.clone() }
    }

    /// Whether to go on.
    pub(crate) fn check(&self) -> Result<(), StepError> {
        match (self.cancel.is_cancelled(), Instant::now() >= self.deadline) {
            (true, _) => Err(StepError::Cancelled),
            (false, true) => Err(StepError::TimedOut),
            (false, false) => Ok(()),
        }
    }

    /// Sleeps this long, or until the bounds are reached.
    pub(crate) fn pause(&self, time: Duration) -> Result<(), StepError> {
        let until = Instant::now() + time;
        loop {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(limits::LOOK));
        }
    }

    /// Sleeps until all of these processes have ended, but no longer than a look at others may wait, or until the bounds are
    /// reached. False: not all have ended.
    fn await_ends(&self, ids: &[Id]) -> Result<bool, StepError> {
        let until = Instant::now() + limits::BETWEEN_LOOKS;
        loop {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            if endings::wait(ids, left.min(limits::LOOK))? {
                return Ok(true);
            }
            if left.is_zero() {
                return Ok(false);
            }
        }
    }

    /// Time until the deadline.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The token.
    pub(crate) fn token(&self) -> &CancellationToken {
        &self.cancel
    }
}

/// Sleeps that begin short and grow, for waiting on what mostly happens at once.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
    /// Sleeps that ended early.
    early: u32,
}

impl Backoff {
    /// Begins anew.
    pub(crate) fn new() -> Self {
        Self { next: Duration::from_micros(500), early: 0 }
    }

    /// One sleep.
    pub(crate) fn wait(&mut self, control: &Control) -> Result<(), StepError> {
        let time = self.next;
        self.next = (time * 2).min(limits::BETWEEN_LOOKS);
        control.pause(time)
    }

    /// One sleep, which the ends of these processes end. `by_handle`: the kernel has pidfds.
    pub(crate) fn wait_for(&mut self, ids: &[Id], by_handle: bool, control: &Control) -> Result<(), StepError> {
        if !by_handle || ids.is_empty() || self.early >= limits::AT_ONCE {
            return self.wait(control);
        }
        self.early += u32::from(control.await_ends(ids)?);
        Ok(())
    }
}
