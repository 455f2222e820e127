//! Decides how long to keep retrying an agent that does not respond.
//!
//! An agent that has responded before, or that the cluster has lost contact with too, may be restarting, and is worth
//! waiting for. If the cluster is in contact with an agent that has never responded, the network between the client and
//! the agent is at fault, and waiting does not help.
//!
//! While the cluster is down, no replica can relay a connection, so a failure says nothing about the agent. Leases do
//! not expire during that time, and the agent's timeout starts again afterward.
//!
//! If the client's own proxy has begun to refuse it, neither the agent nor the cluster is at fault. The timeout keeps
//! running, and the messages name the proxy.

use std::time::{Duration, Instant};

use remuda_wire::v1;

use super::AGENT_ADDRESS;
use crate::client::Client;
use crate::error::{Error, Outcome};
use crate::execution::DEFAULT_AGENT_TIMEOUT;
use crate::name::WorkerId;

/// How long an agent may fail to respond before the user is told. A quick restart takes less time.
const WARNING_DELAY: Duration = Duration::from_secs(3);
/// The time within which the cluster notices that an agent has stopped responding.
const FAILURE_DETECTION_DELAY: Duration = Duration::from_secs(10);
/// How long the cluster may be down as well before the user is told.
const CLUSTER_WARNING_DELAY: Duration = Duration::from_secs(60);
/// How long a proxy's refusal explains the failures that follow it. Several attempts fit into this time.
const PROXY_REFUSAL_PERIOD: Duration = Duration::from_secs(10);
/// The key in an error's metadata that marks an agent as reachable for the cluster but not for this client.
const AGENT_CONNECTED: &str = "agent_connected";

/// The state of one series of failed attempts to reach an agent.
#[derive(Debug)]
pub(crate) struct AgentOutage {
    began: Instant,
    /// The time since which failures count against the agent.
    counted_since: Instant,
    /// The time since which the cluster has reported no problem with the agent.
    connected_since: Instant,
    /// The timeout that the caller has chosen, if any. It also applies while the cluster is down.
    timeout: Option<Duration>,
    has_warned: bool,
    /// Whether the cluster still reports no problem with the agent, although this client has failed to reach it for so
    /// long that the cluster would have noticed a crash.
    is_agent_fine: bool,
}

impl AgentOutage {
    /// Starts tracking the failed attempts to reach an agent. `timeout` overrides the default.
    pub(crate) fn begin(timeout: Option<Duration>) -> Self {
        let now = Instant::now();
        Self { began: now, counted_since: now, connected_since: now, timeout, has_warned: false, is_agent_fine: false }
    }

    /// Returns `true` if `error` says that the agent is running, but cannot be reached from this client.
    pub(crate) fn is_network_failure(error: &Error) -> bool {
        error.fact(AGENT_CONNECTED).is_some()
    }

    /// Records whether the cluster is in contact with the agent, as shown by its description of the job's lease. `None`
    /// means that the lease has ended.
    pub(crate) fn observe(&mut self, lease: Option<&v1::Lease>) {
        let is_silent = lease.is_some_and(|lease| lease.agent_silent || lease.execution_endpoint.is_empty());
        if is_silent {
            self.connected_since = Instant::now();
        }
        self.is_agent_fine = self.connected_since.elapsed() >= FAILURE_DETECTION_DELAY;
    }

    /// Records that the cluster does not respond either, which may be why the agent cannot be reached.
    pub(crate) fn observe_cluster_outage(&mut self, client: &Client) {
        if proxy_refusal(client).is_some() {
            return;
        }

        self.counted_since = Instant::now();
        self.connected_since = self.counted_since;
        self.is_agent_fine = false;

        if !self.has_warned && self.began.elapsed() >= CLUSTER_WARNING_DELAY {
            self.has_warned = true;
            (client.warn)("neither the job's agent nor the cluster responds; still trying");
        }
    }

    fn limit(&self, client: &Client) -> Duration {
        self.timeout.or(client.host_timeout()).unwrap_or(DEFAULT_AGENT_TIMEOUT)
    }

    /// Tells the user what the client is waiting for. Returns `None` while the agent may merely be restarting.
    pub(crate) fn silence_notice(&self, client: &Client, worker: &WorkerId) -> Option<String> {
        let limit = format_limit(self.limit(client));
        let notice = match proxy_refusal(client) {
            Some(refusal) => format!("{}; trying for up to {limit}", refusal.message()),
            None => format!("the host of {worker} is silent; keeping the lease, and waiting for up to {limit}"),
        };
        (self.counted_since.elapsed() >= FAILURE_DETECTION_DELAY).then_some(notice)
    }

