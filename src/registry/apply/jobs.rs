//! Records ended jobs, and applies the commands that relabel a job, stop it, or give another account access to it. The
//! server authorizes these commands before it proposes them.

use std::sync::Arc;

use crate::event::Note;
use crate::id::{JobId, PoolId, SecretHash, Token, WorkerId};
use crate::limits;
use crate::model::job::{ACQUIRED_AS_LABEL, EndedJob, HOST_LABEL, JobEnd, LiveJob, Visit, Visitor};
use crate::model::lease::{JobOutcome, REMOTE_COMMAND_LABEL};
use crate::model::worker::{AuditInfo, Cause, WorkerState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::scheduling::affinity::TEAM_LABEL;
use crate::scheduling::selector::Labels;
use crate::store::job_ids::hash_job_id;
use crate::violation::Violations;

use super::entry::{Entry, validate_actor_and_reason};
use super::leases::{LeaseEndDetails, stale_lease_refusal};

impl Entry<'_> {
    /// Builds the history row for the job whose lease is about to end. Returns `None` if the grant was cancelled before
    /// any client used it, or if the cluster's feature level has no job history.
    pub(super) fn ended_job(&self, id: &WorkerId, cause: Cause, ending: &LeaseEndDetails) -> Option<EndedJob> {
        if self.state.feature_level() < limits::JOBS_LEVEL || (cause == Cause::Returned && ending.outcome.is_none()) {
            return None;
        }
        let worker = self.state.workers.get(id)?;
        let lease = worker.lease()?;

        let was_preempted = worker.is_making_way() && ending.outcome == Some(JobOutcome::Failure);
        let preemption = worker.drain.as_ref().map(|drain| &drain.audit).filter(|_| was_preempted);
        let stopped_by = ending.audit.as_ref().filter(|_| cause != Cause::Returned);
        // A client that died while it waited never learned of its worker, so its job's ID stays free.
        let was_never_claimed = !lease.claimed && cause == Cause::LeaseExpired && self.spec(id).has_unique_job_ids();
        let outcome = if was_never_claimed { Some(JobOutcome::NotStarted) } else { ending.outcome };
        let end = match stopped_by.or(preemption) {
            Some(audit) => JobEnd::Stopped { actor: audit.actor.clone(), reason: audit.reason.clone() },
            None => JobEnd::from_lease_end(lease, cause, (outcome, ending.exit_code), worker.session.is_some()),
        };

        let cuts_command_short = self.has_feature_level(limits::HOLDERS_LEVEL)
            && lease.job_labels.contains_key(REMOTE_COMMAND_LABEL)
            && (ending.audit.is_some() || ending.exit_code.is_none());
        let (end, exit_code) = if end == JobEnd::Succeeded && cuts_command_short {
            let actor = ending.audit.as_ref().map_or(&lease.holder, |audit| &audit.actor).clone();
            (JobEnd::Stopped { actor, reason: "its worker was returned".into() }, None)
        } else {
            (end, ending.exit_code)
        };

        Some(EndedJob {
            job: lease.job.clone(),
            worker: id.clone(),
            epoch: lease.epoch,
            end,
            exit_code,
            holder: lease.holder.clone(),
            labels: lease.job_labels.clone(),
            agent: worker.agent.clone(),
            host: self.state.labels(worker).get(HOST_LABEL).cloned(),
            granted_in: lease.granted.revision,
            began_wall_ms: lease.granted.wall_ms,
            ended_wall_ms: self.moment.wall_ms,
            took: self.moment.since(lease.granted),
        })
    }

    /// Refuses a job ID that the job's team has used, if the pool sets `lease.unique_job_ids`. The holder of a running
    /// lease may use that lease's ID again, if it gives the lease's epoch as `own_lease`.
    pub(super) fn check_job_id(
        &self,
        pool: &PoolId,
        job: &JobId,
        labels: &Labels,
        own_lease: Option<Token>,
    ) -> Result<(), Refusal> {
        if !self.state.index.job_ids.contains_key(pool) {
            return Ok(());
        }

        let id = hash_job_id(pool, job.as_str(), labels);
        let is_own = own_lease.is_some_and(|epoch| self.state.lease_has_job_id(pool, id, epoch));
        match self.state.job_id_user(pool, id).filter(|_| !is_own) {
            Some(by) => Err(Refusal::JobIdUsed { pool: pool.clone(), job: job.clone(), by }),
            None => Ok(()),
        }
    }

    pub(super) fn describe_job(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        secret: &SecretHash,
        job: Option<&JobId>,
        new_labels: &Labels,
    ) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::JOBS_LEVEL)?;
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        let lease = worker.lease().filter(|lease| lease.epoch == epoch && lease.secret == *secret);
        let lease = lease.ok_or_else(|| stale_lease_refusal(worker, epoch, secret))?;

        // These labels cannot change, because permissions, caches and the return depend on them.
        let fixed = [TEAM_LABEL, &self.spec(id).faults.job_key, ACQUIRED_AS_LABEL];
        let mut labels = Labels::clone(&lease.job_labels);
        let sharing = &self.spec(id).placement.sharing;
        let protects_sharing = sharing.is_set() && self.state.feature_level() >= limits::SHARING_LABELS_LEVEL;
        for (key, value) in new_labels.iter().filter(|(key, _)| !fixed.contains(&&***key)) {
            let before = protects_sharing.then(|| labels.clone());
            labels.insert(key.clone(), value.clone());
            if let Some(before) = before.filter(|before| sharing.is_escaped_by(before, &labels)) {
                labels = before;
            }
        }

        let job = job.unwrap_or(&lease.job).clone();
        if job != lease.job {
            labels.entry(ACQUIRED_AS_LABEL.into()).or_insert_with(|| lease.job.0.clone());
        }

        let mut violations = Violations::default();
        violations.check_name("job", job.as_str(), limits::ID_BYTES_MAX);
        violations.check_at_most("job_labels", labels.len(), limits::LABELS_MAX + 2);
        violations.into_result()?;
        self.check_job_id(&id.pool, &job, &labels, Some(epoch))?;

        if job != lease.job || labels != *lease.job_labels {
            let labels = Arc::new(labels);
            self.state.index_job_ids_of_lease(id, false);
            self.state.change_worker(id, |worker| {
                if let WorkerState::Busy(lease) = &mut worker.state {
                    (lease.job, lease.job_labels) = (job.clone(), labels.clone());
                }
            });
            self.state.index_job_ids_of_lease(id, true);
            self.emit_worker_note(id, Note::JobDescribed { epoch, job, labels });
        }
        Ok(Outcome::JobDescribed { worker: id.clone(), epoch })
    }

    pub(super) fn stop_job(&mut self, job: &LiveJob, actor: &Arc<str>, reason: &Arc<str>) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::JOBS_LEVEL)?;
        validate_actor_and_reason(actor, reason)?;
        let (id, epoch) = match job {
            LiveJob::Waiting(waiter) => return self.cancel_waiter(*waiter),
            LiveJob::Running(id, epoch) => (&self.state.intern_worker_id(id), *epoch),
        };
        let worker = self.worker_with_current_token(id, epoch)?;
        worker.lease().ok_or_else(|| Refusal::WrongState { worker: id.clone(), state: worker.state.kind() })?;
        let audit = Some(AuditInfo { actor: actor.clone(), reason: reason.clone(), at: self.now() });
        self.end_lease(id, Cause::Revoked, LeaseEndDetails { audit, ..LeaseEndDetails::default() });
        Ok(Outcome::LeaseEnded { worker: id.clone(), epoch, cause: Cause::Revoked })
    }

    pub(super) fn visit_job(&mut self, id: &WorkerId, job: &JobId, visitor: &Visitor) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::JOBS_LEVEL)?;
        validate_actor_and_reason(&visitor.actor, "")?;
        let id = &self.state.intern_worker_id(id);
        self.worker(id)?;
        let mut visits = self.state.visits(id).to_vec();
        if visits.len() >= limits::VISITS_PER_WORKER_MAX {
            // Evict expired visits first, then read-only ones: a reader can ask again and continue, but a shell would
            // be closed.
            let now = self.now();
            let evicted = (0..visits.len()).min_by_key(|at| (!visits[*at].has_ended(now), visits[*at].visitor.enters));
            visits.remove(evicted.unwrap_or(0));
        }
        visits.push(Visit { visitor: visitor.clone(), began: self.moment });
        self.state.visits.put(id.clone(), visits);
        let Visitor { epoch, actor, enters, .. } = visitor.clone();
        self.emit_worker_note(id, Note::JobVisited { epoch, job: job.clone(), actor, enters });
        Ok(Outcome::JobVisited { worker: id.clone(), epoch })
    }
}
