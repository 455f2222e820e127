//! Performs the cleaning runs that the registry assigns on this host, and owns the background tasks that go with them.
//!
//! When an operator resumes a worker, its earlier declarations, reported leftovers and out-of-memory kills are cleared
//! before the steps start. What an operator has changed about its directories is accepted before every run.
//! The steps themselves are in `cleanup`.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use remuda_wire::v1::step::Kind;
use remuda_wire::{OUTSIDE_PROCESSES_STEP, v1};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cleanup::background_deletion;
use crate::cleanup::caches::CacheTrimmer;
use crate::directories::{lease_folders, links};
use crate::host::{Host, oom};
use crate::processes::{Target, spawn_blocking_in_span};
use crate::residue::{baseline, operator_changes};
use crate::rootfs::{TemplateManager, lease};
use crate::sandbox::RootSpec;
use crate::worker::state::CleaningRun;
use crate::{cleanup, directories, processes, supervisor};

/// Performs cleaning runs for workers.
pub trait Cleaner: Send + Sync + 'static {
    /// Runs the assigned cleaning plan for the worker. Resolves to the receipt that reports the results, or to `None`
    /// if the run ended without one.
    ///
    /// The future resolves only when everything that it started has ended, even after `cancel` is cancelled.
    fn clean(
        &self,
        worker: &str,
        assigned: &CleaningRun,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Option<v1::CleaningReceipt>>;

    /// Resolves when a run may be queued. Until then, it occupies none of the agent's cleaning slots.
    fn ready(&self, _worker: &str, _assigned: &CleaningRun) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Called when the registry has accepted a run's receipt, which means that the worker was clean and healthy.
    fn accepted(&self, _worker: &str, _run: u64, _receipt: &v1::CleaningReceipt) {}

    /// Called when the agent learns that the worker was available or leased with this fencing token. The registry must
    /// then have accepted the worker's previous cleaning report, even if its response never arrived.
    fn passed(&self, _worker: &str, _token: u64) {}

    /// Called when the worker has been retired and will never be leased again.
    fn retired(&self, _worker: &str) {}

    /// Returns the specification of the fresh root file system for the worker's job, given its pool's root settings.
    fn root(&self, _worker: &str, _settings: &v1::RootSettings) -> io::Result<RootSpec> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the manager of the templates from which jobs' root file systems are created, or `None` if this cleaner
    /// has none.
    fn templates(&self) -> Option<Arc<TemplateManager>> {
        None
    }

    /// Returns the workers whose root file system for the next job is broken or outdated. It is outdated if the host's
    /// template for it has changed since the worker's last cleaning report.
    fn outdated(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the lease epochs of the latest archived detached jobs whose output no client has read.
    fn unread_results(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// The cause of a cleaning run that starts because an operator resumed the worker.
const OPERATOR_RESUMED_CAUSE: &str = "RESUMED";
/// The cause of a cleaning run that starts for other reasons, such as the end of a drain, without a job before it.
const STALE_RECEIPT_CAUSE: &str = "STALE_RECEIPT";

/// The [`Cleaner`] that runs cleaning plans on the real host.
pub(crate) struct HostCleaner {
    host: Arc<Host>,
    /// A signal that wakes the background task that deletes the files of ended jobs.
    deletion_wakeup: Arc<Notify>,
    caches: Arc<CacheTrimmer>,
    templates: Arc<TemplateManager>,
    /// The highest fencing token with which each worker is known to have been available or leased. A worker only
    /// reaches those states after the registry has accepted its preceding cleaning report.
    passed: Mutex<HashMap<String, u64>>,
}

impl HostCleaner {
    /// Creates the cleaner and spawns its background tasks on `tasks`. They delete the files of ended jobs and maintain
    /// caches and root file system templates until `stop` is cancelled.
    pub(crate) fn start(host: &Arc<Host>, tasks: &TaskTracker, stop: &CancellationToken) -> Arc<Self> {
        let deletion_wakeup = Arc::new(Notify::new());
        tasks.spawn(background_deletion::delete_job_files_in_background(
            Arc::clone(host),
            Arc::clone(&deletion_wakeup),
            stop.clone(),
        ));
        let caches = Arc::new(CacheTrimmer::default());
        tasks.spawn(Arc::clone(&caches).run(Arc::clone(host), stop.clone()));
        let templates = TemplateManager::new(host, &deletion_wakeup, tasks, stop);
        Arc::new(Self { host: Arc::clone(host), deletion_wakeup, caches, templates, passed: Mutex::default() })
    }
}

impl Cleaner for HostCleaner {
    fn clean(
        &self,
        worker: &str,
        assigned: &CleaningRun,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, Option<v1::CleaningReceipt>> {
        // A run without steps only repeats the health check, and leaves the worker's next fresh root alone.
        let only_checks = assigned.plan.steps.is_empty();

        let roots = self.host.roots(worker);
        let worker = worker.to_owned();
        let plan = Arc::clone(&assigned.plan);
        let run = assigned.run;
        let resumed = assigned.cause == OPERATOR_RESUMED_CAUSE;
        let was_out_of_service = resumed || assigned.cause == STALE_RECEIPT_CAUSE;
        let job = assigned.job_id.clone();
        let epoch = assigned.epoch;
        let is_lease_only = self.host.job_defaults().is_lease_only;
        let deletion_wakeup = Arc::clone(&self.deletion_wakeup);
        let caches = Arc::clone(&self.caches);
        let templates = Arc::clone(&self.templates);
        let passed = self.passed.lock().get(&worker).copied().unwrap_or(0);

        Box::pin(async move {
            let roots = roots
                .inspect_err(|error| tracing::error!(worker, %error, "cannot open the worker's directory"))
                .ok()?;
            if resumed {
                cleanup::discard_unfit_declarations(&roots);
            }

            // A plan that only stops the job does not show whether the pool uses fresh roots.
            if plan.steps.iter().any(|step| step.kind() != Kind::Stop) {
                templates.images.note_plan(roots.pool(), &plan);
                templates.apply_settings(roots.pool(), plan.generation, plan.root.as_ref());
            }
            if !only_checks {
                templates.begin_cleaning(&roots, plan.root.as_ref());
            }

            let target = Target { roots: roots.clone(), run, job, epoch };
            let preparing = target.clone();
            let prepared = spawn_blocking_in_span(move || {
                let worker_roots = &preparing.roots;
                if let Err(error) = operator_changes::accept(&preparing, was_out_of_service) {
                    tracing::warn!(worker = worker_roots.worker(), %error, "cannot accept changes to cleaning.folders");
                }

                if epoch == 0
                    && let Err(error) = baseline::accept_guarded_paths(worker_roots)
                {
                    tracing::warn!(worker = worker_roots.worker(), %error, "cannot accept the guarded paths");
                }

                if resumed && let Err(error) = baseline::add_reported_leftovers_to_baseline(worker_roots) {
                    tracing::warn!(
                        worker = worker_roots.worker(),
                        %error,
                        "cannot save the leftovers that the operator accepted; they will be reported again"
                    );
                }

                if resumed && let Err(error) = processes::accept_lost_boundaries(worker_roots) {
                    tracing::warn!(worker = worker_roots.worker(), %error, "cannot forget the killed supervisors");
                }

                // A job's files were kept for inspection because it was declared broken or held, so its caches cannot
                // be trusted.
                let had_job =
                    |epoch: &u64| supervisor::has_prepared_execution(&worker_roots.lease(*epoch)).unwrap_or(true);
                let kept_job_files = resumed && worker_roots.epochs().is_ok_and(|epochs| epochs.iter().any(had_job));
                if kept_job_files && let Err(error) = directories::caches::discard_all_caches(worker_roots) {
                    tracing::warn!(worker = worker_roots.worker(), %error, "cannot drop the worker's caches");
                }
                oom::begin(worker_roots, resumed, passed)
            });
            if let Err(error) = prepared.await.map_err(std::io::Error::other).flatten() {
                tracing::warn!(worker, %error, "cannot count out-of-memory kills for this cleaning run");
            }

            let extended = plan_for_lease(&plan, &target);
            let receipt = cleanup::run(&extended, &target, Some(&templates), cancel.clone()).await;
            if let Ok(receipt) = &receipt
                && let Err(error) = oom::report(&roots, run, oom_kills_in(receipt))
            {
                tracing::warn!(worker, %error, "cannot save which out-of-memory kills are being reported");
            }

            let is_clean = !only_checks && receipt.as_ref().is_ok_and(reports_clean_worker);
            if is_clean && plan.steps.iter().any(|step| step.kind() != Kind::Stop) {
                crate::host::last_job::forget(&roots);
                if let Err(error) = lease_folders::replace(&roots, &plan.folders) {
                    tracing::error!(worker, %error, "cannot record cleaning.folders");
                    return None;
                }
            }

            let has_stopped_job = receipt.as_ref().is_ok_and(|receipt| reports_stopped_job(&plan, receipt));
            let (finished, finished_plan) = (target.clone(), Arc::clone(&plan));
            let record_directories = move || {
                if has_stopped_job && let Err(error) = operator_changes::record_state(&finished) {
                    tracing::warn!(worker = finished.roots.worker(), %error, "cannot record cleaning.folders' state");
                }
                if is_lease_only && is_clean {
                    links::record_clean_paths(&finished.roots, &finished_plan)
                } else {
                    Ok(())
                }
            };
            if let Err(error) = spawn_blocking_in_span(record_directories).await.map_err(io::Error::other).flatten() {
                tracing::error!(worker, %error, "cannot record the real paths of cleaning.folders");
                return None;
            }

            if !cancel.is_cancelled() && is_clean {
                templates.prepare_next_root(&plan, &target);
            }
            caches.request_trim(&roots, plan.cache_bytes);
            deletion_wakeup.notify_one();
            receipt.inspect_err(|why| tracing::info!(worker, run, ?why, "cleaning run ended without a receipt")).ok()
        })
    }

    fn ready(&self, worker: &str, assigned: &CleaningRun) -> BoxFuture<'static, ()> {
        let roots = assigned.plan.starts_after_processes.then(|| self.host.roots(worker).ok()).flatten();
        let CleaningRun { run, epoch, job_id: job, plan, .. } = assigned.clone();
        Box::pin(async move {
            if let Some(target) = roots.map(|roots| Target { roots, run, job, epoch }) {
                cleanup::wait_for_outside_processes(&plan_for_lease(&plan, &target), &target).await;
            }
        })
    }

    fn retired(&self, worker: &str) {
        if let Ok(roots) = self.host.roots(worker) {
            let _ = roots.claim_directories(&[]);
            self.caches.request_trim(&roots, 0);
            if let Err(error) = lease::discard_unused_roots(&roots) {
                tracing::warn!(
                    worker,
                    %error,
                    "cannot discard the fresh root file system that was prepared for the next lease"
                );
            }
            self.deletion_wakeup.notify_one();
        }
    }

    fn root(&self, worker: &str, settings: &v1::RootSettings) -> io::Result<RootSpec> {
        self.templates.root_for_job(&self.host.roots(worker)?, settings)
    }

    fn templates(&self) -> Option<Arc<TemplateManager>> {
        Some(Arc::clone(&self.templates))
    }

    fn outdated(&self) -> Vec<String> {
        self.templates.outdated()
    }

    fn unread_results(&self) -> Vec<u64> {
        self.host.archive().latest_unread()
    }

    fn accepted(&self, worker: &str, run_token: u64, receipt: &v1::CleaningReceipt) {
        let noted = self.host.roots(worker).and_then(|roots| oom::accept(&roots, run_token, oom_kills_in(receipt)));
        if let Err(error) = noted {
            tracing::warn!(
                worker,
                %error,
                "cannot save which out-of-memory kills were reported: they will be counted again"
            );
        }
    }

    fn passed(&self, worker: &str, token: u64) {
        let mut passed = self.passed.lock();
        let known = passed.entry(worker.to_owned()).or_default();
        *known = token.max(*known);
    }
}

/// Returns the plan to run, which also covers the directories of the lease that the run cleans up after.
fn plan_for_lease(plan: &Arc<v1::CleaningPlan>, target: &Target) -> Arc<v1::CleaningPlan> {
    let extended = (target.epoch != 0).then(|| lease_folders::extend_plan(&target.roots, plan)).flatten();
    extended.map_or_else(|| Arc::clone(plan), Arc::new)
}

fn oom_kills_in(receipt: &v1::CleaningReceipt) -> oom::OomKills {
    let to_kills =
        |measures: &v1::Measures| oom::OomKills { host: measures.oom_kills_host, worker: measures.oom_kills_worker };
    receipt.measures.as_ref().map(to_kills).unwrap_or_default()
}

/// Returns `true` if the receipt shows that every cleaning step succeeded, and that no job has declared the worker
/// unfit for use.
fn reports_clean_worker(receipt: &v1::CleaningReceipt) -> bool {
    receipt.declared == 0 && receipt.steps.iter().all(|step| step.outcome() == v1::step_result::Outcome::Done)
}

/// Returns `true` if the receipt shows that no process of the job is left, as far as the plan has looked for any.
fn reports_stopped_job(plan: &v1::CleaningPlan, receipt: &v1::CleaningReceipt) -> bool {
    let ends_processes = |name: &str| {
        name == OUTSIDE_PROCESSES_STEP
            || plan.steps.iter().any(|step| step.name == name && matches!(step.kind(), Kind::Stop | Kind::Strays))
    };
    receipt.steps.iter().filter(|step| ends_processes(&step.name)).all(|step| step.observed && step.left == 0)
}
