//! What replicas are asked and what they answer: writes and heartbeats at who leads or believes so, reads anywhere.
//!
//! A leader that was deposed and has not heard of it takes calls like any other. What keeps its answers honest is what
//! keeps the server's: a write is answered once it is committed, a heartbeat while a quorum was heard from a short while
//! ago, a read once a quorum has said that this is the leader.
//!
//! Never here: a decision of the registry.

use remuda_registry::command::RunProgress;
use remuda_registry::event::WaiterEnd;
use remuda_registry::{Applied, Command, Fact, Outcome, Refusal, Request, SessionId, WorkerId};
use remuda_tests::guarantees::history::{Answer, Effect};

use super::{Asker, REPLICAS, limits};
use crate::client::Grant;
use crate::rules::Broken;
use crate::world::{Message, Origin, Timer, World};
use crate::{guests, record};

/// What the leader is asked.
#[derive(Debug, Clone)]
pub(crate) enum Ask {
    /// A write.
    Write { from: Origin, op: usize, request: Request },
    /// A heartbeat: leader-local but for what it reports.
    Heartbeat(Heartbeat),
    /// A linearizable read, at any replica.
    Read { from: Origin, op: usize, worker: WorkerId, replica: usize },
}

/// An agent's sign of life.
#[derive(Debug, Clone)]
pub(crate) struct Heartbeat {
    pub(crate) agent: usize,
    pub(crate) life: u64,
    pub(crate) session: u64,
    pub(crate) progress: Vec<RunProgress>,
    pub(crate) retired: Vec<WorkerId>,
}

impl World {
    /// A message for who leads, or for who believes so, has come.
    pub(crate) fn asked(&mut self, ask: Ask) {
        let astray = self.cluster.believer.is_some() && self.rng.chance(limits::ASTRAY);
        match ask {
            Ask::Read { from, op, worker, replica } => self.begin_read((from, op), worker, replica),
            Ask::Write { from, op, request } if astray => {
                self.faults.sent_to_deposed += 1;
                let believer = self.cluster.believer.as_mut().expect("it was there a moment ago");
                believer.inbox.push((request, Asker::Op { from, op }));
            }
            Ask::Write { from, op, request } if self.cluster.leader.is_some() => {
                let leader = self.cluster.leader.as_ref().expect("there is one").replica;
                if !self.admits_write(from, op, leader) {
                    self.reply(leader, (from, op), guests::unknown(), None);
                    return;
                }
                self.acknowledge_early(from, op, &request);
                self.propose(request, Asker::Op { from, op });
            }
            Ask::Write { from, op, .. } => {
                // No leader is known: definitely absent; or no replica answers.
                if self.rng.chance(500) {
                    let by = self.rng.index(REPLICAS);
                    self.reply(by, (from, op), Answer::Absent { reason: "NO_LEADER".into() }, None);
                }
            }
            Ask::Heartbeat(heartbeat) => self.heartbeat(heartbeat, astray),
        }
    }

    /// Takes a heartbeat, while a quorum was heard from within the leader's lease.
    fn heartbeat(&mut self, heartbeat: Heartbeat, astray: bool) {
        let Heartbeat { agent, life, session, progress, retired } = heartbeat;
        let now = self.now;
        let asked = if astray { &mut self.cluster.believer } else { &mut self.cluster.leader };
        let Some(leader) = asked.as_mut() else { return };
        if !leader.is_backed(now) {
            self.faults.beats_refused += 1;
            return;
        }
        let state = &self.cluster.replicas[leader.replica].state;
        let lives = state.session(SessionId(session)).is_some();
        let retired: Vec<_> = retired.into_iter().filter(|worker| lives && state.worker(worker).is_some()).collect();
        if lives {
            leader.heard.insert(SessionId(session), leader.clock);
        }
        self.send(Message::Beaten { agent, life, session, lives });
        let mut commands = Vec::new();
        if lives && !progress.is_empty() {
            commands.push(Command::ReportProgress { runs: progress });
        }
        for worker in retired {
            commands.push(Command::AcknowledgeRetired { worker, session: SessionId(session) });
        }
        // What a leader without followers proposes is never heard of again.
        for command in commands.into_iter().filter(|_| !astray) {
            self.propose(Request::unmarked(command), Asker::None);
        }
    }

