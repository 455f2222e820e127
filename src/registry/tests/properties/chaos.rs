//! A random command generator that mostly produces valid commands, and occasionally stale or invalid ones.

mod commands;
mod hosts;
mod new_cluster;

use std::collections::{BTreeMap, BTreeSet};

use remuda_harness::rng::Rng;
use remuda_harness::{Bench, agent, is_cleaning, moved, receipt, session_of};
use remuda_registry::account::{Role, Scope};
use remuda_registry::agent::COMMANDS_CAPABILITY;
use remuda_registry::command::{
    AcquireWorker, Bootstrap, JobPresence, NewAccount, OpenSession, Operation, RunProgress, TrimTable, WorkerPresence,
};
use remuda_registry::failure_policy::{BreakerRules, Culprit};
use remuda_registry::frame::RequestMark;
use remuda_registry::lease::{Declaration, JobOutcome, Renewal};
use remuda_registry::limits;
use remuda_registry::plan::{CheckOutcome, CleaningPlan, Probe, ProbeAction, StepOutcome};
use remuda_registry::pool::{Policy, PoolSpec};
use remuda_registry::selector::{Condition, Labels, Requirement, Selector};
use remuda_registry::sharing::{Limit, Sharing};
use remuda_registry::worker::{Cause, RunStage, StateKind, TargetState, Worker};
use remuda_registry::{
    AccountId, Applied, ClientId, ClusterId, Command, Digest, Identity, LogTime, Millis, Outcome, PoolId, ReplicaId,
    Request, RequestId, Revision, SecretHash, SessionId, Token, WaiterId, WorkerId, due,
};

use crate::kinds;

/// The number of agents, each with its own workers.
const AGENTS: u64 = 5;
/// The number of the agent whose workers are lease-only.
const LEASE_ONLY_AGENT: u64 = 0;
/// The number of workers per agent.
const WORKERS: u64 = 6;
/// The number of pools that always exist.
const POOLS: u64 = 3;
/// The name of the probe that each of the permanent pools has.
const PROBE: &str = "db";

/// A test bench driven by random commands, with the state that its simulated clients, agents and operators keep.
pub(crate) struct Chaos {
    pub(crate) bench: Bench,
    pub(crate) accepted: BTreeMap<&'static str, u64>,
    pub(crate) refused: BTreeMap<&'static str, u64>,
    rng: Rng,
    incarnations: BTreeMap<u64, u64>,
    sessions: BTreeMap<u64, SessionId>,
    waiters: Vec<WaiterId>,
    requests: Vec<(RequestMark, Command)>,
    marks: Vec<(Revision, Digest)>,
    seq: u64,
    /// The number of account commands generated so far.
    accounts: u64,
}

impl Chaos {
    /// Creates a cluster at the current feature level.
    pub(crate) fn new(seed: u64) -> Self {
        let mut chaos = Self::at_first_level(seed);
        chaos.upgrade();
        chaos
    }

    /// Creates a cluster at the first feature level, as release 0.1.0 did.
    pub(crate) fn at_first_level(seed: u64) -> Self {
        let mut chaos = Self {
            bench: Bench::new(),
            accepted: BTreeMap::new(),
            refused: BTreeMap::new(),
            rng: Rng::new(seed),
            incarnations: BTreeMap::new(),
            sessions: BTreeMap::new(),
            waiters: Vec::new(),
            requests: Vec::new(),
            marks: Vec::new(),
            seq: 0,
            accounts: 0,
        };
        chaos.bench.record_denied = false;

        let voters = (1..=3).map(ReplicaId).collect();
        let bootstrap = Bootstrap { cluster: ClusterId::from("test"), unix_ms: 1, voters };
        chaos.entry(vec![Request::unmarked(Command::Bootstrap(bootstrap))]);

        for number in 0..POOLS {
            let pool = pool(number);
            let spec = Box::new(spec(number));
            let made = chaos.bench.one(Command::CreatePool { pool, spec, actor: "test".into() }).0;
            made.expect("the pools of the test are valid");
        }
        chaos
    }

