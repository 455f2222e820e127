//! Simulated agents, which run the real per-worker state machine (`remuda_agent::worker::state`) on a simulated host.
//!
//! An agent's persisted state survives a crash, but its memory does not. Its jobs survive too, unless the host reboots.
//! All decisions are made by `WorkerStateMachine`; this module only carries them out.

mod runs;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use remuda_agent::worker::state::{Action, CleaningRun, Facts, Input, RunPhase, WorkerStateMachine};
use remuda_registry::command::{JobPresence, OpenSession, RunProgress, WorkerPresence};
use remuda_registry::selector::Labels;
use remuda_registry::worker::RunStage;
use remuda_registry::{AgentId, Command, Request, SecretHash, SessionId, Token, WorkerId};
use remuda_tests::guarantees::history::{Call, Deed};
use remuda_wire::v1;

use crate::client::worker;
use crate::cluster::{ClusterCall, Heartbeat};
use crate::record::Sent;
use crate::world::{Message, Origin, Timer, WORKERS_PER_AGENT, World};

pub(crate) use watch::Assignments;
use watch::Stream;

/// Timing constants that stand in for those of the real agent.
mod limits {
    /// The interval between heartbeats.
    pub(super) const HEARTBEAT_INTERVAL_MS: u64 = 1_000;
    /// The delay before an unanswered session request or report is sent again.
    pub(super) const RETRY_MS: u64 = 1_500;
    /// The interval at which a replica checks for new assignments to send on a watch.
    pub(super) const WATCH_POLL_INTERVAL_MS: u64 = 60;
    /// The delay before a broken watch is reopened.
    pub(super) const WATCH_REOPEN_DELAY_MS: u64 = 1_000;
    /// The maximum number of cleaning runs that an agent executes concurrently.
    pub(super) const MAX_CONCURRENT_RUNS: usize = 1;
}

/// The timers of a simulated agent.
#[derive(Debug, Clone)]
pub(crate) enum AgentTimer {
    Open { incarnation: u64 },
    Heartbeat,
    PollWatch { stream: u64 },
    Watch,
    StateMachine { worker: WorkerId },
    GrantSlot { worker: WorkerId, run: u64 },
    Act { worker: WorkerId, run: u64 },
    Observe { worker: WorkerId, run: u64 },
    Join { worker: WorkerId, run: u64 },
    Report { worker: WorkerId, run: u64 },
}

/// A cleaning run in progress.
#[derive(Debug, Clone)]
struct Run {
    order: CleaningRun,
    cancelled: bool,
    residue: u64,
    /// Whether the run fails to stop the job's processes, because they cannot be killed.
    cannot_kill: bool,
}

#[derive(Debug, Clone)]
struct Report {
    session: u64,
    run: u64,
    receipt: Arc<v1::CleaningReceipt>,
    ops: Vec<usize>,
}

/// A simulated agent. The first fields model its host and disk, and the rest model the memory of its process.
pub(crate) struct Agent {
    number: usize,
    workers: Vec<WorkerId>,
    incarnation: u64,
    disk: BTreeMap<WorkerId, Facts>,
    boot: u64,
    processes: BTreeMap<WorkerId, BTreeSet<u64>>,
    /// Identifies the agent's current process. Timers and messages for an earlier process are dropped.
    instance: u64,
    pub(crate) up: bool,
    /// The time until which the agent can neither send nor receive messages.
    pub(crate) isolated_until: u64,
    opening: Option<OpenSession>,
    session: Option<u64>,
    opened_at: u64,
    machines: BTreeMap<WorkerId, WorkerStateMachine>,
    queue: VecDeque<(WorkerId, u64)>,
    runs: BTreeMap<(WorkerId, u64), Run>,
    reports: BTreeMap<WorkerId, Report>,
    stream: Option<Stream>,
    streams: u64,
    opens: Vec<usize>,
}

impl Agent {
    pub(crate) fn new(number: usize) -> Self {
        Self {
            number,
            workers: (0..WORKERS_PER_AGENT).map(|index| worker(number * WORKERS_PER_AGENT + index)).collect(),
            incarnation: 0,
            disk: BTreeMap::new(),
            boot: 1,
            processes: BTreeMap::new(),
            instance: 0,
            up: false,
            isolated_until: 0,
            opening: None,
            session: None,
            opened_at: 0,
            machines: BTreeMap::new(),
            queue: VecDeque::new(),
            runs: BTreeMap::new(),
            reports: BTreeMap::new(),
            stream: None,
            streams: 0,
            opens: Vec::new(),
        }
    }

