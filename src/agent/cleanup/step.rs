//! Runs one step of a cleaning plan, retrying until its postcondition holds or it runs out of attempts.
//!
//! Blocking steps run one after another on the cleaning run's thread. Concurrent steps get a thread each and are always
//! awaited. Each attempt gets the step's full timeout, unless the run's deadline comes first.
//!
//! # Invariants
//!
//! * A step is reported as done only if its last attempt succeeded and left nothing behind.

use std::time::{Duration, Instant};

use remuda_wire::NOT_COVERED;
use remuda_wire::v1::step::Kind;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{CleaningPlan, Step, StepResult};

use super::{RunContext, caches, files, ipc, limits, marker, owned_files, reset, results, sockets, unmount};
use crate::host::job_access::HostWriteAccess;
use crate::host::last_job::{self, JobStart};
use crate::os::mounts::{self, Stacks};
use crate::processes::{ProcessSearchScope, StepControl, StepError, StepTally, Target, spawn_blocking_in_span};
use crate::residue::{SnapshotScope, baseline};
use crate::rootfs::{RootCheck, RootReport};
use crate::supervisor::commands;
use crate::{directories, failpoint, processes};

/// The delay between two attempts of a step.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The inputs of a step that performs blocking I/O.
#[derive(Clone)]
struct BlockingStep {
    target: Target,
    kind: Kind,
    grace: Duration,
    /// The extra directories that the pool wants emptied, as written in the cleaning plan.
    folders: Vec<String>,
    /// The parts of the host that are compared with their state from when the worker was last clean.
    snapshot_scope: SnapshotScope,
    /// How long to wait for file deletion before the run continues.
    wait: files::DeletionWait,
    /// The maximum total size of the caches that the worker keeps.
    cache_bytes: u64,
    /// Whether the plan removes a job's files without a `strays` step, so that `stop` must check the job's boundary.
    replaces_strays_step: bool,
    control: StepControl,
}

/// The outcome of a cleaning step.
pub(super) struct FinishedStep {
    pub(super) result: StepResult,
    /// Whether another worker of this agent may be responsible for a leftover that the step found.
    pub(super) shared: bool,
}

/// Runs one step, with retries. `concurrent` is `true` if other steps run at the same time.
#[tracing::instrument(name = "step", level = "error", skip_all, fields(step = step.name))]
pub(super) async fn run_step(step: &Step, concurrent: bool, context: RunContext<'_>) -> FinishedStep {
    let RunContext { target, deadline, cancel, .. } = context;
    let started = Instant::now();
    let step_timeout = crate::processes::duration_or(step.timeout.as_ref(), limits::DEFAULT_STEP_TIMEOUT);
    let mut total = match step.kind() {
        // The step's own timeout starts afterwards, so large results cannot make it fail.
        Kind::Stop => collect_results(context).await,
        _ => StepTally::default(),
    };

    let mut tries = 0;
    let outcome = loop {
        tries += 1;
        let timeout = step_timeout.min(deadline.saturating_duration_since(Instant::now()));
        let control = StepControl::new(timeout, cancel);
        let (ended, tally) = attempt_step(step, concurrent, context, &control).await;
        // During any other step, a process may have renamed a directory that contains a mount.
        if !matches!(step.kind(), Kind::Mounts | Kind::Files | Kind::Temp | Kind::Ipc | Kind::Sockets | Kind::Baseline)
        {
            mounts::forget_table();
        }
        total.evidence.merge(tally.evidence);
        total.removed += tally.removed;
        total.left = tally.left;
        total.shared |= tally.shared;
        total.root = tally.root;

        let may_retry = tries <= step.retries && Instant::now() < deadline;
        match ended {
            Ok(()) if total.left == 0 => break Outcome::Done,
            Err(StepError::TimedOut) if may_retry => total.evidence.count("timed-out", 1),
            Err(StepError::TimedOut) => {
                total.evidence.set_summary(if timeout < step_timeout {
                    "timed out when cleaning.timeout expired".to_owned()
                } else {
                    format!("timed out after {step_timeout:?}")
                });
                break Outcome::TimedOut;
            }
            Err(StepError::Cancelled) => break Outcome::Failed,
            Err(StepError::Io(error)) => total.evidence.note("error", error.to_string()),
            Ok(()) => {}
        }
        if !may_retry {
            break Outcome::Failed;
        }
        tokio::select! {
            () = tokio::time::sleep(RETRY_DELAY) => mounts::forget_table(),
            () = cancel.cancelled() => break Outcome::Failed,
        }
    };

    let took = started.elapsed();
    tracing::debug!(
        worker = target.roots.worker(),
        run = target.run,
        step = step.name,
        ?outcome,
        tries,
        ?took,
        removed = total.removed,
        left = total.left,
        "step ended"
    );
    if outcome != Outcome::Done && !cancel.is_cancelled() {
        tracing::warn!(?outcome, tries, ?took, left = total.left, "cleaning step failed");
    }

    let result = StepResult {
        name: step.name.clone(),
        outcome: outcome.into(),
        observed: outcome == Outcome::Done,
        took: Some(crate::processes::duration_to_proto(took)),
        tries,
        evidence: total.evidence.text(),
        removed: total.removed,
        left: total.left,
        root: total.root,
    };
    FinishedStep { result, shared: total.shared }
}

