//! The simulated world, which drives everything else from one clock, one event queue and one random number generator.
//!
//! ```text
//!   queue ──message──> cluster · agents · clients ──send (lost, delayed, duplicated)──> queue
//!         ──timer────> ticks, crashes, elections, partitions
//! ```
//!
//! # Invariants
//! * A run depends only on its seed, so the simulation uses no map with a nondeterministic iteration order.

use std::collections::BTreeMap;
use std::sync::Arc;

use remuda_harness::rng::Rng;
use remuda_registry::{Digest, LogTime, WorkerId};
use remuda_tests::guarantees::history::Answer;

use crate::agent::{Agent, AgentTimer, Assignments};
use crate::client::{Client, ClientTimer, Grant, TOO_OLD};
use crate::cluster::{Cluster, ClusterCall, Heartbeat};
use crate::faults::Faults;
use crate::guests::GUESTS;
use crate::record::Record;
use crate::rules::InjectedBug;
use crate::watcher::Watcher;

/// The number of agents. Each one has its own host.
pub(crate) const AGENTS: usize = 3;
/// The number of workers per agent.
pub(crate) const WORKERS_PER_AGENT: usize = 2;
/// The number of concurrent clients.
const CLIENTS: usize = 5;

/// The rates of network faults, and the normal message delay.
mod limits {
    /// The number of messages per thousand that are lost.
    pub(super) const LOST_PERMILLE: u64 = 30;
    /// The number of messages per thousand that are delayed by seconds.
    pub(super) const LATE_PERMILLE: u64 = 50;
    /// The number of messages per thousand that may be delayed beyond the pools' deadlines.
    pub(super) const VERY_LATE_PERMILLE: u64 = 6;
    /// The number of messages per thousand that are duplicated, among those that may be.
    pub(super) const DUPLICATED_PERMILLE: u64 = 30;
    /// The maximum delay of a normal message.
    pub(super) const MAX_NORMAL_DELAY_MS: u64 = 30;
}

/// The sender of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Client {
        client: usize,
        instance: u64,
    },
    Agent {
        agent: usize,
        instance: u64,
    },
    Operator,
    /// An operator who is removing a guest's account.
    Remover {
        guest: usize,
    },
    Guest,
}

/// A message on the simulated network.
#[derive(Debug, Clone)]
pub(crate) enum Message {
    /// A call to the cluster.
    ClusterCall(ClusterCall),
    /// A replica's response to a call.
    Answer { to: Origin, op: usize, by: u64, answer: Answer, grant: Option<Box<Grant>> },
    /// The response to a heartbeat, which tells the agent whether its session is still alive.
    HeartbeatResponse { agent: usize, instance: u64, session: u64, session_alive: bool },
    /// The response that accepts an agent's session request.
    Opened { agent: usize, instance: u64, incarnation: u64, session: u64, revision: u64, served: Vec<WorkerId> },
    /// A message of an agent's assignment watch.
    Assignments { agent: usize, instance: u64, sent: Assignments },
    /// A client's request to an agent to start its job.
    Execute { client: usize, instance: u64, agent: usize, worker: WorkerId, epoch: u64, job: String },
    /// The agent's response to a request to start a job.
    Executed { client: usize, instance: u64, epoch: u64, verdict: remuda_agent::worker::state::JobVerdict },
}

impl Message {
    /// Returns the agent that sends or receives this message, if there is one.
    fn agent(&self) -> Option<usize> {
        match self {
            Self::ClusterCall(ClusterCall::Write { from, .. } | ClusterCall::Read { from, .. })
            | Self::Answer { to: from, .. } => match from {
                Origin::Agent { agent, .. } => Some(*agent),
                Origin::Client { .. } | Origin::Operator | Origin::Remover { .. } | Origin::Guest => None,
            },
            Self::ClusterCall(ClusterCall::Heartbeat(Heartbeat { agent, .. }))
            | Self::HeartbeatResponse { agent, .. }
            | Self::Opened { agent, .. }
            | Self::Assignments { agent, .. }
            | Self::Execute { agent, .. } => Some(*agent),
            Self::Executed { .. } => None,
        }
    }
}

