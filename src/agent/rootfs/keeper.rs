//! Keeps each pool's root file system template up to date with its settings and source, using one background task per
//! pool.
//!
//! ```text
//!   a round: test the previous template with the settings ──> is the newest one stale?
//!            ──> build ──> test ──> current
//! ```
//!
//! A round runs when the agent starts, when the settings change, when a return finds that the source's packages have
//! changed, and every few minutes. The registry learns the result through receipts: a free worker whose last receipt is
//! out of date asks to be checked again.
//!
//! # Invariants
//!
//! * A template is outdated only if its source has changed. One that was built for other settings is never offered.
//! * A worker passes its check only if a template has passed a test with the pool's present settings.
//! * A cleaning run only waits if there is no current template or the worker's last root was broken, or briefly after
//!   the settings change.

mod rebuild;
mod trial;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use parking_lot::Mutex;
use remuda_wire::v1::root_status::State;
use remuda_wire::v1::{CleaningPlan, IdleCheck, RootSettings, RootStatus, root_settings};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::trial::Trial;
use super::builder::{self, TemplateBuilder, run_blocking};
use super::source::TemplateSource;
use super::store::{self, CurrentTemplate};
use super::waiting::WaitingRoots;
use super::{host_directories, host_limits, lease};
use crate::host::{Host, WorkerPaths};
use crate::images::ImagePuller;
use crate::os::record;
use crate::processes::{MAX_EVIDENCE_BYTES, StepControl, StepError, Target, log_and_continue, truncate};
use crate::sandbox::RootSpec;
use crate::sandbox::root::Image;

/// The file in a worker's persistent (`kept`) directory that holds the template status of its last cleaning receipt.
const REPORTED_STATUS_FILE: &str = "reported-root.json";

mod limits {
    use std::time::Duration;

    /// The time between checks of whether a pool's template is out of date. Each check inspects every file of the
    /// template's source, and rebuilds the template if the last attempt failed.
    pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
    /// How long a cleaning run waits for the pool's root file system template after its settings have changed. Most
    /// changes need no new template and finish within this time.
    pub(super) const SETTINGS_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
    /// The age after which a worker reports the status of its root file system template again. This is half the time
    /// for which the registry keeps a cleaning receipt.
    pub(super) const MAX_TEMPLATE_REPORT_AGE: Duration = Duration::from_secs(12 * 3600);
}

/// Manages the root file system templates of all of an agent's pools.
pub struct TemplateManager {
    host: Arc<Host>,
    pub(crate) images: ImagePuller,
    pools: Mutex<BTreeMap<String, PoolTemplateState>>,
    waiting: Arc<WaitingRoots>,
    /// A signal that wakes the background task that deletes discarded directories.
    deletion_trigger: Arc<Notify>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

#[derive(Default)]
struct PoolTemplateState {
    /// The generation of the newest pool settings seen so far.
    generation: u64,
    keeper: Option<TemplateRefreshTask>,
    status: watch::Sender<TemplateStatus>,
    /// A lock held by the background task that maintains the pool's template, so that its replacement only starts once
    /// it has finished.
    task_lock: Arc<tokio::sync::Mutex<()>>,
    /// What each worker's last cleaning receipt said about the template.
    reported: BTreeMap<String, LastReport>,
}

struct LastReport {
    text: String,
    /// The state is not saved, so it is unspecified after a restart.
    state: State,
    at: Instant,
}

/// The result of the `root` cleaning step.
pub(crate) enum RootCheck {
    Usable(RootReport),
    /// The pool no longer uses fresh roots.
    Unneeded,
    /// The worker cannot get a root, for this reason.
    Unusable(String),
}

/// What a cleaning receipt says about the root that the next job will get.
pub(crate) struct RootReport {
    /// A description for people, which includes the status.
    pub(crate) text: String,
    pub(crate) status: RootStatus,
}

struct TemplateRefreshTask {
    settings: RootSettings,
    refresh_requested: Arc<Notify>,
    cancel: CancellationToken,
}

#[derive(Debug, Clone, Default)]
struct TemplateStatus {
    /// The template from which jobs' root file systems are created. It has passed a test since the agent started
    /// and since the pool's settings last changed.
    current: Option<Arc<CurrentTemplate>>,
    /// The template that replaces the current one once it has worked on a worker.
    trial: Option<Trial>,
    /// Whether a template is being built because the current one does not match the pool's settings or source.
    is_building: bool,
    /// Whether the agent has restarted and is still checking if the pool's root file system template is up to date. The
    /// status that workers reported before the restart is trusted until this check ends or finds a change.
    is_resuming: bool,
    /// The error from the last attempt to refresh the template, if it failed.
    failure: Option<String>,
    /// The error from the last attempt to ask the container registry whether the pool's image tag refers to a new
    /// image, if that attempt failed.
    failed_check: Option<String>,
    /// A cheaply computed value that usually changes when the template's source files do. It was taken at the start of
    /// the last check of whether the template is up to date.
    source_change_indicator: String,
    /// The limitations of fresh root file systems on this host, as of the start of the template's last refresh.
    host_limits: String,
}

impl TemplateManager {
    pub(crate) fn new(
        host: &Arc<Host>,
        deletion_trigger: &Arc<Notify>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let host = Arc::clone(host);
        let deletion_trigger = Arc::clone(deletion_trigger);
        let tasks = tasks.clone();
        let stop = stop.clone();
        let images = ImagePuller::new(&deletion_trigger);
        Arc::new(Self { host, images, pools: Mutex::default(), waiting: Arc::default(), deletion_trigger, tasks, stop })
    }

