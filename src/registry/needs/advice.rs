//! Finds what an operator should know about a pool, but may have chosen on purpose.

use super::{Detail, Need, NeedKind};
use crate::id::{PoolId, WorkerId};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// How long the processes that a cleaning did not wait for are reported.
const OUTSIDE_PROCESSES_REPORTED_FOR: Millis = Millis::hours(1);

impl State {
    /// Reports the processes that one of a pool's recent cleanings found but did not wait for.
    pub fn pool_advice(&self, pool: &PoolId, now: LogTime) -> Option<Need> {
        let seen = self.activity.get(pool)?.extensions.outside_processes.as_ref()?;
        let is_current = now < seen.at + OUTSIDE_PROCESSES_REPORTED_FOR && !self.pool(pool)?.spec.waits_for_processes();

        is_current.then(|| Need {
            kind: NeedKind::OutsideProcesses,
            pool: pool.clone(),
            subject: seen.worker.clone(),
            detail: Detail::Text(seen.evidence.0.as_str().into()),
            worker: Some(WorkerId::new(pool.clone(), seen.worker.clone())),
            count: 1,
            since: Some(seen.at),
        })
    }
}
