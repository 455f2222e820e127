//! Finds the hosts that cannot build their pool's root.

use std::cmp::Reverse;

use super::{Detail, Need, NeedKind};
use crate::id::{AgentId, PoolId};
use crate::model::worker::StateKind;
use crate::store::state::State;

impl State {
    /// Returns a problem if the agent's host cannot build the pool's root.
    pub(super) fn root_need(&self, pool: &PoolId, agent: &AgentId) -> Option<Need> {
        self.pool(pool)?.spec.plan.root()?;
        let workers = self.workers_of(agent).filter(|worker| worker.id.pool == *pool);
        let workers = workers.filter(|worker| worker.session.is_some() && worker.state.kind() != StateKind::Retired);
        // A busy worker's report is as old as its job, so only the agent's latest report counts.
        let worker = workers.min_by_key(|worker| Reverse(worker.closed.as_ref().map(|closed| closed.revision)))?;

        Some(Need {
            kind: NeedKind::RootBuildFailed,
            pool: pool.clone(),
            subject: self.host_name(worker),
            detail: Detail::Text(worker.extensions().root_failure.as_ref()?.0.as_str().into()),
            worker: None,
            count: 1,
            since: None,
        })
    }
}
