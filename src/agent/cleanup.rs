//! Runs a cleaning plan step by step and produces a receipt. A step counts as done only when its effect has been
//! observed.
//!
//! Steps run in the order of the plan, and concurrently where they cannot interfere (see `stages`). Each step is
//! retried until its postcondition holds or it runs out of attempts. After a step fails, the remaining
//! steps are reported as skipped: deleting files under a process that could not be killed, or below a mount, would do
//! harm and prove nothing. A run can be interrupted at any point and restarted from the beginning.
//!
//! ```text
//! stop ──> strays ──> mounts ──> {files ──> temp, ipc, sockets} ──> root ──> baseline ──┐
//!                                └─ or a reset instead                                  │
//! ┌─────────────────────────────────────────────────────────────────────────────────────┘
//! └──> probes ──> final comparison ──> receipt          (hooks run where the plan has them)
//!                       measurements ──┘
//! ```
//!
//! The registry, not the agent, decides whether a receipt is acceptable.
//!
//! # Invariants
//!
//! * The receipt has one result per step and per probe, in the order of the plan. Kinds unknown to this agent are
//!   reported as failed. The only other step is `outside_processes`, which is never the last, and the only other
//!   probes are failed checks of the pool's directories and of the next job's isolation.
//! * Nothing that belongs to a lease newer than the run is touched.
//! * When [`run`] resolves, everything that it started has ended.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::OUTSIDE_PROCESSES_STEP;
use remuda_wire::v1::step::Kind;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{CleaningPlan, CleaningReceipt, ProbeResult, Step, StepResult};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::directories::links;
use crate::host::job_access::HostWriteAccess;
use crate::host::{WorkerPaths, job_access};
use crate::os::mounts;
use crate::processes::{
    MAX_EVIDENCE_BYTES, StepControl, StepError, Target, duration_or, duration_to_proto, spawn_blocking_in_span,
    truncate,
};
use crate::residue::{SnapshotScope, baseline, reported};
use crate::rootfs::TemplateManager;
use crate::{directories, failpoint, health};

pub(crate) mod background_deletion;
pub(crate) mod caches;
mod directory_stack;
mod entries;
mod files;
mod folder_aside;
mod ipc;
mod marker;
mod outside_processes;
pub(crate) mod owned_files;
mod reset;
pub(crate) mod results;
mod sockets;
mod stages;
mod step;
mod unmount;
mod walk;

pub(crate) use marker::discard_unfit_declarations;
pub(crate) use outside_processes::wait_for_outside_processes;

/// The version of the format of receipts, which report the results of a cleaning run.
const RECEIPT_VERSION: u32 = 1;

mod limits {
    use std::time::Duration;

    /// The default timeouts of a step and of a whole run, used when the plan does not specify them.
    pub(super) const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_secs(10);
    pub(super) const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_secs(300);
}

/// The reason why a cleaning run produced no receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CleaningError {
    /// The run was cancelled, and everything that it had started has ended.
    #[error("cancelled")]
    Cancelled,
    /// The lease directories cannot be listed, so the agent cannot tell which lease is the newest.
    #[error("cannot list the worker's lease directories")]
    Unreadable,
    /// A newer lease has a directory on this worker, so the cleaning run is stale.
    #[error("lease {epoch} is newer than this cleaning run")]
    Superseded {
        /// The epoch of the newest lease.
        epoch: u64,
    },
}

/// The inputs that all steps of a cleaning run share.
#[derive(Clone, Copy)]
struct RunContext<'a> {
    plan: &'a CleaningPlan,
    templates: Option<&'a TemplateManager>,
    target: &'a Target,
    deadline: Instant,
    cancel: &'a CancellationToken,
}

