//! Records the history that the checkers verify: committed events, calls with their responses, and actions on hosts.

use std::collections::{BTreeMap, BTreeSet};

use remuda_registry::event::Note;
use remuda_registry::worker::{Cause, StateKind};
use remuda_registry::{Event, EventKind, Outcome, Refusal, Request, RequestId, WorkerId};
use remuda_tests::guarantees::history::{
    Answer, Call, Committed, Condition, Deed, Effect, Event as HistoryEvent, History, HostRecord, Op,
};
use remuda_wire::reasons;

/// Builds the history of a simulation run.
#[derive(Default)]
pub(crate) struct Record {
    pub(crate) history: History,
    /// The number of accepted commands, by command name.
    pub(crate) done: BTreeMap<&'static str, u64>,
    /// The deadline of the cleaning run that each event closes, by the event's position.
    deadlines: BTreeMap<(u64, u32), u64>,
    /// The job of each waiter.
    waiters: BTreeMap<remuda_registry::WaiterId, String>,
    deeds: u64,
    /// The pool and job key of each job that has a key.
    pub(crate) keys: BTreeMap<String, (String, String)>,
    fenced: BTreeSet<(String, String)>,
    /// A description of each lease that was wrongly granted to a job with a blocked key.
    pub(crate) granted_fenced: Vec<String>,
}

/// The details of a call that is being sent.
pub(crate) struct Sent<'a> {
    pub(crate) process: String,
    pub(crate) call: Call,
    pub(crate) request: Option<(&'a RequestId, u64)>,
    pub(crate) attempt: u32,
}

impl Record {
    /// Records that a call was sent, with an unknown outcome so far. Returns the index of its op.
    pub(crate) fn sent(&mut self, now: u64, sent: Sent<'_>) -> usize {
        let id = self.history.ops.len();
        self.history.ops.push(Op {
            id: id as u64,
            process: sent.process,
            invoked_at: now,
            returned_at: None,
            request_id: sent.request.map(|(id, _)| id.to_string()),
            attempt: sent.attempt,
            not_after: sent.request.map(|(_, not_after)| not_after),
            served_by: 0,
            call: sent.call,
            answer: Answer::Unknown { reason: "NONE".into() },
        });
        id
    }

    /// Records the response to a call. Returns `false`, and changes nothing, if the call already has a response.
    pub(crate) fn answered(&mut self, op: usize, now: u64, by: u64, answer: Answer) -> bool {
        let op = &mut self.history.ops[op];
        if op.returned_at.is_some() {
            return false;
        }
        (op.returned_at, op.served_by, op.answer) = (Some(now), by, answer);
        true
    }

    /// Records that a partitioned replica can reach the others again.
    pub(crate) fn end_partition(&mut self, replica: u64, now: u64) {
        let open = self.history.cuts.iter_mut().filter(|cut| cut.replica == replica && cut.until == u64::MAX);
        open.for_each(|cut| cut.until = now);
    }

    /// Records an action on a worker's host.
    pub(crate) fn deed(&mut self, worker: &WorkerId, deed: Deed) {
        self.deeds += 1;
        self.history.hosts.push(HostRecord { at: self.deeds, worker: worker.to_string(), deed });
    }

    /// Records the events of a committed entry. `deadlines_before` holds the deadline of each worker's open cleaning
    /// run before the entry was applied.
    pub(crate) fn committed(&mut self, revision: u64, events: &[Event], deadlines_before: &BTreeMap<WorkerId, u64>) {
        self.history.to_revision = revision;
        for (ordinal, event) in (0..).zip(events) {
            if let EventKind::Worker(moved) = &event.fact
                && let Some(deadline) = deadlines_before.get(&moved.worker)
            {
                self.deadlines.insert((revision, ordinal), *deadline);
            }
            if let EventKind::WaiterQueued { waiter, job, .. } = &event.fact {
                self.waiters.insert(*waiter, job.to_string());
            }
            self.track_blocked_keys(revision, &event.fact);
            let judged = self.history_event(revision, ordinal, event);
            self.history.events.push(judged);
        }
    }

