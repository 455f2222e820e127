//! Acquires a worker whose agent is reachable, switching to another worker if the first one's agent does not respond.
//!
//! Until the agent has responded, the client only asks it for the command's status, so nothing is ever started on a
//! worker that is then given up. The client keeps the first worker while it acquires another, because the agent may
//! just be restarting.
//!
//! ```text
//!   acquire ──> its agent responds ──────────────────────────────────> lease
//!                └─ not within 2 s ──> acquire another too ─┬─ the first agent responds: cancel the other ──> lease
//!                                                           └─ granted: return the first, ask the other's agent
//! ```
//!
//! An agent that calls back gets more time. The request for another worker excludes every host that has failed so far.
//!
//! A job that does not need the agent, for example because it uses SSH, gets a replacement in the same way. If no agent
//! responds, it keeps the first worker, because the network is then more likely at fault than the agents.

use std::pin::pin;
use std::time::{Duration, Instant};

use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::reasons;
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{self};
use tonic::Code;

use crate::acquire::Acquire;
use crate::agent::{AgentOutage, describe_location};
use crate::client::Client;
use crate::clock::deadline_after;
use crate::error::{Error, Outcome, reason};
use crate::lease::{Lease, LeaseKey};
use crate::name::WorkerId;
use crate::returning::{JobReport, WorkerReturnError};
use crate::route::{UNIX_SOCKET_PREFIX, is_loopback};

/// Timeouts and limits for replacing a worker whose agent is unreachable.
mod limits {
    use std::time::Duration;

    /// How long to wait for the agent of a newly leased worker to respond before also requesting a replacement worker.
    pub(super) const AGENT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
    /// The same timeout for an agent that calls back. A replica allows 8 seconds for that, and two handshakes follow.
    pub(super) const CALLBACK_RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
    /// The maximum number of workers that are replaced in one acquire. If this many agents in a row are unreachable,
    /// the network is at fault. Without a limit the search would cycle through the pool forever, since returned workers
    /// soon become free again.
    pub(super) const MAX_WORKER_REPLACEMENTS: usize = 5;
    /// The number of response timeouts after which another worker of a failed agent is accepted. By then, the agent has
    /// responded, the cluster has lost contact with it, or the client has found that there is no route to it.
    pub(super) const SAME_AGENT_TIMEOUTS: u32 = 5;
    /// How long to wait for one specific replacement before checking whether another has become free.
    pub(super) const NAMED_WORKER_WAIT: Duration = Duration::from_secs(5);
    /// The maximum number of workers that are listed to find a replacement, which is one full page.
    pub(super) const MAX_LISTED_WORKERS: u16 = 1_000;
    /// The timeout for returning an unused worker. After it, the lease is left to expire.
    pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long after a grant the client starts renewing the lease in the background. It must be well below the
    /// shortest lease, which lasts one second.
    pub(super) const BACKGROUND_RENEWAL_START_DELAY: Duration = Duration::from_millis(200);
}

/// A lease and the cluster's description of it.
type Grant = (Lease, v1::Lease);

