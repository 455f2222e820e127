//! Tests the cleanup of leftovers outside a job's directories: IPC objects, sockets and changes to guarded paths.
//!
//! These tests share the host with other tests. Cases in which jobs run as the agent's user need a private host and are
//! in `tests/cleanup`.

use std::fs;
use std::net::TcpListener;

use remuda_wire::v1::BaselineRules;
use rustix::fs::{Gid, Uid};

use super::*;
use crate::host::fixtures::{skip, wait_until};
use crate::host::job_access::HostWriteAccess;
use crate::residue::ipc_objects::MessageQueues;
use crate::residue::{baseline, ipc_objects};
use crate::supervisor;
use crate::supervisor::ExecutionState;

/// Returns a worker that has a dedicated user but no namespaces, or `None` if dedicated users are unavailable.
fn bench_with_dedicated_user() -> Option<TestHost> {
    let bench = TestHost::in_traversable_directory(&["namespaces"]);
    if bench.roots.uid().is_some() {
        return Some(bench);
    }
    skip("no users for jobs here");
    None
}

const IPC_STEPS: [(&str, Kind); 2] = [("strays", Kind::Strays), ("ipc", Kind::Ipc)];
const SOCKETS: [(&str, Kind); 1] = [("sockets", Kind::Sockets)];

#[tokio::test]
async fn removes_only_the_ipc_objects_of_the_workers_user() {
    let Some(bench) = bench_with_dedicated_user() else { return };
    let uid = bench.roots.uid().unwrap();
    let lease = bench.start(7, "ipcmk -M 64 && ipcmk -Q && ipcmk -S 1 && ipcmk -M 64").await;
    wait_until("the record", || matches!(supervisor::execution_state(&lease), Ok(ExecutionState::Ended(_)))).await;

    let of_user = || {
        ipc_objects::SYSV_KINDS
            .map(|kind| ipc_objects::list_sysv_objects(kind).unwrap().iter().filter(|o| o.belongs_to(uid)).count())
    };
    let made = of_user();
    if made == [0; 3] {
        skip("no ipcmk to make System V objects with");
    }

    let Some(queues) = MessageQueues::open().unwrap() else { return skip("no message queues here") };
    let names = [("left", uid), ("others", 0)].map(|(name, owner)| {
        let name = format!("remuda-{name}-{}", std::process::id());
        queues.create_for_test(&name, owner);
        name
    });

    let receipt = clean(&bench, 8, &plan(&IPC_STEPS)).await;
    let there: Vec<String> = queues.list().unwrap().into_iter().map(|q| q.name.into_string().unwrap()).collect();
    queues.list().unwrap().iter().filter(|q| q.name.to_str() == Ok(&names[1])).for_each(|q| queues.remove(q).unwrap());

    let ipc = step(&receipt, "ipc");
    assert!(ipc.outcome() == Outcome::Done && ipc.observed && ipc.left == 0, "{ipc:#?}");
    assert_eq!(of_user(), [0; 3]);
    assert!(!there.contains(&names[0]) && there.contains(&names[1]), "{there:?}");
    assert_eq!(ipc.removed, made.iter().sum::<usize>() as u64 + 1, "{ipc:#?}");
    assert!(ipc.evidence.contains("queue-removed=1"), "{ipc:#?}");
}

#[tokio::test]
async fn kills_the_workers_processes_that_hold_sockets() {
    let Some(bench) = bench_with_dedicated_user() else { return };
    if !rustix::thread::capabilities(None).unwrap().effective.contains(rustix::thread::CapabilitySet::SYS_PTRACE) {
        return skip("without CAP_SYS_PTRACE, the holder of another user's socket cannot be found");
    }
    let script = "exec perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(LocalAddr => \"127.0.0.1\", \
                  Listen => 5); \
                  open F, \">\", \"$ENV{HOME}/listens\"; close F; sleep 1000'";
    let lease = bench.start(7, script).await;
    let listens = lease.home().join("listens");
    wait_until("a listener, or none", || {
        listens.exists() || !matches!(supervisor::execution_state(&lease).unwrap(), ExecutionState::Running { .. })
    })
    .await;
    if !listens.exists() {
        return skip("no perl to listen with");
    }
    let receipt = clean(&bench, 8, &plan(&SOCKETS)).await;
    let sockets = step(&receipt, "sockets");
    assert!(sockets.outcome() == Outcome::Done && sockets.removed == 1, "{sockets:#?}");
}

