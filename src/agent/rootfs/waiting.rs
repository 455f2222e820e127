//! Watches the root file systems that were created in advance for workers' next jobs, so that a worker does not stay
//! available for leasing while its root file system is broken.
//!
//! ```text
//!   the root fails or breaks ──> the heartbeat asks for a check ──> the `root` step tries a root of this worker
//!                                                                   ──> Available with a new root, or Maintenance
//! ```
//!
//! A job that arrives before the check does not get the broken root either, because `lease` creates another one.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::lease;
use crate::sandbox::root::{SPEC_FILE, is_root_in_use};

mod limits {
    use std::time::Duration;

    /// How often a root file system that awaits its job is checked for damage. Each check reads a few small files.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
    /// The maximum delay between finding that the root file system for a worker's next job is broken and requesting a
    /// health check of the worker. The delay grows exponentially with consecutive failures.
    pub(super) const MAX_CHECK_DELAY: Duration = Duration::from_secs(300);
}

/// The condition of the root file system that was created in advance for each worker's next job, by the worker's full
/// name.
#[derive(Default)]
pub(super) struct WaitingRoots(Mutex<BTreeMap<String, WaitingRoot>>);

#[derive(Default)]
struct WaitingRoot {
    /// The token that cancels the task that monitors this root file system.
    watch: Option<CancellationToken>,
    /// Whether the root file system for the next job is broken and the worker's next cleaning run has not begun yet.
    is_broken: bool,
    /// Whether the worker must show that it can create a root file system before it becomes available again.
    needs_trial: bool,
    /// The number of consecutive cleaning runs that began while the worker's root file system was broken.
    broken_in_a_row: u32,
}

impl WaitingRoots {
    /// Returns a future that monitors the root file system prepared for a worker's next job, and records it if it
    /// breaks. Monitoring ends once the file system is used or removed. `root` is its directory, or the reason why its
    /// creation could not begin.
    pub(super) fn watch(
        self: Arc<Self>,
        worker: String,
        root: io::Result<PathBuf>,
        cancel: CancellationToken,
    ) -> impl Future<Output = ()> {
        let this = Arc::clone(&self);
        let mut roots = self.0.lock();
        let known = roots.entry(worker.clone()).or_default();
        known.watch = Some(cancel.clone());
        let delay = Duration::from_secs(2_u64.saturating_pow(known.broken_in_a_row) - 1).min(limits::MAX_CHECK_DELAY);

        async move {
            let broken = async {
                let error = match root {
                    Ok(directory) => wait_until_broken(directory).await?,
                    Err(error) => error,
                };
                tracing::warn!(
                    worker,
                    %error,
                    "the fresh root for the next job is unusable; checking the worker again"
                );
                tokio::time::sleep(delay).await;
                Some(())
            };

            if cancel.run_until_cancelled(broken).await.flatten().is_some()
                && let Some(known) = this.0.lock().get_mut(&worker).filter(|_| !cancel.is_cancelled())
            {
                known.is_broken = true;
            }
        }
    }

    /// Stops watching the root file system of a worker whose cleaning begins. `has_failed` says whether the creation of
    /// one of the worker's roots has failed since the last cleaning.
    pub(super) fn begin_cleaning(&self, worker: &str, has_failed: bool) {
        let mut roots = self.0.lock();
        let known = roots.entry(worker.to_owned()).or_default();
        known.watch.take().inspect(|watch| watch.cancel());
        let was_broken = std::mem::take(&mut known.is_broken);
        known.needs_trial |= was_broken || has_failed;
        known.broken_in_a_row = if was_broken { known.broken_in_a_row.saturating_add(1) } else { 0 };
    }

    /// Returns `true` if the worker's last root file system was broken, and the worker has not successfully created a
    /// test root since.
    pub(super) fn needs_trial(&self, worker: &str) -> bool {
        self.0.lock().get(worker).is_some_and(|known| known.needs_trial)
    }

    pub(super) fn record_passed_trial(&self, worker: &str) {
        self.0.lock().entry(worker.to_owned()).or_default().needs_trial = false;
    }

    /// Returns the workers whose root file system for the next job is broken.
    pub(super) fn broken(&self) -> Vec<String> {
        self.0.lock().iter().filter(|(_, known)| known.is_broken).map(|(worker, _)| worker.clone()).collect()
    }
}

/// Waits until the root file system in this directory is broken, and returns why. Returns `None` once it is used or
/// removed.
async fn wait_until_broken(directory: PathBuf) -> Option<io::Error> {
    loop {
        tokio::time::sleep(limits::POLL_INTERVAL).await;
        let directory = directory.clone();
        let inspect = move || {
            let is_waiting = || directory.join(SPEC_FILE).exists() && !is_root_in_use(&directory);
            let checked = match () {
                () if !is_waiting() => return None,
                () if lease::is_root_being_created(&directory) => Ok(()),
                () => lease::check_root_usable(&directory),
            };
            // A job that has its own image may have replaced the root in the meantime.
            is_waiting().then_some(checked)
        };
        if let Err(error) = tokio::task::spawn_blocking(inspect).await.ok()?? {
            return Some(error);
        }
    }
}
