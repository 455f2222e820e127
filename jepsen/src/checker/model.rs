//! The reference model: an independent implementation of the registry's rules.
//!
//! The model replays the committed events, called facts, and reports those that the rules do not allow. It can also
//! tell whether a response was correct at the current revision. It shares no logic with the registry, so a bug goes
//! unnoticed only if it was made in both.
//!
//! ```text
//!   fact ──> apply ──> allowed? (transition, tokens, worker choice, queue order, cleaning, sessions)
//!                └──> state ──> holds(reply)?
//! ```
//!
//! # Invariants
//! * An invalid fact is still applied, so that one bug causes one violation rather than a cascade.

mod queue;
mod rules;
#[cfg(test)]
pub(crate) mod sample;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use remuda_tests::guarantees::history::Condition;

use super::interned_history::{Fact, InternedHistory, Kind, Reply};
use super::interner::{Id, NONE};
use crate::history::observations::ShownWorker;
use queue::Queue;

/// The model's state of a worker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Worker {
    /// The worker's lifecycle state.
    pub(crate) state: Condition,
    /// The revision and log time at which the worker entered its state.
    pub(crate) entered: (u64, u64),
    /// The worker's newest fencing token, from either a lease or a cleaning run.
    pub(crate) token: u64,
    /// The epoch of the current lease, or zero if there is none.
    pub(crate) epoch: u64,
    /// The job of the current lease.
    pub(crate) job: Id,
    /// The revision at which the current lease was granted.
    pub(crate) granted: u64,
    /// Whether the current lease's job was interrupted.
    pub(crate) interrupted: bool,
    /// The token of the open cleaning run, or zero if there is none.
    pub(crate) run: u64,
    /// The attempt number of the open cleaning run.
    pub(crate) attempt: u32,
    /// The token of the last cleaning run that passed.
    pub(crate) passed: u64,
    /// The epoch of the last ended lease, the cleaning run that followed it, and the revision at which it ended.
    pub(crate) ended: (u64, u64, u64),
    /// The log time at which the worker's last lease ended, or at which it registered if it has had none.
    pub(crate) last_used: u64,
    /// The number of leases that the worker has had.
    pub(crate) uses: u64,
    /// The token of the cleaning run that started the worker's latest return.
    pub(crate) last_return: u64,
    /// Whether the worker is cordoned.
    pub(crate) cordoned: bool,
    /// `Some` if the worker must leave service after its current lease or cleaning. The value is `true` if a drain
    /// requested that.
    pub(crate) next: Option<bool>,
    /// The agent that serves the worker.
    pub(crate) agent: Id,
}

/// The state that the registry should have after the facts applied so far.
#[derive(Debug)]
pub(crate) struct Model<'a> {
    interned: &'a InternedHistory,
    workers: Vec<Option<Worker>>,
    /// The free workers of each pool, in the order in which they should be chosen.
    free: Vec<BTreeSet<(u64, Id)>>,
    /// The waiting acquires of each pool.
    queues: Vec<Queue>,
    /// The highest token issued so far.
    newest: u64,
    at: (u64, u32),
    term: u64,
    log_time: u64,
    /// The agents that opened a session in the current revision.
    opened: Vec<Id>,
    /// The ended leases by worker and epoch, with the revision of the end and whether the holder requested it.
    pub(crate) returns: BTreeMap<(Id, u64), (u64, bool)>,
    /// The revision, worker and epoch of each job's grant, indexed by job id.
    pub(crate) grants: Vec<Option<(u64, Id, u64)>>,
    /// The violations found so far.
    pub(crate) wrong: Vec<String>,
}

impl<'a> Model<'a> {
    /// Creates a model of an empty registry.
    pub(crate) fn new(interned: &'a InternedHistory) -> Self {
        Self {
            interned,
            workers: vec![None; interned.workers.len()],
            free: vec![BTreeSet::new(); interned.pools.len()],
            queues: (0..interned.pools.len()).map(|_| Queue::default()).collect(),
            newest: 0,
            at: (0, 0),
            term: 0,
            log_time: 0,
            opened: Vec::new(),
            returns: BTreeMap::new(),
            grants: vec![None; interned.jobs.len()],
            wrong: Vec::new(),
        }
    }

    /// Applies the next fact, recording a violation if it is not allowed.
    pub(crate) fn apply(&mut self, fact: &Fact) {
        self.check_position(fact);
        match fact.kind {
            Kind::SessionOpened => self.opened.push(fact.agent),
            Kind::Queued | Kind::WaiterEnded { .. } => self.wait(fact),
            Kind::Cordoned => self.change(fact, |worker| worker.cordoned = true),
            Kind::Ordered { away, drain } => self.change(fact, |worker| worker.order(away, drain)),
            Kind::Uncordoned => self.change(fact, Worker::uncordon),
            Kind::Interrupted => self.change(fact, |worker| worker.interrupted = true),
            Kind::Moved | Kind::Returning { .. } | Kind::Replaced { .. } => self.apply_transition(fact),
            Kind::Other => {}
        }
    }

    /// Runs the checks that apply once all facts of a revision have been applied.
    pub(crate) fn end_revision(&mut self) {
        self.opened.clear();
        for pool in 0..self.queues.len() {
            if let Some(job) = self.queues[pool].take_unmatched_grant() {
                let job = self.interned.jobs.name(job);
                self.wrong.push(format!("{:?}: {job} was granted past the waiters", self.at));
            }
            let id = u32::try_from(pool).expect("pool ids fit in 32 bits");
            let waits = self.queues[pool].first(|zone| self.first_free(id, zone).is_some());
            if waits.is_some() && self.queues[pool].granted < 256 {
                let pool = self.interned.pools.name(id);
                self.wrong.push(format!("{:?}: acquires wait in {pool} while a worker is free", self.at));
            }
            self.queues[pool].granted = 0;
        }
    }