#[tokio::test]
async fn reports_a_socket_held_by_another_user() {
    let Some(bench) = bench_with_dedicated_user() else { return };
    let uid = bench.roots.uid().unwrap();
    // Simulate a socket that the worker's job passed to this process.
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::fs::fchown(&socket, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid))).unwrap();
    let receipt = clean(&bench, 8, &plan(&SOCKETS)).await;
    let sockets = step(&receipt, "sockets");
    assert!(sockets.outcome() == Outcome::Failed && sockets.left == 1, "{sockets:#?}");
    let address = format!("tcp {} held by ", socket.local_addr().unwrap());
    assert!(sockets.evidence.contains(&address), "{sockets:#?}");
    assert!(sockets.evidence.contains(&format!("({})", std::process::id())), "{sockets:#?}");
    drop(socket);
    assert_eq!(step(&clean(&bench, 9, &plan(&SOCKETS)).await, "sockets").outcome(), Outcome::Done);
}

/// Returns a plan whose last step guards `path` and ignores other changes on the host.
fn plan_guarding(path: &str) -> CleaningPlan {
    let mut plan = plan(&BASIC_STEPS);
    let subjects = ["ipc", "queues", "memory", "temporary", "timers", "users"].map(str::to_owned);
    let rules = BaselineRules { guarded: vec![path.to_owned()], allowed: subjects.to_vec(), ..Default::default() };
    let name = "baseline".to_owned();
    plan.steps.push(Step { name, kind: Kind::Baseline.into(), baseline: Some(rules), ..Step::default() });
    plan
}

#[tokio::test]
async fn guarded_paths_are_compared_until_the_guard_is_enforced() {
    let bench = TestHost::uncontained(&["cgroup"]);
    let version = bench.outside.join("tools/version");
    fs::create_dir(bench.outside.join("tools")).unwrap();
    fs::write(&version, "1.2").unwrap();
    let mut plan = plan_guarding(bench.outside.to_str().unwrap());
    assert_eq!(step(&clean(&bench, 1, &plan).await, "baseline").outcome(), Outcome::Done);

    // The times of files advance in ticks of the kernel's clock.
    let written = |path: &std::path::Path| path.metadata().unwrap().modified().unwrap();
    while written(&version) <= written(&bench.roots.folder().join("baseline.json")) {
        fs::write(&version, "1.3").unwrap();
    }
    for run in [2, 3] {
        let result = step(&clean(&bench, run, &plan).await, "baseline").clone();
        assert_eq!(result.evidence, format!("guarded=1 [{}]", bench.outside.display()), "run {run}");
        assert_eq!(result.outcome(), Outcome::Failed);
    }

    plan.isolation = Some(remuda_wire::v1::JobIsolation { enforced: true, ..Default::default() });
    assert_eq!(step(&clean(&bench, 4, &plan).await, "baseline").outcome(), Outcome::Done);
}

/// The tags of the tests that leave files in shared memory.
const TEST_TAGS: [&str; 3] = ["left", "used", "shared"];

/// Returns a plan with the default steps. It ignores the leftovers of all concurrent tests except the one with this
/// tag.
fn default_plan(tag: &str) -> CleaningPlan {
    let more = [("ipc", Kind::Ipc), ("sockets", Kind::Sockets), ("baseline", Kind::Baseline)];
    let mut plan = plan(&[&BASIC_STEPS[..], &more].concat());
    let others = ["ipc", "queues", "timers", "users", "temporary", "memory /dev/shm/.tmp"].map(str::to_owned);
    let theirs =
        TEST_TAGS.iter().filter(|other| **other != tag).map(|other| format!("memory /dev/shm/remuda-{other}-"));
    let rules = BaselineRules { allowed: others.into_iter().chain(theirs).collect(), ..Default::default() };
    plan.steps.last_mut().unwrap().baseline = Some(rules);
    plan
}

/// Two files in `/dev/shm`, named after a test's tag and deleted on drop. Leftovers in `/tmp` could belong to other
/// tests, so `tests/cleanup` covers those.
struct SharedMemoryFiles([PathBuf; 2]);

impl SharedMemoryFiles {
    fn of(tag: &str) -> Self {
        Self(["one", "two"].map(|name| format!("/dev/shm/remuda-{tag}-{name}-{}", std::process::id()).into()))
    }

    fn script(&self) -> String {
        self.0.iter().map(|path| format!("echo x > {} && ", path.display())).collect::<String>() + "echo > done"
    }
}

impl Drop for SharedMemoryFiles {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| drop(fs::remove_file(path)));
    }
}

async fn run_job_leaving(bench: &TestHost, epoch: u64, left: &SharedMemoryFiles) {
    let lease = bench.start(epoch, &left.script()).await;
    wait_until("the job's leftovers", || lease.work().join("done").exists()).await;
}

