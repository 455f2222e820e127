//! Measurements on the demo's cluster: returns, failover, blocked logs, and the cost of busy and idle processes.

pub(crate) mod cost;
pub(crate) mod failover;
pub(crate) mod figures;
mod latencies;
mod load;
pub(crate) mod logs;
pub(crate) mod rest;
pub(crate) mod setup;