/// A timer in the simulation's event queue.
#[derive(Debug, Clone)]
pub(crate) enum Timer {
    Tick,
    Flush { term: u64 },
    Commit { term: u64, upto: u64 },
    Follow { replica: usize },
    Elected { replica: usize },
    Digest { mark: u64, replica: usize, digest: Digest },
    Healed { term: u64 },
    ReplaceLeader { term: u64 },
    StepDown { term: u64 },
    ReadIndex { replica: usize, needed: u64, until: u64, requester: (Origin, usize), worker: WorkerId },
    Agent { agent: usize, instance: u64, timer: AgentTimer },
    Restart { agent: usize },
    Client { client: usize, instance: u64, timer: ClientTimer },
    Watch { watcher: usize },
    Guest { guest: usize },
    Operate,
    Fault,
}

#[derive(Debug, Clone)]
enum Item {
    Message(Box<Message>),
    Timer(Timer),
}

/// The phase of a simulation run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Faults are being injected.
    Safety,
    /// The faults have stopped, and clients keep working.
    Liveness,
    /// Clients start no new work, so that the system can settle.
    Quiet,
}

/// The complete state of a simulation run.
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    pub(crate) phase: Phase,
    /// Whether the first pool is shared among teams.
    pub(crate) shared: bool,
    pub(crate) injected_bug: Option<InjectedBug>,
    pub(crate) cluster: Cluster,
    pub(crate) agents: Vec<Agent>,
    pub(crate) clients: Vec<Client>,
    pub(crate) watchers: Vec<Watcher>,
    pub(crate) record: Record,
    pub(crate) faults: Faults,
    /// The time until which the service that the pools probe is down.
    pub(crate) probed_service_down_until: u64,
    queue: BTreeMap<(u64, u64), Item>,
    sent: u64,
    /// A hash of everything that happened. It is expensive, so only a [traced](Self::traced) world keeps it.
    pub(crate) trace: Option<u64>,
}

impl World {
    pub(crate) fn new(seed: u64, injected_bug: Option<InjectedBug>) -> Self {
        let mut world = Self {
            now: 0,
            rng: Rng::new(seed),
            phase: Phase::Safety,
            shared: seed >= crate::sharing::SEEDS.start,
            injected_bug,
            cluster: Cluster::new(),
            agents: (0..AGENTS).map(Agent::new).collect(),
            clients: (0..CLIENTS).map(Client::new).collect(),
            watchers: vec![Watcher::new("all", ""), Watcher::new("ci", "ci/"), Watcher::new("other", "other/")],
            record: Record::default(),
            faults: Faults::default(),
            probed_service_down_until: 0,
            queue: BTreeMap::new(),
            sent: 0,
            trace: None,
        };
        world.bootstrap();
        world.after(1, Timer::Tick);
        for replica in 0..crate::cluster::REPLICAS {
            world.after(10, Timer::Follow { replica });
        }
        for agent in 0..AGENTS {
            world.after(1 + agent as u64, Timer::Restart { agent });
        }
        for client in 0..CLIENTS {
            world.after(500, Timer::Client { client, instance: 1, timer: ClientTimer::Start });
        }
        for watcher in 0..world.watchers.len() {
            world.after(50, Timer::Watch { watcher });
        }
        for guest in 0..GUESTS {
            world.after(1_000, Timer::Guest { guest });
        }
        world.after(3_000, Timer::Operate);
        world.after(4_000, Timer::Fault);
        world
    }

    /// Returns `true` if faults are being injected in the current phase.
    pub(crate) fn faulty(&self) -> bool {
        self.phase == Phase::Safety
    }

    /// Returns `true` with a probability of `permille` in a thousand, but only while faults are being injected.
    pub(crate) fn fault(&mut self, permille: u64) -> bool {
        self.faulty() && self.rng.chance(permille)
    }

    /// Schedules `timer` to fire after `delay` milliseconds.
    pub(crate) fn after(&mut self, delay: u64, timer: Timer) {
        self.push(delay, Item::Timer(timer));
    }

