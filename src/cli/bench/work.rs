//! What the clients do: acquire, renew, return, read, each call noted in the ledger where it is about a lease.
//!
//! Never here: when a call is made; what a client's answer means for the promises.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_client::{Client, Error, Outcome, Patience, Secret};
use remuda_measure::{Call, Tally};
use remuda_wire::v1;

use super::fleet::Fleet;
use super::ledger::{Entry, HeldLease, Ledger};

/// Bounds of the work.
mod limits {
    use std::time::Duration;

    /// From a return until its worker is Available; what takes longer is counted as a failure.
    pub(super) const BACK: Duration = Duration::from_secs(30);
    /// Workers in a page of `list`.
    pub(super) const PAGE: i32 = 100;
    /// An acquire that waits is tried for this long at least: for several elections.
    pub(super) const WAITS: Duration = Duration::from_secs(5);
    /// Of so many clients one wants several workers, if any does.
    pub(super) const SEVERAL_OF: usize = 10;
}

/// What all calls of one run of this command share.
pub(super) struct Work {
    /// As many as connections; calls take them in turn.
    pub(super) clients: Vec<Client>,
    /// `pools/{pool}`.
    pub(super) pool: String,
    /// Names of the workers.
    pub(super) workers: Vec<String>,
    /// The simulated agents.
    pub(super) fleet: Fleet,
    /// What was answered of leases.
    pub(super) ledger: Ledger,
    /// How long an acquire waits where none is free.
    pub(super) wait: Duration,
    /// How many workers some clients want at once.
    pub(super) several: Option<u32>,
    /// Whether reads do without proof of freshness.
    pub(super) stale: bool,
    /// Leases whose return was not answered.
    pub(super) loose: Mutex<Vec<ClientLease>>,
    /// Secrets of acquires that were not answered and may have been granted, by job.
    pub(super) unknown: Mutex<HashMap<String, Secret>>,
    /// Jobs so far.
    pub(super) jobs: AtomicU64,
}

/// A lease in the hand of a client.
#[derive(Debug)]
pub(super) struct ClientLease {
    entry: Entry,
    worker: String,
    job: String,
    epoch: u64,
    secret: Secret,
}

/// Why a call failed: its reason, by which failures are counted.
pub(super) type Reason = String;

impl Work {
    fn client(&self, caller: usize) -> &Client {
        &self.clients[caller % self.clients.len()]
    }

    /// The highest revision that a client or an agent was answered so far.
    pub(super) fn last_revision(&self) -> u64 {
        self.ledger.last_revision().max(self.fleet.accepted().1)
    }

    /// A job that no other acquire names.
    pub(super) fn job(&self) -> (u64, String) {
        let number = self.jobs.fetch_add(1, Ordering::Relaxed);
        (number, format!("bench-{number}"))
    }

    /// Takes any free worker.
    pub(super) async fn acquire(&self, caller: usize, job: String) -> Result<ClientLease, Reason> {
        self.acquire_all(caller, job, 1).await?.pop().ok_or_else(|| "BAD_ANSWER".to_owned())
    }

