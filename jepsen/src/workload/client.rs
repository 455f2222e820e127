//! The simulated clients, which perform random actions through the client library and record the responses.
//!
//! The library retries, follows the leader and generates request ids, so one library call is one call in the history. A
//! call with an unknown outcome is recorded as `info`, and the client then continues as a new process that holds no
//! lease.
//!
//! This module acquires, renews, returns and reads. Its submodules add the other roles:
//!
//! | Module | What its clients do |
//! |---|---|
//! | [`short_leases`], [`long_leases`] | Run long jobs, and renew their leases themselves or through the library. |
//! | [`repeater`] | Send requests under the harness's own ids, once or repeatedly. |
//! | [`scheduler`] | Return workers by job, repeat such returns, and send wrong secrets. |
//! | [`canceller`], [`lister`] | Cancel their acquires, and list workers page by page. |
//! | [`operator`] | Cordon, drain and resume workers. |
//! | [`fake_agent`] | Send stale cleaning reports. |
//! | [`guest`] | Keep calling while their account is removed. |
//! | [`teams`] | Compete for a shared pool. |
//! | [`scenarios`] | Return workers on a defective host. |
//! | [`revoker`] | Take leases from real holders of lease-only workers. |
//! | [`earlier_release`] | Run an earlier release's command line. |

mod canceller;
mod earlier_release;
mod fake_agent;
mod guest;
mod lister;
mod long_leases;
mod operator;
mod repeater;
mod responses;
mod revoker;
mod scenarios;
mod scheduler;
mod short_leases;
mod teams;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use remuda_client::{CallOptions, Client, Secret};
use remuda_tests::guarantees::history::{Answer, Call, Condition, Effect};
use remuda_tests::guarantees::in_turn;
use remuda_wire::v1;

use super::generator::{Action, Role, next_action};
use super::load::Load;
use crate::history::observations::{Detail, JobReturn};
use crate::history::replica_log::condition;
use crate::history::{RequestInfo, name};
use crate::plan::pools::{POOL, PRIORITY_MAX, ZONES, pool_of, selector, short_name};
use crate::plan::seed::RandomStream;
pub(crate) use earlier_release::run_cli_client;
pub(crate) use fake_agent::clean_receipt;
pub(crate) use responses::last_number;
pub(crate) use revoker::Revoker;

/// Timeouts and limits for client calls.
mod limits {
    use std::time::Duration;

    /// The timeout for all attempts of a call. It covers an election; a longer one would only blur when the call took
    /// effect.
    pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
    /// The timeout for returning a long-held worker, which allows for a cluster restore.
    pub(super) const KEEPER_TIMEOUT: Duration = Duration::from_secs(30);
    /// The timeout for removing an account, which allows for several elections.
    pub(super) const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
    /// The timeout for a client that sends each request only once. A leader that lost its quorum reports this after
    /// 1.2 s, and the client must still be there to record what it says.
    pub(super) const SINGLE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
    /// The timeout for single-replica clients, short enough that several calls fit into a partition of their replica.
    pub(super) const SHORT_TIMEOUT: Duration = Duration::from_millis(400);
    /// The timeout for guests. It lets a lagging follower respond, because only a response shows that a call was
    /// accepted.
    pub(super) const GUEST_TIMEOUT: Duration = Duration::from_secs(2);
    /// The factor by which single-replica clients pause longer than others. Their job is to be active during
    /// partitions, not to create load.
    pub(super) const SINGLE_REPLICA_PAUSE_FACTOR: u64 = 3;
    /// The pause factor for clients whose actions consist of many calls, such as listing all workers.
    pub(super) const LONG_PAUSE_FACTOR: u64 = 20;
    /// The number of ended leases that a client keeps in order to replay their stale tokens.
    pub(super) const MAX_ENDED_LEASES: usize = 4;
    /// How many times a client polls a worker that it has returned. A return takes some tens of milliseconds.
    pub(super) const MAX_RETURN_POLLS: u32 = 20;
    pub(super) const RETURN_POLL_INTERVAL: Duration = Duration::from_millis(20);
}

