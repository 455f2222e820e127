//! The fixture for unit tests of `apply`, which runs single commands and asserts `check()` after each.
//!
//! The golden scripts in `testscripts` cover whole scenarios. These tests cover the limits and edge cases that a script
//! cannot reach or would obscure.

mod accounts;
mod acquire_by_job;
mod bounds;
mod cancellations;
mod digests;
mod edge_cases;
mod edited_workers;
mod entered_jobs;
mod failures;
mod handover;
mod holders;
mod hosts;
mod idle_health;
mod job_ids;
mod jobs;
mod large_pools;
mod loading;
mod multi_acquire;
mod needs;
mod new_cluster;
mod order_sequences;
mod orders;
mod outages;
mod outside_processes;
mod ownership;
mod quarantine;
mod queue_limits;
mod recovery;
mod resources;
mod retries;
mod retry_windows;
mod settings_changes;
mod trims;
mod unhealthy_hosts;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::command::{AcquireWorker, Bootstrap, Command, JobPresence, OpenSession, Operation, WorkerPresence};
use crate::event::Event;
use crate::frame::{Frame, Request, RequestMark};
use crate::id::{
    AgentId, ClientId, ClusterId, Identity, PoolId, ReplicaId, RequestId, Revision, SecretHash, SessionId, Token,
    WorkerId,
};
use crate::limits::FEATURE_LEVEL;
use crate::model::lease::JobOutcome;
use crate::model::plan::{CheckOutcome, CheckReceipt, Evidence, Measures, Probe, Receipt, StepOutcome, StepReceipt};
use crate::model::pool::PoolSpec;
use crate::model::worker::{StateKind, Worker};
use crate::needs::{Need, NeedKind};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::selector::{Labels, Selector};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// A test cluster: a state, a simulated clock and the results of the last entry.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) state: State,
    pub(super) now: u64,
    pub(super) events: Vec<Event>,
    /// The retries in the last entry, as a map from request position to the revision of the original response.
    pub(super) repeated: BTreeMap<u32, Revision>,
    pub(super) term: u64,
    /// The simulated durable storage.
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether to assert `check()` after each entry. Large tests disable it because it takes O(rows) time.
    pub(super) checked: bool,
    incarnation: u64,
}

impl Group {
    /// Creates a cluster at the current feature level, with the pool `ci`.
    pub(super) fn new(spec: PoolSpec) -> Self {
        Self::at_level(FEATURE_LEVEL, spec)
    }

    /// Creates a cluster at this feature level, with the pool `ci`. Tests of upgrades and of the rules that replay old
    /// logs use it.
    pub(super) fn at_level(level: u32, spec: PoolSpec) -> Self {
        let mut group = Self::empty();
        let voters = (1..=3).map(ReplicaId).collect();
        let bootstrap = Bootstrap { cluster: ClusterId::from("test"), unix_ms: 1, voters };
        group
            .apply([Command::Bootstrap(bootstrap), Command::RaiseFeatureLevel { level }].map(Request::unmarked).into());
        assert_eq!(group.state.feature_level(), level);
        group.ok(Command::CreatePool { pool: PoolId::from("ci"), spec: Box::new(spec), actor: "test".into() });
        group
    }

    /// Creates a cluster whose worker `w1` is Available.
    pub(super) fn with_worker() -> Self {
        let mut group = Self::new(PoolSpec::default());
        group.open(&[("w1", Labels::new())]);
        group.report("w1");
        group
    }

    /// Creates a cluster with the free workers `w1` and `w2`.
    pub(super) fn with_workers() -> Self {
        let mut group = Self::new(PoolSpec::default());
        group.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
        group.report("w1");
        group.report("w2");
        group
    }

    /// Creates a cluster with `workers` free workers, named `w0`, `w1` and so on.
    pub(super) fn with_pool(spec: PoolSpec, workers: usize) -> Self {
        let mut group = Self::new(spec);
        let names: Vec<_> = (0..workers).map(|number| format!("w{number}")).collect();
        group.open(&names.iter().map(|name| (name.as_str(), Labels::new())).collect::<Vec<_>>());
        for name in &names {
            group.report_with(name, group.healthy_receipt(name)).expect("a healthy report is accepted");
        }
        group
    }

    /// Replaces the settings of the pool `ci`.
    pub(super) fn update(&mut self, spec: PoolSpec) {
        self.ok(Command::UpdatePool { pool: "ci".into(), spec: Box::new(spec), etag: None, actor: "test".into() });
    }

    /// Leases the named worker to a new job with these labels.
    pub(super) fn lease(&mut self, name: &str, labels: &[(&str, &str)]) -> Result<Token, Refusal> {
        let job = format!("job-{}", self.state.revision());
        let Command::AcquireWorker(mut request) = acquire(&job, Millis(0)) else { unreachable!() };
        request.name = Some(name.into());
        request.job_labels = labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        self.run(Command::AcquireWorker(request))?;
        Ok(self.row(name).token)
    }

