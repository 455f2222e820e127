//! A test harness that applies commands to the registry one entry at a time and asserts invariants after each.
//!
//! It maintains the durable storage that a replica would (the rows from `take_changes`) and reads workers back from
//! there, so every test of the registry also tests what is written to disk.
//!
//! # Invariants
//!
//! These are asserted after every entry.
//!
//! * `check()` succeeds.
//! * An entry whose commands are all refused changes nothing but time and emits no events, so it leaves the same digest
//!   as a tick would.
//! * A frame survives encoding and decoding.

#![allow(
    missing_docs,
    clippy::should_implement_trait,
    clippy::new_without_default,
    reason = "only tests use this crate"
)]

pub mod day;
pub mod farm;
pub mod receipt;
pub mod rng;

use std::collections::{BTreeMap, BTreeSet};

use remuda_registry::event::WorkerMoved;
use remuda_registry::frame::{FrameError, RequestMark};
use remuda_registry::group::ClusterState;
use remuda_registry::row::{self, Table};
use remuda_registry::worker::{StateKind, Step, Worker, WorkerState};
use remuda_registry::{
    AgentId, Applied, ClusterId, Command, Event, EventKind, Frame, LogTime, Millis, NewCluster, Outcome, Refusal,
    ReplicaId, Request, Revision, SessionId, State, WorkerId, apply, apply_membership,
};

/// The wall-clock time of every frame. It is constant because it must not affect any decision.
const WALL_MS: u64 = 1_700_000_000_000;

/// The payload of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// An encoded frame.
    Frame(Vec<u8>),
    /// A membership change, with the new voters.
    Membership(BTreeSet<ReplicaId>),
}

impl Content {
    /// Applies the entry as a replica would.
    pub fn apply(&self, state: &mut State, revision: u64, term: u64) -> Result<(), FrameError> {
        match self {
            Self::Frame(bytes) => drop(apply(state, Revision(revision), term, &Frame::decode(bytes)?)),
            Self::Membership(voters) => apply_membership(state, voters.clone()),
        }
        Ok(())
    }
}

/// A state under test, with its durable storage, its log and a simulated clock.
pub struct Bench {
    pub state: State,
    /// The simulated durable storage.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    pub revision: u64,
    pub term: u64,
    pub now: u64,
    /// Whether the next frame reports that the leader's log clock has paused.
    pub gap: bool,
    /// Overrides the next frame's term and stamp, to simulate a stamp from another term.
    pub stamp: Option<(u64, u64)>,
    /// The revision, term and payload of every entry.
    pub log: Vec<(u64, u64, Content)>,
    /// The transitions that have happened.
    pub taken: BTreeSet<(StateKind, Step)>,
    /// The transitions that a command targeted but that did not happen.
    pub denied: BTreeSet<(StateKind, Step)>,
    /// Whether to record denied transitions.
    pub record_denied: bool,
}

impl Bench {
    pub fn new() -> Self {
        Self {
            state: State::new(),
            rows: BTreeMap::new(),
            revision: 0,
            term: 1,
            now: 0,
            gap: false,
            stamp: None,
            log: Vec::new(),
            taken: BTreeSet::new(),
            denied: BTreeSet::new(),
            record_denied: true,
        }
    }

    /// Applies one entry with these requests and asserts the invariants.
    pub fn entry(&mut self, requests: Vec<Request>) -> Applied {
        let (stamp_term, stamp) = self.stamp.take().unwrap_or((self.term, self.now));
        let frame = Frame {
            term: stamp_term,
            stamp: LogTime(stamp),
            wall_ms: WALL_MS,
            gap: std::mem::take(&mut self.gap),
            requests,
        };
        let bytes = frame.encode();
        let frame = Frame::decode(&bytes).expect("a frame survives its encoding");

        let attempts = self.attempts(&frame);
        self.revision += 1;
        self.log.push((self.revision, self.term, Content::Frame(bytes)));
        let before = self.state.group().clone();
        let applied = apply(&mut self.state, Revision(self.revision), self.term, &frame);
        let moved = self.state.log_time() > before.log_time;
        assert!(!moved || stamp_term == self.term, "a stamp of term {stamp_term} moved log time: {frame:?}");
        assert_eq!(applied.results.len(), frame.requests.len(), "one result per request");

        let changed = self.write_rows();
        self.note(&attempts, &applied.events);
        if applied.results.iter().all(Result::is_err) && frame.requests.iter().all(leaves_no_row_when_refused) {
            self.assert_only_time_moved(&before, &changed, &applied, &frame);
        }
        if let Err(why) = self.state.check() {
            panic!("revision {}: {why} after {frame:?}", self.revision);
        }
        applied
    }

