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

use crate::cluster::{ClusterCall, POOLS, TRANSIENT_POOL};
use crate::operators;
use crate::record::Sent;
use crate::world::{AGENTS, Message, Origin, Phase, Timer, WORKERS_PER_AGENT, World};

/// Timing constants that stand in for those of the real client library.
mod limits {
    /// The delay before an unanswered request is sent again.
    pub(super) const RETRY_MS: u64 = 1_200;
    /// The delay before an early retry, which is sent while the previous attempt is probably still in flight.
    pub(super) const EARLY_RETRY_MS: u64 = 40;
    /// How long a request stays valid. This is shorter than the longest message delay, so some attempts arrive too
    /// late.
    pub(super) const REQUEST_LIFETIME_MS: u64 = 15_000;
    /// The interval between lease renewals.
    pub(super) const RENEW_MS: u64 = 2_500;
    /// The number of attempts after which a client gives up on a request.
    pub(super) const MAX_ATTEMPTS: u32 = 40;
}

/// The exit code with which a job declares its worker broken.
pub(crate) const BROKEN_EXIT_CODE: u8 = 75;
/// The job keys that clients use. There are few enough that some of them get blocked.
pub(crate) const JOB_KEYS: [&str; 3] = ["build", "test", "nightly"];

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
    Start,
    Retry { seq: u64 },
    Renew { epoch: Token },
    Done { epoch: Token },
    Execute { epoch: Token },
}

/// A request in flight, with everything that is needed to retry it.
#[derive(Debug, Clone)]
struct PendingRequest {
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
    instance: u64,
    seq: u64,
    pending: Option<PendingRequest>,
    held: Option<Held>,
    asleep_until: u64,
}

impl Client {
    pub(crate) fn new(number: usize) -> Self {
        Self { number, instance: 1, seq: 0, pending: None, held: None, asleep_until: 0 }
    }

    fn id(&self) -> ClientId {
        ClientId::from(format!("client-{}-{}", self.number, self.instance))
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
    let pool = if number % WORKERS_PER_AGENT == WORKERS_PER_AGENT - 1 && number > WORKERS_PER_AGENT {
        POOLS[1]
    } else {
        POOLS[0]
    };
    WorkerId::new(pool, format!("w{number}"))
}

impl World {
    /// Kills a client without returning its lease, and starts a new client in its place.
    pub(crate) fn kill_client(&mut self, number: usize) {
        let client = &mut self.clients[number];
        client.instance += 1;
        (client.pending, client.held, client.seq, client.asleep_until) = (None, None, 0, 0);
        let instance = client.instance;
        self.faults.client_deaths += 1;
        self.after(700, Timer::Client { client: number, instance, timer: ClientTimer::Start });
    }

    pub(crate) fn client_timer(&mut self, client: usize, instance: u64, timer: ClientTimer) {
        if self.clients[client].instance != instance {
            return;
        }
        if self.fault(6) {
            // Pause the client. It later continues as if no time had passed.
            self.clients[client].asleep_until = self.now + self.rng.below(30_000);
        }
        let asleep = self.clients[client].asleep_until;
        if asleep > self.now {
            self.faults.client_pauses += 1;
            self.after(asleep - self.now, Timer::Client { client, instance, timer });
            return;
        }
        match timer {
            ClientTimer::Start => self.start_next_job(client),
            ClientTimer::Retry { seq } => {
                let waits = self.clients[client].pending.as_ref().is_some_and(|pending| pending.seq == seq);
                if waits && !self.maybe_cancel(client) {
                    self.faults.retries += 1;
                    self.send_attempt(client);
                }
            }
            ClientTimer::Renew { epoch } => self.renew(client, epoch),
            ClientTimer::Done { epoch } => self.return_worker(client, epoch),
            ClientTimer::Execute { epoch } => self.send_execute(client, epoch),
        }
    }

    fn timer(&mut self, client: usize, delay: u64, timer: ClientTimer) {
        let instance = self.clients[client].instance;
        self.after(delay, Timer::Client { client, instance, timer });
    }

