//! The lifecycle of one runner, from acquiring its worker to unregistering it from the CI server.
//!
//! ```text
//!   Leasing ──grant──> Starting ──command runs──> Started ──exit, or abandoned──> Ending
//!   Ending ──return──> Returned ──unregistered──> gone
//! ```
//!
//! The worker is leased before the runner is registered. An unused lease is simply returned, whereas a registration
//! without a machine would have to be removed from the server. A restarted engine finds the runner through its state
//! file and resumes at `Started`.
//!
//! # Invariants
//!
//! * A runner's state file is written before it is registered, and removed after it is unregistered.
//! * No worker is returned with `FAILURE`. A failed CI job is not the worker's fault, and software that cannot start
//!   fails on every worker, so counting either against workers would empty the pool.

use std::time::Duration;

use super::Runner;
use crate::engine::AutoscalingEngine;
use crate::frontend::Frontend;
use crate::http::CiServerError;
use crate::source::CiSystem;

/// The time to live of a runner's lease. It bounds how long `remuda runners` may be down without losing its jobs.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(5 * 60);
/// The interval between checks of a runner's lease. Also the timeout for the first response from its agent.
pub(super) const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between retries, and between checks of a runner's state.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How a runner ended.
#[derive(Debug)]
pub(super) enum RunnerEnd {
    /// The runner exited with this status after running for this long.
    Exited(u8, Duration),
    /// The runner was shut down because no job needed it.
    Dismissed,
    /// The runner could not be started on its worker.
    NotStarted(String),
    /// The CI server did not register the runner.
    NotRegistered(CiServerError),
    /// The runner's lease ended, or the runner was given up on, for the given reason.
    Lost(String),
}

impl<S: CiSystem, F: Frontend> AutoscalingEngine<S, F> {
    /// Takes a runner through its whole lifecycle, from leasing a worker to unregistering.
    pub(crate) async fn run_lifecycle(&self, runner: &Runner) {
        let adopted = runner.lease.get();
        let lease = match adopted {
            Some(lease) => Some(lease.clone()),
            None => self.acquire_worker(runner).await,
        };
        if let Some(lease) = lease {
            // Store the lease so that `remuda logs` and `remuda shell` can find it while the runner lives.
            let stored = F::publish_lease(lease.key());
            let end = match if adopted.is_some() { Ok(()) } else { self.start(runner, &lease).await } {
                Ok(()) => self.supervise(runner, &lease).await,
                Err(end) => end,
            };
            self.finish(runner, &lease, end).await;
            drop(stored);
            self.unregister(runner).await;
            self.store.remove(lease.key());
        }
    }
}

/// Returns `true` if a failed call to the cluster or an agent should be retried.
///
/// In addition to transient errors, a runner retries every error that the cluster did not send, such as a rejection by
/// a proxy, because giving up could abandon a running CI job. That includes the library's own permanent errors.
pub(crate) fn should_retry(error: &remuda_client::Error) -> bool {
    error.is_transient() || !error.is_from_cluster()
}
