//! One step of a plan: tried until its post-condition was observed, or its tries or its time are used up.
//!
//! A cleaning run has a thread, and its blocking steps follow each other there; those that are beside others have a thread
//! each, and are always waited for. A step's time covers all its tries; a reset, which waits for another program, has it for
//! each.
//!
//! Invariants
//! * "Done" is said only when the last try ended well and left nothing.
//!
//! Never here: the order of steps.

use std::time::{Duration, Instant};

use remuda_wire::v1::step::Kind;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{CleaningPlan, Step, StepResult};
use tokio_util::sync::CancellationToken;

use super::{caches, files, ipc, limits, marker, owned, reset, results, sockets, unmount};
use crate::host::reach::Reach;
use crate::os::mounts::Stacks;
use crate::processes::{Control, Scope, StepError, Tally, Target};
use crate::residue::{SnapshotScope, baseline, installed};
use crate::roots::Templates;
use crate::supervisor::commands;
use crate::{failpoint, folders, processes};

/// Between two tries of a step.
const BETWEEN_TRIES: Duration = Duration::from_millis(100);

/// What a blocking step works on.
#[derive(Clone)]
struct BlockingStep {
    target: Target,
    kind: Kind,
    grace: Duration,
    /// The pool's further folders, as the plan names them.
    folders: Vec<String>,
    /// What of the host is looked at.
    wanted: SnapshotScope,
    /// How long files are deleted before the run goes on.
    wait: files::Wait,
    /// What the worker keeps of its jobs' caches.
    cache_bytes: u64,
    control: Control,
}

/// What came of a step.
pub(super) struct FinishedStep {
    pub(super) result: StepResult,
    /// Whether other workers of this agent may have left something that it found.
    pub(super) shared: bool,
}

/// Carries one step out. `beside`: others are carried out at the same time.
pub(super) async fn carry_out(
    (step, beside): (&Step, bool),
    (plan, templates): (&CleaningPlan, Option<&Templates>),
    target: &Target,
    deadline: Instant,
    cancel: &CancellationToken,
) -> FinishedStep {
    let begun = Instant::now();
    let given = crate::processes::duration_or(step.timeout.as_ref(), limits::STEP);
    let bounds = || Control::new(given.min(deadline.saturating_duration_since(Instant::now())), cancel);
    let mut sum = match step.kind() {
        // The step's own timeout starts afterwards, so large results cannot make it fail.
        Kind::Stop => collect_results(plan, target, deadline, cancel).await,
        _ => Tally::default(),
    };
    let mut control = bounds();
    let tried_anew = |tries: u32| step.kind() == Kind::Reset && tries <= step.retries && Instant::now() < deadline;
    let mut tries = 0;
    let outcome = loop {
        tries += 1;
        let (ended, tally) = attempt((step, beside), (plan, templates), target, &control).await;
        sum.evidence.merge(tally.evidence);
        sum.removed += tally.removed;
        sum.left = tally.left;
        sum.shared |= tally.shared;
        match ended {
            Ok(()) if sum.left == 0 => break Outcome::Done,
            Err(StepError::TimedOut) if tried_anew(tries) => sum.evidence.count("timed-out", 1),
            Err(StepError::TimedOut) => break Outcome::TimedOut,
            Err(StepError::Cancelled) => break Outcome::Failed,
            Err(StepError::Io(error)) => sum.evidence.note("error", error.to_string()),
            Ok(()) => {}
        }
        if tries > step.retries {
            break Outcome::Failed;
        }
        tokio::select! {
            () = tokio::time::sleep(BETWEEN_TRIES) => {}
            () = cancel.cancelled() => break Outcome::Failed,
        }
        if step.kind() == Kind::Reset {
            control = bounds();
        }
    };
    let took = begun.elapsed();
    tracing::debug!(
        worker = target.roots.worker(),
        run = target.run,
        step = step.name,
        ?outcome,
        tries,
        ?took,
        removed = sum.removed,
        left = sum.left,
        "step ended"
    );
    let result = StepResult {
        name: step.name.clone(),
        outcome: outcome.into(),
        observed: outcome == Outcome::Done,
        took: Some(crate::processes::to_wire(took)),
        tries,
        evidence: sum.evidence.text(),
        removed: sum.removed,
        left: sum.left,
    };
    FinishedStep { result, shared: sum.shared }
}

