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
//! A job that does not need the agent, for example because it uses SSH, gets a replacement in the same way. If no agent
//! responds, it keeps the first worker, because the network is then more likely at fault than the agents.

use std::pin::pin;
use std::time::{Duration, Instant};

use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::v1::{self, JobOutcome};
use tonic::Code;

use crate::acquire::Acquire;
use crate::agent::AgentOutage;
use crate::client::Client;
use crate::clock::deadline_after;
use crate::confidentiality::is_loopback;
use crate::error::{Error, Outcome};
use crate::lease::{Lease, LeaseKey};
use crate::name::WorkerId;
use crate::route::UNIX_SOCKET_PREFIX;

/// Timeouts and limits for replacing a worker whose agent is unreachable.
mod limits {
    use std::time::Duration;

    /// How long to wait for the agent of a newly leased worker to respond before also requesting a replacement worker.
    pub(super) const AGENT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
    /// The maximum number of workers that are replaced in one acquire. If this many agents in a row are unreachable,
    /// the network is at fault. Without a limit the search would cycle through the pool forever, since returned workers
    /// soon become free again.
    pub(super) const MAX_WORKER_REPLACEMENTS: u32 = 5;
    /// How long to insist on a worker of another host. A slow agent can respond in that time.
    pub(super) const OTHER_HOST_WAIT: Duration = Duration::from_secs(10);
    /// The timeout for returning an unused worker. After it, the lease is left to expire.
    pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long after a grant the client starts renewing the lease in the background. It must be well below the
    /// shortest lease, which lasts one second.
    pub(super) const BACKGROUND_RENEWAL_START_DELAY: Duration = Duration::from_millis(200);
}