    /// Restarts the background tasks that keep the root file system templates of these workers' pools up to date, after
    /// an agent restart. They use the settings that were saved with each template. Without this, idle workers would not
    /// notice an outdated template until their next job.
    pub(crate) fn resume(self: &Arc<Self>, workers: impl Iterator<Item = String>) {
        // Open all workers first, because each task releases the templates of the pools that seem to have none.
        let workers: Vec<WorkerPaths> = workers.filter_map(|worker| self.host.roots(&worker).ok()).collect();
        if !self.host.state().join(store::TEMPLATES_DIRECTORY).exists() {
            return;
        }
        for worker in workers {
            let Some(stored) = self.stored_template(worker.pool()) else { continue };
            self.pools.lock().entry(worker.pool().to_owned()).or_insert_with(|| PoolTemplateState {
                status: watch::Sender::new(TemplateStatus { is_resuming: true, ..TemplateStatus::default() }),
                ..PoolTemplateState::default()
            });
            self.apply_settings(worker.pool(), 0, Some(&stored.settings));
            // Earlier releases did not save the status, so their workers are checked once.
            let text = record::read(&worker.kept().join(REPORTED_STATUS_FILE)).ok().flatten().unwrap_or_default();
            if let Some(pool) = self.pools.lock().get_mut(worker.pool()) {
                let report = LastReport { text, state: State::Unspecified, at: Instant::now() };
                pool.reported.insert(worker.worker().to_owned(), report);
            }
        }
    }

    fn stored_template(&self, pool: &str) -> Option<CurrentTemplate> {
        CurrentTemplate::load(&builder::template_builder_paths(&self.host, pool).ok()?)
    }

    /// Applies a pool's present settings if it has no template yet. No cleaning run would bring them, because all of
    /// its workers may be waiting for the build.
    pub(crate) fn replace_unfinished_build(self: &Arc<Self>, check: &IdleCheck) {
        let pool = check.pool.trim_start_matches("pools/");
        let is_awaited = |known: &PoolTemplateState| known.keeper.is_some() && known.status.borrow().current.is_none();
        if self.pools.lock().get(pool).is_some_and(is_awaited) {
            self.apply_settings(pool, check.generation, check.root.as_ref());
        }
    }

