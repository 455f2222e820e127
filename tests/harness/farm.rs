//! Simulates a pool on the real registry, one second at a time. Jobs arrive, wait, run, renew, and are preempted and
//! requeued, and workers are cleaned.
//!
//! Tests and benchmarks of scheduling use it. It learns of grants and lease ends only from events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use remuda_registry::command::{AcquireWorker, Bootstrap, JobPresence, OpenSession, WorkerPresence};
use remuda_registry::lease::{JobOutcome, Renewal};
use remuda_registry::limits::{FEATURE_LEVEL, FRAME_COMMANDS_MAX, WAIT_MAX};
use remuda_registry::pool::PoolSpec;
use remuda_registry::queue::{Standing, Wanting};
use remuda_registry::selector::{Condition, Labels, Requirement, Selector};
use remuda_registry::sharing::{MAKE_WAY_ACTOR, Sharing};
use remuda_registry::worker::{StateKind, Step};
use remuda_registry::{
    ClusterId, Command, Event, EventKind, Frame, LogTime, Millis, Outcome, PoolId, Refusal, ReplicaId, Request,
    Revision, SecretHash, State, Token, WaiterId, WorkerId, apply, due,
};

use crate::receipt;

/// The interval between renewals of a lease, in seconds.
const RENEW_INTERVAL_SECS: u64 = 10;
/// The duration of a cleaning, in seconds.
const CLEANING_SECS: u64 = 3;
const SECRET: SecretHash = SecretHash([7; 32]);

/// A simulated job and its history. All times are in seconds.
#[derive(Debug, Clone, Default)]
pub struct Job {
    pub at: u64,
    pub takes: u64,
    pub labels: Labels,
    pub selector: Selector,
    pub name: Option<Arc<str>>,
    pub priority: u32,
    pub count: u32,
    pub waiter: Option<WaiterId>,
    /// The times at which the job got its workers.
    pub starts: Vec<u64>,
    /// The times at which the job was preempted.
    pub made_way: Vec<u64>,
    /// The wait that the registry estimated when the job arrived.
    pub estimated_wait: Option<u64>,
}

impl Job {
    /// Creates a team's job that needs one worker of any kind.
    pub fn of(team: &str, at: u64, takes: u64) -> Self {
        Self { at, takes, labels: [("team".into(), team.into())].into(), count: 1, ..Self::default() }
    }

    pub fn with(mut self, key: &str, value: &str) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Restricts the job to workers of these kinds.
    pub fn on(self, kinds: &[&str]) -> Self {
        Self { selector: among("kind", kinds), ..self }
    }

    pub fn team(&self) -> &str {
        self.labels.get("team").map_or("", |team| team)
    }

    /// Returns how long the job waited for its first grant, or `None` if it has had none.
    pub fn waited(&self) -> Option<u64> {
        Some(self.starts.first()? - self.at)
    }
}

/// Builds the selector `key in (values)`.
pub fn among(key: &str, values: &[&str]) -> Selector {
    let condition = Condition::In(values.iter().map(|value| Arc::from(*value)).collect());
    Selector::new(vec![Requirement { key: key.into(), condition }])
}

/// Returns the settings of a pool with this sharing configuration and quarantine disabled.
pub fn spec(sharing: Sharing) -> PoolSpec {
    let mut spec = PoolSpec { priority_max: 1_000, ..PoolSpec::default() };
    spec.placement.sharing = sharing;
    spec.faults.worker_jobs = 0;
    spec
}

pub fn pool() -> PoolId {
    PoolId::from("ci")
}

/// A callback that receives the state and the events after each entry.
type Watch = dyn FnMut(&State, &[Event]);

/// A simulation of the pool `ci`, with its jobs and its clock.
pub struct Farm {
    pub state: State,
    pub now: u64,
    /// All jobs. A job's ID is its index.
    pub jobs: Vec<Job>,
    pub watch: Box<Watch>,
    /// Whether to record a wait estimate for each arriving job.
    pub record_estimates: bool,
    /// The total worker-seconds for which workers were free while jobs waited.
    pub free: u64,
    /// The scheduled actions, ordered by time.
    plan: BTreeSet<(u64, Action)>,
    kinds: Vec<(String, u64)>,
    incarnation: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Renew(WorkerId, Token),
    Return(WorkerId, Token),
    Report(WorkerId, Token),
    Acquire(usize),
}

impl Farm {
    /// Creates a pool with the given number of clean workers of each kind, named `KIND-NUMBER`. Each kind has its own
    /// agent and host, named after it.
    pub fn new(spec: PoolSpec, kinds: &[(&str, u64)]) -> Self {
        let mut farm = Self {
            state: State::new(),
            now: 0,
            jobs: Vec::new(),
            watch: Box::new(|_, _| {}),
            record_estimates: false,
            free: 0,
            plan: BTreeSet::new(),
            kinds: kinds.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect(),
            incarnation: 0,
        };
        let bootstrap = Bootstrap { cluster: ClusterId::from("farm"), unix_ms: 1, voters: [ReplicaId(1)].into() };
        farm.ok(Command::Bootstrap(bootstrap));
        farm.ok(Command::RaiseFeatureLevel { level: FEATURE_LEVEL });
        farm.ok(Command::CreatePool { pool: pool(), spec: Box::new(spec), actor: "farm".into() });
        for (kind, _) in kinds {
            farm.connect(kind, kind);
        }
        // Run past the first leader's grace period.
        farm.run_until(10);
        farm
    }

