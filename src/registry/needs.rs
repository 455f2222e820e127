//! What needs a person: what does not pass by itself, found from the indexes, pool by pool.
//!
//! A worker that is tried again by itself needs nobody, nor does one that an operator has put aside today. What is put aside
//! for longer may have been forgotten.
//!
//! Invariants
//! * The work for a pool grows with its waiting selectors, sets of labels, agents and job keys, not with its workers.
//!
//! Never here: words for people; the command line and the console have them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::id::{AgentId, PoolId, WorkerId};
use crate::queue::coming;
use crate::state::State;
use crate::time::{LogTime, Millis};
use crate::waiter::WaitKey;
use crate::worker::{AuditInfo, MaintenanceReason, Worker, WorkerState};

/// An order to put a worker aside is asked about after this long.
const FORGOTTEN_AFTER: Millis = Millis::hours(24);
/// Needs of one kind in one pool.
const LISTED_MAX: usize = 100;

/// Why a worker does not come back by itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Absence {
    /// Its agent is silent.
    Silent(AgentId),
    /// It is in Maintenance and not tried again.
    Failed,
    /// An operator has put it aside.
    Ordered,
}

impl Absence {
    /// That of a worker, and since when; `None` where it is in use or comes back by itself.
    pub(crate) fn of(worker: &Worker) -> Option<(Self, LogTime)> {
        match &worker.state {
            WorkerState::Lost { .. } => Some((Self::Silent(worker.agent.clone()), worker.entered.at)),
            WorkerState::Maintenance(rests) => match (&rests.audit, rests.retry_at) {
                (Some(audit), _) => Some((Self::Ordered, audit.at)),
                (None, None) => Some((Self::Failed, worker.entered.at)),
                (None, Some(_)) => None,
            },
            WorkerState::Ready { .. } => worker.cordon.as_ref().map(|audit| (Self::Ordered, audit.at)),
            WorkerState::Cleaning(..)
            | WorkerState::Available { .. }
            | WorkerState::Busy(..)
            | WorkerState::Retired { .. } => None,
        }
    }
}

/// What kind of thing needs a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeedKind {
    /// Acquires wait and no worker is to spare.
    PoolTooSmall,
    /// Acquires wait for workers that are not in use, or for more of them than are.
    WaitsInVain,
    /// An agent is silent.
    AgentSilent,
    /// A probe is suspended.
    ProbeSuspended,
    /// A job key is blocked.
    JobKeyFenced,
    /// Workers are in Maintenance and not tried again.
    WorkersOutOfService,
    /// Workers were put aside long ago.
    WorkersHeldBack,
    /// More than half of the pool's workers fail their checks for the same reason.
    PoolOutage,
    /// Many jobs in a row have failed, and none has succeeded on any worker.
    AllJobsFailing,
}

/// What more is known of a need.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Detail {
    /// Nothing.
    #[default]
    Nothing,
    /// What is waited for, and how many at once.
    Wanted(WaitKey, u64),
    /// Why the worker is in Maintenance.
    Reason(MaintenanceReason),
    /// The operator who has put the worker aside, and why.
    Ordered(AuditInfo),
}

/// Something that needs a person.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// What kind of thing.
    pub kind: NeedKind,
    /// Its pool.
    pub pool: PoolId,
    /// The job, agent, probe, job key or worker that it is about; empty for the pool or several workers.
    pub subject: Arc<str>,
    /// More of it.
    pub detail: Detail,
    /// The worker, where it is about one.
    pub worker: Option<WorkerId>,
    /// Workers or waiters concerned.
    pub count: u64,
    /// Since when.
    pub since: Option<LogTime>,
}

impl Need {
    /// The higher, the worse: jobs that wait come first, then what takes workers away.
    pub fn harm(&self) -> u64 {
        let kind = match self.kind {
            // An outage is the reason why jobs wait.
            NeedKind::PoolOutage => 8,
            NeedKind::PoolTooSmall => 7,
            NeedKind::WaitsInVain => 6,
            NeedKind::AgentSilent => 5,
            NeedKind::ProbeSuspended => 4,
            NeedKind::JobKeyFenced | NeedKind::AllJobsFailing => 3,
            NeedKind::WorkersOutOfService => 2,
            NeedKind::WorkersHeldBack => 1,
        };
        kind * 1_000_000 + self.count.min(999_999)
    }
}

