//! Looks for the processes that a job has left in the pool's `cleaning.folders`, although the agent did not start them.
//!
//! The search follows the `pre_clean` hook, which may kill such processes, and precedes the steps that empty the
//! directories or reset the worker. It is reported as an additional step.
//!
//! A run waits only briefly, and then reports the processes. The registry responds with another run, which waits for
//! them before it takes a cleaning slot. Nothing is searched if the pool has turned off `cleaning.wait_for_processes`.
//!
//! # Invariants
//!
//! * No process is signaled.
//! * A process that started before the lease never counts.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::v1::step::Kind;
use remuda_wire::v1::step_result::Outcome;
use remuda_wire::v1::{CleaningPlan, StepResult};
use remuda_wire::{NOT_COVERED, OUTSIDE_PROCESSES_STEP};
use rustix::time::{ClockId, clock_gettime};
use tokio_util::sync::CancellationToken;

use crate::directories;
use crate::os::process::Process;
use crate::processes::{
    OutsideProcesses, StepTally, Target, duration_to_proto, find_outside_processes, spawn_blocking_in_span,
};

/// The unit of the start times in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The shortest and the longest time between two searches.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// The longest wait within a cleaning run, which occupies one of the agent's cleaning slots meanwhile. It is enough for
/// a job that has just reported its completion to exit.
const MAX_WAIT_IN_RUN: Duration = Duration::from_secs(1);
/// How long to wait for the first heartbeat, which tells the agent the leader's time.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the step, and returns its result unless it is left out of the receipt. This function blocks.
pub(super) async fn run(
    plan: &CleaningPlan,
    target: &Target,
    deadline: Instant,
    cancel: &CancellationToken,
) -> Option<StepResult> {
    if plan.folders.is_empty() || !plan.wait_for_processes {
        return None;
    }

    let started = Instant::now();
    let mut tally = StepTally::default();
    // Leave half of the run's time to the remaining steps.
    let until = started + MAX_WAIT_IN_RUN.min(deadline.duration_since(started) / 2);
    let found = cancel.run_until_cancelled(search(plan, target, Some(until), &mut tally)).await;
    match &found {
        Some(Ok(processes)) => describe(processes, target, &mut tally),
        Some(Err(error)) => tally.evidence.note("error", error.to_string()),
        None => {}
    }

    let outcome = if matches!(found, Some(Ok(none)) if none.is_empty()) { Outcome::Done } else { Outcome::Failed };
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

/// Waits for the processes of the last lease that now use the directories. The run that follows reports any error, and
/// any process that has taken their place.
pub(crate) async fn wait_for_outside_processes(plan: &CleaningPlan, target: &Target) {
    if plan.wait_for_processes && plan.steps.iter().any(|step| step.kind() != Kind::Stop) {
        let _ = search(plan, target, None, &mut StepTally::default()).await;
    }
}

fn describe(processes: &[Process], target: &Target, tally: &mut StepTally) {
    let Some(example) = processes.first().map(Process::shown) else { return };
    let summary = "processes that Remuda did not start still use cleaning.folders";
    tracing::warn!(worker = target.roots.worker(), count = processes.len(), example, "{summary}");

    tally.left = processes.len() as u64;
    tally.evidence.set_summary(summary.to_owned());

    // Only the first few are named. `remuda return` looks among them for itself and for the script that has started it.
    let mut processes: Vec<_> = processes.iter().collect();
    processes.sort_by_key(|process| (process.name != b"remuda", process.id.start));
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

/// Waits until no process uses the directories, and returns those that still do at the time `until`. Without that time,
/// it waits only for the processes that the first search finds.
async fn search(
    plan: &CleaningPlan,
    target: &Target,
    until: Option<Instant>,
    tally: &mut StepTally,
) -> io::Result<Vec<Process>> {
    let Some(since) = lease_start(plan, target).await else { return Ok(Vec::new()) };
    // A later step reports directories that cannot be resolved.
    let configured = super::extra_directories(plan, target);
    let directories: Arc<[_]> =
        directories::resolve_real_paths(&configured, &target.roots).unwrap_or(configured).into();

    let started = Instant::now();
    let mut awaited: Vec<Process> = Vec::new();
    loop {
        let directories = Arc::clone(&directories);
        let found = spawn_blocking_in_span(move || {
            let found = find_outside_processes(&directories, since)?;
            // A process may have passed the directory to a new child, and exited before it was inspected.
            if found.users.is_empty() { find_outside_processes(&directories, since) } else { Ok(found) }
        });
        let OutsideProcesses { users: found, unreadable } = found.await??;
        if found.is_empty() {
            if let Some(example) = unreadable.first().map(Process::shown) {
                let summary = format!("{NOT_COVERED}processes that the agent may not inspect, such as {example}");
                tally.evidence.set_summary(summary);
            }
            awaited.iter().for_each(|process| tally.evidence.note("waited-for", process.shown()));
        }
        if awaited.is_empty() {
            awaited.clone_from(&found);
        }

        let has_awaited = || found.iter().any(|process| awaited.iter().any(|it| it.id == process.id));
        if found.is_empty() || until.map_or_else(|| !has_awaited(), |until| Instant::now() >= until) {
            return Ok(found);
        }
        tokio::time::sleep((started.elapsed() / 20).clamp(POLL_INTERVALS[0], POLL_INTERVALS[1])).await;
    }
}
