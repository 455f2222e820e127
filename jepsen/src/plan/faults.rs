//! The catalog of faults, with each one's family, duration and requirements. The nemesis implements them.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A kind of fault. Its target is chosen when it is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// Kill the leader with SIGKILL and restart it.
    KillLeader,
    /// Kill a follower with SIGKILL and restart it.
    KillFollower,
    /// Kill the leader and enough followers to lose the majority.
    KillMajority,
    /// Isolate the leader, then kill it while it still believes that it leads.
    KillOldLeader,
    /// Suspend the leader for a heartbeat or two, which must have no consequences.
    PauseBrief,
    /// Suspend the leader for longer than an election takes.
    PauseLeader,
    /// Suspend the leader for longer than a lease lasts.
    PauseLong,
    /// Suspend all replicas for longer than a lease lasts; no lease may expire meanwhile.
    PauseAll,
    /// Cut the leader off from the other replicas, but not from clients.
    IsolateLeader,
    /// Drop all packets from other replicas to the leader.
    DeafLeader,
    /// Drop all packets from the leader to other replicas.
    MuteLeader,
    /// Let clients reach only a minority of the replicas.
    PartClients,
    /// Partition the replicas into two halves.
    Halves,
    /// Partition the replicas into two halves, with one replica connected to both.
    Bridge,
    /// Partition the replicas so that each one sees a different majority.
    Ring,
    /// Isolate the leader, and then its successor.
    Primaries,
    /// Isolate replicas one by one, and reconnect them in a different order.
    Clog,
    /// Delay, drop and duplicate packets between replicas.
    BadLinks,
    /// Reorder packets between replicas.
    Reorder,
    /// Limit the bandwidth between replicas.
    NarrowLinks,
    /// Set the leader's wall clock an hour ahead, then reset it.
    ClockJump,
    /// Alternate the leader's wall clock between an hour ahead and an hour behind.
    ClockStrobe,
    /// Run the leader's wall clock twenty times too fast.
    ClockDrift,
    /// Cut the power of one replica.
    PowerOne,
    /// Cut the power of the leader and enough followers to lose the majority.
    PowerMajority,
    /// Cut the power of all replicas at once.
    PowerAll,
    /// Fill the leader's disk.
    DiskFull,
    /// Make every write to the leader's disk fail while its process keeps running.
    DiskDead,
    /// Make every write to the leader's disk block.
    DiskFrozen,
    /// Throttle writes to the leader's disk.
    DiskSlow,
    /// Delay every sync of the leader's log.
    SlowSync,
    /// Flip a bit in a replica's log.
    FlipLog,
    /// Flip a bit in a replica's state.
    FlipState,
    /// Flip a bit in a replica's snapshot.
    FlipSnapshot,
    /// Truncate a file of a replica's log.
    CutLog,
    /// Truncate a file of a replica's state.
    CutState,
    /// Truncate a file of a replica's snapshot.
    CutSnapshot,
    /// Revert part of a replica's log to an earlier version.
    OldLog,
    /// Revert part of a replica's state to an earlier version.
    OldState,
    /// Kill an agent and restart it.
    KillAgent,
    /// Kill an agent while it is cleaning a worker, and restart it.
    KillCleaning,
    /// Suspend an agent until the cluster gives up on it, then resume it.
    ZombieAgent,
    /// Make every health check fail.
    ChecksLie,
    /// Make every health check hang.
    ChecksHang,
    /// Make health checks pass and fail at random.
    ChecksFlap,
    /// Transfer leadership to another replica.
    Transfer,
    /// Drain workers one after another, then undo the drains.
    DrainStorm,
    /// Put workers into maintenance one after another, then resume them.
    MaintenanceStorm,
    /// Stop a replica until the entries that it missed are purged, so that it needs a snapshot.
    FallBehind,
    /// Crash the leader after it receives an agent's report but before it commits it.
    KillBetween,
    /// Crash the leader at one of the steps of appending and applying a log entry.
    KillWriting,
    /// Restart a replica with an empty disk, so that it must rejoin under a new id.
    Wipe,
    /// Roll a replica's disk back to an image that lacks acknowledged writes.
    OldDisk,
    /// Replace a healthy follower with another machine, then swap back.
    ReplaceFollower,
    /// Replace the leader with another machine, then swap back.
    ReplaceLeader,
    /// Add two replicas, then remove them.
    Resize,
    /// Have two operators add and remove replicas concurrently.
    TwoOperators,
    /// Move a replica to another address and back.
    MoveOne,
    /// Move all replicas to other addresses at once, and back.
    MoveAll,
    /// Remove a stopped replica from the cluster, then restart it with its old disk.
    ReturnRemoved,
    /// Crash the leader before, between or after the two log entries that add a replica.
    KillChanging,
    /// Restart one replica with the other release.
    SwapReplica,
    /// Restart one agent with the other release.
    SwapAgent,
    /// Restart all replicas with the other release, one at a time.
    Roll,
    /// Move every replica to the release under test and raise the feature level.
    FinishUpgrade,
    /// Destroy all disks and restore a backup.
    Restore,
    /// Destroy all disks and restore a backup twice, a few seconds apart.
    RestoreAgain,
    /// Destroy all disks but one, recover the cluster from it and add the other replicas.
    Recover,
    /// Cut a follower off from the other replicas, but not from clients.
    IsolateFollower,
    /// Suspend a follower, so that it has stale state when it resumes.
    PauseFollower,
    /// Delay the packets from the other replicas to a follower, so that it serves clients with stale state.
    LagFollower,
    /// Drop TCP packets to the leader's client and peer ports, while its outgoing connections work.
    FirewallLeader,
    /// Drop the large packets on the leader's links, while small ones pass.
    MtuLeader,
    /// Drop the large packets on a follower's links, while small ones pass.
    MtuFollower,
    /// Suspend the leader for more than ten seconds.
    FreezeLeader,
    /// Suspend a follower for more than ten seconds.
    FreezeFollower,
    /// Let the leader run for only 30 ms in every 330.
    StarveLeader,
    /// Kill and restart the leader while every replica needs 200 ms to write and sync its log.
    SlowDiskElection,
    /// Kill the leader while round trips between replicas take 300 ms.
    SlowLinkElection,
    /// Cut a follower's power just after it has voted.
    PowerAfterVote,
    /// Cut the leader's power while its followers hold entries that it has not synced, and restart it before any
    /// election.
    PowerBeforeSync,
    /// Read from a replaced leader while acknowledgements from its term are still on their way to it.
    LateAcks,
    /// Deliver a leader's entries to one follower after a later term has overwritten them.
    LateAppend,
}

