//! The simulated clients, which generate the workload and check that these properties hold in every scenario:
//!
//! * All replicas apply the same entry at each revision, and have the same checksum afterward.
//! * A term has at most one leader, and log time never runs ahead of real time.
//! * A write is applied at most once: at the revision that its client was told, and never if it was told "no effect".
//! * A read or backup has every write that was acknowledged before it began.
//! * A lease whose holder keeps renewing it never expires.
//!
//! Calls go to the replicas in turn and do not wait for each other, like those of many clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use remuda_registry::command::{AcquireWorker, JobPresence, OpenSession, WorkerPresence};
use remuda_registry::lease::Renewal;
use remuda_registry::plan::{Evidence, Measures, Receipt, StepOutcome, StepReceipt};
use remuda_registry::{Command, Digest, Millis, Outcome, ReplicaId, Request, Revision, SecretHash, State, WorkerId};
use remuda_wire::raft::v1 as peer;

use super::cluster::{Cluster, WAIT_TIMEOUT};
use super::system::{current_host, now};
use super::{HostId, ms, power};
use crate::raft::propose::{Committed, Proposed};
use crate::raft::{AppliedEntry, RelaySink, Sink};

const POOL: &str = "ci";
const CALL_INTERVAL: Duration = ms(100);
const CALL_TIMEOUT: Duration = ms(3_000);
const LEASE_TTL_MS: u64 = 5_000;
/// The number of writes per read in the simulated workload. It is coprime to the cluster sizes, so that the reads
/// rotate through all replicas.
const READ_EVERY: usize = 7;
/// The number of writes per backup, which is coprime to the cluster sizes too.
const BACKUP_EVERY: usize = 29;

/// A record of the entry that a replica applied at one revision.
#[derive(Debug, PartialEq, Eq)]
struct EntryRecord {
    term: u64,
    digest: Option<Digest>,
    commands: Option<Bytes>,
}

/// The history of applied entries and of responses to clients.
#[derive(Default)]
pub(super) struct History {
    entries: Mutex<BTreeMap<Revision, EntryRecord>>,
    /// The log time of the first entry, which is not zero in a recovered cluster.
    first_log_time: OnceLock<Duration>,
    leaders: Mutex<BTreeMap<u64, HostId>>,
    /// The revision of each numbered write that is known to be applied, or `None` if it was said to have no effect.
    outcomes: Mutex<BTreeMap<usize, Option<Revision>>>,
    /// The highest revision of an acknowledged write.
    acknowledged: Mutex<Revision>,
    /// The times at which writes succeeded.
    writes: Mutex<Vec<Duration>>,
    /// The time at which the last successful renewal was sent.
    renewed_at: Mutex<Duration>,
}

impl History {
    pub(super) fn acknowledged(&self) -> Revision {
        *self.acknowledged.lock()
    }

    /// Records what a replica has done with a numbered write, or what its client was told. All of these must agree.
    fn record_outcome(&self, number: usize, outcome: Option<Revision>) {
        let earlier = *self.outcomes.lock().entry(number).or_insert(outcome);
        assert_eq!(earlier, outcome, "write {number} has two outcomes");
    }

    /// Records the response to a write that began when `earlier` had been acknowledged.
    fn record_response(&self, number: Option<usize>, earlier: Revision, response: &Proposed) {
        let revision = match response {
            Ok(committed) => Some(committed.revision),
            Err(error) if error.is_absent() => None,
            Err(_) => return,
        };
        number.into_iter().for_each(|number| self.record_outcome(number, revision));

        let Some(revision) = revision else { return };
        assert!(revision > earlier, "a write was ordered before revision {earlier}");
        self.writes.lock().push(now());
        let mut acknowledged = self.acknowledged.lock();
        *acknowledged = revision.max(*acknowledged);
    }

    /// Returns the longest time without a successful write between `since` and now.
    pub(super) fn longest_gap(&self, since: Duration) -> Duration {
        let mut times = vec![since];
        times.extend(self.writes.lock().iter().filter(|at| **at > since));
        times.push(now());
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }
}

impl Sink for History {
    fn published(&self, entry: AppliedEntry) {
        if power::has_failed() {
            return;
        }
        let log_time = ms(entry.log_time.0);
        assert!(log_time <= *self.first_log_time.get_or_init(|| log_time) + now(), "log time has reached {log_time:?}");
        for request in entry.frame.iter().flat_map(|frame| &frame.requests) {
            number_of(&request.command)
                .into_iter()
                .for_each(|number| self.record_outcome(number, Some(entry.revision)));
        }

        let commands = entry.executed.map(|executed| executed.frame.clone());
        let record = EntryRecord { term: entry.term, digest: entry.digest, commands };

        let mut entries = self.entries.lock();
        let agrees = entries.get(&entry.revision).is_none_or(|earlier| *earlier == record);
        assert!(agrees, "the replicas disagree about revision {}", entry.revision);
        entries.insert(entry.revision, record);
    }

