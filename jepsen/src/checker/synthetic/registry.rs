//! The minimal in-memory registry from which synthetic histories are generated.

use std::collections::BTreeSet;

use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect, Event};

use crate::plan::seed::RandomStream;

/// The value after which epochs start. Lower tokens belong to the workers' initial cleaning runs.
const FIRST_TOKEN: u64 = 1_000_000;

/// A worker's state, with the token of its lease or cleaning run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Free,
    Held(u64),
    Dirty(u64),
}

#[derive(Debug)]
struct Worker {
    name: String,
    phase: Phase,
    token: u64,
    job: String,
    used: u64,
}

/// The state of all workers, and the log of their events.
#[derive(Debug)]
pub(super) struct Registry {
    workers: Vec<Worker>,
    free: BTreeSet<(u64, usize)>,
    dirty: Vec<usize>,
    token: u64,
    revision: u64,
    pub(super) events: Vec<Event>,
}

impl Registry {
    /// Creates a registry whose workers are all registered and Available.
    pub(super) fn new(workers: usize) -> Self {
        let mut registry = Self {
            workers: Vec::new(),
            free: BTreeSet::new(),
            dirty: Vec::new(),
            token: FIRST_TOKEN,
            revision: 0,
            events: Vec::new(),
        };
        for index in 0..workers {
            let name = format!("p/w-{index:05}");
            let token = index as u64 + 1;
            registry.workers.push(Worker { name, phase: Phase::Free, token, job: String::new(), used: 0 });
            registry.free.insert((0, index));
            registry.revision += 1;
            let fresh = Event { run: token, attempt: 1, cause: "Joined".into(), ..Event::default() };
            registry.note(index, "WorkerRegistered", None, Condition::Cleaning, fresh);
            registry.revision += 1;
            registry.pass(index, token);
        }
        registry
    }

    /// Returns the name of the worker with the given index.
    pub(super) fn name(&self, index: usize) -> String {
        self.workers[index].name.clone()
    }

    /// Returns a random worker that is awaiting a cleaning report, with its run token.
    pub(super) fn dirty(&self, stream: &mut RandomStream) -> Option<(String, u64)> {
        if self.dirty.is_empty() {
            return None;
        }
        let worker = &self.workers[*stream.pick(&self.dirty)];
        let Phase::Dirty(run) = worker.phase else { unreachable!("only dirty workers are listed") };
        Some((worker.name.clone(), run))
    }

    /// Executes a call. A write takes a new revision, and a read uses the current one.
    pub(super) fn serve(&mut self, call: &Call) -> Answer {
        if let Call::Read { worker, .. } = call {
            return self.read(worker);
        }
        self.revision += 1;
        match call {
            Call::Acquire { job, .. } => self.acquire(job),
            Call::Renew { worker, epoch } => match self.held(worker, *epoch) {
                Ok(_) => self.ok(Effect::Done),
                Err(refusal) => refusal,
            },
            Call::Return { worker, epoch, .. } => match self.held(worker, *epoch) {
                Ok(index) => self.return_lease(index, *epoch),
                Err(refusal) => refusal,
            },
            Call::Report { worker, run, .. } => self.report(worker, *run),
            Call::Cancel { .. } | Call::Open { .. } | Call::Operate { .. } | Call::Read { .. } => {
                unreachable!("no synthetic client calls {call:?}")
            }
        }
    }

    fn place(&self, name: &str) -> usize {
        self.workers
            .binary_search_by(|worker| worker.name.as_str().cmp(name))
            .expect("clients only name workers that the model has")
    }

    fn ok(&self, effect: Effect) -> Answer {
        Answer::Ok { revision: self.revision, effect }
    }

    fn refuse(&self, reason: &str, superseded_by: Option<u64>) -> Answer {
        Answer::Refused { revision: Some(self.revision), reason: reason.into(), superseded_by }
    }