    /// Raises the feature level to the highest and adds two more voters.
    pub(crate) fn upgrade(&mut self) {
        self.upgrade_to(limits::FEATURE_LEVEL);
    }

    pub(crate) fn upgrade_to(&mut self, highest: u32) {
        for level in self.bench.state.feature_level() + 1..=highest {
            self.entry(vec![Request::unmarked(Command::RaiseFeatureLevel { level })]);
        }
        self.bench.membership(1..=5);
    }

    /// Advances time by a random amount and applies one entry of random commands.
    pub(crate) fn step(&mut self) {
        self.bench.now += match self.rng.below(1_000) {
            0..=699 => self.rng.below(400),
            700..=979 => self.rng.below(4_000),
            980..=997 => self.rng.below(90_000),
            _ => 3_700_000,
        };
        if self.rng.chance(5) {
            self.bench.term += 1;
        }
        self.bench.gap = self.rng.chance(5);
        if self.rng.chance(10) {
            // Simulate an entry stamped by an earlier leader whose clock was ahead.
            self.bench.stamp = Some((self.bench.term - 1, self.bench.now + 7_200_000));
        }

        let pending = due(&self.bench.state);
        if self.rng.chance(400)
            && let Some(command) = self.pending(&pending)
        {
            self.entry(vec![Request::unmarked(command)]);
            return;
        }

        if self.rng.chance(40)
            && let Some((mark, command)) = self.rng.pick(&self.requests).cloned()
        {
            let mark = RequestMark { retry: true, ..mark };
            self.entry(vec![Request { mark: Some(mark), command }]);
            return;
        }

        let mut requests = vec![self.request()];
        while self.rng.chance(100) {
            requests.push(self.request());
        }
        if self.bench.state.feature_level() >= limits::COUNT_LEVEL && self.bench.revision.is_multiple_of(16) {
            requests.push(self.acquire_all());
        }

        // Add these only sometimes, so that some entries are refused entirely and can be checked to change nothing.
        if self.bench.state.feature_level() >= limits::ACCOUNTS_LEVEL && self.bench.revision.is_multiple_of(4) {
            requests.push(Request::unmarked(self.account()));
        }
        if self.bench.state.feature_level() >= limits::ROOTS_LEVEL && self.bench.revision.is_multiple_of(24) {
            requests.extend(self.recheck().map(Request::unmarked));
        }
        if self.bench.state.feature_level() >= limits::JOBS_LEVEL && self.bench.revision % 12 == 5 {
            requests.extend(self.describe().map(Request::unmarked));
            requests.extend(self.stop_or_visit().map(Request::unmarked));
        }
        if self.bench.state.feature_level() >= limits::SCHEDULERS_LEVEL && self.bench.revision % 6 == 4 {
            requests.extend(self.confirm_stopped().map(Request::unmarked));
        }
        if self.bench.state.feature_level() >= limits::SCHEDULERS_LEVEL && self.bench.revision % 24 == 10 {
            requests.extend(self.return_job().map(Request::unmarked));
        }
        if self.bench.state.feature_level() >= limits::ENTERED_JOBS_LEVEL && self.bench.revision % 12 == 1 {
            requests.extend(self.entered_job().map(Request::unmarked));
        }
        if self.bench.state.feature_level() >= limits::ENTERED_JOBS_LEVEL && self.bench.revision % 48 == 9 {
            requests.push(self.acquire_by_job());
        }
        self.entry(requests);

        if self.bench.state.feature_level() >= limits::SHARING_LEVEL && self.bench.revision % 64 == 7 {
            self.force_preemption();
        }
        if self.bench.state.feature_level() >= limits::HOSTS_LEVEL && self.bench.revision % 24 == 3 {
            self.step_hosts();
        }
    }

