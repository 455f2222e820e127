//! Simulated clients, which acquire a worker, run a job, renew the lease and return the worker. They retry unanswered
//! requests, and they also crash, pause for too long and use leases that have ended.
//!
//! ```text
//!   Idle ──acquire──> Asking ──granted──> Holding ──job done──> Returning ──answered──> Idle
//! ```
//!
//! A client only knows what its responses have told it. It never inspects the registry to find out what a request did.

use std::collections::BTreeSet;
use std::sync::Arc;

use remuda_agent::worker::state::JobVerdict;
use remuda_registry::command::AcquireWorker;
use remuda_registry::frame::RequestMark;
use remuda_registry::lease::{JobOutcome, Renewal};
use remuda_registry::selector::{Condition, Labels, Requirement, Selector};
use remuda_registry::{
    ClientId, Command, Identity, JobId, LogTime, Millis, Outcome, PoolId, Refusal, Request, RequestId, SecretHash,
    Token, WorkerId,
};
use remuda_tests::guarantees::history::{Answer, Call};
use remuda_tests::guarantees::in_turn;

use crate::cluster::{Ask, BRIEF, POOLS};
use crate::operators;
use crate::record::Sent;
use crate::world::{AGENTS, Message, Origin, Phase, Timer, WORKERS, World};

/// Timing constants that stand in for those of the real client library.
mod limits {
    /// The delay before an unanswered request is sent again.
    pub(super) const RETRY_MS: u64 = 1_200;
    /// The delay before an early retry, which is sent while the previous attempt is probably still in flight.
    pub(super) const HASTE_MS: u64 = 40;
    /// How long a request stays valid. This is shorter than the longest message delay, so some attempts arrive too
    /// late.
    pub(super) const WINDOW_MS: u64 = 15_000;
    /// The interval between lease renewals.
    pub(super) const RENEW_MS: u64 = 2_500;
    /// The number of attempts after which a client gives up on a request.
    pub(super) const ATTEMPTS: u32 = 40;
}

/// The exit code with which a job declares its worker broken.
pub(crate) const BROKEN_CODE: u8 = 75;
/// The job keys that clients use. There are few enough that some of them get blocked.
pub(crate) const KEYS: [&str; 3] = ["build", "test", "nightly"];

/// The refusal reason for an attempt that arrives after its request has expired.
pub(crate) const TOO_OLD: &str = "REQUEST_TOO_OLD";

/// A granted lease, as the client receives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) worker: WorkerId,
    pub(crate) epoch: Token,
}

impl Grant {
    pub(crate) fn of(result: &Result<Outcome, Refusal>) -> Option<Box<Self>> {
        let Ok(Outcome::Granted(grant)) = result else { return None };
        Some(Box::new(Self { worker: grant.worker.clone(), epoch: grant.epoch }))
    }
}

/// The timers of a simulated client.
#[derive(Debug, Clone)]
pub(crate) enum ClientTimer {
    Go,
    Retry { seq: u64 },
    Renew { epoch: Token },
    Done { epoch: Token },
    Execute { epoch: Token },
}

/// A request in flight, with everything that is needed to retry it.
#[derive(Debug, Clone)]
struct Asking {
    seq: u64,
    not_after: u64,
    answered_below: u64,
    attempts: u32,
    command: Command,
    call: Call,
    ops: Vec<usize>,
}

#[derive(Debug, Clone)]
struct Held {
    worker: WorkerId,
    epoch: Token,
    job: String,
}

/// A slot for a simulated client. When a client dies, a new one takes over the slot.
pub(crate) struct Client {
    number: usize,
    life: u64,
    seq: u64,
    asking: Option<Asking>,
    held: Option<Held>,
    asleep_until: u64,
}

impl Client {
    pub(crate) fn new(number: usize) -> Self {
        Self { number, life: 1, seq: 0, asking: None, held: None, asleep_until: 0 }
    }

    fn id(&self) -> ClientId {
        ClientId::from(format!("client-{}-{}", self.number, self.life))
    }

    /// Returns `true` if this client is alive and holds the lease with this epoch.
    pub(crate) fn holds(&self, worker: &WorkerId, epoch: Token) -> bool {
        self.held.as_ref().is_some_and(|held| held.worker == *worker && held.epoch == epoch)
    }
}

fn secret(job: &str) -> SecretHash {
    let mut hash = [0; 32];
    for (index, byte) in job.bytes().enumerate() {
        hash[index % 32] ^= byte;
    }
    SecretHash(hash)
}

/// Returns the id of the worker with the given index. The last worker of each agent but the first is in the second
/// pool.
pub(crate) fn worker(number: usize) -> WorkerId {
    let pool = if number % WORKERS == WORKERS - 1 && number > WORKERS { POOLS[1] } else { POOLS[0] };
    WorkerId::new(pool, format!("w{number}"))
}

