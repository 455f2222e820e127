//! Connects to the agent of a job, either directly or through a replica.
//!
//! ```text
//!   client ═══════════ TLS ═══════════> agent     tried first
//!   client ═══ replica relays TLS ════> agent     tried as well after 200 ms, or as soon as the first fails
//! ```
//!
//! A connection counts only when the agent has presented the certificate that the lease names, because a private
//! address can lead to an unrelated host from the client's network. Calls to agents carry offsets and are safe to
//! repeat, so callers recover from a broken relay as they do from any broken connection.

mod outage;
mod silence;
mod tunnel;

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use remuda_transport::{ByteStream, DialError, Dialer};
use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::execution_endpoint::{ExecutionEndpoint, OUTBOUND_ONLY_ADDRESS};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

pub(crate) use self::outage::AgentOutage;
use self::silence::with_silence_timeout;
use crate::client::Client;
use crate::endpoints::agent_route;
use crate::error::{Error, Outcome, reason};
use crate::execution::lease_proof;
use crate::lease::LeaseKey;
use crate::route::is_loopback;

/// How long a direct connection to an agent may take before the client also tries to connect through a replica. It is
/// enough for the TCP and TLS handshakes within a region.
const RELAY_DELAY: Duration = Duration::from_millis(200);
/// The timeout for a ping to an agent. It is only a last resort, because either `silence.rs` or the relaying replica
/// notices a dead agent within seconds.
const PING_TIMEOUT: Duration = Duration::from_secs(600);

/// The key in an error's metadata that holds the address of an agent that could not be reached.
pub(crate) const AGENT_ADDRESS: &str = "agent_address";

type Connected = Result<Box<dyn ByteStream>, Error>;

impl Client {
    /// Returns a channel to the agent at `endpoint`, which connects on first use. If a replica has to relay the
    /// connection, `key` proves to it that the client has access to the job.
    ///
    /// # Errors
    /// Returns `INVALID_FIELD` if `endpoint` is not a valid URL.
    pub(crate) fn agent_channel(&self, key: &LeaseKey, endpoint: &str) -> Result<Channel, Error> {
        let route = agent_route(endpoint)?;
        let Some(ExecutionEndpoint { address, certificate: Some(certificate) }) = ExecutionEndpoint::parse(endpoint)
        else {
            return Ok(route.connect());
        };
        let connector = AgentConnector {
            client: self.clone(),
            proof: lease_proof(key),
            address,
            endpoint: route.endpoint.clone(),
            dialer: Dialer::to_certificate(certificate),
        };
        let endpoint = route.endpoint.keep_alive_timeout(PING_TIMEOUT).keep_alive_while_idle(true);
        Ok(remuda_transport::connect_with(&endpoint, move || connector.clone().connect()))
    }
}

/// Opens connections to one agent.
#[derive(Clone)]
struct AgentConnector {
    client: Client,
    proof: LeaseProof,
    address: String,
    endpoint: Endpoint,
    dialer: Dialer,
}

impl AgentConnector {
    /// Connects to the agent directly and, if that is slow or fails, also through a replica. Returns whichever
    /// connection is established first.
    async fn connect(self) -> Connected {
        if self.address == OUTBOUND_ONLY_ADDRESS {
            return self.connect_through_replica().await.map_err(|relayed| self.unreachable_error(None, &relayed));
        }

        let needs_relay = &self.client.inner.needs_relay;
        let delay = if needs_relay.load(Ordering::Relaxed) { Duration::ZERO } else { RELAY_DELAY };
        let mut direct = pin!(self.dialer.open(self.endpoint.uri(), crate::route::CONNECT_TIMEOUT));
        let mut relayed = pin!(self.connect_through_replica());
        let mut relay_timer = pin!(tokio::time::sleep(delay));
        // A loopback address either works or fails at once. It needs the relay if the agent is behind a tunnel.
        let is_remote = !is_loopback(&self.address);
        let mut is_relay_due = false;
        let mut direct_error = None;
        let mut relay_error = None;

        loop {
            if let (Some(direct), Some(relayed)) = (&direct_error, &relay_error) {
                return Err(self.unreachable_error(Some(direct), relayed));
            }

            tokio::select! {
                biased;
                result = &mut direct, if direct_error.is_none() => match result {
                    Ok(connection) => {
                        needs_relay.store(false, Ordering::Relaxed);
                        return Ok(with_silence_timeout(connection));
                    }
                    Err(error) => {
                        direct_error = Some(error);
                        is_relay_due = true;
                    }
                },
                () = &mut relay_timer, if is_remote && !is_relay_due => is_relay_due = true,
                result = &mut relayed, if is_relay_due && relay_error.is_none() => match result {
                    Ok(connection) => {
                        needs_relay.store(true, Ordering::Relaxed);
                        return Ok(connection);
                    }
                    Err(error) => relay_error = Some(error),
                },
            }
        }
    }

