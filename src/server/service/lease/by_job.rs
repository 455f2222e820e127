//! Implements `ReturnWorkerToPool` and `RenewJob`, which identify a lease by its worker and its job's ID.
//!
//! Each call first finds the one lease that the caller means, and then proposes a command with that lease's epoch. The
//! history of ended jobs answers retries, so callers need no request IDs.
//!
//! # Invariants
//! * A call that is repeated within [`REUSED_ID_WINDOW`] of its job's end never affects a later lease.
//! * A call that declares the worker broken or not reusable succeeds only if that declaration has been recorded.

use std::time::Instant;

use remuda_registry::command::ReturnJob;
use remuda_registry::lease::{Declaration, JobOutcome};
use remuda_registry::limits::REUSED_ID_WINDOW;
use remuda_registry::refusal::{LeaseEnd, Refusal};
use remuda_registry::warm::TEAM_LABEL;
use remuda_registry::worker::Cause;
use remuda_registry::{Command, EndedJobFilter, LogTime, Outcome, Request, Revision, Token, WorkerId, row};
use remuda_wire::convert::lease::{renew_job_from_proto, return_to_pool_from_proto};
use remuda_wire::convert::returns::cleaning_wait_to_proto;
use remuda_wire::{name, reasons, v1};

use crate::access::{self, About};
use crate::failure::Failure;
use crate::raft::Rows;
use crate::replica::Replica;
use crate::service::job::find_job;
use crate::service::returns;

/// The number of ended jobs that are looked up per lock of the state.
const JOBS_PER_LOOKUP: usize = 128;

/// Gives a job's worker back to its pool, and waits for the worker's cleaning if the request asks for that.
pub(super) async fn return_worker(
    replica: &Replica,
    request: v1::ReturnWorkerToPoolRequest,
    deadline: Instant,
) -> Result<v1::ReturnWorkerToPoolResponse, Failure> {
    let mut command = return_to_pool_from_proto(&request)?;
    let worker = &command.worker.clone();
    replica.prepare_read(About::Worker(worker), None, deadline).await?;

    let epoch = find_and_authorize_lease(replica, worker, &request.job_id, request.epoch).await?;
    command.epoch = epoch;

    let (declared, was_returned) = replica.node.read(|state| {
        let exit_codes = state.pool(&worker.pool).map(|pool| &pool.spec.faults.exit_codes);
        let by_exit_code = command.exit_code.and_then(|code| exit_codes?.get(&code).copied());
        let last = state.worker(worker).and_then(|row| row.last_lease.as_ref());
        let was_returned = last.is_some_and(|last| last.epoch == epoch && last.cause == Cause::Returned);
        (command.outcome.and(by_exit_code).declares(), was_returned)
    });

    let (revision, new_return) = propose(replica, command, deadline).await?;
    let return_id = match new_return {
        Some(return_id) => return_id,
        None => find_earlier_return(replica, worker, epoch, declared).await?,
    };

    let mut response = v1::ReturnWorkerToPoolResponse {
        header: Some(replica.header(revision, false)),
        return_name: name::return_name(worker, return_id),
        epoch: epoch.0,
        already_returned: new_return.is_none() || (was_returned && declared.is_some()),
        ret: None,
        waiting: None,
    };
    // The return waits for an entered job, which may in turn be waiting for this response.
    let is_deferred = return_id == epoch;
    if request.wait.is_some() || is_deferred {
        let wait = request.wait.filter(|_| !is_deferred);
        let read = v1::GetReturnRequest { name: response.return_name.clone(), read: None, wait };
        // The lease has ended, so a failed read must not claim that the call had no effect.
        response.ret = returns::get(replica, read, deadline).await.map_err(Failure::outcome_unknown)?.ret;
        response.waiting = response.ret.as_ref().and_then(|ret| ret.waiting.clone());
    } else if replica.node.wait_applied(revision, deadline).await.is_ok() {
        response.waiting = replica.node.read(|state| cleaning_wait_to_proto(state, worker, return_id));
    }
    Ok(response)
}

