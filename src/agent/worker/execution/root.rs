//! Serves `PrepareRoot`, through which a lease's holder chooses its job's container image or network access.
//!
//! The first call starts a task, and each call waits briefly for that task and reports its progress. The task holds the
//! worker's gate, so cleaning starts only after it has stopped, which it does as soon as the lease ends.
//!
//! # Invariants
//!
//! * The allowlist and the network come from the lease, never from the pool's current template, whose settings may be
//!   out of date.
//! * A registry login stays in memory, and only until the task ends.

use std::time::Duration;

use remuda_client::execution::RegistryLogin;
use remuda_wire::agent::v1::{LeaseProof, PrepareRootRequest, PrepareRootResponse};
use remuda_wire::image::ImageName;
use remuda_wire::reasons::{self, Reason};
use remuda_wire::v1::RootSettings;
use tokio::sync::watch;
use tonic::Status;
use tracing::Instrument as _;

use super::authorize::check_secret;
use super::refusal::{agent_stopping_error, internal_error, refusal_error};
use super::{Executions, check, grant};
use crate::host::LeasePaths;
use crate::images::{PullErrorKind, PullProgress};
use crate::rootfs::requested::{self, RequestedImage, RootRequest, RootRequestError};
use crate::sandbox::RootSpec;
use crate::sandbox::root::Image;
use crate::supervisor;
use crate::worker::WorkerHandle;
use crate::worker::state::AssignedLease;

/// How long a `PrepareRoot` call waits for the root file system to be ready before it reports the progress so far.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The task that prepares the root file system that a lease's holder has requested.
#[derive(Clone)]
pub(crate) struct RootPreparation {
    epoch: u64,
    request: RootRequest,
    progress: watch::Receiver<PullProgress>,
    result: watch::Receiver<Option<Result<(), Status>>>,
}

fn refuse(reason: &Reason, message: &str) -> Status {
    refusal_error(reason, message, &[])
}

fn already_chosen_error() -> Status {
    refuse(reasons::ROOT_UNAVAILABLE, "the root of this lease was already chosen by an earlier command or request")
}

/// Returns the root file system that the holder has requested for the lease's first command. Returns `None` if there
/// was no request, or if a command has already been prepared. Fails if the requested root is not ready.
pub(super) fn requested_root(lease: &LeasePaths) -> Result<Option<RootSpec>, Status> {
    let is_requested = RootRequest::read(lease).map_err(|error| internal_error(&error))?.is_some();
    if !is_requested || supervisor::has_prepared_execution(lease).map_err(|error| internal_error(&error))? {
        return Ok(None);
    }
    let message = "the root that was requested for this lease is still being prepared, or has failed";
    requested::ready_root(lease).map(Some).ok_or_else(|| refuse(reasons::ROOT_NOT_READY, message))
}

/// Checks that the pool lets a job choose its root file system and allows the container `image`, if one is given.
/// Returns the pool's settings for root file systems.
fn check_allowed<'a>(
    assigned: &'a AssignedLease,
    image: Option<&ImageName>,
    pool: &str,
) -> Result<&'a RootSettings, Status> {
    let Some(settings) = assigned.root.as_deref() else {
        let message = format!("pool {pool} has no fresh roots, so its jobs cannot choose an image or a network");
        return Err(refuse(reasons::ROOT_UNAVAILABLE, &message));
    };
    let Some(image) = image.filter(|image| !image.is_allowed_by(&settings.allowed_images)) else { return Ok(settings) };
    let mut allowed = settings.allowed_images.clone();
    allowed.push(format!("{}/{}", image.registry(), image.repository()));
    let command = format!("remuda pool update {pool} --set 'root.allowed_images={allowed:?}'");
    let message = format!("pool {pool} does not allow the image {image}. An operator can allow it with:\n{command}");
    Err(refuse(reasons::IMAGE_NOT_ALLOWED, &message))
}

fn preparation_error(error: &RootRequestError, request: &RootRequest) -> Status {
    let RootRequestError::Image(error) = error else {
        return refuse(reasons::ROOT_UNAVAILABLE, &format!("cannot create the job's root: {error}"));
    };
    let reason = match error.kind {
        PullErrorKind::NotFound => reasons::IMAGE_NOT_FOUND,
        PullErrorKind::AccessDenied => reasons::IMAGE_ACCESS_DENIED,
        PullErrorKind::Invalid => reasons::IMAGE_INVALID,
        PullErrorKind::TooLarge | PullErrorKind::DiskFull => reasons::IMAGE_TOO_LARGE,
        PullErrorKind::Unavailable | PullErrorKind::Failed => reasons::IMAGE_PULL_FAILED,
    };
    refuse(reason, &format!("cannot pull {}: {error}", request.image.as_deref().unwrap_or_default()))
}

