//! Combines a pool's replicated state with the condition of the replicas, for both the API and the metrics.

use remuda_registry::needs::{Detail, Need, NeedKind, PoolStatus, PoolVerdict};
use remuda_registry::{LogTime, PoolId, State};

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
