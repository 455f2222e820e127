//! Membership faults: lost or rolled-back disks, replaced machines, resizing, address changes, and leader crashes
//! during a change.
//!
//! Operator commands run on a replica's machine and are retried until they succeed, since they are idempotent. Every
//! fault must end with the founding slots as the only members, all voting and caught up. Otherwise the cluster counts
//! as stuck.
//!
//! ```text
//!   wipe, old-disk      no command: the slot rejoins under a new id
//!   replace-*, resize   add a spare, remove a replica, then undo both
//! ```
//!
//! `checker/members.rs` checks that ids and promotions were correct.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::{FAILOVER_TIMEOUT, Nemesis};
use crate::cluster::sandbox::run_tool;
use crate::cluster::{Failpoints, Terminal};
use crate::plan::faults::Fault;
use crate::plan::schedule::PlannedFault;

/// The delay before retrying a command, which may have been refused because another change is in progress.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const COMMAND_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a leader to reach a failpoint, or for a replica to learn that it was removed. This exceeds the
/// checker's grace period, so a replica that never learns it is reported.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(40);
/// A delay after which an add command is in flight but not yet in the log, because the leader contacts the new replica
/// first.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(20);

/// Runs a command until it succeeds, and returns the number of failed attempts.
pub(super) async fn run_with_retries(terminal: &Terminal, args: &[&str]) -> Result<u64> {
    let began = Instant::now();
    let mut refused = 0;
    loop {
        match terminal.run(args).await {
            Ok(_) => return Ok(refused),
            Err(error) if began.elapsed() > COMMAND_RETRY_TIMEOUT => return Err(error),
            Err(_) => refused += 1,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl Nemesis<'_> {
    pub(super) fn founders(&self) -> Vec<u64> {
        self.cluster.replicas.iter().map(|replica| replica.id).collect()
    }

    fn spare(&self, number: usize) -> Result<u64> {
        Ok(self.cluster.spares.get(number).context("there is no spare machine")?.id)
    }

    /// Returns the founding slots followed by `spares`.
    fn founders_and(&self, spares: &[u64]) -> Vec<u64> {
        [self.founders(), spares.to_vec()].concat()
    }

    /// Adds running, empty replicas to the cluster by running `remuda cluster add` on the machine in slot `at`.
    pub(super) async fn add(&self, at: u64, slots: &[u64]) -> Result<u64> {
        let peers: Vec<String> = slots.iter().map(|slot| self.cluster.peer(*slot)).collect();
        let args: Vec<&str> = ["cluster", "add"].into_iter().chain(peers.iter().map(String::as_str)).collect();
        run_with_retries(&self.cluster.terminal(at), &args).await
    }

    /// Removes the replica in `slot` from the cluster. The command names it by id, which makes it safe to retry.
    async fn remove(&self, at: u64, slot: u64) -> Result<u64> {
        let id = self.cluster.id_at(slot).context("cannot read the member's replica id")?.to_string();
        run_with_retries(&self.cluster.terminal(at), &["cluster", "remove", &id]).await
    }

    /// Stops a removed replica and wipes its disk.
    fn retire(&mut self, slot: u64) -> Result<()> {
        let replica = self.replica(slot);
        replica.process.kill()?;
        replica.disk.wipe()
    }

    /// Adds a retired slot back to the cluster, and removes the spare that replaced it.
    async fn bring_back(&mut self, slot: u64, spare: u64) -> Result<u64> {
        let at =
            self.founders().into_iter().find(|founder| *founder != slot).context("the cluster has no other replica")?;
        self.cluster.start_replica(slot)?;
        let refused = self.add(at, &[slot]).await? + self.remove(at, spare).await?;
        self.retire(spare)?;
        self.cluster.await_voters(&self.founders()).await?;
        Ok(refused)
    }

    /// Restarts a replica with an empty disk. It must rejoin under a new id without any operator command.
    pub(super) async fn wipe(&mut self, id: u64) -> Result<Value> {
        let before = self.replica(id).identity();
        let alive = self.replica(id).process.kill()?;
        self.replica(id).disk.wipe()?;
        self.replica(id).process.start()?;
        self.await_new_identity(id, before, alive).await
    }

    /// Rolls a replica's disk back to an image that lacks acknowledged writes. The replica must not vote with that
    /// state.
    pub(super) async fn roll_back_disk(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let data = self.replica(id).data();
        let image = self.replica(id).disk.mount().join("image");
        self.replica(id).process.kill()?;
        run_tool(&format!("cp -a {} {}", data.display(), image.display()))?;
        self.replica(id).process.start()?;
        self.cluster.await_voters(&self.founders()).await?;
        tokio::time::sleep(duration).await;
        let before = self.replica(id).identity();
        let alive = self.replica(id).process.kill()?;
        std::fs::remove_dir_all(&data)?;
        std::fs::rename(&image, &data)?;
        self.replica(id).process.start()?;
        self.await_new_identity(id, before, alive).await
    }

    /// Waits until the replica in slot `id` votes under a new identity, and returns the fault's effect.
    async fn await_new_identity(&mut self, id: u64, before: Option<(u64, String)>, alive: bool) -> Result<Value> {
        let founders = self.founders();
        let began = Instant::now();
        let mut current = before.clone();
        // Wait for the identity to change first, because the old replica still appears as a member until it is
        // replaced.
        while current == before && began.elapsed() < CHANGE_TIMEOUT {
            self.cluster.restart_exited(&[id])?;
            tokio::time::sleep(Duration::from_millis(50)).await;
            current = self.replica(id).identity().or(current);
        }
        self.cluster.await_voters(&founders).await?;
        let current = self.replica(id).identity();
        let took = u64::try_from(began.elapsed().as_millis())?;
        let number = |of: &Option<(u64, String)>| of.as_ref().map(|(id, _)| *id);
        let effective = alive && before.is_some() && current != before;
        Ok(json!({
            "target": id, "effective": effective, "idBefore": number(&before), "idAfter": number(&current),
            "tookMs": took,
        }))
    }

    /// Replaces a healthy replica with a spare, then swaps them back.
    pub(super) async fn replace(&mut self, id: u64) -> Result<Value> {
        let spare = self.spare(0)?;
        let at = self.follower(id);
        let before = self.replica(id).identity();
        self.cluster.start_replica(spare)?;
        let mut refused = self.add(at, &[spare]).await? + self.remove(at, id).await?;
        let others: Vec<u64> = self.founders_and(&[spare]).into_iter().filter(|slot| *slot != id).collect();
        self.cluster.await_voters(&others).await?;
        self.retire(id)?;
        refused += self.bring_back(id, spare).await?;
        let effective = self.replica(id).identity() != before;
        Ok(json!({ "target": id, "effective": effective, "refused": refused }))
    }

    /// Adds two replicas and removes them again. One of them installs its snapshot slowly, and must not vote before it
    /// has finished.
    pub(super) async fn resize(&mut self, leader: u64) -> Result<Value> {
        let spares = [self.spare(0)?, self.spare(1)?];
        for spare in spares {
            self.cluster.start_replica(spare)?;
        }
        let slow = self.replica(spares[0]).gates.clone();
        slow.as_ref().map_or(Ok(()), |failpoints| failpoints.open(Failpoints::COPY))?;
        let began = Instant::now();
        let mut refused = self.add(leader, &spares).await?;
        self.cluster.await_voters(&self.founders_and(&spares)).await?;
        let grown = began.elapsed();
        slow.as_ref().map_or(Ok(()), |failpoints| failpoints.close(Failpoints::COPY))?;
        for spare in spares {
            refused += self.remove(leader, spare).await?;
            self.retire(spare)?;
        }
        self.cluster.await_voters(&self.founders()).await?;
        let grown = u64::try_from(grown.as_millis())?;
        Ok(json!({ "effective": true, "refused": refused, "grownMs": grown }))
    }

    /// Has two operators on different machines change the membership concurrently.
    pub(super) async fn change_members_concurrently(&mut self, leader: u64) -> Result<Value> {
        let spares = [self.spare(0)?, self.spare(1)?];
        let other = self.follower(leader);
        for spare in spares {
            self.cluster.start_replica(spare)?;
        }
        let (first, second) = tokio::join!(self.add(leader, &spares[..1]), self.add(other, &spares[1..]));
        let mut refused = first? + second?;
        self.cluster.await_voters(&self.founders_and(&spares)).await?;
        let (first, second) = tokio::join!(self.remove(leader, spares[0]), self.remove(other, spares[1]));
        refused += first? + second?;
        for spare in spares {
            self.retire(spare)?;
        }
        self.cluster.await_voters(&self.founders()).await?;
        Ok(json!({ "effective": true, "refused": refused }))
    }

    /// Moves the replicas in `slots` to their alternate addresses and back.
    pub(super) async fn relocate(&mut self, slots: Vec<u64>, duration: Duration) -> Result<Value> {
        let founders = self.founders();
        let mut took = Vec::new();
        for moved in [true, false] {
            for slot in &slots {
                self.replica(*slot).process.stop().await?;
                self.replica(*slot).settings.moved = moved;
            }
            for slot in &slots {
                self.cluster.start_replica(*slot)?;
            }
            took.push(u64::try_from(self.cluster.await_voters(&founders).await?.as_millis())?);
            tokio::time::sleep(duration).await;
        }
        Ok(json!({ "targets": slots, "effective": true, "foundMs": took[0], "foundAgainMs": took[1] }))
    }

    /// Removes a stopped replica from the cluster, then restarts it with its old data.
    pub(super) async fn restart_removed_replica(&mut self, id: u64, duration: Duration) -> Result<Value> {
        let spare = self.spare(0)?;
        let at = self.founders().into_iter().find(|founder| *founder != id);
        let at = at.context("the cluster has no other replica")?;
        self.cluster.start_replica(spare)?;
        let mut refused = self.add(at, &[spare]).await?;
        let before = self.replica(id).identity();
        let alive = self.replica(id).process.kill()?;
        refused += self.remove(at, id).await?;
        self.replica(id).process.start()?;
        let began = Instant::now();
        let mut current = before.clone();
        while current == before && began.elapsed() < CHANGE_TIMEOUT {
            self.cluster.restart_exited(&[id])?;
            tokio::time::sleep(Duration::from_millis(50)).await;
            current = self.replica(id).identity();
        }
        let set_aside = current != before;
        tokio::time::sleep(duration).await;
        self.retire(id)?;
        refused += self.bring_back(id, spare).await?;
        Ok(json!({ "target": id, "effective": alive && set_aside, "refused": refused }))
    }

    /// Crashes the leader while a replica is being added: before, between or after the two log entries of the change.
    pub(super) async fn crash_during_member_change(&mut self, planned: &PlannedFault, leader: u64) -> Result<Value> {
        let spare = self.spare(0)?;
        let at = self.follower(leader);
        let failpoints = self.replica(leader).gates.clone();
        let moments: &[&str] =
            if failpoints.is_some() { &["before", "between", "after"] } else { &["before", "after"] };
        let mut moment = *planned.stream().pick(moments);

        self.cluster.start_replica(spare)?;
        let failpoints = failpoints.filter(|_| moment == "between");
        failpoints.as_ref().map_or(Ok(()), |failpoints| failpoints.open(Failpoints::JOINT))?;
        let terminal = self.cluster.terminal(at);
        let peer = self.cluster.peer(spare);
        let mut added = tokio::spawn(async move { run_with_retries(&terminal, &["cluster", "add", &peer]).await });

        let mut refused = None;
        match moment {
            "before" => tokio::time::sleep(IN_FLIGHT_DELAY).await,
            "between" => {
                let began = Instant::now();
                while self.replica(leader).process.ended().is_none() && began.elapsed() < CHANGE_TIMEOUT {
                    // The second entry may follow so quickly that the failpoint between them is never reached.
                    if added.is_finished() {
                        moment = "after";
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
            _ => refused = Some((&mut added).await??),
        }
        failpoints.as_ref().map_or(Ok(()), |failpoints| failpoints.close(Failpoints::JOINT))?;

        let died = moment != "between" || self.replica(leader).process.ended().is_some();
        let began = Instant::now();
        let killed = self.replica(leader).process.kill()?;
        let next = self.cluster.successor(Some(leader), FAILOVER_TIMEOUT).await;
        let gap_ms = self.record_failover_time(Fault::KillChanging, began, next);
        self.replica(leader).process.start()?;

        let refused = match refused {
            Some(refused) => refused,
            None => added.await??,
        };
        self.cluster.await_voters(&self.founders_and(&[spare])).await?;
        let refused = refused + self.remove(at, spare).await?;
        self.retire(spare)?;
        self.cluster.await_voters(&self.founders()).await?;

        let effective = died && (killed || moment == "between") && next.is_some();
        Ok(json!({
            "target": leader, "effective": effective, "moment": moment, "newLeader": next, "gapMs": gap_ms,
            "refused": refused,
        }))
    }
}
