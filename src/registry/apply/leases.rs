//! Applies the commands that renew, return and end leases.
//!
//! A lease is ended by its holder, by a caller who may stop its job or by its deadline. For deadlines, `due` finds the
//! expired leases and the leader proposes their end. The job itself is stopped by the cleaning run that follows.
//!
//! # Invariants
//!
//! * However a lease ends, its worker moves to Cleaning. A later request for that lease is refused and told what
//!   superseded it. The exceptions are a return that a lease-only worker waits for (see `handover.rs`), and a second
//!   return with a new declaration (see `obligations.rs`).
//! * A renewal never extends a lease past `lease.max` or a drain's deadline, and never shortens it.

use crate::command::ReturnJob;
use crate::event::Note;
use crate::id::{JobId, SecretHash, Token, WorkerId};
use crate::limits;
use crate::model::lease::{JobOutcome, Lease, Renewal};
use crate::model::pool::bounds;
use crate::model::request::Record;
use crate::model::worker::{AuditInfo, Cause, EndedLease, Step, Worker, WorkerState};
use crate::outcome::{GrantedRenewal, Outcome};
use crate::refusal::{LeaseEnd, Refusal};
use crate::store::state::State;
use crate::time::Millis;

use super::cleaning::CleaningStartDetails;
use super::entry::{Entry, validate_actor_and_reason};

/// The job's result and the operator details that accompany the end of a lease.
#[derive(Default)]
pub(super) struct LeaseEndDetails {
    pub(super) outcome: Option<JobOutcome>,
    pub(super) exit_code: Option<u8>,
    pub(super) audit: Option<AuditInfo>,
    /// Whether the holder is known to have stopped using the worker. If not, and the agent cannot stop the job itself,
    /// the cleaning is delayed to give the holder time to stop.
    pub(super) holder_stopped: bool,
}

impl LeaseEndDetails {
    /// Returns the details of a lease that its own holder gives up.
    pub(super) fn by_holder() -> Self {
        Self { holder_stopped: true, ..Self::default() }
    }
}

impl State {
    /// Returns the renewal that the holder of a running lease would send, for a caller that lacks its secret. Returns
    /// `None` unless `job` holds `worker` with this `epoch`. The server must check that the caller may stop the job.
    pub fn renewal_by_job(&self, worker: &WorkerId, job: &str, epoch: Token, ttl: Option<Millis>) -> Option<Renewal> {
        let lease = self.worker(worker)?.lease().filter(|lease| lease.epoch == epoch && lease.job.as_str() == job)?;
        Some(Renewal { worker: worker.clone(), epoch, secret: lease.secret, ttl })
    }

    /// Returns the refusal that a renewal would get because its lease does not exist, or `None` if the lease exists.
    pub fn missing_lease_refusal(&self, renewal: &Renewal) -> Option<Refusal> {
        let Some(worker) = self.worker(&renewal.worker) else {
            return Some(Refusal::WorkerNotFound { worker: renewal.worker.clone() });
        };

        let exists = worker.lease().is_some_and(|lease| lease.epoch == renewal.epoch && lease.secret == renewal.secret);
        (!exists).then(|| stale_lease_refusal(worker, renewal.epoch, &renewal.secret))
    }
}

