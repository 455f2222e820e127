//! Runs a scripted workload against a log in a child process, and checks the log after the child has died.
//!
//! The parent reruns this test binary with only the [`child`] test selected, and passes the workload through the
//! environment. The child records in a file how many requests it has submitted and how many were acknowledged. After
//! its death, the log must match the model after some number of requests between those two. The parent then finishes
//! the script, as a restarted replica would.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::workload::{self, Model, Op};
use super::{identity, open, runtime};
use crate::raft::log::LogStore;

/// The environment variable that gives a child process its working directory.
const DIRECTORY_VAR: &str = "REMUDA_TEST_LOG_FOLDER";
const SEED_VAR: &str = "REMUDA_TEST_LOG_SEED";
const OPS_VAR: &str = "REMUDA_TEST_LOG_OPS";

/// The number of the abort signal, as [`ExitStatus`] reports it.
pub(super) const SIGABRT: i32 = 6;

/// The entry point of the child process. Without its environment variables, this test does nothing.
#[test]
fn child() {
    let Some(directory) = std::env::var_os(DIRECTORY_VAR).map(PathBuf::from) else { return };
    let number = |name| std::env::var(name).unwrap().parse::<usize>().unwrap();
    let ops = workload::script(number(SEED_VAR) as u64, number(OPS_VAR));
    let mut store = open(&directory.join("log")).unwrap();
    let mut notes = fs::File::create(directory.join("notes")).unwrap();
    let mut acks = notes.try_clone().unwrap();
    runtime().block_on(workload::run_with_progress(
        &mut store,
        &ops,
        |submitted| writeln!(notes, "submit {submitted}").unwrap(),
        |acknowledged| writeln!(acks, "ack {acknowledged}").unwrap(),
    ));
    drop(store);
    fs::write(directory.join("finished"), "").unwrap();
}

/// A child process with its directory and its script.
pub(super) struct ChildRun {
    pub(super) folder: TempDir,
    pub(super) ops: Vec<Op>,
    process: Child,
}

impl ChildRun {
    /// Starts a child on a new log with a script of `length` requests. `wrap` may add environment variables or wrap the
    /// child in another command.
    pub(super) fn start(seed: u64, length: usize, wrap: impl FnOnce(Command) -> Command) -> ChildRun {
        let directory = tempfile::tempdir().unwrap();
        LogStore::create(&directory.path().join("log"), identity()).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "raft::log::tests::child::child", "--nocapture"]);
        let mut command = wrap(command);
        command.env(DIRECTORY_VAR, directory.path()).env(SEED_VAR, seed.to_string()).env(OPS_VAR, length.to_string());
        command.env("REMUDA_FAILPOINT_MARKS", directory.path().join("marks"));
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        ChildRun { folder: directory, ops: workload::script(seed, length), process }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the numbers of submitted and acknowledged requests that the child has recorded.
    pub(super) fn recorded_counts(&self) -> (usize, usize) {
        let text = fs::read_to_string(self.path("notes")).unwrap_or_default();
        let highest = |word: &str| {
            let numbers = text.lines().filter_map(|line| line.strip_prefix(word)?.trim().parse().ok());
            numbers.max().unwrap_or(0)
        };
        (highest("submit"), highest("ack"))
    }

    /// Waits until `condition` holds or the child has ended.
    pub(super) fn wait_until(&mut self, condition: impl Fn(&ChildRun) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.process.try_wait().unwrap().is_none() && !condition(self) {
            assert!(Instant::now() < deadline, "timed out waiting for the child: {:?}", self.recorded_counts());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Waits for the child to exit.
    pub(super) fn wait(&mut self) -> ExitStatus {
        self.wait_until(|_| false);
        self.process.wait().unwrap()
    }

    /// Kills the child with `SIGKILL`.
    #[cfg(debug_assertions)]
    pub(super) fn kill(&mut self) {
        // The child may already have exited.
        let _ = self.process.kill();
    }

    /// Opens the log and compares it with the model; returns the number of requests that it holds.
    pub(super) fn check(&self, what: &str) -> usize {
        let ops = &self.ops;
        let (submitted, acknowledged) = self.recorded_counts();
        let mut store = open(&self.path("log")).unwrap_or_else(|error| panic!("{what}: {error}"));
        let found = runtime().block_on(Model::of(&mut store));
        let held = (acknowledged..=submitted).rev().find(|&held| Model::after(&ops[..held]) == found);
        let held = held.unwrap_or_else(|| {
            let closest = Model::after(&ops[..acknowledged]);
            panic!(
                "{what}: {acknowledged} of {submitted} requests were acknowledged.\nFound {found:?}\nnot {closest:?}"
            )
        });
        // Finish the script from the recovered position, as a restarted replica would.
        runtime().block_on(workload::run(&mut store, &ops[held..], |_| {}));
        drop(store);
        let mut store = open(&self.path("log")).unwrap();
        assert_eq!(
            runtime().block_on(Model::of(&mut store)),
            Model::after(ops),
            "{what}: the log differs after further writes following the crash"
        );
        held
    }
}

impl Drop for ChildRun {
    fn drop(&mut self) {
        // The child is still running only if the test has failed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
