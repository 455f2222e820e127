//! Opens the connection from a relaying replica to a job's agent. It first checks that the advertised address really
//! leads to an agent, and that this agent accepts the caller's secret for the job.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use remuda_transport::{Dialer, Fingerprint};
use remuda_wire::agent::v1::execution_service_client::ExecutionServiceClient;
use remuda_wire::agent::v1::output_service_client::OutputServiceClient;
use remuda_wire::agent::v1::{GetExecutionRequest, LeaseProof, ListCommandsRequest};
use remuda_wire::execution_endpoint::ExecutionEndpoint;
use remuda_wire::{reasons, v1};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::failure::Failure;

/// The timeout for resolving the agent's name, and for connecting to each of its addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of addresses to try, which covers a name with both an IPv4 and an IPv6 address.
const MAX_ADDRESSES: usize = 2;
/// The timeout for the agent to verify the caller's secret for a job. The agent may wait up to 5 seconds to learn of a
/// new lease.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns a new TCP connection to the agent of `job`, on which nothing has been sent yet.
///
/// # Errors
/// Fails with NOT_RELAYED, HOST_UNREACHABLE, or the reason with which the agent rejects `proof`.
pub(super) async fn connect(job: &v1::Job, proof: LeaseProof) -> Result<TcpStream, Failure> {
    let Some(ExecutionEndpoint { address, certificate }) = ExecutionEndpoint::parse(&job.execution_endpoint) else {
        return Err(Failure::new(reasons::HOST_UNREACHABLE, "the agent is not connected to the cluster"));
    };
    let certificate = certificate.ok_or_else(|| not_relayed(&address, "it does not use TLS"))?;
    let (socket, resolved) = connect_to_any(&address, is_routable).await?;
    // Check the address that the socket is connected to, because the name may resolve differently a second time.
    match timeout(CHECK_TIMEOUT, check_proof(resolved, certificate, proof)).await {
        Ok(Ok(())) => Ok(socket),
        Ok(Err(status)) => Err(failure_from_check(&address, &status)),
        Err(_) => Err(unreachable(&address, "it accepts connections but does not respond")),
    }
}

/// Resolves `address`, and connects to the first of the permitted results that accepts the connection.
pub(in crate::service) async fn connect_to_any(
    address: &str,
    is_permitted: fn(IpAddr) -> bool,
) -> Result<(TcpStream, SocketAddr), Failure> {
    let resolved = timeout(CONNECT_TIMEOUT, remuda_transport::resolve(address)).await;
    let resolved = resolved.map_err(|_| unreachable(address, "the name lookup timed out"))?;
    let resolved = resolved.map_err(|error| unreachable(address, &error.to_string()))?;
    let mut failure =
        not_relayed(address, "its address is not a routable one, such as a loopback or link-local address");
    for target in resolved.into_iter().filter(|target| is_permitted(target.ip())).take(MAX_ADDRESSES) {
        failure = match timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await {
            Ok(Ok(socket)) if socket.set_nodelay(true).is_ok() => return Ok((socket, target)),
            Ok(Ok(_)) => unreachable(address, "the connection was reset"),
            Ok(Err(error)) => unreachable(address, &error.to_string()),
            Err(_) => unreachable(address, "the connection timed out"),
        };
    }
    Err(failure)
}

/// Returns `false` for addresses that would lead to the replica's own machine or link instead of the agent's host.
/// Those include the metadata services of clouds.
pub(in crate::service) fn is_routable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// Checks that the agent accepts the caller's credentials for the job (`proof`), by making a read-only call with them.
async fn check_proof(address: SocketAddr, certificate: Fingerprint, proof: LeaseProof) -> Result<(), Status> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|error| Status::from_error(error.into()))?;
    let channel = remuda_transport::connect(&endpoint, Some(&Dialer::to_certificate(certificate)), CONNECT_TIMEOUT);
    // Unlike the execution service, this call also accepts the proofs of finished jobs and of read-only visits.
    let request = ListCommandsRequest { lease: Some(proof.clone()) };
    match OutputServiceClient::new(channel.clone()).list_commands(request).await {
        // The agent may be from a release without that call.
        Err(status) if status.code() == Code::Unimplemented => {}
        listed => return listed.map(drop),
    }
    let request = GetExecutionRequest { lease: Some(proof), execution: None };
    match ExecutionServiceClient::new(channel).get_execution(request).await {
        Err(status) if agent_reason(&status) == Some(reasons::EXECUTION_NOT_FOUND) => Ok(()),
        found => found.map(drop),
    }
}

fn agent_reason(status: &Status) -> Option<&'static reasons::Reason> {
    let info = status.get_details_error_info().filter(|info| info.domain == reasons::DOMAIN)?;
    // A replica gives this reason for calls that only agents serve.
    reasons::find(&info.reason).filter(|reason| *reason != reasons::UNKNOWN_METHOD)
}

/// Converts the error from [`check_proof`] to the failure that the caller sees. If the address led to a service that is
/// not an agent, that service's response is never passed on.
fn failure_from_check(address: &str, status: &Status) -> Failure {
    if let Some(reason) = agent_reason(status) {
        return Failure::new(reason, status.message()).with("from_agent", true);
    }
    if remuda_transport::tls_mismatch(status).is_some() {
        return not_relayed(address, "the service there does not have the agent's certificate");
    }
    match status.code() {
        Code::Unavailable | Code::Cancelled => unreachable(address, "the connection failed during the check"),
        _ => not_relayed(address, "the service there does not respond as an agent"),
    }
}

fn not_relayed(address: &str, why: &str) -> Failure {
    Failure::new(reasons::NOT_RELAYED, format!("replicas do not relay to {address}, because {why}"))
        .with("agent_address", address)
}

fn unreachable(address: &str, why: &str) -> Failure {
    Failure::new(reasons::HOST_UNREACHABLE, format!("the replica cannot connect to {address}: {why}"))
        .with("agent_address", address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_other_networks_are_routable() {
        for address in ["10.0.0.11", "192.0.2.1", "2001:db8::1", "fd12::1", "::ffff:10.0.0.11"] {
            assert!(is_routable(address.parse().unwrap()), "{address}");
        }
        let ipv4 = ["127.0.0.1", "127.9.9.9", "0.0.0.0", "169.254.0.7", "224.0.0.1", "255.255.255.255"];
        let ipv6 = ["::1", "::", "fe80::1", "ff02::1", "::ffff:127.0.0.1", "::ffff:169.254.0.7"];
        for address in ipv4.into_iter().chain(ipv6) {
            assert!(!is_routable(address.parse().unwrap()), "{address}");
        }
    }
}
