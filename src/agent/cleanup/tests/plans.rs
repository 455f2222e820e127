//! Tests how cleaning plans are run: step order, skipping, hooks, timeouts, cancellation and retries.

use std::fs;
use std::time::Instant;

use remuda_wire::v1::probe::Action;
use remuda_wire::v1::{ExecProbe, Probe, probe_result};

use super::*;
use crate::host::fixtures::{TEST_TIMEOUT, is_alive, wait_for_pid_file};

const HOOK_TIMEOUT: Duration = Duration::from_secs(10);

fn exec(name: &str, command: &[&str]) -> Probe {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    Probe {
        name: name.to_owned(),
        action: Some(Action::Exec(ExecProbe { command, plugin: false })),
        ..Probe::default()
    }
}

#[tokio::test]
async fn receipt_has_a_result_for_every_step_and_probe() {
    let bench = TestHost::without(&["cgroup"]);
    let mut plan = plan(&BASIC_STEPS);
    plan.generation = 42;
    plan.steps.push(hook("hook", "echo all is well", HOOK_TIMEOUT));
    plan.probes = vec![exec("yes", &["true"]), exec("no", &["false"])];
    bench.start(7, "echo x > file").await;
    let receipt = clean(&bench, 8, &plan).await;
    assert_clean(&bench, &receipt);
    assert_eq!((receipt.version, receipt.generation), (1, 42));
    let names: Vec<&str> = receipt.steps.iter().map(|step| step.name.as_str()).collect();
    assert_eq!(names, ["stop", "strays", "mounts", "files", "temp", "hook"]);
    assert!(receipt.steps.iter().all(|step| step.tries == 1 && step.took.is_some() && step.evidence.len() <= 1024));
    assert!(step(&receipt, "hook").evidence.contains("all is well"), "{receipt:#?}");
    let probes: Vec<(&str, bool)> = receipt.probes.iter().map(|probe| (probe.name.as_str(), probe.passed)).collect();
    assert_eq!(probes, [("yes", true), ("no", false)]);
    assert!(receipt.measures.unwrap().disk_free_bytes > 0 && receipt.took.is_some());
    assert!(receipt.missing_capabilities.iter().any(|line| line.starts_with("cgroup: ")));
}

#[tokio::test]
async fn cleans_a_worker_that_never_had_a_lease() {
    for bench in TestHost::with_and_without_cgroups() {
        let receipt = clean(&bench, 1, &plan(&BASIC_STEPS)).await;
        assert_clean(&bench, &receipt);
        assert!(receipt.steps.iter().all(|step| step.removed == 0 && step.tries == 1));
    }
}

#[tokio::test]
async fn an_unknown_step_fails_and_the_rest_is_skipped() {
    let bench = TestHost::without(&[]);
    let mut plan = plan(&BASIC_STEPS);
    plan.steps[1].kind = 17;
    plan.probes = vec![exec("yes", &["true"])];
    let receipt = clean(&bench, 1, &plan).await;
    let outcomes: Vec<Outcome> = receipt.steps.iter().map(StepResult::outcome).collect();
    assert_eq!(outcomes, [Outcome::Done, Outcome::Failed, Outcome::Skipped, Outcome::Skipped, Outcome::Skipped]);
    assert!(receipt.steps[1].evidence.contains("17") && !receipt.steps[1].observed);
    assert_eq!(receipt.steps[4].evidence, "strays failed before");
    assert!(!receipt.probes[0].passed && receipt.probes[0].outcome() == probe_result::Outcome::Skipped);
}

#[tokio::test]
async fn failing_hook_is_retried() {
    let bench = TestHost::without(&[]);
    let tries = bench.outside.join("tries");
    let script = format!("echo >> {0}; [ $(wc -l < {0}) = 3 ]", tries.display());
    let mut plan = plan(&[]);
    plan.steps = vec![Step { retries: 4, ..hook("flaky", &script, HOOK_TIMEOUT) }];
    assert_eq!(clean(&bench, 1, &plan).await.steps[0].tries, 3);
    plan.steps = vec![Step { retries: 1, ..hook("bad", "echo reason >&2; exit 4", HOOK_TIMEOUT) }];
    let bad = clean(&bench, 2, &plan).await.steps.remove(0);
    assert_eq!((bad.outcome(), bad.tries), (Outcome::Failed, 2));
    assert!(bad.evidence.contains("reason") && bad.evidence.contains('4'), "{bad:?}");
}