/// Runs a cleaning plan and returns its receipt. The plan's `root` step waits for the host's root file system
/// `templates`.
///
/// Always await the future to completion. To interrupt it, cancel the token and keep awaiting. Dropping the future
/// cancels the work that it started, but cannot wait for that work to end.
pub(crate) async fn run(
    plan: &CleaningPlan,
    target: &Target,
    templates: Option<&Arc<TemplateManager>>,
    cancel: CancellationToken,
) -> Result<CleaningReceipt, CleaningError> {
    let cancel = cancel.child_token();
    let templates = templates.cloned();
    let _cancel_if_dropped = cancel.clone().drop_guard();
    let plan = plan.clone();
    let target = target.clone();
    let runtime = Handle::current();
    // Most steps take less than a millisecond, about as long as a handoff to another thread and back. So the whole run
    // uses one blocking thread.
    let running = spawn_blocking_in_span(move || {
        let run = || runtime.block_on(run_plan_blocking(&plan, templates.as_deref(), &target, &cancel));
        mounts::reusing_table(target.roots.folder(), run)
    });
    running.await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        // The runtime shut down before the task started.
        Err(_) => Err(CleaningError::Cancelled),
    })
}

/// Returns the epochs of the leases that have a directory on this worker. If a job that ran as the agent's user has
/// made the worker's directories unreadable, this first gives their owner full access again. The `files` cleaning step
/// later restores their exact modes.
fn list_leases(worker: &WorkerPaths) -> std::io::Result<Vec<u64>> {
    match worker.epochs() {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            for directory in [worker.folder(), worker.leases()] {
                let mode = std::fs::symlink_metadata(&directory)?.permissions().mode();
                std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(mode | 0o700))?;
            }
            worker.epochs()
        }
        result => result,
    }
}

/// Runs a cleaning plan on the current thread, which must be allowed to block.
async fn run_plan_blocking(
    plan: &CleaningPlan,
    templates: Option<&TemplateManager>,
    target: &Target,
    cancel: &CancellationToken,
) -> Result<CleaningReceipt, CleaningError> {
    let started = Instant::now();
    match list_leases(&target.roots) {
        Ok(epochs) => {
            if let Some(epoch) = epochs.last().copied().filter(|epoch| *epoch > target.run) {
                return Err(CleaningError::Superseded { epoch });
            }
        }
        // A mount may be hiding the directory. The first step removes such mounts.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::error!(
                worker = target.roots.worker(),
                %error,
                "cannot list the worker's lease directories; abandoning the cleaning run"
            );
            return Err(CleaningError::Unreadable);
        }
    }

    let deadline = started + duration_or(plan.timeout.as_ref(), limits::DEFAULT_RUN_TIMEOUT);
    let context = RunContext { plan, templates, target, deadline, cancel };
    let (mut steps, mut shared) = run_steps(context).await?;
    let failed = steps.iter().find(|step| step.outcome() != Outcome::Done).map(|step| step.name.clone());
    if failed.is_none() {
        free_disk_space(context).await;
    }

    let check = health::Check::begin(plan, target);
    let mut probes = match failed.clone() {
        None => check.probes(cancel).await,
        Some(failed) => skipped_probes(plan, &failed),
    };
    if cancel.is_cancelled() {
        return Err(CleaningError::Cancelled);
    }
    if !probes.is_empty() {
        mounts::forget_table();
    }
    failpoint::hit("agent.clean.after_probes");

    // Compare after the probes, because probes run commands that can leave things behind.
    if failed.is_none() {
        shared |= compare_with_baseline(plan, target, &mut steps, cancel);
        if cancel.is_cancelled() {
            return Err(CleaningError::Cancelled);
        }
        check_devices(plan, target, &mut steps);
    }

    // Report missing measurements as `None`, because the registry would treat zeros as real values.
    let measures = check.measures().await;
    if failed.is_none() {
        probes.extend(health::check_folders(&target.roots, &plan.folders));
        probes.extend(health::check_isolation(&target.roots, plan.isolation.as_ref()));
    }
    failpoint::hit("agent.clean.before_receipt");
    Ok(CleaningReceipt {
        version: RECEIPT_VERSION,
        generation: plan.generation,
        steps,
        measures,
        probes,
        took: Some(duration_to_proto(started.elapsed())),
        missing_capabilities: target.roots.host().capabilities().shortfalls(),
        declared: marker::last_job_declaration(&target.roots, target.run).into(),
        shared_residue: shared,
    })
}

