//! Tests the cleaning of processes that cannot be killed one by one, because each is replaced before its signal
//! arrives.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::time::Duration;

use rustix::process::Signal;
use rustix::thread::CapabilitySet;
use tokio_util::sync::CancellationToken;

use super::{contained, job_output, output, with_dedicated_user};
use crate::host::fixtures::{TEST_TIMEOUT, TestHost, wait_for_exit, wait_until};
use crate::os::process;
use crate::processes::{ProcessSearchScope, StepControl, StepError, StepTally};
use crate::supervisor::ExecutionState;
use crate::{cleanup, processes, supervisor};

/// A chain of short-lived processes that each fork the next, too quickly to be caught in a listing. Holds their process
/// group.
struct ForkChain(rustix::process::Pid);

impl ForkChain {
    fn of(uid: u32) -> Self {
        let mut chain = std::process::Command::new("perl");
        chain.args(["-e", "while (1) { my $p = fork; exit if $p }"]).env_clear().current_dir("/");
        let mut first = chain.uid(uid).gid(uid).process_group(0).spawn().unwrap();
        let group = rustix::process::Pid::from_child(&first);
        // The first process exits immediately, but its group continues.
        first.wait().unwrap();
        Self(group)
    }

    fn is_running(&self) -> bool {
        rustix::process::test_kill_process_group(self.0).is_ok()
    }
}

impl Drop for ForkChain {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process_group(self.0, Signal::KILL);
    }
}

#[tokio::test]
async fn fork_chain_does_not_block_cleaning_of_other_workers() {
    for bench in [with_dedicated_user(), contained()].into_iter().flatten() {
        let other = bench.roots.host().roots("pools/ci/workers/w-2").unwrap();
        let chains = [()].map(|()| ForkChain::of(other.uid().unwrap()));
        assert_eq!(job_output(&bench, 7, "echo x").await, "x\n");
        let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
        assert!(chains.iter().all(ForkChain::is_running));
    }
}

#[tokio::test]
async fn cleaning_kills_a_fork_chain_of_the_workers_user() {
    let Some(bench) = with_dedicated_user() else { return };
    let chain = ForkChain::of(bench.roots.uid().unwrap());
    assert!(chain.is_running());
    let receipt = cleanup::clean_for_test(&bench.roots, 8).await;
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    // Exited processes remain visible until their parent reaps them.
    wait_until("the chain's end", || !chain.is_running()).await;
}

/// Returns test hosts on which jobs have a dedicated user but no cgroup, with and without namespaces.
fn hosts_without_cgroups() -> Vec<TestHost> {
    let mut hosts = Vec::new();
    if with_dedicated_user().is_some() {
        hosts.push(TestHost::in_traversable_directory(&["cgroup", "namespaces"]));
    }
    if contained().is_some() {
        hosts.push(TestHost::without(&["cgroup"]));
    }
    hosts
}

/// Runs a cleaning step for the leases up to `last_token`, on a thread whose signals do not reach other users.
///
/// To the step, a job's process then looks like a slow fork chain, without depending on the scheduler: every scan finds
/// it, and no signal ends it. The helper that kills a whole user is a new process, and is not affected.
fn run_step_whose_signals_miss(
    bench: &TestHost,
    last_token: u64,
    timeout: Duration,
    step: impl FnOnce(&ProcessSearchScope, &StepControl, &mut StepTally) -> Result<(), StepError> + Send + 'static,
) -> Result<(), StepError> {
    let scope = ProcessSearchScope { roots: bench.roots.clone(), tokens: 0..=last_token };
    let thread = std::thread::spawn(move || {
        let mut capabilities = rustix::thread::capabilities(None).unwrap();
        capabilities.effective.remove(CapabilitySet::KILL);
        rustix::thread::set_capabilities(None, capabilities).unwrap();

        step(&scope, &StepControl::new(timeout, &CancellationToken::new()), &mut StepTally::default())
    });
    thread.join().unwrap()
}

fn stop_without_grace(
    scope: &ProcessSearchScope,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    processes::stop(scope, Duration::ZERO, control, tally)
}

fn kill_remaining(scope: &ProcessSearchScope, control: &StepControl, tally: &mut StepTally) -> Result<(), StepError> {
    processes::kill_remaining_processes(scope, None, control, tally)
}

#[tokio::test]
async fn stray_that_appears_in_every_scan_is_killed_with_its_user() {
    let Some(bench) = with_dedicated_user() else { return };
    let uid = bench.roots.uid().unwrap();
    let mut stray = std::process::Command::new("sleep").arg("60").uid(uid).gid(uid).current_dir("/").spawn().unwrap();

    let result = run_step_whose_signals_miss(&bench, 8, TEST_TIMEOUT, kill_remaining);

    // The signal is only a fallback, which also shows whether the step had killed the process.
    rustix::process::kill_process(rustix::process::Pid::from_child(&stray), Signal::TERM).unwrap();
    assert_eq!(stray.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    result.unwrap();
}

#[tokio::test]
async fn job_that_appears_in_every_scan_is_killed_with_its_user() {
    for bench in hosts_without_cgroups() {
        let lease = bench.start(7, "echo started; exec sleep 60").await;
        wait_until("the job's start", || output(&lease) == "started\n").await;

        run_step_whose_signals_miss(&bench, 8, TEST_TIMEOUT, stop_without_grace).unwrap();

        assert_eq!(wait_for_exit(&lease).await.signal, Signal::KILL.as_raw());
    }
}

#[tokio::test]
async fn user_is_not_killed_while_a_newer_lease_exists() {
    for bench in hosts_without_cgroups() {
        let old = bench.start(7, "echo started; exec sleep 60").await;
        let new = bench.start(9, "echo started; exec sleep 60").await;
        wait_until("the jobs' start", || [&old, &new].iter().all(|lease| output(lease) == "started\n")).await;

        // The old job can only be killed through its PID namespace, if it has one.
        let has_namespaces = bench.roots.host().capabilities().namespaces;
        let timeout = if has_namespaces { TEST_TIMEOUT } else { Duration::from_millis(500) };
        for step in [stop_without_grace, kill_remaining] {
            let result = run_step_whose_signals_miss(&bench, 8, timeout, step);
            assert!(if has_namespaces { result.is_ok() } else { matches!(result, Err(StepError::TimedOut)) });
        }

        assert!(matches!(supervisor::execution_state(&new).unwrap(), ExecutionState::Running { .. }));
    }
}

#[tokio::test]
async fn cleaning_stops_a_job_whose_fork_chain_changes_its_session() {
    let chain = r#"perl -MPOSIX -e '$SIG{TERM} = "IGNORE"; $| = 1;
        while (time < $^T + 100) { exit if fork; setsid; print "started\n" if ++$hops == 10 }'"#;

    let without_user = [TestHost::uncontained(&["cgroup"]), TestHost::without(&["cgroup", "own-uid"])];
    for bench in hosts_without_cgroups().into_iter().chain(contained()).chain(without_user) {
        let lease = bench.start(7, &format!("{chain}; exec sleep 100")).await;
        wait_until("the chain's start", || output(&lease) == "started\n").await;

        let receipt = cleanup::clean_for_test(&bench.roots, 8).await;

        assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
        assert!(bench.roots.uid().is_none_or(process::is_unused_user));
        assert!(receipt.steps.iter().all(|step| !step.evidence.contains("supervisors-killed")), "{receipt:#?}");
    }
}
