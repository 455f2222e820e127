//! The compact input of the linearizability checkers: a history's committed events and calls, with all names interned.
//!
//! # Invariants
//! * Facts are in log order, and calls are ordered by the time at which their request was first sent.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect, Event, Op};

use super::interner::{Id, NONE, Names};
use crate::history::observations::Detail;
use crate::plan::pools::{FAKE_AGENT_POOL, pool_of, zone_of};
use crate::plan::scripts::is_scripted;

/// The actor that the log names for a preemption.
const PREEMPTION_ACTOR: &str = "make_way";

/// The kinds of event that the model distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A worker's state transition, described by the fact's `from` and `to`.
    Moved,
    /// A lease ended.
    Returning {
        /// The reason why the lease ended.
        by: Ending,
    },
    /// A cleaning run was replaced because of a new session or an operator action.
    Replaced {
        /// Whether an operator caused the replacement.
        ordered: bool,
    },
    /// An acquire began to wait.
    Queued,
    /// An acquire stopped waiting.
    WaiterEnded {
        /// Whether the acquire was granted a worker.
        granted: bool,
    },
    /// A worker was cordoned.
    Cordoned,
    /// An operator set what happens to a worker after its current lease or cleaning.
    Ordered {
        /// Whether the worker must leave service. If not, an earlier request is withdrawn.
        away: bool,
        /// Whether the request is a drain, which also cordons the worker.
        drain: bool,
    },
    /// A worker was uncordoned.
    Uncordoned,
    /// The job of a live lease was interrupted.
    Interrupted,
    /// An agent opened a session.
    SessionOpened,
    /// An event that the model ignores.
    Other,
}

/// The reason why a lease ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The holder returned the worker.
    Holder,
    /// The lease expired.
    Clock,
    /// A drain reached its deadline.
    Drain,
    /// The lease ended for another reason.
    Other,
}

/// A committed event, with its names interned.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fact {
    pub(crate) revision: u64,
    pub(crate) ordinal: u32,
    pub(crate) term: u64,
    pub(crate) log_time: u64,
    pub(crate) kind: Kind,
    pub(crate) worker: Id,
    pub(crate) pool: Id,
    pub(crate) job: Id,
    pub(crate) agent: Id,
    pub(crate) from: Option<Condition>,
    pub(crate) to: Option<Condition>,
    pub(crate) epoch: u64,
    pub(crate) run: u64,
    pub(crate) attempt: u32,
}

/// The claim that a call's response makes about the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The job was granted a lease.
    Granted { worker: Id, epoch: u64, job: Id },
    /// The pool had no free worker, in the given zone if there is one.
    Empty { pool: Id, zone: Option<usize> },
    /// The job's acquire failed for another reason.
    Denied { job: Id },
    /// The outcome of the job's acquire is unknown.
    GrantUnknown { job: Id },
    /// An earlier copy of the request was granted a lease, which has ended since.
    GrantEnded { job: Id },
    /// The lease was renewed.
    Renewed { worker: Id, epoch: u64 },
    /// The renewal was refused.
    RenewRefused { worker: Id, epoch: u64, interrupted: bool, newer: Option<u64> },
    /// The return started the cleaning run `run`.
    Returned { worker: Id, epoch: u64, run: u64 },
    /// The return was refused because the caller does not hold the lease.
    ReturnRefused { worker: Id, epoch: u64, newer: Option<u64> },
    /// The return never reached the log.
    ReturnAbsent { worker: Id, epoch: u64 },
    /// The outcome of the return is unknown.
    ReturnUnknown { worker: Id, epoch: u64 },
    /// A cleaning run was accepted as clean.
    Passed { worker: Id, run: u64 },
    /// A read showed the worker in this state.
    Seen { worker: Id, state: Condition, token: u64, stale: bool },
    /// A read found no such worker.
    Missing { worker: Id, stale: bool },
    /// The worker was cordoned.
    Cordoned { worker: Id },
    /// The worker was uncordoned.
    Uncordoned { worker: Id },
    /// The response has a revision, but makes no claim that the model checks.
    Placed,
    /// The response has no revision and makes no claim that the model checks.
    Unplaced,
}