/// A group of related faults that can be selected together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Family {
    /// Killed replica processes.
    Kill,
    /// Suspended replica processes.
    Pause,
    /// Network partitions.
    Partition,
    /// Delayed, lost, duplicated and reordered packets.
    Packets,
    /// Wall clocks that jump or drift.
    Clock,
    /// Power cuts, which lose unsynced data.
    Power,
    /// Full, failing, frozen and slow disks.
    Disk,
    /// Corrupted files.
    Damage,
    /// Failing agents and health checks.
    Agent,
    /// Routine operator actions.
    Operator,
    /// Crashes at specific points in the code; requires a debug build.
    Failpoint,
    /// Replicas that fall so far behind that they need a snapshot.
    Loss,
    /// Replicas that are wiped, replaced, added, removed or moved.
    Member,
    /// Clusters that run two releases at once.
    Upgrade,
    /// Clusters that are rebuilt from a backup or a single disk.
    Restore,
    /// Accounts that are removed while some replica cannot learn of it.
    Access,
    /// Replicas that are faulty but not dead, and elections on slow disks or links.
    Gray,
    /// Power cuts and late messages that are aimed at narrow windows in Raft.
    Consensus,
}

/// The maximum duration of a gray failure, in milliseconds. Even the shortest, at three quarters of this, outlasts the
/// gap that the `progress` checker allows.
const GRAY_FAILURE_MS: u64 = 14_000;

