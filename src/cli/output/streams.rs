//! Writes a command's results to stdout, and its notes and errors to stderr. All output goes through this module.
//!
//! A closed stdout pipe ends the command quietly, because its reader has all it wanted. Any other failure to write a
//! result is an error. If stderr cannot be written, only the exit status reports the outcome.

use std::fmt::Display;
use std::io::Write as _;

use remuda_daemon::escape;
use remuda_wire::redact::redact_secrets;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use tokio::sync::oneshot;

use crate::error::Failure;

/// Writes raw bytes to stdout and flushes them.
pub(crate) fn write_stdout(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| Failure::from_stdout_error(&error))
}

/// Writes `text` and a newline to stdout, escaping terminal control characters. Writes nothing if `text` is empty.
pub(crate) fn print_line(text: &str) -> Result<(), Failure> {
    if text.is_empty() { Ok(()) } else { write_stdout(format!("{}\n", escape::lines(text)).as_bytes()) }
}

/// Waits until the reader of stdout closes it. A command that prints rarely would otherwise only notice at its next
/// write.
pub(crate) async fn wait_for_stdout_close() {
    let (sender, receiver) = oneshot::channel();
    // The thread lives until the process exits.
    std::thread::spawn(move || {
        // With no events requested, `poll` only returns when the other end is closed.
        let mut polled = [PollFd::from_borrowed_fd(rustix::stdio::stdout(), PollFlags::empty())];
        loop {
            match rustix::event::poll(&mut polled, None) {
                Err(Errno::INTR) => {}
                Err(_) => return,
                Ok(_) => {
                    let _ = sender.send(());
                    return;
                }
            }
        }
    });
    if receiver.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Writes a message to stderr. Continuation lines are indented, so that untrusted text cannot pose as a message of
/// ours. Secrets are redacted.
pub(crate) fn print_note(text: impl Display) {
    let text = text.to_string();
    let lines = escape::lines(&redact_secrets(text.trim_end())).into_owned().replace('\n', "\n       ");
    crate::output::terminal::erase_status_line();
    remuda_daemon::log::say(&lines);
}

/// Prints a note like [`print_note`], but does not block the task's other futures while standard error is full.
pub(crate) async fn print_note_in_background(text: String) {
    let _ = tokio::task::spawn_blocking(move || print_note(text)).await;
}
