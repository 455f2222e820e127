//! Non-blocking output of log lines and user messages to standard error.
//!
//! The reader of standard error may be slow, stuck or gone, and the disk may be full. Lines therefore go into a bounded
//! queue, and a dedicated thread writes them. Lines that cannot be written are counted in a metric, and reported in the
//! log once writes succeed again.
//!
//! ```text
//!   any task ──event──> queue ──all queued lines──> writer ──> standard error
//!                         └─ full: lost, counted      └─ write failed: lost, counted
//! ```
//!
//! # Invariants
//! * Queuing a line never fails, and waits only for a briefly held lock.
//! * Each event is written as one line, whatever untrusted text it contains.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tracing::Level;

mod journal;
mod queue;
mod stderr;
mod writer;

use queue::LogQueue;
use stderr::Stderr;
use writer::LogWriter;

/// The capacity of the log queue in bytes. This holds about a third of a second of a busy leader's most verbose output,
/// or hours of output at level `info`.
const QUEUE_CAPACITY_BYTES: usize = 1 << 20;
/// How long an exiting process waits for its last log lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static LOG_QUEUE: LogQueue = LogQueue::new(QUEUE_CAPACITY_BYTES);
/// Whether the writer thread has been started.
static WRITER_STARTED: AtomicBool = AtomicBool::new(false);
/// Whether this process is a long-running service, in which case user messages also go through the queue.
static IS_SERVICE: AtomicBool = AtomicBool::new(false);

/// Starts the thread that writes [`Lines`] to standard error. Until then, lines are only queued.
///
/// Set `is_service` for long-running processes that must not block, so that messages from [`say`] go through the queue
/// too. A short-lived command writes those messages directly and waits for the reader.
///
/// # Errors
/// Fails if the thread cannot be spawned or standard error cannot be duplicated.
pub fn start(is_service: bool) -> io::Result<()> {
    let mut writer = LogWriter::new(&LOG_QUEUE, Stderr::open(is_service)?);
    let report_lost =
        |lines: u64| tracing::warn!(lines, "log lines were lost: they could not be written to standard error in time");
    thread::Builder::new().name("log".to_owned()).spawn(move || {
        loop {
            writer.write(report_lost);
        }
    })?;
    IS_SERVICE.store(is_service, Ordering::Release);
    WRITER_STARTED.store(true, Ordering::Release);
    Ok(())
}

/// A writer that queues log lines. Each call to `write` must contain exactly one event.
#[derive(Debug, Clone, Copy)]
pub struct Lines;

impl Write for Lines {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        LOG_QUEUE.push(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer like [`Lines`] that also tells systemd's journal the level of each event.
#[derive(Debug, Clone, Copy)]
pub struct LinesAt(pub Level);

impl Write for LinesAt {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        push_at(self.0, event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn push_at(level: Level, event: &[u8]) {
    match journal::priority_prefix(level) {
        Some(prefix) => LOG_QUEUE.push(&[prefix, event].concat()),
        None => LOG_QUEUE.push(event),
    }
}

/// Writes a message for the user who started this process.
pub fn say(message: &str) {
    if IS_SERVICE.load(Ordering::Acquire) {
        let level = journal::level_of_message(message);
        message.lines().for_each(|line| push_at(level, line.as_bytes()));
    } else {
        // Use a single write, because other processes may share standard error. Nothing can be done if the reader is
        // gone.
        let _ = io::stderr().write_all(format!("{message}\n").as_bytes());
    }
}

/// Returns the number of log lines lost since the process started.
pub fn lines_lost() -> u64 {
    LOG_QUEUE.counts().lost
}

/// Waits briefly for all queued lines to be written. Call this before the process exits.
pub fn flush() {
    if WRITER_STARTED.load(Ordering::Acquire) {
        LOG_QUEUE.wait_until_written(FLUSH_TIMEOUT);
    }
}

/// Tries to flush the queued lines, then aborts the process.
pub fn abort() -> ! {
    flush();
    std::process::abort()
}
