//! The nemesis: does what the schedule says, to whom it finds, and shows what came of it.
//!
//! Each fault is two lines of the history: what is meant and whom it meets, then what it did. A fault counts only with an
//! effect that was measured: a process that was alive and is gone, packets that met a cut, a disk that refuses writes, a
//! leader that is another one.
//!
//! ```text
//!   process  replicas that die or stand still     links   who hears whom, and how well     clock   wall clocks
//!   disk     power, room, no answer, speed        damage  files that are not as written    agent   agents, health checks
//!   point    deaths at a line of the code         operator  drains, maintenance, transfer  behind  snapshots
//!   members  replicas that come, go and move      upgrade   executables of two releases    restore what a backup holds
//! ```
//!
//! Never here: when what happens, see `generator.rs`.

mod agent;
mod behind;
mod clock;
mod damage;
mod disk;
mod links;
mod members;
mod operator;
mod point;
mod process;
mod restore;
mod upgrade;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_tests::guarantees::history::Cut;
use serde_json::{Value, json};

use crate::cluster::{Cluster, ProbeBehavior, Replica};
use crate::fabric::Fabric;
use crate::generator::{Fault, PlannedFault};
use crate::history::Recorder;
use crate::run::record_stuck;
use crate::store::{Store, Succession};
use damage::{Harm, Place};

/// A fault that takes the leader away has a successor within this time, or is not shown to have taken effect.
const SUCCESSOR: Duration = Duration::from_secs(10);

/// What the nemesis works with.
pub(crate) struct Nemesis<'a> {
    /// What it breaks.
    pub(crate) cluster: &'a mut Cluster,
    /// What it cuts.
    pub(crate) fabric: &'a Fabric,
    /// Where it says so.
    pub(crate) recorder: Arc<Recorder>,
    /// Times in which a replica certainly had no quorum.
    pub(crate) cuts: Vec<Cut>,
    /// From a leader's end to its successor's first answer, in milliseconds, by fault.
    pub(crate) gaps: Vec<(String, u64)>,
    /// Where the logs of clusters go that are destroyed.
    pub(crate) store: &'a Store,
    /// Clusters that were destroyed, and what the next ones began with.
    pub(crate) successions: Vec<Succession>,
}

