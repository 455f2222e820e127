//! Reaps the orphans that the agent adopts, such as those of a killed supervisor.
//!
//! A container may have no process 1 that reaps, or the agent may be that process. Zombies would then accumulate, and
//! count against the process limit of a worker's user.
//!
//! Any child that the agent did not start is an orphan. Each child that it does start is therefore recorded under a
//! lock, before a process list can be compared with the record.
//!
//! # Invariants
//!
//! * A child that this process started is never mistaken for an orphan.
//! * This module reaps only orphans.

use std::collections::HashSet;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, WaitOptions};
use tokio::signal::unix::{SignalKind, signal};

use crate::os::process;
use crate::os::process::Id;

/// The children that this process started, or `None` if it does not adopt orphans. This is global because parenthood is
/// per process.
static SPAWNED_CHILDREN: Mutex<Option<HashSet<Id>>> = Mutex::new(None);

/// The delay between a child's exit and reaping orphans, so that one scan of /proc covers many exits.
const REAP_DELAY: Duration = Duration::from_millis(500);

/// Makes this process a subreaper, so that it adopts orphaned descendants.
///
/// Call this only in a process that runs nothing but the agent, because any child that the agent did not start is
/// treated as an orphan.
pub fn adopt() {
    let mut started = SPAWNED_CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
    match rustix::process::set_child_subreaper(Some(rustix::process::getpid())) {
        Ok(()) => *started = Some(HashSet::new()),
        Err(error) => tracing::warn!(%error, "cannot adopt jobs' orphaned processes: some may remain as zombies"),
    }
}

/// Spawns a child with `start` and records it, so that it is not mistaken for an orphan. `pid` extracts the child's
/// pid.
pub(crate) fn spawn_tracked_child<T>(
    start: impl FnOnce() -> io::Result<T>,
    pid: impl FnOnce(&T) -> Option<u32>,
) -> io::Result<T> {
    let mut started = SPAWNED_CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
    let child = start()?;
    if let (Some(started), Some(pid)) = (&mut *started, pid(&child).and_then(|pid| i32::try_from(pid).ok())) {
        // The child has not been reaped yet, so its pid cannot have been reused.
        started.extend(process::read(pid)?.map(|process| process.id));
    }
    Ok(child)
}

/// Reaps orphans that have exited, and forgets children that no longer exist.
pub(crate) fn reap_exited_orphans() -> io::Result<()> {
    // Usually the exited children are our own and their tasks have already reaped them, so no scan is needed.
    let all = if has_unreaped_child() { process::all()?.processes } else { Vec::new() };
    let own = rustix::process::getpid().as_raw_nonzero().get();

    // Once we hold the lock, every child in `all` that we started has been recorded.
    let mut started = SPAWNED_CHILDREN.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(started) = started.as_mut() else { return Ok(()) };
    for orphan in all.iter().filter(|it| it.parent == own && !it.is_alive() && !started.contains(&it.id)) {
        if let Some(pid) = rustix::process::Pid::from_raw(orphan.id.pid) {
            // The orphan may have been reaped already.
            let _ = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
        }
    }

    started.retain(|id| matches!(process::read(id.pid), Ok(Some(process)) if process.id == *id));
    Ok(())
}

/// Returns `true` if any child has exited and not been reaped, without reaping it.
fn has_unreaped_child() -> bool {
    let ended = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(rustix::process::waitid(WaitId::All, ended), Ok(None) | Err(Errno::CHILD))
}

/// Reaps orphans as they exit, until the future is dropped.
pub(crate) async fn reap_continuously() -> io::Result<()> {
    if SPAWNED_CHILDREN.lock().unwrap_or_else(PoisonError::into_inner).is_none() {
        return std::future::pending().await;
    }
    let mut ended = signal(SignalKind::child())?;
    while ended.recv().await.is_some() {
        tokio::time::sleep(REAP_DELAY).await;
        tokio::task::spawn_blocking(reap_exited_orphans).await.map_err(io::Error::other)??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Instant;

    use super::*;

    #[test]
    fn detects_an_exited_child_without_reaping_it() {
        let mut child = Command::new("false").spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !has_unreaped_child() {
            assert!(Instant::now() < deadline, "timed out waiting for the exit to be noticed");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(!child.wait().unwrap().success());
    }
}
