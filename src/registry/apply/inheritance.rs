//! Keeps a worker's obligations after its record is removed, and gives them to the worker that succeeds it.
//!
//! Keeping the whole record instead would also keep its agent and its label set, so hosts that never return would
//! eventually fill their pool.

use std::sync::Arc;

use crate::id::{AgentId, WorkerId};
use crate::limits;
use crate::model::handover::FormerHolder;
use crate::model::inheritance::{Heir, Inheritance};
use crate::model::worker::{Obligations, WorkerState};

use super::entry::Entry;

impl Entry<'_> {
    /// Returns an inheritance that passes `obligations` from the worker to its successor.
    pub(super) fn inheritance_from(&self, id: &WorkerId, obligations: Obligations) -> Inheritance {
        Inheritance {
            obligations,
            holder: None,
            cleaning_until: None,
            agent: self.state.workers.get(id).expect("the caller has found the worker").agent.clone(),
            is_retirement: false,
            recorded: self.moment.revision,
        }
    }

    /// Saves the obligations of a Retired worker whose record is about to be removed.
    ///
    /// If too many inheritances are stored, drops some and returns a message about them for the removal's event.
    pub(super) fn keep_obligations_after_removal(&mut self, id: &WorkerId) -> Option<Arc<str>> {
        if let Some(worker) = self.state.workers.get(id).filter(|worker| worker.resource().is_some()) {
            // An order to retire does not pass with the resource, so it must stay with the worker's name.
            let retirements = worker.obligations().only_retirement();

            self.detach_resource(id);
            self.clear_inherited_obligations(id);
            self.state.change_worker(id, |worker| {
                retirements.orders.into_iter().for_each(|order| worker.add_order(order));
                retirements.records.into_iter().for_each(|record| worker.add_obligation(record));
            });
        }

        // The name of a managed host's worker never returns, and a deleted pool takes its workers' names with it.
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        if self.state.host_of_agent(&worker.agent).is_none() && self.pool(&id.pool).is_ok() {
            let mut inheritance = self.inheritance_from(id, worker.obligations());
            match worker.state {
                WorkerState::Retired { reason, .. } if reason.allows_return() => {}
                WorkerState::Retired { acknowledged: false, .. } => inheritance.is_retirement = true,
                _ => inheritance.obligations = only_cleaning(inheritance.obligations),
            }
            self.state.put_inheritance(Heir::Name(id.clone()), inheritance);
        }

        self.drop_excess_inheritances()
    }

    /// Drops the least important inheritances if there are too many, and returns a message that names them.
    fn drop_excess_inheritances(&mut self) -> Option<Arc<str>> {
        // A removal adds at most two inheritances, so dropping three lets the table shrink.
        let excess = self.state.index.inheritances.len().saturating_sub(limits::INHERITANCES_MAX).min(3);
        let heirs: Vec<_> = self.state.index.inheritances.iter().take(excess).map(|(_, heir)| heir.clone()).collect();

        let mut names = Vec::new();
        for heir in heirs {
            self.state.take_inheritance(&heir);
            names.push(match heir {
                Heir::Name(worker) => format!("worker {worker}"),
                Heir::Resource(resource) => format!("resource {resource}"),
            });
        }
        (excess > 0).then(|| format!("too many removed workers are remembered; forgot {}", names.join(", ")).into())
    }

    /// Gives a worker of `agent` the obligations and waits that are stored for `heir`, if there are any.
    pub(super) fn inherit(&mut self, id: &WorkerId, agent: &AgentId, heir: &Heir) {
        let Some(mut inheritance) = self.state.take_inheritance(heir) else { return };
        let pool = self.state.pools.get(&id.pool).expect("every worker has a pool");
        if matches!(heir, Heir::Name(_)) && inheritance.recorded < pool.created.revision {
            return;
        }

        let is_same_agent = inheritance.agent == *agent;
        if inheritance.is_retirement && !is_same_agent {
            inheritance.obligations = only_cleaning(inheritance.obligations);
        }

        // An agent ends its own interrupted cleanings before it opens a session.
        let cleaning_until = inheritance.cleaning_until.filter(|_| !is_same_agent);
        let cleaning = cleaning_until.map(|stops_by| FormerHolder { epoch: None, stops_by });
        for user in inheritance.holder.into_iter().chain(cleaning) {
            self.await_former_user(id, user);
        }
        self.impose_obligations(id, inheritance.obligations);
    }
}

fn only_cleaning(obligations: Obligations) -> Obligations {
    Obligations { uncleaned_job: obligations.uncleaned_job, ..Obligations::default() }
}