    /// Makes an idle client send an acquire, sometimes preceded by a read.
    fn start_next_job(&mut self, client: usize) {
        if self.phase == Phase::Quiet || self.clients[client].pending.is_some() || self.clients[client].held.is_some() {
            return;
        }
        if self.rng.chance(500) {
            self.read(client);
        }
        let pool = if self.rng.chance(100) { TRANSIENT_POOL } else { POOLS[usize::from(self.rng.chance(250))] };
        let (selector, name) = self.random_placement();
        let longest = if pool == TRANSIENT_POOL { 30_000 } else { 9_000 };
        let wait = if self.rng.chance(600) { Millis(1_000 + self.rng.below(longest)) } else { Millis(0) };
        let team = self.team(client, pool);
        // A selector that excludes the contested worker would keep the job from preempting its holder.
        let (selector, name, wait) = match self.contested_worker(team) {
            Some(contested) => (Selector::default(), Some(contested), wait.max(self.long_duration())),
            None => (selector, name, wait),
        };
        let any = selector == Selector::default() && name.is_none();
        let number = &self.clients[client];
        let job = format!("job-{client}-{}-{}", number.instance, number.seq + 1);
        let job = team.map_or_else(|| job.clone(), |team| in_turn::job(&job, team, any));
        let mut job_labels = self.job_labels(pool, team, &job);
        job_labels.extend(team.map(|team| (in_turn::LABEL.into(), team.into())));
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
            priority: u32::try_from(self.rng.below(3)).expect("the number fits in the target type"),
        }));
        self.start_request(client, command, Call::Acquire { pool: pool.into(), job, wait_ms: wait.0, any });
    }

    /// Returns random labels for a job. Most jobs get one of a few job keys.
    fn job_labels(&mut self, pool: &str, team: Option<&str>, job: &str) -> Labels {
        if self.rng.chance(100) {
            return Labels::new();
        }
        let key = JOB_KEYS[self.rng.index(JOB_KEYS.len())];
        let name = team.map_or_else(|| key.to_owned(), |team| format!("{team}/{key}"));
        self.record.keys.insert(job.to_owned(), (pool.to_owned(), name));
        [("job-key".into(), key.into())].into()
    }

    /// Returns a random selector and worker name for an acquire. Most acquires accept any worker.
    fn random_placement(&mut self) -> (Selector, Option<Arc<str>>) {
        match self.rng.below(10) {
            0 => {
                let host = World::label(self.rng.index(AGENTS));
                let condition = Condition::In(BTreeSet::from([host]));
                (Selector::new(vec![Requirement { key: "host".into(), condition }]), None)
            }
            1 => (Selector::default(), Some(worker(self.rng.index(AGENTS * WORKERS_PER_AGENT)).name)),
            _ => (Selector::default(), None),
        }
    }

    fn read(&mut self, client: usize) {
        let number = self.rng.index(AGENTS * WORKERS_PER_AGENT);
        let replica = self.rng.index(3);
        let worker = worker(number);
        let call = Call::Read { worker: worker.to_string(), stale: false };
        let process = self.clients[client].id().to_string();
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        let from = Origin::Client { client, instance: self.clients[client].instance };
        self.send(Message::ClusterCall(ClusterCall::Read { from, op, worker, replica }));
    }

    /// Starts a new request and sends its first attempt.
    fn start_request(&mut self, client: usize, command: Command, call: Call) {
        // Some requests expire so soon that any retry arrives too late.
        let window = if self.rng.chance(50) { limits::RETRY_MS } else { limits::REQUEST_LIFETIME_MS };
        let not_after = self.client_log_time().0 + window;
        // A client may delay acknowledging its responses. Then only the stored outcome prevents a late attempt from
        // taking effect.
        let unacknowledged = if self.rng.chance(500) { self.rng.below(5) } else { 0 };
        let state = &mut self.clients[client];
        state.seq += 1;
        let seq = state.seq;
        let answered_below = state.seq.saturating_sub(unacknowledged).max(1);
        state.pending =
            Some(PendingRequest { seq, not_after, answered_below, attempts: 0, command, call, ops: Vec::new() });
        self.send_attempt(client);
    }

    /// Sends the next attempt of the client's pending request.
    fn send_attempt(&mut self, client: usize) {
        let now = self.now;
        let state = &mut self.clients[client];
        let id = state.id();
        let instance = state.instance;
        let Some(pending) = &mut state.pending else { return };
        pending.attempts += 1;
        if pending.attempts > limits::MAX_ATTEMPTS {
            state.pending = None;
            state.held = None;
            self.timer(client, 1_000, ClientTimer::Start);
            return;
        }
        let request = RequestId::Numbered { client: id.clone(), seq: pending.seq };
        let attempt = pending.attempts;
        let not_after = pending.not_after;
        let seq = pending.seq;
        let answered_below = pending.answered_below;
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
            Sent { process: id.to_string(), call: pending.call.clone(), request: Some((&request, not_after)), attempt };
        let op = self.record.sent(now, sent);
        pending.ops.push(op);
        let may_be_refused_at_once = matches!(pending.call, Call::Acquire { wait_ms: 0, .. });
        let request = Request { mark: Some(mark), command: pending.command.clone() };
        let message =
            Message::ClusterCall(ClusterCall::Write { from: Origin::Client { client, instance }, op, request });
        // Only retries may be duplicated by the network, because the response to a first attempt is treated as final.
        if attempt > 1 {
            self.send_duplicable(message)
        } else if may_be_refused_at_once && self.fault(400) {
            // Let a retry overtake this attempt. If the retry is refused, this one must not get a worker afterward.
            let delay = limits::RETRY_MS + self.rng.below(3_000);
            self.send_after(delay, message)
        } else {
            self.send(message)
        }
        let retry_delay = if self.rng.chance(300) { limits::EARLY_RETRY_MS } else { limits::RETRY_MS };
        self.timer(client, retry_delay, ClientTimer::Retry { seq });
    }

    /// Handles a response to a client. It completes the pending request, unless the request has to be retried.
    pub(crate) fn client_answered(
        &mut self,
        client: usize,
        instance: u64,
        op: usize,
        answer: &Answer,
        grant: Option<Box<Grant>>,
    ) {
        let state = &mut self.clients[client];
        if state.instance != instance {
            return;
        }
        let Some(pending) = state.pending.take_if(|pending| pending.ops.contains(&op)) else {
            self.renewal_answered(client, op, answer);
            return;
        };
        match (answer, &pending.call, grant) {
            (Answer::Unknown { reason }, ..) if reason == TOO_OLD => self.become_idle(client),
            (Answer::Unknown { .. } | Answer::Absent { .. }, ..) => state.pending = Some(pending),
            (Answer::Ok { .. }, Call::Acquire { job, .. }, Some(grant)) => {
                let worker = grant.worker;
                let epoch = grant.epoch;
                state.held = Some(Held { worker, epoch, job: job.clone() });
                let least = if job.ends_with(in_turn::NIGHTLY) { self.long_duration().0 } else { 0 };
                self.timer(client, 1, ClientTimer::Renew { epoch });
                self.timer(client, 2, ClientTimer::Execute { epoch });
                let job_duration = least.max(300 + self.rng.below(6_000));
                self.timer(client, job_duration, ClientTimer::Done { epoch });
            }
            _ => self.become_idle(client),
        }
    }

    /// Randomly cancels the client's pending acquire, whatever its state. Returns `true` if it did.
    fn maybe_cancel(&mut self, client: usize) -> bool {
        let state = &self.clients[client];
        let Some(pending) = state.pending.as_ref().filter(|pending| matches!(pending.call, Call::Acquire { .. }))
        else {
            return false;
        };
        let request = RequestId::Numbered { client: state.id(), seq: pending.seq };
        let not_after = LogTime(pending.not_after);
        let below = pending.seq;
        // Cancel less often in a shared pool, where some acquires must wait for a long time.
        if !self.rng.chance(if self.shared { 10 } else { 60 }) {
            return false;
        }
        let call = Call::Cancel { acquire: request.to_string() };
        self.start_request(client, Command::CancelAcquire { request, not_after }, call);
        // The client has no response to the acquire, so it must not acknowledge it. The registry would forget the
        // request to cancel.
        if let Some(pending) = &mut self.clients[client].pending {
            pending.answered_below = pending.answered_below.min(below);
        }
        true
    }

    /// Clears the client's lease and schedules its next acquire.
    fn become_idle(&mut self, client: usize) {
        self.clients[client].held = None;
        let idle = 100 + self.rng.below(900);
        self.timer(client, idle, ClientTimer::Start);
    }

    fn renew(&mut self, client: usize, epoch: Token) {
        let state = &self.clients[client];
        let Some(held) = state.held.clone().filter(|held| held.epoch == epoch) else { return };
        let process = state.id().to_string();
        let instance = state.instance;
        let call = Call::Renew { worker: held.worker.to_string(), epoch: epoch.0 };
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        let renewal = Renewal { worker: held.worker, epoch, secret: secret(&held.job), ttl: None };
        let request = Request::unmarked(Command::RenewLeases { renewals: vec![renewal] });
        self.send_duplicable(Message::ClusterCall(ClusterCall::Write {
            from: Origin::Client { client, instance },
            op,
            request,
        }));
        self.timer(client, limits::RENEW_MS, ClientTimer::Renew { epoch });
    }

    /// Handles the response to a renewal. A client that learns that its lease has ended stops its job.
    fn renewal_answered(&mut self, client: usize, op: usize, answer: &Answer) {
        let call = &self.record.history.ops[op].call;
        let (Call::Renew { epoch, .. }, Answer::Refused { reason, .. }) = (call, answer) else { return };
        let state = &mut self.clients[client];
        let about_it = state.held.as_ref().is_some_and(|held| held.epoch.0 == *epoch);
        if !about_it || state.pending.is_some() {
            return;
        }
        let epoch = Token(*epoch);
        if reason == "INTERRUPTED" || self.rng.chance(600) {
            // After an interruption the return is valid. Otherwise the lease has ended, and the return must be refused.
            self.return_worker(client, epoch);
        } else {
            self.clients[client].held = None;
            self.timer(client, 200, ClientTimer::Start);
        }
    }

    fn return_worker(&mut self, client: usize, epoch: Token) {
        let state = &self.clients[client];
        let Some(held) = state.held.clone().filter(|held| held.epoch == epoch && state.pending.is_none()) else {
            return;
        };
        let last = operators::may_be_retired(&held.worker);
        let outcome = match self.rng.below(1_000) {
            0..=29 => JobOutcome::Broken,
            30..=149 => JobOutcome::Failure,
            150..=249 if last => JobOutcome::DoNotReuse,
            250..=279 => JobOutcome::NotStarted,
            _ => JobOutcome::Success,
        };
        let exit_code = self.rng.chance(30).then_some(BROKEN_EXIT_CODE);
        let declared = exit_code.is_some() || outcome.declares().is_some();
        self.faults.declared += u64::from(declared);
        let worker = held.worker.to_string();
        let job = held.job.clone();
        let call = Call::Return { worker, job, epoch: epoch.0, declared };
        let job = JobId::from(held.job.as_str());
        let secret = secret(&held.job);
        self.start_request(
            client,
            Command::BeginReturn { worker: held.worker, job, epoch, secret, outcome, exit_code },
            call,
        );
    }

    fn send_execute(&mut self, client: usize, epoch: Token) {
        let state = &self.clients[client];
        let Some(held) = state.held.clone().filter(|held| held.epoch == epoch) else { return };
        let instance = state.instance;
        let agent = World::host_of(&held.worker);
        self.send_duplicable(Message::Execute {
            client,
            instance,
            agent,
            worker: held.worker,
            epoch: epoch.0,
            job: held.job,
        });
        self.timer(client, 900, ClientTimer::Execute { epoch });
    }

    /// Handles the agent's response to a job start. The client returns the worker if the job was interrupted.
    pub(crate) fn on_execute_response(&mut self, client: usize, instance: u64, epoch: u64, verdict: JobVerdict) {
        if self.clients[client].instance == instance && matches!(verdict, JobVerdict::Interrupted) {
            self.return_worker(client, Token(epoch));
        }
    }
}