impl Client {
    /// Leases a worker whose agent is reachable, so that commands can be run on it.
    ///
    /// If the agent of the granted worker does not respond within 2 seconds, the client also requests another worker
    /// for the rest of `acquire.wait`, and uses whichever becomes usable first. It replaces the worker at most five
    /// times. An agent that calls back gets 12 seconds. Hosts that have failed are excluded if the pool has others.
    ///
    /// Each replaced worker is returned to its pool, and `given_up` is called with its name. Nothing has been started
    /// on it. A worker whose agent has `commands = false` is returned too, and the call fails with `COMMANDS_DISABLED`.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::acquire`]. Also fails if the worker cannot be replaced and its agent stays
    /// unreachable for five minutes, or for ten seconds while the cluster is in contact with it.
    pub async fn acquire_reachable(
        &self,
        acquire: &Acquire,
        mut given_up: impl FnMut(&WorkerId),
    ) -> Result<Lease, Error> {
        let until = deadline_after(acquire.wait);
        let (lease, granted) = self.require_commands(self.acquire_one(acquire).await?).await?;
        let mut unused = UnusedLease::new(self, lease);
        let mut tried = vec![granted];

        loop {
            let execution = self.execution(unused.lease.key())?;
            let mut answer = pin!(execution.status());
            let failed = tried.clone();
            let mut other = Box::pin(self.acquire_replacement(acquire, until, &failed));
            let mut none_free = tried.len() > limits::MAX_WORKER_REPLACEMENTS;

            let (next, granted) = loop {
                tokio::select! {
                    biased;
                    answer = &mut answer => match answer {
                        // The host is not to blame, and another would fare no better.
                        Err(error) if error.is_proxy_refusal() => {
                            drop(other);
                            unused.return_worker().await;
                            return Err(error);
                        }
                        Err(error) if is_unreachable(&error) => {
                            given_up(unused.lease.worker());
                            self.warn_of_replacement(unused.lease.key());
                            let has_no_route = AgentOutage::is_network_failure(&error);
                            if none_free || (has_no_route && self.on_other_hosts(acquire, &failed).await.is_none()) {
                                // Cancel the other request first, or it would be granted the worker that is returned.
                                drop(other);
                                let cancelled = self.inner.cancellations.wait();
                                let _ = tokio::time::timeout(limits::RETURN_TIMEOUT, cancelled).await;
                                unused.return_unreachable().await;
                                return Err(error);
                            }

                            unused.return_unreachable().await;
                            break other.await.map_err(|_| error)?;
                        }
                        // Any response, even an error, shows that the agent is reachable.
                        Ok(_) | Err(_) => return Ok(unused.keep()),
                    },
                    next = &mut other, if !none_free => match next {
                        Ok(next) => {
                            given_up(unused.lease.worker());
                            self.warn_of_replacement(unused.lease.key());
                            break next;
                        }
                        Err(_) => none_free = true,
                    },
                }
            };

            tried.push(granted);
            let mut first = std::mem::replace(&mut unused, UnusedLease::new(self, next));
            first.return_unreachable().await;
        }
    }

    /// Replaces a lease with one on another host, after [`Client::prepare_root`] has failed with `error`. `acquire` is
    /// the lease's request, and `failed` collects the leases of this job that have failed so far.
    ///
    /// Returns `None` if the error is not the host's fault, five hosts have been replaced, or no other host has a
    /// worker within `acquire.wait`. The caller must then return the worker. The new lease is not renewed by itself.
    pub async fn move_after_failed_pull(
        &self,
        acquire: &Acquire,
        key: &LeaseKey,
        error: &Error,
        failed: &mut Vec<v1::Lease>,
    ) -> Option<(LeaseKey, v1::Lease)> {
        let host_faults =
            [reasons::IMAGE_PULL_FAILED.name, reasons::IMAGE_TOO_LARGE.name, reasons::OUTPUT_NOT_KEPT.name];
        let depends_on_host = host_faults.into_iter().any(|reason| error.is(reason));
        if !depends_on_host || failed.len() >= limits::MAX_WORKER_REPLACEMENTS {
            return None;
        }
        let held = self.lease(&key.worker).await.ok().filter(|held| held.epoch == key.epoch)?;
        failed.push(held.clone());
        let hosts: Vec<&str> = failed.iter().filter_map(|it| Some(&**it.worker_labels.get("host")?)).collect();
        let request = Acquire { job: key.job.clone(), ..replacing(acquire, &held) };
        let request = self.excluding(&request, failed, &hosts).await?;
        (self.warn)(&format!("{}; moving the job from {} to another host", error.message(), key.worker));

        // Two jobs that kept their workers could wait for each other, but only a live lease passes on a unique job id.
        if !held.unique_job_id {
            self.begin_return(key, JobReport::NotStarted).await.ok()?;
        }
        let granted = self.acquire_preferring_reachable(&request, 1, |_| ()).await.ok()?.pop();
        if held.unique_job_id {
            // If this fails, the lease expires.
            let _ = tokio::time::timeout(limits::RETURN_TIMEOUT, self.begin_return(key, JobReport::NotStarted)).await;
        }
        granted
    }