    /// Applies a pool's settings for fresh root file systems, unless a newer version (`generation`) of the pool's
    /// settings is already known.
    pub(crate) fn apply_settings(self: &Arc<Self>, pool: &str, generation: u64, settings: Option<&RootSettings>) {
        let mut pools = self.pools.lock();
        let is_new = !pools.contains_key(pool);
        let known = pools.entry(pool.to_owned()).or_default();
        let is_same = known.keeper.as_ref().map(|keeper| &keeper.settings) == settings;
        if generation < known.generation {
            return;
        }
        known.generation = generation;

        // The first time we see a pool without a root, continue anyway, since an earlier agent may have left a
        // template.
        if is_same && !(is_new && self.host.state().join(store::TEMPLATES_DIRECTORY).exists()) {
            return;
        }

        known.keeper.take().inspect(|keeper| keeper.cancel.cancel());
        known.status.send_modify(|status| {
            status.current = None;
            status.trial = None;
            (status.is_building, status.failure, status.failed_check) = (true, None, None);
        });

        let refresh_requested = Arc::new(Notify::new());
        let cancel = self.stop.child_token();
        known.keeper = settings.map(|it| TemplateRefreshTask {
            settings: it.clone(),
            refresh_requested: Arc::clone(&refresh_requested),
            cancel: cancel.clone(),
        });

        let this = Arc::clone(self);
        let pool = pool.to_owned();
        let settings = settings.cloned();
        let task_lock = Arc::clone(&known.task_lock);
        let status = known.status.clone();
        self.tasks.spawn(async move {
            let _task_guard = task_lock.lock().await;
            if let Some(settings) = settings {
                while !cancel.is_cancelled() {
                    this.refresh(&pool, &settings, &status, &cancel).await;
                    this.release_unused_templates(None).await;
                    cancel
                        .run_until_cancelled(this.wait_until_refresh_is_due(&settings, &status, &refresh_requested))
                        .await;
                }
            } else {
                this.release_unused_templates(Some(&pool)).await;
            }
        });
    }

    /// Waits until a pool's template is due for its periodic check, or until a refresh is requested.
    ///
    /// The wait also ends if a directory in `root.show` becomes unusable. The template must then pass its test again.
    async fn wait_until_refresh_is_due(
        &self,
        settings: &RootSettings,
        status: &watch::Sender<TemplateStatus>,
        refresh_requested: &Notify,
    ) {
        let shows_directories = !settings.show.is_empty() && status.borrow().current.is_some();
        tokio::select! {
            () = tokio::time::sleep(limits::REFRESH_INTERVAL) => {}
            () = refresh_requested.notified() => {}
            () = host_directories::wait_until_unusable(&self.host, &settings.show), if shows_directories => {
                status.send_modify(|status| (status.current, status.is_building) = (None, true));
            }
        }
    }

    /// Records whether a worker's last fresh root file system was broken, before cleaning removes it.
    pub(crate) fn begin_cleaning(&self, worker_paths: &WorkerPaths, settings: Option<&RootSettings>) {
        let has_failed = settings.is_some() && lease::has_root_creation_failed(worker_paths);
        self.waiting.begin_cleaning(worker_paths.worker(), has_failed);
        // Other workers that create roots on demand would only find out by failing a job each, so test the template.
        if has_failed
            && settings.is_some_and(|settings| settings.on_demand)
            && let Some(pool) = self.pools.lock().get(worker_paths.pool())
        {
            pool.status.send_modify(|status| status.current = None);
        }
    }

    /// Starts to create the fresh root file system for a clean worker's next job, unless the pool uses none or creates
    /// them on demand.
    pub(crate) fn prepare_next_root(self: &Arc<Self>, plan: &CleaningPlan, target: &Target) {
        let Some(settings) = plan.root.as_ref().filter(|settings| !settings.on_demand) else { return };
        let root = self
            .current_template(target.roots.pool(), settings)
            .and_then(|current| lease::create_root_in_advance(target, &current, &plan.folders));
        let worker = target.roots.worker().to_owned();
        self.tasks.spawn(Arc::clone(&self.waiting).watch(worker, root, self.stop.child_token()));
    }