    fn push(&mut self, delay: u64, item: Item) {
        self.sent += 1;
        self.queue.insert((self.now + delay.max(1), self.sent), item);
    }

    /// Sends a message that the network may lose or delay, but not duplicate.
    pub(crate) fn send(&mut self, message: Message) {
        self.transmit(message, false);
    }

    /// Sends a message that the network may lose, delay or duplicate.
    pub(crate) fn send_duplicable(&mut self, message: Message) {
        self.transmit(message, true);
    }

    /// Delivers a message after exactly this delay.
    pub(crate) fn send_after(&mut self, delay: u64, message: Message) {
        self.push(delay, Item::Message(Box::new(message)));
    }

    fn transmit(&mut self, message: Message, may_double: bool) {
        let isolated = message.agent().is_some_and(|agent| self.agents[agent].isolated_until > self.now);
        if isolated && self.faulty() {
            self.faults.lost_in_isolation += 1;
            self.lost(&message);
            return;
        }
        if self.fault(limits::LOST_PERMILLE) {
            self.faults.lost += 1;
            self.lost(&message);
            return;
        }
        let delay = self.delay();
        if may_double && self.fault(limits::DUPLICATED_PERMILLE) {
            self.faults.doubled += 1;
            let later = self.delay();
            self.push(later, Item::Message(Box::new(message.clone())));
        }
        self.push(delay, Item::Message(Box::new(message)));
    }

    fn delay(&mut self) -> u64 {
        let delay = 1 + self.rng.below(limits::MAX_NORMAL_DELAY_MS);
        if self.fault(limits::VERY_LATE_PERMILLE) {
            self.faults.late += 1;
            return delay + self.rng.below(40_000);
        }
        if self.fault(limits::LATE_PERMILLE) {
            self.faults.late += 1;
            return delay + self.rng.below(4_000);
        }
        delay
    }

    /// Handles a lost message. Losing a watch message breaks its stream, and any other loss goes unnoticed.
    fn lost(&mut self, message: &Message) {
        if let Message::Assignments { agent, instance, sent } = message {
            self.break_watch(*agent, *instance, sent.stream);
        }
    }

    /// Processes messages and timers until the simulated time `until`.
    pub(crate) fn run(&mut self, until: u64) {
        while let Some(entry) = self.queue.first_entry() {
            if entry.key().0 > until {
                break;
            }
            let ((now, _), item) = entry.remove_entry();
            self.now = now;
            self.update_trace(&item);
            match item {
                Item::Message(message) => {
                    self.faults.delivered += 1;
                    self.deliver(*message);
                }
                Item::Timer(timer) => self.fire(timer),
            }
        }
        self.now = until;
    }

    /// Makes the world hash every event with FNV-1a, so that two runs can be compared.
    pub(crate) fn traced(self) -> Self {
        Self { trace: Some(0xcbf2_9ce4_8422_2325), ..self }
    }