    /// Applies a membership entry with these voters.
    pub fn membership(&mut self, voters: impl IntoIterator<Item = u64>) {
        let voters: BTreeSet<_> = voters.into_iter().map(ReplicaId).collect();
        self.revision += 1;
        self.log.push((self.revision, self.term, Content::Membership(voters.clone())));
        apply_membership(&mut self.state, voters);
        self.write_rows();
        assert_eq!(self.state.check(), Ok(()), "revision {}", self.revision);
    }

    /// Restores a new cluster from the state, `since` after its last entry. The new cluster's log is empty.
    pub fn renew(&mut self, since: Millis) {
        let id = ClusterId::from(format!("after-{}", self.revision));
        let wall_ms = self.state.group().wall_ms + since.0;
        let new = NewCluster {
            id,
            replaces: Vec::new(),
            replica: ReplicaId(1),
            revision: Revision(self.revision),
            term: self.term,
            wall_ms,
        };
        new.renew_at(&mut self.state, new.wall_ms).expect("the clock goes forward");
        self.write_rows();
        assert_eq!(self.state.check(), Ok(()), "a new cluster after revision {}", self.revision);
        (self.revision, self.term) = (self.state.revision().0, self.state.group().term + 1);
        self.now = self.state.log_time().0;
        self.log.clear();
    }

    /// Applies one command without a mark.
    pub fn one(&mut self, command: Command) -> (Result<Outcome, Refusal>, Vec<Event>) {
        let mut applied = self.entry(vec![Request::unmarked(command)]);
        (applied.results.remove(0), applied.events)
    }

    /// Applies one command with a mark.
    pub fn marked(&mut self, mark: RequestMark, command: Command) -> (Result<Outcome, Refusal>, Vec<Event>) {
        let mut applied = self.entry(vec![Request { mark: Some(mark), command }]);
        (applied.results.remove(0), applied.events)
    }

    /// Asserts that an entry changed nothing but time. The digest is the sum of all row hashes, which `check()`
    /// verifies, so it is enough that no other row changed.
    fn assert_only_time_moved(&self, before: &ClusterState, changed: &[u8], applied: &Applied, frame: &Frame) {
        let refusals = &applied.results;
        let expected = |table: &u8| {
            let marked = applied.mark && *table == Table::Mark as u8;
            marked || [Table::Applied as u8, Table::Group as u8].contains(table)
        };
        let others: Vec<_> = changed.iter().filter(|table| !expected(table)).collect();
        assert!(others.is_empty(), "{refusals:?}, but tables {others:?} changed: {frame:?}");
        let now = self.state.group();
        let log_time = now.log_time;
        let wall_ms = now.wall_ms;
        let term = now.term;
        let held_until = now.held_until;
        let ticked = ClusterState { log_time, wall_ms, term, held_until, ..before.clone() };
        assert_eq!(*now, ticked, "{refusals:?}, but the group's row changed: {frame:?}");
        assert_eq!(applied.events, [], "{refusals:?}, but events were emitted: {frame:?}");
    }

    /// Writes the changed rows to durable storage and returns their table tags.
    fn write_rows(&mut self) -> Vec<u8> {
        write(&mut self.state, &mut self.rows)
    }

    /// Returns all workers as read from durable storage.
    pub fn workers(&self) -> BTreeMap<WorkerId, Worker> {
        let range = self.rows.range(vec![Table::Worker as u8]..vec![Table::Worker as u8 + 1]);
        let decode = |value: &Vec<u8>| row::decode_worker(value).expect("a worker's row decodes");
        range.map(|(_, value)| decode(value)).map(|worker| (worker.id.clone(), worker)).collect()
    }