impl World {
    /// Kills a client without returning its lease, and starts a new client in its place.
    pub(crate) fn kill_client(&mut self, number: usize) {
        let client = &mut self.clients[number];
        client.life += 1;
        (client.asking, client.held, client.seq, client.asleep_until) = (None, None, 0, 0);
        let life = client.life;
        self.faults.client_deaths += 1;
        self.after(700, Timer::Client { client: number, life, timer: ClientTimer::Go });
    }

    pub(crate) fn client_timer(&mut self, client: usize, life: u64, timer: ClientTimer) {
        if self.clients[client].life != life {
            return;
        }
        if self.fault(6) {
            // Pause the client. It later continues as if no time had passed.
            self.clients[client].asleep_until = self.now + self.rng.below(30_000);
        }
        let asleep = self.clients[client].asleep_until;
        if asleep > self.now {
            self.faults.client_pauses += 1;
            self.after(asleep - self.now, Timer::Client { client, life, timer });
            return;
        }
        match timer {
            ClientTimer::Go => self.go(client),
            ClientTimer::Retry { seq } => {
                let waits = self.clients[client].asking.as_ref().is_some_and(|asking| asking.seq == seq);
                if waits && !self.cancels(client) {
                    self.faults.retries += 1;
                    self.ask_again(client);
                }
            }
            ClientTimer::Renew { epoch } => self.renew(client, epoch),
            ClientTimer::Done { epoch } => self.give_back(client, epoch),
            ClientTimer::Execute { epoch } => self.ask_execute(client, epoch),
        }
    }

    fn timer(&mut self, client: usize, delay: u64, timer: ClientTimer) {
        let life = self.clients[client].life;
        self.after(delay, Timer::Client { client, life, timer });
    }

    /// Makes an idle client send an acquire, sometimes preceded by a read.
    fn go(&mut self, client: usize) {
        if self.phase == Phase::Quiet || self.clients[client].asking.is_some() || self.clients[client].held.is_some() {
            return;
        }
        if self.rng.chance(500) {
            self.read(client);
        }
        let pool = if self.rng.chance(100) { BRIEF } else { POOLS[usize::from(self.rng.chance(250))] };
        let (selector, name) = self.wants();
        let longest = if pool == BRIEF { 30_000 } else { 9_000 };
        let wait = if self.rng.chance(600) { Millis(1_000 + self.rng.below(longest)) } else { Millis(0) };
        let team = self.team(client, pool);
        let name = name.or_else(|| self.coveted(team));
        let any = selector == Selector::default() && name.is_none();
        let number = &self.clients[client];
        let job = format!("job-{client}-{}-{}", number.life, number.seq + 1);
        let job = team.map_or_else(|| job.clone(), |team| in_turn::job(&job, team, any));
        let mut job_labels = self.job_labels(pool, team, &job);
        job_labels.extend(team.map(|team| (in_turn::LABEL.into(), team.into())));
        let wait = if team.is_some_and(|team| team != in_turn::NIGHTLY) { wait.max(self.long()) } else { wait };
        // A team's limit can cause a refusal even while workers are free.
        let any = any && team != Some(in_turn::LIMITED);
        let command = Command::AcquireWorker(Box::new(AcquireWorker {
            pool: PoolId::from(pool),
            selector,
            name,
            job: JobId::from(job.as_str()),
            job_labels,
            holder: "sim".into(),
            secret: secret(&job),
            ttl: None,
            wait,
            priority: u32::try_from(self.rng.below(3)).expect("a small number"),
        }));
        self.ask(client, command, Call::Acquire { pool: pool.into(), job, wait_ms: wait.0, any });
    }

    /// Returns random labels for a job. Most jobs get one of a few job keys.
    fn job_labels(&mut self, pool: &str, team: Option<&str>, job: &str) -> Labels {
        if self.rng.chance(100) {
            return Labels::new();
        }
        let key = KEYS[self.rng.index(KEYS.len())];
        let name = team.map_or_else(|| key.to_owned(), |team| format!("{team}/{key}"));
        self.record.keys.insert(job.to_owned(), (pool.to_owned(), name));
        [("job-key".into(), key.into())].into()
    }

    /// Returns a random selector and worker name for an acquire. Most acquires accept any worker.
    fn wants(&mut self) -> (Selector, Option<Arc<str>>) {
        match self.rng.below(10) {
            0 => {
                let host = World::label(self.rng.index(AGENTS));
                let condition = Condition::In(BTreeSet::from([host]));
                (Selector::new(vec![Requirement { key: "host".into(), condition }]), None)
            }
            1 => (Selector::default(), Some(worker(self.rng.index(AGENTS * WORKERS)).name)),
            _ => (Selector::default(), None),
        }
    }