/// Collects the result files of the worker's last job, unless they have been collected or fetched.
async fn collect_results(RunContext { plan, target, deadline, cancel, .. }: RunContext<'_>) -> StepTally {
    let epochs = target.roots.epochs().unwrap_or_default();
    let mut leases =
        epochs.into_iter().rev().filter(|epoch| *epoch <= target.run).map(|epoch| target.roots.lease(epoch));
    let Some(lease) = leases.find(|lease| results::job_awaiting_results(lease).is_some()) else {
        return StepTally::default();
    };
    let grace = crate::processes::duration_or(plan.stop_grace.as_ref(), limits::DEFAULT_STEP_TIMEOUT);
    results::end_job_and_collect_results(&lease, grace, deadline, cancel).await
}

async fn attempt_step(
    step: &Step,
    concurrent: bool,
    RunContext { plan, templates, target, .. }: RunContext<'_>,
    control: &StepControl,
) -> (Result<(), StepError>, StepTally) {
    match Kind::try_from(step.kind) {
        Ok(Kind::Hook) => {
            failpoint::hit("agent.clean.before_hook");
            let ended = reset::run_step_command(step, plan, target, control).await;
            failpoint::hit("agent.clean.after_hook");
            ended
        }
        Ok(Kind::Reset) => {
            failpoint::hit("agent.clean.before_reset");
            let (reset, mut tally) = reset::run_reset(step, plan, target, control).await;
            mounts::forget_table();
            if reset.is_err() || tally.left > 0 {
                return (reset, tally);
            }

            let (wiped, rest) = BlockingStep::new(Kind::Reset, plan, target, control).execute(concurrent).await;
            failpoint::hit("agent.clean.after_reset");
            tally.evidence.merge(rest.evidence);
            (wiped, StepTally { removed: tally.removed + rest.removed, left: rest.left, ..tally })
        }
        Ok(Kind::Root | Kind::RootV2) if let Some(templates) = templates => {
            let mut tally = StepTally::default();
            let checked = templates.wait_for_template(plan, target, control).await.map(|check| match check {
                RootCheck::Usable(RootReport { text, status }) => {
                    tally.evidence.set_summary(text);
                    tally.root = Some(status);
                }
                RootCheck::Unneeded => tally.evidence.set_summary("none: the pool has changed".to_owned()),
                RootCheck::Unusable(why) => {
                    tally.evidence.set_summary(why);
                    tally.left = 1;
                }
            });
            (checked, tally)
        }
        Ok(Kind::Unspecified | Kind::Root | Kind::RootV2) | Err(_) => {
            let mut tally = StepTally::default();
            tally.evidence.note("unknown-kind", step.kind.to_string());
            tally.left = 1;
            (Ok(()), tally)
        }
        Ok(kind) => BlockingStep::new(kind, plan, target, control).execute(concurrent).await,
    }
}

/// Says what a step cannot vouch for after a job that was started in this way, or `None` if it sees everything.
fn unseen_by_step(step: Kind, start: JobStart) -> Option<&'static str> {
    match (start, step) {
        (JobStart::Outside, Kind::Stop) => {
            Some("the job, because nothing ran inside the lease's boundary; start it with `remuda enter`")
        }
        (JobStart::Outside, Kind::Strays | Kind::Temp | Kind::Ipc | Kind::Sockets) => {
            Some("what ran outside the lease's boundary")
        }
        (JobStart::EnteredWithoutNamespaces, Kind::Temp | Kind::Ipc) => {
            Some("/tmp, /dev/shm and IPC objects, which the job shared because it ran without namespaces")
        }
        _ => None,
    }
}