    /// Returns one worker as read from durable storage.
    pub fn worker(&self, id: &WorkerId) -> Option<Worker> {
        let value = self.rows.get(&row::worker_key(id))?;
        Some(row::decode_worker(value).expect("a worker's row decodes"))
    }

    /// Returns the state that a restart would load.
    pub fn reloaded(&self) -> State {
        let rows = self.rows.iter().map(|(key, value)| (key.clone().into(), value.clone().into()));
        State::load(rows).expect("the rows of a state load")
    }

    /// Replays the whole log into a new state and returns it. Asserts that writing rows only every few entries gives
    /// the same storage.
    pub fn replayed(&self) -> State {
        let mut state = State::new();
        let mut rows = BTreeMap::new();
        for (revision, term, content) in &self.log {
            content.apply(&mut state, *revision, *term).expect("the frame was just encoded");
            // Settle the digest between writes too, which must not hide unwritten changes.
            if revision % 3 == 0 {
                state.settle_digest();
            }
            if revision % 7 == 0 || *revision == self.revision {
                write(&mut state, &mut rows);
            }
        }
        assert!(rows == self.rows, "rows written after several entries differ from those written after each");
        state
    }

    /// Returns the transitions that a single-command frame targets, as workers with their states and possible steps.
    fn attempts(&self, frame: &Frame) -> Vec<(WorkerId, StateKind, Vec<Step>)> {
        let [Request { command, .. }] = frame.requests.as_slice() else { return Vec::new() };
        if !self.record_denied {
            return Vec::new();
        }
        let workers = self.workers();
        let mut attempts = Vec::new();
        for worker in workers.values() {
            let steps = possible_steps(command, worker);
            if !steps.is_empty() {
                attempts.push((worker.id.clone(), worker.state.kind(), steps));
            }
        }
        attempts
    }

    fn note(&mut self, attempts: &[(WorkerId, StateKind, Vec<Step>)], events: &[Event]) {
        let moves: Vec<&WorkerMoved> = events.iter().filter_map(moved).collect();
        for moved in &moves {
            if let (Some(from), Some(step)) = (moved.from, moved.step) {
                self.taken.insert((from, step));
            }
        }
        for (worker, from, steps) in attempts {
            for step in steps {
                let made = moves.iter().any(|moved| moved.worker == *worker && moved.step == Some(*step));
                if !made {
                    self.denied.insert((*from, *step));
                }
            }
        }
    }
}

