//! A bounded queue of log lines that are waiting to be written.
//!
//! # Invariants
//! * Lines are written in the order in which they were queued.

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::escape;

thread_local! {
    /// Whether this thread is logging the warning that lines were lost. That warning may exceed the queue's capacity,
    /// because there is only one at a time.
    static IS_REPORTING_LOSS: Cell<bool> = const { Cell::new(false) };
}

/// A queue of log lines with a capacity in bytes.
#[derive(Debug)]
pub(super) struct LogQueue {
    capacity_bytes: usize,
    state: Mutex<QueueState>,
    /// Notified when lines are added to the queue.
    filled: Condvar,
    /// Notified when a batch of lines has been written or lost.
    settled: Condvar,
}

#[derive(Debug)]
struct QueueState {
    text: Vec<u8>,
    counts: LineCounts,
    /// The number of lines dropped because the queue was full, since the writer last took a batch.
    dropped: u64,
    /// Whether the writer thread is blocked waiting for more lines.
    idle: bool,
}

/// Counts of log lines since the process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LineCounts {
    /// The number of lines accepted into the queue.
    pub(super) taken: u64,
    /// The number of accepted lines that have been either written or lost.
    pub(super) settled: u64,
    /// The number of lines lost, because the queue was full or because the write failed.
    pub(super) lost: u64,
}

/// Describes a batch of lines that the writer has removed from the queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct LineBatch {
    /// The total number of lines accepted up to the end of this batch.
    up_to: u64,
    /// The number of lines dropped since the previous batch because the queue was full.
    pub(super) dropped: u64,
}

impl LogQueue {
    /// Creates an empty queue with the given capacity.
    pub(super) const fn new(capacity_bytes: usize) -> Self {
        let counts = LineCounts { taken: 0, settled: 0, lost: 0 };
        let state = QueueState { text: Vec::new(), counts, dropped: 0, idle: false };
        Self { capacity_bytes, state: Mutex::new(state), filled: Condvar::new(), settled: Condvar::new() }
    }

    /// Queues `event` as a single line, or drops and counts it if the queue is full.
    pub(super) fn push(&self, event: &[u8]) {
        let line = escape_to_single_line(event);
        let mut state = self.lock();
        if state.text.len() + line.len() >= self.capacity_bytes && !IS_REPORTING_LOSS.get() {
            state.dropped += 1;
            state.counts.lost += 1;
            return;
        }
        state.text.extend_from_slice(&line);
        state.text.push(b'\n');
        state.counts.taken += 1;
        let wake = std::mem::take(&mut state.idle);
        drop(state);
        // Waking a thread costs a system call, so notify the writer only if it is waiting.
        if wake {
            self.filled.notify_one();
        }
    }

    /// Waits for lines and moves them into `batch`.
    pub(super) fn take_batch(&self, batch: &mut Vec<u8>) -> LineBatch {
        batch.clear();
        let mut state = self.lock();
        while state.text.is_empty() {
            state.idle = true;
            state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        std::mem::swap(&mut state.text, batch);
        LineBatch { up_to: state.counts.taken, dropped: std::mem::take(&mut state.dropped) }
    }

    /// Records that a batch has been written, except for `lost` lines.
    pub(super) fn record_written(&self, taken: LineBatch, lost: u64) {
        let mut state = self.lock();
        state.counts.settled = taken.up_to;
        state.counts.lost += lost;
        drop(state);
        self.settled.notify_all();
    }

    /// Runs `report`, allowing it to log even if the queue is full.
    pub(super) fn ignoring_capacity(report: impl FnOnce()) {
        IS_REPORTING_LOSS.set(true);
        report();
        IS_REPORTING_LOSS.set(false);
    }

    pub(super) fn counts(&self) -> LineCounts {
        self.lock().counts
    }

    /// Waits until every queued line has been written or lost. Returns `false` if `timeout` elapses first.
    pub(super) fn wait_until_written(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut state = self.lock();
        while state.counts.settled < state.counts.taken {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return false;
            }
            state = self.settled.wait_timeout(state, remaining).unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Strips the trailing newline from `event` and escapes its control characters, so that text from users and jobs cannot
/// forge log lines or control a terminal.
fn escape_to_single_line(event: &[u8]) -> Cow<'_, [u8]> {
    let event = event.strip_suffix(b"\n").unwrap_or(event);
    let text = String::from_utf8_lossy(event);
    match escape::event(&text) {
        Cow::Borrowed(_) if matches!(text, Cow::Borrowed(_)) => Cow::Borrowed(event),
        line => Cow::Owned(line.into_owned().into_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_each_event_to_one_line() {
        let line = |event: &str| String::from_utf8(escape_to_single_line(event.as_bytes()).into_owned()).unwrap();
        assert_eq!(line("plain \t ümlaut\n"), "plain \t ümlaut");
        assert_eq!(line("a\r\n2026 ERROR forged\x1b[2J\n"), r"a\r\n2026 ERROR forged\u001b[2J");
        assert_eq!(line("a\u{9b}2J\u{202e}b"), r"a\u009b2J\u202eb", "Unicode control characters are escaped too");
        assert_eq!(line("{\"reason\":\"a\x7fb\"}\n"), r#"{"reason":"a\u007fb"}"#, "the line must remain valid JSON");
    }

    #[test]
    fn counts_dropped_lines_and_keeps_the_rest_in_order() {
        let queue = LogQueue::new(10);
        for line in ["one\n", "two\n", "three\n", "x\n"] {
            queue.push(line.as_bytes());
        }
        assert_eq!(queue.counts(), LineCounts { taken: 3, settled: 0, lost: 1 });
        assert!(!queue.wait_until_written(Duration::from_millis(1)), "the lines have not been written yet");
        let mut batch = b"old".to_vec();
        let taken = queue.take_batch(&mut batch);
        assert_eq!((batch.as_slice(), taken.dropped), (&b"one\ntwo\nx\n"[..], 1));
        queue.record_written(taken, 0);
        assert!(queue.wait_until_written(Duration::ZERO));
    }
}
