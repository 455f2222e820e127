//! Detects that an agent has moved an external resource, such as a database, from one worker to another. It compares
//! the workers' annotations, as release 0.3.0 did. Only clusters at feature level 5 use this.

use std::collections::BTreeMap;

use crate::apply::entry::Entry;
use crate::apply::leases::LeaseEndDetails;
use crate::command::OpenSession;
use crate::id::WorkerId;
use crate::model::handover::FormerHolder;
use crate::model::worker::{AuditInfo, Cause, Worker};
use crate::scheduling::selector::Labels;

impl Entry<'_> {
    /// Protects leased external resources that a reconnecting agent has moved to other workers, by renaming a worker or
    /// exchanging annotations. Ends the leases of the old workers, and delays the cleaning of the new ones until the
    /// holders have stopped.
    pub(super) fn hand_over_identical_annotations(&mut self, open: &OpenSession) {
        let moves = self.moved_resources(open);
        for (from, to) in &moves {
            if self.state.workers.get(from).is_some_and(|worker| worker.lease().is_some()) {
                let reason = format!("its resource was moved to worker {to}").into();
                let audit = Some(AuditInfo { actor: open.agent.0.clone(), reason, at: self.now() });
                self.end_lease(from, Cause::Revoked, LeaseEndDetails { audit, ..LeaseEndDetails::default() });
            }
        }
        let holders: Vec<_> =
            moves.iter().filter_map(|(from, to)| Some((to, self.state.awaited_holder(from)?))).collect();
        for (to, holder) in holders {
            self.await_holder(to, FormerHolder { epoch: None, ..holder });
        }
    }

    /// Finds the workers in use whose annotations the agent now reports for a different worker. Returns pairs of the
    /// old and the new worker.
    fn moved_resources(&self, open: &OpenSession) -> Vec<(WorkerId, WorkerId)> {
        let is_in_use = |worker: &&Worker| worker.lease().is_some() || self.state.awaited_holder(&worker.id).is_some();
        let in_use = self.state.workers_of(&open.agent).filter(|worker| self.needs_handover(worker)).filter(is_in_use);
        let mut given_up: BTreeMap<_, _> = in_use.map(|worker| (&worker.id, &*worker.annotations)).collect();
        for presence in &open.workers {
            if given_up.get(&presence.worker) == Some(&&presence.annotations) {
                given_up.remove(&presence.worker);
            }
        }

        let mut previous_workers: BTreeMap<&Labels, Vec<&WorkerId>> = BTreeMap::new();
        for (id, annotations) in given_up.into_iter().filter(|(_, annotations)| !annotations.is_empty()) {
            previous_workers.entry(annotations).or_default().push(id);
        }

        let mut moves = Vec::new();
        for presence in &open.workers {
            let Some(previous) = previous_workers.get(&presence.annotations) else { continue };
            let known = self.state.workers.get(&presence.worker);
            if known.is_none_or(|worker| *worker.annotations != presence.annotations)
                && self.classify_registration(open, presence).is_ok()
            {
                moves.extend(previous.iter().map(|from| ((*from).clone(), presence.worker.clone())));
            }
        }
        moves
    }
}