    /// Forces a preemption: a preemptible job takes a free worker and another job waits for it. With random commands
    /// alone, leases end before any is preempted.
    fn force_preemption(&mut self) {
        let is_shared = self.bench.state.pool(&pool(0)).is_some_and(|pool| pool.spec.placement.sharing.is_set());
        let is_free = |worker: &&Worker| worker.id.pool == pool(0) && worker.state.kind() == StateKind::Available;
        let name = self.bench.state.workers().find(is_free).map(|worker| worker.id.name.clone());
        let (Command::AcquireWorker(any), true) = (self.acquire(), is_shared && name.is_some()) else { return };
        for (job, job_labels) in [("night", [("job-key".into(), "night".into())].into()), ("day", Labels::new())] {
            let job = format!("{job}-{}", self.seq).into();
            let name = name.clone();
            let selector = Selector::default();
            let wait = Millis::mins(1);
            let acquire = AcquireWorker { pool: pool(0), job, name, selector, job_labels, wait, ..(*any).clone() };
            self.entry(vec![Request::unmarked(Command::AcquireWorker(Box::new(acquire)))]);
        }
        self.bench.now += limits::MAKE_WAY_AFTER.0;
        self.entry(vec![Request::unmarked(Command::AskToMakeWay { pool: pool(0) })]);
    }

    /// Picks one of the due commands, giving each kind the same probability so that rare kinds run too.
    fn pending(&mut self, pending: &[Command]) -> Option<Command> {
        let kinds: BTreeSet<_> = pending.iter().map(Command::name).collect();
        let kind = *self.rng.pick(&kinds.into_iter().collect::<Vec<_>>())?;
        let fit: Vec<_> = pending.iter().filter(|command| command.name() == kind).collect();
        self.rng.pick(&fit).map(|command| (*command).clone())
    }

    /// Applies an entry and records the results that its callers would keep.
    pub(crate) fn entry(&mut self, requests: Vec<Request>) -> Applied {
        let commands: Vec<_> = requests.iter().map(|request| request.command.clone()).collect();
        let applied = self.bench.entry(requests);
        for (command, result) in commands.iter().zip(&applied.results) {
            let count = if result.is_ok() { &mut self.accepted } else { &mut self.refused };
            for kind in kinds::of(command) {
                *count.entry(kind).or_default() += 1;
            }
            if let Ok(outcome) = result {
                self.remember(command, outcome);
            }
        }
        if applied.mark {
            self.marks.push((Revision(self.bench.revision), self.bench.state.digest()));
        }
        applied
    }

    fn remember(&mut self, command: &Command, outcome: &Outcome) {
        match (command, outcome) {
            (Command::OpenSession(open) | Command::OpenSessionWithDetails(open, _), Outcome::SessionOpened(opened)) => {
                let number = open.agent.as_str()[1..].parse().expect("a test agent's name ends with a number");
                self.sessions.insert(number, opened.session);
                self.incarnations.insert(number, open.incarnation);
            }
            (Command::AcquireWorker(..) | Command::AcquireWorkers { .. }, Outcome::Queued { waiter, .. }) => {
                self.waiters.push(*waiter);
            }
            (Command::RenewLeases { .. }, Outcome::Renewed { results }) => {
                *self.accepted.entry(kinds::RENEWAL).or_default() +=
                    results.iter().filter(|result| result.is_ok()).count() as u64;
            }
            _ => {}
        }
    }

    fn request(&mut self) -> Request {
        let command = self.command();
        let marked = matches!(
            command,
            Command::AcquireWorker(..)
                | Command::BeginReturn { .. }
                | Command::Operate { .. }
                | Command::UnfenceJobKey { .. }
                | Command::ResumeProbe { .. }
                | Command::CreatePool { .. }
                | Command::UpdatePool { .. }
                | Command::DeletePool { .. }
        );
        let waits = matches!(&command, Command::AcquireWorker(acquire) if acquire.wait > Millis(0));
        if !marked || (!waits && self.rng.chance(400)) {
            return Request::unmarked(command);
        }
        let mark = self.mark();
        self.requests.push((mark.clone(), command.clone()));
        if self.requests.len() > 40 {
            self.requests.remove(0);
        }
        Request { mark: Some(mark), command }
    }

