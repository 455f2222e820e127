//! The kinds.
//!
//! Never here: how they are tried.

mod around;
pub(crate) mod checks;
mod files;
mod ipc;
mod mounts;
mod processes;
mod roots;

use crate::kind::Kind;

/// Every kind.
pub(crate) fn all() -> Vec<Kind> {
    [processes::KINDS, files::KINDS, mounts::KINDS, ipc::KINDS, around::KINDS, checks::KINDS, roots::KINDS].concat()
}