impl Entry<'_> {
    pub(super) fn renew_leases(&mut self, renewals: &[Renewal]) -> Outcome {
        Outcome::Renewed { results: renewals.iter().map(|renewal| self.renew_lease(renewal)).collect() }
    }

    fn renew_lease(&mut self, renewal: &Renewal) -> Result<GrantedRenewal, Refusal> {
        let Renewal { worker, epoch, secret, ttl } = renewal;
        let id = &self.state.intern_worker_id(worker);
        let worker = self.worker(id)?;
        let lease = worker.lease().filter(|lease| lease.epoch == *epoch && lease.secret == *secret);
        let Some(lease) = lease else {
            return Err(stale_lease_refusal(worker, *epoch, secret));
        };
        if lease.interrupted {
            let deadline = worker.lease_ends_at().expect("a leased worker has a lease deadline");
            return Err(Refusal::Interrupted { worker: id.clone(), epoch: *epoch, deadline });
        }

        let asked = ttl.map(|ttl| ttl.max(bounds::LEASE_TTL_MIN).min(bounds::LEASE_TTL_MAX));
        let ttl = self.state.effective_lease_ttl(&id.pool, &lease.job_labels, asked.unwrap_or(lease.ttl));
        let drain_at = worker.drain.as_ref().map(|drain| drain.deadline);
        let wanted = (self.now() + ttl).min(lease.ends_by);
        // Never move the deadline back, because an earlier response promised it to the holder.
        let granted = drain_at.map_or(wanted, |at| wanted.min(at)).max(lease.deadline);

        // The agent's extensions of an entered lease are no promise to its holder.
        let is_entered = worker.extensions().entered.is_some();
        let claims = !lease.claimed;
        let agent_silent = worker.session.is_none();
        let request = lease.request.clone().filter(|request| lease.renewed_at.is_none() && !request.is_of_job());
        let now = self.now();
        self.state.change_worker(id, |worker| {
            if let WorkerState::Busy(lease) = &mut worker.state {
                lease.ttl = ttl;
                lease.deadline = granted;
                lease.claimed = true;
                lease.renewed_at = Some(now);
            }
        });
        self.schedule_outcome_expiry(request.as_ref());
        if claims {
            self.emit_worker_note(id, Note::LeaseClaimed { epoch: *epoch });
        }

        let granted = if is_entered { wanted } else { granted };
        let deadline = drain_at.map_or(granted, |at| granted.min(at));
        let granted = deadline.since(now);
        Ok(GrantedRenewal { worker: id.clone(), epoch: *epoch, granted, deadline, agent_silent, drain_at })
    }

    /// Gives the leases of a queued acquire their full time to live, because a replica is about to deliver them. Unlike
    /// a renewal, this does not show that the client has received them, so it can still cancel the acquire.
    pub(super) fn claim_grants(&mut self, leases: &[(WorkerId, Token)]) -> Result<Outcome, Refusal> {
        self.require_feature_level(limits::HOLDERS_LEVEL)?;
        let now = self.now();
        for (id, epoch) in leases.iter().take(limits::COUNT_MAX as usize) {
            let Some(worker) = self.state.workers.get(id) else { continue };
            let unclaimed = worker.lease().filter(|it| it.epoch == *epoch && !it.claimed && !it.interrupted);
            let Some(lease) = unclaimed else { continue };
            let ttl = self.state.effective_lease_ttl(&id.pool, &lease.job_labels, lease.ttl);
            let last = worker.drain.as_ref().map_or(lease.ends_by, |drain| drain.deadline.min(lease.ends_by));

            let id = &self.state.intern_worker_id(id);
            self.state.change_worker(id, |worker| {
                if let WorkerState::Busy(lease) = &mut worker.state {
                    (lease.deadline, lease.claimed) = (lease.deadline.max(last.min(now + ttl)), true);
                }
            });
            self.emit_worker_note(id, Note::LeaseClaimed { epoch: *epoch });
        }
        Ok(Outcome::GrantsClaimed)
    }

    pub(super) fn begin_return(
        &mut self,
        id: &WorkerId,
        epoch: Token,
        job: &JobId,
        secret: &SecretHash,
        outcome: JobOutcome,
        exit_code: Option<u8>,
    ) -> Result<Outcome, Refusal> {
        let is_missed = outcome == JobOutcome::AgentUnreachable;
        if is_missed {
            self.require_feature_level(limits::MISSED_JOBS_LEVEL)?;
        }
        let outcome = if is_missed { JobOutcome::NotStarted } else { outcome };
        if outcome == JobOutcome::NotStarted {
            self.require_feature_level(limits::AVAILABILITY_LEVEL)?;
        }

        let id = &self.state.intern_worker_id(id);
        let worker = self.worker(id)?;
        let lease = worker.lease();
        let is_its_job = |lease: &Lease| lease.job == *job || self.state.acquired_as(lease) == *job;
        let held = lease.is_some_and(|lease| lease.epoch == epoch && is_its_job(lease) && lease.secret == *secret);
        let outcome = self.outcome_with_exit_code(id, outcome, exit_code);

        if !held {
            let refusal = stale_lease_refusal(worker, epoch, secret);
            let was_holder = matches!(refusal, Refusal::LeaseEnded { .. });
            let return_id = was_holder.then(|| {
                self.accept_late_return(id, epoch, outcome).or_else(|| self.accept_second_return(id, epoch, outcome))
            });
            let return_id = return_id.flatten().ok_or(refusal)?;
            return Ok(Outcome::ReturnBegun { worker: id.clone(), return_id });
        }

        if is_missed {
            self.record_unreachable_agent(id);
        }
        let details = LeaseEndDetails { outcome: Some(outcome), exit_code, ..LeaseEndDetails::by_holder() };
        let return_id = self.end_lease(id, Cause::Returned, details);
        Ok(Outcome::ReturnBegun { worker: id.clone(), return_id })
    }

    /// Gives a worker back to its pool on behalf of a caller that lacks the lease's secret. The server has already
    /// checked that the caller may stop the job.
    pub(super) fn return_job(&mut self, request: &ReturnJob) -> Result<Outcome, Refusal> {
        let ReturnJob { epoch, exit_code, work_stopped, .. } = *request;
        self.require_feature_level(limits::SCHEDULERS_LEVEL)?;
        validate_actor_and_reason(&request.actor, "")?;

        let id = &self.state.intern_worker_id(&request.worker);
        let is_held = self.worker(id)?.lease().is_some_and(|lease| lease.epoch == epoch);
        let outcome = self.outcome_with_exit_code(id, request.outcome, exit_code);
        let actor = request.actor.clone();

        if !is_held {
            let return_id = work_stopped.then(|| self.accept_late_return(id, epoch, outcome)).flatten();
            if return_id.is_some() {
                self.emit_worker_note(id, Note::HolderStopped { actor, because: "".into() });
            }

            let return_id = return_id.or_else(|| self.accept_second_return(id, epoch, outcome));
            let return_id = return_id.ok_or_else(|| Refusal::LeaseEnded { worker: id.clone(), epoch, end: None })?;
            return Ok(Outcome::ReturnBegun { worker: id.clone(), return_id });
        }

        if let Some(deferred) = self.defer_return(id, epoch, outcome, exit_code) {
            return Ok(deferred);
        }

        let reason = if work_stopped { "returned by job, and the work has stopped" } else { "returned by job" };
        let audit = Some(AuditInfo { actor, reason: reason.into(), at: self.now() });
        let details = LeaseEndDetails { outcome: Some(outcome), exit_code, audit, holder_stopped: work_stopped };
        let return_id = self.end_lease(id, Cause::Returned, details);
        Ok(Outcome::ReturnBegun { worker: id.clone(), return_id })
    }

    /// Returns the job outcome to record. This is the reported `outcome`, unless the pool's `faults.exit_codes` setting
    /// maps `exit_code` to a more severe one: that the worker is broken or must not be reused.
    pub(super) fn outcome_with_exit_code(
        &self,
        id: &WorkerId,
        outcome: JobOutcome,
        exit_code: Option<u8>,
    ) -> JobOutcome {
        outcome.and(exit_code.and_then(|code| self.spec(id).faults.exit_codes.get(&code)).copied())
    }

    /// Ends a lease that has expired or reached its drain deadline.
    pub(super) fn end_due_lease(&mut self, id: &WorkerId, epoch: Token) -> Result<Outcome, Refusal> {
        let id = &self.state.intern_worker_id(id);
        let worker = self.worker_with_current_token(id, epoch)?;
        let state = worker.state.kind();
        let lease = worker.lease().ok_or_else(|| Refusal::WrongState { worker: id.clone(), state })?;
        let drain = worker.drain.as_ref().filter(|drain| drain.deadline <= lease.deadline);
        self.check_deadline_passed(drain.map_or(lease.deadline, |drain| drain.deadline))?;
        let cause = if drain.is_some() { Cause::Drained } else { Cause::LeaseExpired };
        let audit = drain.map(|drain| drain.audit.clone());
        self.end_lease(id, cause, LeaseEndDetails { audit, ..LeaseEndDetails::default() });
        Ok(Outcome::LeaseEnded { worker: id.clone(), epoch, cause })
    }

    /// Ends a worker's lease and moves the worker to Cleaning, and on to Lost if its agent is disconnected. Returns the
    /// ID of the record that tracks the cleaning.
    pub(super) fn end_lease(&mut self, id: &WorkerId, cause: Cause, mut end: LeaseEndDetails) -> Token {
        let now = self.now();
        let is_taken_away = !end.holder_stopped;
        self.close_entered_job(id, &mut end);
        let ended_job = self.ended_job(id, cause, &end);
        self.state.index_job_ids_of_lease(id, false);
        self.record_lease_start(id);
        self.begin_handover(id, cause, end.holder_stopped);

        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let lease = worker.lease().expect("a lease is only ended while its worker has one");
        let epoch = lease.epoch;
        let job = lease.job.clone();
        let secret = lease.secret;
        let acquired_as = self.state.acquired_as(lease);
        let labels = lease.job_labels.clone();
        let request = lease.request.as_ref();
        let unclaimed = request.filter(|request| lease.renewed_at.is_none() || request.is_of_job()).cloned();
        // The failure of a preempted job does not count against the worker.
        let counted = end.outcome.filter(|outcome| *outcome != JobOutcome::Failure || !worker.is_making_way());

        self.record_lease_usage(id, end.outcome.is_some_and(|outcome| outcome != JobOutcome::NotStarted));
        self.schedule_outcome_expiry(unclaimed.as_ref());
        // Even a lease that ends as not started is a use: `max_uses` must not rely on what the holder claims.
        let has_records = self.has_feature_level(limits::HOLDERS_LEVEL);
        let keeps_counting = is_taken_away && !self.spec(id).placement.sharing.limits.is_empty();
        let has_started = ended_job.is_some() && end.outcome != Some(JobOutcome::NotStarted);
        self.state.change_worker(id, |worker| {
            worker.uses += 1;
            worker.last_used_at = now;
            if has_records && has_started {
                worker.edit_extensions(|fields| {
                    fields.recent_jobs.add(job.as_str(), now);
                    fields.stopping_job = keeps_counting.then(|| labels.clone());
                });
            }
        });
        if let Some(outcome) = counted {
            self.record_job_outcome(id, outcome);
        }
        self.record_whether_job_started(id, &labels, end.outcome);

        if self.keeps_obligations() {
            self.record_obligations_of_lease(id, epoch, acquired_as.clone(), end.outcome);
        }

        let audit = end.audit;
        let outcome = end.outcome;
        let job_key = self.job_key_of(&id.pool, &labels);
        let begin = CleaningStartDetails {
            epoch: Some(epoch),
            job: Some(job.clone()),
            outcome,
            audit,
            job_key,
            ended_job,
            only_checks: false,
        };
        let return_id = self.begin_cleaning(id, Step::EndLease, cause, begin);
        self.emit_job_outcome_events(id, &job, &labels, outcome);

        // Remember how the lease ended, so that a later request from its holder can be told why.
        let ended = EndedLease { epoch, job: acquired_as, secret, cause, return_id };
        let Worker { drain, last_lease: last, .. } = self.state.edit_worker(id);
        *drain = None;
        match last {
            Some(before) => **before = ended,
            None => *last = Some(Box::new(ended)),
        }
        return_id
    }

    /// Schedules the deletion of the response that is stored for retries of an acquire request, once its lease has been
    /// renewed for the first time or has ended. The response to an acquire by job is kept until the end.
    fn schedule_outcome_expiry(&mut self, request: Option<&crate::id::RequestId>) {
        let Some(request) = request else { return };
        let until = self.now() + limits::REQUEST_LINGER;
        self.state.change_outcome(request, |row| {
            if let Record::Granted { .. } = row.record {
                row.lives_until = until.max(row.not_after);
            }
        });
    }
}

/// Builds the refusal for a request that presents an outdated lease. The refusal tells the caller how that lease ended,
/// or gives the worker's current fencing token and state.
pub(super) fn stale_lease_refusal(worker: &Worker, epoch: Token, secret: &SecretHash) -> Refusal {
    let id = worker.id.clone();
    let current = worker.token;
    let state = worker.state.kind();
    if let Some(last) = worker.last_lease.as_ref().filter(|last| last.epoch == epoch && last.secret == *secret) {
        let end = LeaseEnd { job: last.job.clone(), cause: last.cause, return_id: last.return_id };
        return Refusal::LeaseEnded { worker: id, epoch, end: Some(end) };
    }
    let job = worker.lease().map(|lease| lease.job.clone());
    Refusal::StaleLease { worker: id, presented: epoch, current, state, job }
}
