//! Asks the cluster to reset a job's caches, and finds out which label names them.

use remuda_client::{Acquire, Client, Lease};
use remuda_wire::RESET_CACHES_LABEL;

use crate::commands::remote::JOB_KEY_LABEL;
use crate::commands::remote::lease_terms::LeaseTerms;
use crate::output::streams::print_note;

/// The number of labels that a job may have before the replica adds `team`.
pub(super) const MAX_CLIENT_LABELS: usize = 63;

/// Makes a request reset the caches of its job key on all workers, or warns if that is not possible.
pub(super) fn request_reset(request: &mut Acquire) {
    if request.job_labels.len() >= MAX_CLIENT_LABELS {
        print_note("warning: --no-cache resets only this job's worker, because the job has too many labels");
    } else {
        request.job_labels.insert(RESET_CACHES_LABEL.to_owned(), "true".to_owned());
    }
}

/// Returns `true` if a lease's pool takes the job key from another label than `job-key`. Only the user can set that.
pub(super) async fn uses_other_key_label(client: &Client, lease: &Lease) -> bool {
    let faults = LeaseTerms::new(client, lease.worker()).fetch_pool_spec().await.and_then(|spec| spec.faults);
    faults.is_some_and(|faults| !faults.job_key.is_empty() && faults.job_key != JOB_KEY_LABEL)
}
