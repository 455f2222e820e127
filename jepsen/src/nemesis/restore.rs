//! Restore faults, which destroy the cluster and rebuild it from a backup or from one surviving disk.
//!
//! ```text
//!   backup ─> more load ─> cut off clients and agents ─> save logs ─> destroy disks ─> restore ─> add replicas ─> heal
//! ```
//! Clients and agents are cut off before the logs are saved, so those logs contain everything that the old cluster
//! acknowledged. They are reconnected only after their last calls to the old cluster have timed out.
//!
//! `checker/lineage.rs` checks what the new cluster must have preserved.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use remuda_client::{CallOptions, Write as _};
use remuda_tests::guarantees::history::{Answer, Call};
use remuda_wire::v1;
use serde_json::{Value, json};

use super::Nemesis;
use super::members::run_with_retries;
use super::network::DROP_ALL;
use crate::cluster::fabric::{CLIENTS, Node};
use crate::cluster::node;
use crate::cluster::sandbox::scratch_directory;
use crate::history::replica_log::{condition, number};
use crate::history::store::{InheritedWorker, Succession};
use crate::history::{KEEPER_JOB_PREFIX, RequestInfo};
use crate::plan::pools::{POOL, short_name};

/// How long to keep clients cut off. This slightly exceeds the longest client call, including its retries.
const CLIENT_CALL_DRAIN_TIME: Duration = Duration::from_secs(9);
/// The time after cutting the links by which in-flight requests have been applied on all replicas.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(500);
/// The pause between two restores of the same backup, during which clients use the first restored cluster.
const PAUSE_BETWEEN_RESTORES: Duration = Duration::from_secs(6);
/// How long to wait for abandoned leases to end.
const LEASE_END_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the acquire that is sent to both clusters may wait, in seconds. A restored cluster has to clean its workers
/// first.
const ACQUIRE_WAIT_SECS: u32 = 5;
/// How long the acquire that is sent to both clusters stays valid, in milliseconds of log time.
const REQUEST_WINDOW_MS: u64 = 60_000;
/// The first process number for the nemesis's own calls. Clients count up from 0.
const FIRST_PROCESS_NUMBER: u64 = 1 << 32;

/// A backup file and what it is known to contain.
struct Backup {
    file: PathBuf,
    /// The index of the cluster that was backed up, starting at 0.
    cluster: usize,
    /// The last revision in the backup.
    revision: u64,
    /// The last revision acknowledged before the backup was requested.
    acknowledged: u64,
}