/// Deletes the files of earlier jobs if their space is needed. The deletion may take half of the time that remains
/// until `deadline` after subtracting the timeout of the health probes, which run later.
async fn free_disk_space(RunContext { plan, target, deadline, cancel, .. }: RunContext<'_>) {
    let host = Arc::clone(target.roots.host());
    let check_timeout = duration_or(plan.check_timeout.as_ref().filter(|_| !plan.probes.is_empty()), Duration::ZERO);
    let control = StepControl::new(deadline.saturating_duration_since(Instant::now() + check_timeout) / 2, cancel);
    let min_free = background_deletion::MinFreeDisk::from_plan(plan);

    // A run that only checks the worker must not hang on an extra directory's disk.
    let has_emptied = plan.steps.iter().any(|step| step.kind() == Kind::Temp);
    let configured = if has_emptied { extra_directories(plan, target) } else { Vec::new() };
    let directories = directories::resolve_real_paths(&configured, &target.roots).unwrap_or(configured);

    let free = move || background_deletion::free_disk_space(&host, &directories, min_free, &control);
    if let Ok(Err(error)) = spawn_blocking_in_span(free).await {
        tracing::warn!(worker = target.roots.worker(), %error, "cannot delete the files of earlier jobs");
    }
}

/// Runs the cleaning plan's steps, concurrently where they are independent. Returns their results and a flag that is
/// `true` if another worker of this agent may have caused a leftover that the steps found.
async fn run_steps(context: RunContext<'_>) -> Result<(Vec<StepResult>, bool), CleaningError> {
    let RunContext { plan, target, deadline, cancel, .. } = context;
    let mut results: Vec<Option<StepResult>> = vec![None; plan.steps.len()];
    let mut failed: Option<&str> = None;
    let mut shared: bool = false;
    // After a job that ran in its own namespaces, the `ipc` and `sockets` steps have too little work to justify extra
    // threads.
    let has_little_work =
        HostWriteAccess::widest_since_last_clean(&target.roots).is_ok_and(|reach| reach == HostWriteAccess::Nothing);

    let resets = |step: &Step| matches!(step.kind(), Kind::Temp | Kind::Reset);
    let first_reset = plan.steps.iter().position(resets).unwrap_or(plan.steps.len().saturating_sub(1));
    let mut outside = None;

    for stage in stages::split_into_stages(&plan.steps) {
        if failed.is_none() && stage.iter().flatten().any(|index| *index == first_reset) {
            let position = results.iter().flatten().count();
            outside = outside_processes::run(plan, target, deadline, cancel).await.map(|result| (position, result));
            failed = outside.as_ref().filter(|(_, result)| !result.observed).map(|_| OUTSIDE_PROCESSES_STEP);
            if outside.is_some() {
                mounts::forget_table();
            }
        }

        let concurrent = stage.len() > 1 && !has_little_work;
        let lanes = stage.into_iter().map(async |lane| {
            let mut failed = failed;
            let mut ended = Vec::with_capacity(lane.len());
            for index in lane {
                let planned = &plan.steps[index];
                let step = match failed {
                    None => step::run_step(planned, concurrent, context).await,
                    Some(failed) => step::FinishedStep { result: skipped_step(&planned.name, failed), shared: false },
                };
                if step.result.outcome() != Outcome::Done {
                    failed = failed.or(Some(&planned.name));
                }
                ended.push((index, step));
            }
            ended
        });

        let ended = futures_util::future::join_all(lanes).await;
        if cancel.is_cancelled() {
            return Err(CleaningError::Cancelled);
        }

        for (index, step) in ended.into_iter().flatten() {
            if step.result.outcome() != Outcome::Done {
                failed = failed.or(Some(&plan.steps[index].name));
            }
            shared |= step.shared;
            results[index] = Some(step.result);
        }
    }

    if let Some((position, result)) = outside {
        results.insert(position, Some(result));
    }
    Ok((results.into_iter().flatten().collect(), shared))
}

