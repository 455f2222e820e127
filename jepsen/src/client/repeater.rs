//! Requests whose ids the harness makes itself. Clients that die in the middle of a call send the same one to another replica,
//! until one says what became of it; hasty ones send each once, to their only replica.
//!
//! Each sending is a call of its own in the history; the request's id makes them one, and shows it in the log.
//!
//! Never here: the library's own trying again, which every other client relies on.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_client::{Client, Patience, Secret, Write};
use remuda_tests::guarantees::history::{Answer, Call, Effect};
use remuda_wire::v1::{self, RequestOptions};

use super::{HeldLease, Worker, answer, limits};
use crate::cluster::POOL;
use crate::dump::bare;
use crate::generator::Role;
use crate::history::RequestInfo;

/// Sendings of one request: some of them meet replicas that are down.
const SENDINGS: u32 = 12;
/// Milliseconds until a client dies that does: some requests are in the log by then, some are not.
const DIES_AFTER: u64 = 25;
/// Log time in milliseconds for which a request is good.
const WINDOW: u64 = 60_000;
/// Log time is asked for again after this: a small part of the window is gone by then.
const ASKED_AGAIN: Duration = Duration::from_secs(10);

/// What makes requests of one client one after the other.
pub(super) struct Repeats {
    name: String,
    sequence: u64,
    singles: Vec<Client>,
    /// Log time, and when it was read.
    time: Option<(Instant, u64)>,
}

impl Repeats {
    pub(super) fn new(process: u64, singles: Vec<Client>) -> Self {
        Self { name: format!("repeater-{process}"), sequence: 0, singles, time: None }
    }

    /// A client for each replica.
    pub(super) fn singles(&self) -> &[Client] {
        &self.singles
    }
}

impl Worker {
    pub(super) async fn acquire_under_an_id(&mut self) -> Result<()> {
        let job = format!("job-{}", self.load.jobs.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
        let call = Call::Acquire { pool: POOL.into(), job: job.clone(), wait_ms: 0, any: true };
        let secret = Secret::random();
        let request = v1::AcquireWorkerRequest {
            pool: format!("pools/{POOL}"),
            job_id: job.clone(),
            secret_sha256: secret.sha256(),
            ..Default::default()
        };
        let answered = self.repeat(&call, request, answer::granted).await?;
        if let Some((answer, Effect::Granted { epoch, .. })) = answered {
            let lease = answer.lease.context("it was granted")?;
            self.record_grant(&lease, 0)?;
            let held = HeldLease { worker: lease.worker, job, epoch, secret: *secret.bytes() };
            self.use_host(&held)?;
            self.held = Some(held);
        }
        Ok(())
    }

    pub(super) async fn return_under_an_id(&mut self, held: HeldLease) -> Result<()> {
        let call =
            Call::Return { worker: bare(&held.worker), job: held.job.clone(), epoch: held.epoch, declared: false };
        let request = v1::ReturnWorkerRequest {
            worker: held.worker.clone(),
            job_id: held.job.clone(),
            epoch: held.epoch,
            secret: held.secret.to_vec(),
            outcome: v1::JobOutcome::Success.into(),
            ..Default::default()
        };
        self.remember_ended_lease(held);
        self.repeat(&call, request, answer::returned).await.map(drop)
    }

    /// Sends until it is answered; the answer and the effect of a success.
    async fn repeat<R: Write>(
        &mut self,
        call: &Call,
        request: R,
        read: impl Fn(&R::Answer) -> Result<(Answer, u64)>,
    ) -> Result<Option<(R::Answer, Effect)>> {
        let Some(options) = self.next_request().await else { return Ok(None) };
        let (mut sent, mut first) = (0, None);
        let hasty = matches!(self.role, Role::Hasty(_));
        let sendings = if hasty { 1 } else { SENDINGS };
        let mut place = self.stream.index(self.repeats.singles.len());
        for sending in 1..=sendings {
            let dies = sending < sendings / 2 && self.stream.chance(500);
            let total = if dies { Duration::from_millis(1 + self.stream.below(DIES_AFTER)) } else { limits::SHORT_TIMEOUT };
            let patience = Patience { total, attempt: total, ..Patience::default() };
            let patience = if hasty { self.patience() } else { patience }.with_effect();
            let (request_id, not_after) = (Some(options.request_id.clone()), Some(options.not_after_ms));
            self.load.recorder.invoke(self.process, call, &RequestInfo { request_id, not_after, attempt: sent + 1 })?;
            let client = if hasty { self.client.clone() } else { self.repeats.singles[place].clone() };
            let before = sent;
            let answered = client
                .call(&patience, |attempt| {
                    let mut request = request.clone();
                    sent = before + attempt.number;
                    request.stamp(RequestOptions { attempt: sent, ..options.clone() });
                    request.send(attempt.channel, attempt.timeout)
                })
                .await;
            let (answer, node) = match &answered {
                Ok(answered) => read(&answered.answer)?,
                Err(error) => answer::failed(error),
            };
            let effect = if let Answer::Ok { effect, .. } = &answer { Some(effect.clone()) } else { None };
            let decided = matches!(answer, Answer::Ok { .. } | Answer::Refused { .. });
            self.complete(call, node, answer, sent.max(1))?;
            place = (place + 1) % self.repeats.singles.len();
            if decided && first.is_none() {
                first = Some(answered.ok().map(|answered| answered.answer).zip(effect));
                // A repeated request gets the same answer, word for word.
                if !self.stream.chance(300) {
                    break;
                }
            } else if first.is_some() {
                break;
            }
        }
        Ok(first.flatten())
    }

    /// The id and the window of this client's next request.
    pub(super) async fn next_request(&mut self) -> Option<RequestOptions> {
        let not_after_ms = self.log_time().await? + WINDOW;
        self.repeats.sequence += 1;
        let sequence = self.repeats.sequence;
        let request_id = format!("{}/{sequence}", self.repeats.name);
        Some(RequestOptions { request_id, not_after_ms, attempt: 0, answered_below: sequence })
    }

    /// Log time as some replica reported it of late.
    async fn log_time(&mut self) -> Option<u64> {
        if let Some((_, time)) = self.repeats.time.filter(|(read, _)| read.elapsed() < ASKED_AGAIN) {
            return Some(time);
        }
        let asked = self.client.ask_with(self.patience(), v1::GetTimeRequest {}).await.ok()?;
        let time = asked.answer.header.map(|header| header.log_time_ms).filter(|time| *time > 0)?;
        self.repeats.time = Some((Instant::now(), time));
        Some(time)
    }
}
