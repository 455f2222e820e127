//! Tests additional executions under a lease, both in a running execution's namespaces and after one started by an
//! older release.

use std::fs;

use rustix::process::Signal;

use super::{contained, marked, output};
use crate::host::LeasePaths;
use crate::host::fixtures::{wait_for_exit, wait_until};
use crate::os::process;
use crate::supervisor;
use crate::supervisor::{ExecutionState, JobSpec};

/// Starts an additional execution under a lease.
async fn start(lease: &LeasePaths, id: &str, script: &str) -> LeasePaths {
    let execution = lease.execution(Some(id));
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    crate::worker::start_job(&execution, &JobSpec { command, ..JobSpec::default() }).await.unwrap();
    execution
}

#[tokio::test]
async fn joined_command_dies_with_its_own_supervisor() {
    let Some(bench) = contained() else { return };
    let lease = bench.start(7, "exec sleep 1000").await;
    let sleepers = || marked(&lease).iter().filter(|process| process.name == b"sleep").count();
    wait_until("the first", || sleepers() == 1).await;
    let additional = start(&lease, "further", "exec sleep 1000").await;
    wait_until("both", || sleepers() == 2).await;
    let record = supervisor::supervisor_record(&additional).unwrap().unwrap();
    process::signal(record.supervisor, Signal::KILL, true).unwrap();
    wait_until("the end of one", || sleepers() == 1).await;
    assert!(
        matches!(supervisor::execution_state(&lease).unwrap(), ExecutionState::Running { .. }),
        "the other command must keep running"
    );
}

/// Returns the number of the lease's processes that have this name.
fn running(lease: &LeasePaths, name: &[u8]) -> usize {
    marked(lease).iter().filter(|process| process.name == name).count()
}

#[tokio::test]
async fn other_commands_survive_when_the_first_supervisor_is_killed() {
    let Some(bench) = contained() else { return };
    // One of the two processes is outside the job's process group, so signals to the job miss it.
    let lease = bench.start(7, "setsid sleep 1000 & exec sleep 1000").await;
    wait_until("the first", || running(&lease, b"sleep") == 2).await;
    let additional = start(&lease, "further", "exec tail -f /dev/null").await;
    wait_until("both", || running(&lease, b"tail") == 1).await;
    let record = supervisor::supervisor_record(&lease).unwrap().unwrap();
    process::signal(record.supervisor, Signal::KILL, true).unwrap();
    wait_until("the end of the first, whole", || running(&lease, b"sleep") == 0).await;
    // The job's processes can be gone before the last thread of their supervisor.
    let is_lost = || matches!(supervisor::execution_state(&lease).unwrap(), ExecutionState::Lost { .. });
    wait_until("the loss of the first", is_lost).await;
    let later = start(&lease, "later", "cat /proc/[0-9]*/comm | grep -cx tail").await;
    assert_eq!(
        (wait_for_exit(&later).await.code, output(&later).as_str()),
        (0, "1\n"),
        "the later command must see the other one"
    );
    assert!(matches!(supervisor::execution_state(&additional).unwrap(), ExecutionState::Running { .. }));
    assert!(supervisor::signal(&additional, 15).unwrap());
    assert_eq!(wait_for_exit(&additional).await.signal, 15);
    wait_until("the end of the namespaces", || marked(&lease).is_empty()).await;
}

#[tokio::test]
async fn the_output_of_the_first_command_can_be_removed_while_others_run() {
    let Some(bench) = contained() else { return };
    let lease = bench.roots.lease(7);
    let first = start(&lease, "first", "echo out; while [ ! -e go ]; do sleep 0.01; done").await;
    wait_until("its output", || output(&first) == "out\n").await;
    let additional = start(&lease, "further", "exec tail -f /dev/null").await;
    wait_until("both", || running(&lease, b"tail") == 1).await;
    assert!(!supervisor::remove_output(&first).unwrap(), "a running command's output must not be removed");
    fs::write(lease.work().join("go"), "").unwrap();
    assert_eq!(wait_for_exit(&first).await.code, 0);
    wait_until("its removal", || supervisor::remove_output(&first).unwrap()).await;
    assert_eq!(output(&first), "");
    assert!(matches!(supervisor::execution_state(&additional).unwrap(), ExecutionState::Running { .. }));
    let later = start(&lease, "later", "cat /proc/[0-9]*/comm | grep -cx tail").await;
    assert_eq!(
        (wait_for_exit(&later).await.code, output(&later).as_str()),
        (0, "1\n"),
        "the later command must see the other one"
    );
}

#[tokio::test]
async fn command_reported_as_killed_is_really_dead() {
    let Some(bench) = contained() else { return };
    let lease = bench.start(7, "exec tail -f /dev/null").await;
    wait_until("the first", || running(&lease, b"tail") == 1).await;
    let additional = start(&lease, "further", "exec sleep 1000").await;
    let parent = || supervisor::supervisor_record(&additional).unwrap().and_then(|record| record.main.and(record.init));
    wait_until("both", || running(&lease, b"sleep") == 1 && parent().is_some()).await;
    // This init is not pid 1 of its namespaces, so the kernel does not kill its children for us.
    process::signal(parent().unwrap(), Signal::KILL, true).unwrap();
    assert_eq!(wait_for_exit(&additional).await.signal, 9);
    wait_until("its end", || running(&lease, b"sleep") == 0).await;
    assert!(matches!(supervisor::execution_state(&lease).unwrap(), ExecutionState::Running { .. }));
}

/// Simulates an agent upgrade during the lease: records written by release 23df20b have no short paths.
#[tokio::test]
async fn finds_job_directories_in_a_lease_started_by_an_older_release() {
    let Some(bench) = contained() else { return };
    let lease = bench.start(7, "true").await;
    wait_until("its supervisor's end", || lease.folder().join("over").exists()).await;
    let spec = lease.folder().join("spec.json");
    let mut stored: serde_json::Value = serde_json::from_slice(&fs::read(&spec).unwrap()).unwrap();
    let view = stored["containment"]["view"].as_object_mut().unwrap();
    assert!(view.remove("short_paths").is_some());
    view.insert("home".to_owned(), serde_json::json!(lease.home()));
    fs::write(&spec, stored.to_string()).unwrap();
    let script = r#"echo x | tee "$HOME/x" "$TMPDIR/x" "$XDG_RUNTIME_DIR/x" 2>&1"#;
    let additional = start(&lease, "further", script).await;
    let exit = wait_for_exit(&additional).await;
    assert_eq!((exit.code, output(&additional).as_str()), (0, "x\n"), "{exit:?}");
}