    fn read(&mut self, client: usize) {
        let number = self.rng.index(AGENTS * WORKERS);
        let replica = self.rng.index(3);
        let worker = worker(number);
        let call = Call::Read { worker: worker.to_string(), stale: false };
        let process = self.clients[client].id().to_string();
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        let from = Origin::Client { client, life: self.clients[client].life };
        self.send(Message::Ask(Ask::Read { from, op, worker, replica }));
    }

    /// Starts a new request and sends its first attempt.
    fn ask(&mut self, client: usize, command: Command, call: Call) {
        // Some requests expire so soon that any retry arrives too late.
        let window = if self.rng.chance(50) { limits::RETRY_MS } else { limits::WINDOW_MS };
        let not_after = self.heard_time().0 + window;
        // A client may delay acknowledging its responses. Then only the stored outcome prevents a late attempt from
        // taking effect.
        let keeps_back = if self.rng.chance(500) { self.rng.below(5) } else { 0 };
        let it = &mut self.clients[client];
        it.seq += 1;
        let (seq, answered_below) = (it.seq, it.seq.saturating_sub(keeps_back).max(1));
        it.asking = Some(Asking { seq, not_after, answered_below, attempts: 0, command, call, ops: Vec::new() });
        self.ask_again(client);
    }

    /// Sends the next attempt of the client's pending request.
    fn ask_again(&mut self, client: usize) {
        let (now, it) = (self.now, &mut self.clients[client]);
        let (id, life) = (it.id(), it.life);
        let Some(asking) = &mut it.asking else { return };
        asking.attempts += 1;
        if asking.attempts > limits::ATTEMPTS {
            it.asking = None;
            it.held = None;
            self.timer(client, 1_000, ClientTimer::Go);
            return;
        }
        let request = RequestId::Numbered { client: id.clone(), seq: asking.seq };
        let (attempt, not_after, seq, answered_below) =
            (asking.attempts, asking.not_after, asking.seq, asking.answered_below);
        let mut identity = [0; 16];
        identity[..8].copy_from_slice(&seq.to_be_bytes());
        let mark = RequestMark {
            id: request.clone(),
            identity: Identity(identity),
            not_after: LogTime(not_after),
            retry: attempt > 1,
            answered_below,
        };
        let sent =
            Sent { process: id.to_string(), call: asking.call.clone(), request: Some((&request, not_after)), attempt };
        let op = self.record.sent(now, sent);
        asking.ops.push(op);
        let request = Request { mark: Some(mark), command: asking.command.clone() };
        let message = Message::Ask(Ask::Write { from: Origin::Client { client, life }, op, request });
        // Only retries may be duplicated by the network, because the response to a first attempt is treated as final.
        if attempt > 1 {
            self.send_any(message)
        } else {
            self.send(message)
        }
        let patience = if self.rng.chance(300) { limits::HASTE_MS } else { limits::RETRY_MS };
        self.timer(client, patience, ClientTimer::Retry { seq });
    }

    /// Handles a response to a client. It completes the pending request, unless the request has to be retried.
    pub(crate) fn client_answered(
        &mut self,
        client: usize,
        life: u64,
        op: usize,
        answer: &Answer,
        grant: Option<Box<Grant>>,
    ) {
        let it = &mut self.clients[client];
        if it.life != life {
            return;
        }
        let Some(asking) = it.asking.take_if(|asking| asking.ops.contains(&op)) else {
            self.renewal_answered(client, op, answer);
            return;
        };
        match (answer, &asking.call, grant) {
            (Answer::Unknown { reason }, ..) if reason == TOO_OLD => self.rest(client),
            (Answer::Unknown { .. } | Answer::Absent { .. }, ..) => it.asking = Some(asking),
            (Answer::Ok { .. }, Call::Acquire { job, .. }, Some(grant)) => {
                let (worker, epoch) = (grant.worker, grant.epoch);
                it.held = Some(Held { worker, epoch, job: job.clone() });
                let least = if job.ends_with(in_turn::NIGHTLY) { self.long().0 } else { 0 };
                self.timer(client, 1, ClientTimer::Renew { epoch });
                self.timer(client, 2, ClientTimer::Execute { epoch });
                let works = least.max(300 + self.rng.below(6_000));
                self.timer(client, works, ClientTimer::Done { epoch });
            }
            _ => self.rest(client),
        }
    }

