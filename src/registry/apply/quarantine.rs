//! Records whether each job succeeded on its worker, and quarantines workers on which jobs keep failing while they
//! succeed elsewhere.
//!
//! The rules are in [`crate::model::failure_policy`].

use crate::id::WorkerId;
use crate::limits;
use crate::model::failure_policy::{FailureStreak, JobResults};
use crate::model::lease::JobOutcome;
use crate::model::worker::Worker;

use super::entry::Entry;

impl Entry<'_> {
    /// Updates a worker's failure record with the job outcome that its lease holder reported, which may quarantine the
    /// worker or mark it as broken or not reusable. Call this while the worker still has the lease.
    pub(super) fn record_job_outcome(&mut self, id: &WorkerId, outcome: JobOutcome) {
        let advisory = self.spec(id).failure_options.advisory_declarations;
        if let Some(declared) = outcome.declares().filter(|_| !advisory) {
            let job = self.state.workers.get(id).and_then(Worker::lease).map(|lease| lease.job.clone());
            self.add_declaration(id, declared, job.as_ref());
            return;
        }
        match outcome {
            JobOutcome::Success => self.record_job_success(id),
            // An advisory `Broken` weighs as much as any other failed job.
            JobOutcome::Failure | JobOutcome::Broken => self.record_job_failure(id),
            JobOutcome::DoNotReuse
            | JobOutcome::FailedDoNotReuse
            | JobOutcome::NotStarted
            | JobOutcome::AgentUnreachable => {}
        }
    }

    fn record_job_success(&mut self, id: &WorkerId) {
        if self.state.workers.get(id).is_some_and(|worker| worker.rare.is_some()) {
            self.state.change_worker(id, Worker::clear_failed_jobs);
        }
        if self.state.job_results.get(&id.pool).is_some_and(|results| results.streak.is_some()) {
            let results = JobResults { last_success: Some((self.now(), id.name.clone())), streak: None };
            self.state.job_results.put(id.pool.clone(), results);
        }
    }

    fn record_job_failure(&mut self, id: &WorkerId) {
        let spec = self.spec(id).clone();
        let rules = &spec.faults;
        if rules.worker_jobs == 0 {
            return;
        }
        let now = self.now();
        self.state.change_worker(id, |worker| worker.record_failed_job(rules, now));
        let outliers_only = self.has_feature_level(limits::AVAILABILITY_LEVEL);
        if outliers_only {
            let mut results = self.state.job_results.get(&id.pool).cloned().unwrap_or_default();
            results.streak = Some(match results.streak.filter(|streak| now.since(streak.last) <= rules.window) {
                Some(streak) => FailureStreak { jobs: streak.jobs + 1, last: now, ..streak },
                None => FailureStreak { jobs: 1, first: now, last: now },
            });
            self.state.job_results.put(id.pool.clone(), results);
        }
        let worker = self.state.workers.get(id).expect("the caller has found the worker");
        let streak_is_long = worker.failures().failed_jobs.has_reached(rules.worker_jobs);
        if streak_is_long && (!outliers_only || self.state.may_quarantine(worker)) {
            self.state.change_worker(id, |worker| worker.edit_rare_fields(|rare| rare.failures.quarantined = true));
        }
    }
}
