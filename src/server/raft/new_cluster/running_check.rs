//! Checks that no replica of the previous cluster is still running.
//!
//! Whether such a replica has a majority is irrelevant. A cluster with a majority can be used as it is, and a replica
//! without one must be stopped first.

use std::time::Duration;

use futures_util::future::join_all;
use remuda_transport::tls_mismatch;
use remuda_wire::raft::v1 as peer;
use tonic::Response;

use super::{FirstReplica, NewClusterError};
use crate::raft::net::channel::{Channels, Purpose};

/// The timeout for probing a replica. One that takes longer is considered stopped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if a replica with data responds at any of these peer endpoints, or if a TLS problem makes it impossible to
/// tell.
pub(super) async fn ensure_none_running(
    replica: &FirstReplica,
    endpoints: impl IntoIterator<Item = &String>,
) -> Result<(), NewClusterError> {
    let channels = &Channels::new(replica.dialer.clone());
    join_all(endpoints.into_iter().map(|endpoint| ensure_not_running(channels, endpoint))).await.into_iter().collect()
}

async fn ensure_not_running(channels: &Channels, endpoint: &str) -> Result<(), NewClusterError> {
    let Ok(mut client) = channels.client(endpoint, Purpose::Node) else { return Ok(()) };
    let call = client.identify(peer::IdentifyRequest::default());
    let Ok(response) = tokio::time::timeout(PROBE_TIMEOUT, call).await else { return Ok(()) };
    let endpoint = endpoint.to_owned();
    match response.map(Response::into_inner) {
        Ok(response) if response.empty => Ok(()),
        Ok(response) => Err(NewClusterError::Alive { endpoint, cluster: response.cluster_id }),
        Err(status) => tls_mismatch(&status).map_or(Ok(()), |why| Err(NewClusterError::Unknown { endpoint, why })),
    }
}
