//! What the fast judges read: the committed facts and the calls of a history, with numbers for names.
//!
//! ```text
//!   events of the log ──┐
//!                       ├──> Trial ──> witness (by revision)
//!   calls of clients ───┘        └───> wgl     (without revisions)
//! ```
//!
//! Invariants
//! * Facts are in log order, calls in the order in which their requests were first sent.
//!
//! Never here: a judgment.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect, Event, Op};

use crate::cluster::FAKE_AGENT_POOL;
use crate::details::{Detail, zone_of};
use crate::names::{Id, NONE, Names};

/// What a fact is, as far as the model tells facts apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A transition of a worker, whatever its name: the states say it.
    Moved,
    /// A lease ended, in the words of `cause`.
    Returning {
        /// By whom.
        by: Ending,
    },
    /// A run follows a run because the session is new, or because an operator ordered another.
    Replaced {
        /// By an operator.
        ordered: bool,
    },
    /// An acquire began to wait.
    Queued,
    /// A waiter ended.
    WaiterEnded {
        /// With a grant.
        granted: bool,
    },
    /// A cordon: out of the offer.
    Cordoned,
    /// What follows the lease or the cleaning was ordered.
    Ordered {
        /// Something else than the offer; else that is taken back.
        away: bool,
        /// By a drain, which is a cordon too.
        drain: bool,
    },
    /// Back into the offer.
    Uncordoned,
    /// The live lease's job is lost.
    Interrupted,
    /// A session was opened.
    SessionOpened,
    /// Nothing that the model follows.
    Other,
}

/// Who ended a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Its holder.
    Holder,
    /// Its time to live.
    Clock,
    /// The deadline of a drain.
    Drain,
    /// Something else.
    Other,
}

/// One committed fact.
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

/// What the answer to a call says, or leaves open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A lease.
    Granted { worker: Id, epoch: u64, job: Id },
    /// No worker is free: of any zone, or of this one.
    Empty { pool: Id, zone: Option<usize> },
    /// Some other no, for this job.
    Denied { job: Id },
    /// It is unknown whether the job was granted.
    GrantUnknown { job: Id },
    /// An earlier copy of the request was granted a lease, which has ended since.
    GrantEnded { job: Id },
    /// More time.
    Renewed { worker: Id, epoch: u64 },
    /// No more time.
    RenewRefused { worker: Id, epoch: u64, interrupted: bool, newer: Option<u64> },
    /// The return began with this token.
    Returned { worker: Id, epoch: u64, run: u64 },
    /// The return did not begin: the lease is not the caller's.
    ReturnRefused { worker: Id, epoch: u64, newer: Option<u64> },
    /// The return never reached the log.
    ReturnAbsent { worker: Id, epoch: u64 },
    /// It is unknown whether the return began.
    ReturnUnknown { worker: Id, epoch: u64 },
    /// A run was accepted.
    Passed { worker: Id, run: u64 },
    /// A worker as it was.
    Seen { worker: Id, state: Condition, token: u64, stale: bool },
    /// There was no such worker.
    Missing { worker: Id, stale: bool },
    /// It is out of the offer.
    Cordoned { worker: Id },
    /// It is back in the offer.
    Uncordoned { worker: Id },
    /// Something else that has a place in the log.
    Placed,
    /// An answer without a place, to a call that left nothing that is judged here.
    Unplaced,
}

/// One call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JudgedCall {
    pub(crate) op: u64,
    pub(crate) invoked: u64,
    /// When the request was first sent: an answer to a later copy may be the first one's.
    pub(crate) asked: u64,
    /// `u64::MAX` where no answer was heard.
    pub(crate) returned: u64,
    pub(crate) revision: Option<u64>,
    pub(crate) writes: bool,
    pub(crate) reply: Reply,
}

/// What a job asked for beyond a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Wants {
    /// A worker of this zone.
    pub(crate) zone: Option<usize>,
    /// To go before those with a lower one.
    pub(crate) priority: u32,
}

/// Everything that is judged.
#[derive(Debug, Default)]
pub(crate) struct Trial {
    pub(crate) workers: Names,
    pub(crate) pools: Names,
    pub(crate) jobs: Names,
    pub(crate) agents: Names,
    /// Pool of each worker.
    pub(crate) pool_of: Vec<Id>,
    /// Zone of each worker.
    zones: Vec<Option<usize>>,
    /// The pool whose workers are retired after some leases.
    pub(crate) puppets: Id,
    /// Pool in which each job was asked for.
    wanted_in: BTreeMap<Id, Id>,
    /// What each job asked for; `None` where that is not known: nothing is judged then that depends on it.
    wants: Vec<Option<Wants>>,
    pub(crate) facts: Vec<Fact>,
    pub(crate) calls: Vec<JudgedCall>,
}

