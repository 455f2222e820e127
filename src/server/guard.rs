//! The stall guard and the disk guard: they keep a broken replica from blocking the cluster.
//!
//! A replica whose log writer or apply makes no progress while work is queued may still answer heartbeats, and would
//! block the cluster as its leader. It hands over and aborts its process, so that another one can lead. Where none could,
//! since the storage of all stands still, it waits: storage comes back sooner than a cluster of which all have ended. It
//! comes back for one a little later than for another, so the time of a stall counts anew once the others go on. Below the disk
//! reserve the replica only sets a flag: the services then refuse what makes the state grow.
//!
//! Both run on a thread of their own, since the runtime's threads may be stalled too. Only time that passes while this
//! thread runs counts, so that a process that was stopped and continued does not count as stalled. While a snapshot is
//! installed nothing is applied; that has a limit of its own.
//!
//! Never here: refusing calls.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use crate::raft::{Node, WeakNode};

/// No progress for this long with work queued is a stall.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// An installation that takes longer is a stall: its sender waits no longer either.
const INSTALL_STALLED_AFTER: Duration = Duration::from_secs(300);
/// Of so many voters as are needed none may have stood still for longer, or they could not go on without this replica. Storage that
/// stops for several stops at about the same time.
const OTHERS_STALLED_AFTER: Duration = Duration::from_secs(1);
/// For asking them.
const ASK: Duration = Duration::from_secs(3);
/// After so long a replica ends even where no other can lead: a new start may help.
const HOPELESS_AFTER: Duration = Duration::from_secs(300);
/// How often progress and disk are checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Time for a stalled leader to hand over.
const HAND_OVER: Duration = Duration::from_secs(1);
/// The reserve must be exceeded by this share of itself before the disk counts as ample again: no flapping.
const AMPLE_SHARE: u64 = 8;
/// Below so many times the reserve no log is kept for followers that are being caught up: calls would soon be refused for it.
const FOLLOWERS_TIMES: u64 = 2;

/// Watches `node` until it stops. Call it within the runtime that may hand over.
///
/// # Errors
/// Where no thread can be started.
pub(crate) fn start(node: &Node, data_dir: PathBuf, reserve: u64) -> io::Result<()> {
    let (node, runtime) = (node.downgrade(), Handle::current());
    let body = move || run(&node, &runtime, &data_dir, reserve);
    thread::Builder::new().name("guard".to_owned()).spawn(body).map(drop)
}

fn run(node: &WeakNode, runtime: &Handle, data_dir: &std::path::Path, reserve: u64) {
    let mut work = Work::default();
    let mut checked = Instant::now();
    let mut now = checked;
    // When the others were last seen to stand still as well.
    let mut waited = None;
    while let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) {
        now += checked.elapsed().min(CHECK_EVERY * 2);
        checked = Instant::now();
        check_disk(&node, data_dir, reserve);
        let (lasts, part) = work.stalled_for(&node, now);
        node.note_stall(lasts);
        if lasts < STALLED_AFTER {
            waited = None;
        } else if lasts >= HOPELESS_AFTER {
            abort(&node, runtime, part);
        } else if !others_go_on(&node, runtime) {
            if waited.replace(now).is_none() {
                tracing::warn!(part, "no progress with work queued, and too few other replicas could go on: waiting");
            }
        } else if waited.is_none_or(|waited| now.duration_since(waited) >= STALLED_AFTER) {
            abort(&node, runtime, part);
        }
        drop(node);
        thread::sleep(CHECK_EVERY);
    }
}

/// Whether it would help the cluster if this replica ended. Where the storage of all stands still, all would end at once.
fn others_go_on(node: &Node, runtime: &Handle) -> bool {
    let (answer, answered) = mpsc::channel();
    let node = node.clone();
    runtime.spawn(async move {
        // The guard may have given up.
        let _ = answer.send(node.is_dispensable(OTHERS_STALLED_AFTER).await);
    });
    // A runtime that does not even ask is stalled itself.
    answered.recv_timeout(ASK).unwrap_or(true)
}

/// What must get on.
#[derive(Debug, Default)]
struct Work {
    apply: Progress,
    rows: Progress,
    log: Progress,
}