    fn warn_of_replacement(&self, key: &LeaseKey) {
        let agent = ExecutionEndpoint::parse(&key.execution_endpoint);
        let address = agent.map(|agent| describe_location(&agent.address)).unwrap_or_default();
        (self.warn)(&format!(
            "the agent of {} does not answer{address}; nothing was started there, and the worker is returned",
            key.worker
        ));
    }

    /// Waits for the response timeout of the last lease in `failed`, and then leases a replacement.
    async fn acquire_replacement(
        &self,
        acquire: &Acquire,
        until: Instant,
        failed: &[v1::Lease],
    ) -> Result<Grant, Error> {
        let timeout = failed.last().map_or(Duration::ZERO, response_timeout);
        tokio::time::sleep(timeout).await;

        let acquire = &failed.last().map_or_else(|| acquire.clone(), |held| replacing(acquire, held));
        let retry_at = Instant::now() + timeout * limits::SAME_AGENT_TIMEOUTS;
        if let Some(grant) = self.acquire_elsewhere(acquire, until, failed).await? {
            return self.require_commands(grant).await;
        }

        tokio::time::sleep_until(retry_at.into()).await;
        self.require_commands(self.acquire_one(&waiting_until(acquire, until)).await?).await
    }

    /// Leases a worker while avoiding the agents of the `failed` leases. A pool without other hosts may offer one of
    /// those agents again, in which case this returns `None`.
    async fn acquire_elsewhere(
        &self,
        acquire: &Acquire,
        until: Instant,
        failed: &[v1::Lease],
    ) -> Result<Option<Grant>, Error> {
        let (lease, granted) = loop {
            // Even if there is no other host now, one may join.
            let elsewhere = self.on_other_hosts(acquire, failed).await;
            let mut request = waiting_until(elsewhere.as_ref().unwrap_or(acquire), until);
            let may_choose_again = request.pool != acquire.pool && request.wait > limits::NAMED_WORKER_WAIT;
            if may_choose_again {
                request.wait = limits::NAMED_WORKER_WAIT;
            }

            match self.acquire_one(&request).await {
                Err(error) if may_choose_again && error.is(reason::NO_AVAILABLE_WORKER) => {}
                result => break result?,
            }
        };

        let is_same_agent = |failed: &v1::Lease| failed.execution_endpoint == granted.execution_endpoint;
        if remote_host(&granted).is_some() && failed.iter().any(is_same_agent) {
            UnusedLease::new(self, lease).return_worker().await;
            return Ok(None);
        }
        Ok(Some((lease, granted)))
    }

    /// Returns a version of `acquire` that excludes the agents of the `failed` leases, or `None` if no other agent is
    /// known to have a matching worker in service.
    ///
    /// A selector cannot distinguish hosts that share a name, so the request names one specific worker of such a host.
    async fn on_other_hosts(&self, acquire: &Acquire, failed: &[v1::Lease]) -> Option<Acquire> {
        self.excluding(acquire, failed, &failed.iter().filter_map(remote_host).collect::<Vec<_>>()).await
    }

    /// Implements [`Self::on_other_hosts`], given the names of the failed hosts.
    async fn excluding(&self, acquire: &Acquire, failed: &[v1::Lease], hosts: &[&str]) -> Option<Acquire> {
        if hosts.is_empty() || acquire.pool.contains("/workers/") {
            return None;
        }

        let separator = if acquire.selector.trim().is_empty() { "" } else { "," };
        let selector = |operator| format!("{}{separator}host {operator} ({})", acquire.selector, hosts.join(","));
        let is_free = |worker: &v1::Worker| worker.state() == State::Available;
        let is_usable = |worker: &v1::Worker| {
            let endpoint = &worker.execution_endpoint;
            worker.cordon.is_none()
                && !endpoint.is_empty()
                && failed.iter().all(|it| it.execution_endpoint != *endpoint)
        };

        let same_name = self.workers_in_service(&acquire.pool, selector("in"), limits::MAX_LISTED_WORKERS).await;
        let same_name = same_name.into_iter().filter(is_usable).max_by_key(is_free);
        if !same_name.as_ref().is_some_and(is_free)
            && !self.workers_in_service(&acquire.pool, selector("notin"), 1).await.is_empty()
        {
            return Some(acquire.clone().selector(selector("notin")));
        }

        let mut named = acquire.clone();
        named.pool = same_name?.name;
        Some(named)
    }

