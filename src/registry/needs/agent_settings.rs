//! Finds the workers whose entries in their agents' settings need an operator's attention.

use std::collections::BTreeMap;

use super::{Detail, MAX_LISTED_PROBLEMS, Need, NeedKind};
use crate::id::{PoolId, WorkerId};
use crate::model::health::Thresholds;
use crate::model::pool::Pool;
use crate::model::worker::{StateKind, Worker};
use crate::store::state::State;

/// The maximum number of workers that one problem names.
const MAX_NAMED_WORKERS: usize = 4;

impl State {
    /// Returns `true` if a pool has workers and thresholds other than the defaults, but these apply to none of them.
    pub fn has_unused_thresholds(&self, pool: &Pool) -> bool {
        if pool.spec.thresholds == Thresholds::default() {
            return false;
        }

        let first = WorkerId { pool: pool.id.clone(), name: "".into() };
        let workers = self.workers.range(first..).map(|(_, worker)| worker);
        let workers = workers.take_while(|worker| worker.id.pool == pool.id);
        let mut agents = workers.filter_map(|worker| self.agents.get(&worker.agent)).peekable();
        agents.peek().is_some() && !agents.any(|agent| agent.is_host_measured(&pool.spec, self.feature_level()))
    }

    /// Returns the problems with agents' settings in the pools that `is_visible` selects. Unlike
    /// [`Self::pool_verdict`], this reads every lease-only worker.
    pub fn agent_settings_needs(&self, is_visible: &dyn Fn(&PoolId) -> bool) -> Vec<Need> {
        let is_listed = |worker: &&Worker| {
            let is_in_use = worker.session.is_some() || worker.lease().is_some();
            is_in_use && worker.state.kind() != StateKind::Retired && is_visible(&worker.id.pool)
        };

        let mut by_annotations = BTreeMap::<_, Vec<&Worker>>::new();
        for (agent, _) in self.agents.iter().filter(|(_, agent)| agent.is_lease_only()) {
            for worker in self.workers_of(agent).filter(|worker| !worker.annotations.is_empty()).filter(is_listed) {
                by_annotations.entry(&worker.annotations).or_default().push(worker);
            }
        }
        let shared = by_annotations.values().filter_map(|workers| shared_resource_problem(workers));

        let misplaced = self.index.pool_changes.iter().filter_map(|id| self.workers.get(id));
        let misplaced = misplaced.filter(is_listed).filter_map(pool_change_problem);
        shared.take(MAX_LISTED_PROBLEMS).chain(misplaced.take(MAX_LISTED_PROBLEMS)).collect()
    }
}

/// Reports workers that have identical annotations, unless each of them names its resource.
fn shared_resource_problem(workers: &[&Worker]) -> Option<Need> {
    let unnamed = workers.iter().find(|worker| worker.resource().is_none()).filter(|_| workers.len() > 1)?;
    let names: Vec<_> = workers.iter().take(MAX_NAMED_WORKERS).map(|worker| worker.id.to_string()).collect();
    let others = if workers.len() > names.len() { " and others" } else { "" };
    let text = format!(
        "{}{others} have identical annotations, so two jobs may get one resource; set `resource` for each of them",
        names.join(", ")
    );

    Some(Need {
        kind: NeedKind::ResourceShared,
        pool: unnamed.id.pool.clone(),
        subject: "".into(),
        detail: Detail::Text(text.into()),
        worker: None,
        count: workers.len() as u64,
        since: None,
    })
}

fn pool_change_problem(worker: &Worker) -> Option<Need> {
    let id = &worker.id;
    let wanted = worker.extensions().configured_pool.as_ref()?;
    let text = format!(
        "stays in pool {}, although its settings name {wanted}; run `remuda worker retire {id}`, then restart \
         its agent",
        id.pool
    );

    Some(Need {
        kind: NeedKind::PoolChangePending,
        pool: id.pool.clone(),
        subject: id.name.clone(),
        detail: Detail::Text(text.into()),
        worker: Some(id.clone()),
        count: 1,
        since: None,
    })
}
