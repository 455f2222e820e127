//! The `remuda cluster add` and `remuda cluster remove` commands, which change the cluster's membership.
//!
//! The leader decides whether a change is safe.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use remuda_client::{CallOptions, Client, Error};
use remuda_wire::reasons;
use remuda_wire::v1::{
    AddReplicaRequest, AddReplicaResponse, GetClusterStatusRequest, GetClusterStatusResponse, RemoveReplicaRequest,
};

use super::has_leader_view;
use crate::args::{AddReplicaArgs, Context, RemoveReplicaArgs};
use crate::error::Failure;
use crate::output;
use crate::output::streams::print_note;

/// The timeout of one attempt to add or remove replicas. It leaves time to reach a replica that has just started, and
/// to commit two Raft log entries.
const MEMBERSHIP_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// The total timeout of a membership change. Removing the leader takes a leadership transfer and a retry at its
/// successor.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long to wait for a new replica to become reachable. It may still be starting, or its name may not be in DNS yet.
const NEW_REPLICA_REACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which new replicas are polled while they start or catch up.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn membership_change_timeouts() -> CallOptions {
    CallOptions { total: MEMBERSHIP_CHANGE_TIMEOUT, attempt: MEMBERSHIP_ATTEMPT_TIMEOUT, ..CallOptions::default() }
        .with_effect()
}

pub(crate) async fn add_replicas(context: &Context, args: AddReplicaArgs) -> Result<(), Failure> {
    let client = context.client()?;
    let request = AddReplicaRequest { peer_endpoints: args.replicas };
    if args.no_wait {
        return output::print(
            context.output,
            &client.request_with(membership_change_timeouts(), request).await?.answer,
        );
    }
    let added = add_when_reachable(&client, request).await?;
    wait_until_voters(&client, &added.replica_ids).await?;
    output::print(context.output, &added)
}

/// Asks the leader to add the replicas, retrying while any of them is unreachable.
async fn add_when_reachable(client: &Client, request: AddReplicaRequest) -> Result<AddReplicaResponse, Error> {
    let deadline = Instant::now() + NEW_REPLICA_REACHABLE_TIMEOUT;
    let mut notified = false;
    loop {
        match client.request_with(membership_change_timeouts(), request.clone()).await {
            Err(error) if error.is(reasons::REPLICA_UNREACHABLE.name) && Instant::now() < deadline => {
                if !notified {
                    print_note(format_args!(
                        "{}; waiting up to {} seconds for it",
                        error.message(),
                        NEW_REPLICA_REACHABLE_TIMEOUT.as_secs()
                    ));
                    notified = true;
                }
            }
            answered => return answered.map(|answered| answered.answer),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the given replicas are voters. The leader promotes them automatically.
async fn wait_until_voters(client: &Client, ids: &[u64]) -> Result<(), Failure> {
    let mut notified = false;
    let mut members = BTreeSet::new();
    loop {
        let status = client.request(GetClusterStatusRequest {}).await?;
        if all_are_voters(&status, ids) {
            return Ok(());
        }
        if let Some(id) = find_removed_member(&status, &members) {
            return Err(Failure::other(format!("replica {id} was removed from the cluster before it became a voter")));
        }
        members.extend(status.replicas.iter().map(|replica| replica.id).filter(|id| ids.contains(id)));
        if !notified {
            print_note(
                "added; waiting until the new replicas have caught up and become voters (this continues if you \
                 interrupt the command)",
            );
            notified = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns one of the replica IDs in `members` that is no longer in the cluster, if any. Returns `None` unless `status`
/// reflects the leader's view, because a follower may not know about a new member yet.
fn find_removed_member(status: &GetClusterStatusResponse, members: &BTreeSet<u64>) -> Option<u64> {
    let is_gone = |id: &&u64| status.replicas.iter().all(|replica| replica.id != **id);
    members.iter().find(is_gone).copied().filter(|_| has_leader_view(status))
}

fn all_are_voters(status: &GetClusterStatusResponse, ids: &[u64]) -> bool {
    let votes = |id: &u64| {
        let mut replicas = status.replicas.iter();
        replicas
            .any(|replica| replica.id == *id && ["LEADER", "FOLLOWER", "CANDIDATE"].contains(&replica.role.as_str()))
    };
    ids.iter().all(votes)
}

pub(crate) async fn remove_replica(context: &Context, args: RemoveReplicaArgs) -> Result<(), Failure> {
    let client = context.client()?;
    // The cluster accepts any ID, so that a removal can be retried.
    let id = find_replica_id(&client.request(GetClusterStatusRequest {}).await?, &args.replica)?;
    let answered = client.request_with(membership_change_timeouts(), RemoveReplicaRequest { id }).await?;
    output::print(context.output, &answered.answer)
}

/// Returns the ID of the member whose ID or peer endpoint is `name`.
fn find_replica_id(status: &GetClusterStatusResponse, name: &str) -> Result<u64, Failure> {
    let found = status.replicas.iter().find(|replica| replica.peer_endpoint == name || name.parse() == Ok(replica.id));
    found.map(|replica| replica.id).ok_or_else(|| {
        let known: Vec<_> = status.replicas.iter().map(|it| format!("{} ({})", it.id, it.peer_endpoint)).collect();
        Failure::NotFound(format!(
            "no replica has the id or peer endpoint {name}; the replicas are {}",
            known.join(", ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use remuda_wire::v1::{Replica, ResponseHeader};

    use super::*;

    fn status() -> GetClusterStatusResponse {
        let replica = |id, role: &str| Replica {
            id,
            role: role.into(),
            peer_endpoint: format!("r-{id}:7401"),
            client_endpoint: format!("r-{id}:7400"),
            ..Default::default()
        };
        let replicas = vec![replica(1, "LEADER"), replica(1_342, "FOLLOWER"), replica(1_350, "LEARNER")];
        GetClusterStatusResponse { replicas, ..Default::default() }
    }

    #[test]
    fn a_learner_has_no_vote_yet() {
        assert!(all_are_voters(&status(), &[1, 1_342]));
        assert!(!all_are_voters(&status(), &[1_342, 1_350]) && !all_are_voters(&status(), &[7]));
    }

    #[test]
    fn trusts_only_the_leader_about_removed_replicas() {
        let status_from = |served_by| GetClusterStatusResponse {
            leader_id: 1,
            header: Some(ResponseHeader { served_by, ..Default::default() }),
            ..status()
        };
        let members = [1_350, 1_360].into();
        assert_eq!(find_removed_member(&status_from(1), &members), Some(1_360));
        assert_eq!(find_removed_member(&status_from(1_342), &members), None);
        assert_eq!(find_removed_member(&status_from(1), &[1_350].into()), None);
    }

    #[test]
    fn a_replica_is_found_by_its_peer_endpoint() {
        assert_eq!(find_replica_id(&status(), "r-1342:7401").unwrap(), 1_342);
        assert_eq!(find_replica_id(&status(), "1350").unwrap(), 1_350);
        assert_eq!(find_replica_id(&status(), "3").unwrap_err().status(), 3, "a position is not an id");
        let error = find_replica_id(&status(), "r-1342:7400").unwrap_err();
        assert_eq!(error.status(), 3, "a client endpoint does not match");
    }
}