impl BlockingStep {
    fn new(kind: Kind, plan: &CleaningPlan, target: &Target, control: &StepControl) -> Self {
        let grace = crate::processes::duration_or(plan.stop_grace.as_ref(), limits::DEFAULT_STEP_TIMEOUT);
        let snapshot_scope = SnapshotScope::from_plan(plan);
        let wait = match () {
            () if snapshot_scope.limits_disk_growth() => files::DeletionWait::ForAll,
            () if plan.root.is_some() => files::DeletionWait::ForNone,
            () => files::DeletionWait::Briefly,
        };
        let snapshot_scope = snapshot_scope.for_step_kind(kind);
        let has_step = |kind: Kind| plan.steps.iter().any(|step| step.kind() == kind);
        Self {
            target: target.clone(),
            kind,
            grace,
            folders: plan.folders.clone(),
            snapshot_scope,
            wait,
            cache_bytes: plan.cache_bytes,
            replaces_strays_step: !has_step(Kind::Strays) && (has_step(Kind::Files) || has_step(Kind::Reset)),
            control: control.clone(),
        }
    }

    async fn execute(self, concurrent: bool) -> (Result<(), StepError>, StepTally) {
        let work = move || {
            let mut tally = StepTally::default();
            (self.perform_step(&mut tally), tally)
        };
        if !concurrent {
            return work();
        }
        let worked = spawn_blocking_in_span(work);
        worked.await.unwrap_or_else(|panic| (Err(std::io::Error::other(panic).into()), StepTally::default()))
    }

    fn perform_step(&self, tally: &mut StepTally) -> Result<(), StepError> {
        let roots = &self.target.roots;
        let run = self.target.run;
        let scope = ProcessSearchScope { roots: roots.clone(), tokens: 0..=run };
        self.control.check()?;

        // The `ipc` and `sockets` steps do not use the worker's directories, and may run concurrently with a step that
        // does.
        if !matches!(self.kind, Kind::Ipc | Kind::Sockets) {
            unmount::unmount_covering_mounts(roots, &self.control, tally)?;
        }

        // Validate the directories before any step acts on them. A plan that lists `/` must fail before it unmounts
        // anything.
        let directories = match self.kind {
            Kind::Stop | Kind::Strays | Kind::Ipc | Kind::Sockets => Vec::new(),
            _ => directories::resolve_extra_directories(&self.folders, roots)?,
        };
        if matches!(self.kind, Kind::Mounts | Kind::Temp) {
            roots.claim_directories(&directories)?;
        }

        let start = (self.target.epoch != 0).then(|| last_job::read(&roots.lease(self.target.epoch)));
        let is_unseen = start == Some(JobStart::Outside);
        if let Some(limit) = start.and_then(|start| unseen_by_step(self.kind, start)) {
            tally.evidence.set_summary(format!("{NOT_COVERED}{limit}"));
        }

        match self.kind {
            Kind::Stop => {
                failpoint::hit("agent.clean.before_stop");
                processes::stop(&scope, self.grace, &self.control, tally)?;
                failpoint::hit("agent.clean.after_stop");
                if self.replaces_strays_step {
                    self.check_boundaries(&scope, tally)?;
                }
            }
            Kind::Strays => {
                failpoint::hit("agent.clean.before_strays");
                self.check_boundaries(&scope, tally)?;
                failpoint::hit("agent.clean.after_strays");
            }
            Kind::Mounts => {
                failpoint::hit("agent.clean.before_mounts");
                let baseline_mounts = baseline::operator_mounts(roots, &directories)?;
                unmount::unmount_leftovers(roots, &directories, &baseline_mounts, &self.control, tally)?;
                failpoint::hit("agent.clean.after_mounts");
            }
            Kind::Files => {
                failpoint::hit("agent.clean.before_files");
                caches::store_and_trim_caches(roots, run, self.cache_bytes, tally);
                self.remove_leases(tally)?;
                failpoint::hit("agent.clean.after_files");
            }
            Kind::Temp => {
                failpoint::hit("agent.clean.before_temp");
                let baseline_mounts = baseline::operator_mounts(roots, &directories)?;
                files::remove_temporary_files(
                    roots,
                    run,
                    &directories,
                    &baseline_mounts,
                    &self.control,
                    self.wait,
                    tally,
                )?;
                owned_files::remove_owned_files(roots, &directories, &self.control, tally)?;
                failpoint::hit("agent.clean.after_temp");
            }
            Kind::Ipc => {
                failpoint::hit("agent.clean.before_ipc");
                match roots.uid() {
                    Some(_)
                        if is_unseen
                            && HostWriteAccess::widest_since_last_clean(roots)? == HostWriteAccess::Nothing => {}
                    Some(uid) => ipc::remove_ipc_leftovers(
                        uid,
                        HostWriteAccess::widest_since_last_clean(roots)?,
                        &self.control,
                        tally,
                    )?,
                    None => self.count_baseline_differences(tally)?,
                }
                failpoint::hit("agent.clean.after_ipc");
            }
            Kind::Sockets => {
                failpoint::hit("agent.clean.before_sockets");
                match (roots.uid(), HostWriteAccess::widest_since_last_clean(roots)?) {
                    // This also skips sockets that were passed to another user's process, which could have created them
                    // itself.
                    (_, HostWriteAccess::Nothing) if is_unseen => {}
                    (_, HostWriteAccess::Nothing) => {
                        tally.evidence.note("nothing-to-look-for", ipc::ENDED_WITH_NAMESPACES_MESSAGE)
                    }
                    (Some(uid), _) => sockets::close_listening_sockets(uid, &scope, &self.control, tally)?,
                    (None, _) if roots.host().capabilities().subreaper => {
                        sockets::verify_no_processes(&scope, tally)?;
                    }
                    (None, _) => self.count_baseline_differences(tally)?,
                }
                failpoint::hit("agent.clean.after_sockets");
            }
            Kind::Baseline => {
                failpoint::hit("agent.clean.before_baseline");
                self.count_baseline_differences(tally)?;
            }
            Kind::Reset => {
                // Remove only the agent's own directories. The reset is responsible for everything else, and the final
                // comparison verifies it.
                self.remove_leases(tally)?;
                files::remove_temporary_files(roots, run, &[], &Stacks::new(), &self.control, self.wait, tally)?;
            }
            Kind::Hook | Kind::Root | Kind::RootV2 | Kind::Unspecified => unreachable!("not blocking steps"),
        }
        Ok(())
    }

