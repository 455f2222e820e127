//! The checks that decide whether the demo succeeded.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Directories, STEP_TIMEOUT, STUBBORN_JOB, UNHEALTHY_JOB, WORKERS, state_changes};
use crate::answers::{Event, PoolStats, Replica, Return, list};
use crate::cluster::{Cli, wait_for};
use crate::jobs::{self, Finished};
use crate::outside::{HostSnapshot, left_by_leases};
use crate::report::Verdict;

/// How long to wait for files that a busy machine deletes in the background after a return.
const DELETION_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks that every job reported its exit status and has one return, with the expected result.
pub(super) fn jobs_and_returns(finished: &[Finished], returns: &[Return], verdict: &mut Verdict) {
    let wrong: Vec<&str> = finished.iter().filter_map(|job| job.wrong_status.as_deref()).collect();
    verdict.says(wrong.is_empty(), format!("`remuda run` exited with the status of every job {}", wrong.join("; ")));

    let mut submitted: Vec<&str> = finished.iter().map(|job| job.id.as_str()).collect();
    let mut returned: Vec<&str> = returns.iter().map(|ret| ret.job_id.as_str()).collect();
    submitted.sort_unstable();
    returned.sort_unstable();
    verdict.says(returned == submitted, "every job has exactly one return");

    let unhealthy_job = jobs::id(UNHEALTHY_JOB);
    let (unhealthy, healthy): (Vec<_>, Vec<_>) = returns.iter().partition(|ret| ret.job_id == unhealthy_job);
    verdict.says(
        unhealthy.iter().any(|ret| ret.result == "RESULT_MAINTENANCE" && ret.reason == "PROBE_FAILED"),
        "the return of the unhealthy worker was rejected with PROBE_FAILED",
    );
    let clean = healthy.iter().all(|ret| {
        let observed = ret.receipt.steps.iter().all(|step| step.observed && step.outcome == "OUTCOME_DONE");
        ret.result == "RESULT_ACCEPTED" && !ret.receipt.steps.is_empty() && observed
    });
    verdict.says(clean, "every other return was accepted, and the agent verified each cleaning step");
}

/// Checks that the pool counted exactly one failed return, which is the one that the demo provoked.
pub(super) fn pool_counters(stats: &PoolStats, verdict: &mut Verdict) {
    verdict.says(
        stats.returns_succeeded == u64::from(STUBBORN_JOB) - 1 && stats.returns_failed == 1,
        format!("the pool counted {} successful returns and {} failed", stats.returns_succeeded, stats.returns_failed),
    );
}

/// Checks that the failover neither repeated nor reordered an event.
pub(super) fn event_order(events: &[Event], verdict: &mut Verdict) {
    let ordered = events.is_sorted_by(|a, b| (a.revision, a.ordinal) < (b.revision, b.ordinal));
    verdict.says(ordered, format!("{} events arrived, each once and in order", events.len()));
}

/// Checks that a return began in one Raft term and ended in a later one.
pub(super) fn return_spans_two_terms(ret: &Return, events: &[Event], verdict: &mut Verdict) -> Result<()> {
    let changes: Vec<&Event> = state_changes(&ret.worker, events)
        .filter(|event| (ret.began_revision..=ret.ended_revision).contains(&event.revision))
        .collect();
    let (first, last) = changes.first().zip(changes.last()).context("the return has no events")?;
    verdict.says(
        first.to == "STATE_CLEANING" && last.term > first.term,
        format!("the return of {} began in term {} and ended in term {}", ret.job_id, first.term, last.term),
    );
    Ok(())
}

/// Waits until the killed replica is a follower with the same state as the others, and returns their revision.
pub(super) fn replicas_agree(cli: &Cli, killed: &str, verdict: &mut Verdict) -> Result<u64> {
    let (revision, digest) = wait_for("the restarted replica to catch up", STEP_TIMEOUT, || {
        let replicas: Vec<Replica> = list(&cli.ask(&["cluster", "status"])?, "replicas")?;
        let is_back = replicas.iter().any(|replica| replica.id.to_string() == killed && replica.role == "FOLLOWER");
        let agree =
            replicas.windows(2).all(|pair| pair[0].applied == pair[1].applied && pair[0].digest == pair[1].digest);
        Ok((is_back && agree && replicas.len() == 3).then(|| (replicas[0].applied, replicas[0].digest.clone())))
    })?;
    verdict.says(
        !digest.is_empty(),
        format!("replica {killed} came back, and all three are at revision {revision} with digest {digest}"),
    );
    Ok(revision)
}

/// Checks the process table and the directories directly, without trusting the agents' receipts.
pub(super) fn nothing_is_left(directories: &Directories, before: &HostSnapshot, verdict: &mut Verdict) -> Result<()> {
    let has_pid_namespace = std::env::var_os(crate::INSIDE).is_some();
    // A worker's private network ends just after its agent. If this times out, the check below lists what remains.
    let _ = wait_for("the workers' networks to end", DELETION_TIMEOUT, || {
        Ok(HostSnapshot::now(&[])?.new_processes(before, has_pid_namespace, &directories.data).is_empty().then_some(()))
    });
    let after = HostSnapshot::now(&[&directories.shared])?;
    let processes = after.new_processes(before, has_pid_namespace, &directories.data);
    let scope = if has_pid_namespace { "any new process" } else { "descendants, marks and working directories" };
    verdict.says(
        processes.is_empty(),
        format!(
            "no process is left (searched for {scope}; {} ran before) {}",
            before.process_count(),
            processes.join("; ")
        ),
    );
    // A timeout is not an error here, because the last check lists the files that remain.
    let _ = wait_for("files to be deleted", DELETION_TIMEOUT, || {
        Ok(left_by_leases(&directories.data).1.is_empty().then_some(()))
    });
    let (searched, leftovers) = left_by_leases(&directories.data);
    let files: Vec<String> = after
        .new_files(before)
        .into_iter()
        .chain(leftovers.iter().map(PathBuf::as_path))
        .map(|path| path.display().to_string())
        .collect();
    // Each worker has directories for leases, for temporary files and for files that are being deleted.
    verdict.says(searched >= 3 * WORKERS as usize, format!("{searched} directories of the workers were searched"));
    verdict.says(files.is_empty(), format!("no file of a job is left {}", files.join("; ")));
    Ok(())
}