/// A lease held by a simulated client.
#[derive(Debug, Clone)]
struct HeldLease {
    worker: String,
    job: String,
    epoch: u64,
    secret: [u8; 32],
}

impl HeldLease {
    /// Builds the request that returns this lease. Any outcome other than success comes with a failing exit status.
    fn return_request(&self, outcome: v1::JobOutcome) -> v1::ReturnWorkerRequest {
        v1::ReturnWorkerRequest {
            worker: self.worker.clone(),
            job_id: self.job.clone(),
            epoch: self.epoch,
            secret: self.secret.to_vec(),
            outcome: outcome.into(),
            exit_code: (outcome != v1::JobOutcome::Success).then_some(1),
            ..Default::default()
        }
    }
}

/// The parameters of an acquire.
#[derive(Debug, Clone, Copy)]
struct AcquireParams<'a> {
    pool: &'a str,
    /// How long the acquire may wait for a worker, in milliseconds.
    wait_ms: u64,
    /// The lease's time to live in seconds, or zero for the pool's default.
    ttl: u32,
    /// The job's team, for acquires in the shared pool.
    team: Option<&'static str>,
}

impl AcquireParams<'_> {
    fn waiting(wait_ms: u64) -> Self {
        Self { pool: POOL, wait_ms, ttl: 0, team: None }
    }
}

/// One simulated client.
struct SimulatedClient {
    load: Arc<Load>,
    client: Client,
    role: Role,
    stream: RandomStream,
    process: u64,
    held: Option<HeldLease>,
    ended: Vec<HeldLease>,
    /// The client's latest return by job, which it sends again from time to time.
    last_job_return: Option<JobReturn>,
    /// The newest revision that this client has read.
    seen: u64,
    repeats: repeater::RepeaterState,
    fake_agent: fake_agent::FakeAgent,
    /// The guest account that this client is currently using, if any.
    account: Option<String>,
}

/// Runs one client until the load is over, then returns any worker that it still holds.
///
/// `single_replica_clients` has one client per replica, for sending the same request to several of them.
pub(crate) async fn work(
    load: Arc<Load>,
    client: Client,
    single_replica_clients: Vec<Client>,
    role: Role,
    stream: RandomStream,
) -> Result<()> {
    let process = load.processes.fetch_add(1, Ordering::Relaxed);
    let pause_factor = match role {
        Role::PinnedReader(_) | Role::StaleReader(_) => limits::SINGLE_REPLICA_PAUSE_FACTOR,
        Role::Lister | Role::FakeAgent | Role::SharedPoolAgent | Role::Canceller => limits::LONG_PAUSE_FACTOR,
        _ => 1,
    };
    let max_pause_us = u64::try_from(load.pause.as_micros()).context("a pause is short")? * pause_factor;
    let repeats = repeater::RepeaterState::new(process, single_replica_clients);
    let fake_agent = fake_agent::FakeAgent::default();
    let held = None;
    let ended = Vec::new();
    let seen = 0;
    let account = None;
    let mut simulated = SimulatedClient {
        load,
        client,
        role,
        stream,
        process,
        held,
        ended,
        last_job_return: None,
        seen,
        repeats,
        fake_agent,
        account,
    };
    while !simulated.load.over.load(Ordering::Relaxed) {
        let action = next_action(&mut simulated.stream, role, simulated.held.is_some(), !simulated.ended.is_empty());
        simulated.perform(action).await?;
        tokio::time::sleep(Duration::from_micros(simulated.stream.below(max_pause_us.max(1)))).await;

        let may_be_throttled = match role {
            Role::Scenario(scenario) => simulated.load.scenarios.has_completed(scenario),
            Role::FakeAgent => false,
            _ => simulated.held.is_none(),
        };
        if may_be_throttled {
            simulated.load.pause_if_throttled().await;
        }
    }
    if simulated.held.is_some() {
        simulated.perform(Action::Return).await?;
    }
    Ok(())
}