    /// Deletes the directories of the ended leases, after saving their output and the last job's declaration.
    fn remove_leases(&self, tally: &mut StepTally) -> Result<(), StepError> {
        let roots = &self.target.roots;
        let unsaved = marker::save_declaration_before_removal(roots, self.target.run);
        commands::archive_jobs(roots, self.target.run);
        files::remove_lease_directories(roots, self.target.run, &self.control, self.wait, tally)?;

        // If the disk was full, there may be space now.
        if let Some(declaration) = unsaved {
            declaration.save(roots);
        }
        Ok(())
    }

    /// Verifies that the jobs' boundaries are empty and were not lost. Discards the caches if an outside process may
    /// reach them.
    fn check_boundaries(&self, scope: &ProcessSearchScope, tally: &mut StepTally) -> Result<(), StepError> {
        processes::kill_remaining_processes(scope, None, &self.control, tally)?;
        if processes::report_bystanders(scope, &mut tally.evidence)? {
            caches::discard_caches_in_use(&scope.roots, self.target.run, tally)?;
        }
        Ok(())
    }

    /// Counts everything that did not exist when the worker was last clean, after waiting briefly for the kernel to
    /// finish closing things.
    fn count_baseline_differences(&self, tally: &mut StepTally) -> Result<(), StepError> {
        let (found, _) = baseline::host_differences_after_retries(
            &self.target.roots,
            &self.snapshot_scope,
            sockets::socket_close_waiter(&self.control),
        )?;
        tally.left = found.residue.len() as u64;
        tally.shared = found.shared;
        for difference in found.residue {
            tally.evidence.note(&difference.subject, difference.thing);
        }
        for difference in found.unattributed {
            tally.evidence.note("unattributed", format!("{} {}", difference.subject, difference.thing));
        }
        for other in found.others {
            tally.evidence.note("others-at-work", other);
        }
        Ok(())
    }
}