    /// Sends the answer of a replica.
    pub(super) fn reply(
        &mut self,
        replica: usize,
        (to, op): (Origin, usize),
        answer: Answer,
        grant: Option<Box<Grant>>,
    ) {
        self.send(Message::Answer { to, op, by: replica as u64 + 1, answer, grant });
    }

    /// Answers a call, or keeps it open while its waiter waits. `first` is where a remembered answer was made.
    pub(super) fn answer(
        &mut self,
        (to, op): (Origin, usize),
        request: &Request,
        result: &Result<Outcome, Refusal>,
        (revision, first): (u64, Option<u64>),
    ) {
        let leader = self.cluster.leader.as_mut().expect("only leaders answer");
        if let Ok(Outcome::Queued { waiter, .. }) = result {
            leader.vouched.insert(*waiter, leader.clock);
            leader.calls.entry(*waiter).or_default().push((to, op));
            return;
        }
        let replica = leader.replica;
        let grant = Grant::of(result);
        if let (Ok(Outcome::SessionOpened(opened)), Origin::Agent { agent, life }, Command::OpenSession(open)) =
            (result, to, &request.command)
        {
            leader.heard.insert(opened.session, leader.clock);
            // One that was retired while its agent was away is shown by the watch as what it is.
            let shown = |result: &Result<_, _>| matches!(result, Ok(_) | Err(Refusal::WorkerRetired { .. }));
            let served = opened.workers.iter().filter(|row| shown(&row.result)).map(|row| row.worker.clone()).collect();
            let (session, revision) = (opened.session.0, opened.revision.0);
            self.send_any(Message::Opened { agent, life, incarnation: open.incarnation, session, revision, served });
        }
        self.faults.grants += u64::from(grant.is_some());
        let mut answer = record::answer(result, revision, first);
        self.name_the_presented(op, &mut answer);
        self.reply(replica, (to, op), answer, grant);
    }

    /// Calls whose waiter is over are answered from the record.
    pub(super) fn waiters_ended(&mut self, applied: &Applied, revision: u64) {
        for event in &applied.events {
            let Fact::WaiterEnded { waiter, end, .. } = &event.fact else { continue };
            let leader = self.cluster.leader.as_mut().expect("only leaders commit");
            leader.vouched.remove(waiter);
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

    /// A read goes on only where a quorum confirms that there is a leader whom this replica hears.
    fn begin_read(&mut self, asker: (Origin, usize), worker: WorkerId, replica: usize) {
        let mut needed = self.cluster.log.len() as u64;
        let until = self.now + limits::READ_MS;
        let cut_off = self.cluster.is_cut_off(replica);
        let confirmed = !cut_off && self.cluster.leader.as_ref().is_some_and(|leader| !leader.cut);
        if self.broken == Some(Broken::StaleRead) || (cut_off && self.broken == Some(Broken::AnswerWhileCut)) {
            needed = 0;
        } else if !confirmed {
            self.faults.reads_unconfirmed += 1;
            self.reply(replica, asker, Answer::Absent { reason: "NO_QUORUM".into() }, None);
            return;
        }
        self.read_at(replica, needed, until, asker, worker);
    }

    /// Serves a read once the replica has what was committed when it came.
    pub(crate) fn read_at(
        &mut self,
        replica: usize,
        needed: u64,
        until: u64,
        asker: (Origin, usize),
        worker: WorkerId,
    ) {
        let served = &self.cluster.replicas[replica];
        if served.applied < needed {
            if self.now < until {
                self.after(20, Timer::ReadIndex { replica, needed, until, asker, worker });
            }
            return;
        }
        if !self.admits(asker.0, asker.1, replica) {
            self.reply(replica, asker, guests::unknown(), None);
            return;
        }
        let served = &self.cluster.replicas[replica];
        let effect = served.state.worker(&worker).map_or(Effect::Missing, |row| Effect::Seen {
            state: record::condition(row.state.kind()),
            token: row.token.0,
        });
        let answer = Answer::Ok { revision: served.applied, effect };
        self.reply(replica, asker, answer, None);
    }
}