    fn jumped(&self, _revision: Revision) {}

    fn leads(&self, term: u64) {
        if !power::has_failed() {
            assert_eq!(self.leaders.lock().insert(term, current_host()), None, "term {term} has had two leaders");
        }
    }
}

impl RelaySink for History {
    fn relayed(&self, _from: ReplicaId, _term: u64, _request: peer::RelayRequest) -> Option<peer::RelayResponse> {
        Some(peer::RelayResponse::default())
    }
}

#[derive(Default)]
pub(super) struct Clients {
    pub(super) history: Arc<History>,
    /// The hosts that clients cannot reach.
    pub(super) unreachable: BTreeSet<HostId>,
    /// The lease that is being renewed. The clients start once they have it.
    lease: Option<Renewal>,
    calls: usize,
    numbered_writes: usize,
    next_call_at: Duration,
}

impl Clients {
    pub(super) fn are_running(&self) -> bool {
        self.lease.is_some()
    }
}

impl Cluster {
    /// Starts the simulated workload by creating a pool with one worker and acquiring the lease that the clients keep
    /// renewing.
    pub(super) fn start_clients(&mut self) {
        let (leader, _) = self.roles();
        let create = Command::CreatePool { pool: POOL.into(), spec: Box::default(), actor: "test".into() };
        self.commit(leader, create).result.unwrap();
        self.commit(leader, registration("leased", 1, 0)).result.unwrap();

        let worker = WorkerId::new(POOL, "leased-0");
        let report = self.inspect(leader, |node| node.read(|state| clean_report(state, &worker)));
        self.commit(leader, report).result.unwrap();

        let secret = SecretHash([1; 32]);
        let acquire = AcquireWorker {
            pool: POOL.into(),
            selector: Default::default(),
            name: None,
            job: "job".into(),
            job_labels: Default::default(),
            holder: "test".into(),
            secret,
            ttl: Some(Millis(LEASE_TTL_MS)),
            wait: Millis(0),
            priority: 0,
        };
        match self.commit(leader, Command::AcquireWorker(Box::new(acquire))).result {
            Ok(Outcome::Granted(grant)) => {
                self.clients.lease = Some(Renewal { worker, epoch: grant.epoch, secret, ttl: None });
            }
            other => panic!("the worker was not leased: {other:?}"),
        }
    }

    /// Starts the simulated clients' next write, read and lease renewal if they are due. Returns the simulated time at
    /// which to call this again.
    pub(super) fn run_clients(&mut self) -> Duration {
        if now() < self.clients.next_call_at {
            return self.clients.next_call_at;
        }
        self.clients.next_call_at = now() + CALL_INTERVAL;
        self.clients.calls += 1;

        let mut hosts = self.serving();
        hosts.retain(|host| !self.clients.unreachable.contains(host));
        if let Some(lease) = self.clients.lease.clone().filter(|_| !hosts.is_empty()) {
            let host = hosts[self.clients.calls % hosts.len()];
            self.write_numbered(host);
            self.renew_if_due(host, lease);
            if self.clients.calls.is_multiple_of(READ_EVERY) {
                self.read(host);
            }
            if self.clients.calls.is_multiple_of(BACKUP_EVERY) {
                self.back_up(host);
            }
        }
        self.clients.next_call_at
    }

    /// Proposes `command` once through `host`, and waits until it is committed.
    pub(super) fn commit(&mut self, host: HostId, command: Command) -> Committed {
        let mut results = self.call(host, |replica| async move {
            replica.node.propose(vec![Request::unmarked(command)], Instant::now() + WAIT_TIMEOUT).await
        });
        results.remove(0).expect("the command is committed at the first attempt")
    }

    /// Proposes `command` through `host` in the background. Failures are ignored, but a successful write must be
    /// ordered after all writes that were acknowledged before it began.
    pub(super) fn write(&mut self, host: HostId, command: Command) {
        let history = Arc::clone(&self.clients.history);
        let earlier = history.acknowledged();
        let number = number_of(&command);
        self.spawn(host, |replica| async move {
            let results = replica.node.propose(vec![Request::unmarked(command)], Instant::now() + CALL_TIMEOUT).await;
            if !power::has_failed() {
                history.record_response(number, earlier, &results[0]);
            }
        });
    }

    /// Proposes a command without effect that can be recognized in the log, so that its response can be checked.
    pub(super) fn write_numbered(&mut self, host: HostId) {
        self.clients.numbered_writes += 1;
        let actor = self.clients.numbered_writes.to_string().into();
        self.write(host, Command::DeletePool { pool: "absent".into(), etag: None, actor });
    }

