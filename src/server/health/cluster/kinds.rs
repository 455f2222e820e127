//! The table of cluster health checks, with each check's name, function and text for `remuda explain`.

use remuda_wire::reasons;

use super::{
    Judge, addresses, backups, certificates, clocks, disks, leader, learners, plain_text, snapshots, spare, states,
    upgrade, voter_count, voters_in_step, waiting,
};

/// The definition of one cluster health check.
#[derive(Debug)]
pub struct Kind {
    /// The check's name, such as `NO_SPARE`.
    pub name: &'static str,
    /// An explanation of what it means when the check does not pass.
    pub meaning: &'static str,
    /// The general remedy. A check's own result names the affected replicas.
    pub remedy: &'static str,
    pub(super) judge: Judge,
}

const fn kind(name: &'static str, judge: Judge, meaning: &'static str, remedy: &'static str) -> Kind {
    Kind { name, meaning, remedy, judge }
}

/// All cluster health checks. Those that can fail come before those that only warn.
pub static KINDS: [Kind; 15] = [
    kind(
        reasons::NO_LEADER.name,
        leader,
        "Nothing can be leased, renewed or returned. Jobs run on, and leases do not expire meanwhile.",
        "Start the replicas that do not answer. If the disks of a majority are lost for good: `remuda recover`.",
    ),
    kind(
        "NO_SPARE",
        spare,
        "Everything works, but not if another replica fails. This is normal for a moment while one restarts.",
        "Start the missing replica. If its machine is gone: `remuda cluster add` a new one, then `remuda cluster remove` the \
         old one.",
    ),
    kind(
        "OUT_OF_STEP",
        voters_in_step,
        "A replica has been away, or behind the leader, for more than a minute.",
        "Its log says why: `journalctl -u remuda-server`. If its machine is gone, replace it.",
    ),
    kind(
        "LEARNER_STUCK",
        learners,
        "A joining replica has received no data for ten minutes.",
        "Its log says why: `journalctl -u remuda-server`. `remuda cluster remove` ends the attempt.",
    ),
    kind(
        reasons::DISK_LOW.name,
        disks,
        "A replica has less free disk space than `storage.disk_reserve_bytes`, and gives no new leases.",
        "Make room on the disk of `data_dir`. It goes on by itself.",
    ),
    kind(
        "SNAPSHOT_OLD",
        snapshots,
        "A replica builds no snapshots, so the log on its disk grows.",
        "Make room on its disk, or see what `journalctl -u remuda-server --grep snapshot` names.",
    ),
    kind(
        reasons::DIVERGED.name,
        states,
        "The replicas have computed different states. Nothing is written until a majority agrees.",
        "Start all replicas. The one that differs stops by itself. Keep its data folder and log, and report it.",
    ),
    kind(
        "BACKUP_LATE",
        backups,
        "A replica cannot write its scheduled backups, or its newest is older than twice the time between two.",
        "Its log says why: `journalctl -u remuda-server --grep backup`. To take one now: `remuda backup save FILE`.",
    ),
    kind(
        "OTHER_CLUSTER",
        addresses,
        "An address in the setting `cluster` belongs to replicas of another cluster, such as the one from before a restore.",
        "Stop those, or take the address out of the settings: clients may find the wrong cluster.",
    ),
    kind(
        "CERTIFICATE_EXPIRES",
        certificates,
        "A certificate that a replica uses expires soon, or has expired; or a new one cannot be used.",
        "Make a new one with `remuda cert replica`, and copy it to the replica with its key. It needs no restart.",
    ),
    kind(
        "CLOCK_ODD",
        clocks,
        "The clock of a replica's machine is more than a second off those of most others. Leases do not depend on it, and neither do \
         checks of workers. Times that are shown and certificates do.",
        "Have a time server set it: `timedatectl` on the machine says whether one does.",
    ),
    kind(
        "VOTER_COUNT",
        voter_count,
        "There are one, two or an even number of voters, which stand no more failures than one fewer would.",
        "Use `remuda cluster add` or `remuda cluster remove`.",
    ),
    kind(
        "UPGRADE_UNFINISHED",
        upgrade,
        "The replicas run different versions, or the cluster does not use yet what they know.",
        "Upgrade the other replicas, then run `remuda cluster finish-upgrade`.",
    ),
    kind(
        "PLAIN_TEXT",
        plain_text,
        "Replicas take plain text beside TLS, as `insecure` in their settings says.",
        "Once nobody uses it any more, take `insecure` out, and restart one replica after the other.",
    ),
    kind(
        "REPLICA_WAITING",
        waiting,
        "A replica runs with an empty disk, and is not a member of the cluster.",
        "Run `remuda cluster add` with the address that `remuda cluster status` shows.",
    ),
];

/// Returns the names of all cluster health checks.
pub fn names() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}
