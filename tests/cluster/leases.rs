//! Tests of leasing, cleaning and health checks with real agents.

pub(crate) mod agent_restarts;
pub(crate) mod by_job;
pub(crate) mod caches;
pub(crate) mod containment;
pub(crate) mod failure_policy;
pub(crate) mod health;
pub(crate) mod operators;
pub(crate) mod shared_leftovers;
pub(crate) mod slow_return;
pub(crate) mod stale_agent;