impl Executions {
    pub(super) async fn serve_prepare_root(&self, message: PrepareRootRequest) -> Result<PrepareRootResponse, Status> {
        let (proof, image) = check::validate_prepare_root(&message)?;
        if !self.commands {
            return Err(super::refusal::commands_disabled_error(&proof.worker));
        }

        let handle = self.handle(proof)?;
        let assigned = grant::wait_for_lease(&self.workers, handle, proof).await?;
        super::record_job_in_span(&proof.worker, &assigned.job_id);
        check_secret(proof, &assigned.secret_sha256)?;

        let lease = self.lease(&proof.worker, proof.epoch, None)?;
        let request = RootRequest { image: image.as_ref().map(ImageName::to_string), no_network: message.no_network };
        let mut preparation = {
            let mut current = handle.root_preparation.lock();
            match current.as_ref().filter(|current| current.epoch == proof.epoch) {
                Some(current) if current.request == request => current.clone(),
                Some(_) => return Err(already_chosen_error()),
                None => {
                    let login = message.login.clone();
                    let login = login.map(|it| RegistryLogin { username: it.username, password: it.password });
                    let image = image.map(|name| RequestedImage { name, login });
                    current.insert(self.start_preparation(proof, assigned, request, image)).clone()
                }
            }
        };

        let _ = tokio::time::timeout(PROGRESS_INTERVAL, preparation.result.wait_for(Option::is_some)).await;
        let result = preparation.result.borrow().clone();
        if result.is_some() {
            // Forget the finished preparation. A success is recorded in the lease's directory, and after a failure the
            // next call tries again.
            handle.root_preparation.lock().take_if(|current| current.result.same_channel(&preparation.result));
        }

        let ready = result.transpose()?.is_some();
        let image = ready.then(|| requested::ready_root(&lease)?.image).flatten();
        let image = image.as_ref().map(Image::pinned_name).unwrap_or_default();
        let PullProgress { downloaded_bytes, total_bytes, warning, .. } = preparation.progress.borrow().clone();
        Ok(PrepareRootResponse { ready, image, downloaded_bytes, total_bytes, warning: warning.unwrap_or_default() })
    }

    fn start_preparation(
        &self,
        proof: &LeaseProof,
        assigned: AssignedLease,
        request: RootRequest,
        image: Option<RequestedImage>,
    ) -> RootPreparation {
        let (progress_sender, progress) = watch::channel(PullProgress::default());
        let (result_sender, result) = watch::channel(None);
        let preparation = RootPreparation { epoch: proof.epoch, request: request.clone(), progress, result };

        let service = self.clone();
        let proof = proof.clone();
        let span = tracing::Span::current();
        self.workers.context().tasks.spawn(async move {
            let prepared = async {
                let handle = service.handle(&proof)?;
                let _gate = handle.gate().await;
                let mut status = handle.status();
                let lease_ended = async {
                    let is_open = |lease: &AssignedLease| lease.epoch == proof.epoch;
                    let ended = status.wait_for(|status| !status.lease.as_ref().is_some_and(is_open)).await;
                    ended.map_or(0, |status| status.facts.seen)
                };

                tokio::select! {
                    biased;
                    () = service.closing.cancelled() => Err(agent_stopping_error()),
                    seen = lease_ended => Err(grant::stale_epoch_error(&proof, seen)),
                    prepared = service.prepare(handle, &assigned, &request, image, &progress_sender) => prepared,
                }
            };
            result_sender.send_replace(Some(prepared.instrument(span).await));
        });
        preparation
    }

    /// Saves a lease holder's request for a root file system, and prepares that root. The caller must hold the worker's
    /// `gate` lock, which keeps cleaning from starting.
    async fn prepare(
        &self,
        handle: &WorkerHandle,
        assigned: &AssignedLease,
        request: &RootRequest,
        image: Option<RequestedImage>,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<(), Status> {
        let lease = self.lease(&handle.name, assigned.epoch, None)?;
        let has_command = supervisor::has_prepared_execution(&lease).map_err(|error| internal_error(&error))?;
        match RootRequest::read(&lease).map_err(|error| internal_error(&error))? {
            Some(recorded) if recorded != *request => return Err(already_chosen_error()),
            Some(_) if requested::ready_root(&lease).is_some() => return Ok(()),
            _ if has_command => return Err(already_chosen_error()),
            Some(_) => {}
            None => request.record(&lease).map_err(|error| internal_error(&error))?,
        }

        let settings = check_allowed(assigned, image.as_ref().map(|image| &image.name), lease.roots().pool())?;
        let templates = self.workers.context().cleaner.templates().ok_or_else(|| Status::unimplemented(""))?;
        let pool = (settings, assigned.folders.as_slice());
        let prepared = templates.prepare_requested_root(&lease, pool, image, request.no_network, progress).await;
        prepared.map_err(|error| {
            tracing::info!(
                worker = handle.name,
                image = request.image,
                error = ?error.to_string(),
                "cannot prepare a job's root"
            );
            preparation_error(&error, request)
        })
    }
}
