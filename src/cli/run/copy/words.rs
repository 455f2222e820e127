//! What is said of files that were not copied, or not as they were: a line for each.
//!
//! The only line of a copy that failed is its error. So the first one is kept back until there is another.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::failure::Failure;
use crate::streams::note;

/// Clones are the same.
#[derive(Debug, Clone, Default)]
pub(super) struct CopyErrors(Arc<Mutex<Said>>);

#[derive(Debug, Default)]
struct Said {
    first: Option<String>,
    lines: u64,
}

impl CopyErrors {
    pub(super) fn say(&self, line: String) {
        let mut said = self.0.lock();
        said.lines += 1;
        if said.lines == 1 {
            said.first = Some(line);
            return;
        }
        if let Some(first) = said.first.take() {
            note(first);
        }
        note(line);
    }

    /// Whether nothing was said.
    pub(super) fn is_silent(&self) -> bool {
        self.0.lock().lines == 0
    }

    /// The end of a copy. `has_failed`: some file was not copied.
    pub(super) fn end(&self, has_failed: bool) -> Result<(), Failure> {
        let first = self.0.lock().first.take();
        match first {
            Some(line) if has_failed => return Err(Failure::other(line)),
            Some(line) => note(format_args!("warning: {line}")),
            None => {}
        }
        if has_failed { Err(Failure::other("not everything was copied: see above")) } else { Ok(()) }
    }
}