impl Nemesis<'_> {
    /// Does one planned fault from its begin to its end, and then is quiet.
    pub(crate) async fn strike(&mut self, planned: &PlannedFault) -> Result<()> {
        // Damage may end a replica some time after it was done.
        self.notice_deaths()?;
        let f = planned.fault.name();
        let leader = self.cluster.await_leader(None).await?;
        self.recorder.nemesis(&f, json!({ "begins": true, "leader": leader, "lastsMs": planned.lasts }))?;
        let mut effect = self.inflict(planned, leader).await.with_context(|| f.clone())?;
        effect["outcome"] = json!(outcome(&effect));
        let shown = effect["effective"] == true;
        if !shown {
            eprintln!("{f} was not shown to take effect: {effect}");
        }
        self.recorder.nemesis(&f, effect)?;
        self.notice_deaths()?;
        tokio::time::sleep(Duration::from_millis(planned.quiet)).await;
        Ok(())
    }

    async fn inflict(&mut self, planned: &PlannedFault, leader: u64) -> Result<Value> {
        let (fault, lasts) = (planned.fault, Duration::from_millis(planned.lasts));
        let follower = self.follower(leader);
        match fault {
            Fault::KillLeader => self.kill(leader, Some(leader), lasts, fault).await,
            Fault::KillFollower => self.kill(follower, None, lasts, fault).await,
            Fault::KillMajority => self.kill_majority(leader, lasts).await,
            Fault::KillOldLeader => self.kill_old_leader(leader, lasts).await,
            Fault::PauseBrief => self.pause_briefly(leader, lasts).await,
            Fault::PauseLeader | Fault::PauseLong => self.pause(leader, lasts, fault).await,
            Fault::PauseAll => self.pause_all(lasts).await,
            Fault::IsolateLeader | Fault::DeafLeader | Fault::MuteLeader => self.cut(leader, lasts, fault).await,
            Fault::PartClients => self.part_clients(follower, lasts).await,
            Fault::Halves => self.halve(planned, leader).await,
            Fault::Bridge => self.bridge(planned, leader).await,
            Fault::Ring => self.ring(planned).await,
            Fault::Primaries => self.cut_primaries(leader, lasts).await,
            Fault::Clog => self.clog(planned).await,
            Fault::BadLinks | Fault::Reorder | Fault::NarrowLinks => self.worsen(fault, lasts).await,
            Fault::ClockJump => self.jump_clock(leader, lasts).await,
            Fault::ClockStrobe => self.flicker_clock(leader, lasts).await,
            Fault::ClockDrift => self.drift_clock(leader, lasts).await,
            Fault::PowerOne => self.power(vec![follower], lasts, fault).await,
            Fault::PowerMajority => self.power(self.majority(leader), lasts, fault).await,
            Fault::PowerAll => self.power(self.living(), lasts, fault).await,
            Fault::DiskFull => self.fill_disk(leader, lasts).await,
            Fault::DiskDead => self.kill_disk(leader, lasts).await,
            Fault::DiskFrozen => self.freeze_disk(leader, lasts).await,
            Fault::DiskSlow => self.slow_disk(leader, lasts).await,
            Fault::SlowSync => self.slow_syncs(leader, lasts).await,
            Fault::FlipLog => self.damage(planned, leader, Harm::Flip, Place::Log).await,
            Fault::FlipState => self.damage(planned, leader, Harm::Flip, Place::State).await,
            Fault::FlipSnapshot => self.damage(planned, leader, Harm::Flip, Place::Snapshot).await,
            Fault::CutLog => self.damage(planned, leader, Harm::Cut, Place::Log).await,
            Fault::CutState => self.damage(planned, leader, Harm::Cut, Place::State).await,
            Fault::CutSnapshot => self.damage(planned, leader, Harm::Cut, Place::Snapshot).await,
            Fault::OldLog => self.damage(planned, leader, Harm::Old, Place::Log).await,
            Fault::OldState => self.damage(planned, leader, Harm::Old, Place::State).await,
            Fault::KillAgent => self.kill_agent(lasts).await,
            Fault::KillCleaning => self.kill_cleaning(lasts).await,
            Fault::ZombieAgent => self.zombie_agent().await,
            Fault::ChecksLie => self.spoil_checks(ProbeBehavior::Failing, lasts).await,
            Fault::ChecksHang => self.spoil_checks(ProbeBehavior::Hanging, lasts).await,
            Fault::ChecksFlap => self.spoil_checks(ProbeBehavior::Flapping, lasts).await,
            Fault::Transfer => self.transfer(leader).await,
            Fault::DrainStorm | Fault::MaintenanceStorm => self.storm(planned).await,
            Fault::FallBehind => self.fall_behind(follower).await,
            Fault::KillBetween => self.kill_between(leader).await,
            Fault::KillWriting => self.kill_writing(planned, leader).await,
            Fault::Wipe => self.wipe(follower).await,
            Fault::OldDisk => self.set_disk_back(follower, lasts).await,
            Fault::ReplaceFollower => self.replace(follower).await,
            Fault::ReplaceLeader => self.replace(leader).await,
            Fault::Resize => self.resize(leader).await,
            Fault::TwoOperators => self.let_two_operate(leader).await,
            Fault::MoveOne => self.relocate(vec![follower], lasts).await,
            Fault::MoveAll => self.relocate(self.living(), lasts).await,
            Fault::ReturnRemoved => self.bring_removed_back(follower, lasts).await,
            Fault::KillChanging => self.kill_changing(planned, leader).await,
            Fault::SwapReplica => self.swap_replica(planned, lasts).await,
            Fault::SwapAgent => self.swap_agent(planned, lasts).await,
            Fault::Roll => self.roll(leader).await,
            Fault::FinishUpgrade => self.finish_upgrade(leader).await,
            Fault::Restore => self.restore(lasts, false).await,
            Fault::RestoreAgain => self.restore(lasts, true).await,
            Fault::Recover => self.recover(leader, lasts).await,
            Fault::IsolateFollower => self.isolate(planned, follower).await,
            Fault::PauseFollower => self.pause_briefly(follower, lasts).await,
        }
    }

    /// A replica that ended by itself is a finding of its own, whatever the fault was; one whose disk was damaged may.
    pub(crate) fn notice_deaths(&mut self) -> Result<()> {
        for replica in self.cluster.replicas.iter_mut().filter(|replica| !replica.lost) {
            let Some(status) = replica.process.ended() else { continue };
            replica.process.kill()?;
            let what = if replica.damaged { "stopped" } else { "crashed" };
            self.recorder.nemesis(what, json!({ "process": replica.process.name, "status": status }))?;
            // What it has seen of its damage it will see again.
            replica.lost = replica.damaged;
            if !replica.lost {
                replica.process.start()?;
            }
        }
        for agent in self.cluster.agents.iter_mut().chain(&mut self.cluster.health_agent) {
            if let Some(status) = agent.ended() {
                self.recorder.nemesis("crashed", json!({ "process": agent.name, "status": status }))?;
                agent.kill()?;
                agent.start()?;
            }
        }
        Ok(())
    }

    fn replica(&mut self, id: u64) -> &mut Replica {
        self.cluster.replica(id)
    }

    /// Those that are not lost for good.
    fn living(&self) -> Vec<u64> {
        self.cluster.replicas.iter().filter(|replica| !replica.lost).map(|replica| replica.id).collect()
    }

    /// The one after the leader.
    fn follower(&self, leader: u64) -> u64 {
        let living = self.living();
        living.iter().chain(&living).copied().find(|id| *id > leader).unwrap_or(living[0])
    }

    /// The leader, and so many others that the rest is no majority.
    fn majority(&self, leader: u64) -> Vec<u64> {
        let others = self.living().into_iter().filter(|id| *id != leader);
        std::iter::once(leader).chain(others).take(self.cluster.replicas.len() / 2 + 1).collect()
    }

    /// How long it took until a replica led again; nothing where none did.
    fn gap(&mut self, fault: Fault, began: Instant, next: Option<u64>) -> Value {
        if next.is_none() {
            return Value::Null;
        }
        let millis = u64::try_from(began.elapsed().as_millis()).expect("a fault is short");
        self.gaps.push((fault.name(), millis));
        json!(millis)
    }

    /// Says what is known when a fault could not be brought to its end.
    pub(crate) fn give_up(&mut self, error: &anyhow::Error) -> Result<()> {
        self.notice_deaths()?;
        record_stuck(&self.recorder, error)?;
        self.recorder.flush()
    }

    /// Ends whatever is left of all faults.
    pub(crate) fn end(&mut self) -> Result<()> {
        self.fabric.heal();
        self.notice_deaths()?;
        for replica in self.cluster.replicas.iter_mut().filter(|replica| !replica.lost) {
            ensure!(replica.process.state().is_some(), "{} does not run", replica.process.name);
        }
        Ok(())
    }
}

/// What became of a fault: it did what it should, it cannot be done here, or this is unknown.
fn outcome(effect: &Value) -> &'static str {
    match (&effect["effective"], &effect["skipped"]) {
        (Value::Bool(true), _) => "installed",
        (_, Value::String(_)) => "skipped",
        _ => "indeterminate",
    }
}

/// The effect of a fault that this machine, or this executable, cannot do.
fn skipped(target: u64, why: &str) -> Value {
    json!({ "target": target, "effective": false, "skipped": why })
}