/// Renews a job's lease as its holder would.
pub(super) async fn renew(
    replica: &Replica,
    request: v1::RenewJobRequest,
    deadline: Instant,
) -> Result<v1::RenewJobResponse, Failure> {
    let (worker, ttl) = renew_job_from_proto(&request)?;
    replica.prepare_read(About::Worker(&worker), None, deadline).await?;
    let epoch = find_and_authorize_lease(replica, &worker, &request.job_id, request.epoch).await?;

    let ended = || Failure::from(Refusal::LeaseEnded { worker: worker.clone(), epoch, end: None });
    let renewal = replica.node.read(|state| state.renewal_by_job(&worker, &request.job_id, epoch, ttl));
    let (revision, mut results) = replica.renewals.renew(vec![renewal.ok_or_else(ended)?], deadline).await?;

    match results.pop() {
        Some(result) if result.interrupted => Err(Failure::new(reasons::INTERRUPTED, result.detail)),
        Some(result) if result.refused.is_empty() => {
            Ok(v1::RenewJobResponse { header: Some(replica.header(revision, false)), result: Some(result) })
        }
        _ => Err(ended()),
    }
}

/// Returns the epoch of the running or ended lease that a request means, if the caller may stop its job. `epoch` is
/// zero if the request names none.
async fn find_and_authorize_lease(
    replica: &Replica,
    worker: &WorkerId,
    job_id: &str,
    epoch: u64,
) -> Result<Token, Failure> {
    let epoch = if epoch == 0 { find_epoch(replica, worker, job_id).await? } else { Token(epoch) };
    let (job, _) = find_job(replica, worker, epoch).await?;
    if job.job_id != job_id {
        return Err(not_busy_with_job_error(replica, worker, job_id));
    }

    access::caller().record_job(&job.job_id);
    access::check_team(&replica.node, &worker.pool, job.job_labels.get(TEAM_LABEL).map(String::as_str))?;
    Ok(epoch)
}

/// Looks for the job `job_id` among the running and recently ended jobs of `worker`, and returns the fencing token
/// (epoch) of its lease. Fails if no job or more than one job matches.
async fn find_epoch(replica: &Replica, worker: &WorkerId, job_id: &str) -> Result<Token, Failure> {
    let (mut latest, may_be_reused, mut before, now) = replica.node.read(|state| {
        let now = replica.node.log_time(state);
        let row = state.worker(worker);
        let lease = row.and_then(|row| row.lease()).filter(|lease| lease.job.as_str() == job_id);
        let may_be_reused = row.is_some_and(|row| state.may_have_reused_job_id(row, job_id, now));
        // Jobs that end from now on get higher return IDs, so the running one is not found a second time.
        (lease.map(|lease| lease.epoch), may_be_reused, Token(state.group().next_token), now)
    });
    if let Some(epoch) = latest.filter(|_| may_be_reused) {
        return Err(epoch_needed_error(worker, job_id, epoch));
    }

    let rows = replica.node.rows().await?;
    let filter = EndedJobFilter { job: Some(job_id), pool: Some(worker.pool.as_str()), ..Default::default() };
    'search: loop {
        let return_ids = replica.node.read(|state| state.find_ended_jobs(filter, before, JOBS_PER_LOOKUP));
        let Some(oldest) = return_ids.last() else { break };
        before = *oldest;

        for key in return_ids.into_iter().map(row::ended_job_key) {
            let Some(value) = rows.get(key.clone()).await.map_err(Failure::unreadable)? else { continue };
            let (return_id, ended) = row::decode_ended_job(&key, &value).map_err(Failure::unreadable)?;
            if ended_at(&rows, &ended.worker, return_id).await?.is_some_and(|at| now.since(at) > REUSED_ID_WINDOW) {
                break 'search;
            }
            if ended.worker != *worker || ended.job.as_str() != job_id {
                continue;
            }

            if let Some(epoch) = latest {
                return Err(epoch_needed_error(worker, job_id, epoch));
            }
            latest = Some(ended.epoch);
        }
    }

    latest.ok_or_else(|| not_busy_with_job_error(replica, worker, job_id))
}

