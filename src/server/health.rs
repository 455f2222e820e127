//! Health checks for the cluster and for this replica. The health of workers belongs to the registry.
//!
//! ```text
//!   members' status, settings, state ──> monitor ──┬─> cluster    ──> GetClusterStatus, remuda_health{check}
//!   this replica ──────────────────────────────────┴─> readiness  ──> /readyz, grpc.health.v1, readiness_log
//! ```
//!
//! `leaders` and `host` only collect information for display. Stopping a broken replica is left to
//! `tasks::watchdog` and `tasks::digest`.
//!
//! # Invariants
//! * Each check is a pure function of a plain struct of facts.

pub mod cluster;
pub mod host;
pub mod leaders;
pub mod monitor;
pub mod readiness;
pub(crate) mod readiness_log;

use remuda_registry::needs::{Detail, Need, NeedKind, PoolStatus, PoolVerdict};
use remuda_registry::{LogTime, PoolId, State};

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckResult {
    /// The check found no problem.
    Passed,
    /// The check found a problem that does not prevent operation.
    Warning(String),
    /// The check found that something is broken.
    Failed(String),
}

/// Returns a pool's verdict, or `None` if the pool does not exist. Unless some replica `accepts_leases`, no job can
/// start, whatever the replicated state says.
pub(crate) fn pool_verdict(state: &State, pool: &PoolId, now: LogTime, accepts_leases: bool) -> Option<PoolVerdict> {
    let mut verdict = state.pool_verdict(pool, now)?;
    if !accepts_leases {
        verdict.status = PoolStatus::Unable;
        verdict.needs.push(Need {
            kind: NeedKind::ReplicasFull,
            pool: pool.clone(),
            subject: "".into(),
            detail: Detail::Text("every replica is low on disk space".into()),
            worker: None,
            count: 1,
            since: None,
        });
    }
    Some(verdict)
}