    fn held(&self, name: &str, epoch: u64) -> Result<usize, Answer> {
        let index = self.place(name);
        let worker = &self.workers[index];
        if worker.phase == Phase::Held(epoch) { Ok(index) } else { Err(self.refuse("STALE_LEASE", Some(worker.token))) }
    }

    fn next_token(&mut self) -> u64 {
        self.token += 1;
        self.token
    }

    fn acquire(&mut self, job: &str) -> Answer {
        let Some((_, index)) = self.free.pop_first() else { return self.refuse("NO_AVAILABLE_WORKER", None) };
        let epoch = self.next_token();
        let worker = &mut self.workers[index];
        (worker.phase, worker.token, worker.job) = (Phase::Held(epoch), epoch, job.to_owned());
        let name = worker.name.clone();
        let lease = Event { epoch, job: job.to_owned(), ..Event::default() };
        self.note(index, "WorkerLeased", Some(Condition::Available), Condition::Busy, lease);
        self.ok(Effect::Granted { worker: name, epoch })
    }

    /// Expires a worker's lease, if it has one.
    pub(super) fn expire(&mut self, name: &str) {
        let index = self.place(name);
        if let Phase::Held(epoch) = self.workers[index].phase {
            self.revision += 1;
            self.end_lease(index, epoch, "LeaseExpired");
        }
    }

    fn return_lease(&mut self, index: usize, epoch: u64) -> Answer {
        let run = self.end_lease(index, epoch, "Returned");
        self.ok(Effect::Returned { return_id: run })
    }

    /// Moves a worker from Busy to Cleaning, and returns the token of the cleaning run.
    fn end_lease(&mut self, index: usize, epoch: u64, cause: &str) -> u64 {
        let run = self.next_token();
        let worker = &mut self.workers[index];
        (worker.phase, worker.token, worker.used) = (Phase::Dirty(run), run, self.revision);
        let job = std::mem::take(&mut worker.job);
        self.dirty.push(index);
        let end = Event { epoch, run, job, attempt: 1, cause: cause.to_owned(), ..Event::default() };
        self.note(index, "WorkerReturning", Some(Condition::Busy), Condition::Cleaning, end);
        run
    }

    fn report(&mut self, name: &str, run: u64) -> Answer {
        let index = self.place(name);
        if self.workers[index].phase != Phase::Dirty(run) {
            return self.refuse("STALE_RUN", Some(self.workers[index].token));
        }
        self.dirty.retain(|dirty| *dirty != index);
        self.workers[index].phase = Phase::Free;
        self.free.insert((self.workers[index].used, index));
        self.pass(index, run);
        self.ok(Effect::Judged { accepted: true })
    }

    fn read(&self, name: &str) -> Answer {
        let worker = &self.workers[self.place(name)];
        let state = match worker.phase {
            Phase::Free => Condition::Available,
            Phase::Held(_) => Condition::Busy,
            Phase::Dirty(_) => Condition::Cleaning,
        };
        self.ok(Effect::Seen { state, token: worker.token })
    }

    /// Records a worker's transitions from Cleaning through Ready to Available.
    fn pass(&mut self, index: usize, run: u64) {
        let passed = Event { run, attempt: 1, ..Event::default() };
        self.note(index, "WorkerCleaned", Some(Condition::Cleaning), Condition::Ready, passed);
        self.note(index, "WorkerAdmitted", Some(Condition::Ready), Condition::Available, Event::default());
    }

    fn note(&mut self, index: usize, kind: &str, from: Option<Condition>, to: Condition, more: Event) {
        let ordinal =
            self.events.last().map_or(0, |last| if last.revision == self.revision { last.ordinal + 1 } else { 0 });
        self.events.push(Event {
            revision: self.revision,
            ordinal,
            term: 1,
            log_time: self.revision,
            kind: kind.to_owned(),
            worker: self.workers[index].name.clone(),
            from,
            to: Some(to),
            ..more
        });
    }
}
