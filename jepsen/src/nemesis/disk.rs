//! Disk faults: power cuts, and disks that are full, failing, frozen or slow.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::{FAILOVER_TIMEOUT, Nemesis, skipped};
use crate::cluster::Failpoints;
use crate::plan::faults::Fault;

/// How long to wait for a process to exit after it has run out of disk space.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);
/// The message that a replica logs when its Raft core fails. It then exits once it has closed its connections.
const RAFT_FAILED_MESSAGE: &str = "openraft has failed";
/// How long to wait for a replica to exit after its Raft core has failed.
const RAFT_FAILURE_EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The messages that a replica logs when a write fails on a full disk, and when it starts on one.
const DISK_FULL_MESSAGES: [&str; 2] = ["No space left on device", "the disk is full"];
/// The write rate of a slow disk in bytes per second, which is less than the log and state need.
const SLOW_DISK_BYTES_PER_SEC: u64 = 64 << 10;
/// The size of the test write to a slow disk. It must take at least half as long as the rate implies.
const TEST_WRITE_BYTES: usize = 32 << 10;
const MIN_TEST_WRITE_TIME: Duration = Duration::from_millis(250);

impl Nemesis<'_> {
    /// Suspends `targets`, discards their unsynced data and kills them. Returns how many of their disks then refused a
    /// write.
    pub(super) fn cut_power(&mut self, targets: &[u64]) -> Result<usize> {
        for id in targets {
            self.replica(*id).process.pause()?;
        }
        let mut refused = 0;
        for id in targets {
            let replica = self.replica(*id);
            replica.disk.cut_power()?;
            refused += usize::from(std::fs::write(replica.disk.mount().join("after-the-cut"), b"x").is_err());
        }
        for id in targets {
            self.replica(*id).process.kill()?;
        }
        Ok(refused)
    }

    /// Restarts replicas whose power was cut.
    pub(super) fn restore_power(&mut self, targets: &[u64]) -> Result<()> {
        for id in targets {
            self.replica(*id).disk.reboot()?;
            self.replica(*id).process.start()?;
        }
        Ok(())
    }

    /// Cuts the power of `targets` for `duration`.
    pub(super) async fn power(&mut self, targets: Vec<u64>, duration: Duration, fault: Fault) -> Result<Value> {
        let began = Instant::now();
        let refused = self.cut_power(&targets)?;
        tokio::time::sleep(duration).await;
        self.restore_power(&targets)?;
        let leader = self.cluster.await_leader(None).await?;
        let gap_ms = self.record_failover_time(fault, began, Some(leader));
        let effective = refused == targets.len();
        Ok(json!({
            "targets": targets, "effective": effective, "disksThatRefused": refused, "leader": leader,
            "gapMs": gap_ms
        }))
    }

    /// Fills a replica's disk and restarts the replica halfway through.
    ///
    /// The replica keeps running at first because RocksDB preallocates its logs. After the restart, it uses up
    /// the space that it had reserved for that.
    pub(super) async fn fill_disk(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        let full = self.replica(id).disk.fill()?;
        let filled = self.replica(id).process.log_size();
        tokio::time::sleep(duration / 2).await;

        let process = &mut self.replica(id).process;
        let exited_before_kill = process.ended();
        process.kill()?;
        let killed = process.log_size();
        process.start()?;
        let next = self.cluster.successor(Some(id), FAILOVER_TIMEOUT).await;
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;

        let replica = self.replica(id);
        let log = replica.process.log_since(filled)?;
        let reported_full = DISK_FULL_MESSAGES.iter().any(|message| log.contains(message));

        replica.disk.free_space()?;
        let freed = Instant::now();
        let process = &mut replica.process;
        let ended = loop {
            let ended = process.ended();
            let timeout = if process.log_since(killed)?.contains(RAFT_FAILED_MESSAGE) {
                RAFT_FAILURE_EXIT_TIMEOUT
            } else {
                EXIT_TIMEOUT
            };
            if ended.is_some() || freed.elapsed() > timeout {
                break ended;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };

        if ended.is_some() {
            process.kill()?;
            process.start()?;
        }
        Ok(json!({
            "target": id, "effective": full && reported_full, "endedBeforeTheKill": exited_before_kill,
            "endedAfterIt": ended, "newLeader": next,
        }))
    }

    /// Makes every write to a replica's disk fail and discards its unsynced data. The process keeps running, and must
    /// notice the failure.
    pub(super) async fn kill_disk(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let began = Instant::now();
        let replica = self.replica(id);
        replica.disk.cut_power()?;
        let refused = std::fs::write(replica.disk.mount().join("after-the-end"), b"x").is_err();
        let next = self.cluster.successor(Some(id), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(Fault::DiskDead, began, next);
        tokio::time::sleep(duration.saturating_sub(began.elapsed())).await;
        let replica = self.replica(id);
        let ended = replica.process.ended();
        replica.process.kill()?;
        replica.disk.reboot()?;
        replica.process.start()?;
        Ok(json!({
            "target": id, "effective": refused && next.is_some(), "endedByItself": ended, "newLeader": next,
            "gapMs": gap_ms,
        }))
    }

    /// Blocks all writes to a replica's disk. A leader that cannot sync may keep leading for a while, but cannot
    /// acknowledge anything on its own.
    pub(super) async fn freeze_disk(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let disk = self.replica(id).disk.clone();
        let frozen = disk.freeze()?;
        let file = disk.mount().join("while-frozen");
        let writes = std::thread::spawn(move || std::fs::write(file, b"x"));
        tokio::time::sleep(duration).await;
        let waited = !writes.is_finished();
        let leader = self.cluster.leader().await;
        drop(frozen);
        let written = writes.join().is_ok_and(|written| written.is_ok());
        let ended = self.restart_exited(id)?;
        Ok(json!({ "target": id, "effective": waited && written, "leaderThen": leader, "endedByItself": ended }))
    }

    pub(super) async fn slow_disk(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let disk = self.replica(id).disk.clone();
        let Some(slow) = disk.slow_down(SLOW_DISK_BYTES_PER_SEC)? else {
            return Ok(skipped(id, "there is no blkio cgroup"));
        };
        let file = disk.mount().join("while-slow");
        let test_write = tokio::task::spawn_blocking(move || -> std::io::Result<Duration> {
            let began = Instant::now();
            let file = std::fs::File::create(file)?;
            std::io::Write::write_all(&mut &file, &[7; TEST_WRITE_BYTES])?;
            file.sync_data()?;
            Ok(began.elapsed())
        });
        tokio::time::sleep(duration).await;
        let leader = self.cluster.leader().await;
        drop(slow);
        let took = test_write.await??;
        let millis = u64::try_from(took.as_millis())?;
        let ended = self.restart_exited(id)?;
        Ok(json!({
            "target": id, "effective": took >= MIN_TEST_WRITE_TIME, "syncMs": millis, "leaderThen": leader,
            "endedByItself": ended,
        }))
    }

    /// Adds 100 ms to each sync of a replica's log.
    pub(super) async fn slow_syncs(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let Some(failpoints) = self.replica(id).gates.clone() else { return Ok(skipped(id, "it has no failpoints")) };
        let before = failpoints.times_fired(Failpoints::SYNC);
        failpoints.open(Failpoints::SYNC)?;
        tokio::time::sleep(duration).await;
        failpoints.close(Failpoints::SYNC)?;
        let slow = failpoints.times_fired(Failpoints::SYNC) - before;
        let ended = self.restart_exited(id)?;
        let leader = self.cluster.leader().await;
        Ok(json!({
            "target": id, "effective": slow > 0, "slowSyncs": slow, "leaderThen": leader, "endedByItself": ended,
        }))
    }

    /// Restarts a replica if it has exited, and returns its exit status.
    ///
    /// A replica deliberately exits when its log stalls for several seconds, so that clients do not wait for it. In
    /// production, its supervisor would restart it.
    fn restart_exited(&mut self, id: u64) -> Result<Option<String>> {
        let process = &mut self.replica(id).process;
        let ended = process.ended();
        if ended.is_some() {
            process.kill()?;
            process.start()?;
        }
        Ok(ended)
    }
}