    /// Tracks which job keys are blocked, and records any lease that is granted to a job with a blocked key.
    fn track_blocked_keys(&mut self, revision: u64, fact: &EventKind) {
        match fact {
            EventKind::JobKeyFenced { pool, key, .. } => {
                self.fenced.insert((pool.to_string(), key.to_string()));
            }
            EventKind::JobKeyUnfenced { pool, key, .. } => {
                self.fenced.remove(&(pool.to_string(), key.to_string()));
            }
            EventKind::Worker(moved) if moved.to == Some(StateKind::Busy) => {
                let job = moved.job.as_ref().map(ToString::to_string).unwrap_or_default();
                if self.keys.get(&job).is_some_and(|key| self.fenced.contains(key)) {
                    self.granted_fenced
                        .push(format!("{revision}: {} was granted to {job}, whose key is fenced", moved.worker));
                }
            }
            _ => {}
        }
    }

    /// Counts the accepted commands of an entry, by command name.
    pub(crate) fn accepted(&mut self, requests: &[Request], results: &[Result<Outcome, Refusal>]) {
        for (request, _) in requests.iter().zip(results).filter(|(_, result)| result.is_ok()) {
            *self.done.entry(request.command.name()).or_default() += 1;
        }
    }

    /// Records the request ids of an entry. Each event is attributed to at most one attempt, which is then marked as
    /// having taken effect.
    pub(crate) fn requests(&mut self, revision: u64, log_time: u64, requests: &[Request], events: &[Event]) {
        let mut taken = vec![false; events.len()];
        for request in requests {
            let Some(mark) = &request.mark else { continue };
            let made = events.iter().enumerate().position(|(at, event)| !taken[at] && is_effect(request, event));
            if let Some(at) = made {
                taken[at] = true;
            }
            self.history.requests.push(Committed {
                revision,
                log_time,
                request_id: mark.id.to_string(),
                effect: made.is_some(),
            });
        }
    }

    /// Converts a registry event to the checkers' event type.
    pub(crate) fn history_event(&self, revision: u64, ordinal: u32, event: &Event) -> HistoryEvent {
        let mut judged = HistoryEvent {
            revision,
            ordinal,
            term: event.term,
            log_time: event.at.0,
            kind: event.fact.name().to_owned(),
            worker: event.fact.worker().map(ToString::to_string).unwrap_or_default(),
            deadline: self.deadlines.get(&(revision, ordinal)).copied().unwrap_or(0),
            ..HistoryEvent::default()
        };
        match &event.fact {
            EventKind::Worker(moved) => {
                judged.from = moved.from.map(condition);
                judged.to = moved.to.map(condition);
                judged.cause = moved.cause.map(|cause| cause.to_string()).unwrap_or_default();
                judged.epoch = moved.epoch.map_or(0, |epoch| epoch.0);
                judged.run = moved.run.map_or(0, |run| run.0);
                judged.attempt = moved.attempt.unwrap_or(0);
                judged.job = moved.job.as_ref().map(ToString::to_string).unwrap_or_default();
                judged.agent = moved.agent.to_string();
                judged.verdict = moved.verdict.as_ref().map(ToString::to_string).unwrap_or_default();
            }
            EventKind::SessionOpened { agent, .. } | EventKind::SessionEnded { agent, .. } => {
                judged.agent = agent.to_string()
            }
            EventKind::WorkerNoted { note: Note::Draining { actor, .. }, .. } => judged.actor = actor.to_string(),
            EventKind::WaiterQueued { waiter, .. } | EventKind::WaiterEnded { waiter, .. } => {
                judged.job = self.waiters.get(waiter).cloned().unwrap_or_default();
            }
            EventKind::WorkerNoted { .. }
            | EventKind::ReturnEnded(..)
            | EventKind::PoolCreated { .. }
            | EventKind::PoolUpdated { .. }
            | EventKind::PoolDeleted { .. }
            | EventKind::JobKeyFenced { .. }
            | EventKind::JobKeyUnfenced { .. }
            | EventKind::ProbeSuspended { .. }
            | EventKind::ProbeResumed { .. }
            | EventKind::StepSuspect { .. }
            | EventKind::PoolOutageBegan { .. }
            | EventKind::PoolOutageEnded { .. }
            | EventKind::Host { .. }
            | EventKind::Bootstrapped { .. }
            | EventKind::FeatureLevelRaised { .. }
            | EventKind::DigestAgreed { .. }
            | EventKind::DigestDiverged { .. } => {}
        }
        judged
    }
}

