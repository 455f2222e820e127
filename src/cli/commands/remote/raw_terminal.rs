//! Puts the local terminal in raw mode and sends every keystroke, including Ctrl-C, to a shell on a worker.
//!
//! As in `ssh`, typing `~.` at the start of a line disconnects, and `~~` sends a single `~`. The reader thread detects
//! these escapes itself, so that they also work when the shell is unresponsive.
//!
//! # Invariants
//!
//! * The terminal's settings are restored when the guard is dropped.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use remuda_client::Error;
use remuda_client::execution::Execution;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use tokio::sync::{mpsc, oneshot};

use super::input::may_read_terminal;
use super::output_writer::wait_until_ready;

/// The number of bytes read from the terminal at a time, which is enough for a pasted page.
const TERMINAL_READ_BYTES: usize = 4096;
/// The maximum number of reads waiting to be sent. This is more than anyone types at an unresponsive shell, and any
/// excess stays in the terminal.
const MAX_QUEUED_READS: usize = 4096;
/// The byte that Ctrl-C sends.
const CTRL_C: u8 = 0x03;

/// A guard that keeps the terminal in raw mode and restores its settings on drop.
#[derive(Debug)]
pub(crate) struct RawTerminal {
    before: Termios,
}

impl RawTerminal {
    /// Switches our terminal to raw mode. Also returns any lines that were typed ahead, which must be sent first.
    pub(crate) fn new() -> Result<(Self, Vec<u8>), Errno> {
        let stdin = rustix::stdio::stdin();
        let terminal = Self { before: rustix::termios::tcgetattr(stdin)? };
        let typed_ahead = take_typed_lines(stdin, &terminal.before)?;
        make_raw()?;
        Ok((terminal, typed_ahead))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = rustix::termios::tcsetattr(rustix::stdio::stdin(), OptionalActions::Now, &self.before);
    }
}

/// A guard that keeps the terminal from echoing what the user types.
#[derive(Debug)]
pub(crate) struct HiddenInput;

impl HiddenInput {
    /// Turns the echo off. Returns `None` if it is already off, or if another program controls the terminal.
    pub(crate) fn new() -> Option<Self> {
        if set_echo(false) { Some(Self) } else { None }
    }
}

impl Drop for HiddenInput {
    fn drop(&mut self) {
        set_echo(true);
    }
}

/// Turns the terminal's echo on or off, unless another program controls the terminal. Returns `true` if it has changed.
fn set_echo(is_on: bool) -> bool {
    let stdin = rustix::stdio::stdin();
    let Ok(mut modes) = rustix::termios::tcgetattr(stdin) else { return false };
    if modes.local_modes.contains(LocalModes::ECHO) == is_on || !may_read_terminal(stdin) {
        return false;
    }
    modes.local_modes.set(LocalModes::ECHO, is_on);
    rustix::termios::tcsetattr(stdin, OptionalActions::Now, &modes).is_ok()
}

/// Reads the complete lines that the user typed before the terminal is switched to raw mode, including each Ctrl-D that
/// ended one. Reading them after the switch would turn each Ctrl-D into a NUL, which is how the kernel stores it.
fn take_typed_lines(terminal: BorrowedFd<'_>, modes: &Termios) -> Result<Vec<u8>, Errno> {
    let mut typed = Vec::new();
    if !modes.local_modes.contains(LocalModes::ICANON) {
        return Ok(typed);
    }

    // From here on Ctrl-D is an ordinary character, so one that arrives before raw mode is not lost either.
    let mut without_eof = modes.clone();
    without_eof.special_codes[SpecialCodeIndex::VEOF] = 0;
    rustix::termios::tcsetattr(terminal, OptionalActions::Now, &without_eof)?;

    let mut line = [0; TERMINAL_READ_BYTES];
    // The terminal buffers no more than this, so the loop reads every line typed before the mode change.
    while typed.len() < TERMINAL_READ_BYTES {
        let mut polled = [PollFd::from_borrowed_fd(terminal, PollFlags::IN)];
        let ready = rustix::event::poll(&mut polled, Some(&Timespec::default()));
        if ready.is_err() || polled[0].revents() != PollFlags::IN {
            break;
        }

        let Ok(count) = rustix::io::read(terminal, &mut line) else { break };
        typed.extend(&line[..count]);
        if !line[..count].ends_with(b"\n") {
            typed.push(modes.special_codes[SpecialCodeIndex::VEOF]);
        }
    }
    Ok(typed)
}

/// Puts the terminal in raw mode. Call this again after the process is resumed, because the parent shell has reset the
/// terminal.
pub(crate) fn make_raw() -> Result<(), Errno> {
    let stdin = rustix::stdio::stdin();
    let mut modes = rustix::termios::tcgetattr(stdin)?;
    modes.make_raw();
    rustix::termios::tcsetattr(stdin, OptionalActions::Now, &modes)
}

/// Returns the terminal's size as rows and columns, or 24 by 80 if it is unknown.
pub(crate) fn terminal_size() -> (u16, u16) {
    let size = rustix::termios::tcgetwinsize(rustix::stdio::stdin());
    let size = size.or_else(|_| rustix::termios::tcgetwinsize(rustix::stdio::stdout())).ok();
    let size = size.filter(|size| size.ws_row > 0 && size.ws_col > 0);
    size.map_or((24, 80), |size| (size.ws_row, size.ws_col))
}