impl Nemesis<'_> {
    /// Destroys all disks and restores a backup. If `again` is set, does so a second time a few seconds later.
    pub(super) async fn restore(&mut self, duration: Duration, again: bool) -> Result<Value> {
        let backup = self.save().await?;
        tokio::time::sleep(duration).await;

        let mut took = Vec::new();
        for _ in 0..=u32::from(again) {
            if !took.is_empty() {
                tokio::time::sleep(PAUSE_BETWEEN_RESTORES).await;
            }

            let request = self.send_marker_acquire().await;
            let ended = self.cut_off().await?;
            let began = Instant::now();
            let last = self.workers_at(1).await?;
            self.save_logs(&self.founders()).await?;

            for id in self.founders() {
                let replica = self.replica(id);
                replica.process.kill()?;
                replica.disk.wipe()?;
            }

            let file = backup.file.display();
            let settings = self.cluster.settings_file(1);
            let file = file.to_string();
            let settings = settings.display().to_string();
            self.cluster.terminal(1).run(&["backup", "restore", &file, "--config", &settings]).await?;

            let parent = backup.cluster;
            let revision = backup.revision;
            let acknowledged = backup.acknowledged;
            let succession = Succession { ended, began: 0, parent, revision, acknowledged, workers: Vec::new() };
            self.start_first_replica(1).await?;
            took.push(self.complete_successor(1, succession, &last, began).await?);
            self.resend_marker_acquire(request).await;
        }
        Ok(json!({ "effective": true, "tookMs": took, "heldUpTo": backup.revision }))
    }

    /// Kills all replicas and recovers the cluster from one. The other machines then boot with their old data, before
    /// their disks are destroyed.
    pub(super) async fn recover(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        tokio::time::sleep(duration).await;
        let survivor = self.follower(leader);
        let status = self.cluster.terminal(survivor).run(&["cluster", "status", "-o", "json"]).await?;
        let status: Value = serde_json::from_str(&status)?;
        let cluster =
            status["header"]["clusterId"].as_str().context("the cluster status has no cluster id")?.to_owned();

        let request = self.send_marker_acquire().await;
        let ended = self.cut_off().await?;
        let began = Instant::now();
        let last = self.workers_at(survivor).await?;
        let others: Vec<u64> = self.founders().into_iter().filter(|id| *id != survivor).collect();
        self.save_logs(&others).await?;
        // Save the survivor's log while it still has a leader. Without one, it would serve only its newest entries.
        let revision = self.save_logs(&[survivor]).await?;

        for id in self.founders() {
            self.replica(id).process.kill()?;
        }

        let settings = self.cluster.settings_file(survivor).display().to_string();
        let terminal = self.cluster.terminal(survivor);
        terminal.run(&["recover", "--config", &settings, "--inspect"]).await?;
        terminal.run(&["recover", "--config", &settings, "--confirm", &cluster]).await?;

        let parent = self.successions.len();
        let workers = Vec::new();
        let succession = Succession { ended, began: 0, parent, revision, acknowledged: 0, workers };
        self.start_first_replica(survivor).await?;
        self.boot_old_machines(&others).await?;
        for id in &others {
            self.replica(*id).disk.wipe()?;
        }
        let took = self.complete_successor(survivor, succession, &last, began).await?;

        // Remove the saved copy as the manual instructs. Otherwise this replica could not be recovered a second time.
        std::fs::remove_dir_all(self.replica(survivor).data().join("replica.before-recover"))?;
        self.resend_marker_acquire(request).await;
        Ok(json!({ "target": survivor, "effective": true, "tookMs": took, "heldUpTo": revision }))
    }

    /// Takes a backup under load.
    async fn save(&self) -> Result<Backup> {
        let cluster = self.successions.len();
        let file = scratch_directory().join(format!("backup-{cluster}"));
        let acknowledged = self.cluster.revision().await?;
        self.cluster.terminal(1).run(&["backup", "save", &file.display().to_string()]).await?;
        let tar = tokio::process::Command::new("tar").args(["-xOf"]).arg(&file).arg("MANIFEST.json").output().await?;
        let manifest: Value = serde_json::from_slice(&tar.stdout).context("cannot read the backup's manifest")?;
        Ok(Backup { file, cluster, revision: number(&manifest["revision"]), acknowledged })
    }

    /// Disconnects all clients and agents from all replicas. Returns the time of the cut, on the history's clock.
    async fn cut_off(&mut self) -> Result<u64> {
        let outside: Vec<Node> = self.cluster.agent_nodes().chain([CLIENTS]).collect();
        for id in self.founders() {
            for other in &outside {
                self.fabric.set(node(id), *other, DROP_ALL);
                self.fabric.set(*other, node(id), DROP_ALL);
            }
        }
        let ended = self.recorder.now();
        tokio::time::sleep(IN_FLIGHT_DELAY).await;
        Ok(ended)
    }

    /// Saves the logs of the given replicas before their cluster is destroyed. Returns the last revision in the last
    /// log saved.
    async fn save_logs(&self, slots: &[u64]) -> Result<u64> {
        let directory = self.store.cluster_directory(self.successions.len())?;
        let mut last = 0;
        for slot in slots {
            last = self.cluster.dump(*slot, 0, &directory.join(format!("log-{slot}.jsonl"))).await?;
        }
        Ok(last)
    }

    /// Lists the workers by running the CLI on the machine in `slot`.
    async fn workers_at(&self, slot: u64) -> Result<Vec<InheritedWorker>> {
        let workers = self.cluster.terminal(slot).run(&["worker", "list", "-o", "json"]).await?;
        let workers: Value = serde_json::from_str(&workers)?;
        Ok(workers["workers"].as_array().into_iter().flatten().filter_map(inherited).collect())
    }

    /// Starts the new cluster in slot `first`, and waits until it responds.
    async fn start_first_replica(&mut self, first: u64) -> Result<()> {
        self.cluster.restored = true;
        self.cluster.start_replica(first)?;
        run_with_retries(&self.cluster.terminal(first), &["cluster", "status"]).await.map(drop)
    }

    /// Runs the replicas in `slots` with the data of the cluster that was replaced, while a client asks them for a
    /// worker. Together they are a majority of that cluster, so they must stop before they grant a lease.
    async fn boot_old_machines(&self, slots: &[u64]) -> Result<()> {
        let boot = async |slot: &u64| {
            let settings = self.cluster.settings_file(*slot).display().to_string();
            let ended = self.cluster.terminal(*slot).run(&["server", "--config", &settings]).await;
            let is_fenced = ended.as_ref().is_err_and(|error| error.to_string().contains("CLUSTER_REPLACED"));
            ensure!(is_fenced, "replica {slot} of the replaced cluster did not stop: {ended:?}");
            Ok(())
        };
        let acquire = async {
            let endpoints = self.cluster.endpoints();
            let old: Vec<_> = (1..).zip(endpoints.split(',')).filter(|(slot, _)| slots.contains(slot)).collect();
            let old = old.into_iter().map(|(_, endpoint)| endpoint).collect::<Vec<_>>().join(",");
            let lease_file = scratch_directory().join("second-holder.json").display().to_string();
            let args = ["acquire", "--endpoints", &old, "--pool", POOL, "--lease-file", &lease_file];
            while self.cluster.terminal(slots[0]).run(&args).await.is_err() {
                tokio::time::sleep(IN_FLIGHT_DELAY).await;
            }
        };

        tokio::select! {
            stopped = try_join_all(slots.iter().map(boot)) => stopped.map(drop),
            () = acquire => bail!("the replaced cluster has granted a lease, so its worker can have a second holder"),
        }
    }

    /// Adds the other replicas to the new cluster in slot `first`, and reconnects the clients.
    ///
    /// `last` holds the final state of the previous cluster's workers. Returns the milliseconds from `since` until the
    /// replicas were added.
    async fn complete_successor(
        &mut self,
        first: u64,
        succession: Succession,
        last: &[InheritedWorker],
        since: Instant,
    ) -> Result<u64> {
        let workers = self.workers_at(first).await?;
        self.cluster.inherited = workers.iter().filter_map(|worker| Some(worker.lease.as_ref()?.0)).collect();

        let others: Vec<u64> = self.founders().into_iter().filter(|id| *id != first).collect();
        for id in &others {
            self.cluster.start_replica(*id)?;
        }
        self.add(first, &others).await?;
        let took = u64::try_from(since.elapsed().as_millis())?;

        tokio::time::sleep(CLIENT_CALL_DRAIN_TIME.saturating_sub(since.elapsed())).await;
        self.fabric.heal();
        let began = self.recorder.now();
        self.successions.push(Succession { began, workers, ..succession });
        self.store.write("successions.json", &self.successions)?;

        self.cluster.await_voters(&self.founders()).await?;
        self.end_abandoned_leases(last).await?;
        Ok(took)
    }

    /// Ends the leases that clients abandoned when they were cut off, for which the new cluster would otherwise wait
    /// ten minutes.
    ///
    /// This spares long-running jobs, whose holders still have their leases. It also spares leases that had ended
    /// before the cut, which the new cluster must end by itself.
    async fn end_abandoned_leases(&self, last: &[InheritedWorker]) -> Result<()> {
        let leases = last.iter().filter_map(|worker| worker.lease.as_ref());
        let abandoned: BTreeSet<u64> =
            leases.filter(|(_, job)| !job.starts_with(KEEPER_JOB_PREFIX)).map(|(epoch, _)| *epoch).collect();
        let began = Instant::now();
        loop {
            let mut remaining = self.cluster.workers().await?;
            remaining.retain(|worker| worker.lease.as_ref().is_some_and(|lease| abandoned.contains(&lease.epoch)));
            if remaining.is_empty() {
                return self.cluster.undo_operator_actions(false).await;
            }
            ensure!(
                began.elapsed() < LEASE_END_TIMEOUT,
                "{} leases inherited from the previous cluster did not end in time",
                remaining.len()
            );
            for worker in remaining {
                // Ignore errors, because the lease may have ended in the meantime.
                let _ = self.cluster.drain(worker.name, true).await;
            }
        }
    }

    /// Sends an acquire with a fixed request id after the backup was taken, and returns the request. The log shows its
    /// outcome.
    async fn send_marker_acquire(&self) -> v1::AcquireWorkerRequest {
        let number = self.successions.len() as u64;
        let now = self.cluster.client.request(v1::GetTimeRequest {}).await.ok().and_then(|answer| answer.header);
        let mut request = v1::AcquireWorkerRequest {
            pool: format!("pools/{POOL}"),
            job_id: format!("across-{number}"),
            secret_sha256: vec![7; 32],
            wait: Some(prost_types::Duration { seconds: ACQUIRE_WAIT_SECS.into(), nanos: 0 }),
            ..Default::default()
        };
        request.stamp(v1::RequestOptions {
            request_id: format!("across-{number}"),
            not_after_ms: now.map_or(0, |header| header.log_time_ms) + REQUEST_WINDOW_MS,
            attempt: 1,
            answered_below: 0,
        });
        self.send(FIRST_PROCESS_NUMBER + 2 * number, &request).await;
        request
    }

    /// Resends that acquire to the new cluster, which must not execute it a second time.
    async fn resend_marker_acquire(&self, mut request: v1::AcquireWorkerRequest) {
        if let Some(options) = &mut request.request {
            options.attempt = 2;
        }
        self.send(FIRST_PROCESS_NUMBER + 2 * self.successions.len() as u64 + 1, &request).await;
    }

    async fn send(&self, process: u64, request: &v1::AcquireWorkerRequest) {
        let call = Call::Acquire {
            pool: POOL.into(),
            job: request.job_id.clone(),
            wait_ms: u64::from(ACQUIRE_WAIT_SECS) * 1_000,
            any: true,
        };
        let _ = self.recorder.invoke(process, &call, &RequestInfo::default());
        let call_options = CallOptions::waiting(Duration::from_secs(ACQUIRE_WAIT_SECS.into())).with_effect();
        let sent = |attempt: remuda_client::Attempt| {
            remuda_client::Call::send(request.clone(), attempt.channel, attempt.timeout)
        };
        let _ = self.cluster.client.call(&call_options, sent).await;
        // Record the outcome as unknown. Only the number of grants in the logs is checked.
        let answer = Answer::Unknown { reason: "NOT_JUDGED".into() };
        let _ = self.recorder.complete(process, &call, 0, &answer, 1);
    }
}

