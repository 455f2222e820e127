//! Connects to a single URL, such as that of an agent, without an endpoint set.

use remuda_transport::Dialer;
use remuda_wire::execution_endpoint::ExecutionEndpoint;
use tonic::transport::Channel;

use super::limits;
use crate::error::Error;
use crate::route::{EndpointConnector, normalize_url};

/// Creates a gRPC channel to `url` that connects on first use. Must be called within a Tokio runtime.
///
/// If the URL names an agent's certificate, as a lease's execution endpoint does, the channel uses TLS and accepts only
/// that certificate. Otherwise it uses plain text.
///
/// # Errors
/// Returns `INVALID_FIELD` if `url` is not a valid URL.
pub fn channel(url: &str) -> Result<Channel, Error> {
    Ok(agent_route(url)?.connect())
}

/// Returns the settings for a direct connection to the agent at `url`.
pub(crate) fn agent_route(url: &str) -> Result<EndpointConnector, Error> {
    let route = match ExecutionEndpoint::parse(url) {
        Some(ExecutionEndpoint { address, certificate: Some(certificate) }) => {
            EndpointConnector::new(&normalize_url(&address, true), Some(&Dialer::to_certificate(certificate)))
        }
        _ => EndpointConnector::new(&normalize_url(url, false), None),
    };
    let mut route = route?;
    route.endpoint = route.endpoint.max_frame_size(limits::MAX_FRAME_SIZE);
    Ok(route)
}