/// Writes the state's changes to `copy` and returns the table tags of the changed rows.
fn write(state: &mut State, copy: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<u8> {
    let changes = state.take_changes();
    let rows = changes.rows();
    let tables = rows.iter().filter_map(|(key, _)| key.first().copied()).collect();
    for (key, value) in rows {
        match value {
            Some(value) => copy.insert(key.to_vec(), value.to_vec()),
            None => copy.remove(key),
        };
    }
    tables
}

/// Returns the worker transition in an event, if it has one.
pub fn moved(event: &Event) -> Option<&WorkerMoved> {
    if let EventKind::Worker(moved) = &event.fact { Some(moved) } else { None }
}

/// Returns `true` if refusing this request writes no row.
fn leaves_no_row_when_refused(request: &Request) -> bool {
    request.mark.as_ref().is_none_or(|mark| !mark.retry && mark.answered_below == 0)
}

/// Returns the steps that a command could cause on a worker.
fn possible_steps(command: &Command, worker: &Worker) -> Vec<Step> {
    let it = |id: &WorkerId, steps: &[Step]| if *id == worker.id { steps.to_vec() } else { Vec::new() };
    match command {
        Command::OpenSession(open) | Command::OpenSessionWithDetails(open, _) => {
            let presented = open.workers.iter().any(|presence| presence.worker == worker.id);
            match (presented, open.agent == worker.agent) {
                (true, true) => vec![Step::Reconnect, Step::Replace, Step::Register],
                (true, false) => vec![Step::Register],
                (false, _) => Vec::new(),
            }
        }
        // A worker without a session was served by this session or an earlier one.
        Command::EndSession { session } if worker.session.is_none_or(|own| own == *session) => vec![Step::Silence],
        Command::EndSession { .. } => Vec::new(),
        Command::AcquireWorker(acquire) => {
            let named = acquire.name.as_ref() == Some(&worker.id.name) && acquire.pool == worker.id.pool;
            if named { vec![Step::Acquire] } else { Vec::new() }
        }
        Command::BeginReturn { worker, .. }
        | Command::ReturnAfterExit { worker, .. }
        | Command::ReportEnteredJob { worker, .. }
        | Command::EndLease { worker, .. } => it(worker, &[Step::EndLease]),
        Command::ReturnJob(request) => it(&request.worker, &[Step::EndLease]),
        Command::CompleteCleaning { worker, .. } => {
            it(worker, &[Step::Pass, Step::Fail, Step::Spend, Step::Rerun, Step::Replace])
        }
        Command::EndRun { worker, .. } => it(worker, &[Step::Rerun, Step::Fail]),
        Command::Admit { worker, .. } => it(worker, &[Step::Admit, Step::Recheck]),
        Command::BeginIdleCheck { worker, .. }
        | Command::RecheckWorker { worker, .. }
        | Command::CheckWorker { worker, .. } => it(worker, &[Step::Recheck]),
        Command::RetryWorker { worker, .. } => it(worker, &[Step::Retry]),
        Command::GiveUpWorker { worker, .. } => it(worker, &[Step::GiveUp]),
        Command::Operate { worker, operation, .. } => it(worker, operation_steps(operation)),
        Command::StopJob { job: remuda_registry::job::LiveJob::Running(worker, _), .. } => {
            it(worker, &[Step::EndLease])
        }
        Command::RevokeAccount { .. } => vec![Step::Silence, Step::EndLease],
        Command::RestoreObligations { worker, .. } => it(worker, &[Step::Recheck, Step::Replace, Step::Maintain]),
        Command::Bootstrap(..)
        | Command::StopJob { .. }
        | Command::VisitJob { .. }
        | Command::DescribeJob { .. }
        | Command::CreatePool { .. }
        | Command::UpdatePool { .. }
        | Command::DeletePool { .. }
        | Command::CancelAcquire { .. }
        | Command::RenewLeases { .. }
        | Command::ClaimGrants { .. }
        | Command::ReportProgress { .. }
        | Command::RemoveWorker { .. }
        | Command::AcknowledgeRetired { .. }
        | Command::UnfenceJobKey { .. }
        | Command::ResumeProbe { .. }
        | Command::DropWaiter { .. }
        | Command::ExpireWaiter { .. }
        | Command::GrantOwed { .. }
        | Command::AskToMakeWay { .. }
        | Command::ManageHosts { .. }
        | Command::AdvanceHost { .. }
        | Command::EmptyPool { .. }
        | Command::Trim { .. }
        | Command::ReportDigest { .. }
        | Command::Tick
        | Command::RaiseFeatureLevel { .. }
        | Command::AcquireWorkers { .. }
        | Command::CreateAccount(..)
        | Command::CreateTeamAccount { .. }
        | Command::RemoveAccount { .. } => Vec::new(),
    }
}

fn operation_steps(operation: &remuda_registry::command::Operation) -> &'static [Step] {
    use remuda_registry::command::Operation;
    match operation {
        Operation::Cordon => &[Step::Withhold],
        Operation::Drain { .. } => &[Step::Withhold, Step::EndLease],
        Operation::Maintain { .. } | Operation::Hold { .. } => &[Step::Maintain],
        Operation::Resume => &[Step::Resume],
        Operation::Retire { .. } | Operation::Depart { .. } => &[Step::Retire],
        Operation::Uncordon | Operation::Release | Operation::ConfirmStopped { .. } => &[],
        Operation::OfLease { operation, .. } | Operation::WithSource { operation, .. } => operation_steps(operation),
    }
}

/// Returns the session that serves a worker, or a nonexistent session if there is none.
pub fn session_of(worker: Option<&Worker>) -> SessionId {
    worker.and_then(|worker| worker.session).unwrap_or(SessionId(0))
}

/// Returns `true` if the worker is Cleaning.
pub fn is_cleaning(worker: &Worker) -> bool {
    matches!(worker.state, WorkerState::Cleaning(_))
}

/// Returns the ID of the agent with this number.
pub fn agent(number: u64) -> AgentId {
    AgentId::from(format!("a{number}"))
}