/// Parses a worker from the JSON output of `remuda worker list`.
fn inherited(worker: &Value) -> Option<InheritedWorker> {
    let lease = &worker["lease"];
    Some(InheritedWorker {
        worker: short_name(worker["name"].as_str()?),
        state: condition(worker["state"].as_str()?)?,
        token: number(&worker["token"]),
        lease: lease
            .is_object()
            .then(|| (number(&lease["epoch"]), lease["jobId"].as_str().unwrap_or_default().to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use remuda_tests::guarantees::history::Condition;

    use super::*;

    #[test]
    fn parses_worker_from_cli_json() {
        let text = json!({
            "name": "pools/p/workers/w", "state": "STATE_BUSY", "token": "1885115735980638216",
            "lease": { "epoch": "1885115735980638216", "jobId": "j" },
        });
        let epoch = 1_885_115_735_980_638_216;
        let lease = Some((epoch, "j".to_owned()));
        let busy = InheritedWorker { worker: "p/w".into(), state: Condition::Busy, token: epoch, lease };
        assert_eq!(inherited(&text), Some(busy));
        let lost = inherited(&json!({ "name": "pools/p/workers/v", "state": "STATE_LOST", "token": "5" })).unwrap();
        assert_eq!((lost.state, lost.lease), (Condition::Lost, None));
    }
}