/// Returns `true` if only `request` can have produced `event`. Queuing a waiter does not count as an effect, because it
/// may never be granted.
fn is_effect(request: &Request, event: &Event) -> bool {
    use remuda_registry::Command;
    match (&request.command, &event.fact) {
        (Command::AcquireWorker(acquire), EventKind::Worker(moved)) => {
            moved.to == Some(StateKind::Busy) && moved.job.as_ref() == Some(&acquire.job)
        }
        (Command::BeginReturn { worker, epoch, .. }, EventKind::Worker(moved)) => {
            // A timeout or an operator may have ended the lease earlier in the same entry.
            let returned = moved.cause == Some(Cause::Returned);
            returned && moved.worker == *worker && moved.from == Some(StateKind::Busy) && moved.epoch == Some(*epoch)
        }
        _ => false,
    }
}

pub(crate) fn condition(state: StateKind) -> Condition {
    match state {
        StateKind::Cleaning => Condition::Cleaning,
        StateKind::Ready => Condition::Ready,
        StateKind::Available => Condition::Available,
        StateKind::Busy => Condition::Busy,
        StateKind::Maintenance => Condition::Maintenance,
        StateKind::Lost => Condition::Lost,
        StateKind::Retired => Condition::Retired,
    }
}

/// Converts a registry result to the checkers' `Answer` type. For a repeated request, `first` is the revision of the
/// original response.
pub(crate) fn answer(result: &Result<Outcome, Refusal>, revision: u64, first: Option<u64>) -> Answer {
    let ok = |revision, effect| Answer::Ok { revision, effect };
    let first = first.unwrap_or(revision);
    match result {
        Ok(Outcome::Granted(grant)) => {
            ok(first, Effect::Granted { worker: grant.worker.to_string(), epoch: grant.epoch.0 })
        }
        Ok(Outcome::ReturnBegun { return_id, .. }) => ok(first, Effect::Returned { return_id: return_id.0 }),
        Ok(Outcome::SessionOpened(opened)) => ok(first, Effect::Opened { session: opened.session.0 }),
        Ok(Outcome::CleaningCompleted { verdict, .. }) => {
            let accepted = *verdict == remuda_registry::worker::Verdict::Clean;
            ok(first, Effect::Judged { accepted })
        }
        Ok(Outcome::Renewed { results }) => match &results[0] {
            Ok(_) => ok(revision, Effect::Done),
            Err(refusal) => refused(refusal, revision),
        },
        Ok(_) => ok(first, Effect::Done),
        Err(refusal) => refused(refusal, revision),
    }
}

fn refused(refusal: &Refusal, revision: u64) -> Answer {
    let superseded_by = match refusal {
        Refusal::StaleLease { current, .. } | Refusal::StaleRun { current, .. } => Some(current.0),
        Refusal::LeaseEnded { end, .. } => end.as_ref().map(|end| end.return_id.0),
        Refusal::SessionEnded { current, .. } => current.map(|current| current.0),
        Refusal::StaleIncarnation { last, .. } => Some(*last),
        _ => None,
    };
    let at = if let Refusal::RefusedBefore { revision, .. } = refusal { revision.0 } else { revision };
    let reason = reasons::of_refusal(refusal.code()).name.to_owned();
    Answer::Refused { revision: Some(at), reason, superseded_by }
}
