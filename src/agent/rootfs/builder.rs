//! Builds the templates from which a pool's fresh root file systems are created, and tests them before jobs use them.
//!
//! To the host, the builder is one more worker, `<pool>._root`, which the registry does not know about. `prepare`
//! therefore runs like any job, and anything left after a crash can be found by that name.
//!
//! ```text
//!   test an empty root ──> fetch ──> base ──> prepare ──> sync, rename        test a root with `start`
//! ```
//!
//! `keeper` decides when to build a template.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use remuda_client::execution::RegistryLogin;
use remuda_wire::convert::root::HOST;
use remuda_wire::image::ImageName;
use remuda_wire::v1::RootSettings;
use remuda_wire::v1::root_settings::Network;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::fetch::{FetchRecord, Origin};
use super::source::{self, TemplateSource};
use super::store::{self, CurrentTemplate, Template};
use super::{lease, owners};
use crate::directories::aside::set_aside_for_deletion;
use crate::failpoint;
use crate::host::{Host, LeasePaths, WorkerPaths};
use crate::images::{self, ImagePuller, PullError, PullProgress};
use crate::os::record;
use crate::processes::{self, ProcessSearchScope, StepControl, StepError, StepTally, Target};
use crate::sandbox::root::{BASE_LAYER, Image, PREPARED_LAYER_DIRECTORY, RootSpec, UPPER_LAYER, find_pasta};
use crate::supervisor::{self, ExecutionState, JobSpec, Reader, Stream};

/// The worker name under which a pool's template builder gets its own directories and cgroups. No real worker can have
/// this name.
pub(super) const BUILDER_WORKER_NAME: &str = "_root";
/// The timeout for creating a fresh root file system, including the two minutes allowed for the pool's `root.start`
/// command.
pub(super) const ROOT_CREATION_TIMEOUT: Duration = Duration::from_secs(180);

mod limits {
    use std::time::Duration;

    /// The interval for polling a running command.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(40);
    /// The grace period for daemons started by the pool's `root.prepare` command to flush their files and exit.
    pub(super) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);
    /// The timeout for killing all of the processes that were started to build a template.
    pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(30);
    /// The initial interval for polling a root file system that is being created, which a job may be waiting for.
    pub(super) const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(2);
    /// The number of bytes from the end of the `root.prepare` command's output to include in a failure message.
    pub(super) const OUTPUT_TAIL_BYTES: usize = 300;
    /// The maximum size in bytes of the log that holds the output of the pool's `root.prepare` command.
    pub(super) const MAX_LOG_BYTES: u64 = 16 << 20;
    /// How often one build copies a source that keeps changing, before it fails.
    pub(super) const MAX_COPIES: u32 = 3;
}

/// How a template has passed its test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Passed {
    WithPoolSettings,
    OnlyInPrivateNetwork,
}

/// Builds the root file system templates of one pool, until it is cancelled.
pub(super) struct TemplateBuilder {
    pub(super) roots: WorkerPaths,
    pub(super) cancel: CancellationToken,
}

/// Returns the directories and cgroups of a pool's template builder, which is treated as an extra worker.
pub(super) fn template_builder_paths(host: &Arc<Host>, pool: &str) -> io::Result<WorkerPaths> {
    host.internal_worker_paths(&format!("pools/{pool}/workers/{BUILDER_WORKER_NAME}"))
}

