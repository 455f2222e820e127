//! Polls for a condition, with a deadline.

use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow};

/// The pause between attempts is a tenth of the time waited so far, within these limits. An attempt often starts a
/// process or calls every replica, so a long wait would otherwise keep a core busy.
const MIN_PAUSE: Duration = Duration::from_millis(30);
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// Calls `poll` until it returns `Some`, for at most `timeout`. Errors are retried, and the last one is returned on
/// timeout.
pub fn until<T>(what: &str, timeout: Duration, poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    poll_blocking(what, timeout, MAX_PAUSE, poll)
}

/// Polls like [`until`], but never slows down. Use this if the duration of the wait is measured.
pub fn until_precisely<T>(what: &str, timeout: Duration, poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    poll_blocking(what, timeout, MIN_PAUSE, poll)
}

fn poll_blocking<T>(
    what: &str,
    timeout: Duration,
    max_pause: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let mut attempts = Attempts::new(what, timeout);
    loop {
        if let Some(value) = attempts.record(poll())? {
            return Ok(value);
        }
        std::thread::sleep(attempts.pause(max_pause));
    }
}

/// Polls like [`until`], but asynchronously. A single call of `poll` is cancelled after `timeout` too.
pub async fn until_async<T>(
    what: &str,
    timeout: Duration,
    mut poll: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let mut attempts = Attempts::new(what, timeout);
    loop {
        if let Some(value) = attempts.record(tokio::time::timeout(timeout, poll()).await.unwrap_or(Ok(None)))? {
            return Ok(value);
        }
        tokio::time::sleep(attempts.pause(MAX_PAUSE)).await;
    }
}

/// The deadline of a wait, and the last error of its attempts.
struct Attempts<'a> {
    what: &'a str,
    timeout: Duration,
    began: Instant,
    last_error: Option<Error>,
}

impl<'a> Attempts<'a> {
    fn new(what: &'a str, timeout: Duration) -> Self {
        Self { what, timeout, began: Instant::now(), last_error: None }
    }

    fn pause(&self, max_pause: Duration) -> Duration {
        (self.began.elapsed() / 10).clamp(MIN_PAUSE, max_pause)
    }

    /// Returns the attempt's value, or `None` if another attempt should follow. Fails if the time is up.
    fn record<T>(&mut self, attempt: Result<Option<T>>) -> Result<Option<T>> {
        match attempt {
            Ok(Some(value)) => return Ok(Some(value)),
            // An earlier attempt's error no longer explains the wait.
            Ok(None) => self.last_error = None,
            Err(error) => self.last_error = Some(error),
        }
        if self.began.elapsed() <= self.timeout {
            return Ok(None);
        }
        let cause = self.last_error.take().unwrap_or_else(|| anyhow!("not yet"));
        Err(cause.context(format!("waited {:?} for {}", self.timeout, self.what)))
    }
}