impl SimulatedClient {
    async fn perform(&mut self, action: Action) -> Result<()> {
        let old = |ended: &[HeldLease], stream: &mut RandomStream| ended.get(stream.index(ended.len().max(1))).cloned();
        let own_ids = matches!(self.role, Role::Repeater | Role::SendOnce(_));

        match action {
            Action::Acquire if own_ids => self.acquire_with_request_id().await,
            Action::Operate => self.operate().await,
            Action::Keep => self.keep().await,
            Action::Hold => self.hold().await,
            Action::List => self.list().await,
            Action::AcquireAndCancel => self.acquire_and_cancel().await,
            Action::ActAsFakeAgent => self.act_as_fake_agent().await,
            Action::CleanSharedPool => self.clean_shared_pool().await,
            Action::Share(team) => self.run_team_job(team).await,
            Action::Scenario(scenario) => self.run_scenario(scenario).await,
            Action::ActAsGuest => self.act_as_guest().await,
            Action::Acquire => self.acquire(AcquireParams::waiting(0)).await,
            Action::Wait(millis) => self.acquire(AcquireParams::waiting(millis)).await,
            Action::Read => self.read().await,
            Action::Forget => {
                if let Some(held) = self.held.take() {
                    self.remember_ended_lease(held);
                }
                Ok(())
            }
            Action::Renew => match self.held.clone() {
                Some(held) => self.renew(held, true).await.map(drop),
                None => Ok(()),
            },
            Action::SendWrongSecret => self.send_wrong_secret().await,
            Action::RepeatReturnByJob => self.repeat_return_by_job().await,
            Action::ReturnByJob if self.load.returns_by_job => self.return_by_job().await,
            Action::Return | Action::ReturnByJob => match self.held.take() {
                Some(held) if own_ids => self.return_with_request_id(held).await,
                Some(held) => self.return_lease(held).await,
                None => Ok(()),
            },
            Action::RenewStale => match old(&self.ended, &mut self.stream) {
                Some(held) => {
                    self.use_host(&held)?;
                    self.renew(held, false).await.map(drop)
                }
                None => Ok(()),
            },
            Action::ReturnStale => match old(&self.ended, &mut self.stream) {
                Some(held) => {
                    self.use_host(&held)?;
                    self.return_lease(held).await
                }
                None => Ok(()),
            },
        }
    }

    /// Picks a random zone and priority for an acquire. Most acquires have neither.
    fn pick_zone_and_priority(&mut self, demand: &AcquireParams<'_>) -> (Option<usize>, u32) {
        if demand.pool != POOL {
            return (None, 0);
        }
        let zone = self.stream.chance(250).then(|| self.stream.index(ZONES.len()));
        // Include one priority above the maximum, which the cluster must treat as the highest.
        let steps = if demand.wait_ms > 0 { PRIORITY_MAX + 2 } else { 1 };
        (zone, u32::try_from(self.stream.below(steps.into())).unwrap_or(0))
    }