    /// Randomly cancels the client's pending acquire, whatever its state. Returns `true` if it did.
    fn cancels(&mut self, client: usize) -> bool {
        let it = &self.clients[client];
        let Some(asking) = it.asking.as_ref().filter(|asking| matches!(asking.call, Call::Acquire { .. })) else {
            return false;
        };
        let request = RequestId::Numbered { client: it.id(), seq: asking.seq };
        let (not_after, below) = (LogTime(asking.not_after), asking.seq);
        // Cancel less often in a shared pool, where some acquires must wait for a long time.
        if !self.rng.chance(if self.shared { 10 } else { 60 }) {
            return false;
        }
        let call = Call::Cancel { acquire: request.to_string() };
        self.ask(client, Command::CancelAcquire { request, not_after }, call);
        // The client has no response to the acquire, so it must not acknowledge it. The registry would forget the
        // request to cancel.
        if let Some(asking) = &mut self.clients[client].asking {
            asking.answered_below = asking.answered_below.min(below);
        }
        true
    }

    /// Clears the client's lease and schedules its next acquire.
    fn rest(&mut self, client: usize) {
        self.clients[client].held = None;
        let idle = 100 + self.rng.below(900);
        self.timer(client, idle, ClientTimer::Go);
    }

    fn renew(&mut self, client: usize, epoch: Token) {
        let it = &self.clients[client];
        let Some(held) = it.held.clone().filter(|held| held.epoch == epoch) else { return };
        let (process, life) = (it.id().to_string(), it.life);
        let call = Call::Renew { worker: held.worker.to_string(), epoch: epoch.0 };
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        let renewal = Renewal { worker: held.worker, epoch, secret: secret(&held.job), ttl: None };
        let request = Request::unmarked(Command::RenewLeases { renewals: vec![renewal] });
        self.send_any(Message::Ask(Ask::Write { from: Origin::Client { client, life }, op, request }));
        self.timer(client, limits::RENEW_MS, ClientTimer::Renew { epoch });
    }

    /// Handles the response to a renewal. A client that learns that its lease has ended stops its job.
    fn renewal_answered(&mut self, client: usize, op: usize, answer: &Answer) {
        let call = &self.record.history.ops[op].call;
        let (Call::Renew { epoch, .. }, Answer::Refused { reason, .. }) = (call, answer) else { return };
        let it = &mut self.clients[client];
        let about_it = it.held.as_ref().is_some_and(|held| held.epoch.0 == *epoch);
        if !about_it || it.asking.is_some() {
            return;
        }
        let epoch = Token(*epoch);
        if reason == "INTERRUPTED" || self.rng.chance(600) {
            // After an interruption the return is valid. Otherwise the lease has ended, and the return must be refused.
            self.give_back(client, epoch);
        } else {
            self.clients[client].held = None;
            self.timer(client, 200, ClientTimer::Go);
        }
    }

    fn give_back(&mut self, client: usize, epoch: Token) {
        let it = &self.clients[client];
        let Some(held) = it.held.clone().filter(|held| held.epoch == epoch && it.asking.is_none()) else { return };
        let last = operators::may_be_the_last(&held.worker);
        let outcome = match self.rng.below(1_000) {
            0..=29 => JobOutcome::Broken,
            30..=149 => JobOutcome::Failure,
            150..=249 if last => JobOutcome::DoNotReuse,
            250..=279 => JobOutcome::NotStarted,
            _ => JobOutcome::Success,
        };
        let exit_code = self.rng.chance(30).then_some(BROKEN_CODE);
        let declared = exit_code.is_some() || outcome.declares().is_some();
        self.faults.declared += u64::from(declared);
        let (worker, job) = (held.worker.to_string(), held.job.clone());
        let call = Call::Return { worker, job, epoch: epoch.0, declared };
        let (job, secret) = (JobId::from(held.job.as_str()), secret(&held.job));
        self.ask(client, Command::BeginReturn { worker: held.worker, job, epoch, secret, outcome, exit_code }, call);
    }

    fn ask_execute(&mut self, client: usize, epoch: Token) {
        let it = &self.clients[client];
        let Some(held) = it.held.clone().filter(|held| held.epoch == epoch) else { return };
        let (life, agent) = (it.life, World::host_of(&held.worker));
        self.send_any(Message::Execute { client, life, agent, worker: held.worker, epoch: epoch.0, job: held.job });
        self.timer(client, 900, ClientTimer::Execute { epoch });
    }

    /// Handles the agent's response to a job start. The client returns the worker if the job was interrupted.
    pub(crate) fn executed(&mut self, client: usize, life: u64, epoch: u64, verdict: JobVerdict) {
        if self.clients[client].life == life && matches!(verdict, JobVerdict::Interrupted) {
            self.give_back(client, Token(epoch));
        }
    }
}
