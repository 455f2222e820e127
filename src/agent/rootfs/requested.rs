//! Provides the fresh root file system that a lease's holder has requested instead of the pool's default. The holder
//! can choose a container image or turn off the network.
//!
//! ```text
//!   leases/<epoch>/root-request.json     what was requested; synced, and written before anything else
//!                  root-ready.json       the root, once it has been created
//! ```
//!
//! # Invariants
//!
//! * Once a root has been requested, the lease's commands run in that root or not at all, even after a reboot.
//! * A root may be created from a cached image while its registry is still being asked. It is recorded as ready only
//!   after the pull has returned that same image.
//! * A requested root that fails makes the worker try a root from the pool's template. Only that trial can take the
//!   worker out of service, because the job's image may be at fault.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;
use std::time::Duration;

use remuda_client::execution::RegistryLogin;
use remuda_wire::image::ImageName;
use remuda_wire::v1::RootSettings;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::builder::{self, run_blocking};
use super::{TemplateManager, lease};
use crate::host::LeasePaths;
use crate::images::{ImagePuller, PullError, PullErrorKind, PullProgress};
use crate::os::{process, record};
use crate::processes::{self, StepControl, StepError};
use crate::sandbox::RootSpec;
use crate::sandbox::root::{Image, NetworkConfig, ROOT_DIRECTORY};

const REQUEST_FILE: &str = "root-request.json";
const READY_FILE: &str = "root-ready.json";
/// The timeout for pulling a container image if the lease's settings have none.
const DEFAULT_PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A lease holder's request for a root file system other than the pool's default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RootRequest {
    /// The normalized name of the image, or `None` for the pool's default root file system.
    pub(crate) image: Option<String>,
    pub(crate) no_network: bool,
}

#[derive(Serialize, Deserialize)]
struct ReadyRoot {
    boot_id: String,
    spec: RootSpec,
}

/// The reason why the root file system that a lease's holder requested cannot be provided.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RootRequestError {
    #[error(transparent)]
    Image(#[from] PullError),
    #[error(transparent)]
    Root(#[from] StepError),
}

impl From<io::Error> for RootRequestError {
    fn from(error: io::Error) -> Self {
        Self::Root(error.into())
    }
}

impl RootRequest {
    /// Reads which root file system the lease's holder has requested. Returns `None` if the lease uses the pool's
    /// default.
    pub(crate) fn read(lease: &LeasePaths) -> io::Result<Option<Self>> {
        record::read(&lease.folder().join(REQUEST_FILE))
    }

    /// Saves this request for a root file system in the lease's directory. The lease must not have started a command
    /// yet.
    pub(crate) fn record(&self, lease: &LeasePaths) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(lease.folder())?;
        record::write(&lease.folder().join(REQUEST_FILE), self)
    }
}

/// Returns the specification of the root file system that the lease's holder requested, or `None` if it is not ready. A
/// root from before a reboot does not count, because its layers may not have reached the disk.
pub(crate) fn ready_root(lease: &LeasePaths) -> Option<RootSpec> {
    let ready: ReadyRoot = record::read(&lease.folder().join(READY_FILE)).ok()??;
    process::boot_id().is_ok_and(|now| now == ready.boot_id).then_some(ready.spec)
}

/// Lets a lease's first command start, by removing the placeholder file that an agent of release 0.6.0 or earlier put
/// at the path of the job's home directory.
pub(crate) fn unblock_first_command(lease: &LeasePaths) {
    // This fails if there is none, or on a retry, when the path is already the job's directory.
    let _ = fs::remove_file(lease.home());
}

/// A container image that a job has asked for, with the login for its registry.
pub(crate) struct RequestedImage {
    pub(crate) name: ImageName,
    pub(crate) login: Option<RegistryLogin>,
}