/// A call in the form that the linearizability checkers use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckedCall {
    pub(crate) op: u64,
    pub(crate) invoked: u64,
    /// The time at which the request was first sent. A retry may get the result of that first attempt.
    pub(crate) asked: u64,
    /// The time of the response, or `u64::MAX` if none arrived.
    pub(crate) returned: u64,
    pub(crate) revision: Option<u64>,
    pub(crate) writes: bool,
    pub(crate) reply: Reply,
}

/// The zone and priority that a job requested.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Wants {
    /// The required zone, if any.
    pub(crate) zone: Option<usize>,
    /// The job's priority in the wait queue.
    pub(crate) priority: u32,
}

/// The facts and calls of a history, ready for checking.
#[derive(Debug, Default)]
pub(crate) struct InternedHistory {
    pub(crate) workers: Names,
    pub(crate) pools: Names,
    pub(crate) jobs: Names,
    pub(crate) agents: Names,
    /// The pool of each worker.
    pub(crate) pool_of: Vec<Id>,
    /// The zone of each worker.
    zones: Vec<Option<usize>>,
    /// The fake agent's pool, whose workers are retired after a few leases.
    pub(crate) fake_agent_pool: Id,
    /// The pool in which each job requested a worker.
    wanted_in: BTreeMap<Id, Id>,
    /// The requirements of each job. If they are `None`, checks that depend on them are skipped.
    wants: Vec<Option<Wants>>,
    pub(crate) facts: Vec<Fact>,
    pub(crate) calls: Vec<CheckedCall>,
}

fn short_pool_name(pool: &str) -> &str {
    pool.strip_prefix("pools/").unwrap_or(pool)
}

fn worker_in(op: &Op) -> &str {
    match (&op.call, &op.answer) {
        (_, Answer::Ok { effect: Effect::Granted { worker, .. }, .. }) => worker,
        (
            Call::Renew { worker, .. }
            | Call::Return { worker, .. }
            | Call::Report { worker, .. }
            | Call::Operate { worker, .. }
            | Call::Read { worker, .. },
            _,
        ) => worker,
        (Call::Acquire { .. } | Call::Cancel { .. } | Call::Open { .. }, _) => "",
    }
}

fn job_in(op: &Op) -> &str {
    match &op.call {
        Call::Acquire { job, .. } | Call::Return { job, .. } => job,
        Call::Cancel { .. }
        | Call::Renew { .. }
        | Call::Open { .. }
        | Call::Report { .. }
        | Call::Operate { .. }
        | Call::Read { .. } => "",
    }
}

impl InternedHistory {
    /// Builds the checkers' input from the committed events, the calls and the jobs' recorded requirements.
    pub(crate) fn new(events: &[Event], ops: &[Op], details: &[Detail]) -> Self {
        let known = ops.iter().map(worker_in);
        let workers = Names::of(events.iter().map(|event| event.worker.as_str()).chain(known));
        let asked = ops.iter().filter_map(|op| {
            if let Call::Acquire { pool, .. } = &op.call { Some(short_pool_name(pool)) } else { None }
        });
        let pools = Names::of(events.iter().map(|event| pool_of(&event.worker)).chain(asked));
        let jobs = Names::of(events.iter().map(|event| event.job.as_str()).chain(ops.iter().map(job_in)));
        let agents = Names::of(events.iter().map(|event| event.agent.as_str()));

        let pool_of = (0..workers.len())
            .map(|index| {
                pools.id(pool_of(
                    workers.name(u32::try_from(index).expect("the number of interned names fits in a u32")),
                ))
            })
            .collect();
        let zones = (0..workers.len()).map(|index| {
            zone_of(workers.name(u32::try_from(index).expect("the number of interned names fits in a u32")))
        });
        let zones = zones.collect();
        let fake_agent_pool = pools.id(FAKE_AGENT_POOL);
        let mut interned = Self { workers, pools, jobs, agents, pool_of, zones, fake_agent_pool, ..Self::default() };

        interned.wanted_in = ops
            .iter()
            .filter_map(|op| match &op.call {
                Call::Acquire { job, pool, .. } => {
                    Some((interned.jobs.id(job), interned.pools.id(short_pool_name(pool))))
                }
                _ => None,
            })
            .collect();
        interned.wants = interned.all_wants(ops, details);
        interned.facts = events.iter().map(|event| interned.fact(event)).collect();

        let mut first: HashMap<Cow<'_, str>, u64> = HashMap::new();
        for op in ops.iter().filter(|op| op.attempt > 1) {
            first.insert(op.request().unwrap_or_default(), u64::MAX);
        }
        // The time of the first attempt is needed only if some request was retried.
        let asked_again: &[Op] = if first.is_empty() { &[] } else { ops };
        for op in asked_again {
            if let Some(sent) = op.request().and_then(|id| first.get_mut(&*id)) {
                *sent = op.invoked_at.min(*sent);
            }
        }
        interned.calls = ops.iter().map(|op| interned.call(op, &first)).collect();

        // Only the first success of a retried request makes a claim; later ones repeat it.
        let mut answered: BTreeSet<Cow<'_, str>> = BTreeSet::new();
        for (op, call) in asked_again.iter().zip(&mut interned.calls) {
            let id = op.request().filter(|id| first.contains_key(&**id) && op.success().is_some());
            if id.is_some_and(|id| !answered.insert(id)) {
                call.reply = Reply::Placed;
            }
        }

        interned.calls.sort_by_key(|call| call.asked);
        interned
    }