    /// Runs the `root` cleaning step, which waits until the worker's pool has a root file system template.
    pub(crate) async fn wait_for_template(
        &self,
        plan: &CleaningPlan,
        target: &Target,
        control: &StepControl,
    ) -> Result<RootCheck, StepError> {
        let worker_paths = &target.roots;
        let (mut status, is_changed) = {
            let pools = self.pools.lock();
            let Some((pool, keeper)) =
                pools.get(worker_paths.pool()).and_then(|pool| Some((pool, pool.keeper.as_ref()?)))
            else {
                return Ok(RootCheck::Unneeded);
            };

            let now = pool.status.borrow().clone();
            if !now.is_building
                && (now.current.is_none()
                    || now.source_change_indicator != TemplateSource::source_change_indicator(&keeper.settings.from))
            {
                pool.status.send_modify(|status| status.is_building |= status.current.is_none());
                keeper.refresh_requested.notify_one();
            }

            let last_state = pool.reported.get(worker_paths.worker()).map(|last| last.state);
            (pool.status.subscribe(), now.current.is_none() && last_state != Some(State::Building))
        };

        if is_changed {
            let _ =
                tokio::time::timeout(limits::SETTINGS_CHANGE_TIMEOUT, status.wait_for(|status| !status.is_building))
                    .await;
        }

        let needs_trial = self.waiting.needs_trial(worker_paths.worker());
        if !needs_trial {
            self.try_candidate(plan, target, control).await?;
        }

        // A worker whose root was broken waits for a template that is being built, since that may be the repair.
        let settled = status.wait_for(|status| (status.current.is_some() && !needs_trial) || !status.is_building);
        let status = match control.token().run_until_cancelled(tokio::time::timeout(control.time_left(), settled)).await
        {
            None | Some(Ok(Err(_))) => return Err(StepError::Cancelled),
            Some(Err(_)) => return Err(StepError::TimedOut),
            Some(Ok(Ok(status))) => status.clone(),
        };

        let Some(report) = status.report() else { return Ok(RootCheck::Unusable(status.failure.unwrap_or_default())) };
        // Report now, before a job arrives, if the host lacks a directory or has no user IDs left for this worker.
        let shown = plan.root.iter().try_for_each(|settings| host_directories::check_shown(&self.host, &settings.show));
        if let Err(error) = shown.and_then(|()| worker_paths.claim_fresh_root_uid_range()) {
            return Ok(RootCheck::Unusable(error.to_string()));
        }

        if let Some(current) = status.current.filter(|_| needs_trial) {
            let tried = try_root(plan, target, &current, control).await;
            self.deletion_trigger.notify_one();
            if let Err(error) = tried? {
                return Ok(RootCheck::Unusable(as_one_line(&error)));
            }
            self.waiting.record_passed_trial(worker_paths.worker());
        }

        self.note_reported(worker_paths, &report);
        Ok(RootCheck::Usable(report))
    }

    /// Remembers what a worker is about to report in its cleaning receipt, so that the agent can tell when that report
    /// becomes outdated.
    fn note_reported(&self, worker_paths: &WorkerPaths, RootReport { text, status }: &RootReport) {
        let report = LastReport { text: text.clone(), state: status.state(), at: Instant::now() };
        let worker = worker_paths.worker().to_owned();
        let last = self.pools.lock().get_mut(worker_paths.pool()).and_then(|pool| pool.reported.insert(worker, report));
        if last.is_none_or(|last| last.text != *text) {
            // Without the file, the worker is checked once more after the agent restarts.
            let _ = record::write_unsynced(&worker_paths.kept().join(REPORTED_STATUS_FILE), text);
        }
    }

    /// Returns the specification of the pool's fresh root file system for a job on this worker. `settings` come from
    /// the job's lease.
    pub(crate) fn root_for_job(
        self: &Arc<Self>,
        worker_paths: &WorkerPaths,
        settings: &RootSettings,
    ) -> io::Result<RootSpec> {
        // The template for the pool's later settings may not work with those of the lease.
        let has_pool_changed = self
            .pools
            .lock()
            .get(worker_paths.pool())
            .is_some_and(|pool| pool.keeper.as_ref().is_none_or(|keeper| keeper.settings != *settings));
        let current = self.current_template(worker_paths.pool(), settings);
        let latest = has_pool_changed.then(|| lease::template_of_latest_root(worker_paths)).flatten();
        match latest.filter(|template| template.is_for(settings)) {
            Some(template) => {
                lease::build_root_spec(worker_paths, &CurrentTemplate { settings: settings.clone(), template })
            }
            None => lease::build_root_spec(worker_paths, &current?),
        }
    }

