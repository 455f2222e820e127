//! A fake cleaner that cleans nothing and records its runs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use remuda_wire::v1;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::worker::Cleaner;
use crate::worker::state::CleaningRun;

/// A fake cleaner whose runs succeed immediately, unless a test holds them.
#[derive(Default)]
pub(crate) struct FakeCleaner {
    hold: watch::Sender<bool>,
    log: Arc<Mutex<Log>>,
}

#[derive(Default)]
struct Log {
    in_progress: Vec<(String, u64)>,
    finished: Vec<(String, u64)>,
    peak: usize,
    overlapped: bool,
}

impl FakeCleaner {
    /// Blocks all runs, including those in progress, or releases them.
    pub(crate) fn hold(&self, hold: bool) {
        self.hold.send_replace(hold);
    }

    /// Returns the worker and token of each run in progress.
    pub(crate) fn in_progress(&self) -> Vec<(String, u64)> {
        self.log.lock().in_progress.clone()
    }

    /// Returns the worker and token of each completed run.
    pub(crate) fn finished(&self) -> Vec<(String, u64)> {
        self.log.lock().finished.clone()
    }

    /// Returns the highest number of runs that were in progress at the same time.
    pub(crate) fn peak_concurrency(&self) -> usize {
        self.log.lock().peak
    }

    /// Returns `true` if any worker ever had two runs in progress at the same time.
    pub(crate) fn overlapped(&self) -> bool {
        self.log.lock().overlapped
    }
}

impl Cleaner for FakeCleaner {
    fn clean(
        &self,
        worker: &str,
        assigned: &CleaningRun,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Option<v1::CleaningReceipt>> {
        let mut hold = self.hold.subscribe();
        let log = Arc::clone(&self.log);
        let entry = (worker.to_owned(), assigned.run);
        let plan = Arc::clone(&assigned.plan);

        Box::pin(async move {
            {
                let mut log = log.lock();
                log.overlapped |= log.in_progress.iter().any(|(other, _)| *other == entry.0);
                log.in_progress.push(entry.clone());
                log.peak = log.peak.max(log.in_progress.len());
            }

            let done = tokio::select! {
                () = async { drop(hold.wait_for(|hold| !hold).await) } => true,
                () = cancel.cancelled() => {
                    // Simulate a run that takes some time to stop after it is cancelled.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    false
                }
            };

            let mut log = log.lock();
            log.in_progress.retain(|other| *other != entry);
            if !done {
                return None;
            }

            log.finished.push(entry);
            let result =
                |step: &v1::Step| v1::StepResult { name: step.name.clone(), observed: true, ..Default::default() };
            let steps = plan.steps.iter().map(result).collect();
            Some(v1::CleaningReceipt { version: 1, steps, ..Default::default() })
        })
    }
}
