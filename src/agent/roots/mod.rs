//! Fresh roots on this host: the templates of pools, and the roots that are made from them for workers.
//!
//! ```text
//!   `keeper`, a task for each pool:   `source`, `snapshot` ──> `builder`: prepare, trial ──> `store`: the pool's current template
//!   `lease`:                          current template ──> a root for a free worker, or for a lease that has none
//! ```
//!
//! Never here: how a root is mounted and entered, see `sandbox::root`; how it is removed, which is ordinary cleaning.

mod builder;
mod keeper;
pub(crate) mod lease;
mod snapshot;
mod source;
mod store;

pub(crate) use keeper::Templates;
pub(crate) use store::discard_unused;