    async fn acquire(&mut self, demand: AcquireParams<'_>) -> Result<()> {
        let job = format!("job-{}", self.load.jobs.fetch_add(1, Ordering::Relaxed));
        let job = demand.team.map_or_else(|| job.clone(), |team| in_turn::job(&job, team, true));
        let (zone, priority) = self.pick_zone_and_priority(&demand);
        if zone.is_some() || priority > 0 {
            self.load.details.put(&Detail::Wanted { job: job.clone(), zone, priority })?;
        }

        let AcquireParams { pool, wait_ms, ttl, team } = demand;
        // The model has no teams, so it must not check the order in which their jobs are served.
        let call =
            Call::Acquire { pool: pool.into(), job: job.clone(), wait_ms, any: zone.is_none() && team.is_none() };

        let secret = Secret::random();
        let wait = Duration::from_millis(wait_ms);
        let request = v1::AcquireWorkerRequest {
            pool: format!("pools/{pool}"),
            job_id: job.clone(),
            job_labels: team.map(|team| (in_turn::LABEL.to_owned(), team.to_owned())).into_iter().collect(),
            selector: selector(zone),
            secret_sha256: secret.sha256(),
            ttl: (ttl > 0).then(|| prost_types::Duration { seconds: ttl.into(), nanos: 0 }),
            wait: (wait_ms > 0).then(|| wait.try_into()).transpose()?,
            priority,
            ..Default::default()
        };
        let call_options = if wait_ms > 0 { self.waiting(wait) } else { self.call_options() };

        self.invoke(&call)?;
        let answered = self.client.write_with(call_options, request).await;
        let (answer, node) = match &answered {
            Ok(answered) => responses::granted(&answered.answer)?,
            Err(error) => responses::failed(error),
        };

        if let Answer::Ok { effect: Effect::Granted { epoch, .. }, .. } = &answer {
            let answered = answered.context("it was granted")?;
            let lease = answered.answer.lease.context("it was granted")?;
            // After a retry or a wait, the response shows only the remaining time, so the exact TTL cannot be checked.
            let exact = answered.attempt == 1 && wait_ms == 0;
            self.record_grant(&lease, if exact { u64::from(ttl) * 1_000 } else { 0 })?;
            let held = HeldLease { worker: lease.worker, job, epoch: *epoch, secret: *secret.bytes() };
            self.use_host(&held)?;
            self.held = Some(held);
            self.complete(&call, node, answer, 1)?;

            // A grant to a waiter must be claimed by renewing it. If the acquire did not have to wait, this is an
            // ordinary renewal.
            return if wait_ms > 0 { self.renew_held_lease().await } else { Ok(()) };
        }

        self.complete(&call, node, answer, 1)
    }

    async fn renew_held_lease(&mut self) -> Result<()> {
        match self.held.clone() {
            Some(held) => self.renew(held, true).await.map(drop),
            None => Ok(()),
        }
    }

    fn record_grant(&self, lease: &v1::Lease, ttl: u64) -> Result<()> {
        let worker = short_name(&lease.worker);
        let epoch = lease.epoch;
        let revision = lease.granted_revision;
        let until = lease.deadline_ms;
        self.load.details.put(&Detail::Granted { worker, epoch, revision, until, ttl })
    }

    fn record_renewal(&self, answer: &v1::RenewLeasesResponse) -> Result<()> {
        let (Some(header), Some(result)) = (&answer.header, answer.results.first()) else { return Ok(()) };
        let Some(granted) = result.granted.filter(|_| result.refused.is_empty()) else { return Ok(()) };
        let lasts = u64::try_from(Duration::try_from(granted)?.as_millis())?;
        let worker = short_name(&result.worker);
        let epoch = result.epoch;
        let revision = header.revision;
        self.load.details.put(&Detail::Renewed { worker, epoch, revision, lasts })
    }

    /// Renews a lease. Returns `true` if it was granted more time.
    async fn renew(&mut self, held: HeldLease, live: bool) -> Result<bool> {
        let call = Call::Renew { worker: short_name(&held.worker), epoch: held.epoch };
        let renewal =
            v1::Renewal { worker: held.worker.clone(), epoch: held.epoch, secret: held.secret.to_vec(), ttl: None };
        let request = v1::RenewLeasesRequest { renewals: vec![renewal] };
        self.invoke(&call)?;
        let call_options = self.call_options().with_effect();
        let response = if self.load.returns_by_job && self.stream.chance(250) {
            let worker = held.worker.clone();
            let request = v1::RenewJobRequest { worker, job_id: held.job.clone(), epoch: held.epoch, ttl: None };
            self.client.request_with(call_options, request).await.map(|response| {
                let v1::RenewJobResponse { header, result } = response.answer;
                v1::RenewLeasesResponse { header, results: result.into_iter().collect() }
            })
        } else {
            self.client.request_with(call_options, request).await.map(|response| response.answer)
        };

        let (answer, node) = match response {
            Ok(response) => {
                self.record_renewal(&response)?;
                responses::renewed(&response)?
            }
            Err(error) => responses::failed(&error),
        };
        if live && matches!(answer, Answer::Refused { .. }) {
            self.held = None;
            self.remember_ended_lease(held);
        } else if live && matches!(answer, Answer::Ok { .. }) {
            self.use_host(&held)?;
        }
        let renewed = matches!(answer, Answer::Ok { .. });
        self.complete(&call, node, answer, 1)?;
        Ok(renewed)
    }

