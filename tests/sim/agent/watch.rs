//! Simulates the watch on which a replica sends an agent its workers' assignments.
//!
//! Losing a message breaks the stream, so no message within a stream is skipped. The agent then opens a new stream at
//! any replica, which starts from the current state.

use std::collections::BTreeMap;

use remuda_agent::worker::state::{Assignment, Input};
use remuda_registry::{LogTime, SessionId, WorkerId};
use remuda_wire::convert::agent::worker_assignment_to_proto;
use remuda_wire::v1;

use super::{AgentTimer, limits};
use crate::cluster::REPLICAS;
use crate::world::{Message, World};

/// One message of an agent's watch, with the assignments that have changed.
#[derive(Debug, Clone)]
pub(crate) struct Assignments {
    pub(crate) stream: u64,
    session: u64,
    revision: u64,
    assignments: Vec<(WorkerId, v1::Assignment)>,
}

/// The replica's side of an agent's watch.
#[derive(Debug, Clone)]
pub(super) struct Stream {
    number: u64,
    replica: usize,
    sent: BTreeMap<WorkerId, v1::Assignment>,
    last_sent_at: u64,
}

impl World {
    /// Opens a new watch for the agent at a random replica.
    pub(super) fn reopen_watch(&mut self, number: usize) {
        let replica = self.rng.index(REPLICAS);
        let agent = &mut self.agents[number];
        agent.streams += 1;
        let stream = agent.streams;
        agent.stream = Some(Stream { number: stream, replica, sent: BTreeMap::new(), last_sent_at: 0 });
        self.agent_after(number, 5, AgentTimer::PollWatch { stream });
    }

    /// Breaks the agent's watch after one of its messages was lost, and schedules a reopen.
    pub(crate) fn break_watch(&mut self, number: usize, instance: u64, stream: u64) {
        let agent = &mut self.agents[number];
        if agent.instance == instance && agent.stream.as_ref().is_some_and(|live| live.number == stream) {
            agent.stream = None;
            self.faults.watches_broken += 1;
            self.agent_after(number, limits::WATCH_REOPEN_DELAY_MS, AgentTimer::Watch);
        }
    }

    /// Sends the agent any assignments that have changed at the replica that it watches.
    pub(super) fn poll_watch(&mut self, number: usize, stream: u64) {
        let now = LogTime(self.cluster.clock());
        let agent = &mut self.agents[number];
        let (Some(session), Some(live)) = (agent.session, agent.stream.as_mut().filter(|live| live.number == stream))
        else {
            return;
        };
        let replica = &self.cluster.replicas[live.replica];
        if replica.applied >= agent.opened_at {
            let state = &replica.state;
            if state.session(SessionId(session)).is_none() {
                let instance = agent.instance;
                self.send(Message::HeartbeatResponse { agent: number, instance, session, session_alive: false });
            } else {
                let mut changed = Vec::new();
                for id in &agent.workers {
                    let assignment = worker_assignment_to_proto(state, id, now);
                    if live.sent.get(id) != Some(&assignment) {
                        live.sent.insert(id.clone(), assignment.clone());
                        changed.push((id.clone(), assignment));
                    }
                }
                if !changed.is_empty() || live.last_sent_at + 1_000 <= self.now {
                    live.last_sent_at = self.now;
                    let sent = Assignments { stream, session, revision: replica.applied, assignments: changed };
                    let instance = agent.instance;
                    self.send_duplicable(Message::Assignments { agent: number, instance, sent });
                }
            }
        }
        if self.fault(3) {
            let instance = self.agents[number].instance;
            self.break_watch(number, instance, stream);
        }
        self.agent_after(number, limits::WATCH_POLL_INTERVAL_MS, AgentTimer::PollWatch { stream });
    }

    pub(crate) fn on_assignments(&mut self, number: usize, instance: u64, sent: &Assignments) {
        for (id, message) in &sent.assignments {
            if self.agents[number].instance != instance {
                return;
            }
            let session = sent.session;
            let revision = sent.revision;
            let assignment = Assignment::from_wire(message);
            self.step(number, id, Input::Assigned { session, revision, assignment });
        }
    }
}