    /// Returns how many workers are in this state.
    pub(super) fn count(&self, kind: StateKind) -> usize {
        self.state.workers().filter(|worker| worker.state.kind() == kind).count()
    }

    /// Returns the problems that `remuda needs` would list.
    pub(super) fn needs(&self) -> Vec<Need> {
        self.state.pool_verdict(&"ci".into(), self.state.log_time()).expect("the pool exists").needs
    }

    /// Returns the kinds of problems that `remuda needs` would list.
    pub(super) fn need_kinds(&self) -> Vec<NeedKind> {
        self.needs().iter().map(|need| need.kind).collect()
    }

    /// Creates a cluster that has not applied any entry.
    pub(super) fn empty() -> Self {
        Self {
            state: State::new(),
            now: 0,
            events: Vec::new(),
            repeated: BTreeMap::new(),
            term: 1,
            rows: BTreeMap::new(),
            checked: true,
            incarnation: 0,
        }
    }

    /// Reloads the state from storage, as after a restart or snapshot, and starts a new term.
    pub(super) fn reload(&mut self) {
        let rows = self.rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into()));
        self.state = State::load(rows).expect("the rows of a state load");
        self.term += 1;
    }

    pub(super) fn apply(&mut self, requests: Vec<Request>) -> Vec<Result<Outcome, Refusal>> {
        let frame = Frame { term: self.term, stamp: LogTime(self.now), wall_ms: self.now, gap: false, requests };
        let revision = Revision(self.state.revision().0 + 1);
        let applied = super::apply(&mut self.state, revision, self.term, &frame);
        (self.events, self.repeated) = (applied.events, applied.repeated);
        for (key, value) in self.state.take_changes().rows() {
            match value {
                Some(value) => self.rows.insert(key.to_vec(), value.to_vec()),
                None => self.rows.remove(key),
            };
        }
        if self.checked {
            assert_eq!(self.state.check(), Ok(()), "after {frame:?}");
        }
        applied.results
    }

    pub(super) fn run(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.apply(vec![Request::unmarked(command)]).remove(0)
    }

    pub(super) fn ok(&mut self, command: Command) -> Outcome {
        let description = format!("{command:?}");
        self.run(command).unwrap_or_else(|refusal| panic!("{refusal}: {description}"))
    }

    pub(super) fn marked(&mut self, mark: RequestMark, command: Command) -> Result<Outcome, Refusal> {
        self.apply(vec![Request { mark: Some(mark), command }]).remove(0)
    }

    /// Applies due commands until none remain.
    pub(super) fn settle(&mut self) {
        for _ in 0..100 {
            let pending = crate::due(&self.state);
            if pending.is_empty() {
                return;
            }
            self.apply(pending.into_iter().map(Request::unmarked).collect());
        }
        panic!("commands never stop being due: {:?}", crate::due(&self.state));
    }

    /// Advances log time by `duration` and applies all commands that become due.
    pub(super) fn wait(&mut self, duration: Millis) {
        self.now += duration.0;
        self.ok(Command::Tick);
        self.settle();
    }

    /// Builds the request with which agent `a` opens its next session for these workers and labels.
    pub(super) fn opening(&mut self, workers: &[(&str, Labels)]) -> OpenSession {
        self.incarnation += 1;
        let presence = |(name, labels): &(&str, Labels)| WorkerPresence {
            worker: worker(name),
            labels: labels.clone(),
            annotations: Labels::new(),
            epoch: None,
            job: JobPresence::Alive,
        };
        OpenSession {
            agent: AgentId::from("a"),
            key: SecretHash([7; 32]),
            incarnation: self.incarnation,
            machine: "machine".into(),
            boot: "boot".into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: Vec::new(),
            version: "test".into(),
            workers: workers.iter().map(presence).collect(),
        }
    }

    /// Opens a new session of agent `a` for these workers and labels.
    pub(super) fn open(&mut self, workers: &[(&str, Labels)]) -> SessionId {
        let open = self.opening(workers);
        match self.ok(Command::OpenSession(Box::new(open))) {
            Outcome::SessionOpened(opened) => opened.session,
            other => panic!("{other}"),
        }
    }

    pub(super) fn row(&self, name: &str) -> &Worker {
        self.state.worker(&worker(name)).expect("the worker has a row")
    }

    pub(super) fn kind(&self, name: &str) -> StateKind {
        self.row(name).state.kind()
    }

    /// Reports a worker's open run as clean.
    pub(super) fn report(&mut self, name: &str) -> Outcome {
        let receipt = self.receipt(name);
        self.report_with(name, receipt).expect("a clean report of the open run is accepted")
    }

    pub(super) fn report_with(&mut self, name: &str, receipt: Receipt) -> Result<Outcome, Refusal> {
        let row = self.row(name);
        let run = row.token;
        let session = row.session.unwrap_or_default();
        self.run(Command::CompleteCleaning { worker: worker(name), run, session, receipt: receipt.into() })
    }

    pub(super) fn receipt(&self, name: &str) -> Receipt {
        let cleaning = self.row(name).cleaning().expect("there is an open run");
        let spec = self
            .state
            .settings(&PoolId::from("ci"), cleaning.generation)
            .expect("the settings of the open run are kept");
        let plan = spec.plan.for_attempt(cleaning.attempt, cleaning.cause);
        let plan = if cleaning.stop_only.is_some() { plan.stop_only() } else { plan };
        let search = (!plan.folders.is_empty()).then(|| crate::model::plan::OUTSIDE_PROCESSES_STEP.into());
        receipt(&plan.steps.iter().map(|step| step.name.clone()).chain(search).collect::<Vec<_>>(), cleaning.generation)
    }

    /// Builds a receipt like [`Self::receipt`], in which the step `files` has failed. Unlike a threshold that the host
    /// misses, this counts against the worker.
    pub(super) fn dirty_receipt(&self, name: &str) -> Receipt {
        let mut receipt = self.receipt(name);
        let files = receipt.steps.iter_mut().find(|step| &*step.name == "files");
        files.expect("the default plan has this step").observed = false;
        receipt
    }

    /// Builds a receipt like [`Self::receipt`], with a passed result for every probe.
    pub(super) fn healthy_receipt(&self, name: &str) -> Receipt {
        let passed = |probe: &Probe| CheckReceipt {
            name: probe.name.clone(),
            outcome: CheckOutcome::Passed,
            took: Millis(1),
            evidence: Evidence::default(),
        };
        let probes = &self.state.pool(&"ci".into()).expect("the pool exists").spec.plan.probes;
        Receipt { checks: probes.iter().map(passed).collect(), ..self.receipt(name) }
    }

    /// Acquires any free worker and returns its ID and epoch.
    pub(super) fn acquire(&mut self, job: &str) -> (WorkerId, Token) {
        match self.ok(acquire(job, Millis(0))) {
            Outcome::Granted(grant) => (grant.worker, grant.epoch),
            other => panic!("{other}"),
        }
    }

    pub(super) fn return_worker(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        outcome: JobOutcome,
    ) -> Result<Outcome, Refusal> {
        let job =
            self.state.worker(id).and_then(Worker::lease).map_or_else(|| "none".into(), |lease| lease.job.clone());
        self.run(Command::BeginReturn {
            worker: id.clone(),
            job,
            epoch,
            secret: SecretHash([1; 32]),
            outcome,
            exit_code: None,
        })
    }

    pub(super) fn operate(&mut self, name: &str, operation: Operation) -> Outcome {
        let actor = "operator".into();
        let reason = "because".into();
        self.ok(Command::Operate { worker: worker(name), operation, actor, reason, etag: None })
    }
}

