//! Handles the calls that simulated replicas receive. Writes and heartbeats go to the leader or to a deposed leader,
//! and reads go to any replica.
//!
//! A deposed leader that has not learned of the new term accepts calls like any other. The same rules as in the real
//! server keep its responses correct: a write is acknowledged once it is committed, a heartbeat only within the leader
//! lease, and a read only after a quorum has confirmed the leader.

use remuda_registry::command::RunProgress;
use remuda_registry::event::WaiterEnd;
use remuda_registry::{Applied, Command, EventKind, Outcome, Refusal, Request, SessionId, WorkerId};
use remuda_tests::guarantees::history::{Answer, Effect};

use super::{REPLICAS, Requester, limits};
use crate::client::Grant;
use crate::rules::InjectedBug;
use crate::world::{Message, Origin, Timer, World};
use crate::{guests, record};

/// A call to the cluster.
#[derive(Debug, Clone)]
pub(crate) enum ClusterCall {
    /// A write request.
    Write { from: Origin, op: usize, request: Request },
    /// A heartbeat. The leader handles it locally, and only proposes the progress that it reports.
    Heartbeat(Heartbeat),
    /// A linearizable read, which any replica can serve.
    Read { from: Origin, op: usize, worker: WorkerId, replica: usize },
}

/// A heartbeat from an agent.
#[derive(Debug, Clone)]
pub(crate) struct Heartbeat {
    pub(crate) agent: usize,
    pub(crate) instance: u64,
    pub(crate) session: u64,
    pub(crate) progress: Vec<RunProgress>,
    pub(crate) retired: Vec<WorkerId>,
}

impl World {
    /// Handles a call that arrives at the cluster. Some calls are routed to the deposed leader, if there is one.
    pub(crate) fn handle_call(&mut self, ask: ClusterCall) {
        let to_deposed_leader = self.cluster.deposed_leader.is_some() && self.rng.chance(limits::MISDIRECTED_PERMILLE);
        match ask {
            ClusterCall::Read { from, op, worker, replica } => self.begin_read((from, op), worker, replica),
            ClusterCall::Write { from, op, request } if to_deposed_leader => {
                self.faults.sent_to_deposed += 1;
                let deposed_leader =
                    self.cluster.deposed_leader.as_mut().expect("the entry was just found in this collection");
                deposed_leader.inbox.push((request, Requester::Op { from, op }));
            }
            ClusterCall::Write { from, op, request } if self.cluster.leader.is_some() => {
                let leader = self.cluster.leader.as_ref().unwrap().replica;
                if !self.authorizes_write(from, op, leader) {
                    self.reply(leader, (from, op), guests::token_unknown(), None);
                    return;
                }
                self.acknowledge_early(from, op, &request);
                self.propose(request, Requester::Op { from, op });
            }
            ClusterCall::Write { from, op, .. } => {
                // With no leader, the caller either gets a definite `NO_LEADER` error or no response at all.
                if self.rng.chance(500) {
                    let by = self.rng.index(REPLICAS);
                    self.reply(by, (from, op), Answer::Absent { reason: "NO_LEADER".into() }, None);
                }
            }
            ClusterCall::Heartbeat(heartbeat) => self.heartbeat(heartbeat, to_deposed_leader),
        }
    }

    /// Handles a heartbeat. The leader only responds while its leader lease is valid.
    fn heartbeat(&mut self, heartbeat: Heartbeat, to_deposed_leader: bool) {
        let Heartbeat { agent, instance, session, progress, retired } = heartbeat;
        let now = self.now;
        let target = if to_deposed_leader { &mut self.cluster.deposed_leader } else { &mut self.cluster.leader };
        let Some(leader) = target.as_mut() else { return };
        if !leader.has_leader_lease(now) {
            self.faults.beats_refused += 1;
            return;
        }
        let state = &self.cluster.replicas[leader.replica].state;
        let session_alive = state.session(SessionId(session)).is_some();
        let retired: Vec<_> =
            retired.into_iter().filter(|worker| session_alive && state.worker(worker).is_some()).collect();
        if session_alive {
            leader.last_heartbeats.insert(SessionId(session), leader.clock);
        }
        self.send(Message::HeartbeatResponse { agent, instance, session, session_alive });
        let mut commands = Vec::new();
        if session_alive && !progress.is_empty() {
            commands.push(Command::ReportProgress { runs: progress });
        }
        for worker in retired {
            commands.push(Command::AcknowledgeRetired { worker, session: SessionId(session) });
        }
        // A deposed leader's proposals are never committed, so skip them.
        for command in commands.into_iter().filter(|_| !to_deposed_leader) {
            self.propose(Request::unmarked(command), Requester::None);
        }
    }

    /// Sends a replica's response to the caller.
    pub(super) fn reply(
        &mut self,
        replica: usize,
        (to, op): (Origin, usize),
        answer: Answer,
        grant: Option<Box<Grant>>,
    ) {
        self.send(Message::Answer { to, op, by: replica as u64 + 1, answer, grant });
    }

