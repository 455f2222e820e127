//! Supervises the child processes of `remuda dev`, and stops agents before replicas on shutdown.
//!
//! One task per child starts it, waits for it to exit, and restarts it after a second. Each child leads its own process
//! group, so that Ctrl-C in a terminal reaches only this process, which can then stop the children in order.
//!
//! # Invariants
//!
//! * `dev.json` lists a child only until its process has been reaped.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use remuda_daemon::{escape, log};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::config::ChildSpec;
use super::environment;
use super::process_list::{self, ProcessEntry};
use super::sleep_unless_cancelled;
use crate::error::Failure;

/// Timeouts and limits for supervising child processes.
mod limits {
    use std::time::Duration;

    /// The delay before restarting a child that exited.
    pub(super) const RESTART_DELAY: Duration = Duration::from_secs(1);
    /// How long a child has to exit before it is killed. This exceeds a replica's own 15-second shutdown deadline.
    pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
    /// The number of bytes at the end of a log that are searched for its last message.
    pub(super) const LOG_TAIL_BYTES: u64 = 4_096;
    /// The number of child exits during startup after which the cluster is considered unable to start.
    pub(super) const MAX_STARTUP_EXITS: u32 = 6;
}

/// The replica and agent processes of a development cluster.
#[derive(Debug)]
pub(super) struct ChildSupervisor {
    directory: PathBuf,
    executable: PathBuf,
    restart: bool,
    running: Mutex<Vec<ProcessEntry>>,
    agents: ChildGroup,
    replicas: ChildGroup,
    startup_exits: AtomicU32,
    ready: AtomicBool,
    wait_for_startup_failure: Notify,
}

/// A set of child processes that are stopped together.
#[derive(Debug, Default)]
struct ChildGroup {
    tasks: TaskTracker,
    stop: CancellationToken,
    /// The time that the children get to exit in addition to [`limits::STOP_TIMEOUT`].
    extra_stop_time: std::sync::OnceLock<Duration>,
}

impl ChildSupervisor {
    /// Creates a supervisor with no children. If `restart` is set, children that exit are restarted.
    pub(super) fn new(directory: PathBuf, restart: bool) -> Result<Self, Failure> {
        let executable =
            std::env::current_exe().map_err(|e| Failure::other(format!("cannot find this executable: {e}")))?;
        let children = Self {
            directory,
            executable,
            restart,
            running: Mutex::default(),
            agents: ChildGroup::default(),
            replicas: ChildGroup::default(),
            startup_exits: AtomicU32::new(0),
            ready: AtomicBool::new(false),
            wait_for_startup_failure: Notify::new(),
        };
        children.update_process_list(|_| {});
        Ok(children)
    }

    /// Starts a child and keeps it running.
    pub(super) fn start(self: &Arc<Self>, spec: ChildSpec) {
        let children = Arc::clone(self);
        let group = self.group(&spec);
        let stop = group.stop.clone();
        group.tasks.spawn(async move { children.supervise(&spec, &stop).await });
    }

    /// Marks the cluster as ready, after which child exits no longer count as startup failures.
    pub(super) fn mark_ready(&self) {
        self.ready.store(true, Ordering::Relaxed);
    }

    /// Waits until children have exited too often during startup, and returns the error to report.
    pub(super) async fn wait_for_startup_failure(&self) -> Failure {
        self.wait_for_startup_failure.notified().await;
        Failure::Unhealthy(format!("replicas or agents keep exiting; see {}", self.directory.join("logs").display()))
    }

    /// Stops the agents, which end their jobs, and then the replicas, which transfer leadership. Kills any child that
    /// does not exit in time. The agents' timeout is extended by `stop_grace`, the time that their jobs get to exit.
    pub(super) async fn stop(&self, stop_grace: Duration) {
        self.agents.extra_stop_time.get_or_init(|| stop_grace);
        for group in [&self.agents, &self.replicas] {
            group.stop.cancel();
            group.tasks.close();
            group.tasks.wait().await;
        }
    }

    fn group(&self, spec: &ChildSpec) -> &ChildGroup {
        if spec.role == "agent" { &self.agents } else { &self.replicas }
    }

    async fn supervise(&self, spec: &ChildSpec, stop: &CancellationToken) {
        loop {
            match self.spawn(spec) {
                Ok(child) => {
                    if !self.wait_for_exit(spec, child, stop).await {
                        return;
                    }
                }
                Err(error) => log::say(&format!("error: cannot start {} {}: {error}", spec.role, spec.id)),
            }
            if !self.ready.load(Ordering::Relaxed)
                && self.startup_exits.fetch_add(1, Ordering::Relaxed) + 1 >= limits::MAX_STARTUP_EXITS
            {
                self.wait_for_startup_failure.notify_one();
            }
            if !self.restart || !sleep_unless_cancelled(limits::RESTART_DELAY, stop).await {
                return;
            }
        }
    }