impl Client {
    /// Leases a worker whose agent is reachable, so that commands can be run on it.
    ///
    /// If the agent of the granted worker does not respond within 2 seconds, the client also requests another worker
    /// for the rest of `acquire.wait`, and uses whichever becomes usable first. It replaces the worker at most five
    /// times.
    ///
    /// Each replaced worker is returned to its pool, and `given_up` is called with its name. Nothing has been started
    /// on it. A worker whose agent has `commands = false` is returned too, and the call fails with `COMMANDS_DISABLED`.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::acquire`]. Also fails if the worker cannot be replaced and its agent stays
    /// unreachable for a minute, or for ten seconds while the cluster is in contact with it.
    pub async fn acquire_reachable(
        &self,
        acquire: &Acquire,
        mut given_up: impl FnMut(&WorkerId),
    ) -> Result<Lease, Error> {
        let until = deadline_after(acquire.wait);
        let mut unused =
            UnusedLease::new(self, self.require_commands(self.acquire_one(acquire).await?).await?, JobOutcome::Failure);
        let mut replacements = 0;

        loop {
            let execution = self.execution(unused.lease.key())?;
            let mut answer = pin!(execution.status());
            let endpoint = unused.lease.key().execution_endpoint.clone();
            let mut other = Box::pin(self.acquire_replacement(acquire, until, &endpoint));
            let mut none_free = replacements >= limits::MAX_WORKER_REPLACEMENTS;

            let next = loop {
                tokio::select! {
                    biased;
                    answer = &mut answer => match answer {
                        Err(error) if is_unreachable(&error) => {
                            given_up(unused.lease.worker());
                            self.warn_of_replacement(unused.lease.key());
                            if none_free || AgentOutage::is_network_failure(&error) {
                                // Cancel the other request first, or it would be granted the worker that is returned.
                                drop(other);
                                let cancelled = self.inner.cancellations.wait();
                                let _ = tokio::time::timeout(limits::RETURN_TIMEOUT, cancelled).await;
                                unused.return_worker().await;
                                return Err(error);
                            }

                            unused.return_worker().await;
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

            replacements += 1;
            let mut first = std::mem::replace(&mut unused, UnusedLease::new(self, next, JobOutcome::Failure));
            first.return_worker().await;
        }
    }

    fn warn_of_replacement(&self, key: &LeaseKey) {
        let agent = ExecutionEndpoint::parse(&key.execution_endpoint);
        let address = agent.map(|agent| format!(" at {}", agent.address)).unwrap_or_default();
        (self.warn)(&format!(
            "the agent of {} does not answer{address}; nothing was started there, and the worker is returned",
            key.worker
        ));
    }

    async fn acquire_replacement(&self, acquire: &Acquire, until: Instant, endpoint: &str) -> Result<Lease, Error> {
        tokio::time::sleep(limits::AGENT_RESPONSE_TIMEOUT).await;
        self.require_commands(self.acquire_elsewhere(acquire, until, endpoint, limits::OTHER_HOST_WAIT).await?).await
    }

    /// Leases a replacement for a worker of the agent at `endpoint`. Another worker of that agent would be as slow,
    /// so it is accepted only if no other host has had one for `host_wait`.
    async fn acquire_elsewhere(
        &self,
        acquire: &Acquire,
        until: Instant,
        endpoint: &str,
        host_wait: Duration,
    ) -> Result<(Lease, v1::Lease), Error> {
        let waiting_until = |end: Instant| acquire.clone().wait(end.saturating_duration_since(Instant::now()));
        let (lease, granted) = self.acquire_one(&waiting_until(until)).await?;
        let is_remote = ExecutionEndpoint::parse(endpoint).is_some_and(|agent| !is_loopback(&agent.address));
        let is_same_agent = is_remote && granted.execution_endpoint == endpoint;
        let Some(host) = granted.worker_labels.get("host").filter(|_| is_same_agent) else {
            return Ok((lease, granted));
        };
        UnusedLease::new(self, lease, JobOutcome::Success).return_worker().await;

        let retry_at = Instant::now() + host_wait;
        let separator = if acquire.selector.trim().is_empty() { "" } else { "," };
        let elsewhere =
            waiting_until(retry_at.min(until)).selector(format!("{}{separator}host!={host}", acquire.selector));
        match self.acquire_one(&elsewhere).await {
            Err(_) if !host_wait.is_zero() => {
                // Several agents may share the host's name.
                tokio::time::sleep_until(retry_at.into()).await;
                self.acquire_one(&waiting_until(until)).await
            }
            result => result,
        }
    }

    /// Accepts a worker on which to run commands. If the worker's agent runs no commands, gives the worker back and
    /// fails with `COMMANDS_DISABLED`.
    async fn require_commands(&self, (lease, granted): (Lease, v1::Lease)) -> Result<Lease, Error> {
        if granted.commands_disabled {
            let error = Error::commands_disabled(lease.worker());
            UnusedLease::new(self, lease, JobOutcome::Success).return_worker().await;
            return Err(error);
        }
        self.renew_in_background();
        Ok(lease)
    }

    /// Leases up to 64 workers atomically, preferring workers whose agents are reachable. Use this for jobs that may
    /// connect to their workers by other means, such as SSH.
    ///
    /// If a worker's agent does not respond within 2 seconds, the client requests another worker for the rest of
    /// `acquire.wait`. If that worker's agent responds, the first worker is returned and `given_up` is called with
    /// its name. Otherwise the first worker is kept. Agents with `commands = false` are not contacted.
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
        let unused = |(lease, granted)| (UnusedLease::new(self, lease, JobOutcome::Success), granted);
        let mut held: Vec<_> = granted.into_iter().map(unused).collect();

        for entry in &mut held {
            // Checking many agents takes a while even if each responds quickly, so keep the leases alive.
            if granted_at.elapsed() >= limits::BACKGROUND_RENEWAL_START_DELAY {
                self.renew_in_background();
            }
            if entry.1.commands_disabled || !self.should_check_agent(acquire, entry.0.lease.key()) {
                continue;
            }

            match self.wait_for_agent_or_replacement(acquire, until, &entry.0.lease).await {
                AgentReachability::Reachable => {}
                AgentReachability::Replaced(other) => {
                    let (mut silent, _) = std::mem::replace(entry, *other);
                    given_up(silent.lease.worker());
                    silent.outcome = JobOutcome::Failure;
                    silent.return_worker().await;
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
    fn should_check_agent(&self, acquire: &Acquire, key: &LeaseKey) -> bool {
        let is_local = |url: &String| {
            url.starts_with(UNIX_SOCKET_PREFIX)
                || url.split_once("://").is_some_and(|(_, address)| is_loopback(address))
        };
        let agent = ExecutionEndpoint::parse(&key.execution_endpoint);
        let reaches =
            |agent: ExecutionEndpoint| !is_loopback(&agent.address) || self.endpoints().urls().iter().any(is_local);
        !acquire.pool.contains("/workers/") && agent.is_some_and(reaches)
    }

    /// Waits for the agent of a leased worker to respond. After a short delay, also tries to acquire a replacement.
    async fn wait_for_agent_or_replacement(
        &self,
        acquire: &Acquire,
        until: Instant,
        lease: &Lease,
    ) -> AgentReachability {
        let Ok(execution) = self.execution(lease.key()) else { return AgentReachability::Unreachable };
        tokio::select! {
            biased;
            answer = execution.status() => match answer {
                Err(error) if is_unreachable(&error) => AgentReachability::Unreachable,
                // Any response, even an error, shows that the agent is reachable.
                Ok(_) | Err(_) => AgentReachability::Reachable,
            },
            other = self.acquire_reachable_replacement(acquire, until, &lease.key().execution_endpoint) => other,
        }
    }

    async fn acquire_reachable_replacement(
        &self,
        acquire: &Acquire,
        until: Instant,
        endpoint: &str,
    ) -> AgentReachability {
        tokio::time::sleep(limits::BACKGROUND_RENEWAL_START_DELAY).await;
        self.renew_in_background();
        tokio::time::sleep(limits::AGENT_RESPONSE_TIMEOUT - limits::BACKGROUND_RENEWAL_START_DELAY).await;
        let Ok((lease, granted)) = self.acquire_elsewhere(acquire, until, endpoint, Duration::ZERO).await else {
            return AgentReachability::Unreachable;
        };
        self.renew_in_background();
        let mut unused = UnusedLease::new(self, lease, JobOutcome::Success);
        if let Ok(execution) = self.execution(unused.lease.key())
            && let Ok(answer) = tokio::time::timeout(limits::AGENT_RESPONSE_TIMEOUT, execution.status()).await
            && !answer.is_err_and(|error| is_unreachable(&error))
        {
            return AgentReachability::Replaced(Box::new((unused, granted)));
        }
        unused.return_worker().await;
        AgentReachability::Unreachable
    }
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
    /// The job outcome to report when the unused worker is returned to a cluster that is too old to record it as unused
    /// (below feature level 4).
    outcome: JobOutcome,
}

impl UnusedLease {
    fn new(client: &Client, lease: Lease, outcome: JobOutcome) -> Self {
        Self { client: client.clone(), lease, settled: false, outcome }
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
        if !self.is_held() {
            return;
        }
        let returning = self.client.return_unused_or(self.lease.key(), self.outcome);
        if !matches!(tokio::time::timeout(limits::RETURN_TIMEOUT, returning).await, Ok(Ok(_))) {
            tracing::warn!(worker = %self.lease.worker(), "could not return an unused worker; its lease will expire");
            self.client.stop_renewing(&self.lease);
        }
        self.settled = true;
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
            let outcome = self.outcome;
            runtime.spawn(async move { client.return_unused_or(&key, outcome).await });
        }
    }
}
