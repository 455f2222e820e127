//! Tests that no acknowledged write is lost when the process dies at any of the log's failpoints or is killed at an
//! arbitrary moment.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use super::child::{ChildRun, SIGABRT};
use super::workload::Op;
use crate::failpoint;

/// The name prefix of the failpoints that this suite covers.
pub(in crate::raft) const FAILPOINT_PREFIX: &str = "log.";

const OPS: usize = 400;
const SIGKILL: i32 = 9;

fn start(seed: u64, failpoints: &str) -> ChildRun {
    ChildRun::start(seed, OPS, |mut command| {
        command.env("REMUDA_FAILPOINTS", failpoints);
        command
    })
}

fn marks(directory: &Path) -> Vec<String> {
    let text = fs::read_to_string(directory.join("marks")).unwrap_or_default();
    text.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect()
}

/// Crashes a child at the given hit of the failpoint `name`, and checks the log that it leaves.
fn die_at(name: &str, action: &str, hit: u64) {
    let what = format!("{name}={action}*{hit}");
    let mut run = start(hit, &what);
    let status = run.wait();
    assert_eq!(status.signal(), Some(SIGABRT), "{what}: expected an abort at the failpoint, got {status:?}");
    assert_eq!(marks(run.folder.path()), [format!("{name} {action}")], "{what}: the failpoint must be hit once");
    assert!(!run.path("finished").exists(), "{what}");
    let held = run.check(&what);
    println!("{what}: {:?} submitted and acknowledged, {held} held", run.recorded_counts());
}

#[test]
fn nothing_acknowledged_is_lost_at_any_failpoint() {
    let names: Vec<&str> =
        failpoint::places::SERVER.iter().copied().filter(|name| name.starts_with(FAILPOINT_PREFIX)).collect();
    assert!(names.len() > 10, "too few failpoints in the log: {names:?}");
    for name in names {
        // Crash at the first hit and at a later one. The seal is synced only ten times a second, so a short script may
        // not reach a later hit.
        let hits: &[u64] = if name == "log.seal.after_sync" { &[1] } else { &[1, 6] };
        for &hit in hits {
            die_at(name, "abort", hit);
        }
    }
}

#[test]
fn a_failed_write_or_sync_ends_the_process() {
    for hit in [1, 2, 30] {
        die_at("log.write", "error", hit);
        die_at("log.sync", "error", hit);
    }
    // This sync runs in the background, so its failure is noticed only when that half of the journal is reused.
    die_at("log.rows.sync", "error", 2);
}

#[test]
fn nothing_acknowledged_is_lost_by_kill_9() {
    for seed in 0..8 {
        let mut run = start(seed, "");
        let enough = 1 + 40 * seed as usize;
        run.wait_until(|run| run.recorded_counts().1 >= enough);
        run.kill();
        let status = run.wait();
        let what = format!("kill -9 after {enough} acknowledgements");
        assert!(status.signal() == Some(SIGKILL) || run.path("finished").exists(), "{what}: {status:?}");
        run.check(&what);
    }
}

#[test]
fn without_a_failpoint_the_script_runs_to_its_end() {
    let mut run = start(1, "");
    assert!(run.wait().success());
    assert!(run.path("finished").exists());
    let ops = &run.ops;
    assert!(ops.iter().any(|op| matches!(op, Op::Truncate(_))) && ops.iter().any(|op| matches!(op, Op::Purge(_))));
    assert_eq!(run.check("no failpoint"), OPS);
}
