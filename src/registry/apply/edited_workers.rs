//! Passes obligations to the workers that an edit of an agent's settings adds or changes.
//!
//! A worker that is new to a host inherits the host's orders from the host's other workers. A report of damage passes
//! to every worker that may now stand for the damaged resource, because only the agent's owner knows which one does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::command::{OpenSession, SessionDetails, WorkerPresence};
use crate::id::WorkerId;
use crate::limits;
use crate::model::agent::lacks_commands;
use crate::model::job::HOST_LABEL;
use crate::model::worker::{Obligation, ObligationKind, Source, Worker};
use crate::scheduling::selector::Labels;

use super::entry::Entry;

impl Entry<'_> {
    /// Returns the records that the workers of a session inherit. Call this while the state still describes the agent's
    /// previous session.
    pub(super) fn obligations_for_edited_workers(
        &self,
        open: &OpenSession,
        details: &SessionDetails,
    ) -> BTreeMap<WorkerId, Vec<Obligation>> {
        let mut inherited: BTreeMap<_, Vec<_>> = BTreeMap::new();
        if !self.has_feature_level(limits::OWN_ORDERS_LEVEL) {
            return inherited;
        }

        let mut orders_by_host = BTreeMap::new();
        for presence in open.workers.iter().filter(|presence| self.is_new_to_host(open, presence)) {
            let Some(host) = presence.labels.get(HOST_LABEL) else { continue };
            let orders = orders_by_host.entry(host).or_insert_with(|| self.orders_for_host(host));
            for (_, order) in orders.iter().filter(|(sibling, order)| covers(order, sibling, presence)) {
                inherited
                    .entry(presence.worker.clone())
                    .or_default()
                    .push(Obligation { deadline: None, ..(*order).clone() });
            }
        }

        for broken in self.state.workers_of(&open.agent).filter(|it| it.broken && !it.is_retired_for_good()) {
            let report = broken.records().iter().find(|record| record.kind == ObligationKind::Broken);
            for heir in self.possible_successors(broken, open, details) {
                inherited.entry(heir.worker.clone()).or_default().extend(report.cloned());
            }
        }
        inherited
    }

    fn is_new_to_host(&self, open: &OpenSession, presence: &WorkerPresence) -> bool {
        self.state.workers.get(&presence.worker).is_none_or(|worker| {
            worker.agent != open.agent || self.state.labels(worker).get(HOST_LABEL) != presence.labels.get(HOST_LABEL)
        })
    }

    /// Returns the distinct orders that selections have given to a host's workers, each with one worker that has it.
    /// Retirements are left out, and so is a drain that leads to one.
    fn orders_for_host(&self, host: &Arc<str>) -> Vec<(&Worker, &Obligation)> {
        let workers = self.state.index.pools.values().flat_map(|pool| &pool.selected);
        let workers = workers.filter_map(|id| self.state.workers.get(id));

        let mut orders: Vec<(&Worker, &Obligation)> = Vec::new();
        for worker in workers.filter(|worker| self.state.labels(worker).get(HOST_LABEL) == Some(host)) {
            for order in worker.records().iter().filter(|record| record.kind.is_order()) {
                let is_same_order = |it: &Obligation| it.source == order.source && it.audit.actor == order.audit.actor;
                let retires =
                    worker.records().iter().any(|it| it.kind == ObligationKind::Retirement && is_same_order(it));
                let is_known = |(sibling, known): &(&Worker, &Obligation)| {
                    sibling.id.pool == worker.id.pool && known.kind == order.kind && is_same_order(known)
                };
                if !retires && !orders.iter().any(is_known) {
                    orders.push((worker, order));
                }
            }
        }
        orders
    }

    /// Returns the reported workers that may have taken over what the worker `former` stood for.
    fn possible_successors<'a>(
        &self,
        former: &Worker,
        open: &'a OpenSession,
        details: &SessionDetails,
    ) -> Vec<&'a WorkerPresence> {
        let resource_of = |it: &WorkerPresence| details.get(&it.worker).and_then(|it| it.resource.as_deref());
        let listed = open.workers.iter().find(|it| it.worker == former.id);
        let lost = listed.map(|it| self.dropped_values(former, it));
        let is_accounted_for = match (former.resource(), &lost) {
            // A named resource carries its own obligations.
            (Some(resource), _) => open.workers.iter().any(|it| resource_of(it) == Some(resource)),
            (None, Some(lost)) => lost.is_empty(),
            (None, None) => former.session.is_none() && former.extensions().renamed_to.is_some(),
        };
        if is_accounted_for {
            return Vec::new();
        }

        // The labels and annotations of a host slot also change when other slots are added, so they prove little.
        let is_lease_only = lacks_commands(&open.missing_capabilities);
        let omitted = self.state.moved_resources.get(&open.agent).map(|moved| &moved.omitted);
        let may_be_successor = |it: &&WorkerPresence| {
            let known = self.state.workers.get(&it.worker).filter(|worker| worker.agent == open.agent);
            let before = known.map(|worker| values(self.state.labels(worker), &worker.annotations)).unwrap_or_default();
            let former_values = values(self.state.labels(former), &former.annotations);
            let given_up = lost.as_ref().unwrap_or(&former_values);
            let gains_value = values(&it.labels, &it.annotations).difference(&before).any(|it| given_up.contains(it));
            let is_changed = known.is_none_or(|worker| {
                let is_redefined = *worker.annotations != it.annotations || worker.resource() != resource_of(it);
                is_lease_only && (is_redefined || omitted.is_some_and(|omitted| omitted.contains(&it.worker)))
            });
            it.worker != former.id && (gains_value || (is_changed && (is_lease_only || listed.is_none())))
        };

        let mut candidates: Vec<_> = open.workers.iter().filter(may_be_successor).collect();
        let is_identical = |it: &&WorkerPresence| !it.annotations.is_empty() && it.annotations == *former.annotations;
        if candidates.iter().any(is_identical) {
            candidates.retain(is_identical);
        }
        candidates
    }

    /// Returns the labels and annotations that a worker has, and that its agent no longer reports.
    fn dropped_values(&self, worker: &Worker, presence: &WorkerPresence) -> BTreeSet<(Arc<str>, Arc<str>)> {
        &values(self.state.labels(worker), &worker.annotations) - &values(&presence.labels, &presence.annotations)
    }
}

/// Returns `true` if an order that `sibling` has was meant for all workers of its host that are like `presence`.
fn covers(order: &Obligation, sibling: &Worker, presence: &WorkerPresence) -> bool {
    let pool = &presence.worker.pool;
    match &order.source {
        Source::Host(host) => host.selector.matches(&presence.labels) && host.pools.covers(pool),
        // Feature level 8 did not record the actor's pools, but they include the one in which it gave the order.
        Source::Selection(text) => {
            let host = text.strip_prefix(HOST_LABEL).and_then(|rest| rest.strip_prefix('='));
            sibling.id.pool == *pool && host == presence.labels.get(HOST_LABEL).map(|host| &**host)
        }
        Source::Unknown | Source::Worker | Source::Job | Source::System => false,
    }
}

/// Returns the labels and annotations that may identify a resource. The host's name changes with every container.
fn values(labels: &Labels, annotations: &Labels) -> BTreeSet<(Arc<str>, Arc<str>)> {
    let labels = labels.iter().filter(|(key, _)| &***key != HOST_LABEL);
    labels.chain(annotations).map(|(key, value)| (key.clone(), value.clone())).collect()
}