/// The family and maximum duration in milliseconds of each fault. Zero means that the fault lasts until it has taken
/// effect.
const FAULT_TABLE: [(Fault, Family, u64); 81] = [
    (Fault::KillLeader, Family::Kill, 500),
    (Fault::KillFollower, Family::Kill, 1_000),
    (Fault::KillMajority, Family::Kill, 500),
    (Fault::KillOldLeader, Family::Kill, 1_500),
    (Fault::PauseBrief, Family::Pause, 150),
    (Fault::PauseLeader, Family::Pause, 2_000),
    (Fault::PauseLong, Family::Pause, 5_000),
    (Fault::PauseAll, Family::Pause, 5_000),
    (Fault::IsolateLeader, Family::Partition, 2_500),
    (Fault::DeafLeader, Family::Partition, 2_000),
    (Fault::MuteLeader, Family::Partition, 2_000),
    (Fault::PartClients, Family::Partition, 1_500),
    (Fault::Halves, Family::Partition, 2_500),
    (Fault::Bridge, Family::Partition, 2_500),
    (Fault::Ring, Family::Partition, 2_500),
    (Fault::Primaries, Family::Partition, 2_500),
    (Fault::Clog, Family::Partition, 4_000),
    (Fault::BadLinks, Family::Packets, 3_000),
    (Fault::Reorder, Family::Packets, 3_000),
    (Fault::NarrowLinks, Family::Packets, 3_000),
    (Fault::ClockJump, Family::Clock, 3_000),
    (Fault::ClockStrobe, Family::Clock, 3_000),
    (Fault::ClockDrift, Family::Clock, 3_000),
    (Fault::PowerOne, Family::Power, 500),
    (Fault::PowerMajority, Family::Power, 400),
    (Fault::PowerAll, Family::Power, 300),
    (Fault::DiskFull, Family::Disk, 3_000),
    (Fault::DiskDead, Family::Disk, 2_500),
    (Fault::DiskFrozen, Family::Disk, 2_500),
    (Fault::DiskSlow, Family::Disk, 4_000),
    (Fault::SlowSync, Family::Disk, 4_000),
    (Fault::FlipLog, Family::Damage, 0),
    (Fault::FlipState, Family::Damage, 0),
    (Fault::FlipSnapshot, Family::Damage, 0),
    (Fault::CutLog, Family::Damage, 0),
    (Fault::CutState, Family::Damage, 0),
    (Fault::CutSnapshot, Family::Damage, 0),
    (Fault::OldLog, Family::Damage, 1_000),
    (Fault::OldState, Family::Damage, 1_000),
    (Fault::KillAgent, Family::Agent, 500),
    (Fault::KillCleaning, Family::Agent, 500),
    (Fault::ZombieAgent, Family::Agent, 0),
    (Fault::ChecksLie, Family::Agent, 2_500),
    (Fault::ChecksHang, Family::Agent, 2_500),
    (Fault::ChecksFlap, Family::Agent, 2_500),
    (Fault::Transfer, Family::Operator, 0),
    (Fault::DrainStorm, Family::Operator, 3_000),
    (Fault::MaintenanceStorm, Family::Operator, 3_000),
    (Fault::FallBehind, Family::Loss, 0),
    (Fault::Wipe, Family::Member, 0),
    (Fault::OldDisk, Family::Member, 1_000),
    (Fault::ReplaceFollower, Family::Member, 0),
    (Fault::ReplaceLeader, Family::Member, 0),
    (Fault::Resize, Family::Member, 0),
    (Fault::TwoOperators, Family::Member, 0),
    (Fault::MoveOne, Family::Member, 1_000),
    (Fault::MoveAll, Family::Member, 1_000),
    (Fault::ReturnRemoved, Family::Member, 1_000),
    (Fault::KillChanging, Family::Member, 0),
    (Fault::SwapReplica, Family::Upgrade, 3_000),
    (Fault::SwapAgent, Family::Upgrade, 1_000),
    (Fault::Roll, Family::Upgrade, 0),
    (Fault::FinishUpgrade, Family::Upgrade, 0),
    (Fault::Restore, Family::Restore, 5_000),
    (Fault::RestoreAgain, Family::Restore, 5_000),
    (Fault::Recover, Family::Restore, 5_000),
    (Fault::IsolateFollower, Family::Access, 2_500),
    (Fault::PauseFollower, Family::Access, 2_000),
    (Fault::LagFollower, Family::Access, 15_000),
    (Fault::FirewallLeader, Family::Gray, GRAY_FAILURE_MS),
    (Fault::MtuLeader, Family::Gray, GRAY_FAILURE_MS),
    (Fault::MtuFollower, Family::Gray, GRAY_FAILURE_MS),
    (Fault::FreezeLeader, Family::Gray, GRAY_FAILURE_MS),
    (Fault::FreezeFollower, Family::Gray, GRAY_FAILURE_MS),
    (Fault::StarveLeader, Family::Gray, GRAY_FAILURE_MS),
    (Fault::SlowDiskElection, Family::Gray, GRAY_FAILURE_MS),
    (Fault::SlowLinkElection, Family::Gray, GRAY_FAILURE_MS),
    (Fault::PowerAfterVote, Family::Consensus, 0),
    (Fault::PowerBeforeSync, Family::Consensus, 2_000),
    (Fault::LateAcks, Family::Consensus, 0),
    (Fault::LateAppend, Family::Consensus, 0),
];