    /// Opens a session for the agent of `kind`, which reports its workers with the kind `label`.
    pub fn connect(&mut self, kind: &str, label: &str) {
        let count = self.kinds.iter().find(|(name, _)| name == kind).unwrap().1;
        let presence = |number| WorkerPresence {
            worker: WorkerId::new(pool(), format!("{kind}-{number}")),
            labels: [("kind".into(), label.into()), ("host".into(), kind.into())].into(),
            annotations: Labels::new(),
            epoch: None,
            job: JobPresence::Alive,
        };
        self.incarnation += 1;
        self.ok(Command::OpenSession(Box::new(OpenSession {
            agent: kind.into(),
            key: SECRET,
            incarnation: self.incarnation,
            machine: kind.into(),
            boot: "boot".into(),
            endpoint: "http://farm:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: Vec::new(),
            version: "farm".into(),
            workers: (0..count).map(presence).collect(),
        })));
    }

    /// Schedules a job for its arrival time, or for the next second if that has passed. Returns the job's index.
    pub fn add(&mut self, mut job: Job) -> usize {
        job.at = job.at.max(self.now + 1);
        self.plan.insert((job.at, Action::Acquire(self.jobs.len())));
        self.jobs.push(job);
        self.jobs.len() - 1
    }

    pub fn set(&mut self, spec: PoolSpec) {
        self.ok(Command::UpdatePool { pool: pool(), spec: Box::new(spec), etag: None, actor: "farm".into() });
    }

    pub fn run_until(&mut self, end: u64) {
        while self.now < end {
            self.now += 1;
            let later = self.plan.split_off(&(self.now + 1, Action::Renew(WorkerId::new("", ""), Token(0))));
            let planned: Vec<_> = std::mem::replace(&mut self.plan, later).into_iter().map(|(_, next)| next).collect();
            let mut commands = vec![Command::Tick];
            commands.extend(planned.iter().filter_map(|next| self.command(next)));
            for part in commands.chunks(FRAME_COMMANDS_MAX) {
                self.entry(part.to_vec());
            }
            let pending = due(&self.state);
            if !pending.is_empty() {
                self.entry(pending);
            }
            self.estimate_waits(&planned);
            let counts = self.state.pool_counts(&pool()).unwrap_or_default();
            self.free += if counts.waiting > 0 { counts.by_state[StateKind::Available as usize] } else { 0 };
        }
    }

    pub fn ok(&mut self, command: Command) -> Outcome {
        self.run(command).expect("the command is accepted")
    }

    pub fn run(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.entry(vec![command]).remove(0)
    }

    /// Builds the acquire command for a job.
    pub fn acquire(&self, number: usize, wait: Millis) -> Command {
        let Job { labels, selector, name, priority, count, .. } = self.jobs[number].clone();
        let job = number.to_string().into();
        let holder = "farm".into();
        let pool = pool();
        let job_labels = labels;
        let secret = SECRET;
        let acquire =
            AcquireWorker { pool, selector, name, job, job_labels, holder, secret, ttl: None, wait, priority };
        match count {
            1 => Command::AcquireWorker(Box::new(acquire)),
            _ => Command::AcquireWorkers { acquire: Box::new(acquire), count },
        }
    }

    /// Returns all waiters in queue order.
    pub fn queue(&self) -> Vec<Wanting> {
        let count = |job: &str| self.jobs[job.parse::<usize>().expect("a test job's name is a number")].count;
        let mut queue: Vec<_> =
            self.state.waiters().map(|waiter| (waiter.clone(), count(waiter.job.as_str()))).collect();
        queue.sort_by_key(|(waiter, _)| (waiter.rank, waiter.id));
        queue
    }

    /// Returns the queue status of those of `jobs` that are waiting.
    pub fn standings(&self, jobs: &[usize]) -> Vec<(usize, Standing)> {
        let queue = self.queue();
        let position =
            |job: &usize| Some((*job, queue.iter().position(|(it, _)| Some(it.id) == self.jobs[*job].waiter)?));
        let (jobs, positions): (Vec<_>, Vec<_>) = jobs.iter().filter_map(position).unzip();
        jobs.into_iter()
            .zip(self.state.queue_snapshot(&pool()).outlook().standings(&queue, positions.into_iter()))
            .collect()
    }