/// Collects the results of the worker's last job, if that was detached and has not left them yet.
async fn collect_results(plan: &CleaningPlan, target: &Target, deadline: Instant, cancel: &CancellationToken) -> Tally {
    let epochs = target.roots.epochs().unwrap_or_default();
    let mut leases =
        epochs.into_iter().rev().filter(|epoch| *epoch <= target.run).map(|epoch| target.roots.lease(epoch));
    let Some(lease) = leases.find(|lease| results::wanted(lease).is_some()) else { return Tally::default() };
    let grace = crate::processes::duration_or(plan.stop_grace.as_ref(), limits::STEP);
    results::collect(&lease, grace, deadline, cancel).await
}

async fn attempt(
    (step, beside): (&Step, bool),
    (plan, templates): (&CleaningPlan, Option<&Templates>),
    target: &Target,
    control: &Control,
) -> (Result<(), StepError>, Tally) {
    match Kind::try_from(step.kind) {
        Ok(Kind::Hook) => {
            failpoint::hit("agent.clean.before_hook");
            let ended = reset::command(step, plan, target, control).await;
            failpoint::hit("agent.clean.after_hook");
            ended
        }
        Ok(Kind::Reset) => {
            failpoint::hit("agent.clean.before_reset");
            let (reset, mut tally) = reset::reset(step, plan, target, control).await;
            if reset.is_err() || tally.left > 0 {
                return (reset, tally);
            }
            let (wiped, rest) = BlockingStep::new(Kind::Reset, plan, target, control).carry_out(beside).await;
            failpoint::hit("agent.clean.after_reset");
            tally.evidence.merge(rest.evidence);
            (wiped, Tally { removed: tally.removed + rest.removed, left: rest.left, ..tally })
        }
        Ok(Kind::Root) if let Some(templates) = templates => {
            let mut tally = Tally::default();
            let checked = templates.check(&target.roots, control).await.map(|words| {
                tally.left = words.is_err().into();
                tally.evidence.say(words.unwrap_or_else(|why| why));
            });
            (checked, tally)
        }
        Ok(Kind::Unspecified | Kind::Root) | Err(_) => {
            let mut tally = Tally::default();
            tally.evidence.note("unknown-kind", step.kind.to_string());
            tally.left = 1;
            (Ok(()), tally)
        }
        Ok(kind) => BlockingStep::new(kind, plan, target, control).carry_out(beside).await,
    }
}

impl BlockingStep {
    fn new(kind: Kind, plan: &CleaningPlan, target: &Target, control: &Control) -> Self {
        let grace = crate::processes::duration_or(plan.stop_grace.as_ref(), limits::STEP);
        let (folders, wanted) = (plan.folders.clone(), SnapshotScope::by(plan));
        let wait = match () {
            () if wanted.bounds_growth() => files::Wait::ForAll,
            () if plan.root.is_some() => files::Wait::ForNone,
            () => files::Wait::Briefly,
        };
        let wanted = wanted.of_kind(kind);
        Self {
            target: target.clone(),
            kind,
            grace,
            folders,
            wanted,
            wait,
            cache_bytes: plan.cache_bytes,
            control: control.clone(),
        }
    }

    async fn carry_out(self, beside: bool) -> (Result<(), StepError>, Tally) {
        let work = move || {
            let mut tally = Tally::default();
            (self.perform(&mut tally), tally)
        };
        if !beside {
            return work();
        }
        let worked = tokio::task::spawn_blocking(work);
        worked.await.unwrap_or_else(|panic| (Err(std::io::Error::other(panic).into()), Tally::default()))
    }