pub(super) fn worker(name: &str) -> WorkerId {
    WorkerId::new("ci", name)
}

/// Builds a receipt in which all these steps succeeded and all measurements are healthy.
fn receipt(steps: &[Arc<str>], generation: u64) -> Receipt {
    let step = |name: &Arc<str>| StepReceipt {
        name: name.clone(),
        outcome: StepOutcome::Done,
        observed: true,
        tries: 1,
        took: Millis(1),
        removed: 0,
        left: 0,
        evidence: Evidence::default(),
    };

    Receipt {
        generation,
        steps: steps.iter().map(step).collect(),
        measures: Measures {
            disk_free_bytes: Some(1 << 40),
            disk_free_permille: Some(500),
            inodes_free_permille: Some(500),
            memory_available_bytes: Some(1 << 33),
            read_only: Some(0),
            ..Measures::default()
        },
        checks: Vec::new(),
        shared_residue: false,
        missing_capabilities: Vec::new(),
        declared: None,
        took: Millis(9),
    }
}

pub(super) fn acquire(job: &str, wait: Millis) -> Command {
    Command::AcquireWorker(Box::new(AcquireWorker {
        pool: PoolId::from("ci"),
        selector: Selector::default(),
        name: None,
        job: job.into(),
        job_labels: Labels::new(),
        holder: "test".into(),
        secret: SecretHash([1; 32]),
        ttl: None,
        wait,
        priority: 0,
    }))
}

/// Builds the mark of a numbered request from a client library.
pub(super) fn numbered(group: &Group, seq: u64, answered_below: u64) -> RequestMark {
    RequestMark {
        id: RequestId::Numbered { client: ClientId::from("client"), seq },
        ..named(group, &seq.to_string(), answered_below)
    }
}

/// Builds the mark of a request with a string ID.
pub(super) fn named(group: &Group, name: &str, answered_below: u64) -> RequestMark {
    RequestMark {
        id: RequestId::Named(name.into()),
        identity: Identity::default(),
        not_after: LogTime(group.now) + Millis::secs(60),
        retry: false,
        answered_below,
    }
}