    fn mark(&mut self) -> RequestMark {
        self.seq += 1;
        let named = self.rng.chance(200);
        let id = if named {
            RequestId::Named(format!("named-{}", self.seq).into())
        } else {
            RequestId::Numbered { client: ClientId::from("client"), seq: self.seq }
        };
        let window = if self.rng.chance(30) { Millis::hours(1) } else { Millis::secs(60) };
        let mut identity = [0; 16];
        identity[..8].copy_from_slice(&self.seq.to_be_bytes());
        RequestMark {
            id,
            identity: Identity(identity),
            not_after: LogTime(self.bench.now) + window,
            retry: self.rng.chance(100),
            answered_below: if named { 0 } else { self.seq.saturating_sub(30) },
        }
    }

    /// Picks a worker in one of these states, or occasionally any worker.
    fn worker(&mut self, states: &[StateKind]) -> Option<Worker> {
        let all: Vec<_> = self.bench.workers().into_values().collect();
        if self.rng.chance(30) {
            return self.rng.pick(&all).cloned();
        }
        let fit: Vec<_> = all.into_iter().filter(|worker| states.contains(&worker.state.kind())).collect();
        self.rng.pick(&fit).cloned()
    }

    /// Returns the correct token, or occasionally a stale one.
    fn token(&mut self, right: Token) -> Token {
        if self.rng.chance(40) { Token(right.0.saturating_sub(self.rng.below(5))) } else { right }
    }

    fn command(&mut self) -> Command {
        let made = match self.rng.below(130) {
            0..=7 => Some(self.open_with_resources()),
            8..=10 => self.end_session(),
            11..=24 => Some(self.acquire()),
            25..=26 => self.cancel(),
            27..=34 => self.renew(),
            35..=46 => self.begin_return(),
            47..=52 => self.progress(),
            53..=78 => self.complete(),
            79..=97 => self.operate(),
            98..=101 => Some(self.create_or_delete()),
            102..=103 => Some(self.update_pool()),
            104..=107 => self.drop_waiter(),
            108..=112 => self.acknowledge(),
            113..=115 => Some(Command::Trim { table: self.trim_table() }),
            116..=118 => self.report_digest(),
            119..=124 => self.unfence(),
            125..=128 => self.resume_probe(),
            _ => None,
        };
        made.or_else(|| self.revoke_obligation()).unwrap_or(Command::Tick)
    }

    /// Deletes many pools in one entry, with more waiters than the entry may end. The first pool uses up the entry's
    /// budget, so each of the others keeps its one waiter.
    pub(crate) fn crowded_pools(&mut self) {
        let pools: Vec<_> = (0..60).map(|number| PoolId::from(format!("crowded-{number}"))).collect();
        let create = |pool: &PoolId| {
            let pool = pool.clone();
            let spec = Box::new(PoolSpec::default());
            let actor = "test".into();
            Request::unmarked(Command::CreatePool { pool, spec, actor })
        };
        self.entry(pools.iter().map(create).collect());
        let crowd = std::iter::repeat_n(&pools[0], limits::POOL_ENDINGS_PER_ENTRY_MAX);
        let waits: Vec<_> = crowd.chain(&pools).map(|pool| self.waiting_acquire(pool, Selector::default())).collect();
        for waits in waits.chunks(limits::FRAME_COMMANDS_MAX) {
            self.entry(waits.to_vec());
        }
        let delete = |pool: &PoolId| {
            Request::unmarked(Command::DeletePool { pool: pool.clone(), etag: None, actor: "test".into() })
        };
        self.entry(pools.iter().map(delete).collect());
        let left = pools.iter().filter(|pool| self.bench.state.pools().any(|row| row.id == **pool)).count();
        assert_eq!(left, pools.len(), "one entry has emptied more pools than it may");
    }