#[tokio::test]
async fn uncontained_leftovers_fail_cleaning_until_an_operator_accepts_them() {
    let bench = TestHost::uncontained(&[]);
    let left = SharedMemoryFiles::of("left");
    assert!(clean(&bench, 6, &default_plan("left")).await.steps.iter().all(|step| step.observed));
    run_job_leaving(&bench, 7, &left).await;

    for run in [8, 9] {
        let receipt = clean(&bench, run, &default_plan("left")).await;
        let baseline = step(&receipt, "baseline");
        assert!(baseline.outcome() == Outcome::Failed && baseline.left == 2, "run {run}: {receipt:#?}");
        for path in &left.0 {
            assert!(baseline.evidence.contains(&path.display().to_string()), "{receipt:#?}");
            assert!(path.exists(), "a file that no worker owns must not be removed");
        }
        assert!(!receipt.shared_residue, "there is no other worker");
    }

    // This file records that a job has run. Without it, a new container would not be attributed to the worker.
    let noted = || bench.roots.kept().join("activity").exists();
    assert!(noted());
    baseline::add_reported_leftovers_to_baseline(&bench.roots).unwrap();
    assert_clean(&bench, &clean(&bench, 10, &default_plan("left")).await);
    assert!(!noted(), "the activity record must be removed after a clean run");

    // The accepted files must not be blamed on the next job.
    bench.start(11, "true").await;
    assert_clean(&bench, &clean(&bench, 12, &default_plan("left")).await);
    drop(left);
    assert_clean(&bench, &clean(&bench, 13, &default_plan("left")).await);
}

#[tokio::test]
async fn files_open_in_another_process_are_not_residue() {
    let bench = TestHost::uncontained(&[]);
    let left = SharedMemoryFiles::of("used");
    run_job_leaving(&bench, 7, &left).await;
    let used = left.0.each_ref().map(|path| fs::File::options().append(true).open(path).unwrap());
    assert_clean(&bench, &clean(&bench, 8, &default_plan("used")).await);
    drop(used);
}

#[tokio::test]
async fn shared_leftovers_are_blamed_on_the_last_worker_cleaned() {
    let bench = TestHost::uncontained(&[]);
    let left = SharedMemoryFiles::of("shared");
    let other = bench.roots.host().roots("pools/ci/workers/w-2").unwrap();
    let spec = supervisor::JobSpec { command: vec!["sleep".into(), "1000".into()], ..Default::default() };
    crate::worker::start_job(&other.lease(3), &spec).await.unwrap();
    run_job_leaving(&bench, 7, &left).await;
    let receipt = clean(&bench, 8, &default_plan("shared")).await;
    assert_clean(&bench, &receipt);
    assert!(receipt.shared_residue && step(&receipt, "baseline").evidence.contains("unattributed=2"), "{receipt:#?}");
    let target = Target { roots: other, run: 9, job: String::new(), epoch: 0 };
    let receipt = run(&default_plan("shared"), &target, CancellationToken::new()).await.unwrap();
    assert!(receipt.shared_residue && step(&receipt, "baseline").left == 2, "{receipt:#?}");
}

#[tokio::test]
async fn skips_host_scans_after_a_fully_contained_job() {
    let bench = TestHost::without(&[]);
    let capabilities = bench.roots.host().capabilities();
    if !(capabilities.own_uid && capabilities.namespaces) {
        return skip("no containment here");
    }
    let lease = bench.start(7, "echo x > /tmp/x; echo x > /dev/shm/x; echo > done").await;
    wait_until("the job's leftovers", || lease.work().join("done").exists()).await;
    assert_eq!(HostWriteAccess::widest_since_last_clean(&bench.roots).unwrap(), HostWriteAccess::Nothing);
    let receipt = clean(&bench, 8, &default_plan("")).await;
    assert_clean(&bench, &receipt);
    for name in ["ipc", "sockets"] {
        assert!(step(&receipt, name).evidence.contains("ended with the job's namespaces"), "{receipt:#?}");
    }
}

#[tokio::test]
async fn extra_directory_in_a_shared_location_is_not_residue() {
    let Some(bench) = bench_with_dedicated_user() else { return };
    let directory = format!("/var/tmp/remuda-further-{}", std::process::id());
    fs::create_dir(&directory).unwrap();
    let directories = vec![directory.clone()];
    let spec = supervisor::JobSpec { command: vec!["true".into()], folders: directories.clone(), ..Default::default() };
    crate::worker::start_job(&bench.roots.lease(7), &spec).await.unwrap();
    let mut plan = CleaningPlan { folders: directories, ..default_plan("") };
    // With no allowances, only files owned by the worker's user count as leftovers.
    plan.steps.last_mut().unwrap().baseline = None;
    let receipt = clean(&bench, 8, &plan).await;
    fs::remove_dir(&directory).unwrap();
    assert_clean(&bench, &receipt);
}