    async fn connect_through_replica(&self) -> Connected {
        let tunnel = Box::pin(tunnel::open(&self.client, &self.proof)).await?;
        let connection = if tunnel.is_monitored { tunnel.connection } else { with_silence_timeout(tunnel.connection) };

        let secured = self.dialer.handshake_over(self.endpoint.uri(), connection).await;
        secured
            .map_err(|error| Error::local(reason::UNREACHABLE, Code::Unavailable, Outcome::Absent, error.to_string()))
    }

    /// Combines the errors of the direct and the relayed attempt to connect to an agent.
    ///
    /// The direct attempt may have failed only because the agent is restarting. The result is therefore transient even
    /// if the replica refused to relay. If the relay is the only route, a missing token or role is final.
    fn unreachable_error(&self, direct: Option<&DialError>, relayed: &Error) -> Error {
        // A rejected token may be about to be replaced. Otherwise, the lease or the visit ends within seconds.
        let is_denied = direct.is_none() && relayed.is_access_denied() && !relayed.is_token_rejected();
        if is_denied || relayed.fact("from_agent").is_some() {
            return relayed.clone();
        }
        let relay_failure = relayed.message();
        let is_mismatch = direct.is_some_and(|direct| remuda_transport::tls_mismatch(direct).is_some());
        let reason = if is_mismatch { reason::TLS_FAILED } else { reason::UNREACHABLE };

        let direct = direct.map(|direct| format!(" at {}, either directly ({direct}) or", self.address));
        let message = format!(
            "cannot connect to the agent of {}{} through a replica ({relay_failure})",
            self.proof.worker,
            direct.unwrap_or_default()
        );
        Error::local(reason, Code::Unavailable, Outcome::Absent, message).with_fact(AGENT_ADDRESS, &self.address)
    }
}

/// Rewrites a network error so that it names the agent at `endpoint` that could not be reached. Adds a hint if replicas
/// cannot relay connections to that agent, because it does not use TLS.
pub(crate) fn name_agent(error: Error, key: &LeaseKey, endpoint: &str) -> Error {
    let Some(ExecutionEndpoint { address, certificate }) = ExecutionEndpoint::parse(endpoint) else { return error };
    if error.is_from_cluster() || error.fact(AGENT_ADDRESS).is_some() {
        return error;
    }
    let note = match (is_loopback(&address), certificate) {
        (true, None) => "; a loopback address works only on the agent's own host",
        (false, None) => "; replicas relay connections only to agents that use TLS",
        (_, Some(_)) => "",
    };
    let location = describe_location(&address);
    let message = format!("the agent of {}{location} does not answer: {}{note}", key.worker, error.message());
    Error::local(error.reason(), error.code(), error.outcome(), message).with_fact(AGENT_ADDRESS, &address)
}

/// Returns ` at ADDRESS` for use in a message, or an empty string if the agent has no port.
pub(crate) fn describe_location(address: &str) -> String {
    if address == OUTBOUND_ONLY_ADDRESS { String::new() } else { format!(" at {address}") }
}