    /// Waits for a child to exit. Returns `true` if it exited on its own, and `false` if it was stopped for shutdown.
    async fn wait_for_exit(&self, spec: &ChildSpec, mut child: Child, stop: &CancellationToken) -> bool {
        // Take the pipe, because `Child::wait` would close it and make the child exit.
        let pipe = child.stdin.take();
        let pid = child.id().unwrap_or_default();
        self.update_process_list(|running| running.push(process_entry(spec, pid)));

        let status = tokio::select! {
            status = child.wait() => Some(status),
            () = stop.cancelled() => None,
        };
        let stopped = status.is_none();
        if stopped {
            let extra_time = self.group(spec).extra_stop_time.get().copied().unwrap_or_default();
            terminate(spec, &mut child, limits::STOP_TIMEOUT + extra_time).await;
        }

        drop(pipe);
        self.update_process_list(|running| running.retain(|entry| entry.pid != pid));

        if let Some(status) = status {
            let exit_status = status.map_or_else(|e| e.to_string(), |s: ExitStatus| s.to_string());
            let log = log_path(&self.directory, spec);
            let last = last_log_message(&log).map(|last| format!(": {last}")).unwrap_or_default();
            let log = log.display();
            log::say(&format!("{} {} (pid {pid}) ended: {exit_status}{last}; its log: {log}", spec.role, spec.id));
        }
        !stopped
    }

    fn spawn(&self, spec: &ChildSpec) -> std::io::Result<Child> {
        let log = open_log(&self.directory, spec).and_then(|log| Ok((log.try_clone()?.into(), log.into())));
        let (stdout, stderr) = log.unwrap_or_else(|error| {
            let log = log_path(&self.directory, spec);
            log::say(&format!(
                "warning: {} {} cannot open its log file {}: {error}",
                spec.role,
                spec.id,
                log.display()
            ));
            (Stdio::null(), Stdio::null())
        });
        Command::new(&self.executable)
            .args(&spec.arguments)
            // Nothing is written to this pipe. It closes when this process exits, which tells the child to stop.
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(stderr)
            .env_remove("REMUDA_LEASE")
            .envs(environment::child_env_overrides(spec.id, std::env::vars_os()))
            .process_group(0)
            .spawn()
    }

    /// Updates the list of running children and rewrites `dev.json`.
    fn update_process_list(&self, change: impl FnOnce(&mut Vec<ProcessEntry>)) {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut running);
        running.sort_by(|a, b| (b.role, a.id.len(), &a.id).cmp(&(a.role, b.id.len(), &b.id)));
        if let Err(failure) = process_list::write_process_list(&self.directory, &running) {
            log::say(&format!("warning: {}", failure.message()));
        }
    }
}

fn process_entry(spec: &ChildSpec, pid: u32) -> ProcessEntry {
    ProcessEntry { role: spec.role, id: spec.id.to_string(), pid, endpoints: spec.endpoints.clone() }
}

fn log_path(directory: &Path, spec: &ChildSpec) -> PathBuf {
    directory.join("logs").join(format!("{}-{}.log", spec.role, spec.id))
}

fn open_log(directory: &Path, spec: &ChildSpec) -> std::io::Result<File> {
    let path = log_path(directory, spec);
    std::fs::create_dir_all(directory.join("logs"))?;
    OpenOptions::new().create(true).append(true).open(path)
}

/// Returns the last message in a log, skipping any hints or notes that follow it.
fn last_log_message(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let begin = file.metadata().ok()?.len().saturating_sub(limits::LOG_TAIL_BYTES);
    file.seek(SeekFrom::Start(begin)).ok()?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail).ok()?;
    let tail = String::from_utf8_lossy(&tail);
    // Indented lines are additional errors or backtraces.
    let is_detail = |line: &str| [" ", "hint: ", "reason: ", "note: "].iter().any(|begin| line.starts_with(begin));
    let line = tail.lines().rfind(|line| !line.is_empty() && !is_detail(line))?;
    Some(escape::line(line).into_owned())
}

/// Sends SIGTERM to a child, and then SIGKILL if it does not exit in time.
async fn terminate(spec: &ChildSpec, child: &mut Child, timeout: Duration) {
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) {
        let _ = kill_process(pid, Signal::TERM);
    }
    if tokio::time::timeout(timeout, child.wait()).await.is_err() {
        log::say(&format!("warning: {} {} did not stop within {timeout:?}: killing it", spec.role, spec.id));
        let _ = child.kill().await;
    }
}