    /// Records a failed attempt to reach the agent, and returns the final error if the caller should stop retrying. If
    /// the agent has responded to the caller before (`has_responded`), retries always continue until the timeout.
    pub(crate) fn record_failure(&mut self, client: &Client, error: &Error, has_responded: bool) -> Result<(), Error> {
        let has_timed_out = match self.timeout {
            Some(timeout) => self.began.elapsed() >= timeout,
            None => self.counted_since.elapsed() >= self.limit(client),
        };
        let refusal = proxy_refusal(client);
        if has_timed_out {
            let cause = refusal.map_or_else(|| error.clone(), |refusal| refusal.with_outcome(error.outcome()));
            return Err(cause.with_note(&format!("gave up after {}", format_limit(self.limit(client)))));
        }

        let failed_to_connect = !error.is_from_cluster() && error.outcome() == Outcome::Absent;
        if has_responded || !failed_to_connect {
            return Ok(());
        }
        if let Some(refusal) = refusal.filter(|_| self.began.elapsed() >= WARNING_DELAY) {
            return Err(refusal);
        }
        if self.is_agent_fine && error.fact(AGENT_ADDRESS).is_some() {
            return Err(error.clone().with_fact(AGENT_CONNECTED, "true"));
        }
        if !self.has_warned && self.began.elapsed() >= WARNING_DELAY {
            self.has_warned = true;
            (client.warn)(&format!("{}; still trying", error.message()));
        }
        Ok(())
    }
}

fn proxy_refusal(client: &Client) -> Option<Error> {
    client.endpoints().proxy_refusal_within(PROXY_REFUSAL_PERIOD)
}

fn format_limit(limit: Duration) -> String {
    match limit.as_secs() {
        seconds @ 60.. if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
        _ => format!("{limit:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates the passing of time, by moving the outage's start times back.
    fn advance(outage: &mut AgentOutage, time: Duration) {
        for start in [&mut outage.began, &mut outage.counted_since, &mut outage.connected_since] {
            *start -= time;
        }
    }

    /// Returns the seconds after which a client gives up on an agent that has responded before.
    fn seconds_until_failure(client: &Client, timeout: Option<Duration>, cluster_outage: u64) -> u64 {
        let mut outage = AgentOutage::begin(timeout);
        let error = Error::agent_unreachable("no route");
        let mut seconds = 0;

        while outage.record_failure(client, &error, true).is_ok() {
            advance(&mut outage, Duration::from_secs(10));
            seconds += 10;
            if seconds <= cluster_outage {
                outage.observe_cluster_outage(client);
            }
        }
        seconds
    }

    #[tokio::test]
    async fn host_that_has_just_returned_is_not_taken_for_one_without_a_route() {
        let client = Client::new(["127.0.0.1:1"]).unwrap();
        let error = Error::agent_unreachable("no route").with_fact(AGENT_ADDRESS, "host:7500");
        let connected = v1::Lease { execution_endpoint: "http://host:7500".into(), ..Default::default() };
        let mut outage = AgentOutage::begin(None);

        advance(&mut outage, Duration::from_secs(75));
        outage.observe(Some(&v1::Lease { agent_silent: true, ..connected.clone() }));
        outage.observe(Some(&connected));
        assert!(outage.record_failure(&client, &error, false).is_ok());

        advance(&mut outage, FAILURE_DETECTION_DELAY);
        outage.observe(Some(&connected));
        assert!(outage.record_failure(&client, &error, false).is_err());
    }

    #[tokio::test]
    async fn refusing_proxy_is_named_and_does_not_stop_the_timeout() {
        let client = Client::new(["127.0.0.1:1"]).unwrap();
        client.endpoints().record_proxy_refusal("http://127.0.0.1:1", &Error::agent_unreachable("the proxy refused"));
        assert_eq!(seconds_until_failure(&client, None, 400), 300);

        let mut outage = AgentOutage::begin(None);
        advance(&mut outage, WARNING_DELAY);
        let error = outage.record_failure(&client, &Error::agent_unreachable("no route"), false).unwrap_err();
        assert_eq!(error.message(), "the proxy refused");
    }

    #[tokio::test]
    async fn only_the_limit_of_one_command_counts_while_the_cluster_is_down() {
        let default = Client::new(["127.0.0.1:1"]).unwrap();
        let patient = default.with_host_timeout(Duration::from_secs(900));
        let explicit = Some(Duration::from_secs(30));

        for (client, timeout, cluster_outage, expected) in [
            (&default, None, 0, 300),
            (&default, None, 400, 700),
            (&patient, None, 0, 900),
            (&patient, explicit, 0, 30),
            (&patient, explicit, 400, 30),
        ] {
            assert_eq!(seconds_until_failure(client, timeout, cluster_outage), expected);
        }
    }
}
