//! Checks that a caller may access a command, because it holds the lease or was granted temporary access to the job.
//!
//! ```text
//!   epoch of the open lease ─────> does the secret's SHA-256 match? ──> served
//!   epoch below the latest seen ─> STALE_LEASE, naming the newer token
//!   epoch above the latest seen ─> wait up to 5 s for the watch to deliver it
//!                                  └─ then ask with a linearizable GetLease. Same epoch: UNAVAILABLE (the watch is
//!                                     behind). Different epoch: STALE_LEASE.
//! ```

use std::sync::Arc;

use remuda_wire::agent::v1::LeaseProof;
use remuda_wire::reasons;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::check::ExecutionRef;
use super::refusal::{job_interrupted_error, not_found_error, refusal_error};
use super::visits::Visit;
use super::{Executions, execution_state, grant, record_job_in_span};
use crate::host::LeasePaths;
use crate::supervisor::ExecutionState;
use crate::worker::WorkerHandle;
use crate::worker::state::AssignedLease;

/// An execution that the caller is authorized to access.
pub(super) struct AuthorizedExecution {
    pub(super) execution: LeasePaths,
    /// The temporary access (visit) that the cluster granted to the caller, or `None` if the caller holds the lease.
    pub(super) visit: Option<Arc<Visit>>,
}

impl Executions {
    /// Checks that the caller holds this lease or was granted temporary access to its job, and returns the execution
    /// that the request refers to.
    pub(super) async fn authorize(
        &self,
        ExecutionRef { proof, id }: ExecutionRef<'_>,
        assigned: &AssignedLease,
    ) -> Result<AuthorizedExecution, Status> {
        record_job_in_span(&proof.worker, &assigned.job_id);
        let visit = self.verify_visitor_access(proof).await?;
        let visitor_id = match &visit {
            Some(visit) => Some(visit.execution_id(id)?),
            None => check_secret(proof, &assigned.secret_sha256).map(|()| None)?,
        };
        Ok(AuthorizedExecution {
            execution: self.lease(&proof.worker, proof.epoch, visitor_id.as_deref().or(id))?,
            visit,
        })
    }

    /// Checks that the caller may access a command of the worker's currently active lease.
    pub(super) async fn authorize_active_lease(
        &self,
        execution_ref: ExecutionRef<'_>,
    ) -> Result<(&WorkerHandle, AssignedLease, AuthorizedExecution), Status> {
        let handle = self.handle(execution_ref.proof)?;
        let assigned = grant::wait_for_lease(&self.workers, handle, execution_ref.proof).await?;
        let reached = self.authorize(execution_ref, &assigned).await?;
        if assigned.interrupted {
            return Err(job_interrupted_error(execution_ref.proof));
        }
        Ok((handle, assigned, reached))
    }

    /// Checks that the caller may access a command of the worker's currently active lease, and that the command has
    /// been started.
    pub(super) async fn authorize_started_execution(
        &self,
        execution_ref: ExecutionRef<'_>,
    ) -> Result<LeasePaths, Status> {
        let (.., AuthorizedExecution { execution, .. }) = self.authorize_active_lease(execution_ref).await?;
        if execution_state(&execution).await? == ExecutionState::None {
            return Err(not_found_error(execution_ref.proof));
        }
        Ok(execution)
    }

    /// Checks that the caller may read a command of the worker's active lease or of its most recent one, whose output
    /// may still exist.
    pub(super) async fn authorize_read(&self, execution_ref: ExecutionRef<'_>) -> Result<AuthorizedExecution, Status> {
        let handle = self.handle(execution_ref.proof)?;
        let last = handle.status().borrow().last.clone().filter(|last| last.epoch == execution_ref.proof.epoch);
        let assigned = match last {
            Some(assigned) => assigned,
            None => grant::wait_for_lease(&self.workers, handle, execution_ref.proof).await?,
        };
        self.authorize(execution_ref, &assigned).await
    }
}

/// Checks that the secret in `proof` has the hash that is stored with the lease.
pub(super) fn check_secret(proof: &LeaseProof, secret_sha256: &[u8]) -> Result<(), Status> {
    let hash: [u8; 32] = Sha256::digest(&proof.secret).into();
    if hash[..] == *secret_sha256 {
        return Ok(());
    }
    let message = "the secret does not belong to this lease";
    Err(refusal_error(reasons::WRONG_SECRET, message, &[("worker", &proof.worker)]))
}
