//! Applies the commands about entered jobs, whose scheduler has started them on the worker's host with `remuda enter`.
//!
//! The agent keeps such a job's lease alive while one of its commands runs, and returns the worker when the job ends.
//! It can also stop the job, so even a lease-only worker needs no handover afterward.
//!
//! A return would kill the job, and may come from the job itself. While a command runs, it is therefore *deferred*
//! until that command has exited. Its ID is the lease's epoch until then.
//!
//! # Invariants
//!
//! * A deferred return delays no other end of the lease, and its declaration survives such an end.

use crate::command::JobProgress;
use crate::event::Note;
use crate::id::{JobId, SecretHash, Token, WorkerId};
use crate::limits;
use crate::model::lease::{DeferredReturn, JobOutcome};
use crate::model::worker::{Cause, Worker, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::time::LogTime;

use super::entry::Entry;
use super::leases::LeaseEndDetails;

impl Entry<'_> {
    pub(super) fn report_entered_job(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        progress: JobProgress,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::ENTERED_JOBS_LEVEL)?;
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        if worker.lease().is_none_or(|lease| lease.epoch != epoch) {
            return Err(Refusal::LeaseEnded { worker: id.clone(), epoch, end: None });
        }

        let mut job = worker.extensions().entered.clone().unwrap_or_default();
        let (exit_code, is_over) = match progress {
            JobProgress::Commands { started, ended, failed: (failed, code) } => {
                // A return must not hide the failure of a command that it has waited for.
                if let Some(deferred) = job.deferred.as_mut().filter(|_| failed > job.failed) {
                    deferred.exit_code = Some(code);
                }
                (job.started, job.ended) = (job.started.max(started), job.ended.max(ended));
                job.failed = job.failed.max(failed);
                (None, job.deferred.is_some() && !job.is_running())
            }
            JobProgress::Exited(code) => (Some(code), true),
            JobProgress::Lost => (None, true),
        };

        let deferred = job.deferred.clone();
        let is_running = job.is_running();
        self.state.change_worker(id, |worker| {
            worker.edit_extensions(|fields| fields.entered = Some(job));
            if let WorkerState::Busy(lease) = &mut worker.state {
                lease.interrupted |= progress == JobProgress::Lost;
            }
        });
        if !is_over {
            if is_running {
                self.extend_entered_lease(id, epoch);
            }
            return Ok(self.state_change_outcome(id));
        }

        let reported = deferred.as_ref().and_then(|it| it.exit_code);
        let exit_code = exit_code.filter(|code| *code != 0).or(reported).or(exit_code);
        let has_failed = progress == JobProgress::Lost
            || exit_code.is_some_and(|code| code != 0)
            || deferred.is_some_and(|it| it.outcome == JobOutcome::Failure);
        let outcome = if has_failed { JobOutcome::Failure } else { JobOutcome::Success };
        let outcome = Some(self.outcome_with_exit_code(id, outcome, exit_code));
        let holder_stopped = !self.has_local_command(self.worker(id)?);
        let details = LeaseEndDetails { outcome, exit_code, holder_stopped, audit: None };
        let return_id = self.end_lease(id, Cause::Returned, details);
        Ok(Outcome::ReturnBegun { worker: id.clone(), return_id })
    }

    /// Returns the earliest time at which a drain or a preemption may end a worker's lease. The agent's extensions of
    /// an entered lease are no promise to its holder, whose own renewals last for the lease's time to live.
    pub(super) fn promised_expiry(&self, worker: &Worker) -> Option<LogTime> {
        let lease = worker.lease()?;
        let is_entered = worker.extensions().entered.is_some();
        Some(if is_entered { lease.deadline.min(self.now() + lease.ttl) } else { lease.deadline })
    }

    /// Claims and extends a lease like a renewal, but leaves the time to live that its holder has chosen.
    fn extend_entered_lease(&mut self, id: &WorkerId, epoch: Token) {
        let wanted = self.now() + limits::ENTERED_JOB_TTL;
        let claims = self.state.change_worker(id, |worker| {
            let wanted = worker.drain.as_ref().map_or(wanted, |drain| wanted.min(drain.deadline));
            let WorkerState::Busy(lease) = &mut worker.state else { unreachable!("the caller has found the lease") };
            if !lease.interrupted {
                lease.deadline = lease.deadline.max(wanted.min(lease.ends_by));
            }
            !std::mem::replace(&mut lease.claimed, true)
        });
        if claims {
            self.emit_worker_note(id, Note::LeaseClaimed { epoch });
        }
    }

    pub(super) fn return_after_exit(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        job: &JobId,
        secret: &SecretHash,
        outcome: JobOutcome,
        exit_code: Option<u8>,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::ENTERED_JOBS_LEVEL)?;
        let is_held = self.worker(id)?.lease().is_some_and(|lease| lease.epoch == epoch && lease.secret == *secret);
        let deferred = is_held.then(|| self.defer_return(id, epoch, outcome, exit_code)).flatten();
        deferred.map_or_else(|| self.begin_return(id, epoch, job, secret, outcome, exit_code), Ok)
    }

    /// Records a return of the worker's current lease for later. Returns `None` if no entered command is running.
    pub(super) fn defer_return(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        outcome: JobOutcome,
        exit_code: Option<u8>,
    ) -> Option<Outcome> {
        let worker = self.state.workers.get(id).filter(|worker| worker.lease().is_some_and(|it| !it.interrupted))?;
        let mut job = worker.extensions().entered.clone().filter(|job| job.is_running())?;

        // As with any return, a later one can only add a declaration.
        let outcome = self.outcome_with_exit_code(id, outcome, exit_code);
        let first = job.deferred.get_or_insert(DeferredReturn { outcome, exit_code });
        first.outcome = first.outcome.and(outcome.declares());

        self.state.change_worker(id, |worker| worker.edit_extensions(|fields| fields.entered = Some(job)));
        Some(Outcome::ReturnBegun { worker: id.clone(), return_id: epoch })
    }

    /// Forgets the entered job of a lease that is ending, and adds what is known about that job to `end`.
    pub(super) fn close_entered_job(&mut self, id: &WorkerId, end: &mut LeaseEndDetails) {
        let Some(job) = self.state.workers.get(id).and_then(|worker| worker.extensions().entered.clone()) else {
            return;
        };

        let worker = self.state.workers.get(id).expect("the worker has an entered job");
        let promised = self.promised_expiry(worker).expect("an entered job has a lease");
        end.holder_stopped |= !self.has_local_command(worker);
        self.state.change_worker(id, |worker| {
            worker.edit_extensions(|fields| fields.entered = None);
            if let WorkerState::Busy(lease) = &mut worker.state {
                lease.deadline = promised;
            }
        });

        if let Some(declared) = job.deferred.and_then(|deferred| deferred.outcome.declares()) {
            end.outcome = Some(end.outcome.unwrap_or(JobOutcome::Failure).and(Some(declared)));
        }
    }
}