    fn estimate_waits(&mut self, planned: &[Action]) {
        let arrived = planned.iter().filter_map(|next| if let Action::Acquire(job) = next { Some(*job) } else { None });
        let arrived: Vec<_> =
            arrived.filter(|job| self.record_estimates && self.jobs[*job].starts.is_empty()).collect();
        if !arrived.is_empty() {
            for (job, standing) in self.standings(&arrived) {
                self.jobs[job].estimated_wait = standing.expected.map(|wait| wait.0 / 1_000);
            }
        }
    }

    /// Builds the command for a scheduled action, or returns `None` if its lease or run has ended.
    fn command(&mut self, next: &Action) -> Option<Command> {
        let (id, token) = match next {
            Action::Acquire(job) => return Some(self.acquire(*job, WAIT_MAX)),
            Action::Renew(id, token) | Action::Return(id, token) | Action::Report(id, token) => (id, *token),
        };
        let row = self.state.worker(id).filter(|row| row.token == token)?;
        let worker = id.clone();
        Some(match next {
            Action::Return(..) => {
                let job = row.lease()?.job.clone();
                let outcome = JobOutcome::Success;
                Command::BeginReturn { worker, job, epoch: token, secret: SECRET, outcome, exit_code: Some(0) }
            }
            Action::Report(..) => {
                let generation = row.cleaning()?.generation;
                let receipt = receipt::clean(&self.state.settings(&pool(), generation)?.plan, generation).into();
                Command::CompleteCleaning { worker, run: token, session: row.session?, receipt }
            }
            Action::Renew(..) | Action::Acquire(_) => {
                self.plan.insert((self.now + RENEW_INTERVAL_SECS, next.clone()));
                Command::RenewLeases { renewals: vec![Renewal { worker, epoch: token, secret: SECRET, ttl: None }] }
            }
        })
    }

    fn entry(&mut self, commands: Vec<Command>) -> Vec<Result<Outcome, Refusal>> {
        let stamp = self.now * 1_000;
        let requests = commands.into_iter().map(Request::unmarked).collect();
        let frame = Frame { term: 1, stamp: LogTime(stamp), wall_ms: stamp, gap: false, requests };
        let revision = Revision(self.state.revision().0 + 1);
        let applied = apply(&mut self.state, revision, 1, &frame);
        applied.events.iter().for_each(|event| self.handle_event(event));
        (self.watch)(&self.state, &applied.events);
        if self.state.changes_count() > 10_000 {
            drop(self.state.take_changes());
        }
        applied.results
    }

    fn handle_event(&mut self, event: &Event) {
        let number =
            |job: &remuda_registry::JobId| job.as_str().parse::<usize>().expect("a test job's name is a number");
        let moved = match &event.fact {
            EventKind::WaiterQueued { waiter, job, .. } => return self.jobs[number(job)].waiter = Some(*waiter),
            EventKind::Worker(moved) => moved,
            _ => return,
        };

        let worker = moved.worker.clone();
        let now = self.now;
        if let Some(run) = moved.run.filter(|_| moved.to == Some(StateKind::Cleaning)) {
            self.plan.insert((now + CLEANING_SECS, Action::Report(worker.clone(), run)));
        }

        let Some((number, epoch)) = moved.job.as_ref().map(number).zip(moved.epoch) else { return };
        let job = &mut self.jobs[number];
        let is_running = job.starts.len() > job.made_way.len();
        if moved.step == Some(Step::Acquire) {
            job.starts.extend((!is_running).then_some(now));
            self.plan.insert((now + job.takes.max(1), Action::Return(worker.clone(), epoch)));
            self.plan.insert((now + 1, Action::Renew(worker, epoch)));
        } else if moved.step == Some(Step::EndLease) && moved.actor.as_deref() == Some(MAKE_WAY_ACTOR) && is_running {
            job.made_way.push(now);
            self.plan.insert((now + 1, Action::Acquire(number)));
        }
    }

    /// Returns the median and the longest wait of the selected jobs. A job that is still waiting counts with its wait
    /// so far.
    pub fn waits(&self, of: impl Fn(&Job) -> bool) -> (u64, u64) {
        let waited = |job: &Job| job.waited().unwrap_or(self.now.saturating_sub(job.at));
        let mut waits: Vec<_> = self.jobs.iter().filter(|job| of(job)).map(waited).collect();
        waits.sort_unstable();
        (waits[waits.len() / 2], waits[waits.len() - 1])
    }

    /// Returns each team's share of the pool's worker time between `from` and `until`, in percent.
    pub fn shares(&self, from: u64, until: u64) -> BTreeMap<&str, u64> {
        let mut had = BTreeMap::<_, u64>::new();
        for job in &self.jobs {
            let ends = job.made_way.iter().map(|end| Some(*end)).chain([None]);
            for (start, end) in job.starts.iter().zip(ends) {
                let end = end.unwrap_or(start + job.takes).min(until);
                *had.entry(job.team()).or_default() += end.saturating_sub(from.max(*start)) * u64::from(job.count);
            }
        }
        let all = self.kinds.iter().map(|(_, count)| count).sum::<u64>() * (until - from);
        had.into_iter().map(|(team, had)| (team, (had * 100 + all / 2) / all)).collect()
    }
}