    /// Lists up to `limit` matching workers that are in service. The list is empty if the call fails.
    async fn workers_in_service(&self, pool: &str, selector: String, limit: u16) -> Vec<v1::Worker> {
        let request = v1::ListWorkersRequest {
            parent: pool.to_owned(),
            selector,
            states: [State::Available, State::Busy, State::Cleaning].map(i32::from).into(),
            page_size: limit.into(),
            ..Default::default()
        };
        Box::pin(self.request(request)).await.map(|listed| listed.workers).unwrap_or_default()
    }

    /// Accepts a worker on which to run commands. If the worker's agent runs no commands, gives the worker back and
    /// fails with `COMMANDS_DISABLED`.
    async fn require_commands(&self, (lease, granted): Grant) -> Result<Grant, Error> {
        if granted.commands_disabled {
            let error = Error::commands_disabled(lease.worker());
            UnusedLease::new(self, lease).return_worker().await;
            return Err(error);
        }
        self.renew_in_background();
        Ok((lease, granted))
    }

    /// Leases up to 64 workers atomically, preferring workers whose agents are reachable. Use this for jobs that may
    /// connect to their workers by other means, such as SSH.
    ///
    /// If a worker's agent does not respond within 2 seconds, the client requests another worker for the rest of
    /// `acquire.wait`. If that worker's agent responds, the first worker is returned and `given_up` is called with
    /// its name. Otherwise the first worker is kept. Agents with `commands = false` are not contacted. An agent
    /// that calls back gets 12 seconds, and the search continues past up to five such hosts.
    ///
    /// Returns the key of each lease and the cluster's description of it. The leases are not renewed in the background,
    /// so the caller must renew them with [`Client::renew`]. Dropping the future returns all the workers.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::acquire_all`]. Also fails if one of the leases ends before this call
    /// completes, for example with `LEASE_ENDED` because an operator drained the worker.
    pub async fn acquire_preferring_reachable(
        &self,
        acquire: &Acquire,
        count: u32,
        mut given_up: impl FnMut(&WorkerId),
    ) -> Result<Vec<(LeaseKey, v1::Lease)>, Error> {
        let until = deadline_after(acquire.wait);
        let granted = if count == 0 { Vec::new() } else { self.acquire_without_renewal(acquire, count).await? };
        let granted_at = Instant::now();

        // Do not record a failure against a worker unless its agent turns out to be unreachable.
        let unused = |(lease, granted)| (UnusedLease::new(self, lease), granted);
        let mut held: Vec<_> = granted.into_iter().map(unused).collect();

        for entry in &mut held {
            // Checking many agents takes a while even if each responds quickly, so keep the leases alive.
            if granted_at.elapsed() >= limits::BACKGROUND_RENEWAL_START_DELAY {
                self.renew_in_background();
            }
            if entry.1.commands_disabled || !self.should_check_agent(acquire, &entry.1) {
                continue;
            }

            match self.wait_for_agent_or_replacement(acquire, until, entry, count).await {
                AgentReachability::Reachable => {}
                AgentReachability::Replaced(other) => {
                    let (mut silent, _) = std::mem::replace(entry, *other);
                    given_up(silent.lease.worker());
                    silent.return_unreachable().await;
                }
                AgentReachability::Unreachable => break,
            }
        }

        let leases: Vec<_> = held.iter().map(|(unused, _)| unused.lease.clone()).collect();
        if granted_at.elapsed() >= limits::BACKGROUND_RENEWAL_START_DELAY {
            // Give the caller the full lease duration. If this renewal fails, at least half of it remains.
            let _ = self.renew_leases_now(&leases).await;
        }

        let ended = leases.iter().find_map(|lease| Some((lease.worker(), lease.status().ended?)));
        if let Some((worker, ended)) = ended {
            // The acquire is all-or-nothing, so return the other workers.
            for (unused, _) in &mut held {
                unused.return_worker().await;
            }
            let message = format!("the lease of {worker} has ended: {}", ended.detail);
            return Err(Error::local(&ended.reason, Code::FailedPrecondition, Outcome::Absent, message));
        }

        leases.iter().for_each(|lease| self.stop_renewing(lease));
        Ok(held.into_iter().map(|(unused, granted)| (unused.keep().key().clone(), granted)).collect())
    }