    /// Builds an acquire that waits for a long time in `pool`.
    fn waiting_acquire(&mut self, pool: &PoolId, selector: Selector) -> Request {
        let mut command = self.acquire();
        if let Command::AcquireWorker(acquire) = &mut command {
            (acquire.pool, acquire.wait, acquire.name) = (pool.clone(), Millis::mins(50), None);
            (acquire.selector, acquire.ttl, acquire.job_labels) = (selector, None, Labels::new());
        }
        Request::unmarked(command)
    }

    /// Relabels workers in many pools in one entry, so that they all match waiting acquires. The first pool uses up the
    /// entry's grant budget, so each of the others has one grant pending.
    ///
    /// This needs a cluster at the first feature level, which it raises to level 4. From level 5, relabeled workers are
    /// cleaned first.
    pub(crate) fn crowd_in_many_pools(&mut self) {
        self.upgrade_to(4);
        let pools: Vec<_> = (0..=100).map(|number| PoolId::from(format!("many-{number}"))).collect();
        let create = |pool: &PoolId| {
            let pool = pool.clone();
            let spec = Box::new(PoolSpec::default());
            let actor = "test".into();
            Request::unmarked(Command::CreatePool { pool, spec, actor })
        };
        self.entry(pools.iter().map(create).collect());

        let crowd = std::iter::repeat_n(&pools[0], limits::GRANTS_PER_ENTRY_MAX).chain(&pools[1..]);
        let workers = (0..).zip(crowd).map(|(number, pool)| WorkerId::new(pool.clone(), format!("crowd-{number}")));
        let workers: Vec<_> = workers.collect();
        self.entry(vec![open_crowd_session(1, &workers, &Labels::new())]);

        let reports = workers.iter().map(|worker| {
            let row = self.bench.worker(worker).expect("the worker was registered");
            let receipt = receipt::clean(&CleaningPlan::default(), 1).into();
            let worker = worker.clone();
            let run = row.token;
            let session = session_of(Some(&row));
            Request::unmarked(Command::CompleteCleaning { worker, run, session, receipt })
        });
        let reports: Vec<_> = reports.collect();

        let gpu = Selector::new(vec![Requirement { key: "gpu".into(), condition: Condition::Exists }]);
        let waits = workers.iter().map(|worker| self.waiting_acquire(&worker.pool, gpu.clone()));
        let waits: Vec<_> = waits.collect();
        for requests in [reports, waits].iter().flat_map(|requests| requests.chunks(limits::FRAME_COMMANDS_MAX)) {
            self.entry(requests.to_vec());
        }

        self.entry(vec![open_crowd_session(2, &workers, &[("gpu".into(), "yes".into())].into())]);
        let pending = due(&self.bench.state).into_iter().filter(|command| matches!(command, Command::GrantOwed { .. }));
        assert_eq!(pending.count(), pools.len() - 1, "each pool but the first has grants pending");
    }

    /// Queues `size` acquires behind a limit although as many workers are free, and then lifts the limit. Returns the
    /// number of grants that each entry made.
    pub(crate) fn crowd(&mut self, size: u64) -> Vec<usize> {
        // One more worker and one more job use up the limit.
        let workers: Vec<_> = (0..=size).map(|index| WorkerId::new(pool(0), format!("crowd-{index}"))).collect();
        self.entry(vec![open_crowd_session(1, &workers, &Labels::new())]);
        for worker in self.bench.workers().into_values() {
            let receipt = receipt::clean(&spec(0).plan.for_attempt(1, Cause::Joined), 1).into();
            let session = session_of(Some(&worker));
            let (worker, run) = (worker.id, worker.token);
            self.entry(vec![Request::unmarked(Command::CompleteCleaning { worker, run, session, receipt })]);
        }

        let set_limits = |limits| {
            let mut spec = Box::new(spec(0));
            spec.placement.sharing.limits = limits;
            Request::unmarked(Command::UpdatePool { pool: pool(0), spec, etag: None, actor: "test".into() })
        };
        self.entry(vec![set_limits(vec![Limit { jobs: Selector::default(), each: None, workers: 1 }])]);
        let waits: Vec<_> = (0..=size).map(|_| self.waiting_acquire(&pool(0), Selector::default())).collect();
        for waits in waits.chunks(limits::FRAME_COMMANDS_MAX) {
            self.entry(waits.to_vec());
        }

        let grants = |applied: &Applied| {
            let busy =
                |event: &&remuda_registry::Event| moved(event).is_some_and(|moved| moved.to == Some(StateKind::Busy));
            applied.events.iter().filter(busy).count()
        };
        let mut granted = vec![grants(&self.entry(vec![set_limits(Vec::new())]))];
        loop {
            let pending = due(&self.bench.state);
            let pending: Vec<_> =
                pending.into_iter().filter(|command| matches!(command, Command::GrantOwed { .. })).collect();
            if pending.is_empty() {
                return granted;
            }
            granted.push(grants(&self.entry(pending.into_iter().map(Request::unmarked).collect())));
        }
    }
}

