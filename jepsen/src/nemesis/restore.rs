//! Everything is destroyed, and a new cluster is made of what is left: of a backup, also twice of the same, or of the one disk
//! that survived.
//!
//! ```text
//!   backup ──> more work ──> clients and agents cut off ──> logs kept ──> disks destroyed ──> restore ──> add two ──> healed
//! ```
//! Who was cut off hears nothing of the old cluster any more, which to them is its end; so the log that is kept holds all that
//! it had ever acknowledged. They are let in again once their last calls to it have ended.
//!
//! Never here: what must have been kept, see `checker/lineage.rs`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Patience, Write as _};
use remuda_tests::guarantees::history::{Answer, Call};
use remuda_wire::v1;
use serde_json::{Value, json};

use super::Nemesis;
use super::links::NOTHING;
use super::members::insist;
use crate::client::KEEPER_JOB_PREFIX;
use crate::cluster::{POOL, node};
use crate::dump::{short_name, condition, number};
use crate::fabric::{CLIENTS, Node};
use crate::history::RequestInfo;
use crate::sandbox::room;
use crate::store::{InheritedWorker, Succession};

/// The longest call of a client, with all its attempts, and a little more.
const CALLS_END: Duration = Duration::from_secs(9);
/// What was on its way when the links were cut has been applied everywhere after this.
const APPLIED: Duration = Duration::from_millis(500);
/// Between two restores of one backup: clients work with the first.
const BETWEEN: Duration = Duration::from_secs(6);
/// All leases that nobody holds any more are ended within this time.
const ENDED: Duration = Duration::from_secs(30);
/// The request that both clusters are asked waits so many seconds: a restored one cleans its workers first.
const WAIT: u32 = 5;
/// Log time in milliseconds for which the request that is sent to both clusters is good.
const WINDOW: u64 = 60_000;
/// The harness's own process numbers begin here; clients count from 0.
const PROCESS: u64 = 1 << 32;

/// A backup.
struct Backup {
    file: PathBuf,
    /// Of which cluster, counted from 0.
    cluster: usize,
    /// What it holds.
    revision: u64,
    /// What had been acknowledged before it was asked for.
    acknowledged: u64,
}

