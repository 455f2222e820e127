//! Crashes a process with three replicas at every failpoint outside the log, and restarts it on the remaining data.
//!
//! A child process (this test binary, running [`child`]) bootstraps three replicas, writes entries, lets one replica
//! fall behind and has it catch up from a snapshot. It records each acknowledged revision in a file. The child is
//! killed at one failpoint. A second child without failpoints then starts on the same directories, must find every
//! acknowledged revision on all replicas with the same digest, and runs the script to its end.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command as Process, ExitStatus, Stdio};

use openraft::async_runtime::watch::WatchReceiver;
use remuda_registry::{Command, Revision};
use tempfile::TempDir;

use super::cluster::{Cluster, commit, eventually};
use super::ports::Ports;
use crate::failpoint;
use crate::raft::Node;

/// The failpoint name prefixes, with one list for each of the crash tests below.
const BEGIN: &[&str] = &["identity.", "bootstrap."];
const WRITE: &[&str] = &["propose.", "state.apply."];
const BUILD: &[&str] = &["state.snapshot."];
const SEND: &[&str] = &["net."];
const INSTALL: &[&str] = &["state.install."];
/// The failpoints that no test here crashes at, each with the reason.
const SPARED: &[(&str, &str)] = &[
    ("clock.leap", "it is passed at every tick, between writes: a death there is one by kill -9 at any moment"),
    ("members.joint", "the members do not change in these suites; the cluster tests die there"),
    ("report.before_propose", "services are not in these suites; the cluster tests and the chaos harness die there"),
];

const SIGABRT: i32 = 6;
const FOLDER: &str = "REMUDA_TEST_CRASH_FOLDER";
const PORT: &str = "REMUDA_TEST_CRASH_PORT";

/// Writes `entries` entries, and appends each acknowledged revision to `file` immediately.
async fn write(cluster: &Cluster, entries: usize, file: &Path) {
    let node = cluster.nodes[&cluster.leader().await].clone();
    let mut acknowledged = OpenOptions::new().create(true).append(true).open(file).unwrap();
    for _ in 0..entries {
        let committed = commit(&node, Command::Tick).await;
        // Use a single write. A crash between the number and its newline would join it to the next child's first
        // number.
        acknowledged.write_all(format!("{}\n", committed.revision).as_bytes()).unwrap();
    }
}

fn acknowledged(file: &Path) -> Revision {
    let text = fs::read_to_string(file).unwrap_or_default();
    Revision(text.lines().map(|line| line.parse().unwrap()).max().unwrap_or(0))
}

/// The scenario that the child process runs. Without its environment variables, this test does nothing.
#[test]
#[ignore = "run by the tests of this file, in a process of its own"]
fn child() {
    let Some(folder) = std::env::var_os(FOLDER) else { return };
    let (folder, port) = (Path::new(&folder), std::env::var(PORT).unwrap().parse().unwrap());
    let file = folder.join("acknowledged");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let mut cluster = Cluster::at(folder, port, 100);
        cluster.start(&[1, 2, 3]).await;
        cluster.agree(acknowledged(&file)).await;
        write(&cluster, 20, &file).await;
        let behind = cluster.follower().await;
        cluster.kill(behind).await;
        let before = cluster.nodes[&cluster.leader().await].status().own.applied;
        write(&cluster, 350, &file).await;
        let leader = cluster.nodes[&cluster.leader().await].clone();
        eventually("a snapshot covers what the follower lacks", || leader.status().own.snapshot > before + 100).await;
        eventually("the log no longer has what the follower lacks", || purged(&leader) > before).await;
        cluster.start(&[behind]).await;
        write(&cluster, 1, &file).await;
        cluster.agree(acknowledged(&file)).await;
    });
    fs::write(folder.join("finished"), "").unwrap();
}

/// Returns the last index that `node` has purged from its log.
fn purged(node: &Node) -> u64 {
    node.inner.raft.metrics().borrow_watched().purged.map_or(0, |id| id.index)
}

