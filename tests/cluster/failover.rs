//! Tests that kill, pause or partition replicas.

pub(crate) mod clocks;
pub(crate) mod crash_points;
pub(crate) mod faulty_replicas;
pub(crate) mod restarts;
pub(crate) mod retried_writes;
pub(crate) mod scenarios;
pub(crate) mod stopped_leader;
pub(crate) mod streams;
