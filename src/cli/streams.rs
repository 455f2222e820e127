//! The two streams of a command: results go to stdout, notes and errors to stderr. All that is written goes through here.
//!
//! A reader that goes away has what it wanted, so that the command ends quietly. What else keeps a result from being written
//! is an error. Where stderr takes nothing, only the exit status says how it went.
//!
//! Never here: what is written.

use std::fmt::Display;
use std::io::Write as _;

use remuda_daemon::escape;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use tokio::sync::oneshot;

use crate::failure::Failure;

/// Writes to stdout as it is.
pub(crate) fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| Failure::from_stdout_error(&error))
}

/// Writes lines to stdout, for people or programs; none for an empty text. No terminal obeys what is in them.
pub(crate) fn line(text: &str) -> Result<(), Failure> {
    if text.is_empty() { Ok(()) } else { write(format!("{}\n", escape::lines(text)).as_bytes()) }
}

/// Waits until stdout has no reader any more. A command that prints rarely would learn that only from its next line.
pub(crate) async fn unread() {
    let (tell, told) = oneshot::channel();
    // The thread ends with the process.
    std::thread::spawn(move || {
        // Asked for nothing, it returns only where the other end is closed.
        let mut polled = [PollFd::from_borrowed_fd(rustix::stdio::stdout(), PollFlags::empty())];
        loop {
            match rustix::event::poll(&mut polled, None) {
                Err(Errno::INTR) => {}
                Err(_) => return,
                Ok(_) => {
                    let _ = tell.send(());
                    return;
                }
            }
        }
    });
    if told.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Writes a note to stderr. Its further lines are indented: only its first one can look like one of ours.
pub(crate) fn note(text: impl Display) {
    let text = text.to_string();
    let lines = escape::lines(text.trim_end()).into_owned().replace('\n', "\n       ");
    crate::terminal::erase_status();
    remuda_daemon::log::say(&lines);
}
