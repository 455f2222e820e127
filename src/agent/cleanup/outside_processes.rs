//! Looks for the processes that a job has left in the pool's `cleaning.folders`, although the agent did not start them.
//!
//! The search follows the `pre_clean` hook, which may kill such processes, and precedes the steps that empty the
//! directories or reset the worker. It is reported as an additional step.
//!
//! | The search finds | `cleaning.wait_for_processes` | The step |
//! |---|---|---|
//! | Nothing | Off | Is left out of the receipt |
//! | Nothing | On | Passes |
//! | A process | Off | Passes, and names the process |
//! | A process | On | Waits for it, and fails if it stays |
//!
//! # Invariants
//!
//! * No process is signaled.
//! * A process that started before the lease never counts.

use std::io;
use std::time::{Duration, Instant};

use remuda_wire::OUTSIDE_PROCESSES_STEP;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{CleaningPlan, StepResult};
use rustix::time::{ClockId, clock_gettime};
use tokio_util::sync::CancellationToken;

use crate::directories;
use crate::os::process::Process;
use crate::processes::{StepTally, Target, duration_or, duration_to_proto, find_outside_processes};

/// The unit of the start times in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The time between two searches.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest wait in one cleaning run. The run occupies one of the agent's cleaning slots meanwhile, so longer waits
/// are left to the pauses between attempts.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How long to wait for the first heartbeat, which tells the agent the leader's time.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the step, and returns its result unless it is left out of the receipt. This function blocks.
pub(super) async fn run(
    plan: &CleaningPlan,
    target: &Target,
    deadline: Instant,
    cancel: &CancellationToken,
) -> Option<StepResult> {
    if plan.folders.is_empty() {
        return None;
    }

    let started = Instant::now();
    let mut tally = StepTally::default();
    let found = match lease_start(plan, target).await {
        Some(since) => search(plan, target, since, deadline, cancel, &mut tally).await,
        None => Ok(Vec::new()),
    };
    match &found {
        Ok(processes) if processes.is_empty() && !plan.wait_for_processes => return None,
        Ok(processes) => describe(processes, target, &mut tally),
        Err(error) => tally.evidence.note("error", error.to_string()),
    }

    let observed = found.is_ok_and(|processes| processes.is_empty());
    let outcome = if observed || !plan.wait_for_processes { Outcome::Done } else { Outcome::Failed };
    Some(StepResult {
        name: OUTSIDE_PROCESSES_STEP.to_owned(),
        outcome: outcome.into(),
        observed: outcome == Outcome::Done,
        took: Some(duration_to_proto(started.elapsed())),
        tries: 1,
        evidence: tally.evidence.text(),
        left: tally.left,
        ..StepResult::default()
    })
}

fn describe(processes: &[Process], target: &Target, tally: &mut StepTally) {
    let Some(example) = processes.first().map(Process::shown) else { return };
    let summary = "processes that Remuda did not start still use cleaning.folders";
    tracing::warn!(worker = target.roots.worker(), count = processes.len(), example, "{summary}");

    tally.left = processes.len() as u64;
    tally.evidence.set_summary(summary.to_owned());
    processes.iter().for_each(|process| tally.evidence.note("outside-process", process.shown()));
}

/// Returns the start of the lease in clock ticks after the boot, or zero if it is unknown. Returns `None` if no process
/// can be a job's, because the worker has had no job or the host has rebooted since the lease began.
async fn lease_start(plan: &CleaningPlan, target: &Target) -> Option<u64> {
    if plan.lease_start_wall_ms == 0 {
        return (target.epoch != 0).then_some(0);
    }

    let distance = target.roots.host().distance();
    distance.first(FIRST_HEARTBEAT_TIMEOUT).await;
    // Read the uptime first, so that a pause between the two readings makes the lease look older rather than newer.
    let uptime = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
    let age = Duration::from_millis(distance.leader_wall_ms().saturating_sub(plan.lease_start_wall_ms) + 1);
    u64::try_from(uptime.checked_sub(age)?.as_nanos() / CLOCK_TICK.as_nanos()).ok()
}

/// Returns the processes that use the directories, after waiting for them if the pool does that.
async fn search(
    plan: &CleaningPlan,
    target: &Target,
    since: u64,
    deadline: Instant,
    cancel: &CancellationToken,
    tally: &mut StepTally,
) -> io::Result<Vec<Process>> {
    // A later step reports directories that cannot be resolved.
    let configured = super::extra_directories(plan, target);
    let directories = directories::resolve_real_paths(&configured, &target.roots).unwrap_or(configured);
    if !plan.wait_for_processes {
        return find_outside_processes(&directories, since);
    }

    // Leave half of the run's time to the remaining steps.
    let now = Instant::now();
    let wait = duration_or(plan.stop_grace.as_ref(), Duration::ZERO).min(MAX_WAIT);
    let until = now + wait.min(deadline.duration_since(now) / 2);
    let mut awaited = Vec::new();
    loop {
        let mut found = find_outside_processes(&directories, since)?;
        if found.is_empty() {
            // A process may have passed the directory to a new child, and exited before it was inspected.
            found = find_outside_processes(&directories, since)?;
        }
        if found.is_empty() {
            awaited.iter().for_each(|process: &Process| tally.evidence.note("waited-for", process.shown()));
        }
        if found.is_empty() || Instant::now() >= until {
            return Ok(found);
        }

        awaited = found;
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = cancel.cancelled() => return Ok(awaited),
        }
    }
}