    /// Presents the lease's token to the worker's simulated host. Does nothing for workers outside the main pool, which
    /// have no such host.
    fn use_host(&self, held: &HeldLease) -> Result<()> {
        if pool_of(&held.worker) != POOL {
            return Ok(());
        }
        self.load.hosts.work(short_name(&held.worker), held.epoch, &held.job).map(drop)
    }

    async fn return_lease(&mut self, held: HeldLease) -> Result<()> {
        let worker = held.worker.clone();
        let begun = matches!(self.return_with_outcome(held, v1::JobOutcome::Success).await?, Answer::Ok { .. });
        if begun && self.role == Role::ReturnPoller { self.poll_until_cleaned(&worker).await } else { Ok(()) }
    }

    /// Returns a worker, records the call, and returns the response.
    async fn return_with_outcome(&mut self, held: HeldLease, outcome: v1::JobOutcome) -> Result<Answer> {
        let declared = matches!(outcome, v1::JobOutcome::DoNotReuse | v1::JobOutcome::Broken);
        let call =
            Call::Return { worker: short_name(&held.worker), job: held.job.clone(), epoch: held.epoch, declared };
        self.invoke(&call)?;
        let answered = self.client.write_with(self.call_options(), held.return_request(outcome)).await;
        let attempt = answered.as_ref().map_or(1, |answered| answered.attempt);
        let (answer, node) = match &answered {
            Ok(answered) => responses::returned(&answered.answer)?,
            Err(error) => responses::failed(error),
        };
        self.remember_ended_lease(held);
        self.complete(&call, node, answer.clone(), attempt)?;
        Ok(answer)
    }

    /// Polls a returned worker until it leaves the Cleaning state.
    async fn poll_until_cleaned(&mut self, worker: &str) -> Result<()> {
        for _ in 0..limits::MAX_RETURN_POLLS {
            tokio::time::sleep(limits::RETURN_POLL_INTERVAL).await;
            if self.read_state(worker.to_owned()).await? != Some(Condition::Cleaning) {
                break;
            }
        }
        Ok(())
    }

    async fn read(&mut self) -> Result<()> {
        let name = self.stream.pick(&self.load.workers).clone();
        self.read_state(name).await.map(drop)
    }

    /// Reads a worker's state. Returns `None` if the read failed.
    async fn read_state(&mut self, name: String) -> Result<Option<Condition>> {
        Ok(self.read_state_and_token(name).await?.map(|(state, _)| state))
    }

    /// Reads a worker's state and newest token. Returns `None` if the read failed.
    async fn read_state_and_token(&mut self, name: String) -> Result<Option<(Condition, u64)>> {
        let stale = matches!(self.role, Role::StaleReader(_)) || (self.role == Role::Guest && self.stream.chance(300));
        let call = Call::Read { worker: short_name(&name), stale };
        let consistency = v1::Consistency::Stale.into();
        let read = stale.then_some(v1::ReadOptions { consistency, min_revision: self.seen });
        self.invoke(&call)?;
        let asked = self.client.request_with(self.call_options(), v1::GetWorkerRequest { name, read }).await;
        let (answer, node) = match &asked {
            Ok(answered) => responses::seen(&answered.answer, condition)?,
            Err(error) => responses::failed(error),
        };
        let mut found = None;
        if let Answer::Ok { revision, effect: Effect::Seen { state, token } } = &answer {
            self.seen = self.seen.max(*revision);
            found = Some((*state, *token));
        }
        self.complete(&call, node, answer, 1)?;
        Ok(found)
    }