    /// Takes so many free workers at once, or none.
    async fn acquire_all(&self, caller: usize, job: String, count: u32) -> Result<Vec<ClientLease>, Reason> {
        let secret = Secret::random();
        let request = v1::AcquireWorkerRequest {
            pool: self.pool.clone(),
            job_id: job.clone(),
            secret_sha256: secret.sha256(),
            wait: self.wait.try_into().ok().filter(|_| !self.wait.is_zero()),
            count,
            ..Default::default()
        };
        let patience =
            if self.wait.is_zero() { Patience::default() } else { Patience::waiting(self.wait.max(limits::WAITS)) };
        let answer = match self.client(caller).write_with(patience, request).await {
            Ok(answered) => answered.answer,
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    self.ledger.unknown(&job);
                    self.unknown.lock().insert(job, secret);
                }
                return Err(error.reason().to_owned());
            }
        };
        let granted = if answer.leases.is_empty() { answer.lease.into_iter().collect() } else { answer.leases };
        let taken: Vec<ClientLease> = granted.into_iter().map(|lease| self.taken(&job, &secret, lease)).collect();
        if taken.len() == count as usize {
            return Ok(taken);
        }
        // Replicas of release 0.1.0 lease one.
        self.loose.lock().extend(taken);
        Err("BAD_ANSWER".to_owned())
    }

    /// Notes a lease that was granted.
    fn taken(&self, job: &str, secret: &Secret, lease: v1::Lease) -> ClientLease {
        let entry = self.ledger.granted(HeldLease {
            worker: lease.worker.clone(),
            job: job.to_owned(),
            epoch: lease.epoch,
            granted: lease.granted_revision,
            granted_at: Instant::now(),
            sent: None,
            ended: None,
        });
        ClientLease { entry, worker: lease.worker, job: job.to_owned(), epoch: lease.epoch, secret: secret.clone() }
    }

    /// Brings it back, up to the commit. What is not answered is kept for [`settle`](Self::settle).
    pub(super) async fn give_back(&self, caller: usize, taken: ClientLease) -> Result<(), Reason> {
        self.ledger.returning(taken.entry, Instant::now());
        match self.client(caller).write(taken.request()).await {
            Ok(answer) => {
                self.ledger.returned(taken.entry, answer.header.map_or(0, |header| header.revision));
                Ok(())
            }
            Err(error) => {
                self.loose.lock().push(taken);
                Err(error.reason().to_owned())
            }
        }
    }

    /// Renews it once.
    pub(super) async fn renew(&self, caller: usize, taken: &ClientLease) -> Result<(), Reason> {
        let renewal = v1::Renewal {
            worker: taken.worker.clone(),
            epoch: taken.epoch,
            secret: taken.secret.bytes().to_vec(),
            ttl: None,
        };
        let answer = self.client(caller).ask(v1::RenewLeasesRequest { renewals: vec![renewal] }).await;
        let answer = answer.map_err(reason)?;
        match answer.results.as_slice() {
            [result] if result.refused.is_empty() => Ok(()),
            [result] => Err(result.refused.clone()),
            _ => Err("BAD_ANSWER".to_owned()),
        }
    }

    /// Asks for one worker.
    pub(super) async fn get(&self, call: Call) -> Result<(), Reason> {
        let place = usize::try_from(call.number).unwrap_or(0) % self.workers.len();
        let request = v1::GetWorkerRequest { name: self.workers[place].clone(), read: self.read() };
        self.client(call.caller).ask(request).await.map(drop).map_err(reason)
    }

    /// Asks for a page of workers.
    pub(super) async fn list(&self, caller: usize) -> Result<(), Reason> {
        let request = v1::ListWorkersRequest {
            parent: self.pool.clone(),
            page_size: limits::PAGE,
            read: self.read(),
            ..Default::default()
        };
        self.client(caller).ask(request).await.map(drop).map_err(reason)
    }

    fn read(&self) -> Option<v1::ReadOptions> {
        let consistency = v1::Consistency::Stale.into();
        self.stale.then(|| v1::ReadOptions { consistency, ..Default::default() })
    }

    /// The whole way of a worker, or of several that are acquired at once: from when the acquire was due until all are Available
    /// again.
    pub(super) async fn cycle(&self, tally: &Tally, call: Call, job: String) {
        if let Err(why) = self.whole(tally, call, job).await {
            tally.failed("cycle", &why);
        }
    }

    async fn whole(&self, tally: &Tally, call: Call, job: String) -> Result<(), Reason> {
        let (name, count) = match self.several {
            Some(several) if call.caller.is_multiple_of(limits::SEVERAL_OF) => ("acquire-several", several),
            _ => ("acquire", 1),
        };
        let taken = noted(tally, name, call.due, self.acquire_all(call.caller, job, count).await)?;
        let (mut returned, mut ended) = (Vec::with_capacity(taken.len()), Ok(()));
        for taken in taken {
            let (epoch, sent) = (taken.epoch, Instant::now());
            let back = self.fleet.expect(epoch);
            match noted(tally, "return", sent, self.give_back(call.caller, taken).await) {
                Ok(()) => returned.push((epoch, sent, back)),
                Err(why) => {
                    self.fleet.forget(epoch);
                    ended = Err(why);
                }
            }
        }
        let mut last = call.due;
        for (epoch, sent, back) in returned {
            if let Ok(Ok(at)) = tokio::time::timeout(limits::BACK, back).await {
                tally.succeeded("back", at.saturating_duration_since(sent));
                last = last.max(at);
            } else {
                self.fleet.forget(epoch);
                ended = Err("NOT_BACK_IN_TIME".to_owned());
            }
        }
        ended?;
        tally.succeeded("cycle", last.saturating_duration_since(call.due));
        Ok(())
    }

    /// Returns each lease whose return was not answered once more, and each that was granted by an unanswered acquire. Leases
    /// that have ended by themselves show in the events.
    ///
    /// # Errors
    /// Where the workers cannot be listed.
    pub(super) async fn settle(&self) -> Result<(), Error> {
        let loose = std::mem::take(&mut *self.loose.lock());
        for taken in loose {
            if let Ok(answer) = self.client(0).write(taken.request()).await {
                self.ledger.returned(taken.entry, answer.header.map_or(0, |header| header.revision));
            }
        }
        let unknown = std::mem::take(&mut *self.unknown.lock());
        if unknown.is_empty() {
            return Ok(());
        }
        let (parent, states) = (self.pool.clone(), vec![v1::worker::State::Busy.into()]);
        let busy = v1::ListWorkersRequest { parent, states, page_size: 1_000, ..Default::default() };
        let leases = self.client(0).list(busy).await?.workers.into_iter().filter_map(|worker| worker.lease);
        for lease in leases {
            if let Some(secret) = unknown.get(&lease.job_id) {
                // What is not answered again shows as a worker that does not come back.
                let _ = self.client(0).write(returning(&lease.worker, &lease.job_id, lease.epoch, secret)).await;
            }
        }
        Ok(())
    }
}

