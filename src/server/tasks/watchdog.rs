//! A watchdog for stalls, deleted files and low disk space, which keeps a broken replica from blocking the cluster.
//!
//! A replica whose log writer or state machine is stalled may still respond to heartbeats, and would block the cluster
//! if it is the leader. It therefore transfers leadership and aborts. If too many other replicas are stalled as well,
//! as during a shared storage outage, it waits instead, because storage recovers faster than a cluster whose replicas
//! have all exited. Storage does not recover everywhere at once, so the stall timer restarts once the others make
//! progress.
//!
//! When free disk space falls below the reserve, the watchdog only sets a flag. The services then refuse calls that
//! grow the state, and `raft::trim` shrinks the log.
//!
//! The watchdog runs on its own thread, since the runtime's threads may be stalled too. It counts only time during
//! which that thread runs, so a process that was suspended and resumed does not look stalled. Installing a snapshot
//! pauses applying and has a separate time limit.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use crate::raft::{Node, WeakNode};

/// How long pending work may make no progress before the replica counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a snapshot installation may take before it counts as a stall. The sender gives up after the same time.
const INSTALL_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long another voter may have been stalled and still count as healthy, when this stalled replica checks whether
/// the others could form a quorum without it. It is short because shared storage stalls all replicas at about the same
/// time.
const PEER_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for asking the other replicas whether they are making progress.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stall may last before the replica aborts even though no other can lead, in case a restart helps.
const FORCED_ABORT_TIMEOUT: Duration = Duration::from_secs(300);
/// How often progress and disk are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stalled leader tries to transfer leadership.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The divisor that sets the margin for recovering from low disk space. The low-disk flag clears once free space
/// exceeds `reserve + reserve / divisor`, which prevents flapping.
const LOW_DISK_RECOVERY_DIVISOR: u64 = 32;
/// The number of check intervals over which the watchdog extrapolates the current loss of free disk space. This keeps a
/// snapshot from starting just before another program fills the disk.
const DISK_FORECAST_CHECKS: u64 = 4;
/// The multiple of `storage.disk_reserve_bytes` below which log entries are no longer retained for lagging followers,
/// because the growing log would soon cause calls to be refused.
const FOLLOWER_LOG_RESERVE_FACTOR: u64 = 2;
/// The number of free inodes below which a disk counts as full. A snapshot creates about ten files.
const MIN_FREE_INODES: u64 = 64;

/// Starts the watchdog thread, which detects stalls and checks that the disk of `data_dir` has `reserve` bytes free. It
/// runs until `node` stops or the caller's runtime shuts down. Call this from the runtime that runs `node`.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub(crate) fn start(node: &Node, data_dir: PathBuf, reserve: u64) -> io::Result<thread::JoinHandle<()>> {
    let file_checks = start_file_checks(node)?;

    let node = node.downgrade();
    let runtime = Handle::current();
    let body = move || {
        run(&node, &runtime, &data_dir, reserve);
        drop(file_checks);
    };
    thread::Builder::new().name("guard".to_owned()).spawn(body)
}

/// Checks for deleted files, and renews the space that is reserved for a start, until the returned sender is dropped.
/// This has its own thread, because a stalled disk blocks it.
fn start_file_checks(node: &Node) -> io::Result<mpsc::Sender<()>> {
    let files = node.required_files();
    let node = node.downgrade();
    let (sender, receiver) = mpsc::channel();

    thread::Builder::new().name("files".to_owned()).spawn(move || {
        while receiver.recv_timeout(CHECK_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout)
            && let Some(node) = node.upgrade().filter(|node| !node.is_stopping())
        {
            node.check_files(&files);
            node.reserve_disk_space();
        }
    })?;
    Ok(sender)
}

