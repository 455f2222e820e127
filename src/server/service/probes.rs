//! Suspended probes of a pool: the operation that resumes one.
//!
//! Never here: when a probe is suspended; the registry decides, and `GetPool` shows it.

use std::time::Instant;

use remuda_registry::Outcome;
use remuda_wire::convert::failure_policy::resume_probe_in;
use remuda_wire::convert::request::marked;
use remuda_wire::v1;

use crate::failure::Failure;
use crate::replica::Replica;

/// Resumes a suspended probe: its results count again.
///
/// # Errors
/// PROBE_NOT_SUSPENDED, and what writes can fail for.
pub async fn resume(
    replica: &Replica,
    request: v1::ResumeProbeRequest,
    deadline: Instant,
) -> Result<v1::ResumeProbeResponse, Failure> {
    let proposal = marked("ResumeProbe", request.request.as_ref(), resume_probe_in(&request))?;
    let done = replica.propose(proposal, deadline).await?;
    match done.outcome {
        Outcome::ProbeResumed { .. } => {
            Ok(v1::ResumeProbeResponse { header: Some(replica.header(done.revision, false)) })
        }
        other => Err(Failure::unexpected(&other)),
    }
}