    fn update_trace(&mut self, item: &Item) {
        let Some(trace) = &mut self.trace else { return };
        for byte in format!("{} {item:?}", self.now).bytes() {
            *trace = (*trace ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::ClusterCall(ask) => self.handle_call(ask),
            Message::Answer { to, op, by, answer, grant } => self.answered((to, op), by, answer, grant),
            Message::HeartbeatResponse { agent, instance, session, session_alive } => {
                self.on_heartbeat_response(agent, instance, session, session_alive)
            }
            Message::Opened { agent, instance, incarnation, session, revision, served } => {
                self.opened(agent, instance, incarnation, (session, revision), &served);
            }
            Message::Assignments { agent, instance, sent } => self.on_assignments(agent, instance, &sent),
            Message::Execute { client, instance, agent, worker, epoch, job } => {
                self.execute(agent, &worker, epoch, &job, (client, instance));
            }
            Message::Executed { client, instance, epoch, verdict } => {
                self.on_execute_response(client, instance, epoch, verdict)
            }
        }
    }

    fn fire(&mut self, timer: Timer) {
        match timer {
            Timer::Tick => self.tick(),
            Timer::Flush { term } => self.flush(term),
            Timer::Commit { term, upto } => self.commit_upto(term, upto),
            Timer::Follow { replica } => self.follow(replica),
            Timer::Elected { replica } => self.elected(replica),
            Timer::Digest { mark, replica, digest } => self.report_digest(mark, replica, digest),
            Timer::Healed { term } => self.healed(term),
            Timer::ReplaceLeader { term } => self.depose_if_partitioned(term),
            Timer::StepDown { term } => self.step_down_if_term(term),
            Timer::ReadIndex { replica, needed, until, requester, worker } => {
                self.read_at(replica, needed, until, requester, worker);
            }
            Timer::Agent { agent, instance, timer } => self.agent_timer(agent, instance, timer),
            Timer::Restart { agent } => self.start_agent(agent),
            Timer::Client { client, instance, timer } => self.client_timer(client, instance, timer),
            Timer::Watch { watcher } => self.watch(watcher),
            Timer::Guest { guest } => self.guest_call(guest),
            Timer::Operate => self.operate(),
            Timer::Fault => self.inject_fault(),
        }
    }

    /// Delivers a response to its caller. Only the first response to a call is recorded.
    fn answered(&mut self, (to, op): (Origin, usize), by: u64, answer: Answer, grant: Option<Box<Grant>>) {
        let now = self.now;
        let answer = match answer {
            // An expired retry was not executed, but an earlier attempt may have been, so the outcome is unknown.
            Answer::Refused { reason, .. } if reason == TOO_OLD && self.record.history.ops[op].attempt > 1 => {
                self.faults.too_old += 1;
                Answer::Unknown { reason }
            }
            answer => answer,
        };
        let is_first_response = self.record.answered(op, now, by, answer.clone());
        if matches!(answer, Answer::Refused { .. }) && is_first_response {
            self.faults.refusals += 1;
        }
        match to {
            Origin::Client { client, instance } => self.client_answered(client, instance, op, &answer, grant),
            Origin::Agent { agent, instance } => self.agent_answered(agent, instance, op, &answer),
            Origin::Remover { guest } => self.on_guest_removed(guest, &answer),
            Origin::Operator | Origin::Guest => {}
        }
    }

    /// Injects one major fault, such as a crash or a partition, and schedules the next one.
    fn inject_fault(&mut self) {
        if !self.faulty() {
            return;
        }
        match self.rng.below(13) {
            0..=2 => self.depose(),
            3 => self.cut(),
            4..=6 => {
                let agent = self.rng.index(AGENTS);
                let reboot = self.rng.chance(250);
                self.crash(agent, reboot);
            }
            7 => {
                let client = self.rng.index(CLIENTS);
                self.kill_client(client);
            }
            8 => self.restart_replica(),
            9 | 10 => {
                let agent = self.rng.index(AGENTS);
                self.agents[agent].isolated_until = self.now + self.rng.below(20_000);
            }
            11 => self.probed_service_down_until = self.now + self.rng.below(12_000),
            _ => self.stall_replica(),
        }
        let next = 1_000 + self.rng.below(5_000);
        self.after(self.disruption_pause(next), Timer::Fault);
    }

    /// Returns the log time as a client might have last seen it, which may come from a deposed leader.
    pub(crate) fn client_log_time(&mut self) -> LogTime {
        match self.cluster.deposed_leader_clock() {
            Some(past) if self.rng.chance(300) => LogTime(past),
            Some(_) | None => LogTime(self.cluster.clock()),
        }
    }

    /// Returns the `host` label of an agent's workers.
    pub(crate) fn label(agent: usize) -> Arc<str> {
        format!("h{agent}").into()
    }

    /// Returns the index of the agent that serves a worker.
    pub(crate) fn host_of(worker: &WorkerId) -> usize {
        let number: usize = worker.name[1..].parse().expect("a test worker's name ends with a number");
        number / WORKERS_PER_AGENT
    }
}