    fn perform(&self, tally: &mut Tally) -> Result<(), StepError> {
        let (roots, run) = (&self.target.roots, self.target.run);
        let scope = Scope { roots: roots.clone(), tokens: 0..=run };
        self.control.check()?;
        // These have nothing to do with folders, and may be at work beside a step that has.
        if !matches!(self.kind, Kind::Ipc | Kind::Sockets) {
            unmount::uncover(roots, &self.control, tally)?;
        }
        // Before any step acts on a folder: a plan to empty `/` must not get as far as its mounts.
        let folders = match self.kind {
            Kind::Stop | Kind::Strays | Kind::Ipc | Kind::Sockets => Vec::new(),
            _ => folders::allowed(&self.folders, roots)?,
        };
        match self.kind {
            Kind::Stop => {
                failpoint::hit("agent.clean.before_stop");
                processes::stop(&scope, self.grace, &self.control, tally)?;
                failpoint::hit("agent.clean.after_stop");
            }
            Kind::Strays => {
                failpoint::hit("agent.clean.before_strays");
                processes::end_strays(&scope, &self.control, tally)?;
                failpoint::hit("agent.clean.after_strays");
            }
            Kind::Mounts => {
                failpoint::hit("agent.clean.before_mounts");
                let given = baseline::given_mounts(roots, &folders)?;
                unmount::unmount_leftovers(roots, &folders, &given, &self.control, tally)?;
                failpoint::hit("agent.clean.after_mounts");
            }
            Kind::Files => {
                failpoint::hit("agent.clean.before_files");
                let claim = marker::note_before_removal(roots, run);
                caches::keep(roots, run, self.cache_bytes, tally);
                commands::keep(roots, run);
                files::remove_leases(roots, run, (&self.control, self.wait), tally)?;
                if let Some(claim) = claim {
                    // On a full disk there is room for it only now.
                    claim.keep(roots);
                }
                failpoint::hit("agent.clean.after_files");
            }
            Kind::Temp => {
                failpoint::hit("agent.clean.before_temp");
                let given = baseline::given_mounts(roots, &folders)?;
                files::remove_temporaries(roots, run, &folders, &given, (&self.control, self.wait), tally)?;
                owned::remove_owned(roots, &folders, &self.control, tally)?;
                failpoint::hit("agent.clean.after_temp");
            }
            Kind::Ipc => {
                failpoint::hit("agent.clean.before_ipc");
                match roots.uid() {
                    Some(uid) => ipc::remove(uid, Reach::since_clean(roots)?, &self.control, tally)?,
                    None => self.count_differences(tally)?,
                }
                failpoint::hit("agent.clean.after_ipc");
            }
            Kind::Sockets => {
                failpoint::hit("agent.clean.before_sockets");
                match (roots.uid(), Reach::since_clean(roots)?) {
                    // Also those that were handed to a process of another user, which could have made them itself.
                    (_, Reach::Nothing) => tally.evidence.note("nothing-to-look-for", ipc::ENDED),
                    (Some(uid), _) => sockets::close(uid, &scope, &self.control, tally)?,
                    (None, _) if roots.host().capabilities().subreaper => {
                        sockets::none_in_use(&scope, &self.control, tally)?;
                    }
                    (None, _) => self.count_differences(tally)?,
                }
                failpoint::hit("agent.clean.after_sockets");
            }
            Kind::Baseline => {
                failpoint::hit("agent.clean.before_baseline");
                installed::name_changes(roots, &mut tally.evidence)?;
                self.count_differences(tally)?;
            }
            Kind::Reset => {
                // The agent's own part; what the reset was for is its own to see to, and the last look's.
                commands::keep(roots, run);
                files::remove_leases(roots, run, (&self.control, self.wait), tally)?;
                files::remove_temporaries(roots, run, &[], &Stacks::new(), (&self.control, self.wait), tally)?;
            }
            Kind::Hook | Kind::Root | Kind::Unspecified => unreachable!("not blocking steps"),
        }
        Ok(())
    }

    /// Counts what was not there when the worker was last clean. What the kernel is about to close is waited for.
    fn count_differences(&self, tally: &mut Tally) -> Result<(), StepError> {
        let (found, _) =
            baseline::lasting_differences(&self.target.roots, &self.wanted, sockets::closing(&self.control))?;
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
