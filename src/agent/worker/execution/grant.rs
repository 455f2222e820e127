//! Waits until the agent learns of the lease that a caller presents. The caller may arrive before the registry's stream
//! of assignments has delivered it.
//!
//! A lease holder can arrive before the watch has delivered its lease. The agent cannot serve it on the caller's claim
//! alone, and cannot reject it just because the lease is not known yet.

use std::sync::Arc;
use std::time::Duration;

use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::reasons;
use remuda_wire::v1;
use tokio::sync::Semaphore;
use tonic::Status;

use super::refusal::refusal_error;
use crate::worker::link::is_refusal;
use crate::worker::state::AssignedLease;
use crate::worker::{WorkerHandle, Workers};

/// The maximum time to wait for the registry's stream of assignments to deliver a lease.
const LEASE_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a lease to appear in the worker's status, once the agent has received the registry's updates up
/// to the log revision that granted it.
const LEASE_PUBLISH_DELAY: Duration = Duration::from_millis(250);

/// Limits concurrent lease lookups in the registry, because they are made on behalf of unauthenticated callers.
static LEASE_LOOKUP_PERMITS: Semaphore = Semaphore::const_new(16);

/// Waits until the lease with the caller's epoch is active on this agent, and returns it. Fails if it is stale or does
/// not appear in time.
pub(super) async fn wait_for_lease(
    workers: &Arc<Workers>,
    handle: &WorkerHandle,
    proof: &LeaseProof,
) -> Result<AssignedLease, Status> {
    let mut status = handle.status();
    let settled = async {
        loop {
            {
                let status = status.borrow_and_update();
                if let Some(lease) = status.lease.as_ref().filter(|lease| lease.epoch == proof.epoch) {
                    return Ok(lease.clone());
                }
                if proof.epoch < status.facts.seen {
                    return Err(stale_epoch_error(proof, status.facts.seen));
                }
            }
            if status.changed().await.is_err() {
                return Err(super::refusal::agent_stopping_error());
            }
        }
    };

    let mut watched = workers.context().watched_revision.subscribe();
    let watch_passed_grant = async {
        if proof.granted_revision == 0
            || watched.wait_for(|revision| *revision >= proof.granted_revision).await.is_err()
        {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LEASE_PUBLISH_DELAY).await;
    };

    tokio::select! {
        settled = settled => return settled,
        () = watch_passed_grant => {}
        () = tokio::time::sleep(LEASE_ARRIVAL_TIMEOUT) => {}
    }
    Err(look_up_lease(workers, proof).await)
}

/// Asks the registry about a lease that a caller presents but the agent does not know. Returns a stale-lease error if
/// it is not the worker's current lease, and a retryable error if it is or the lookup fails.
///
/// The result is an error even if the registry confirms the lease, because only the watch delivers the data needed to
/// serve it.
async fn look_up_lease(workers: &Arc<Workers>, proof: &LeaseProof) -> Status {
    let Ok(_permit) = LEASE_LOOKUP_PERMITS.try_acquire() else { return lease_not_seen_yet_error(proof) };
    let read = v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 };
    let request = v1::GetLeaseRequest { worker: proof.worker.clone(), read: Some(read) };
    match workers.context().link.ask_once(request).await {
        Ok(response) => match response.lease {
            Some(lease) if lease.epoch == proof.epoch => lease_not_seen_yet_error(proof),
            Some(lease) => stale_epoch_error(proof, lease.epoch),
            None => stale_epoch_error(proof, 0),
        },
        Err(error) if is_refusal(&error) => {
            tracing::debug!(worker = proof.worker, reason = error.reason(), "the registry knows of no such lease");
            stale_epoch_error(proof, 0)
        }
        Err(_) => lease_not_seen_yet_error(proof),
    }
}

/// Returns the error for an epoch that is not the worker's current lease. `newer_token` is the fencing token of the
/// later lease or cleaning run that replaced it, or zero if the worker has no lease.
pub(super) fn stale_epoch_error(proof: &LeaseProof, newer_token: u64) -> Status {
    let message = format!("the lease with epoch {} is not the worker's current lease", proof.epoch);
    let presented = proof.epoch.to_string();
    let current = newer_token.to_string();
    let facts = [("worker", proof.worker.as_str()), ("presented", &presented), ("current", &current)];
    refusal_error(reasons::STALE_LEASE, &message, &facts)
}

/// Returns the retryable error for a lease that may be valid but that the agent has not seen yet.
pub(super) fn lease_not_seen_yet_error(proof: &LeaseProof) -> Status {
    let message = "the agent has not heard of this lease yet; try again";
    refusal_error(reasons::GRANT_NOT_SEEN, message, &[("worker", &proof.worker)])
}