#[tokio::test]
async fn a_hook_that_hangs_is_killed_with_its_daemons() {
    for bench in TestHost::with_and_without_cgroups() {
        let pid = bench.outside.join("pid");
        let script = format!("setsid sleep 1000 & echo $! > {}; sleep 1000", pid.display());
        let mut plan = plan(&[]);
        plan.steps = vec![hook("hangs", &script, Duration::from_secs(1))];
        let begun = Instant::now();
        let receipt = clean(&bench, 1, &plan).await;
        assert_eq!(receipt.steps[0].outcome(), Outcome::TimedOut, "{receipt:#?}");
        assert!(begun.elapsed() < TEST_TIMEOUT, "the timeout was not enforced");
        assert!(!is_alive(wait_for_pid_file(&pid).await));
        assert!(bench.roots.groups().unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_hook_leaves_no_daemon() {
    for bench in TestHost::with_and_without_cgroups() {
        let pid = bench.outside.join("pid");
        let script = format!("setsid sh -c 'sleep 1000 & echo $! > {}' & wait", pid.display());
        let mut plan = plan(&[]);
        plan.steps = vec![hook("daemon", &script, HOOK_TIMEOUT)];
        let receipt = clean(&bench, 1, &plan).await;
        assert_eq!(receipt.steps[0].outcome(), Outcome::Done, "{receipt:#?}");
        assert!(receipt.steps[0].evidence.contains("left-behind=1"), "{receipt:#?}");
        assert!(!is_alive(wait_for_pid_file(&pid).await));
    }
}

#[tokio::test]
async fn cancellation_waits_for_running_hooks_to_end() {
    for bench in TestHost::with_and_without_cgroups() {
        let pid = bench.outside.join("pid");
        let mut plan = plan(&BASIC_STEPS);
        plan.steps.push(hook("hangs", &format!("echo $$ > {}; sleep 1000", pid.display()), Duration::from_secs(60)));
        let target = Target { roots: bench.roots.clone(), run: 1, job: String::new(), epoch: 0 };
        let cancel = CancellationToken::new();
        let running = tokio::spawn({
            let cancel = cancel.clone();
            async move { run(&plan, &target, cancel).await }
        });
        let hook = wait_for_pid_file(&pid).await;
        assert!(is_alive(hook));
        cancel.cancel();
        assert_eq!(running.await.unwrap().unwrap_err(), CleaningError::Cancelled);
        assert!(!is_alive(hook) && bench.roots.groups().unwrap().is_empty());
    }
}

#[tokio::test]
async fn cancelled_deletion_stops_and_the_next_run_finishes_it() {
    let bench = TestHost::without(&[]);
    let lease = bench.roots.lease(7);
    for directory in 0..200 {
        let directory = lease.work().join(format!("{directory}"));
        fs::create_dir_all(&directory).unwrap();
        (0..50).for_each(|file| fs::write(directory.join(format!("{file}")), "").unwrap());
    }

    let target = Target { roots: bench.roots.clone(), run: 8, job: String::new(), epoch: 0 };
    let cancel = CancellationToken::new();
    let running = tokio::spawn({
        let cancel = cancel.clone();
        async move { run(&plan(&BASIC_STEPS), &target, cancel).await }
    });
    crate::host::fixtures::wait_until("the walk", || !lease.folder().exists()).await;

    cancel.cancel();
    if let Err(interrupted) = running.await.unwrap() {
        assert_eq!(interrupted, CleaningError::Cancelled);
        let entries = |directory: PathBuf| fs::read_dir(directory).unwrap().count();
        let before = entries(bench.roots.aside());
        std::thread::yield_now();
        assert_eq!(entries(bench.roots.aside()), before, "a directory walk is still running");
    }

    // The next cleaning run deletes the remaining files.
    let receipt = clean(&bench, 9, &plan(&BASIC_STEPS)).await;
    assert_clean(&bench, &receipt);
}

#[tokio::test]
async fn file_created_after_the_files_step_is_residue() {
    let bench = TestHost::without(&[]);
    let left = bench.roots.folder().join("left-by-a-hook");
    let mut plan = plan(&BASIC_STEPS);
    plan.steps.push(hook("sloppy", &format!("touch {}", left.display()), HOOK_TIMEOUT));
    let receipt = clean(&bench, 1, &plan).await;
    let last = receipt.steps.last().unwrap();
    assert_eq!((last.outcome(), last.left), (Outcome::Failed, 1));
    assert!(last.evidence.contains("left-by-a-hook"), "{last:?}");
    plan.steps.pop();
    let receipt = clean(&bench, 2, &plan).await;
    assert_clean(&bench, &receipt);
    assert!(!left.exists() && step(&receipt, "files").removed == 1);
}

#[tokio::test]
async fn file_left_by_a_probe_is_residue() {
    let bench = TestHost::without(&[]);
    let left = bench.roots.folder().join("left-by-a-probe");
    let mut plan = plan(&BASIC_STEPS);
    plan.probes = vec![exec("sloppy", &["touch", &left.display().to_string()])];
    let receipt = clean(&bench, 1, &plan).await;
    assert!(receipt.probes[0].passed, "{receipt:#?}");
    let last = receipt.steps.last().unwrap();
    assert!(last.outcome() == Outcome::Failed && last.evidence.contains("left-by-a-probe"), "{last:?}");
}

#[tokio::test]
async fn receipt_lists_missing_capabilities() {
    let bench = TestHost::uncontained(&["cgroup"]);
    let receipt = clean(&bench, 1, &plan(&BASIC_STEPS)).await;
    for what in ["shm: ", "ipc: "] {
        assert!(receipt.missing_capabilities.iter().any(|line| line.starts_with(what)), "{receipt:#?}");
    }
}

#[tokio::test]
async fn plan_timeout_limits_step_timeouts() {
    let bench = TestHost::without(&[]);
    let mut plan = plan(&[]);
    plan.steps = vec![hook("long", "sleep 1000", Duration::from_secs(600)), hook("later", "true", HOOK_TIMEOUT)];
    plan.timeout = Some(duration_to_proto(Duration::from_millis(500)));
    let receipt = clean(&bench, 1, &plan).await;
    assert_eq!(receipt.steps[0].outcome(), Outcome::TimedOut);
    assert_eq!(receipt.steps[1].outcome(), Outcome::Skipped);
}

#[tokio::test]
async fn kept_directory_survives_cleaning() {
    let bench = TestHost::without(&[]);
    fs::write(bench.roots.kept().join("pool"), "ci").unwrap();
    let receipt = clean(&bench, 1, &plan(&BASIC_STEPS)).await;
    assert_clean(&bench, &receipt);
    assert_eq!(fs::read_to_string(bench.roots.kept().join("pool")).unwrap(), "ci");
}