/// The family and maximum duration of the failpoint faults, in the same format as the table above.
const FAILPOINT_FAULT_TABLE: [(Fault, Family, u64); 2] =
    [(Fault::KillBetween, Family::Failpoint, 0), (Fault::KillWriting, Family::Failpoint, 0)];

/// The faults of a quick run. Changing their order would change the schedule that each seed produces.
pub(crate) const QUICK_FAULTS: [Fault; 12] = [
    Fault::KillLeader,
    Fault::KillFollower,
    Fault::PauseLeader,
    Fault::IsolateLeader,
    Fault::DeafLeader,
    Fault::MuteLeader,
    Fault::BadLinks,
    Fault::PowerOne,
    Fault::PowerAll,
    Fault::Transfer,
    Fault::KillAgent,
    Fault::PartClients,
];

/// The faults of a quick run with the `handover` workload.
pub(crate) const QUICK_HANDOVER_FAULTS: [Fault; 4] =
    [Fault::KillLeader, Fault::IsolateLeader, Fault::PartClients, Fault::KillAgent];

impl Fault {
    /// Returns the fault's name in histories and on the command line.
    pub(crate) fn name(self) -> String {
        super::value_name(self)
    }

    fn row(self) -> (Fault, Family, u64) {
        let rows = FAULT_TABLE.iter().chain(&FAILPOINT_FAULT_TABLE);
        *rows.clone().find(|(fault, ..)| *fault == self).expect("every fault has a row in the table")
    }

    /// Returns the family that the fault belongs to.
    pub(crate) fn family(self) -> Family {
        self.row().1
    }

    /// Returns `true` if runs of `family` include this fault. The `access` family also borrows faults that leave a
    /// replica stale or falsely leading.
    pub(crate) fn belongs_to(self, family: Family) -> bool {
        let borrowed = matches!(self, Self::IsolateLeader | Self::PauseLeader | Self::BadLinks | Self::ClockStrobe);
        self.family() == family || (family == Family::Access && borrowed)
    }

    /// Returns the fault's maximum duration, in milliseconds.
    pub(crate) fn max_duration_ms(self) -> u64 {
        self.row().2
    }

    /// Returns the typical extra time that the fault needs to take effect or be cleaned up, in milliseconds.
    ///
    /// The schedule accounts for this. Otherwise a run of only `fall-behind` would take six times as long as requested.
    pub(crate) fn overhead_ms(self) -> u64 {
        match self {
            Self::FallBehind => 20_000,
            Self::DrainStorm | Self::MaintenanceStorm => 15_000,
            Self::ZombieAgent => 5_000,
            // A member counts as lost after ten seconds of silence.
            Self::Wipe | Self::OldDisk | Self::ReturnRemoved => 20_000,
            Self::ReplaceFollower | Self::ReplaceLeader | Self::Resize | Self::TwoOperators => 15_000,
            Self::KillChanging | Self::Roll | Self::FinishUpgrade | Self::Restore | Self::Recover => 15_000,
            Self::RestoreAgain => 35_000,
            Self::MoveOne | Self::MoveAll | Self::SwapReplica => 5_000,
            fault if matches!(fault.family(), Family::Damage | Family::Consensus) => 3_000,
            Self::KillBetween | Self::KillWriting | Self::ChecksLie | Self::ChecksHang | Self::ChecksFlap => 2_000,
            _ => 0,
        }
    }

