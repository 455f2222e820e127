//! Builds small logs for checker tests that need what synthetic histories lack, such as operator actions, queues and
//! lease expiry.

use remuda_tests::guarantees::history::Condition::{self, Available, Busy, Cleaning, Ready};
use remuda_tests::guarantees::history::{Answer, Call, Event, Op};

/// A builder for a test log. Each event is a separate entry and advances log time by a second, unless it is joined to
/// the previous one.
#[derive(Debug, Default)]
pub(crate) struct SampleLog {
    /// The events added so far.
    pub(crate) events: Vec<Event>,
    token: u64,
}

impl SampleLog {
    /// Creates a log in which the given workers are registered and Available.
    pub(crate) fn new(workers: &[&str]) -> Self {
        let mut log = Self::default();
        for worker in workers {
            let run = log.next_token();
            log.put(worker, "WorkerRegistered", (None, Some(Cleaning)), Event { run, attempt: 1, ..Event::default() });
            log.pass(worker, run);
            log.admit(worker);
        }
        log
    }

    fn next_token(&mut self) -> u64 {
        self.token += 1;
        self.token
    }

    /// Appends an arbitrary event and returns its revision.
    pub(crate) fn put(
        &mut self,
        worker: &str,
        kind: &str,
        (from, to): (Option<Condition>, Option<Condition>),
        more: Event,
    ) -> u64 {
        let revision = self.events.last().map_or(1, |last| last.revision + 1);
        let log_time = revision * 1_000;
        let kind = kind.to_owned();
        let worker = worker.to_owned();
        self.events.push(Event { revision, term: 1, log_time, kind, worker, from, to, ..more });
        revision
    }

    /// Moves the last event into the previous event's log entry.
    pub(crate) fn join(&mut self) {
        let [.., before, last] = self.events.as_mut_slice() else { panic!("there is nothing to join") };
        (last.revision, last.ordinal, last.log_time) = (before.revision, before.ordinal + 1, before.log_time);
    }

    /// Appends an event about a worker that does not change its state, and returns its revision.
    pub(crate) fn note(&mut self, worker: &str, kind: &str, cause: &str) -> u64 {
        self.put(worker, kind, (None, None), Event { cause: cause.into(), ..Event::default() })
    }

    /// Appends an event in which a job starts or stops waiting, depending on `kind`.
    pub(crate) fn wait(&mut self, job: &str, kind: &str) {
        self.put("", kind, (None, None), Event { job: job.into(), cause: "Granted".into(), ..Event::default() });
    }

    /// Leases a worker to a job and returns the epoch.
    pub(crate) fn lease(&mut self, worker: &str, job: &str) -> u64 {
        let epoch = self.next_token();
        let lease = Event { epoch, job: job.into(), ..Event::default() };
        self.put(worker, "WorkerLeased", (Some(Available), Some(Busy)), lease);
        epoch
    }

    /// Ends a lease and returns the token of the cleaning run that follows.
    pub(crate) fn end(&mut self, worker: &str, epoch: u64, cause: &str) -> u64 {
        let run = self.next_token();
        let end = Event { epoch, run, attempt: 1, cause: cause.into(), ..Event::default() };
        self.put(worker, "WorkerReturning", (Some(Busy), Some(Cleaning)), end);
        run
    }

    /// Completes a cleaning run successfully, making the worker Ready.
    pub(crate) fn pass(&mut self, worker: &str, run: u64) {
        let passed = Event { run, attempt: 1, ..Event::default() };
        self.put(worker, "WorkerCleaned", (Some(Cleaning), Some(Ready)), passed);
    }

    /// Moves a worker from Ready to Available.
    pub(crate) fn admit(&mut self, worker: &str) {
        self.put(worker, "WorkerAdmitted", (Some(Ready), Some(Available)), Event::default());
    }
}

/// Creates a call that never got a response.
pub(crate) fn lost(id: u64, call: Call) -> Op {
    Op {
        id,
        process: id.to_string(),
        invoked_at: id,
        returned_at: None,
        request_id: None,
        attempt: 1,
        not_after: None,
        served_by: 0,
        call,
        answer: Answer::Unknown { reason: "NONE".into() },
    }
}