impl Work {
    /// For how long some of it has stood still, and what.
    fn stalled_for(&mut self, node: &Node, now: Instant) -> (Duration, &'static str) {
        let (written, rows) = (node.log().progress(), node.row_writes());
        let log = self.log.stalled_for(written.done, written.submitted, now);
        let rows = self.rows.stalled_for(rows.done, rows.submitted, now);
        let applied = node.applied().borrow().revision.0;
        let apply = self.apply.applying_for(applied, node.committed(), node.installing_for(), now);
        let apply = rows.max(apply);
        if log >= apply.min(STALLED_AFTER) { (log, "the log writer") } else { (apply, "apply") }
    }
}

/// The last progress seen.
#[derive(Debug, Default)]
struct Progress {
    done: u64,
    since: Option<Instant>,
}

impl Progress {
    /// How long `done` has stood still below `wanted`.
    fn stalled_for(&mut self, done: u64, wanted: u64, now: Instant) -> Duration {
        if done >= wanted || done != self.done || self.since.is_none() {
            *self = Progress { done, since: Some(now) };
        }
        self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// The same, but for the time of an installation: that counts once it has taken too long.
    fn applying_for(&mut self, done: u64, wanted: u64, installing: Option<Duration>, now: Instant) -> Duration {
        match installing {
            None => self.stalled_for(done, wanted, now),
            Some(lasted) => {
                *self = Progress { done, since: Some(now) };
                if lasted >= INSTALL_STALLED_AFTER { lasted } else { Duration::ZERO }
            }
        }
    }
}

/// Ends the process, also where the runtime is stalled.
fn abort(node: &Node, runtime: &Handle, part: &'static str) -> ! {
    let (handed_over, waits) = mpsc::channel();
    tracing::error!(
        part,
        seconds = STALLED_AFTER.as_secs(),
        "no progress with work queued: aborting, so that another replica can lead; start this one again"
    );
    let leader = node.clone();
    runtime.spawn(async move {
        // With a stalled log that may be impossible. The others elect a leader once this process has ended.
        let _ = leader.transfer_leader(None, Instant::now() + HAND_OVER).await;
        drop(handed_over);
    });
    // Nothing is sent: the sender is dropped, or the time runs out.
    let _: Result<(), _> = waits.recv_timeout(HAND_OVER * 2);
    remuda_daemon::log::abort()
}

fn check_disk(node: &Node, data_dir: &std::path::Path, reserve: u64) {
    let Ok(figures) = rustix::fs::statvfs(data_dir) else { return };
    let free = figures.f_bavail.saturating_mul(figures.f_frsize);
    let flag = &node.disk_flag();
    let low = flag.load(Ordering::Relaxed);
    let now_low = if low { free < reserve.saturating_add(reserve / AMPLE_SHARE) } else { free < reserve };
    if now_low != low {
        let words = if now_low {
            "little disk space is left: this replica refuses to acquire workers and to register new ones"
        } else {
            "there is enough disk space again"
        };
        tracing::warn!(free, reserve, low = now_low, "{words}");
        flag.store(now_low, Ordering::Relaxed);
    }
    if free < reserve.saturating_mul(FOLLOWERS_TIMES) {
        node.keep_no_log_for_followers();
    }
    if !now_low {
        node.build_refused_snapshot();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_standing_still_with_work_queued_is_a_stall() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut progress = Progress::default();
        assert_eq!(progress.stalled_for(5, 5, start), Duration::ZERO);
        assert_eq!(progress.stalled_for(5, 5, after(60)), Duration::ZERO, "idle");
        assert_eq!(progress.stalled_for(5, 9, after(64)), Duration::from_secs(4));
        assert_eq!(progress.stalled_for(6, 9, after(66)), Duration::ZERO, "slow is not stalled");
        assert_eq!(progress.stalled_for(6, 9, after(71)), Duration::from_secs(5));
    }

    #[test]
    fn an_installation_may_take_its_time_but_not_for_ever() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut progress = Progress::default();
        let mut is_stalled =
            |done, wanted, installing, now| progress.applying_for(done, wanted, installing, now) >= STALLED_AFTER;
        assert!(!is_stalled(5, 5, None, start));
        for seconds in 1..INSTALL_STALLED_AFTER.as_secs() {
            assert!(!is_stalled(5, 900, Some(Duration::from_secs(seconds)), after(seconds)), "{seconds}");
        }
        assert!(!is_stalled(5, 900, None, after(302)), "counted anew from its end");
        assert!(is_stalled(5, 900, None, after(305)));
        assert!(is_stalled(5, 900, Some(INSTALL_STALLED_AFTER), after(306)));
    }
}
