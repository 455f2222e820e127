//! The records that the registry keeps, such as workers, pools and leases, and the rules that belong to each of them.

pub mod account;
pub(crate) mod activity;
pub mod agent;
pub mod failure_policy;
pub mod group;
pub(crate) mod handover;
pub mod health;
pub mod host;
pub(crate) mod inheritance;
pub mod job;
pub mod lease;
pub mod lineage;
pub mod plan;
pub mod pool;
pub(crate) mod recent_jobs;
pub mod request;
pub mod statistics;
pub mod worker;
