//! Finds out which label names a job's caches.

use remuda_client::{Client, Lease};

use super::JOB_KEY_LABEL;
use super::lease_terms::LeaseTerms;

/// Returns `true` if a lease's pool takes the job key from another label than `job-key`. Only the user can set that.
pub(super) async fn uses_other_key_label(client: &Client, lease: &Lease) -> bool {
    let faults = LeaseTerms::new(client, lease.worker()).fetch_pool_spec().await.and_then(|spec| spec.faults);
    faults.is_some_and(|faults| !faults.job_key.is_empty() && faults.job_key != JOB_KEY_LABEL)
}
