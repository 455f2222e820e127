//! Starts jobs. Before a lease's first command, the state of the clean worker is recorded, so that cleaning can tell
//! what the job left behind.
//!
//! ```text
//!   validate extra directories ──> pick the user ──> record baseline and real paths
//!     ──> caches ──> fresh root ──> supervisor
//! ```
//!
//! # Invariants
//!
//! * Nothing is recorded on a retry, because the job may already have started and changed the worker.

use crate::directories::{caches, lease_folders, links};
use crate::host::LeasePaths;
use crate::host::last_job::{self, JobStart};
use crate::residue::baseline;
use crate::supervisor::{HelperWork, JobSpec, StartError, StartOutcome};
use crate::transfer::Task;
use crate::{directories, rootfs, supervisor};

/// Starts an execution under a lease, and returns once its supervisor has accepted it. Safe to retry after any failure
/// or crash.
pub(crate) async fn start_job(lease: &LeasePaths, job: &JobSpec) -> Result<StartOutcome, StartError> {
    if let Some(settled) = supervisor::start_result_if_decided(lease)? {
        return settled;
    }

    lease.roots().host().retry_inconclusive_detection()?;
    let directories = directories::resolve_extra_directories(&job.folders, lease.roots())?;
    let is_first_command = !supervisor::has_prepared_execution(lease)?;
    let lease = &lease.with_current_uid(is_first_command, &directories)?;

    lease_folders::add(lease.roots(), &job.folders)?;
    if is_first_command {
        lease.roots().share().check_devices()?;
        let shares_tmp = job.entered.is_some() && !lease.roots().host().capabilities().namespaces;
        last_job::record(lease, if shares_tmp { JobStart::EnteredWithoutNamespaces } else { JobStart::Inside })?;
        // A directory that the job finds must be in the baseline, or its changes to the mode would become permanent.
        supervisor::chown_extra_directories(lease.roots(), &directories, None)?;
        baseline::update_baseline_before_job(lease.roots(), &directories)?;
        links::record_real_paths(lease.roots(), &job.folders, &directories)?;
    }
    if is_first_command && job.root.as_ref().is_some_and(|root| root.is_requested) {
        rootfs::requested::unblock_first_command(lease);
    }

    if let Err(error) = restore_caches(lease, job, is_first_command) {
        tracing::warn!(
            worker = lease.roots().worker(),
            %error,
            "cannot restore some of the job's caches; starting it without them"
        );
    }

    let root = job.root.clone().filter(|_| is_first_command);
    let root =
        root.map(|root| rootfs::lease::assign_root(lease, root, &directories, !job.cache.is_empty())).transpose()?;
    supervisor::start(lease, job, directories, root).await
}

fn restore_caches(lease: &LeasePaths, job: &JobSpec, is_first_command: bool) -> std::io::Result<()> {
    let project = (job.helper == Some(HelperWork::Copy(Task::Project))).then_some(job.project);
    if is_first_command && !job.cache.is_empty() && caches::supports_caches(lease.roots()) {
        let uid = job.root.as_ref().map(|root| root.ids).or(lease.roots().uid());
        // What one image's tools have built may not work with another's. A tag that moves keeps its caches.
        let image = job.root.as_ref().and_then(|root| root.image.as_ref());
        let name = image.map_or_else(|| job.cache.clone(), |image| format!("{}@{}", job.cache, image.name));
        caches::move_cache_to_lease(lease, &name, uid, !job.no_cache, project)?;
    }
    caches::prepare_for_command(lease, project)
}