    /// Returns a worker, or `None` if it is not registered.
    pub(crate) fn worker(&self, id: Id) -> Option<&Worker> {
        self.workers.get(id as usize).and_then(Option::as_ref)
    }

    /// Returns the free worker that the pool should lease next, optionally restricted to a zone.
    pub(crate) fn first_free(&self, pool: Id, zone: Option<usize>) -> Option<Id> {
        let mut free = self.free.get(pool as usize)?.iter().map(|(_, worker)| *worker);
        free.find(|worker| self.interned.fits(*worker, zone))
    }

    /// Returns the workers of a pool in name order, optionally restricted to a zone.
    pub(crate) fn workers_of(&self, pool: Id, zone: Option<usize>) -> impl Iterator<Item = Id> {
        let all = (0..).zip(&self.workers).filter(|(_, worker)| worker.is_some()).map(|(id, _)| id);
        all.filter(move |id| self.interned.pool_of[*id as usize] == pool && self.interned.fits(*id, zone))
    }

    /// Returns the log time of the latest fact.
    pub(crate) fn now(&self) -> u64 {
        self.log_time
    }

    /// Returns what a correct read of the worker would show.
    pub(crate) fn shown(&self, id: Id) -> Option<ShownWorker> {
        let worker = self.worker(id)?;
        let job = self.interned.jobs.name(worker.job).to_owned();
        let lease = (worker.epoch, job, worker.granted, worker.interrupted);
        Some(ShownWorker {
            name: self.interned.workers.name(id).to_owned(),
            state: worker.state,
            entered: worker.entered,
            token: worker.token,
            uses: worker.uses,
            ordered: worker.cordoned || worker.next.is_some(),
            last_return: worker.last_return,
            lease: (worker.state == Condition::Busy).then_some(lease),
            run: (worker.state == Condition::Cleaning).then_some((worker.run, worker.attempt)),
        })
    }

    /// Returns whether a response with this revision matches the model's state, or `None` if it makes no claim about
    /// the state.
    pub(crate) fn holds(&self, reply: &Reply, revision: u64) -> Option<bool> {
        let held = |id: Id, epoch: u64| self.worker(id).is_some_and(|worker| worker.epoch == epoch && epoch > 0);
        let newest = |id: Id| self.worker(id).map_or(0, |worker| worker.token);
        let known = |id: Id, newer: Option<u64>| newer.is_none_or(|newer| newer <= newest(id));

        Some(match *reply {
            Reply::Granted { worker, epoch, job } => {
                self.grants.get(job as usize).copied().flatten() == Some((revision, worker, epoch))
            }
            Reply::GrantEnded { job } => {
                let grant = self.grants.get(job as usize).copied().flatten();
                grant.is_some_and(|(_, worker, epoch)| !held(worker, epoch))
            }
            Reply::Empty { pool, zone } => self.first_free(pool, zone).is_none(),
            Reply::Renewed { worker, epoch } => held(worker, epoch) && !self.worker(worker)?.interrupted,
            Reply::RenewRefused { worker, epoch, interrupted: true, .. } => {
                held(worker, epoch) && self.worker(worker)?.interrupted
            }
            Reply::RenewRefused { worker, epoch, newer, .. } | Reply::ReturnRefused { worker, epoch, newer } => {
                !held(worker, epoch) && known(worker, newer)
            }
            Reply::Returned { worker, epoch, run } => {
                self.worker(worker).is_some_and(|worker| worker.ended == (epoch, run, revision))
            }
            Reply::Passed { worker, run } => self.worker(worker).is_some_and(|worker| worker.passed == run),
            Reply::Seen { worker, state, token, .. } => {
                self.worker(worker).is_some_and(|worker| worker.state == state && worker.token == token)
            }
            Reply::Missing { worker, .. } => self.worker(worker).is_none(),
            Reply::Cordoned { worker } => self.worker(worker).is_some_and(|worker| worker.cordoned),
            Reply::Uncordoned { worker } => self.worker(worker).is_some_and(|worker| !worker.cordoned),
            Reply::Denied { .. }
            | Reply::GrantUnknown { .. }
            | Reply::ReturnAbsent { .. }
            | Reply::ReturnUnknown { .. }
            | Reply::Placed
            | Reply::Unplaced => return None,
        })
    }

    fn change(&mut self, fact: &Fact, change: impl FnOnce(&mut Worker)) {
        match self.workers.get_mut(fact.worker as usize) {
            Some(Some(worker)) => change(worker),
            _ => self.report_violation(fact, "is about a worker that has no row"),
        }
    }

    fn report_violation(&mut self, fact: &Fact, what: &str) {
        let worker = self.interned.workers.name(fact.worker);
        let at = (fact.revision, fact.ordinal);
        self.wrong.push(format!("{at:?} {worker}: {:?} to {:?} {what}", fact.from, fact.to));
    }

    fn require(&mut self, holds: bool, fact: &Fact, what: impl FnOnce() -> String) {
        if !holds {
            let what = what();
            self.report_violation(fact, &what);
        }
    }
}

impl Worker {
    /// Records or withdraws a request to leave service after the current lease or cleaning. A drain can withdraw only a
    /// drain's request.
    fn order(&mut self, away: bool, drain: bool) {
        self.cordoned |= drain;
        if away && matches!(self.state, Condition::Busy | Condition::Cleaning) {
            self.next = Some(drain);
        } else if !away && (!drain || self.next == Some(true)) {
            self.next = None;
        }
    }

    fn uncordon(&mut self) {
        self.cordoned = false;
        self.next.take_if(|by_drain| *by_drain);
    }
}

/// The job id of a worker without a lease.
pub(crate) const NO_JOB: Id = NONE;