fn run(folder: &Path, port: u16, failpoints: &str) -> ExitStatus {
    let mut process = Process::new(std::env::current_exe().unwrap());
    process.args(["raft::tests::crash::child", "--exact", "--ignored", "--nocapture"]);
    process.env(FOLDER, folder).env(PORT, port.to_string());
    process.env("REMUDA_FAILPOINTS", failpoints).env("REMUDA_FAILPOINT_MARKS", folder.join("marks"));
    let said = File::create(folder.join("said")).unwrap();
    process.stdout(Stdio::null()).stderr(said).status().unwrap()
}

/// Asserts that the child finished its script, and shows its standard error otherwise.
fn finished(folder: &Path, status: ExitStatus, what: &str) {
    let said = fs::read(folder.join("said")).unwrap();
    let done = status.success() && folder.join("finished").exists();
    assert!(done, "{what}: {status:?}: {}", String::from_utf8_lossy(&said));
}

fn die_at(name: &str, hit: u64) {
    let (folder, ports) = (TempDir::new().unwrap(), Ports::take());
    let what = format!("{name}=abort*{hit}");
    let status = run(folder.path(), ports.first(), &what);
    assert_eq!(status.signal(), Some(SIGABRT), "{what}: the process dies there, not {status:?}");
    let marks = fs::read_to_string(folder.path().join("marks")).unwrap();
    assert!(marks.lines().count() == 1 && marks.starts_with(&format!("{name} abort ")), "{what}: hit once: {marks}");
    assert!(!folder.path().join("finished").exists(), "{what}");
    let held = acknowledged(&folder.path().join("acknowledged"));
    let status = run(folder.path(), ports.first(), "");
    finished(folder.path(), status, &format!("{what}: after {held}"));
}

#[test]
fn every_place_of_a_replica_is_died_at_or_spared_for_a_reason() {
    let prefixes =
        || [BEGIN, WRITE, BUILD, SEND, INSTALL].concat().into_iter().chain([crate::raft::log::tests::crash::PLACES]);
    for place in failpoint::places::SERVER {
        let suites = prefixes().filter(|prefix| place.starts_with(prefix)).count();
        let spared = SPARED.iter().filter(|(name, _)| name == place).count();
        assert_eq!(suites + spared, 1, "{place}: {suites} suites, spared {spared} times");
    }
    let known = |name: &str| failpoint::places::SERVER.contains(&name);
    assert!(SPARED.iter().all(|(name, why)| known(name) && !why.is_empty()), "{SPARED:?}");
}

fn names(prefixes: &[&str]) -> Vec<&'static str> {
    let all = failpoint::places::SERVER.iter().copied();
    let names: Vec<_> = all.filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix))).collect();
    assert!(!names.is_empty());
    names
}

#[test]
fn a_death_while_the_folder_is_made_or_the_cluster_begins_is_repaired() {
    names(BEGIN).into_iter().for_each(|name| die_at(name, 1));
}

#[test]
fn nothing_acknowledged_is_lost_by_a_death_around_proposing_and_applying() {
    for name in names(WRITE) {
        // Rows are written only once a second, so their failpoints are hit far less often.
        die_at(name, if name.starts_with("state.apply.") { 4 } else { 40 });
    }
}

#[test]
fn nothing_acknowledged_is_lost_by_a_death_while_a_snapshot_is_built() {
    names(BUILD).into_iter().for_each(|name| die_at(name, 1));
}

#[test]
fn nothing_acknowledged_is_lost_by_a_death_while_a_snapshot_is_sent() {
    names(SEND).into_iter().for_each(|name| die_at(name, 1));
}

#[test]
fn nothing_acknowledged_is_lost_by_a_death_while_a_snapshot_is_installed() {
    names(INSTALL).into_iter().for_each(|name| die_at(name, 1));
}

#[test]
fn an_installation_may_take_longer_than_a_stall() {
    let (folder, ports) = (TempDir::new().unwrap(), Ports::take());
    let status = run(folder.path(), ports.first(), "state.install.before_keep=sleep(8000)*1");
    let marks = fs::read_to_string(folder.path().join("marks")).unwrap();
    assert_eq!(marks.lines().count(), 1, "one installation was long: {marks}");
    finished(folder.path(), status, "all of it");
}
