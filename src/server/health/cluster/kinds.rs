//! The table of cluster health checks, with each check's name, function and text for `remuda explain`.

use remuda_wire::reasons;

use super::{
    CheckFn, check_addresses, check_backups, check_certificates, check_clocks, check_disks, check_divergence,
    check_failure_tolerance, check_leader, check_learners, check_plain_text, check_snapshots, check_upgrade,
    check_voter_count, check_voters_in_sync, check_waiting_replicas,
};

/// The definition of one cluster health check.
#[derive(Debug)]
pub struct Kind {
    /// The check's name, such as `NO_SPARE`.
    pub name: &'static str,
    /// An explanation of what it means when the check does not pass.
    pub meaning: &'static str,
    /// General advice for when the check does not pass. The result of running the check gives specific advice that
    /// names the affected replicas.
    pub remedy: &'static str,
    pub(super) evaluate: CheckFn,
}

const fn define_check(name: &'static str, evaluate: CheckFn, meaning: &'static str, remedy: &'static str) -> Kind {
    Kind { name, meaning, remedy, evaluate }
}

/// All cluster health checks. Those that can fail come before those that only warn.
pub static KINDS: [Kind; 15] = [
    define_check(
        reasons::NO_LEADER.name,
        check_leader,
        "Nothing can be leased, renewed or returned. Jobs keep running, and leases do not expire in the meantime.",
        "Start the replicas that do not respond. If a majority of the disks are permanently lost, run `remuda recover`.",
    ),
    define_check(
        "NO_SPARE",
        check_failure_tolerance,
        "The cluster works, but would stop if another replica failed. This is normal while a replica restarts.",
        "Start the missing replica. If its machine is gone: `remuda cluster add` a new one, then `remuda cluster remove` the \
         old one.",
    ),
    define_check(
        "OUT_OF_STEP",
        check_voters_in_sync,
        "A replica has been unreachable or behind the leader for more than a minute.",
        "Check the replica's log: `journalctl -u remuda-server`. If its machine is gone, replace it.",
    ),
    define_check(
        "LEARNER_STUCK",
        check_learners,
        "A joining replica has received no data for ten minutes.",
        "Check the replica's log: `journalctl -u remuda-server`. To cancel the join, run `remuda cluster remove`.",
    ),
    define_check(
        reasons::DISK_LOW.name,
        check_disks,
        "A replica has less free disk space than `storage.disk_reserve_bytes`, and refuses new leases.",
        "Free up space on the disk that holds `data_dir`. The replica recovers automatically.",
    ),
    define_check(
        "SNAPSHOT_OLD",
        check_snapshots,
        "A replica is not building snapshots, so the log on its disk grows.",
        "Free up space on its disk, or check its log: `journalctl -u remuda-server --grep snapshot`.",
    ),
    define_check(
        reasons::DIVERGED.name,
        check_divergence,
        "The replicas have computed different states. Nothing is written until a majority agrees.",
        "Start all replicas. The one that differs stops by itself. Keep its data directory and log, and report the bug.",
    ),
    define_check(
        "BACKUP_LATE",
        check_backups,
        "A replica cannot write its scheduled backups, or its newest backup is older than twice the backup interval.",
        "Check the replica's log: `journalctl -u remuda-server --grep backup`. To take a backup now: `remuda backup save FILE`.",
    ),
    define_check(
        "OTHER_CLUSTER",
        check_addresses,
        "An address in the setting `cluster` belongs to replicas of another cluster, such as the one from before a restore.",
        "Stop those replicas or remove the address from the settings, or clients may reach the wrong cluster.",
    ),
    define_check(
        "CERTIFICATE_EXPIRES",
        check_certificates,
        "A replica's certificate has expired or will expire soon, or its replacement cannot be used.",
        "Create a certificate with `remuda cert replica`, and copy it and its key to the replica. No restart is needed.",
    ),
    define_check(
        "CLOCK_ODD",
        check_clocks,
        "A replica's clock differs from most others by more than a second. This affects displayed times and certificate \
         validation, but not leases or worker health checks.",
        "Synchronize the clock with a time server; check with `timedatectl` on that machine.",
    ),
    define_check(
        "VOTER_COUNT",
        check_voter_count,
        "The cluster has a single voter or an even number of voters, so it tolerates no more failures than with one fewer.",
        "Use `remuda cluster add` or `remuda cluster remove`.",
    ),
    define_check(
        "UPGRADE_UNFINISHED",
        check_upgrade,
        "The replicas run different versions, or they support a higher feature level than the cluster uses.",
        "Upgrade the other replicas, then run `remuda cluster finish-upgrade`.",
    ),
    define_check(
        "PLAIN_TEXT",
        check_plain_text,
        "Replicas accept plaintext connections alongside TLS, because `insecure` is set.",
        "Once no client uses plaintext, remove `insecure` and restart the replicas one at a time.",
    ),
    define_check(
        "REPLICA_WAITING",
        check_waiting_replicas,
        "A replica runs with an empty disk, and is not a member of the cluster.",
        "Run `remuda cluster add` with the address that `remuda cluster status` shows.",
    ),
];

/// Returns the names of all cluster health checks.
pub fn names() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}
