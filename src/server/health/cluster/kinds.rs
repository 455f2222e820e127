//! The table of cluster health checks, which pairs each check's description with its function.

use remuda_wire::health_checks::{self, HealthCheck};

use super::{
    CheckFn, check_addresses, check_backups, check_certificates, check_clocks, check_connections, check_disks,
    check_divergence, check_failure_tolerance, check_invites, check_leader, check_learners, check_plain_text,
    check_snapshots, check_upgrade, check_voter_count, check_voters_in_sync, check_waiting_replicas,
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

/// Pairs a check's function with its description. Compilation fails if `health_checks::ALL` has no check of that name.
const fn define_check(name: &str, evaluate: CheckFn) -> Kind {
    let mut index = 0;
    while !health_checks::ALL[index].name.eq_ignore_ascii_case(name) {
        index += 1;
    }
    let HealthCheck { name, meaning, remedy } = health_checks::ALL[index];
    Kind { name, meaning, remedy, evaluate }
}

/// All cluster health checks. Those that can fail come before those that only warn.
pub static KINDS: [Kind; health_checks::ALL.len()] = [
    define_check("NO_LEADER", check_leader),
    define_check("NO_SPARE", check_failure_tolerance),
    define_check("OUT_OF_STEP", check_voters_in_sync),
    define_check("LEARNER_STUCK", check_learners),
    define_check("DISK_LOW", check_disks),
    define_check("SNAPSHOT_OLD", check_snapshots),
    define_check("DIVERGED", check_divergence),
    define_check("BACKUP_LATE", check_backups),
    define_check("OTHER_CLUSTER", check_addresses),
    define_check("CERTIFICATE_EXPIRES", check_certificates),
    define_check("CLOCK_ODD", check_clocks),
    define_check("VOTER_COUNT", check_voter_count),
    define_check("UPGRADE_UNFINISHED", check_upgrade),
    define_check("PLAIN_TEXT", check_plain_text),
    define_check("REPLICA_WAITING", check_waiting_replicas),
    define_check("INVITE_EXPIRES", check_invites),
    define_check("CONNECTIONS_HIGH", check_connections),
];

/// Returns the names of all cluster health checks.
pub fn names() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|kind| kind.name)
}
