//! Finds the workers whose entries in their agents' settings need an operator's attention.

use std::sync::Arc;

use super::{Detail, MAX_LISTED_PROBLEMS, Need, NeedKind};
use crate::id::{PoolId, WorkerId};
use crate::model::health::Thresholds;
use crate::model::pool::Pool;
use crate::model::worker::{StateKind, Worker};
use crate::scheduling::selector::Labels;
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

    /// Returns the workers whose settings name another pool, in the pools that `is_visible` selects.
    pub fn pool_change_needs(&self, is_visible: &dyn Fn(&PoolId) -> bool) -> Vec<Need> {
        let workers = self.index.pool_changes.iter().filter_map(|id| self.workers.get(id));
        let workers = workers.filter(|worker| is_in_use(worker) && is_visible(&worker.id.pool));
        workers.filter_map(pool_change_problem).take(MAX_LISTED_PROBLEMS).collect()
    }
}

fn is_in_use(worker: &Worker) -> bool {
    (worker.session.is_some() || worker.lease().is_some()) && worker.state.kind() != StateKind::Retired
}

/// Copies of lease-only workers' annotations, which are compared without the state's lock.
#[derive(Debug, Default)]
pub(super) struct Annotations(Vec<AnnotatedWorker>);

#[derive(Debug)]
struct AnnotatedWorker {
    id: WorkerId,
    annotations: Arc<Labels>,
    names_resource: bool,
}

impl Annotations {
    pub(super) fn add(&mut self, state: &State, worker: &Worker) {
        let is_lease_only = || state.agents.get(&worker.agent).is_some_and(|agent| agent.is_lease_only());
        if !worker.annotations.is_empty() && is_in_use(worker) && is_lease_only() {
            let (id, annotations) = (worker.id.clone(), Arc::clone(&worker.annotations));
            self.0.push(AnnotatedWorker { id, annotations, names_resource: worker.resource().is_some() });
        }
    }

    /// Returns a problem for each group of workers that may stand for one resource.
    pub(super) fn into_needs(mut self) -> Vec<Need> {
        self.0.sort_by(|first, second| first.annotations.cmp(&second.annotations));
        let groups = self.0.chunk_by(|first, second| first.annotations == second.annotations);
        groups.filter_map(shared_resource_problem).take(MAX_LISTED_PROBLEMS).collect()
    }
}

/// Reports workers that have identical annotations, unless each of them names its resource.
fn shared_resource_problem(workers: &[AnnotatedWorker]) -> Option<Need> {
    let unnamed = workers.iter().find(|worker| !worker.names_resource).filter(|_| workers.len() > 1)?;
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
