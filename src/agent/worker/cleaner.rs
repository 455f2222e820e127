//! What carries out a cleaning run that was assigned: the plan's steps on this host.
//!
//! An operator who has resumed the worker has looked at it: what was declared, named and counted until then is over
//! before the steps begin.
//!
//! Never here: the steps, see `cleanup`; whether the run is still wanted, see `state`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use remuda_wire::v1;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cleanup::caches::Tending;
use crate::cleanup::later;
use crate::host::{Host, oom};
use crate::processes::Target;
use crate::residue::baseline;
use crate::worker::state::CleaningRun;
use crate::{cleanup, folders};

/// What carries out a run.
pub trait Cleaner: Send + Sync + 'static {
    /// Carries out the run's plan for the worker. Resolves only when everything it started has ended, also after
    /// `cancel`; none when there is no receipt.
    fn clean(
        &self,
        worker: &str,
        assigned: &CleaningRun,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Option<v1::CleaningReceipt>>;

    /// The registry has accepted the run's receipt: the worker was clean and healthy.
    fn accepted(&self, _worker: &str, _run: u64, _receipt: &v1::CleaningReceipt) {}

    /// The worker is never leased again.
    fn retired(&self, _worker: &str) {}
}

/// The cause of a run that an operator asked for.
const RESUMED: &str = "RESUMED";

/// Carries out cleaning plans on this host.
pub(crate) struct HostCleaner {
    host: Arc<Host>,
    /// Has what was set aside deleted.
    deletes: Arc<Notify>,
    caches: Arc<Tending>,
}

impl HostCleaner {
    /// One with tasks beside it, among `tasks`, that until `stop` delete what cleaning has set aside, and look after caches.
    pub(crate) fn start(host: &Arc<Host>, tasks: &TaskTracker, stop: &CancellationToken) -> Arc<Self> {
        let deletes = Arc::new(Notify::new());
        tasks.spawn(later::delete_beside_jobs(Arc::clone(host), Arc::clone(&deletes), stop.clone()));
        let caches = Arc::new(Tending::default());
        tasks.spawn(Arc::clone(&caches).run(Arc::clone(host), stop.clone()));
        Arc::new(Self { host: Arc::clone(host), deletes, caches })
    }
}

impl Cleaner for HostCleaner {
    fn clean(
        &self,
        worker: &str,
        assigned: &CleaningRun,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Option<v1::CleaningReceipt>> {
        let (roots, worker) = (self.host.roots(worker), worker.to_owned());
        let (plan, run, resumed) = (Arc::clone(&assigned.plan), assigned.run, assigned.cause == RESUMED);
        let (job, deletes, caches) = (assigned.job_id.clone(), Arc::clone(&self.deletes), Arc::clone(&self.caches));
        Box::pin(async move {
            let roots =
                roots.inspect_err(|error| tracing::error!(worker, %error, "cannot open the worker's folder")).ok()?;
            if resumed {
                cleanup::forget_declared(&roots);
            }
            let looked = roots.clone();
            let decided = tokio::task::spawn_blocking(move || {
                if resumed && let Err(error) = baseline::accept_named(&looked) {
                    tracing::warn!(
                        worker = looked.worker(),
                        %error,
                        "cannot save what the operator has accepted: it will count as residue again"
                    );
                }
                // The files of a job were left for a person to look at: it was reported broken, or held.
                let was_left = resumed && looked.epochs().is_ok_and(|epochs| !epochs.is_empty());
                if was_left && let Err(error) = folders::caches::drop_all(&looked) {
                    tracing::warn!(worker = looked.worker(), %error, "cannot drop the worker's caches");
                }
                oom::begin(&looked, resumed)
            });
            if let Err(error) = decided.await.map_err(std::io::Error::other).flatten() {
                tracing::warn!(worker, %error, "cannot count out-of-memory kills for this cleaning run");
            }
            let receipt = cleanup::run(&plan, &Target { roots: roots.clone(), run, job }, cancel).await;
            caches.ask(&roots, plan.cache_bytes);
            deletes.notify_one();
            receipt.inspect_err(|why| tracing::info!(worker, run, ?why, "cleaning run ended without a receipt")).ok()
        })
    }

    fn retired(&self, worker: &str) {
        if let Ok(roots) = self.host.roots(worker) {
            self.caches.ask(&roots, 0);
        }
    }

    fn accepted(&self, worker: &str, run: u64, receipt: &v1::CleaningReceipt) {
        let Some(measures) = &receipt.measures else { return };
        let kills = oom::OomKills { host: measures.oom_kills_host, worker: measures.oom_kills_worker };
        let noted = self.host.roots(worker).and_then(|roots| oom::accept(&roots, run, kills));
        if let Err(error) = noted {
            tracing::warn!(
                worker,
                %error,
                "cannot save which out-of-memory kills were reported: they will be counted again"
            );
        }
    }
}
