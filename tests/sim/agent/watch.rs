//! Simulates the watch on which a replica sends an agent its workers' assignments.
//!
//! Losing a message breaks the stream, so no message within a stream is skipped. The agent then opens a new stream at
//! any replica, which starts from the current state.

use std::collections::BTreeMap;

use remuda_agent::worker::state::{Assignment, Input};
use remuda_registry::{LogTime, SessionId, WorkerId};
use remuda_wire::convert::agent::assignment_of;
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
    marked: u64,
}

impl World {
    /// Opens a new watch for the agent at a random replica.
    pub(super) fn rewatch(&mut self, number: usize) {
        let replica = self.rng.index(REPLICAS);
        let agent = &mut self.agents[number];
        agent.streams += 1;
        let stream = agent.streams;
        agent.stream = Some(Stream { number: stream, replica, sent: BTreeMap::new(), marked: 0 });
        self.agent_after(number, 5, AgentTimer::Pump { stream });
    }

    /// Breaks the agent's watch after one of its messages was lost, and schedules a reopen.
    pub(crate) fn break_watch(&mut self, number: usize, life: u64, stream: u64) {
        let agent = &mut self.agents[number];
        if agent.life == life && agent.stream.as_ref().is_some_and(|live| live.number == stream) {
            agent.stream = None;
            self.faults.watches_broken += 1;
            self.agent_after(number, limits::REWATCH_MS, AgentTimer::Watch);
        }
    }

    /// Sends the agent any assignments that have changed at the replica that it watches.
    pub(super) fn pump(&mut self, number: usize, stream: u64) {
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
                let life = agent.life;
                self.send(Message::Beaten { agent: number, life, session, lives: false });
            } else {
                let mut changed = Vec::new();
                for id in &agent.workers {
                    let assignment = assignment_of(state, id, now);
                    if live.sent.get(id) != Some(&assignment) {
                        live.sent.insert(id.clone(), assignment.clone());
                        changed.push((id.clone(), assignment));
                    }
                }
                if !changed.is_empty() || live.marked + 1_000 <= self.now {
                    live.marked = self.now;
                    let sent = Assignments { stream, session, revision: replica.applied, assignments: changed };
                    let life = agent.life;
                    self.send_any(Message::Assignments { agent: number, life, sent });
                }
            }
        }
        if self.fault(3) {
            let life = self.agents[number].life;
            self.break_watch(number, life, stream);
        }
        self.agent_after(number, limits::PUMP_MS, AgentTimer::Pump { stream });
    }

    pub(crate) fn assigned(&mut self, number: usize, life: u64, sent: &Assignments) {
        for (id, message) in &sent.assignments {
            if self.agents[number].life != life {
                return;
            }
            let (session, revision) = (sent.session, sent.revision);
            let assignment = Assignment::from_wire(message);
            self.step(number, id, Input::Assigned { session, revision, assignment });
        }
    }
}
