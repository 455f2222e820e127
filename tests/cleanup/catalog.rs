//! The catalog of dirty jobs, grouped by what they leave behind.

mod around;
pub(crate) mod checks;
mod files;
mod ipc;
mod mounts;
pub(crate) mod processes;
mod roots;

use crate::kind::Kind;

/// Returns every kind of dirty job.
pub(crate) fn all() -> Vec<Kind> {
    [processes::KINDS, files::KINDS, mounts::KINDS, ipc::KINDS, around::KINDS, checks::KINDS, roots::KINDS].concat()
}