impl State {
    /// What needs a person in a pool.
    pub fn needs_of(&self, pool: &PoolId) -> Vec<Need> {
        let mut found = self.waiting_needs(pool);
        let need = |kind, subject: &Arc<str>, count, since| Need {
            kind,
            pool: pool.clone(),
            subject: subject.clone(),
            detail: Detail::Nothing,
            worker: None,
            count,
            since,
        };
        found.extend(self.pool_outage(pool).map(|outage| Need {
            detail: Detail::Reason(outage.cause.clone()),
            ..need(NeedKind::PoolOutage, &"".into(), self.failing_workers(pool, &outage.cause), Some(outage.since))
        }));
        let streak = self.pool_failure_streak(pool);
        found.extend(streak.map(|streak| need(NeedKind::AllJobsFailing, &"".into(), streak.jobs, Some(streak.first))));
        let probes = self.pool(pool).into_iter().flat_map(|pool| pool.suspended_probes());
        found.extend(probes.map(|(probe, since)| need(NeedKind::ProbeSuspended, probe, 1, Some(since))));
        let keys = self.job_keys.range((pool.clone(), Arc::from(""))..).take_while(|((of, _), _)| of == pool);
        let blocked = keys.filter_map(|((_, key), row)| Some((key, row.workers.len() as u64, row.blocked?)));
        found.extend(
            blocked
                .take(LISTED_MAX)
                .map(|(key, workers, since)| need(NeedKind::JobKeyFenced, key, workers, Some(since))),
        );
        let absent = self.index.pools.get(pool).into_iter().flat_map(|index| &index.absent);
        let absent = absent.filter_map(|(absence, workers)| self.absence_need(pool, absence, workers));
        found.extend(absent.take(LISTED_MAX));
        found
    }

    /// What waiting jobs need: workers, or other wishes. The first of a queue stands for all.
    fn waiting_needs(&self, pool: &PoolId) -> Vec<Need> {
        let Some(index) = self.index.pools.get(pool) else { return Vec::new() };
        let (mut found, mut served, mut first) = (Vec::new(), 0, None::<LogTime>);
        for ((key, several), queue) in &index.wait_queues {
            let Some(waiter) = queue.waiters.first().and_then(|(_, id)| self.waiters.get(id)) else { continue };
            let (count, wanted) = (queue.waiters.len() as u64, u64::from(*several));
            if coming(&self.fitting_workers(pool, index, (key, queue))) >= wanted {
                // Further workers are no help to who waits for this very one.
                // Nor to who makes way or is held back by a limit.
                let share = self.index.shares.get(pool);
                let open = share.map(|share| share.unheld(index, &(key.clone(), *several)));
                let (count, waiter) = match open {
                    Some((count, first)) => (count, first.and_then(|id| self.waiters.get(&id)).unwrap_or(waiter)),
                    None => (count, waiter),
                };
                if key.0.is_none() && count > 0 {
                    served += count;
                    first = Some(first.map_or(waiter.queued_at, |first| first.min(waiter.queued_at)));
                }
            } else if found.len() < LISTED_MAX {
                found.push(Need {
                    kind: NeedKind::WaitsInVain,
                    pool: pool.clone(),
                    subject: waiter.job.0.clone(),
                    detail: Detail::Wanted(key.clone(), wanted),
                    worker: None,
                    count,
                    since: Some(waiter.queued_at),
                });
            }
        }
        // What is free in the turn of somebody who waits is kept for an acquire of several.
        let to_spare = index.classes.values().any(|class| {
            !class.free.is_empty() && class.wait_keys.iter().all(|key| index.first_in_turn(key).is_none())
        });
        if served > 0 && !to_spare {
            found.push(Need {
                kind: NeedKind::PoolTooSmall,
                pool: pool.clone(),
                subject: Arc::from(""),
                detail: Detail::Nothing,
                worker: None,
                count: served,
                since: first,
            });
        }
        found
    }

    /// What workers need that are away for one reason.
    fn absence_need(&self, pool: &PoolId, absence: &Absence, workers: &BTreeSet<(LogTime, Arc<str>)>) -> Option<Need> {
        let (since, name) = workers.first()?;
        let (kind, subject, count) = match absence {
            Absence::Silent(agent) => (NeedKind::AgentSilent, agent.0.clone(), workers.len() as u64),
            Absence::Failed => (NeedKind::WorkersOutOfService, Arc::from(""), workers.len() as u64),
            Absence::Ordered => {
                let long_ago = self.log_time() - FORGOTTEN_AFTER;
                let forgotten = workers.iter().take_while(|(since, _)| *since < long_ago).count() as u64;
                (NeedKind::WorkersHeldBack, Arc::from(""), forgotten)
            }
        };
        let alone = (count == 1 && kind != NeedKind::AgentSilent).then(|| WorkerId::new(pool.clone(), name.clone()));
        let subject = alone.as_ref().map_or(subject, |worker| worker.name.clone());
        let detail = alone.as_ref().and_then(|id| self.workers.get(id)).map(why).unwrap_or_default();
        let since = Some(*since);
        (count > 0).then(|| Need { kind, pool: pool.clone(), subject, detail, worker: alone, count, since })
    }
}

/// Why a worker is away.
fn why(worker: &Worker) -> Detail {
    let (audit, reason) = match &worker.state {
        WorkerState::Maintenance(rests) => (rests.audit.as_ref(), Some(&rests.reason)),
        _ => (worker.cordon.as_deref(), None),
    };
    let reason = reason.map_or(Detail::Nothing, |reason| Detail::Reason(reason.clone()));
    audit.map_or(reason, |audit| Detail::Ordered(audit.clone()))
}
