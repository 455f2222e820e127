//! Small utilities that depend on no other part of the server.

pub(crate) mod bounded_listener;
pub(crate) mod descriptors;
pub(crate) mod incremental_sync;
pub(crate) mod message_budget;
pub(crate) mod method;
pub(crate) mod metrics;
pub(crate) mod ring;
pub(crate) mod rocksdb_format;
pub(crate) mod ticks;
