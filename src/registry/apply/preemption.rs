//! Preempts jobs that match the pool's `make_way` selector when other jobs have waited for their workers.
//!
//! Preemption is a drain without a cordon: no renewal extends the deadline already granted, and the next renewal tells
//! the holder. The newest lease is preempted first, since it loses the least work. Its worker then goes to whichever
//! waiter is first in turn.
//!
//! # Invariants
//!
//! * No more workers are preempted for a waiter than it wants, and none are preempted for a waiter that a limit holds
//!   back.

use crate::event::Note;
use crate::id::{PoolId, Token, WaiterId, WorkerId};
use crate::limits;
use crate::model::worker::{AuditInfo, Drain, Obligation, ObligationKind, Source, StateKind, TargetState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::sharing::MAKE_WAY_ACTOR;
use crate::scheduling::waiter::QueueKey;
use crate::store::state::State;

use super::entry::Entry;

impl Entry<'_> {
    /// Preempts running jobs for as many queued requests as one command may handle. The reconciler (`due`) proposes the
    /// command again if more remain.
    pub(super) fn preempt_jobs(&mut self, pool: &PoolId) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::SHARING_LEVEL)?;
        let mut waiters = 0;
        while waiters < limits::ASKERS_PER_COMMAND_MAX
            && let Some((waiter, workers)) = self.state.next_preemption(pool)
        {
            for id in workers {
                for part in self.state.workers_of_same_acquire(&id) {
                    self.preempt_job(&part, waiter);
                }
                self.state.set_preempted_for(&id, Some(waiter));
            }
            waiters += 1;
        }
        if waiters == 0 { Err(Refusal::NothingOwed) } else { Ok(Outcome::AskedToMakeWay { waiters }) }
    }

    fn preempt_job(&mut self, id: &WorkerId, waiter: WaiterId) {
        let worker = self.state.workers.get(id).expect("the index lists only workers that exist");
        let Some(deadline) = self.promised_expiry(worker).filter(|_| worker.drain.is_none()) else { return };
        let job = &self.state.waiters.get(&waiter).expect("the index lists only waiters that exist").job;
        let audit = AuditInfo { actor: MAKE_WAY_ACTOR.into(), reason: format!("for {job}").into(), at: self.now() };
        let actor = audit.actor.clone();
        let because = audit.reason.clone();
        self.emit_worker_note(id, Note::Draining { deadline, then: TargetState::Ready, actor, because });

        if self.has_obligation_records() {
            let mut record = Obligation::new(ObligationKind::Preemption, Source::System, audit);
            record.deadline = Some(deadline);
            self.state.change_worker(id, |worker| worker.add_obligation(record));
        } else {
            self.state.change_worker(id, |worker| worker.drain = Some(Box::new(Drain { deadline, audit })));
        }
    }
}

impl State {
    /// Returns the next queued request for which jobs should be preempted, with the workers of those jobs.
    pub(crate) fn next_preemption(&self, pool: &PoolId) -> Option<(WaiterId, Vec<WorkerId>)> {
        let share = self.index.shares.get(pool).filter(|share| !share.yielding.is_empty())?;
        let queued_by = self.group().due_until()?.0.checked_sub(limits::MAKE_WAY_AFTER.0).map(crate::time::LogTime)?;
        // Do not preempt while free workers are about to be granted.
        if self.index.pending_grants.contains(pool) {
            return None;
        }
        let index = &self.index.pools[pool];
        let eligible = index.wait_queues.keys().filter(|key| index.first_in_turn(key).is_some());
        let mut candidates: Vec<_> =
            eligible.filter_map(|key| Some((share.first_preempting_waiter(index, key, queued_by)?, key))).collect();
        candidates.sort_unstable();
        let mut preemptions =
            candidates.into_iter().map(|((_, waiter), key)| (waiter, self.preemption_victims(pool, key)));
        preemptions.find(|(_, workers)| !workers.is_empty())
    }

    fn preemption_victims(&self, pool: &PoolId, key: &QueueKey) -> Vec<WorkerId> {
        let share = &self.index.shares[pool];
        let index = &self.index.pools[pool];
        let queue = &index.wait_queues[key];
        if let Some(name) = &key.0.0 {
            let worker = self.requested_worker(pool, name, queue).filter(|worker| {
                let listed = |leases: &std::collections::BTreeMap<_, _>| {
                    leases.contains_key(&(worker.drain.is_some(), worker.token))
                };
                share.yielding.get(&worker.class).is_some_and(listed)
            });
            return worker.map(|worker| worker.id.clone()).into_iter().collect();
        }
        // Free workers are already reserved for a multi-worker acquire, either this one or an earlier one.
        let free = if key.1 > 1 { index.workers.count(&queue.classes)[StateKind::Available as usize] } else { 0 };
        let count = usize::try_from(u64::from(key.1).saturating_sub(free)).unwrap_or(0).max(1);
        let names = share.preemption_victims(queue, count).into_iter();
        names.map(|name| WorkerId { pool: pool.clone(), name: name.clone() }).collect()
    }

    /// Returns the worker and all others that were granted to the same acquire request, since such a job cannot run on
    /// only some of them.
    fn workers_of_same_acquire(&self, id: &WorkerId) -> Vec<WorkerId> {
        let grant =
            |id: &WorkerId| self.workers.get(id)?.lease().map(|lease| (lease.granted, lease.secret, &lease.job));
        let epoch = self.workers.get(id).map_or(0, |worker| worker.token.0);
        let near = u64::from(limits::COUNT_MAX);
        let epochs = (false, Token(epoch.saturating_sub(near)))..(false, Token(epoch + near));
        let near = self.index.shares[&id.pool].yielding.values().flat_map(|leases| leases.range(epochs.clone()));
        let near = near.map(|(_, name)| WorkerId { pool: id.pool.clone(), name: name.clone() });
        let others = near.filter(|other| other != id && grant(other) == grant(id));
        std::iter::once(id.clone()).chain(others).collect()
    }
}