/// Returns the paths of the extra directories that the pool's cleaning plan empties for this worker.
fn extra_directories(plan: &CleaningPlan, target: &Target) -> Vec<PathBuf> {
    plan.folders.iter().map(|directory| target.roots.extra_directory(directory)).collect()
}

fn skipped_step(name: &str, failed_step: &str) -> StepResult {
    let evidence = format!("{failed_step} failed before");
    StepResult { name: name.to_owned(), outcome: Outcome::Skipped.into(), evidence, ..StepResult::default() }
}

/// Looks for leftovers by comparing the host with the state that was recorded when the worker was last clean. If it
/// finds any that the cleaning plan should have removed, it marks the last result in `steps` as failed.
///
/// The leftovers are listed in that step's evidence. Returns `true` if another worker of this agent may be responsible
/// for some of them.
fn compare_with_baseline(
    plan: &CleaningPlan,
    target: &Target,
    steps: &mut [StepResult],
    cancel: &CancellationToken,
) -> bool {
    let Some(last) = steps.last_mut() else { return false };
    let roots = &target.roots;
    let configured = extra_directories(plan, target);
    let coverage = baseline::PlanCoverage::by(plan);
    let scope = SnapshotScope::from_plan(plan);

    let control = StepControl::new(limits::DEFAULT_STEP_TIMEOUT, cancel);
    let find_residue = || {
        // If a path cannot be resolved, an earlier step has already reported it.
        let directories = directories::resolve_real_paths(&configured, roots).unwrap_or_else(|_| configured.clone());
        let should_retry = sockets::socket_close_waiter(&control);
        let residue =
            baseline::compare_and_update_baseline(roots, target.run, &directories, coverage, &scope, should_retry)?;
        if residue.count == 0 {
            job_access::clear_access_record(roots, plan)?;
            links::clear_real_paths(roots, plan)?;
            reported::clear_reported_leftovers(roots)?;
        }
        Ok::<_, StepError>(residue)
    };

    let (text, shared) = match find_residue() {
        Ok(residue) if residue.count == 0 => return residue.shared,
        Ok(residue) => {
            last.left += residue.count;
            (format!("residue={} [{}]", residue.count, residue.examples.join(", ")), residue.shared)
        }
        Err(error) => (format!("cannot compare the worker with its recorded clean state ({error})"), false),
    };
    fail_step(last, &text);
    shared
}

/// Marks the last result in `steps` as failed if one of the worker's devices is missing. Call this after the hooks and
/// probes, which may create device nodes. A cleaning plan that only stops the job is exempt, because it does not put
/// the worker back into service.
fn check_devices(plan: &CleaningPlan, target: &Target, steps: &mut [StepResult]) {
    if let (Err(error), Some(last)) = (target.roots.share().check_devices(), steps.last_mut())
        && plan.steps.iter().any(|step| step.kind() != Kind::Stop)
    {
        fail_step(last, truncate(&error.to_string(), MAX_EVIDENCE_BYTES));
    }
}

/// Marks a finished cleaning step as failed, and appends `reason` to the summary of what the step observed.
fn fail_step(step: &mut StepResult, reason: &str) {
    step.outcome = Outcome::Failed.into();
    step.observed = false;
    let room = MAX_EVIDENCE_BYTES.saturating_sub(reason.len() + 2);
    // The step's own command succeeded, so the output that follows the first line explains nothing.
    let summary = step.evidence.lines().next().unwrap_or_default();
    step.evidence = format!("{}; {reason}", truncate(summary, room)).trim_start_matches("; ").to_owned();
}

/// Returns a "skipped" result for each probe, for use after the step named `failed_step` has failed.
fn skipped_probes(plan: &CleaningPlan, failed_step: &str) -> Vec<ProbeResult> {
    plan.probes.iter().map(|planned| health::skipped(&planned.name, &format!("{failed_step} failed"))).collect()
}

#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use tests::{clean_for_test, clean_with_directories_for_test, kill_and_unmount_for_test};