    /// Responds to a committed request, or keeps the call open if it was queued as a waiter. For a repeated request,
    /// `first` is the revision of the original response.
    pub(super) fn answer(
        &mut self,
        (to, op): (Origin, usize),
        request: &Request,
        result: &Result<Outcome, Refusal>,
        (revision, first): (u64, Option<u64>),
    ) {
        let leader = self.cluster.leader.as_mut().expect("only a leader responds");
        if let Ok(Outcome::Queued { waiter, .. }) = result {
            leader.waiters_confirmed_at.insert(*waiter, leader.clock);
            leader.calls.entry(*waiter).or_default().push((to, op));
            return;
        }
        let replica = leader.replica;
        let grant = Grant::of(result);
        if let (Ok(Outcome::SessionOpened(opened)), Origin::Agent { agent, instance }, Command::OpenSession(open)) =
            (result, to, &request.command)
        {
            leader.last_heartbeats.insert(opened.session, leader.clock);
            // Include workers that were retired while the agent was away, so that it learns of that through its watch.
            let shown = |result: &Result<_, _>| matches!(result, Ok(_) | Err(Refusal::WorkerRetired { .. }));
            let served = opened.workers.iter().filter(|row| shown(&row.result)).map(|row| row.worker.clone()).collect();
            let session = opened.session.0;
            let revision = opened.revision.0;
            self.send_duplicable(Message::Opened {
                agent,
                instance,
                incarnation: open.incarnation,
                session,
                revision,
                served,
            });
        }
        self.faults.grants += u64::from(grant.is_some());
        let mut answer = record::answer(result, revision, first);
        self.misreport_superseding_epoch(op, &mut answer);
        self.reply(replica, (to, op), answer, grant);
    }

    /// Responds to the open calls whose waiters ended in this entry.
    pub(super) fn waiters_ended(&mut self, applied: &Applied, revision: u64) {
        for event in &applied.events {
            let EventKind::WaiterEnded { waiter, end, .. } = &event.fact else { continue };
            let leader = self.cluster.leader.as_mut().expect("only leaders commit");
            leader.waiters_confirmed_at.remove(waiter);
            let calls = leader.calls.remove(waiter).unwrap_or_default();
            let replica = leader.replica;
            let state = &self.cluster.replicas[replica].state;
            let granted = match end {
                WaiterEnd::Granted { worker, epoch } | WaiterEnd::Served { worker, epoch, .. } => {
                    state.grant(worker, *epoch)
                }
                WaiterEnd::Cancelled
                | WaiterEnd::Dropped
                | WaiterEnd::Expired
                | WaiterEnd::PoolDeleted
                | WaiterEnd::JobKeyFenced => None,
            };
            for (to, op) in calls {
                let (answer, grant) = match &granted {
                    Some(grant) => {
                        let result = Ok(Outcome::Granted(grant.clone()));
                        (record::answer(&result, revision, None), Grant::of(&result))
                    }
                    None => {
                        let reason = "WAITER_ENDED".to_owned();
                        (Answer::Refused { revision: Some(revision), reason, superseded_by: None }, None)
                    }
                };
                self.faults.grants += u64::from(grant.is_some());
                self.reply(replica, (to, op), answer, grant);
            }
        }
    }

    /// Starts a linearizable read. It fails unless the replica can reach a leader that has a quorum.
    fn begin_read(&mut self, requester: (Origin, usize), worker: WorkerId, replica: usize) {
        let mut needed = self.cluster.log.len() as u64;
        let until = self.now + limits::READ_TIMEOUT_MS;
        let cut_off = self.cluster.is_cut_off(replica);
        let confirmed = !cut_off && self.cluster.leader.as_ref().is_some_and(|leader| !leader.cut);
        if self.injected_bug == Some(InjectedBug::StaleRead)
            || (cut_off && self.injected_bug == Some(InjectedBug::AnswerWhileCut))
        {
            needed = 0;
        } else if !confirmed {
            self.faults.reads_unconfirmed += 1;
            self.reply(replica, requester, Answer::Absent { reason: "NO_QUORUM".into() }, None);
            return;
        }
        self.read_at(replica, needed, until, requester, worker);
    }

    /// Serves a read once the replica has applied everything that was committed when the read arrived.
    pub(crate) fn read_at(
        &mut self,
        replica: usize,
        needed: u64,
        until: u64,
        requester: (Origin, usize),
        worker: WorkerId,
    ) {
        let served = &self.cluster.replicas[replica];
        if served.applied < needed {
            if self.now < until {
                self.after(20, Timer::ReadIndex { replica, needed, until, requester, worker });
            }
            return;
        }
        if !self.authorizes(requester.0, requester.1, replica) {
            self.reply(replica, requester, guests::token_unknown(), None);
            return;
        }
        let served = &self.cluster.replicas[replica];
        let effect = served.state.worker(&worker).map_or(Effect::Missing, |row| Effect::Seen {
            state: record::condition(row.state.kind()),
            token: row.token.0,
        });
        let answer = Answer::Ok { revision: served.applied, effect };
        self.reply(replica, requester, answer, None);
    }
}
