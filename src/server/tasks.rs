//! The background tasks that run for as long as a replica does.

pub mod backups;
pub mod coordinator;
pub(crate) mod digest;
pub mod liveness;
pub mod renewals;
pub mod waiting_calls;
pub(crate) mod watchdog;