/// `p` of `p/w` and of `pools/p/workers/w`.
pub(crate) fn pool_of(worker: &str) -> &str {
    let name = worker.strip_prefix("pools/").unwrap_or(worker);
    name.split_once('/').map_or("", |(pool, _)| pool)
}

fn short_name(pool: &str) -> &str {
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

impl Trial {
    /// Reads the committed events, the calls, and what jobs asked for.
    pub(crate) fn new(events: &[Event], ops: &[Op], details: &[Detail]) -> Self {
        let known = ops.iter().map(worker_in);
        let workers = Names::of(events.iter().map(|event| event.worker.as_str()).chain(known));
        let asked =
            ops.iter().filter_map(|op| if let Call::Acquire { pool, .. } = &op.call { Some(short_name(pool)) } else { None });
        let pools = Names::of(events.iter().map(|event| pool_of(&event.worker)).chain(asked));
        let jobs = Names::of(events.iter().map(|event| event.job.as_str()).chain(ops.iter().map(job_in)));
        let agents = Names::of(events.iter().map(|event| event.agent.as_str()));
        let pool_of = (0..workers.len())
            .map(|place| pools.id(pool_of(workers.name(u32::try_from(place).expect("a number of Names")))))
            .collect();
        let zones =
            (0..workers.len()).map(|place| zone_of(workers.name(u32::try_from(place).expect("a number of Names"))));
        let (zones, puppets) = (zones.collect(), pools.id(FAKE_AGENT_POOL));
        let mut trial = Self { workers, pools, jobs, agents, pool_of, zones, puppets, ..Self::default() };
        trial.wanted_in = ops
            .iter()
            .filter_map(|op| match &op.call {
                Call::Acquire { job, pool, .. } => Some((trial.jobs.id(job), trial.pools.id(short_name(pool)))),
                _ => None,
            })
            .collect();
        trial.wants = trial.all_wants(ops, details);
        trial.facts = events.iter().map(|event| trial.fact(event)).collect();
        let mut first: HashMap<Cow<'_, str>, u64> = HashMap::new();
        for op in ops.iter().filter(|op| op.attempt > 1) {
            first.insert(op.request().unwrap_or_default(), u64::MAX);
        }
        // Only requests that were sent again need their first sending.
        let asked_again: &[Op] = if first.is_empty() { &[] } else { ops };
        for op in asked_again {
            if let Some(sent) = op.request().and_then(|id| first.get_mut(&*id)) {
                *sent = op.invoked_at.min(*sent);
            }
        }
        trial.calls = ops.iter().map(|op| trial.call(op, &first)).collect();
        // The second answer to a request that was sent again says nothing new.
        let mut answered: BTreeSet<Cow<'_, str>> = BTreeSet::new();
        for (op, call) in asked_again.iter().zip(&mut trial.calls) {
            let id = op.request().filter(|id| first.contains_key(&**id) && op.success().is_some());
            if id.is_some_and(|id| !answered.insert(id)) {
                call.reply = Reply::Placed;
            }
        }
        trial.calls.sort_by_key(|call| call.asked);
        trial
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

    /// What a job asked for, where that is known. One that no client asked for would be content with any worker.
    pub(crate) fn wants(&self, job: Id) -> Option<Wants> {
        self.wants.get(job as usize).copied().unwrap_or(Some(Wants::default()))
    }

    /// Whether a worker is of this zone, where one is asked for.
    pub(crate) fn fits(&self, worker: Id, zone: Option<usize>) -> bool {
        zone.is_none() || self.zones.get(worker as usize).copied().flatten() == zone
    }

    fn fact(&self, event: &Event) -> Fact {
        let kind = match event.kind.as_str() {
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
            // No cordon comes with it.
            "WorkerDraining" if event.actor == remuda_wire::MAKE_WAY_ACTOR => Kind::Other,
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
        // A waiter has no worker yet; its pool is the one that its job was asked for in.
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

    fn call(&self, op: &Op, first: &HashMap<Cow<'_, str>, u64>) -> JudgedCall {
        let revision = match &op.answer {
            Answer::Ok { revision, .. } => Some(*revision),
            Answer::Refused { revision, .. } => *revision,
            Answer::Absent { .. } | Answer::Unknown { .. } => None,
        };
        let again = if first.is_empty() { None } else { op.request() };
        JudgedCall {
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
                Reply::Empty { pool: self.pools.id(short_name(pool)), zone: wants.and_then(|wants| wants.zone) }
            }
            Answer::Refused { reason, revision: Some(_), .. } if reason == "LEASE_ENDED" => Reply::GrantEnded { job },
            Answer::Refused { .. } | Answer::Absent { .. } => Reply::Denied { job },
            Answer::Unknown { .. } => Reply::GrantUnknown { job },
        }
    }
}
