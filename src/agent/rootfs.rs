//! Manages this host's fresh roots, which are disposable root file systems for jobs: each pool's template, and the
//! roots created from it for workers.
//!
//! ```text
//!   `keeper`, one task per pool:   `freshness`: outdated? ──> `fetch`, `source`, `snapshot` ──> `builder`: prepare, test
//!                                  ──> `store`: the pool's current template
//!   `lease`:                       current template ──> a root for a free worker, or for a lease that has none
//!   `requested`:                   a job's own image, or no network ──> a root for that lease
//!   `waiting`:                     a free worker's root is broken ──> the worker is checked again
//! ```
//!
//! `sandbox::root` mounts and enters a root, and ordinary cleaning removes it.

mod builder;
mod fetch;
mod freshness;
mod host_directories;
mod host_limits;
mod keeper;
pub(crate) mod lease;
mod owners;
pub(crate) mod requested;
mod snapshot;
mod source;
mod store;
mod waiting;

pub(crate) use keeper::{RootCheck, RootReport, TemplateManager};
pub(crate) use store::discard_unused_templates;
