//! Finds the problems that no index records, by reading all workers a page at a time.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::agent_settings::Annotations;
use super::{MAX_LISTED_PROBLEMS, Need};
use crate::id::{AgentId, PoolId, WorkerId};
use crate::store::state::State;

/// The number of workers that are read before the caller may release the state's lock.
const PAGE: usize = 1_000;

/// A search of all workers for shared resources and failed root builds. The state may change between its pages.
#[derive(Debug, Default)]
pub struct WorkerScan {
    last: Option<WorkerId>,
    annotations: Annotations,
    root_failures: BTreeMap<PoolId, BTreeMap<AgentId, Option<Need>>>,
}

impl WorkerScan {
    /// Reads the next workers of the pools that `is_visible` selects, and returns `true` if there may be more.
    pub fn read_page(&mut self, state: &State, is_visible: &dyn Fn(&PoolId) -> bool) -> bool {
        let start = self.last.take().map_or(Bound::Unbounded, Bound::Excluded);
        let page: Vec<_> = state.workers.range((start, Bound::Unbounded)).take(PAGE).map(|(_, row)| row).collect();
        self.last = page.get(PAGE - 1).map(|worker| worker.id.clone());

        for worker in page.into_iter().filter(|worker| is_visible(&worker.id.pool)) {
            self.annotations.add(state, worker);
            if worker.extensions().root_failure.is_some() {
                let agents = self.root_failures.entry(worker.id.pool.clone()).or_default();
                agents.entry(worker.agent.clone()).or_insert_with(|| state.root_need(&worker.id.pool, &worker.agent));
            }
        }
        self.last.is_some()
    }

    /// Returns the problems that were found.
    pub fn into_needs(self) -> Vec<Need> {
        let pools = self.root_failures.into_values();
        let roots = pools.flat_map(|agents| agents.into_values().flatten().take(MAX_LISTED_PROBLEMS));
        self.annotations.into_needs().into_iter().chain(roots).collect()
    }
}