    /// Returns the template for a job in this pool, combined with the `settings` of the job's lease. If no background
    /// task maintains the pool's template yet, starts one.
    fn current_template(self: &Arc<Self>, pool: &str, settings: &RootSettings) -> io::Result<CurrentTemplate> {
        self.apply_settings(pool, 0, Some(settings));
        let status = self.pools.lock().get(pool).map(|pool| pool.status.borrow().clone()).unwrap_or_default();
        let stored = || Some(self.stored_template(pool)?.template).filter(|template| template.is_for(settings));
        let template = status.current.map(|current| current.template.clone()).or_else(stored);
        template.map(|template| CurrentTemplate { settings: settings.clone(), template }).ok_or_else(|| {
            let why = status.failure.unwrap_or_else(|| "it is still being built; try again".to_owned());
            io::Error::other(format!("this host has no fresh root file system for the pool yet: {why}"))
        })
    }

    /// Returns the workers that need a new health check because of their root file systems. Either the template status
    /// in the worker's last cleaning receipt is out of date, a new template awaits a trial, or the root that was
    /// prepared for its next job is broken.
    pub(crate) fn outdated(&self) -> Vec<String> {
        let mut outdated = self.waiting.broken();
        for pool in self.pools.lock().values().filter(|pool| pool.keeper.is_some()) {
            let status = pool.status.borrow();
            let text = status.report().map(|report| report.text);
            let has_news = status.is_building || !status.is_resuming;
            if has_news && (text.is_some() || status.failure.is_some()) {
                let is_trial_due = status.trial.as_ref().is_some_and(|trial| trial.is_due);
                let is_old = |last: &LastReport| {
                    is_trial_due
                        || Some(&last.text) != text.as_ref()
                        || last.at.elapsed() > limits::MAX_TEMPLATE_REPORT_AGE
                };
                outdated.extend(
                    pool.reported.iter().filter(|(_, reported)| is_old(reported)).map(|(worker, _)| worker.clone()),
                );
            }
        }
        outdated.sort();
        outdated.dedup();
        outdated
    }

    async fn refresh(
        &self,
        pool: &str,
        settings: &RootSettings,
        status: &watch::Sender<TemplateStatus>,
        cancel: &CancellationToken,
    ) {
        status.send_modify(|status| {
            status.source_change_indicator = TemplateSource::source_change_indicator(&settings.from)
        });

        let renewed = async {
            let builder =
                TemplateBuilder { roots: builder::template_builder_paths(&self.host, pool)?, cancel: cancel.clone() };
            let host_limits = host_limits::describe_host_limits(&builder.roots, settings);
            status.send_modify(|status| status.host_limits = host_limits);
            let rebuilt = rebuild::rebuild_if_outdated(&builder, settings, &self.images, status).await;
            // Remove what the pull of an image has left, even if it failed or no template was built.
            if settings.image.is_empty() { rebuilt } else { builder.clear().await.and(rebuilt) }
        };

        let failure = match renewed.await {
            _ if cancel.is_cancelled() => return,
            Ok(()) => None,
            Err(StepError::TimedOut) => Some("building the template took longer than root.timeout".to_owned()),
            Err(error) => Some(as_one_line(&error)),
        };
        if let Some(failure) = &failure {
            tracing::warn!(pool, failure, "cannot build the pool's fresh root file system");
        }
        status.send_modify(|status| {
            if !cancel.is_cancelled() {
                (status.is_building, status.is_resuming, status.failure) = (false, false, failure);
            }
        });
    }