impl Nemesis<'_> {
    /// All disks are destroyed, and a backup is restored; `again`: some seconds later the same once more.
    pub(super) async fn restore(&mut self, duration: Duration, again: bool) -> Result<Value> {
        let backup = self.save().await?;
        tokio::time::sleep(duration).await;
        let mut took = Vec::new();
        for _ in 0..=u32::from(again) {
            if !took.is_empty() {
                tokio::time::sleep(BETWEEN).await;
            }
            let request = self.ask_for_one().await;
            let ended = self.cut_off().await?;
            let (began, last) = (Instant::now(), self.workers_at(1).await?);
            self.keep_logs(&self.founders()).await?;
            for id in self.founders() {
                let replica = self.replica(id);
                replica.process.kill()?;
                replica.disk.wipe()?;
            }
            let (file, settings) = (backup.file.display(), self.cluster.settings_file(1));
            let (file, settings) = (file.to_string(), settings.display().to_string());
            self.cluster.terminal(1).run(&["backup", "restore", &file, "--config", &settings]).await?;
            let (parent, revision, acknowledged) = (backup.cluster, backup.revision, backup.acknowledged);
            let succession = Succession { ended, began: 0, parent, revision, acknowledged, workers: Vec::new() };
            took.push(self.succeed(1, succession, &last, began).await?);
            self.ask_the_successor(request).await;
        }
        Ok(json!({ "effective": true, "tookMs": took, "heldUpTo": backup.revision }))
    }

    /// All disks but one are destroyed, and that one's replica goes on alone.
    pub(super) async fn recover(&mut self, leader: u64, duration: Duration) -> Result<Value> {
        tokio::time::sleep(duration).await;
        let survivor = self.follower(leader);
        let status = self.cluster.terminal(survivor).run(&["cluster", "status", "-o", "json"]).await?;
        let status: Value = serde_json::from_str(&status)?;
        let cluster = status["header"]["clusterId"].as_str().context("a cluster has an id")?.to_owned();
        let request = self.ask_for_one().await;
        let ended = self.cut_off().await?;
        let (began, last) = (Instant::now(), self.workers_at(survivor).await?);
        let others: Vec<u64> = self.founders().into_iter().filter(|id| *id != survivor).collect();
        self.keep_logs(&others).await?;
        // While it hears a leader: alone it would tell only its newest entries.
        let revision = self.keep_logs(&[survivor]).await?;
        for id in self.founders() {
            self.replica(id).process.kill()?;
        }
        for id in &others {
            self.replica(*id).disk.wipe()?;
        }
        let settings = self.cluster.settings_file(survivor).display().to_string();
        let terminal = self.cluster.terminal(survivor);
        terminal.run(&["recover", "--config", &settings, "--inspect"]).await?;
        terminal.run(&["recover", "--config", &settings, "--confirm", &cluster]).await?;
        let (parent, workers) = (self.successions.len(), Vec::new());
        let succession = Succession { ended, began: 0, parent, revision, acknowledged: 0, workers };
        let took = self.succeed(survivor, succession, &last, began).await?;
        // As the manual says. Otherwise the same replica could not be recovered once more.
        std::fs::remove_dir_all(self.replica(survivor).data().join("replica.before-recover"))?;
        self.ask_the_successor(request).await;
        Ok(json!({ "target": survivor, "effective": true, "tookMs": took, "heldUpTo": revision }))
    }

    /// Takes a backup under load.
    async fn save(&self) -> Result<Backup> {
        let cluster = self.successions.len();
        let file = room().join(format!("backup-{cluster}"));
        let acknowledged = self.cluster.revision().await?;
        self.cluster.terminal(1).run(&["backup", "save", &file.display().to_string()]).await?;
        let tar = tokio::process::Command::new("tar").args(["-xOf"]).arg(&file).arg("MANIFEST.json").output().await?;
        let manifest: Value = serde_json::from_slice(&tar.stdout).context("a backup begins with its manifest")?;
        Ok(Backup { file, cluster, revision: number(&manifest["revision"]), acknowledged })
    }

    /// From now on neither clients nor agents reach any replica. When that was, on the history's clock.
    async fn cut_off(&mut self) -> Result<u64> {
        let outside: Vec<Node> = self.cluster.agent_nodes().chain([CLIENTS]).collect();
        for id in self.founders() {
            for other in &outside {
                self.fabric.set(node(id), *other, NOTHING);
                self.fabric.set(*other, node(id), NOTHING);
            }
        }
        let ended = self.recorder.now();
        tokio::time::sleep(APPLIED).await;
        Ok(ended)
    }

    /// Keeps these replicas' logs of the cluster that is about to end; the last revision of the last one.
    async fn keep_logs(&self, places: &[u64]) -> Result<u64> {
        let (folder, mut last) = (self.store.of_cluster(self.successions.len())?, 0);
        for place in places {
            last = self.cluster.dump(*place, 0, &folder.join(format!("log-{place}.jsonl"))).await?;
        }
        Ok(last)
    }

    /// The workers as an operator at this replica's machine sees them.
    async fn workers_at(&self, place: u64) -> Result<Vec<InheritedWorker>> {
        let workers = self.cluster.terminal(place).run(&["worker", "list", "-o", "json"]).await?;
        let workers: Value = serde_json::from_str(&workers)?;
        Ok(workers["workers"].as_array().into_iter().flatten().filter_map(inherited).collect())
    }

    /// The new cluster begins at one place, the two others are added to it, and all clients are let in. `last`: the workers of
    /// the cluster before at its end.
    async fn succeed(
        &mut self,
        first: u64,
        succession: Succession,
        last: &[InheritedWorker],
        since: Instant,
    ) -> Result<u64> {
        let terminal = self.cluster.terminal(first);
        self.cluster.restored = true;
        self.cluster.start_replica(first)?;
        insist(&terminal, &["cluster", "status"]).await?;
        let workers = self.workers_at(first).await?;
        self.cluster.inherited = workers.iter().filter_map(|worker| Some(worker.lease.as_ref()?.0)).collect();
        let others: Vec<u64> = self.founders().into_iter().filter(|id| *id != first).collect();
        for id in &others {
            self.cluster.start_replica(*id)?;
        }
        self.add(first, &others).await?;
        let took = u64::try_from(since.elapsed().as_millis())?;
        tokio::time::sleep(CALLS_END.saturating_sub(since.elapsed())).await;
        self.fabric.heal();
        let began = self.recorder.now();
        self.successions.push(Succession { began, workers, ..succession });
        self.store.write("successions.json", &self.successions)?;
        self.cluster.await_voters(&self.founders()).await?;
        self.end_abandoned_leases(last).await?;
        Ok(took)
    }

    /// Ends what the cluster before had leased at its end and nobody holds any more: most clients gave their workers up when
    /// they were cut off, and the new cluster would wait ten minutes for them. Those who keep a worker for long hold it still.
    /// Older leases the new cluster must end by itself.
    async fn end_abandoned_leases(&self, last: &[InheritedWorker]) -> Result<()> {
        let leases = last.iter().filter_map(|worker| worker.lease.as_ref());
        let abandoned: BTreeSet<u64> =
            leases.filter(|(_, job)| !job.starts_with(KEEPER_JOB_PREFIX)).map(|(epoch, _)| *epoch).collect();
        let began = Instant::now();
        loop {
            let mut left = self.cluster.workers().await?;
            left.retain(|worker| worker.lease.as_ref().is_some_and(|lease| abandoned.contains(&lease.epoch)));
            if left.is_empty() {
                return self.cluster.undo_operator_actions(false).await;
            }
            ensure!(began.elapsed() < ENDED, "{} leases of a former cluster do not end", left.len());
            for worker in left {
                // It may have ended meanwhile.
                let _ = self.cluster.drain(worker.name, true).await;
            }
        }
    }

    /// Asks for a worker under a request of the harness's own, which is not in the backup. What became of it, the log says.
    async fn ask_for_one(&self) -> v1::AcquireWorkerRequest {
        let number = self.successions.len() as u64;
        let now = self.cluster.client.ask(v1::GetTimeRequest {}).await.ok().and_then(|answer| answer.header);
        let mut request = v1::AcquireWorkerRequest {
            pool: format!("pools/{POOL}"),
            job_id: format!("across-{number}"),
            secret_sha256: vec![7; 32],
            wait: Some(prost_types::Duration { seconds: WAIT.into(), nanos: 0 }),
            ..Default::default()
        };
        request.stamp(v1::RequestOptions {
            request_id: format!("across-{number}"),
            not_after_ms: now.map_or(0, |header| header.log_time_ms) + WINDOW,
            attempt: 1,
            answered_below: 0,
        });
        self.send(PROCESS + 2 * number, &request).await;
        request
    }

    /// Sends the same request to the next cluster, which must not do it a second time.
    async fn ask_the_successor(&self, mut request: v1::AcquireWorkerRequest) {
        if let Some(options) = &mut request.request {
            options.attempt = 2;
        }
        self.send(PROCESS + 2 * self.successions.len() as u64 + 1, &request).await;
    }

    async fn send(&self, process: u64, request: &v1::AcquireWorkerRequest) {
        let call = Call::Acquire {
            pool: POOL.into(),
            job: request.job_id.clone(),
            wait_ms: u64::from(WAIT) * 1_000,
            any: true,
        };
        let _ = self.recorder.invoke(process, &call, &RequestInfo::default());
        let patience = Patience::waiting(Duration::from_secs(WAIT.into())).with_effect();
        let sent = |attempt: remuda_client::Attempt| {
            remuda_client::Call::send(request.clone(), attempt.channel, attempt.timeout)
        };
        let _ = self.cluster.client.call(&patience, sent).await;
        // The answer is not judged: only how often it was done.
        let answer = Answer::Unknown { reason: "NOT_JUDGED".into() };
        let _ = self.recorder.complete(process, &call, 0, &answer, 1);
    }
}

/// A worker of a list in canonical JSON.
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
    fn a_worker_is_read_from_the_commands_json() {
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
