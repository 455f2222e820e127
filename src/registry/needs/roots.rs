//! Finds the hosts that cannot build their pool's root.

use std::collections::BTreeSet;

use super::{Detail, MAX_LISTED_PROBLEMS, Need, NeedKind};
use crate::id::{PoolId, WorkerId};
use crate::model::worker::StateKind;
use crate::store::state::State;

impl State {
    /// Returns one problem for each host that cannot build the pool's root. Unlike [`Self::pool_verdict`], this reads
    /// every worker of a pool with fresh roots.
    pub fn root_needs(&self, pool: &PoolId) -> Vec<Need> {
        let has_roots = self.pool(pool).is_some_and(|pool| pool.spec.plan.root().is_some());
        let workers = self.workers.range(WorkerId::new(pool.clone(), "")..).map(|(_, worker)| worker);
        let workers = workers.take_while(|worker| has_roots && worker.id.pool == *pool);
        let failed = workers.filter(|worker| worker.extensions().root_failure.is_some());
        let agents: BTreeSet<_> = failed.map(|worker| &worker.agent).collect();

        let workers = agents.into_iter().flat_map(|agent| self.workers_of(agent));
        let mut workers: Vec<_> = workers.filter(|worker| worker.id.pool == *pool).collect();
        workers.retain(|worker| worker.session.is_some() && worker.state.kind() != StateKind::Retired);

        // A busy worker's report is as old as its job, so only each agent's latest report counts.
        workers.sort_by_key(|&it| (&it.agent, std::cmp::Reverse(it.closed.as_ref().map(|closed| closed.revision))));
        workers.dedup_by_key(|&mut worker| &worker.agent);

        let problems = workers.into_iter().filter_map(|worker| {
            let detail = Detail::Text(worker.extensions().root_failure.as_ref()?.0.as_str().into());
            let subject = self.host_name(worker);
            Some(Need {
                kind: NeedKind::RootBuildFailed,
                pool: pool.clone(),
                subject,
                detail,
                worker: None,
                count: 1,
                since: None,
            })
        });
        problems.take(MAX_LISTED_PROBLEMS).collect()
    }
}
