//! Looks whether a replica of the cluster before still runs.
//!
//! Never here: whether it has a majority. One that has can be used as it is, and one that has none must be stopped first.

use std::time::Duration;

use futures_util::future::join_all;
use remuda_transport::misfit;
use remuda_wire::raft::v1 as peer;
use tonic::Response;

use super::{FirstReplica, NewClusterError};
use crate::raft::net::channel::{Channels, Purpose};

/// A replica that takes longer counts as stopped.
const ANSWER: Duration = Duration::from_secs(2);

/// Fails where a replica with data answers at one of these peer endpoints, or may do so.
pub(super) async fn check_none(
    replica: &FirstReplica,
    endpoints: impl IntoIterator<Item = &String>,
) -> Result<(), NewClusterError> {
    let channels = &Channels::new(replica.dialer.clone());
    join_all(endpoints.into_iter().map(|endpoint| ask(channels, endpoint))).await.into_iter().collect()
}

async fn ask(channels: &Channels, endpoint: &str) -> Result<(), NewClusterError> {
    let Ok(mut client) = channels.client(endpoint, Purpose::Node) else { return Ok(()) };
    let call = client.identify(peer::IdentifyRequest::default());
    let Ok(answer) = tokio::time::timeout(ANSWER, call).await else { return Ok(()) };
    let endpoint = endpoint.to_owned();
    match answer.map(Response::into_inner) {
        Ok(answer) if answer.empty => Ok(()),
        Ok(answer) => Err(NewClusterError::Alive { endpoint, cluster: answer.cluster_id }),
        Err(status) => misfit(&status).map_or(Ok(()), |why| Err(NewClusterError::Unknown { endpoint, why })),
    }
}