/// Builds the request with which a dedicated agent opens a session for many workers.
fn open_crowd_session(incarnation: u64, workers: &[WorkerId], labels: &Labels) -> Request {
    let presence = |worker: &WorkerId| WorkerPresence {
        worker: worker.clone(),
        labels: labels.clone(),
        annotations: Labels::new(),
        epoch: None,
        job: JobPresence::Alive,
    };
    Request::unmarked(Command::OpenSession(Box::new(OpenSession {
        agent: agent(77),
        key: secret(77),
        incarnation,
        machine: "crowd".into(),
        boot: "boot".into(),
        endpoint: "http://host:1".into(),
        capabilities: Vec::new(),
        missing_capabilities: Vec::new(),
        version: "test".into(),
        workers: workers.iter().map(presence).collect(),
    })))
}

fn pool(number: u64) -> PoolId {
    PoolId::from(format!("pool-{number}"))
}

fn secret(number: u64) -> SecretHash {
    let mut hash = [0; 32];
    hash[..8].copy_from_slice(&number.to_be_bytes());
    SecretHash(hash)
}

/// Returns pool settings with short durations, so that every timeout occurs within a run.
fn spec(number: u64) -> PoolSpec {
    let mut spec = PoolSpec::default();
    spec.lease.ttl = Millis::secs(8);
    spec.lease.max = Millis::secs(120);
    spec.cleaning.start_within = Millis::secs(10);
    spec.cleaning.queue_max = Millis::secs(20);
    spec.cleaning.attempts = 2;
    spec.maintenance.retry_after = Millis::secs(5);
    spec.maintenance.retry_after_max = Millis::secs(20);
    spec.retention.lost = Millis::secs(5);
    spec.retention.retired = Millis::secs(2);
    spec.retention.hold_max_age = Millis::secs(10);
    spec.ready_max_age = Millis::secs(10);

    (spec.faults.job_key_workers, spec.faults.worker_jobs) = (1, 3);
    spec.faults.window = Millis::mins(30);
    spec.faults.exit_codes = [(75, Declaration::Broken), (76, Declaration::DoNotReuse)].into();
    (spec.maintenance.probation, spec.maintenance.flaps) = (2, 3);
    spec.maintenance.flap_window = Millis::mins(10);

    // Let a single failing worker open the breaker of a probe or of almost any step.
    spec.breaker = BreakerRules { share_permille: 1, workers: 1, window: Millis::mins(5) };
    spec.plan.probes.push(Probe {
        name: PROBE.into(),
        action: ProbeAction::Tcp { address: "host:1".into() },
        initial_delay: Millis(0),
        period: Millis::secs(1),
        timeout: Millis::secs(1),
        success_threshold: 1,
        failure_threshold: 1,
    });
    spec.plan.steps.last_mut().expect("the default plan has steps").from_attempt = 2;

    if number > 0 {
        spec.idle_check = Some(Millis::secs(4));
    }
    if number == 1 {
        spec.placement.policy = Policy::MostRecentlyUsed;
    }
    if number == 2 {
        spec.reuse.max_uses = Some(4);
        spec.placement.policy = Policy::LeastUsed;
    }
    spec
}
