//! Jobs: noted when they end, stopped, visited.
//!
//! Never here: whether the caller may; the server decides that.

use std::sync::Arc;

use crate::event::Note;
use crate::id::{JobId, WorkerId};
use crate::job::{EndedJob, HOST_LABEL, JobEnd, LiveJob, Visit, Visitor};
use crate::limits;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::worker::{AuditInfo, Cause};

use super::entry::{Entry, judge_operator};
use super::leases::LeaseEnding;

impl Entry<'_> {
    /// The row of the job whose lease is about to end. None for a grant that was cancelled before anybody had it.
    pub(super) fn ended_job(&self, id: &WorkerId, cause: Cause, ending: &LeaseEnding) -> Option<EndedJob> {
        if self.state.feature_level() < limits::JOBS_LEVEL || (cause == Cause::Returned && ending.outcome.is_none()) {
            return None;
        }
        let worker = self.state.workers.get(id)?;
        let lease = worker.lease()?;
        let end = match &ending.audit {
            Some(audit) => JobEnd::Stopped { actor: audit.actor.clone(), reason: audit.reason.clone() },
            None => JobEnd::of(lease, cause, (ending.outcome, ending.exit_code), worker.session.is_some()),
        };
        Some(EndedJob {
            job: lease.job.clone(),
            worker: id.clone(),
            epoch: lease.epoch,
            end,
            exit_code: ending.exit_code,
            holder: lease.holder.clone(),
            labels: lease.job_labels.clone(),
            agent: worker.agent.clone(),
            host: self.state.labels(worker).get(HOST_LABEL).cloned(),
            began_wall_ms: lease.granted.wall_ms,
            ended_wall_ms: self.moment.wall_ms,
            took: self.moment.since(lease.granted),
        })
    }

    pub(super) fn stop_job(&mut self, job: &LiveJob, actor: &Arc<str>, reason: &Arc<str>) -> Result<Outcome, Refusal> {
        self.judge_level(limits::JOBS_LEVEL)?;
        judge_operator(actor, reason)?;
        let (id, epoch) = match job {
            LiveJob::Waiting(waiter) => return self.cancel_waiter(*waiter),
            LiveJob::Running(id, epoch) => (&self.state.shared_name(id), *epoch),
        };
        let worker = self.current_worker(id, epoch)?;
        worker.lease().ok_or_else(|| Refusal::WrongState { worker: id.clone(), state: worker.state.kind() })?;
        let audit = Some(AuditInfo { actor: actor.clone(), reason: reason.clone(), at: self.now() });
        self.end_lease(id, Cause::Revoked, LeaseEnding { audit, ..LeaseEnding::default() });
        Ok(Outcome::LeaseEnded { worker: id.clone(), epoch, cause: Cause::Revoked })
    }

    pub(super) fn visit_job(&mut self, id: &WorkerId, job: &JobId, visitor: &Visitor) -> Result<Outcome, Refusal> {
        self.judge_level(limits::JOBS_LEVEL)?;
        judge_operator(&visitor.actor, "")?;
        let id = &self.state.shared_name(id);
        self.worker(id)?;
        let mut visits = self.state.visits(id).to_vec();
        if visits.len() >= limits::VISITS_PER_WORKER_MAX {
            // Whoever only reads asks again and goes on; a shell would end.
            let now = self.now();
            let least = (0..visits.len()).min_by_key(|at| (!visits[*at].is_over(now), visits[*at].visitor.enters));
            visits.remove(least.unwrap_or(0));
        }
        visits.push(Visit { visitor: visitor.clone(), began: self.moment });
        self.state.visits.put(id.clone(), visits);
        let Visitor { epoch, actor, enters, .. } = visitor.clone();
        self.note_worker(id, Note::JobVisited { epoch, job: job.clone(), actor, enters });
        Ok(Outcome::JobVisited { worker: id.clone(), epoch })
    }
}