    /// Releases the root file system templates that pools no longer need, and wakes the task that deletes unused ones.
    /// This applies to every pool with no worker on this host, and to `pool_without_template` if it is given.
    async fn release_unused_templates(&self, pool_without_template: Option<&str>) {
        let host = Arc::clone(&self.host);
        let pool_without_template = pool_without_template.map(str::to_owned);
        let released = async {
            let workers = host.other_workers("")?;
            let has_root = |pool: &str| {
                pool_without_template.as_deref() != Some(pool) && workers.iter().any(|it| it.pool() == pool)
            };

            for directory in fs::read_dir(host.state().join("workers"))?.flatten() {
                let name = directory.file_name().to_string_lossy().into_owned();
                let pool = name.strip_suffix(builder::BUILDER_WORKER_NAME).and_then(|pool| pool.strip_suffix('.'));
                if let Some(pool) = pool.filter(|pool| !has_root(pool)) {
                    log_and_continue(
                        self.release_pool_template(pool).await,
                        "release a pool's template",
                        &directory.path(),
                    )?;
                }
            }
            Ok::<_, StepError>(())
        };

        if let Err(error) = released.await {
            tracing::warn!(%error, "cannot delete the templates that nothing uses");
        }
        self.deletion_trigger.notify_one();
    }

    /// Stops the pool's template builder and releases its reference to the pool's template, so that the template can be
    /// deleted.
    async fn release_pool_template(&self, pool: &str) -> Result<(), StepError> {
        let builder =
            TemplateBuilder { roots: builder::template_builder_paths(&self.host, pool)?, cancel: self.stop.clone() };
        builder.clear().await?;
        Ok(CurrentTemplate::remove(&builder.roots.kept())?)
    }
}

/// Tests whether this worker can create a fresh root file system, by creating one and removing it again. The inner
/// result says whether it was usable.
async fn try_root(
    plan: &CleaningPlan,
    target: &Target,
    current: &CurrentTemplate,
    control: &StepControl,
) -> Result<io::Result<()>, StepError> {
    let tried = match lease::create_root_in_advance(target, current, &plan.folders) {
        Ok(directory) => builder::wait_for_root(&directory, control).await,
        Err(error) => Ok(Err(error)),
    };
    let token = target.roots.lease(target.run);
    run_blocking(move || Ok(lease::discard_root_created_in_advance(&token)?)).await?;
    tried
}

fn as_one_line(error: &impl ToString) -> String {
    error.to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

impl TemplateStatus {
    /// Describes the root file system that the next job will get, for a cleaning receipt. Returns `None` if there is
    /// none.
    fn report(&self) -> Option<RootReport> {
        let CurrentTemplate { settings, template } = self.current.as_deref()?;
        let made = prost_types::Timestamp { nanos: 0, ..template.made.into() };
        let prepared =
            template.prepared.map(|(took, _)| format!(", prepared in {}s", took.as_secs())).unwrap_or_default();
        let network = match settings.network() {
            root_settings::Network::Host => "the host's",
            root_settings::Network::None => "no",
            root_settings::Network::Own | root_settings::Network::Unspecified => "own",
        };
        let from = template.image.as_ref().map_or_else(|| settings.from.clone(), Image::pinned_name);
        // Keep the text unchanged while retrying a failed build, because every change triggers a check of the free
        // workers.
        let failure = self.failure.as_ref().or_else(|| self.trial.as_ref()?.failure());
        let (state, marker, problem) = match (failure, &self.failed_check) {
            (Some(failure), _) => (State::BuildFailed, "; a new one has failed: ", failure.as_str()),
            _ if self.is_building || self.trial.is_some() => (State::Building, "; a new one is being made", ""),
            (None, Some(why)) => (State::TagUnchecked, "; its tag could not be checked: ", why.as_str()),
            (None, None) => (State::Current, "", ""),
        };

        let text = format!("{from} as of {made}{prepared}; {network} network{}{marker}{problem}", self.host_limits);
        let problem = truncate(problem, MAX_EVIDENCE_BYTES).to_owned();
        Some(RootReport { text, status: RootStatus { state: state.into(), problem } })
    }
}