impl ClientLease {
    fn request(&self) -> v1::ReturnWorkerRequest {
        returning(&self.worker, &self.job, self.epoch, &self.secret)
    }
}

fn returning(worker: &str, job: &str, epoch: u64, secret: &Secret) -> v1::ReturnWorkerRequest {
    v1::ReturnWorkerRequest {
        worker: worker.to_owned(),
        job_id: job.to_owned(),
        epoch,
        secret: secret.bytes().to_vec(),
        outcome: v1::JobOutcome::Success.into(),
        ..Default::default()
    }
}

fn reason(error: Error) -> Reason {
    error.reason().to_owned()
}

/// Notes how a call ended, counted from when it was due.
pub(super) fn noted<T>(tally: &Tally, name: &str, due: Instant, ended: Result<T, Reason>) -> Result<T, Reason> {
    match &ended {
        Ok(_) => tally.succeeded(name, due.elapsed()),
        Err(why) => tally.failed(name, why),
    }
    ended
}

/// Leases taken and not yet given back, in the order in which they were taken.
#[derive(Debug, Default)]
pub(super) struct Stock(Mutex<std::collections::VecDeque<ClientLease>>);

impl Stock {
    /// Adds one.
    pub(super) fn put(&self, taken: ClientLease) {
        self.0.lock().push_back(taken);
    }

    /// Takes the oldest.
    pub(super) fn take(&self) -> Option<ClientLease> {
        self.0.lock().pop_front()
    }

    /// How many there are.
    pub(super) fn len(&self) -> u64 {
        self.0.lock().len() as u64
    }
}

/// How long a call may be under way after the load has ended.
pub(super) const SETTLED: Duration = limits::BACK;

/// The same work, for tasks.
pub(super) type Shared = Arc<Work>;