    /// Returns `true` if the client should check that the agent of a newly leased worker responds. The check is
    /// pointless if the request named a specific worker, which cannot be replaced. It is also pointless if the agent
    /// listens on loopback (the default) and the cluster runs on other machines.
    fn should_check_agent(&self, acquire: &Acquire, granted: &v1::Lease) -> bool {
        let is_local = |url: &String| {
            url.starts_with(UNIX_SOCKET_PREFIX)
                || url.split_once("://").is_some_and(|(_, address)| is_loopback(address))
        };
        let agent = ExecutionEndpoint::parse(&granted.execution_endpoint);
        let reaches =
            |agent: ExecutionEndpoint| !is_loopback(&agent.address) || self.endpoints().urls().iter().any(is_local);
        !acquire.pool.contains("/workers/") && (granted.agent_calls_back || agent.is_some_and(reaches))
    }

    /// Waits for the agent of a leased worker to respond. After a short delay, also tries to acquire a replacement.
    async fn wait_for_agent_or_replacement(
        &self,
        acquire: &Acquire,
        until: Instant,
        (unused, granted): &(UnusedLease, v1::Lease),
        count: u32,
    ) -> AgentReachability {
        let Ok(execution) = self.execution(unused.lease.key()) else { return AgentReachability::Unreachable };
        let mut other = Box::pin(self.acquire_reachable_replacement(acquire, until, granted));
        let answer = tokio::select! {
            biased;
            answer = execution.status() => answer,
            other = &mut other => return other,
        };

        // Any response, even an error, shows that the agent is reachable.
        if !answer.is_err_and(|error| is_unreachable(&error)) {
            return AgentReachability::Reachable;
        }
        // A job with several workers could be waiting for one that it holds itself.
        if count == 1 && self.should_keep_searching(acquire, std::slice::from_ref(granted)).await {
            return other.await;
        }
        AgentReachability::Unreachable
    }

    async fn acquire_reachable_replacement(
        &self,
        acquire: &Acquire,
        until: Instant,
        first: &v1::Lease,
    ) -> AgentReachability {
        tokio::time::sleep(limits::BACKGROUND_RENEWAL_START_DELAY).await;
        self.renew_in_background();
        tokio::time::sleep(response_timeout(first).saturating_sub(limits::BACKGROUND_RENEWAL_START_DELAY)).await;

        let acquire = &replacing(acquire, first);
        let mut failed = vec![first.clone()];
        while let Ok(Some((lease, granted))) = self.acquire_elsewhere(acquire, until, &failed).await {
            self.renew_in_background();
            let mut unused = UnusedLease::new(self, lease);
            if let Ok(execution) = self.execution(unused.lease.key())
                && let Ok(answer) = tokio::time::timeout(response_timeout(&granted), execution.status()).await
                && !answer.is_err_and(|error| is_unreachable(&error))
            {
                return AgentReachability::Replaced(Box::new((unused, granted)));
            }

            // This job may not need its agents, and a firewall may keep it away from all that do not call back.
            if granted.agent_calls_back {
                unused.return_unreachable().await
            } else {
                unused.return_worker().await
            }
            failed.push(granted);
            if !self.should_keep_searching(acquire, &failed).await {
                break;
            }
        }
        AgentReachability::Unreachable
    }