    fn all_wants(&self, ops: &[Op], details: &[Detail]) -> Vec<Option<Wants>> {
        let mut all = vec![Some(Wants::default()); self.jobs.len()];
        for op in ops {
            if let Call::Acquire { job, any: false, .. } = &op.call
                && let Some(wants) = all.get_mut(self.jobs.id(job) as usize)
            {
                *wants = None;
            }
        }
        for detail in details {
            if let Detail::Wanted { job, zone, priority } = detail
                && let Some(wants) = all.get_mut(self.jobs.id(job) as usize)
            {
                *wants = Some(Wants { zone: *zone, priority: *priority });
            }
        }
        all
    }

    /// Returns a job's requirements, or `None` if they are unknown. A job that no client requested accepts any worker.
    pub(crate) fn wants(&self, job: Id) -> Option<Wants> {
        self.wants.get(job as usize).copied().unwrap_or(Some(Wants::default()))
    }

    /// Returns `true` if the worker is in `zone`, or if no zone is required.
    pub(crate) fn fits(&self, worker: Id, zone: Option<usize>) -> bool {
        zone.is_none() || self.zones.get(worker as usize).copied().flatten() == zone
    }

    fn fact(&self, event: &Event) -> Fact {
        let kind = match event.kind.as_str() {
            // The model knows neither the calls of the lifecycle scripts nor the settings of their pools.
            _ if is_scripted(&event.worker) => Kind::Other,
            "WorkerReturning" => Kind::Returning {
                by: match event.cause.as_str() {
                    "Returned" => Ending::Holder,
                    "LeaseExpired" => Ending::Clock,
                    "Drained" => Ending::Drain,
                    _ => Ending::Other,
                },
            },
            "RunReplaced" => Kind::Replaced { ordered: event.verdict == "Overtaken" },
            "WaiterQueued" => Kind::Queued,
            "WaiterEnded" => Kind::WaiterEnded { granted: event.cause == "Granted" },
            "WorkerCordoned" => Kind::Cordoned,
            // Unlike an operator's drain, a preemption does not cordon the worker.
            "WorkerDraining" if event.actor == PREEMPTION_ACTOR => Kind::Other,
            "WorkerDraining" => Kind::Ordered { away: event.cause != "Ready", drain: true },
            "NextOrdered" => Kind::Ordered { away: event.cause != "Ready", drain: false },
            "WorkerUncordoned" => Kind::Uncordoned,
            "JobInterrupted" => Kind::Interrupted,
            "SessionOpened" => Kind::SessionOpened,
            _ if event.moves() => Kind::Moved,
            _ => Kind::Other,
        };

        let worker = self.workers.id(&event.worker);
        let job = self.jobs.id(&event.job);
        // A waiter has no worker yet, so use the pool in which its job requested one.
        let pool = self.pool_of.get(worker as usize).or_else(|| self.wanted_in.get(&job));

        Fact {
            revision: event.revision,
            ordinal: event.ordinal,
            term: event.term,
            log_time: event.log_time,
            kind,
            worker,
            pool: pool.copied().unwrap_or(NONE),
            job,
            agent: self.agents.id(&event.agent),
            from: event.from,
            to: event.to,
            epoch: event.epoch,
            run: event.run,
            attempt: event.attempt,
        }
    }