    fn remember_ended_lease(&mut self, held: HeldLease) {
        self.ended.retain(|ended| ended.epoch != held.epoch);
        self.ended.push(held);
        if self.ended.len() > limits::MAX_ENDED_LEASES {
            self.ended.remove(0);
        }
    }

    fn call_options(&self) -> CallOptions {
        match self.role {
            Role::SendOnce(_) => CallOptions::once(limits::SINGLE_ATTEMPT_TIMEOUT),
            Role::PinnedReader(_) | Role::StaleReader(_) => CallOptions::within(limits::SHORT_TIMEOUT),
            Role::Guest => CallOptions::within(limits::GUEST_TIMEOUT),
            Role::Retrying
            | Role::Crowd
            | Role::Repeater
            | Role::ReturnPoller
            | Role::Operator(_)
            | Role::Lister
            | Role::Canceller
            | Role::SharedPoolAgent
            | Role::Sharer(_)
            | Role::Scenario(_)
            | Role::FakeAgent => CallOptions::within(limits::CALL_TIMEOUT),
            // Switch to another replica quickly, or the short lease may expire.
            Role::Holder => {
                CallOptions { total: limits::CALL_TIMEOUT, attempt: limits::SHORT_TIMEOUT, ..CallOptions::default() }
            }
            Role::Keeper => CallOptions::within(limits::KEEPER_TIMEOUT),
        }
    }

    fn waiting(&self, wait: Duration) -> CallOptions {
        match self.role {
            Role::SendOnce(_) => CallOptions::once(wait + limits::SINGLE_ATTEMPT_TIMEOUT),
            Role::PinnedReader(_) | Role::StaleReader(_) => CallOptions::within(wait + limits::SHORT_TIMEOUT),
            Role::Guest => CallOptions::within(wait + limits::GUEST_TIMEOUT),
            Role::Retrying
            | Role::Crowd
            | Role::Repeater
            | Role::ReturnPoller
            | Role::Operator(_)
            | Role::Holder
            | Role::Lister
            | Role::Canceller
            | Role::FakeAgent
            | Role::SharedPoolAgent
            | Role::Sharer(_)
            | Role::Scenario(_)
            | Role::Keeper => CallOptions::waiting(wait),
        }
    }

    fn invoke(&self, call: &Call) -> Result<()> {
        self.load.recorder.invoke(self.process, call, &RequestInfo::default())
    }

    fn complete(&mut self, call: &Call, node: u64, answer: Answer, attempt: u32) -> Result<()> {
        // If the response names no replica but the client only talks to one, attribute the call to that one.
        let node = match self.role {
            Role::SendOnce(only) | Role::PinnedReader(only) | Role::StaleReader(only) if node == 0 => only,
            _ => node,
        };
        self.load.recorder.complete(self.process, call, node, &answer, attempt)?;
        if let Answer::Absent { reason } | Answer::Unknown { reason } = &answer
            && matches!(self.role, Role::Retrying | Role::Crowd | Role::ReturnPoller | Role::Operator(_) | Role::Keeper)
        {
            self.load.record_failure(name(call), reason)?;
        }
        if matches!(answer, Answer::Unknown { .. }) {
            self.held = None;
            return self.begin_process();
        }
        Ok(())
    }

    /// Continues under a new process number in the history.
    fn begin_process(&mut self) -> Result<()> {
        self.process = self.load.processes.fetch_add(1, Ordering::Relaxed);
        match self.account.clone() {
            Some(account) => self.load.details.put(&Detail::Guest { process: self.process, account }),
            None => Ok(()),
        }
    }
}
