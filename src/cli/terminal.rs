//! What differs where a person watches: short answers, tables that fit, a line that says what a command waits for.
//!
//! Invariants
//! * In pipes and files nothing of this shows, so that scripts see the same whoever starts them.
//!
//! Never here: what is said.

use std::io::{IsTerminal as _, Write as _, stderr, stdin, stdout};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use remuda_daemon::escape;
use unicode_width::{UnicodeWidthChar as _, UnicodeWidthStr as _};

use crate::signals::is_in_front;

/// To the beginning of the line, which is erased.
const ERASE: &str = "\r\x1b[K";
/// Columns of a terminal that does not say.
const USUAL: usize = 80;

/// A status line stands where the next note goes.
static HAS_STATUS: AtomicBool = AtomicBool::new(false);

/// Whether somebody types this command, and sees its notes.
pub(crate) fn is_typed() -> bool {
    stdin().is_terminal() && shows_notes()
}

/// Whether a person reads standard error.
pub(crate) fn shows_notes() -> bool {
    stderr().is_terminal()
}

/// Whether a person reads standard output.
pub(crate) fn shows_results() -> bool {
    stdout().is_terminal()
}

fn columns(stream: impl AsFd) -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    Some(size.ws_col.into()).filter(|columns| *columns > 0)
}

/// A table whose lines are cut to the width of the terminal, if there is one. The first column stays whole, since names are typed
/// again.
pub(crate) fn fitted(table: &str) -> String {
    let Some(columns) = columns(stdout()) else { return table.to_owned() };
    let name = |line: &str| line.split("  ").next().unwrap_or_default().width();
    table.lines().map(|line| cut(line, columns.max(name(line) + 2))).collect::<Vec<_>>().join("\n")
}

fn cut(line: &str, columns: usize) -> String {
    if line.width() <= columns {
        return line.to_owned();
    }
    let mut taken = 0;
    let fits = |letter: &char| {
        taken += letter.width().unwrap_or(0);
        taken < columns
    };
    line.chars().take_while(fits).chain(['…']).collect()
}

/// A line on standard error that is renewed in place, and erased at the end.
#[derive(Debug, Default)]
pub(crate) struct StatusLine {
    shown: String,
}

impl StatusLine {
    /// Shows a text in place of the last one. Not from the background, where it would overwrite what somebody types.
    pub(crate) fn show(&mut self, text: &str) {
        let can_erase = std::env::var_os("TERM").is_none_or(|kind| kind != "dumb");
        let is_shown = self.shown == text && HAS_STATUS.load(Ordering::Relaxed);
        if is_shown || !shows_notes() || !is_in_front() {
            return;
        }
        if can_erase {
            // A line that fills the last column wraps on some terminals.
            let line = cut(&escape::line(text), columns(stderr()).unwrap_or(USUAL) - 1);
            HAS_STATUS.store(true, Ordering::Relaxed);
            let _ = stderr().write_all(format!("{ERASE}{line}").as_bytes());
        } else if self.shown.is_empty() {
            crate::streams::note(text);
        }
        text.clone_into(&mut self.shown);
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        erase_status();
    }
}

/// Makes room for a note.
pub(crate) fn erase_status() {
    if HAS_STATUS.swap(false, Ordering::Relaxed) {
        let _ = stderr().write_all(ERASE.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut_by_the_columns_that_they_take() {
        assert_eq!(cut("abcd", 4), "abcd");
        assert_eq!(cut("abcde", 4), "abc…");
        assert_eq!(cut("日本語です", 6), "日本…");
        assert_eq!(cut("abc", 0), "…");
    }
}
