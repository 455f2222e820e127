//! Cleaning: a plan carried out step by step, each believed only when its end was observed.
//!
//! The plan and the receipt are data. Steps run in the plan's order, side by side where their effects do not meet (see
//! `stages`); each is tried until its post-condition was seen, its tries are used up, or its time is over. After a failed
//! step the later ones are skipped, and said to be: deleting files under a process that could not be ended, or over a mount,
//! would do harm and prove nothing. A run may be broken off at any point and done again from the beginning.
//!
//! ```text
//! stop ──> strays ──> mounts ──> {files ──> temp, ipc, sockets} ──> root ──> baseline ──> probes ──> the last look ──> receipt
//!                                └─ reset in their place          hooks where the plan has them       measures ──┘
//! ```
//!
//! Invariants
//! * One result per step and per probe of the plan, in its order, also for kinds that this agent does not know (failed).
//! * Nothing of a lease newer than the run is touched.
//! * When [`run`] resolves, everything that it started has ended.
//!
//! Never here: judging the receipt; whether the run is still wanted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{CleaningPlan, CleaningReceipt, ProbeResult, StepResult};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::folders::links;
use crate::host::reach;
use crate::host::reach::Reach;
use crate::processes::{Control, EVIDENCE_BYTES, StepError, Target, cut, duration_or, to_wire};
use crate::residue::{SnapshotScope, baseline, reported};
use crate::roots::Templates;
use crate::{failpoint, folders, health};

pub(crate) mod caches;
mod files;
mod ipc;
pub(crate) mod later;
mod level;
mod marker;
mod owned;
mod reset;
pub(crate) mod results;
mod sockets;
mod stages;
mod step;
mod unmount;
mod walk;

pub(crate) use marker::forget as forget_declared;

/// Version of the receipt's format.
const RECEIPT_VERSION: u32 = 1;

mod limits {
    use std::time::Duration;

    /// A step or run whose plan names no time.
    pub(super) const STEP: Duration = Duration::from_secs(10);
    pub(super) const RUN: Duration = Duration::from_secs(300);
}

/// Why there is no receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CleaningError {
    /// The run was cancelled, and everything that it had started has ended.
    #[error("cancelled")]
    Cancelled,
    /// The leases' folders cannot be listed, so that nothing proves which lease is the newest.
    #[error("cannot list the worker's lease folders")]
    Unreadable,
    /// A newer lease has a folder here, so this run is none of the present.
    #[error("lease {epoch} is newer than this cleaning run")]
    Superseded {
        /// The newest lease.
        epoch: u64,
    },
}

/// Carries a plan out.
///
/// Await it to the end: to break it off, cancel the token and await it then. Dropping it cancels what it started, but
/// cannot wait for that.
pub async fn run(
    plan: &CleaningPlan,
    target: &Target,
    cancel: CancellationToken,
) -> Result<CleaningReceipt, CleaningError> {
    run_with(plan, target, None, cancel).await
}

/// The same on a host that has templates for step `root`.
pub(crate) async fn run_with(
    plan: &CleaningPlan,
    target: &Target,
    templates: Option<&Arc<Templates>>,
    cancel: CancellationToken,
) -> Result<CleaningReceipt, CleaningError> {
    let (cancel, templates) = (cancel.child_token(), templates.cloned());
    let _cancel_if_dropped = cancel.clone().drop_guard();
    let (plan, target, runtime) = (plan.clone(), target.clone(), Handle::current());
    // Most steps are over within a millisecond. To wake another thread for each, and this one after it, takes as long.
    let running = tokio::task::spawn_blocking(move || {
        runtime.block_on(run_here((&plan, templates.as_deref()), &target, &cancel))
    });
    running.await.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        // The runtime ends, and it has not begun.
        Err(_) => Err(CleaningError::Cancelled),
    })
}

/// The same, on a thread that may block.
async fn run_here(
    (plan, templates): (&CleaningPlan, Option<&Templates>),
    target: &Target,
    cancel: &CancellationToken,
) -> Result<CleaningReceipt, CleaningError> {
    let begun = Instant::now();
    match target.roots.epochs() {
        Ok(epochs) => {
            if let Some(epoch) = epochs.last().copied().filter(|epoch| *epoch > target.run) {
                return Err(CleaningError::Superseded { epoch });
            }
        }
        // A cover may be in the way, which the first step takes away.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::error!(
                worker = target.roots.worker(),
                %error,
                "cannot list the worker's lease folders: the cleaning run is given up"
            );
            return Err(CleaningError::Unreadable);
        }
    }
    let deadline = begun + duration_or(plan.timeout.as_ref(), limits::RUN);
    let (mut steps, mut shared) = carry_out((plan, templates), target, deadline, cancel).await?;
    let failed = steps.iter().find(|step| step.outcome() != Outcome::Done).map(|step| step.name.clone());
    if failed.is_none() {
        make_room(plan, target, deadline, cancel).await;
    }
    let check = health::Check::begin(plan, target);
    let probes = match failed.clone() {
        None => check.probes(cancel).await,
        Some(failed) => not_probed(plan, &failed),
    };
    if cancel.is_cancelled() {
        return Err(CleaningError::Cancelled);
    }
    failpoint::hit("agent.clean.after_probes");
    // After the probes, which run commands as hooks do.
    if failed.is_none() {
        shared |= compare(plan, target, &mut steps, cancel);
        if cancel.is_cancelled() {
            return Err(CleaningError::Cancelled);
        }
    }
    // None is judged as a receipt that lacks them; zeroes would say something.
    let measures = check.measures().await;
    failpoint::hit("agent.clean.before_receipt");
    Ok(CleaningReceipt {
        version: RECEIPT_VERSION,
        generation: plan.generation,
        steps,
        measures,
        probes,
        took: Some(to_wire(begun.elapsed())),
        missing_capabilities: target.roots.host().capabilities().shortfalls(),
        declared: marker::declared(&target.roots, target.run).into(),
        shared_residue: shared,
    })
}