fn run(node: &WeakNode, runtime: &Handle, data_dir: &std::path::Path, reserve: u64) {
    let mut work = StallDetector::default();
    let mut checked = Instant::now();
    let mut now = checked;
    let mut disk = DiskHistory::default();
    // The last time at which the other replicas were also seen to be stalled.
    let mut waited = None;
    // This task finishes only when the runtime shuts down. The work that is left behind then is not stalled.
    let runtime_lifetime = runtime.spawn(std::future::pending::<()>());

    while let Some(node) = node.upgrade().filter(|node| !node.is_stopping() && !runtime_lifetime.is_finished()) {
        // Cap each step, so that a pause of the whole process does not count as a stall.
        now += checked.elapsed().min(CHECK_INTERVAL * 2);
        checked = Instant::now();
        check_disk_space(&node, data_dir, reserve, &mut disk);

        let (stalled_for, part) = work.stalled_for(&node, now);
        node.record_stall_duration(stalled_for);
        if stalled_for < STALL_TIMEOUT {
            waited = None;
        } else if stalled_for >= FORCED_ABORT_TIMEOUT {
            abort(&node, runtime, part);
        } else if !other_replicas_can_continue(&node, runtime) {
            if waited.replace(now).is_none() {
                tracing::warn!(part, "no progress with work queued; waiting, because the other replicas lack a quorum");
            }
        } else if waited.is_none_or(|waited| now.duration_since(waited) >= STALL_TIMEOUT) {
            abort(&node, runtime, part);
        }

        drop(node);
        thread::sleep(CHECK_INTERVAL);
    }
}

/// Returns `true` if the other replicas can continue without this one. The check keeps a shared storage outage from
/// aborting all replicas at once.
fn other_replicas_can_continue(node: &Node, runtime: &Handle) -> bool {
    let (sender, receiver) = mpsc::channel();
    let node = node.clone();
    runtime.spawn(async move {
        // The watchdog may have timed out already.
        let _ = sender.send(node.has_quorum_without_self(PEER_STALL_TIMEOUT).await);
    });
    // No result means that the runtime itself is stalled.
    receiver.recv_timeout(PEER_QUERY_TIMEOUT).unwrap_or(true)
}

/// The progress trackers of the components that the watchdog monitors.
#[derive(Debug, Default)]
struct StallDetector {
    apply: ProgressSample,
    rows: ProgressSample,
    log: ProgressSample,
}

impl StallDetector {
    /// Returns how long a component has been stalled, and the name of that component.
    fn stalled_for(&mut self, node: &Node, now: Instant) -> (Duration, &'static str) {
        let written = node.log().progress();
        let rows = node.database_write_progress();
        let log = self.log.stalled_for(written.done, written.submitted, now);
        let rows = self.rows.stalled_for(rows.done, rows.submitted, now);
        let applied = node.applied().borrow().revision.0;
        let apply = self.apply.apply_stalled_for(applied, node.committed(), node.snapshot_install_duration(), now);
        let apply = rows.max(apply);
        if log >= apply.min(STALL_TIMEOUT) { (log, "the log writer") } else { (apply, "apply") }
    }
}

/// A progress counter's last value and the time at which it last advanced or was idle.
#[derive(Debug, Default)]
struct ProgressSample {
    done: u64,
    since: Option<Instant>,
}