    /// Returns `true` if a job that may not need its agent should try yet another host. A missing callback is the
    /// host's fault, whereas a firewall may keep this client away from all agents that do not call back.
    async fn should_keep_searching(&self, acquire: &Acquire, failed: &[v1::Lease]) -> bool {
        failed.len() <= limits::MAX_WORKER_REPLACEMENTS
            && failed.last().is_some_and(|granted| granted.agent_calls_back)
            && self.on_other_hosts(acquire, failed).await.is_some()
    }
}

/// Returns the request for a worker that replaces the lease `held`. A pool with unique job ids accepts it only if it
/// names that lease.
fn replacing(acquire: &Acquire, held: &v1::Lease) -> Acquire {
    let request = acquire.clone();
    if held.unique_job_id { request.label(remuda_wire::REPLACES_LEASE_LABEL, held.epoch.to_string()) } else { request }
}

/// Returns how long a lease's agent may take to respond before the client requests a replacement.
fn response_timeout(granted: &v1::Lease) -> Duration {
    if granted.agent_calls_back { limits::CALLBACK_RESPONSE_TIMEOUT } else { limits::AGENT_RESPONSE_TIMEOUT }
}

/// Returns the name of a lease's host, or `None` if it has none or its agent serves only its own machine.
fn remote_host(granted: &v1::Lease) -> Option<&str> {
    let agent = ExecutionEndpoint::parse(&granted.execution_endpoint)?;
    let is_remote = granted.agent_calls_back || !is_loopback(&agent.address);
    granted.worker_labels.get("host").map(String::as_str).filter(|_| is_remote)
}

fn waiting_until(acquire: &Acquire, until: Instant) -> Acquire {
    acquire.clone().wait(until.saturating_duration_since(Instant::now()))
}

/// The result of waiting for a worker's agent or for a replacement worker.
enum AgentReachability {
    /// The worker's own agent responded.
    Reachable,
    /// A replacement worker was granted, and its agent responded.
    Replaced(Box<(UnusedLease, v1::Lease)>),
    /// Neither the worker's agent nor that of a replacement worker responded.
    Unreachable,
}

/// Returns `true` if the error does not show that the agent is reachable. In addition to transient errors, this covers
/// every error that the agent did not send itself, such as a failed TLS handshake or a response from a proxy.
fn is_unreachable(error: &Error) -> bool {
    error.is_transient() || !error.is_from_cluster()
}

/// A guard for a lease under which nothing has been started. Dropping it gives the worker back to its pool, unless
/// [`UnusedLease::keep`] was called.
struct UnusedLease {
    client: Client,
    lease: Lease,
    settled: bool,
}

impl UnusedLease {
    fn new(client: &Client, lease: Lease) -> Self {
        Self { client: client.clone(), lease, settled: false }
    }

    fn keep(mut self) -> Lease {
        self.settled = true;
        self.lease.clone()
    }

    /// Returns `true` if the lease is still active and this guard is still responsible for giving the worker back.
    fn is_held(&self) -> bool {
        !self.settled && self.lease.status().ended.is_none()
    }

    async fn return_worker(&mut self) {
        self.settle(self.client.begin_return(self.lease.key(), JobReport::NotStarted)).await;
        self.settled = true;
    }

    /// Returns the worker, and tells its pool that the agent did not respond.
    async fn return_unreachable(&mut self) {
        self.settle(self.client.begin_return(self.lease.key(), JobReport::AgentUnreachable)).await;
        self.settled = true;
    }

    async fn settle(&self, returning: impl Future<Output = Result<String, WorkerReturnError>>) {
        if self.is_held() && !matches!(tokio::time::timeout(limits::RETURN_TIMEOUT, returning).await, Ok(Ok(_))) {
            tracing::warn!(worker = %self.lease.worker(), "could not return an unused worker; its lease will expire");
            self.client.stop_renewing(&self.lease);
        }
    }
}

impl Drop for UnusedLease {
    fn drop(&mut self) {
        if !self.is_held() {
            return;
        }
        self.client.stop_renewing(&self.lease);
        // Nothing can be sent without a runtime, so in that case the lease is left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let client = self.client.clone();
            let key = self.lease.key().clone();
            runtime.spawn(async move { client.begin_return(&key, JobReport::NotStarted).await });
        }
    }
}