impl TemplateBuilder {
    /// Pulls the container image in the pool's `root.image` setting, with the login from the agent's
    /// `registry_auth_file`. The layers are protected from eviction until [`Self::clear`] is called.
    pub(super) async fn pull_image(
        &self,
        name: &ImageName,
        settings: &RootSettings,
        puller: &ImagePuller,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<Result<Image, PullError>, StepError> {
        let auth_file = self.roots.host().job_defaults().images.auth_file.clone();
        let image = name.clone();
        let login = run_blocking(move || {
            let login = auth_file.map(|file| RegistryLogin::from_file(&file, &image)).transpose();
            Ok(login.map_err(|error| io::Error::other(format!("registry_auth_file: {}", error.message())))?.flatten())
        });
        let login = login.await?;
        let lease = self.new_build_lease().await?;
        let timeout = processes::duration_or(settings.timeout.as_ref(), ROOT_CREATION_TIMEOUT);
        let pull = tokio::time::timeout(timeout, puller.pull(&lease, name, login, progress));
        let pulled = self.cancel.run_until_cancelled(pull).await.ok_or(StepError::Cancelled)?;
        if let Some(warning) = &progress.borrow().warning {
            tracing::warn!(image = settings.image, ?warning, "pulled a pool's image with a warning");
        }
        pulled.map_err(|_| StepError::TimedOut)
    }

    /// Builds a root file system template, on top of `image` if the pool has one. The caller must hold the lock for
    /// templates with these settings. Set `is_first_template` if this host has no template for these settings yet.
    pub(super) async fn build_template(
        &self,
        settings: &RootSettings,
        image: Option<Image>,
        is_first_template: bool,
    ) -> Result<Template, StepError> {
        let host = Arc::clone(self.roots.host());
        let control =
            StepControl::new(processes::duration_or(settings.timeout.as_ref(), ROOT_CREATION_TIMEOUT), &self.cancel);
        let directory =
            store::build_directory(&store::templates_directory(&host)?, &store::template_name_prefix(settings));
        set_aside_for_deletion(&directory, &self.roots)?;
        store::create_template_directory(&directory)?;
        let made = SystemTime::now();
        let mut template =
            Template { folder: directory, made, fingerprint: String::new(), is_of_host: false, prepared: None, image };

        let without_start = RootSettings { start: Vec::new(), ..settings.clone() };
        match template.image.as_ref().and_then(|image| image.layers.last()) {
            Some(top_layer) => images::store::pin_layer(top_layer, &template.folder.join("image"))?,
            None => self.create_base_layer(&mut template, &without_start, is_first_template, &control).await?,
        }
        failpoint::hit("agent.template.after_base");
        if !settings.prepare.is_empty() {
            let started_at = Instant::now();
            // The command usually installs packages, so it has a network even if jobs have none.
            let network = if settings.network() == Network::None { Network::Own } else { settings.network() };
            let settings = RootSettings { network: network.into(), ..without_start };
            let current = CurrentTemplate { settings, template: template.clone() };
            let prepared = self.prepare(&current, &control).await;
            self.clear().await?;
            prepared?;
            template.prepared = Some((started_at.elapsed(), self.roots.claim_fresh_root_uid_range()?));
        }
        run_blocking(move || Ok(images::store::sync_layers(&host).and_then(|()| template.complete())?)).await
    }

    /// Creates the base layer of a template from the pool's `root.from`.
    async fn create_base_layer(
        &self,
        template: &mut Template,
        settings: &RootSettings,
        is_first_template: bool,
        control: &StepControl,
    ) -> Result<(), StepError> {
        let host = Arc::clone(self.roots.host());
        let base = template.folder.join(BASE_LAYER);
        // Test an empty root first, so that a missing host feature is reported before a long download.
        fs::create_dir(&base)?;
        self.test_template(&CurrentTemplate { settings: settings.clone(), template: template.clone() }).await?;
        fs::remove_dir(&base)?;

        let record = FetchRecord::new(&store::templates_directory(&host)?, &settings.from);
        let _source_lock = if settings.from == HOST { None } else { Some(record.lock(control).await?) };
        let mut origin = None;
        if settings.fetch.is_empty() {
            record.check_finished()?;
        } else if is_first_template
            || record.is_unfinished()?
            || !Path::new(&settings.from).exists()
            || record.origin()?.is_none_or(|origin| origin.command != settings.fetch)
        {
            origin = Some(self.fetch(settings, record.clone(), control).await?);
        }

        // A copy of a source that was replaced or edited in the meantime may be incomplete.
        let from = &settings.from;
        for copies in 1.. {
            self.copy_source(template, settings, control).await?;
            if template.is_of_host || template.fingerprint == self.source_fingerprint(from, control).await? {
                break;
            } else if copies == limits::MAX_COPIES {
                let cause = format!("root.from: {from} keeps changing while it is copied; stop what writes to it");
                return Err(io::Error::other(cause).into());
            }
            let outdated = base.clone();
            run_blocking(move || Ok(fs::remove_dir_all(outdated)?)).await?;
        }
        source::check_base_layer(&base, &settings.from)?;

        let Some(origin) = origin else { return Ok(()) };
        run_blocking(move || Ok(record.record_origin(&origin)?)).await
    }

    /// Returns the fingerprint of whatever `from` refers to now.
    async fn source_fingerprint(&self, from: &str, control: &StepControl) -> Result<String, StepError> {
        let host = Arc::clone(self.roots.host());
        let source = TemplateSource::resolve(from, &host)?;
        let control = control.clone();
        run_blocking(move || Ok(source.scan(&host, None, &control)?.fingerprint)).await
    }

    /// Copies or unpacks the pool's `root.from` into the template's base layer, and notes its fingerprint.
    async fn copy_source(
        &self,
        template: &mut Template,
        settings: &RootSettings,
        control: &StepControl,
    ) -> Result<(), StepError> {
        let host = Arc::clone(self.roots.host());
        let base = template.folder.join(BASE_LAYER);

        let source = TemplateSource::resolve(&settings.from, &host)?;
        template.is_of_host = source == TemplateSource::Host;
        let walked = source.clone();
        let into = base.clone();
        let bounds = control.clone();
        let shown = settings.show.clone();
        template.fingerprint = run_blocking(move || walked.snapshot(&host, &into, &shown, &bounds)).await?;

        if let TemplateSource::File(file) = &source {
            fs::create_dir(&base)?;
            let command = source::unpack_command(file, &base)?;
            self.run("unpacking root.from", &command, &BTreeMap::new(), control).await?;
            let unpacked = base.clone();
            let bounds = control.clone();
            run_blocking(move || owners::replace_unmapped_owners(&unpacked, &bounds)).await?;
        }
        Ok(())
    }

    /// Runs the pool's `root.fetch` command, and records whether the source is now complete.
    ///
    /// Returns the source's origin, which the caller must record once the source has proved usable. Until then, every
    /// build fetches the source again.
    async fn fetch(
        &self,
        settings: &RootSettings,
        record: FetchRecord,
        control: &StepControl,
    ) -> Result<Origin, StepError> {
        let record = run_blocking(move || Ok(record.begin().map(|()| record)?)).await?;
        let env = BTreeMap::from([("REMUDA_ROOT_FROM".to_owned(), settings.from.clone())]);
        let fetched = self.run("root.fetch", &settings.fetch, &env, control).await;

        // If the source is unusable, the copy that follows reports why.
        let fingerprint = self.source_fingerprint(&settings.from, control).await.unwrap_or_default();
        let origin = Origin { pool: self.roots.pool().to_owned(), command: settings.fetch.clone(), fingerprint };
        run_blocking(move || {
            if fetched.is_ok() {
                record.record_origin(&Origin { command: Vec::new(), ..origin.clone() })?;
                record.finish()?;
            } else if let Err(error) = record.roll_back() {
                tracing::warn!(%error, "cannot delete what a failed root.fetch has created");
            }
            fetched.map(|()| origin)
        })
        .await
    }

    /// Tests a template by creating one root file system from it and removing it again.
    pub(super) async fn test_template(&self, current: &CurrentTemplate) -> Result<Passed, StepError> {
        let result = self.create_and_remove_root(current).await.map(|()| Passed::WithPoolSettings);
        let may_share_ports = current.settings.network() == Network::Host && !current.settings.start.is_empty();
        if !may_share_ports || !matches!(result, Err(StepError::Io(_))) {
            return result;
        }

        // The daemons in a worker's root may be using the ports that `root.start` needs.
        let mut isolated = current.clone();
        isolated.settings.set_network(if find_pasta().is_some() { Network::Own } else { Network::None });
        self.create_and_remove_root(&isolated).await.map(|()| Passed::OnlyInPrivateNetwork).or(result)
    }

    async fn create_and_remove_root(&self, current: &CurrentTemplate) -> Result<(), StepError> {
        let result = async {
            let lease = self.new_build_lease().await?;
            let place = lease::start_root_creation(&lease, &lease::build_root_spec(&self.roots, current)?)?;
            Ok(wait_for_root(&place, &StepControl::new(ROOT_CREATION_TIMEOUT, &self.cancel)).await??)
        };
        let result = result.await;
        self.clear().await.and(result)
    }

    /// Runs the pool's `root.prepare` command as a job, and keeps the files that it wrote as the template's second
    /// layer.
    async fn prepare(&self, current: &CurrentTemplate, control: &StepControl) -> Result<(), StepError> {
        let lease = self.new_build_lease().await?;
        let spec = RootSpec { size_bytes: 0, is_to_prepare: true, ..lease::build_root_spec(&self.roots, current)? };
        let place = lease::assign_root(&lease, spec, &[], false)?;
        let upper = place.folder.join(UPPER_LAYER);
        let command = current.settings.prepare.clone();
        let job = JobSpec { job: "prepare".to_owned(), command, merge_output: true, ..JobSpec::default() };
        supervisor::start(&lease, &job, Vec::new(), Some(place)).await.map_err(io::Error::other)?;
        failpoint::hit("agent.template.in_prepare");

        let log = self.roots.kept().join("prepare.log");
        let mut output = Reader::new(&lease, Stream::Stdout, 0);
        let mut logged = record::create_private_file(&log)?;
        let mut output_tail = Vec::new();

        let failure = loop {
            // Read the state before the output, so that the output is complete if the command has ended.
            let state = supervisor::execution_state(&lease)?;
            while let Some(chunk) = output.next(1 << 16)? {
                if chunk.offset < limits::MAX_LOG_BYTES {
                    logged.write_all(&chunk.data)?;
                }
                output_tail.extend(chunk.data);
                output_tail.drain(..output_tail.len().saturating_sub(limits::OUTPUT_TAIL_BYTES));
            }

            match state {
                ExecutionState::Ended(exit) if (exit.code, exit.signal) == (0, 0) => {
                    processes::stop_lease(&lease, limits::STOP_GRACE_PERIOD, &self.cancel)
                        .await?
                        .then_some(())
                        .ok_or(StepError::TimedOut)?;
                    return Ok(fs::rename(upper, current.template.folder.join(PREPARED_LAYER_DIRECTORY))?);
                }
                ExecutionState::Ended(exit) if !exit.failure.is_empty() => {
                    break format!("cannot run: {}", exit.failure);
                }
                ExecutionState::Ended(exit) if exit.signal == 0 => break format!("has failed with {}", exit.code),
                ExecutionState::Ended(_) | ExecutionState::Lost { .. } => break "was killed".to_owned(),
                ExecutionState::None | ExecutionState::Running { .. } => match control.check() {
                    Err(StepError::TimedOut) => break "takes longer than root.timeout".to_owned(),
                    checked => checked?,
                },
            }
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        };

        let output_tail = String::from_utf8_lossy(&output_tail);
        Err(io::Error::other(format!("root.prepare {failure}: {} (see {})", output_tail.trim(), log.display())).into())
    }

    /// Runs a command on the host, in the same way as a pool's cleaning hook.
    async fn run(
        &self,
        what: &str,
        command: &[String],
        env: &BTreeMap<String, String>,
        control: &StepControl,
    ) -> Result<(), StepError> {
        let target = Target {
            roots: self.roots.clone(),
            run: self.new_build_lease().await?.epoch(),
            job: String::new(),
            epoch: 0,
        };
        let result =
            processes::command::run_pool_command(command, env, &target, control.time_left(), &self.cancel).await?;
        match result.status {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(io::Error::other(format!("{what} has failed ({status}): {}", result.output)).into()),
            None => Err(control.check().err().unwrap_or(StepError::TimedOut)),
        }
    }

    /// Removes what earlier template builds left, and returns the paths for the next build or test of a template. Those
    /// run like jobs, so each gets a made-up lease that exists only on this host.
    async fn new_build_lease(&self) -> Result<LeasePaths, StepError> {
        self.clear().await?;
        let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Ok(self.roots.lease(u64::try_from(since.as_micros()).unwrap_or(0)))
    }

    /// Kills the template builder's processes and removes its lease directories, including any from an earlier agent.
    /// This ignores cancellation.
    pub(super) async fn clear(&self) -> Result<(), StepError> {
        let roots = self.roots.clone();
        run_blocking(move || {
            let scope = ProcessSearchScope { roots: roots.clone(), tokens: 0..=u64::MAX };
            let control = StepControl::new(limits::KILL_TIMEOUT, &CancellationToken::new());
            processes::stop(&scope, Duration::ZERO, &control, &mut StepTally::default())?;
            for epoch in roots.epochs()? {
                set_aside_for_deletion(&roots.lease(epoch).folder(), &roots)?;
            }
            Ok(())
        })
        .await
    }
}

/// Waits until the creation of the root file system in this directory has ended. The inner result says whether the root
/// is usable.
pub(super) async fn wait_for_root(directory: &Path, control: &StepControl) -> Result<io::Result<()>, StepError> {
    let started_at = Instant::now();
    while lease::is_root_being_created(directory) {
        control.check()?;
        tokio::time::sleep(limits::ROOT_POLL_INTERVAL.max(started_at.elapsed() / 20).min(limits::POLL_INTERVAL)).await;
    }
    Ok(lease::check_root_usable(directory))
}

/// Runs blocking file operations on a separate thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StepError> + Send + 'static,
) -> Result<T, StepError> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
