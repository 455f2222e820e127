//! Reports the files that a copy skipped or altered, one line per file.
//!
//! If a failed copy has only one such line, that line becomes its error message. The first line is therefore held back
//! until a second one arrives.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::Failure;
use crate::output::streams::print_note;

/// Collects the per-file problems of a copy. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopyErrors(Arc<Mutex<CopyErrorState>>);

#[derive(Debug, Default)]
struct CopyErrorState {
    first: Option<String>,
    lines: u64,
}

impl CopyErrors {
    pub(crate) fn report(&self, line: String) {
        let mut messages = self.0.lock();
        messages.lines += 1;
        if messages.lines == 1 {
            messages.first = Some(line);
            return;
        }
        if let Some(first) = messages.first.take() {
            print_note(first);
        }
        print_note(line);
    }

    /// Returns `true` if no problems have been reported.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().lines == 0
    }

    /// Returns the final result of a copy, which is an error if some file was not copied (`has_failed`). If exactly one
    /// problem was reported, it becomes that error's message, or is printed as a warning if the copy succeeded.
    pub(crate) fn finish(&self, has_failed: bool) -> Result<(), Failure> {
        if has_failed {
            return Err(self.failure());
        }
        if let Some(line) = self.0.lock().first.take() {
            print_note(format_args!("warning: {line}"));
        }
        Ok(())
    }

    /// Returns the error of a copy that has failed.
    pub(crate) fn failure(&self) -> Failure {
        let first = self.0.lock().first.take();
        Failure::other(first.unwrap_or_else(|| "some files were not copied: see the messages above".to_owned()))
    }
}