    fn id(&self) -> AgentId {
        AgentId::from(format!("sim-agent-{}", self.number))
    }

    fn boot_id(&self) -> String {
        format!("boot-{}", self.boot)
    }

    /// Returns the agent's description of a worker for a session request. A job is reported as lost if the host
    /// rebooted while it was running.
    fn presence(&self, id: &WorkerId) -> WorkerPresence {
        let facts = self.machines[id].facts();
        let lost = facts.job.as_ref().is_some_and(|job| job.epoch == facts.epoch && job.boot_id != self.boot_id());
        WorkerPresence {
            worker: id.clone(),
            labels: [("host".into(), World::label(self.number))].into(),
            annotations: Labels::new(),
            epoch: Some(Token(facts.epoch)).filter(|epoch| epoch.0 > 0),
            job: if lost { JobPresence::Lost } else { JobPresence::Alive },
        }
    }
}

impl World {
    fn agent_after(&mut self, agent: usize, delay: u64, timer: AgentTimer) {
        let instance = self.agents[agent].instance;
        self.after(delay, Timer::Agent { agent, instance, timer });
    }

    /// Kills the agent's process and its cleaning runs, and schedules a restart. With `reboot`, its jobs are killed
    /// too.
    pub(crate) fn crash(&mut self, number: usize, reboot: bool) {
        let agent = &mut self.agents[number];
        if !agent.up {
            return;
        }
        (agent.up, agent.session, agent.stream, agent.opening) = (false, None, None, None);
        agent.instance += 1;
        agent.machines.clear();
        agent.queue.clear();
        agent.runs.clear();
        agent.reports.clear();
        agent.opens.clear();
        self.faults.agent_crashes += 1;
        if reboot {
            self.faults.reboots += 1;
            agent.boot += 1;
            for (id, jobs) in std::mem::take(&mut agent.processes) {
                for epoch in jobs {
                    self.record.deed(&id, Deed::JobGone { epoch });
                }
            }
        }
        let down = 100 + self.rng.below(9_000);
        self.after(down, Timer::Restart { agent: number });
    }

    /// Starts an agent process from the state on its disk.
    pub(crate) fn start_agent(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        if agent.up {
            return;
        }
        agent.up = true;
        agent.instance += 1;
        for id in agent.workers.clone() {
            let facts = agent.disk.get(&id).cloned().unwrap_or_default();
            agent.machines.insert(id, WorkerStateMachine::new(facts));
        }
        self.open(number);
        self.agent_after(number, limits::HEARTBEAT_INTERVAL_MS, AgentTimer::Heartbeat);
    }

    /// Opens a new session under the agent's next incarnation.
    fn open(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        agent.incarnation += 1;
        (agent.session, agent.stream) = (None, None);
        let present = agent.workers.iter().filter(|id| agent.machines[*id].facts().retired.is_none());
        agent.opening = Some(OpenSession {
            agent: agent.id(),
            key: SecretHash([u8::try_from(number).expect("the number fits in the target type"); 32]),
            incarnation: agent.incarnation,
            machine: format!("machine-{number}").into(),
            boot: agent.boot_id().into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: Vec::new(),
            version: "sim".into(),
            workers: present.map(|id| agent.presence(id)).collect(),
        });
        agent.opens.clear();
        let incarnation = agent.incarnation;
        self.send_open_session(number, incarnation);
    }

    fn send_open_session(&mut self, number: usize, incarnation: u64) {
        let agent = &self.agents[number];
        let Some(open) = agent.opening.clone().filter(|open| open.incarnation == incarnation) else { return };
        let process = agent.id().to_string();
        let instance = agent.instance;
        let call = Call::Open { agent: process.clone(), incarnation };
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        self.agents[number].opens.push(op);
        let request = Request::unmarked(Command::OpenSession(Box::new(open)));
        self.send_duplicable(Message::ClusterCall(ClusterCall::Write {
            from: Origin::Agent { agent: number, instance },
            op,
            request,
        }));
        self.agent_after(number, limits::RETRY_MS, AgentTimer::Open { incarnation });
    }

    /// Handles the response that accepts an agent's session request.
    pub(crate) fn opened(
        &mut self,
        number: usize,
        instance: u64,
        incarnation: u64,
        (session, revision): (u64, u64),
        served: &[WorkerId],
    ) {
        let agent = &mut self.agents[number];
        let current = agent.opening.as_ref().is_some_and(|open| open.incarnation == incarnation);
        if agent.instance != instance || !current {
            return;
        }
        agent.opening = None;
        (agent.session, agent.opened_at) = (Some(session), revision);
        for id in served {
            self.step(number, id, Input::SessionOpened { session, revision });
        }
        self.reopen_watch(number);
    }

