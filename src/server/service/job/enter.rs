//! Implements the two calls behind `remuda enter`. One authorizes its caller, and the other records the agent's reports
//! about the commands that it has started.

use std::time::Instant;

use remuda_registry::lease::Renewal;
use remuda_registry::limits::ENTERED_JOBS_LEVEL;
use remuda_registry::warm::TEAM_LABEL;
use remuda_registry::{Command, Request, SecretHash, Token};
use remuda_wire::convert::lease::{enter_job_from_proto, entered_job_from_proto};
use remuda_wire::{enter, name, reasons, v1};

use crate::access;
use crate::failure::Failure;
use crate::replica::Replica;
use crate::service::lease::not_busy_with_job_error;

/// Checks that the caller may enter a job's current lease, and returns its ticket for the worker's agent.
pub(super) async fn authorize(
    replica: &Replica,
    request: v1::EnterJobRequest,
    deadline: Instant,
) -> Result<v1::EnterJobResponse, Failure> {
    let (worker, secret) = enter_job_from_proto(&request)?;
    replica.node.read_index(deadline).await?;
    let (found, revision) = replica.node.read(|state| {
        let find = || {
            let row = state.worker(&worker)?;
            let lease = row.lease().filter(|lease| lease.job.as_str() == request.job_id)?;
            Some((lease.clone(), row.agent.clone(), state.agent(&row.agent)?.key))
        };
        (find(), state.revision())
    });

    // A caller with neither the secret nor an account must not learn whether the job exists.
    let epoch = found.as_ref().map_or(Token(0), |(lease, ..)| lease.epoch);
    let presented =
        Renewal { worker: worker.clone(), epoch, secret: secret.unwrap_or(SecretHash([0xff; 32])), ttl: None };
    access::check_holder(&replica.node, &[presented], deadline).await?;
    let (lease, agent, key) = found.ok_or_else(|| not_busy_with_job_error(replica, &worker, &request.job_id))?;

    access::caller().record_job(&request.job_id);
    match secret {
        None => access::check_team(&replica.node, &worker.pool, lease.job_labels.get(TEAM_LABEL).map(|it| &**it))?,
        Some(secret) if secret == lease.secret => {}
        Some(_) => return Err(Failure::new(reasons::STALE_LEASE, "the secret belongs to another lease of that job")),
    }
    replica.require_feature_level(ENTERED_JOBS_LEVEL)?;

    Ok(v1::EnterJobResponse {
        header: Some(replica.header(revision, false)),
        epoch: epoch.0,
        agent_id: agent.to_string(),
        ticket: enter::ticket(&key.0, &name::worker_name(&worker), epoch.0).as_bytes().to_vec(),
    })
}

/// Records the state of an entered job.
pub(super) async fn report(
    replica: &Replica,
    request: v1::ReportEnteredJobRequest,
    deadline: Instant,
) -> Result<v1::ReportEnteredJobResponse, Failure> {
    let (worker, epoch, progress) = entered_job_from_proto(&request)?;
    if replica.require_feature_level(ENTERED_JOBS_LEVEL).is_err() {
        // This replica may only be behind.
        replica.node.read_index(deadline).await?;
        replica.require_feature_level(ENTERED_JOBS_LEVEL)?;
    }

    let command = Command::ReportEnteredJob { worker, epoch, progress };
    let done = replica.propose(Request::unmarked(command), deadline).await?;
    Ok(v1::ReportEnteredJobResponse { header: Some(replica.header(done.revision, false)) })
}