    /// Returns `true` if the fault needs failpoints, which only a debug build has.
    pub(crate) fn needs_failpoints(self) -> bool {
        self.family() == Family::Failpoint
            || matches!(
                self,
                Self::SlowSync
                    | Self::SlowDiskElection
                    | Self::PowerAfterVote
                    | Self::PowerBeforeSync
                    | Self::LateAppend
            )
    }

    /// Returns the smallest cluster for which the fault is meaningful. A ring of three replicas is fully connected, and
    /// of three replicas, none can miss an election that replaces the leader.
    pub(crate) fn min_replicas(self) -> u64 {
        if matches!(self, Self::Ring | Self::LateAppend) { 5 } else { 3 }
    }

    /// Returns `true` if the fault may permanently disable a replica.
    pub(crate) fn may_lose_a_replica(self) -> bool {
        self.family() == Family::Damage
    }

    /// Returns `true` if the fault runs only when it or its family is selected explicitly, because it is very slow or
    /// needs a special setup.
    pub(crate) fn is_opt_in(self) -> bool {
        let needs_special_run =
            matches!(self.family(), Family::Member | Family::Upgrade | Family::Restore | Family::Access);
        needs_special_run && self != Self::Wipe
    }

    /// Returns `true` if the fault adds, removes or moves replicas, which requires spare machines and addresses.
    pub(crate) fn changes_members(self) -> bool {
        self.family() == Family::Member && self != Self::Wipe
    }

    /// Returns `true` if the fault is irreversible and must therefore come last.
    pub(crate) fn is_last(self) -> bool {
        self == Self::FinishUpgrade
    }

    /// Returns `true` if the fault is planned maintenance done as the manual describes, during which no call of a
    /// retrying client may fail.
    pub(crate) fn is_planned(self) -> bool {
        matches!(
            self,
            Self::Transfer
                | Self::ReplaceFollower
                | Self::ReplaceLeader
                | Self::Resize
                | Self::TwoOperators
                | Self::MoveOne
                | Self::SwapReplica
                | Self::SwapAgent
                | Self::Roll
                | Self::FinishUpgrade
        )
    }

    /// Returns `true` if the fault always causes a leader change.
    pub(crate) fn forces_failover(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::KillMajority
                | Self::KillOldLeader
                | Self::PauseLeader
                | Self::PauseLong
                | Self::IsolateLeader
                | Self::MuteLeader
                | Self::Primaries
                | Self::PowerMajority
                | Self::PowerAll
                | Self::Transfer
                | Self::KillBetween
                | Self::KillWriting
                | Self::ReplaceLeader
                | Self::MoveAll
                | Self::KillChanging
                | Self::Roll
                | Self::FreezeLeader
                | Self::SlowDiskElection
                | Self::SlowLinkElection
        )
    }

    /// Returns `true` if a healthy cluster keeps a working, connected majority that clients can reach for as long as
    /// the fault lasts. The cluster must then make progress.
    pub(crate) fn leaves_healthy_majority(self) -> bool {
        match self.family() {
            Family::Kill => matches!(self, Self::KillLeader | Self::KillFollower),
            Family::Pause => self != Self::PauseAll,
            Family::Partition => {
                matches!(self, Self::IsolateLeader | Self::DeafLeader | Self::MuteLeader | Self::Halves | Self::Bridge)
            }
            Family::Power => self == Self::PowerOne,
            Family::Clock
            | Family::Disk
            | Family::Agent
            | Family::Operator
            | Family::Failpoint
            | Family::Loss
            | Family::Access
            | Family::Gray => true,
            // These faults impair the links of the majority, or change which replicas form it.
            Family::Packets
            | Family::Consensus
            | Family::Damage
            | Family::Member
            | Family::Upgrade
            | Family::Restore => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_has_one_row() {
        let rows: Vec<Fault> = FAULT_TABLE.iter().chain(&FAILPOINT_FAULT_TABLE).map(|(fault, ..)| *fault).collect();
        for fault in Fault::value_variants() {
            assert_eq!(rows.iter().filter(|row| *row == fault).count(), 1, "{fault:?}");
            let stored = serde_json::to_value(fault).unwrap();
            assert_eq!(stored, fault.name(), "files and the command line must use the same name");
        }
    }
}
