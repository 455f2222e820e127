//! Asks the cluster to reset a job's caches, and finds out which label names them.

use std::time::Duration;

use remuda_client::{Acquire, Client, Lease};
use remuda_wire::{CACHE_RESETS_LEVEL, RESET_CACHES_LABEL};

use crate::commands::cluster::require_feature_level;
use crate::commands::remote::JOB_KEY_LABEL;
use crate::commands::remote::lease_terms::LeaseTerms;
use crate::output::streams::print_note;

/// How long a job waits to learn the cluster's feature level, which only decides whether to print a warning.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of labels that a job may have before the replica adds `team`.
const MAX_CLIENT_LABELS: usize = 63;

/// Makes a request reset the caches of its job key on all workers, or warns if that is not possible.
pub(super) async fn request_reset(client: &Client, request: &mut Acquire) {
    let warn = |why: &str| print_note(format_args!("warning: --no-cache resets only this job's worker, because {why}"));
    if request.job_labels.len() >= MAX_CLIENT_LABELS {
        return warn("the job has too many labels");
    }

    request.job_labels.insert(RESET_CACHES_LABEL.to_owned(), "true".to_owned());
    let checked = require_feature_level(client, "resetting all", CACHE_RESETS_LEVEL);
    if let Ok(Err(too_low)) = tokio::time::timeout(FEATURE_LEVEL_TIMEOUT, checked).await {
        warn(&too_low.message());
    }
}

/// Returns `true` if a lease's pool takes the job key from another label than `job-key`. Only the user can set that.
pub(super) async fn uses_other_key_label(client: &Client, lease: &Lease) -> bool {
    let faults = LeaseTerms::new(client, lease.worker()).fetch_pool_spec().await.and_then(|spec| spec.faults);
    faults.is_some_and(|faults| !faults.job_key.is_empty() && faults.job_key != JOB_KEY_LABEL)
}