    pub(crate) fn on_heartbeat_response(&mut self, number: usize, instance: u64, session: u64, session_alive: bool) {
        let agent = &self.agents[number];
        if agent.instance == instance && agent.session == Some(session) && !session_alive {
            self.open(number);
        }
    }

    fn send_heartbeat(&mut self, number: usize) {
        let agent = &self.agents[number];
        let instance = agent.instance;
        if let Some(session) = agent.session {
            let progress = agent.machines.iter().filter_map(|(id, machine)| {
                let (run, heard) = machine.progress()?;
                let stage = if heard == RunPhase::Started { RunStage::Started } else { RunStage::Queued };
                Some(RunProgress { worker: id.clone(), run: Token(run), session: SessionId(session), stage })
            });
            let progress = progress.collect();
            let retired = agent.machines.iter().filter(|(_, machine)| machine.facts().retired.is_some());
            let retired = retired.map(|(id, _)| id.clone()).collect();
            self.send_duplicable(Message::ClusterCall(ClusterCall::Heartbeat(Heartbeat {
                agent: number,
                instance,
                session,
                progress,
                retired,
            })));
        }
        self.agent_after(number, limits::HEARTBEAT_INTERVAL_MS, AgentTimer::Heartbeat);
    }

    pub(crate) fn agent_timer(&mut self, number: usize, instance: u64, timer: AgentTimer) {
        if self.agents[number].instance != instance {
            return;
        }
        match timer {
            AgentTimer::Open { incarnation } => self.send_open_session(number, incarnation),
            AgentTimer::Heartbeat => self.send_heartbeat(number),
            AgentTimer::PollWatch { stream } => self.poll_watch(number, stream),
            AgentTimer::Watch => {
                if self.agents[number].stream.is_none() && self.agents[number].session.is_some() {
                    self.reopen_watch(number);
                }
            }
            AgentTimer::StateMachine { worker } => self.step(number, &worker, Input::TimerFired),
            AgentTimer::GrantSlot { worker, run } => self.step(number, &worker, Input::SlotGranted { run }),
            AgentTimer::Act { worker, run } => self.act(number, &worker, run),
            AgentTimer::Observe { worker, run } => self.observe(number, &worker, run),
            AgentTimer::Join { worker, run } => self.join(number, &worker, run),
            AgentTimer::Report { worker, run } => self.report(number, &worker, run),
        }
        self.start_next_run(number);
    }

    /// Feeds one input to a worker's state machine and performs the resulting actions. The agent may crash between two
    /// actions.
    fn step(&mut self, number: usize, id: &WorkerId, input: Input) {
        let now = self.now;
        let Some(machine) = self.agents[number].machines.get_mut(id) else { return };
        let actions = machine.step(now, input);
        let instance = self.agents[number].instance;
        for action in actions {
            if self.agents[number].instance != instance {
                return;
            }
            self.perform(number, id, action);
            if self.fault(2) {
                self.faults.torn_actions += 1;
                self.crash(number, false);
            }
        }
    }

    fn perform(&mut self, number: usize, id: &WorkerId, action: Action) {
        let worker = id.clone();
        match action {
            Action::Persist(facts) => {
                self.agents[number].disk.insert(worker, facts);
            }
            Action::SetTimer(at) => {
                let delay = at.saturating_sub(self.now);
                self.agent_after(number, delay, AgentTimer::StateMachine { worker });
            }
            Action::Queue { run } => self.agents[number].queue.push_back((worker, run)),
            Action::Dequeue { run } => self.agents[number].queue.retain(|queued| *queued != (worker.clone(), run)),
            Action::Start(order) => self.begin_run(number, worker, order),
            Action::Cancel { run } => self.cancel(number, worker, run),
            Action::Report { session, run, receipt } => {
                let report = Report { session, run, receipt, ops: Vec::new() };
                self.agents[number].reports.insert(worker.clone(), report);
                self.report(number, &worker, run);
            }
            Action::DropReport { run } => {
                self.agents[number].reports.retain(|of, report| *of != worker || report.run != run);
            }
            Action::OpenLease(_) | Action::CloseLease { .. } => {}
            Action::Job { .. } => unreachable!("jobs are asked for by `execute` alone"),
        }
    }
}