/// Returns the time at which a job ended, on the cluster's replicated clock. It is read from the record of the cleaning
/// that followed the job, which `return_id` identifies, and is `None` if that record is gone. The job's own record has
/// only a wall-clock time, which can jump.
async fn ended_at(rows: &Rows, worker: &WorkerId, return_id: Token) -> Result<Option<LogTime>, Failure> {
    let value = rows.get(row::return_key(worker, return_id)).await.map_err(Failure::unreadable)?;
    let row = value.map(|value| row::decode_return(&value)).transpose().map_err(Failure::unreadable)?;
    Ok(row.map(|row| row.began.at))
}

/// Proposes the command that ends a lease and gives its worker back to the pool. Returns the command's revision and the
/// ID of the record that tracks the worker's cleaning. The ID is `None` if the lease had already ended.
async fn propose(
    replica: &Replica,
    command: ReturnJob,
    deadline: Instant,
) -> Result<(Revision, Option<Token>), Failure> {
    let command = Command::ReturnJob(Box::new(command));

    match replica.propose(Request::unmarked(command), deadline).await {
        Ok(done) => match done.outcome {
            Outcome::ReturnBegun { return_id, .. } => Ok((done.revision, Some(return_id))),
            other => Err(Failure::unexpected(&other)),
        },
        Err(Failure { reason, revision: Some(revision), .. })
            if [reasons::LEASE_ENDED, reasons::WORKER_NOT_FOUND].contains(&reason) =>
        {
            // The caller reads how the lease ended from this replica's rows.
            replica.node.wait_applied(revision, deadline).await?;
            Ok((revision, None))
        }
        Err(failure) => Err(failure),
    }
}

/// Finds the earlier return that ended the lease `epoch` of `worker`, and returns the ID of its cleaning record.
///
/// Fails with `LEASE_ENDED` if the lease ended in another way, such as by expiring. It fails in the same way if the
/// caller's declaration, `declared`, has not been recorded for that lease.
async fn find_earlier_return(
    replica: &Replica,
    worker: &WorkerId,
    epoch: Token,
    declared: Option<Declaration>,
) -> Result<Token, Failure> {
    let from = row::return_key(worker, epoch);
    let until = row::return_key(worker, Token(u64::MAX));
    let next = replica.node.rows().await?.scan(from, until, 1).await.map_err(Failure::unreadable)?.pop();
    let next = next.map(|(_, value)| row::decode_return(&value)).transpose().map_err(Failure::unreadable)?;

    let of_lease = next.filter(|next| next.epoch == Some(epoch));
    let is_recorded = |declared| {
        of_lease.as_ref().and_then(|row| row.outcome).and_then(JobOutcome::declares) >= Some(declared)
            || replica
                .node
                .read(|state| state.worker(worker).is_some_and(|row| row.has_recorded_declaration(epoch, declared)))
    };
    let is_dropped = declared.is_some_and(|declared| !is_recorded(declared));

    match of_lease.and_then(|row| Some(LeaseEnd { job: row.job?, cause: row.cause, return_id: row.return_id })) {
        Some(end) if end.cause == Cause::Returned && !is_dropped => Ok(end.return_id),
        end => {
            let mut failure = Failure::from(Refusal::LeaseEnded { worker: worker.clone(), epoch, end });
            if is_dropped {
                failure.message +=
                    &format!("; the declaration was not recorded, so use `remuda worker maintenance {worker}`");
            }
            Err(failure)
        }
    }
}

fn epoch_needed_error(worker: &WorkerId, job_id: &str, latest: Token) -> Failure {
    let message = format!(
        "worker {worker} may recently have run several jobs named {job_id}, so give the epoch; the latest has \
         epoch {latest}"
    );
    Failure::new(reasons::EPOCH_NEEDED, message)
        .with("epoch", latest)
        .about("remuda.v1.Worker", name::worker_name(worker))
}

pub(crate) fn not_busy_with_job_error(replica: &Replica, worker: &WorkerId, job_id: &str) -> Failure {
    let status = replica.node.read(|state| {
        let row = state.worker(worker)?;
        Some(match row.lease() {
            Some(lease) => format!("busy with job {}, whose epoch is {}", lease.job, lease.epoch),
            None => row.state.kind().to_string(),
        })
    });
    let Some(status) = status else { return Refusal::WorkerNotFound { worker: worker.clone() }.into() };

    Failure::new(reasons::JOB_NOT_FOUND, format!("worker {worker} does not have job {job_id}: it is {status}"))
}