/// Sends keystrokes to the command's terminal until the input ends. Signals `leave` when the user types the disconnect
/// escape, and sets `typed_ctrl_c` once Ctrl-C is typed.
pub(crate) async fn forward_keys(
    execution: Arc<Execution>,
    typed_ahead: Vec<u8>,
    leave: oneshot::Sender<()>,
    typed_ctrl_c: &AtomicBool,
) {
    let (send, mut chunks) = mpsc::channel(MAX_QUEUED_READS);
    // The thread lives until the process exits, because a blocking read cannot be cancelled.
    std::thread::spawn(move || read_keystrokes(rustix::stdio::stdin(), typed_ahead, &send, leave));
    let mut offset = None;
    while let Some(mut typed) = chunks.recv().await {
        // Batch everything that was typed during the previous call.
        while let Ok(more) = chunks.try_recv() {
            typed.extend(more);
        }
        typed_ctrl_c.fetch_or(typed.contains(&CTRL_C), Ordering::Relaxed);
        // On failure, the command has exited or the output stream will report the problem.
        offset = write_keys(&execution, offset, &typed).await.ok();
    }
}

/// Writes keystrokes to the command's input at `offset` and returns the next offset. If `offset` is `None`, it is
/// fetched from the agent, because an earlier session may have written input.
async fn write_keys(execution: &Execution, offset: Option<u64>, typed: &[u8]) -> Result<u64, Error> {
    let offset = match offset {
        Some(offset) => offset,
        None => execution.written().await?,
    };
    execution.write(offset, typed, false).await
}

fn read_keystrokes(
    terminal: BorrowedFd<'_>,
    typed_ahead: Vec<u8>,
    send: &mpsc::Sender<Vec<u8>>,
    leave: oneshot::Sender<()>,
) {
    let mut escape = DisconnectEscapeDetector::default();
    let mut buffer = [0_u8; TERMINAL_READ_BYTES];
    let next_keys = || {
        while wait_until_ready(terminal, PollFlags::IN).is_ok() && !send.is_closed() {
            match rustix::io::read(terminal, &mut buffer) {
                Err(Errno::INTR | Errno::AGAIN) => {}
                Ok(0) | Err(_) => break,
                Ok(count) => return Some(buffer[..count].to_vec()),
            }
        }
        None
    };

    for typed in std::iter::once(typed_ahead).chain(std::iter::from_fn(next_keys)) {
        let Some(keys) = escape.filter_keys(&typed) else {
            let _ = leave.send(());
            return;
        };
        if !keys.is_empty() && send.blocking_send(keys).is_err() {
            return;
        }
    }
}

/// Detects the disconnect escape, `~.` at the start of a line.
#[derive(Debug, Default)]
struct DisconnectEscapeDetector {
    position: LinePosition,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum LinePosition {
    #[default]
    Begin,
    Tilde,
    Within,
}

impl DisconnectEscapeDetector {
    /// Returns the keystrokes to send to the command, or `None` if the user typed the disconnect escape.
    fn filter_keys(&mut self, typed: &[u8]) -> Option<Vec<u8>> {
        let mut passed = Vec::with_capacity(typed.len() + 1);
        for key in typed {
            match (self.position, key) {
                (LinePosition::Begin, b'~') => {
                    self.position = LinePosition::Tilde;
                    continue;
                }
                (LinePosition::Tilde, b'.') => return None,
                // `~~` sends a single tilde.
                (LinePosition::Tilde, b'~') => {}
                (LinePosition::Tilde, _) => passed.push(b'~'),
                (LinePosition::Begin | LinePosition::Within, _) => {}
            }
            passed.push(*key);
            self.position = if matches!(key, b'\r' | b'\n') { LinePosition::Begin } else { LinePosition::Within };
        }
        Some(passed)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn escape_disconnects_from_an_unresponsive_shell() {
        let (terminal, mut keys) = std::io::pipe().unwrap();
        let (send, _untaken) = mpsc::channel(MAX_QUEUED_READS);
        let (leave, mut left) = oneshot::channel();
        keys.write_all(b"ls\r~.").unwrap();
        read_keystrokes(terminal.as_fd(), Vec::new(), &send, leave);
        assert_eq!(left.try_recv(), Ok(()));
    }

    #[test]
    fn tilde_dot_disconnects_only_at_line_start() {
        let typed = |chunks: &[&str]| {
            let mut escape = DisconnectEscapeDetector::default();
            let passed = chunks.iter().map(|chunk| escape.filter_keys(chunk.as_bytes()));
            passed.collect::<Option<Vec<_>>>().map(|passed| String::from_utf8(passed.concat()).unwrap())
        };
        for (chunks, passed) in [
            (&["ls ~.\r"][..], Some("ls ~.\r")),
            (&["~", "/x\r"], Some("~/x\r")),
            (&["~~.\r"], Some("~.\r")),
            (&["\r~~~"], Some("\r~~")),
            (&["~."], None),
            (&["ls\r~", "."], None),
        ] {
            assert_eq!(typed(chunks).as_deref(), passed, "{chunks:?}");
        }
    }
}
