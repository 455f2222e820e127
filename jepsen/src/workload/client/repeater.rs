//! Sends requests under ids that the harness generates itself, bypassing the library's retries.
//!
//! A repeater simulates a client that crashes mid-call: it resends the same request to other replicas until one reports
//! the outcome. A hasty client sends each request once, to its only replica.
//!
//! Every attempt is a separate call in the history. The request id links the attempts and identifies the request in the
//! log.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_client::{CallOptions, Client, Secret, Write};
use remuda_tests::guarantees::history::{Answer, Call, Effect};
use remuda_wire::v1::{self, RequestOptions};

use super::{HeldLease, SimulatedClient, limits, responses};
use crate::history::RequestInfo;
use crate::plan::pools::{POOL, short_name};
use crate::workload::generator::Role;

/// The maximum number of attempts per request. Some of them reach replicas that are down.
const MAX_ATTEMPTS: u32 = 12;
/// The longest time before a simulated crash, in milliseconds. Some requests are committed by then and others are not.
const MAX_CRASH_DELAY_MS: u64 = 25;
/// How long a request stays valid, in milliseconds of log time.
const REQUEST_WINDOW_MS: u64 = 60_000;
/// How long the log time is cached. This is a small fraction of the request window.
const LOG_TIME_CACHE_TTL: Duration = Duration::from_secs(10);

/// The state that one client needs to generate request ids and resend requests.
pub(super) struct RepeaterState {
    name: String,
    sequence: u64,
    replica_clients: Vec<Client>,
    /// The time of the last log time query, and its result.
    time: Option<(Instant, u64)>,
}

impl RepeaterState {
    pub(super) fn new(process: u64, replica_clients: Vec<Client>) -> Self {
        Self { name: format!("repeater-{process}"), sequence: 0, replica_clients, time: None }
    }

    /// Returns one client for each replica.
    pub(super) fn replica_clients(&self) -> &[Client] {
        &self.replica_clients
    }
}

impl SimulatedClient {
    pub(super) async fn acquire_with_request_id(&mut self) -> Result<()> {
        let job = format!("job-{}", self.load.jobs.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
        let call = Call::Acquire { pool: POOL.into(), job: job.clone(), wait_ms: 0, any: true };
        let secret = Secret::random();
        let request = v1::AcquireWorkerRequest {
            pool: format!("pools/{POOL}"),
            job_id: job.clone(),
            secret_sha256: secret.sha256(),
            ..Default::default()
        };
        let answered = self.repeat(&call, request, responses::granted).await?;
        if let Some((answer, Effect::Granted { epoch, .. })) = answered {
            let lease = answer.lease.context("it was granted")?;
            self.record_grant(&lease, 0)?;
            let held = HeldLease { worker: lease.worker, job, epoch, secret: *secret.bytes() };
            self.use_host(&held)?;
            self.held = Some(held);
        }
        Ok(())
    }

    pub(super) async fn return_with_request_id(&mut self, held: HeldLease) -> Result<()> {
        let call = Call::Return {
            worker: short_name(&held.worker),
            job: held.job.clone(),
            epoch: held.epoch,
            declared: false,
        };
        let request = v1::ReturnWorkerRequest {
            worker: held.worker.clone(),
            job_id: held.job.clone(),
            epoch: held.epoch,
            secret: held.secret.to_vec(),
            outcome: v1::JobOutcome::Success.into(),
            ..Default::default()
        };
        self.remember_ended_lease(held);
        self.repeat(&call, request, responses::returned).await.map(drop)
    }

    /// Resends a request until it succeeds or is refused. Returns the response and its effect on success.
    async fn repeat<R: Write>(
        &mut self,
        call: &Call,
        request: R,
        read: impl Fn(&R::Answer) -> Result<(Answer, u64)>,
    ) -> Result<Option<(R::Answer, Effect)>> {
        let Some(options) = self.next_request().await else { return Ok(None) };
        let mut sent = 0;
        let mut first = None;
        let hasty = matches!(self.role, Role::SendOnce(_));
        let max_attempts = if hasty { 1 } else { MAX_ATTEMPTS };
        let mut index = self.stream.index(self.repeats.replica_clients.len());

        for attempt_number in 1..=max_attempts {
            let crashes = attempt_number < max_attempts / 2 && self.stream.chance(500);
            let total = if crashes {
                Duration::from_millis(1 + self.stream.below(MAX_CRASH_DELAY_MS))
            } else {
                limits::SHORT_TIMEOUT
            };
            let call_options = CallOptions { total, attempt: total, ..CallOptions::default() };
            let call_options = if hasty { self.call_options() } else { call_options }.with_effect();

            let request_id = Some(options.request_id.clone());
            let not_after = Some(options.not_after_ms);
            self.load.recorder.invoke(self.process, call, &RequestInfo { request_id, not_after, attempt: sent + 1 })?;
            let client = if hasty { self.client.clone() } else { self.repeats.replica_clients[index].clone() };
            let before = sent;
            let answered = client
                .call(&call_options, |attempt| {
                    let mut request = request.clone();
                    sent = before + attempt.number;
                    request.stamp(RequestOptions { attempt: sent, ..options.clone() });
                    request.send(attempt.channel, attempt.timeout)
                })
                .await;

            let (answer, node) = match &answered {
                Ok(answered) => read(&answered.answer)?,
                Err(error) => responses::failed(error),
            };
            let effect = if let Answer::Ok { effect, .. } = &answer { Some(effect.clone()) } else { None };
            let decided = matches!(answer, Answer::Ok { .. } | Answer::Refused { .. });
            self.complete(call, node, answer, sent.max(1))?;

            index = (index + 1) % self.repeats.replica_clients.len();
            if decided && first.is_none() {
                first = Some(answered.ok().map(|answered| answered.answer).zip(effect));
                // Sometimes resend a completed request, which must produce the same response.
                if !self.stream.chance(300) {
                    break;
                }
            } else if first.is_some() {
                break;
            }
        }
        Ok(first.flatten())
    }

    /// Returns the id and validity window for this client's next request, or `None` if the log time is unavailable.
    pub(super) async fn next_request(&mut self) -> Option<RequestOptions> {
        let not_after_ms = self.log_time().await? + REQUEST_WINDOW_MS;
        self.repeats.sequence += 1;
        let sequence = self.repeats.sequence;
        let request_id = format!("{}/{sequence}", self.repeats.name);
        Some(RequestOptions { request_id, not_after_ms, attempt: 0, answered_below: sequence })
    }

    /// Returns a recent log time, querying the cluster if the cached value is too old.
    async fn log_time(&mut self) -> Option<u64> {
        if let Some((_, time)) = self.repeats.time.filter(|(read, _)| read.elapsed() < LOG_TIME_CACHE_TTL) {
            return Some(time);
        }
        let asked = self.client.request_with(self.call_options(), v1::GetTimeRequest {}).await.ok()?;
        let time = asked.answer.header.map(|header| header.log_time_ms).filter(|time| *time > 0)?;
        self.repeats.time = Some((Instant::now(), time));
        Some(time)
    }
}