impl TemplateManager {
    /// Creates the root file system that a lease's holder has requested, first pulling its container image if it has
    /// one. `settings` and `folders` are the pool's root settings and extra directories, as stated in the lease.
    pub(crate) async fn prepare_requested_root(
        self: &Arc<Self>,
        lease: &LeasePaths,
        (settings, folders): (&RootSettings, &[String]),
        image: Option<RequestedImage>,
        no_network: bool,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), RootRequestError> {
        let worker = lease.roots();
        worker.host().retry_inconclusive_detection()?;
        lease::check_host_supports_fresh_roots(worker)?;

        let further = lease::existing_extra_directories(worker, folders)?;
        let as_requested = |spec: RootSpec| {
            let network = if no_network { NetworkConfig::loopback_only(&spec.host_name) } else { spec.network };
            RootSpec { is_requested: true, further: further.clone(), network, ..spec }
        };

        let spec = match image {
            Some(image) => {
                let timeout = processes::duration_or(settings.timeout.as_ref(), DEFAULT_PULL_TIMEOUT);
                let spec_of = |image| lease::build_common_spec(worker, settings, Some(image), false).map(as_requested);
                self.start_image_root(lease, image, timeout, spec_of, progress).await?
            }
            None => start_root(lease, as_requested(self.root_for_job(worker, settings)?)).await?,
        };

        wait_for_root(lease).await??;
        Ok(record::write_unsynced(&lease.folder().join(READY_FILE), &ReadyRoot { boot_id: process::boot_id()?, spec })?)
    }

    /// Pulls an image and starts to create the lease's root file system from it. Returns the root's specification.
    async fn start_image_root(
        &self,
        lease: &LeasePaths,
        RequestedImage { ref name, login }: RequestedImage,
        timeout: Duration,
        spec_of: impl Fn(Image) -> io::Result<RootSpec>,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<RootSpec, RootRequestError> {
        let deadline = tokio::time::Instant::now() + timeout;
        let pull = || async {
            let pulled =
                tokio::time::timeout_at(deadline, self.images.pull(lease, name, login.clone(), progress)).await;
            pulled.map_err(|_| PullErrorKind::Unavailable.because("it takes longer than root.timeout"))?
        };

        // A tag has rarely moved since the last job, so create that image's root while the registry is being asked.
        let mut started = None;
        if let Some(image) = self.images.last_pulled(lease, name, login.as_ref()) {
            started = Some(start_root(lease, spec_of(image)?).await?);
        }

        let image = match pull().await {
            Err(error) if error.kind == PullErrorKind::DiskFull && started.take().is_some() => {
                // The tag has moved, and the previous image can only be evicted once this lease lets go of it.
                discard_root(lease).await?;
                ImagePuller::unpin_layers(lease)?;
                pull().await?
            }
            pulled => pulled?,
        };

        let spec = spec_of(image)?;
        Ok(if started.as_ref() == Some(&spec) { spec } else { start_root(lease, spec).await? })
    }
}

/// Starts to create a lease's root file system, in place of any that was started before. Returns `spec`.
async fn start_root(lease: &LeasePaths, spec: RootSpec) -> Result<RootSpec, StepError> {
    discard_root(lease).await?;
    lease::start_root_creation(lease, &spec)?;
    Ok(spec)
}

/// Removes a lease's unused root file system, if it has one.
async fn discard_root(lease: &LeasePaths) -> Result<(), StepError> {
    // A helper that has only just been started is not in the root's cgroup yet, and would escape being killed.
    let _usable = wait_for_root(lease).await?;
    let lease = lease.clone();
    run_blocking(move || Ok(lease::discard_unused_root(&lease)?)).await
}

/// Waits until no root file system is being created for a lease. The inner result says whether it then has a usable
/// one.
async fn wait_for_root(lease: &LeasePaths) -> Result<io::Result<()>, StepError> {
    let control = StepControl::new(builder::ROOT_CREATION_TIMEOUT, &CancellationToken::new());
    builder::wait_for_root(&lease.folder().join(ROOT_DIRECTORY), &control).await
}