/// Deletes on a low disk what earlier jobs have left, for half of the time that is there.
async fn make_room(plan: &CleaningPlan, target: &Target, deadline: Instant, cancel: &CancellationToken) {
    let (host, control) =
        (Arc::clone(target.roots.host()), Control::new(deadline.saturating_duration_since(Instant::now()) / 2, cancel));
    let least = later::FreeDisk::of(plan);
    let made = tokio::task::spawn_blocking(move || later::make_room(&host, least, &control)).await;
    if let Ok(Err(error)) = made {
        tracing::warn!(worker = target.roots.worker(), %error, "cannot delete what earlier jobs have left");
    }
}

/// Carries the plan's steps out, stage by stage. Beside the results: whether other workers of this agent may have left
/// something that was found.
async fn carry_out(
    (plan, templates): (&CleaningPlan, Option<&Templates>),
    target: &Target,
    deadline: Instant,
    cancel: &CancellationToken,
) -> Result<(Vec<StepResult>, bool), CleaningError> {
    let mut results: Vec<Option<StepResult>> = vec![None; plan.steps.len()];
    let (mut failed, mut shared): (Option<&str>, bool) = (None, false);
    // After a job in namespaces of its own, the steps that have a lane for themselves look at next to nothing.
    let is_little = Reach::since_clean(&target.roots).is_ok_and(|reach| reach == Reach::Nothing);
    for stage in stages::stages(&plan.steps) {
        let beside = stage.len() > 1 && !is_little;
        let lanes = stage.into_iter().map(async |lane| {
            let (mut failed, mut ended) = (failed, Vec::with_capacity(lane.len()));
            for place in lane {
                let planned = &plan.steps[place];
                let step = match failed {
                    None => step::carry_out((planned, beside), (plan, templates), target, deadline, cancel).await,
                    Some(failed) => step::FinishedStep { result: skipped(&planned.name, failed), shared: false },
                };
                if step.result.outcome() != Outcome::Done {
                    failed = failed.or(Some(&planned.name));
                }
                ended.push((place, step));
            }
            ended
        });
        let ended = futures_util::future::join_all(lanes).await;
        if cancel.is_cancelled() {
            return Err(CleaningError::Cancelled);
        }
        for (place, step) in ended.into_iter().flatten() {
            if step.result.outcome() != Outcome::Done {
                failed = failed.or(Some(&plan.steps[place].name));
            }
            shared |= step.shared;
            results[place] = Some(step.result);
        }
    }
    Ok((results.into_iter().flatten().collect(), shared))
}

/// The pool's further folders, as they are for this worker.
fn further(plan: &CleaningPlan, target: &Target) -> Vec<PathBuf> {
    plan.folders.iter().map(|folder| target.roots.further(folder)).collect()
}

fn skipped(name: &str, failed: &str) -> StepResult {
    let evidence = format!("{failed} failed before");
    StepResult { name: name.to_owned(), outcome: Outcome::Skipped.into(), evidence, ..StepResult::default() }
}

/// The last look: what is there that was not there when the worker was clean, in the last step's evidence. Residue of a
/// kind that a step of the plan answers for makes that last step a failed one. Whether other workers of this agent may have
/// left something of it.
fn compare(plan: &CleaningPlan, target: &Target, steps: &mut [StepResult], cancel: &CancellationToken) -> bool {
    let Some(last) = steps.last_mut() else { return false };
    let (roots, named) = (&target.roots, further(plan, target));
    let (coverage, wanted) = (baseline::PlanCoverage::by(plan), SnapshotScope::by(plan));
    let control = Control::new(limits::STEP, cancel);
    let look = || {
        // Where a way cannot be followed, a step has said so.
        let folders = folders::real(&named, roots).unwrap_or_else(|_| named.clone());
        let again = sockets::closing(&control);
        let residue = baseline::compare_and_accept(roots, target.run, &folders, (coverage, &wanted), again)?;
        if residue.count == 0 {
            reach::forget(roots, plan)?;
            links::forget(roots, plan)?;
            reported::forget(roots)?;
        }
        Ok::<_, StepError>(residue)
    };
    let (text, shared) = match look() {
        Ok(residue) if residue.count == 0 => return residue.shared,
        Ok(residue) => {
            last.left += residue.count;
            (format!("residue={} [{}]", residue.count, residue.examples.join(", ")), residue.shared)
        }
        Err(error) => (format!("cannot compare with the baseline ({error})"), false),
    };
    last.outcome = Outcome::Failed.into();
    last.observed = false;
    let room = EVIDENCE_BYTES.saturating_sub(text.len() + 2);
    last.evidence = format!("{}; {text}", cut(&last.evidence, room)).trim_start_matches("; ").to_owned();
    shared
}

/// Probes of a worker that is not clean.
fn not_probed(plan: &CleaningPlan, failed: &str) -> Vec<ProbeResult> {
    plan.probes.iter().map(|planned| health::skipped(&planned.name, &format!("{failed} failed"))).collect()
}

#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use tests::{end_all_in_a_test, whole_in_a_test, whole_with_folders_in_a_test};