    fn call(&self, op: &Op, first: &HashMap<Cow<'_, str>, u64>) -> CheckedCall {
        let revision = match &op.answer {
            Answer::Ok { revision, .. } => Some(*revision),
            Answer::Refused { revision, .. } => *revision,
            Answer::Absent { .. } | Answer::Unknown { .. } => None,
        };
        let again = if first.is_empty() { None } else { op.request() };
        CheckedCall {
            op: op.id,
            invoked: op.invoked_at,
            asked: again.and_then(|id| first.get(&*id)).copied().unwrap_or(op.invoked_at),
            returned: op.returned_at.unwrap_or(u64::MAX),
            revision,
            writes: op.writes(),
            reply: self.reply(op),
        }
    }

    fn reply(&self, op: &Op) -> Reply {
        let worker = self.workers.id(worker_in(op));
        match (&op.call, &op.answer) {
            (Call::Acquire { job, .. }, answer) => self.acquire_reply(op, worker, self.jobs.id(job), answer),
            (Call::Renew { epoch, .. }, Answer::Ok { .. }) => Reply::Renewed { worker, epoch: *epoch },
            (Call::Renew { epoch, .. }, Answer::Refused { reason, superseded_by: newer, .. }) => {
                Reply::RenewRefused { worker, epoch: *epoch, interrupted: reason == "INTERRUPTED", newer: *newer }
            }
            (Call::Return { epoch, .. }, Answer::Ok { effect: Effect::Returned { return_id }, .. }) => {
                Reply::Returned { worker, epoch: *epoch, run: *return_id }
            }
            (Call::Return { epoch, .. }, Answer::Refused { superseded_by: newer, .. }) => {
                Reply::ReturnRefused { worker, epoch: *epoch, newer: *newer }
            }
            (Call::Return { epoch, .. }, Answer::Absent { .. }) => Reply::ReturnAbsent { worker, epoch: *epoch },
            (Call::Return { epoch, .. }, Answer::Unknown { .. }) => Reply::ReturnUnknown { worker, epoch: *epoch },
            (Call::Report { run, .. }, Answer::Ok { effect: Effect::Judged { accepted: true }, .. }) => {
                Reply::Passed { worker, run: *run }
            }
            (Call::Read { stale, .. }, Answer::Ok { effect: Effect::Seen { state, token }, .. }) => {
                Reply::Seen { worker, state: *state, token: *token, stale: *stale }
            }
            (Call::Read { stale, .. }, Answer::Ok { effect: Effect::Missing, .. }) => {
                Reply::Missing { worker, stale: *stale }
            }
            (Call::Operate { verb, .. }, Answer::Ok { .. }) if verb == "cordon" => Reply::Cordoned { worker },
            (Call::Operate { verb, .. }, Answer::Ok { .. }) if verb == "uncordon" => Reply::Uncordoned { worker },
            (_, Answer::Ok { .. } | Answer::Refused { revision: Some(_), .. }) => Reply::Placed,
            (_, Answer::Refused { revision: None, .. } | Answer::Absent { .. } | Answer::Unknown { .. }) => {
                Reply::Unplaced
            }
        }
    }

    fn acquire_reply(&self, op: &Op, worker: Id, job: Id, answer: &Answer) -> Reply {
        let Call::Acquire { pool, .. } = &op.call else { unreachable!("the caller matched it") };
        let wants = self.wants(job);
        match answer {
            Answer::Ok { effect: Effect::Granted { epoch, .. }, .. } => Reply::Granted { worker, epoch: *epoch, job },
            Answer::Ok { .. } => Reply::Placed,
            Answer::Refused { reason, revision: Some(_), .. } if reason == "NO_AVAILABLE_WORKER" && wants.is_some() => {
                Reply::Empty { pool: self.pools.id(short_pool_name(pool)), zone: wants.and_then(|wants| wants.zone) }
            }
            Answer::Refused { reason, revision: Some(_), .. } if reason == "LEASE_ENDED" => Reply::GrantEnded { job },
            Answer::Refused { .. } | Answer::Absent { .. } => Reply::Denied { job },
            Answer::Unknown { .. } => Reply::GrantUnknown { job },
        }
    }
}
