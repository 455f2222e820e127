//! Polls for a condition, with a deadline.

use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow};

const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// Calls `poll` until it returns `Some`, for at most `timeout`. Errors are retried, and the last one is returned on timeout.
pub fn until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let mut attempts = Attempts::new(what, timeout);
    loop {
        if let Some(value) = attempts.record(poll())? {
            return Ok(value);
        }
        std::thread::sleep(POLL_INTERVAL);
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
        tokio::time::sleep(POLL_INTERVAL).await;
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

    /// Returns the attempt's value, or `None` if another attempt should follow. Fails if the time is up.
    fn record<T>(&mut self, attempt: Result<Option<T>>) -> Result<Option<T>> {
        match attempt {
            Ok(Some(value)) => return Ok(Some(value)),
            Ok(None) => {}
            Err(error) => self.last_error = Some(error),
        }
        if self.began.elapsed() <= self.timeout {
            return Ok(None);
        }
        let cause = self.last_error.take().unwrap_or_else(|| anyhow!("not yet"));
        Err(cause.context(format!("waited {:?} for {}", self.timeout, self.what)))
    }
}
