//! Decides which waiting job is served next and which workers suit it. `apply` makes the resulting grants.

pub mod affinity;
pub(crate) mod cache_resets;
pub mod capacity;
pub(crate) mod demand;
pub(crate) mod hosts;
pub mod queue;
pub mod selector;
pub mod sharing;
pub mod waiter;