    /// Starts a linearizable read on `host` in the background. Failures are ignored, but a successful read must see all
    /// writes that were acknowledged before it began.
    pub(super) fn read(&mut self, host: HostId) {
        let acknowledged = self.clients.history.acknowledged();
        self.spawn(host, |replica| async move {
            if replica.node.read_index(Instant::now() + CALL_TIMEOUT).await.is_ok() {
                let seen = replica.node.applied().borrow().revision;
                assert!(seen >= acknowledged, "a stale read saw revision {seen} after {acknowledged} was acknowledged");
            }
        });
    }

    /// Starts a backup on `host` in the background. Failures are ignored, but a backup must have all writes that were
    /// acknowledged before it began.
    fn back_up(&mut self, host: HostId) {
        let acknowledged = self.clients.history.acknowledged();
        self.spawn(host, |replica| async move {
            if replica.node.prepare_backup(Instant::now() + CALL_TIMEOUT).await.is_ok()
                && let Ok(snapshot) = replica.node.take_snapshot().await
            {
                let revision = snapshot.manifest().revision;
                assert!(revision >= acknowledged.0, "a backup ends at {revision}, but {acknowledged} was acknowledged");
            }
        });
    }

    fn renew_if_due(&mut self, host: HostId, lease: Renewal) {
        let history = Arc::clone(&self.clients.history);
        let sent_at = now();
        if sent_at < *history.renewed_at.lock() + ms(LEASE_TTL_MS / 3) {
            return;
        }

        self.spawn(host, |replica| async move {
            if replica.renewals.renew(vec![lease], Instant::now() + CALL_TIMEOUT).await.is_ok() {
                let mut renewed_at = history.renewed_at.lock();
                *renewed_at = sent_at.max(*renewed_at);
            }
        });
    }

    /// Asserts that the lease that the simulated clients hold has not expired, by renewing it once more.
    pub(super) fn check_lease(&mut self) {
        let (leader, _) = self.roles();
        let renewals = Vec::from_iter(self.clients.lease.clone());
        let result = self.commit(leader, Command::RenewLeases { renewals }).result;
        let is_renewed = matches!(&result, Ok(Outcome::Renewed { results }) if results[0].is_ok());
        assert!(is_renewed, "the lease has expired although its holder kept renewing it: {result:?}");
    }
}

/// Returns the number of a command from [`Cluster::write_numbered`].
fn number_of(command: &Command) -> Option<usize> {
    let Command::DeletePool { actor, .. } = command else { return None };
    actor.parse().ok()
}

/// Returns a command of about `bytes` that has no effect.
pub(super) fn padding(bytes: usize) -> Command {
    Command::DeletePool { pool: "absent".into(), etag: None, actor: "x".repeat(bytes).into() }
}

/// Returns the command with which `agent` registers workers that have `kilobytes` of annotations each.
pub(crate) fn registration(agent: &str, workers: usize, kilobytes: usize) -> Command {
    let worker = |number| WorkerPresence {
        worker: WorkerId::new(POOL, format!("{agent}-{number}").as_str()),
        labels: Default::default(),
        annotations: (0..kilobytes).map(|key| (format!("key-{key}").into(), "x".repeat(1_000).into())).collect(),
        epoch: None,
        job: JobPresence::Alive,
    };
    Command::OpenSession(Box::new(OpenSession {
        agent: agent.into(),
        key: SecretHash([7; 32]),
        incarnation: 1,
        machine: agent.into(),
        boot: "boot".into(),
        endpoint: format!("http://{agent}:1").into(),
        capabilities: Vec::new(),
        missing_capabilities: Vec::new(),
        version: "test".into(),
        workers: (0..workers).map(worker).collect(),
    }))
}

/// Returns the command that reports the first cleaning of `worker` as successful.
pub(crate) fn clean_report(state: &State, worker: &WorkerId) -> Command {
    let row = state.worker(worker).unwrap();
    let cleaning = row.cleaning().unwrap();
    let plan = state.pool(&worker.pool).unwrap().spec.plan.for_attempt(cleaning.attempt, cleaning.cause);

    let steps = plan.steps.iter().map(|step| StepReceipt {
        name: step.name.clone(),
        outcome: StepOutcome::Done,
        observed: true,
        tries: 1,
        took: Millis(1),
        removed: 0,
        left: 0,
        evidence: Evidence::default(),
    });
    let receipt = Receipt {
        generation: cleaning.generation,
        steps: steps.collect(),
        measures: Measures {
            disk_free_bytes: Some(1 << 40),
            disk_free_permille: Some(500),
            inodes_free_permille: Some(500),
            memory_available_bytes: Some(1 << 33),
            read_only: Some(0),
            ..Measures::default()
        },
        checks: Vec::new(),
        shared_residue: false,
        missing_capabilities: Vec::new(),
        declared: None,
        took: Millis(9),
    };

    let session = row.session.unwrap();
    Command::CompleteCleaning { worker: worker.clone(), run: row.token, session, receipt: receipt.into() }
}
