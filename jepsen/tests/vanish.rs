//! Tests that a killed harness leaves no process, loop device, mount or network namespace behind, and does not affect
//! another harness.
//!
//! The executable under test exits immediately, so the harness sets everything up and then waits for a leader that
//! never comes.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long to wait for a harness to set everything up, or for all of it to disappear.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the loop devices that back the disks of any harness on this machine.
fn loops() -> BTreeSet<PathBuf> {
    let devices = std::fs::read_dir("/sys/block").into_iter().flatten().flatten().map(|device| device.path());
    let file = |device: &PathBuf| std::fs::read_to_string(device.join("loop/backing_file")).unwrap_or_default();
    devices.filter(|device| file(device).contains("/run/remuda/disk-")).collect()
}

/// Returns the number of processes in a PID namespace.
fn process_count(namespace: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let lives_there =
        |process: &DirEntry| std::fs::read_link(process.path().join("ns/pid")).is_ok_and(|of| of == namespace);
    processes.filter(lives_there).count()
}

fn children(pid: u32) -> Vec<u32> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn until(what: &str, done: impl Fn() -> bool) {
    remuda_testbed::wait::until(what, TIMEOUT, || Ok(done().then_some(()))).unwrap();
}

/// A running harness whose sandbox is fully set up.
struct Harness {
    process: Child,
    disks: BTreeSet<PathBuf>,
    /// The host PID of process 1 in the harness's PID namespace.
    first: u32,
    processes: PathBuf,
}

impl Harness {
    fn start(store: &Path) -> Self {
        let before = loops();
        let process = Command::new(env!("CARGO_BIN_EXE_remuda-jepsen"))
            .args(["test", "--quick", "--remuda", "/bin/true", "--store"])
            .arg(store)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the harness can be started");
        until("three disks", || loops().difference(&before).count() >= 3);
        let disks: BTreeSet<PathBuf> = loops().difference(&before).cloned().collect();
        let inside = children(process.id());
        assert_eq!(inside.len(), 1, "unshare has one child, process 1 of the namespace");
        let namespace = std::fs::read_link(format!("/proc/{}/ns/mnt", inside[0])).unwrap();
        assert_ne!(namespace, std::fs::read_link("/proc/self/ns/mnt").unwrap());
        let processes = std::fs::read_link(format!("/proc/{}/ns/pid", inside[0])).unwrap();
        let harness = Self { process, disks, first: inside[0], processes };
        assert!(harness.is_whole(), "process 1 lives in its own namespace");
        harness
    }

    fn is_whole(&self) -> bool {
        process_count(&self.processes) > 0 && self.disks.is_subset(&loops())
    }

    fn vanishes(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        until("process 1 to be gone", || !Path::new(&format!("/proc/{}", self.first)).exists());
        until("all its processes to be gone", || process_count(&self.processes) == 0);
        until("the loop devices to be gone", || loops().is_disjoint(&self.disks));
    }
}

#[test]
fn killed_harness_leaves_nothing_behind_and_spares_others() {
    let root = Command::new("unshare").args(["--pid", "--mount", "--net", "--fork", "true"]).status();
    if !root.is_ok_and(|status| status.success()) || !Path::new("/dev/net/tun").exists() {
        return remuda_tests::support::tools::skip("namespaces or TUN devices cannot be created here");
    }
    let store = tempfile::tempdir().unwrap();
    let first = Harness::start(&store.path().join("first"));
    let second = Harness::start(&store.path().join("second"));
    assert!(first.is_whole(), "starting the second harness damaged the first");
    first.vanishes();
    assert!(second.is_whole(), "stopping the first harness damaged the second");
    second.vanishes();
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains("remuda-jepsen"), "a mount was left: {mounts}");
}
