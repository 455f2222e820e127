//! Output features for interactive use: terminal detection, tables cut to the terminal's width, and a status line.
//!
//! # Invariants
//!
//! * None of this affects output to pipes or files, so scripts see the same output however they are started.

use std::io::{IsTerminal as _, Write as _, stderr, stdin, stdout};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use remuda_daemon::escape;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

use crate::os::is_in_foreground;

/// The control sequence that returns to the start of the line and erases it.
const ERASE_LINE: &str = "\r\x1b[K";
/// The width assumed for a terminal that does not report one.
const DEFAULT_COLUMNS: usize = 80;

/// Whether a status line is currently displayed, and must be erased before the next note.
static STATUS_LINE_SHOWN: AtomicBool = AtomicBool::new(false);

/// Returns `true` if the command is run interactively, meaning that both stdin and stderr are terminals.
pub(crate) fn is_interactive_session() -> bool {
    stdin().is_terminal() && stderr_is_terminal()
}

/// Returns `true` if stderr is a terminal.
pub(crate) fn stderr_is_terminal() -> bool {
    stderr().is_terminal()
}

/// Returns `true` if stdout is a terminal.
pub(crate) fn stdout_is_terminal() -> bool {
    stdout().is_terminal()
}

fn terminal_width(stream: impl AsFd) -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    Some(size.ws_col.into()).filter(|columns| *columns > 0)
}

/// Truncates a table's lines to the terminal's width, if stdout is a terminal. The first column is never cut, because
/// users copy names from it.
pub(crate) fn fit_to_terminal_width(table: &str) -> String {
    let Some(columns) = terminal_width(stdout()) else { return table.to_owned() };
    let name = |line: &str| line.split("  ").next().unwrap_or_default().width();
    table.lines().map(|line| truncate(line, columns.max(name(line) + 2))).collect::<Vec<_>>().join("\n")
}

fn truncate(line: &str, columns: usize) -> String {
    if line.width() <= columns {
        return line.to_owned();
    }
    let mut taken = 0;
    let fits = |character: &char| {
        taken += character.width().unwrap_or(0);
        taken < columns
    };
    line.chars().take_while(fits).chain(['…']).collect()
}

/// A status line on stderr that is updated in place and erased on drop.
#[derive(Debug, Default)]
pub(crate) struct StatusLine {
    shown: String,
}

impl StatusLine {
    /// Replaces the status line with `text`. Does nothing in the background, where it would overwrite what the user is
    /// typing.
    pub(crate) fn show(&mut self, text: &str) {
        let can_erase = std::env::var_os("TERM").is_none_or(|kind| kind != "dumb");
        let is_shown = self.shown == text && STATUS_LINE_SHOWN.load(Ordering::Relaxed);
        if is_shown || !stderr_is_terminal() || !is_in_foreground() {
            return;
        }
        if can_erase {
            // Leave the last column empty, because filling it makes some terminals wrap.
            let line = truncate(&escape::line(text), terminal_width(stderr()).unwrap_or(DEFAULT_COLUMNS) - 1);
            STATUS_LINE_SHOWN.store(true, Ordering::Relaxed);
            let _ = stderr().write_all(format!("{ERASE_LINE}{line}").as_bytes());
        } else if self.shown.is_empty() {
            crate::output::streams::print_note(text);
        }
        text.clone_into(&mut self.shown);
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        erase_status_line();
    }
}

/// Erases the status line, if one is displayed, to make room for a note.
pub(crate) fn erase_status_line() {
    if STATUS_LINE_SHOWN.swap(false, Ordering::Relaxed) {
        let _ = stderr().write_all(ERASE_LINE.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_by_display_width() {
        assert_eq!(truncate("abcd", 4), "abcd");
        assert_eq!(truncate("abcde", 4), "abc…");
        assert_eq!(truncate("日本語です", 6), "日本…");
        assert_eq!(truncate("abc", 0), "…");
    }
}
