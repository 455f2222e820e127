//! Names and labels a runner's CI job, both for its lease in the cluster and for log messages.

use std::collections::HashMap;

use remuda_client::{JobId, Lease};
use remuda_daemon::escape::line;

use super::lifecycle::should_retry;
use crate::engine::AutoscalingEngine;
use crate::frontend::Frontend;
use crate::source::{CiJob, CiSystem, RunnerRegistration, ci_origin};

impl<S: CiSystem, F: Frontend> AutoscalingEngine<S, F> {
    /// Returns the labels that a CI job gets in the Remuda cluster. Labels from `--job-label` override those from the
    /// CI system.
    pub(super) fn cluster_labels(&self, job: &CiJob) -> HashMap<String, String> {
        job.labels.clone().into_iter().chain(self.settings.acquire.job_labels.clone()).collect()
    }

    /// Updates the lease's job name and labels in the cluster. Returns `false` if this should be retried.
    pub(super) async fn update_lease_job(
        &self,
        lease: &Lease,
        runner: &RunnerRegistration,
        expected: Option<&CiJob>,
    ) -> bool {
        let name = runner
            .job
            .as_ref()
            .or(expected)
            .and_then(cluster_job_id)
            .map_or_else(|| runner.name.clone(), |name| name.to_string());
        let mut labels = runner.job.as_ref().map(|job| self.cluster_labels(job)).unwrap_or_default();
        labels.insert("runner".to_owned(), runner.name.clone());
        let result = runner.job.as_ref().and_then(|job| job.result);
        labels.extend(result.map(|result| ("job-result".to_owned(), result.to_string())));
        // After a refusal, the job keeps the name from the acquire.
        !self.client.describe_job(lease.key(), &name, labels).await.is_err_and(|error| should_retry(&error))
    }
}

/// Converts a CI job's name into a valid job ID for the cluster, or returns `None` if nothing usable is left.
pub(super) fn cluster_job_id(job: &CiJob) -> Option<JobId> {
    let name = job.name.split(|character: char| character.is_control()).collect::<Vec<_>>().join(" ");
    name[..name.floor_char_boundary(128)].trim().parse().ok()
}

/// Formats a job's name and origin for a log message.
pub(super) fn job_title(job: &CiJob) -> String {
    let of = ci_origin(&job.labels.clone().into_iter().collect()).map(|origin| format!(" of {origin}"));
    let name = if job.name.is_empty() { "a job" } else { &job.name };
    line(&format!("{name}{}", of.unwrap_or_default())).into_owned()
}