impl ProgressSample {
    /// Records the current value of a progress counter (`done`), and returns how long it has stayed unchanged while
    /// below its target (`wanted`). Returns zero if it has advanced or reached the target.
    fn stalled_for(&mut self, done: u64, wanted: u64, now: Instant) -> Duration {
        if done >= wanted || done != self.done || self.since.is_none() {
            *self = ProgressSample { done, since: Some(now) };
        }
        self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Returns how long the state machine has been stuck at the log index `done` while entries up to `wanted` wait to
    /// be applied. `installing` is how long a snapshot installation has been running, if there is one. An installation
    /// counts as a stall only after `INSTALL_STALL_TIMEOUT`.
    fn apply_stalled_for(&mut self, done: u64, wanted: u64, installing: Option<Duration>, now: Instant) -> Duration {
        match installing {
            None => self.stalled_for(done, wanted, now),
            Some(lasted) => {
                *self = ProgressSample { done, since: Some(now) };
                if lasted >= INSTALL_STALL_TIMEOUT { lasted } else { Duration::ZERO }
            }
        }
    }
}

/// Logs that the component named `part` has stalled, tries to transfer leadership, and then aborts the process. The
/// abort happens even if the runtime is stalled.
fn abort(node: &Node, runtime: &Handle, part: &'static str) -> ! {
    let (handed_over, waits) = mpsc::channel();
    tracing::error!(
        part,
        seconds = STALL_TIMEOUT.as_secs(),
        "no progress with work queued: aborting, so that another replica can lead; start this one again"
    );
    let leader = node.clone();
    runtime.spawn(async move {
        // The transfer may fail with a stalled log. The others then elect a leader once this process has exited.
        leader.step_down(LEADER_TRANSFER_TIMEOUT).await;
        drop(handed_over);
    });
    // Nothing is ever sent. This waits until the sender is dropped or the timeout expires.
    let _: Result<(), _> = waits.recv_timeout(LEADER_TRANSFER_TIMEOUT * 2);
    remuda_daemon::log::abort()
}

/// The results of earlier disk space checks.
#[derive(Default)]
struct DiskHistory {
    last_free: u64,
    /// Whether the disk has ever had a free inode. Some file systems do not count them, and always report none.
    counts_inodes: bool,
}

fn check_disk_space(node: &Node, data_dir: &std::path::Path, reserve: u64, disk: &mut DiskHistory) {
    let Ok(stats) = rustix::fs::statvfs(data_dir) else { return };
    let free_inodes = stats.f_favail;
    disk.counts_inodes |= free_inodes > 0;
    let lacks_inodes = disk.counts_inodes && stats.f_files > 0 && free_inodes < MIN_FREE_INODES;
    let free = if lacks_inodes { 0 } else { stats.f_bavail.saturating_mul(stats.f_frsize) };

    let flag = &node.low_disk_flag();
    let low = flag.load(Ordering::Relaxed);
    let now_low = if low { free < reserve.saturating_add(reserve / LOW_DISK_RECOVERY_DIVISOR) } else { free < reserve };
    if now_low != low {
        let message = if now_low {
            "disk space is low: no workers are leased or registered unless another replica has room"
        } else {
            "there is enough disk space again"
        };
        tracing::warn!(free, free_inodes, reserve, low = now_low, "{message}");
        flag.store(now_low, Ordering::Relaxed);
    }
    if free < reserve.saturating_mul(FOLLOWER_LOG_RESERVE_FACTOR) {
        node.stop_retaining_log_for_followers();
    }

    let used_since_last_check = std::mem::replace(&mut disk.last_free, free).saturating_sub(free);
    node.record_free_space(free.saturating_sub(used_since_last_check.saturating_mul(DISK_FORECAST_CHECKS)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_requires_pending_work_and_no_progress() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut progress = ProgressSample::default();
        assert_eq!(progress.stalled_for(5, 5, start), Duration::ZERO);
        assert_eq!(progress.stalled_for(5, 5, after(60)), Duration::ZERO, "idle");
        assert_eq!(progress.stalled_for(5, 9, after(64)), Duration::from_secs(4));
        assert_eq!(progress.stalled_for(6, 9, after(66)), Duration::ZERO, "slow progress must not count as a stall");
        assert_eq!(progress.stalled_for(6, 9, after(71)), Duration::from_secs(5));
    }

    #[test]
    fn snapshot_installation_has_its_own_time_limit() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut progress = ProgressSample::default();
        let mut is_stalled =
            |done, wanted, installing, now| progress.apply_stalled_for(done, wanted, installing, now) >= STALL_TIMEOUT;
        assert!(!is_stalled(5, 5, None, start));
        for seconds in 1..INSTALL_STALL_TIMEOUT.as_secs() {
            assert!(!is_stalled(5, 900, Some(Duration::from_secs(seconds)), after(seconds)), "{seconds}");
        }
        assert!(!is_stalled(5, 900, None, after(302)), "the timer restarts after the installation");
        assert!(is_stalled(5, 900, None, after(305)));
        assert!(is_stalled(5, 900, Some(INSTALL_STALL_TIMEOUT), after(306)));
    }
}
