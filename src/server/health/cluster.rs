//! The cluster health checks, as pure functions of the facts that `monitor` collects.
//!
//! A check fails if something is broken or if one more failure could stop the cluster. It warns if the cluster is less
//! safe than it could be. docs/operations/troubleshooting.md has a row for each check.
//!
//! # Invariants
//! * A check whose inputs are unknown is omitted: it neither passes nor fails.

use std::collections::BTreeMap;
use std::time::Duration;

use remuda_registry::limits::FEATURE_LEVEL_MIN;
use remuda_registry::{ReplicaId, Revision};

use super::CheckResult;

mod kinds;
#[cfg(test)]
mod tests;
mod tolerance;

pub use kinds::{KINDS, Kind, names};
use tolerance::check_failure_tolerance;

/// Thresholds of the health checks.
mod limits {
    use std::time::Duration;

    /// How long a voter may lag behind the leader or be unreachable before the health check reports it. A normal
    /// restart takes less.
    pub(super) const MAX_OUT_OF_SYNC_TIME: Duration = Duration::from_secs(60);
    /// How long a learner may make no progress. It is generous because a large snapshot counts as progress only once it
    /// has fully arrived.
    pub(super) const MAX_LEARNER_STALL: Duration = Duration::from_secs(600);
    /// The number of log entries by which a member's snapshot may be out of date, as a multiple of
    /// `raft.snapshot_entries`. It allows for the time that building a snapshot takes under load.
    pub(super) const SNAPSHOT_AGE_FACTOR: u64 = 3;
    /// The share of its connection limit at which a replica is reported as nearly full.
    pub(super) const CROWDED_PERCENT: u64 = 80;
    /// The number of backup intervals that may pass without a scheduled backup before the health check reports it.
    pub(super) const BACKUP_AGE_FACTOR: u32 = 2;
    /// The remaining certificate lifetime below which an overdue renewal is a failure rather than a warning.
    pub(super) const CERTIFICATE_EXPIRY_FAILURE_THRESHOLD: Duration = Duration::from_secs(7 * 86_400);
    /// The minimum lifetime that an invite (a credential with which hosts join) must have for the health check to
    /// report its expiry. Shorter invites are meant to be used right away, so their expiry is expected.
    pub(super) const MIN_FLEET_INVITE_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
}

/// The period before and after the expiry of an invite (a credential with which new hosts join) in which the health
/// check may warn about it.
pub(super) const INVITE_WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);

/// The inputs to the cluster health checks. `None` means unknown.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    /// True if the serving replica is, or is in contact with, a leader that has a quorum.
    pub has_leader: bool,
    /// The members of the cluster.
    pub members: Vec<MemberFacts>,
    /// Each member's replication progress. Only known on the leader.
    pub progress: Option<BTreeMap<ReplicaId, Progress>>,
    /// The serving replica's `raft.snapshot_entries` setting, which is assumed for members that do not report theirs.
    pub snapshot_entries: u64,
    /// The revision at which the replicas have different states.
    pub diverged: Option<Revision>,
    /// The cluster's feature level, which is the version of the command set that all its replicas must support.
    pub feature_level: u32,
    /// Peer endpoints of the replicas that wait for `remuda cluster add`.
    pub waiting: Option<Vec<String>>,
    /// The members whose wall clocks differ from the others, and the size of the difference.
    pub odd_clocks: Option<(Vec<ReplicaId>, Duration)>,
    /// The addresses in any member's `cluster` setting at which a replica of another cluster responds.
    pub other_clusters: Vec<String>,
    /// The invites (accounts with which new hosts join) that have uses left, and that expire in the next two weeks or
    /// expired in the last two.
    pub invites: Vec<InviteFacts>,
}

/// The health check inputs for one account with the `join` role.
#[derive(Debug, Clone)]
pub struct InviteFacts {
    /// The account's name.
    pub name: String,
    /// The time from the account's creation to its expiry.
    pub lifetime: Duration,
    /// The time until the account expires, or zero if it has expired.
    pub remaining: Duration,
}

/// The health check inputs for one member.
#[derive(Debug, Clone)]
pub struct MemberFacts {
    /// The member's replica id.
    pub id: ReplicaId,
    /// The member's peer endpoint, which identifies its machine in messages.
    pub endpoint: String,
    /// True for a voter, false for a learner.
    pub votes: bool,
    /// The member's self-reported status, or `None` if it did not respond.
    pub status: Option<MemberStatus>,
}

/// The status that a member reports about itself.
#[derive(Debug, Clone, Default)]
pub struct MemberStatus {
    /// The index of the member's last log entry.
    pub last_log: u64,
    /// The index of the last entry in the member's newest snapshot.
    pub snapshot: u64,
    /// True if the member's free disk space is below `storage.disk_reserve_bytes`.
    pub disk_is_low: bool,
    /// The member's build version.
    pub version: String,
    /// The highest feature level (version of the replicated command set) that the member's build supports.
    pub feature_level_max: u32,
    /// The time until the member's first certificate expires. Only set if renewal is overdue.
    pub certificate_left: Option<Duration>,
    /// A description of any problem with the member's TLS certificates other than their expiry.
    pub certificate_problem: Option<String>,
    /// The number of open plaintext connections, if the member accepts both plaintext and TLS.
    pub plain_connections: Option<u32>,
    /// The number of open connections on the member's client port.
    pub connections: u64,
    /// The number of connections at which the member refuses more, or 0 if it does not report one.
    pub connection_limit: u64,
    /// The uptime of the member's process.
    pub runs_for: Option<Duration>,
    /// The status of the member's scheduled backups, if they are enabled.
    pub backups: Option<BackupFacts>,
    /// The member's `raft.snapshot_entries` setting, if its release reports it.
    pub snapshot_entries: Option<u64>,
    /// The members that have stopped responding to this one.
    pub unreachable: Vec<ReplicaId>,
}

/// A member's replication progress, as seen by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// True if the member responds, is in contact with the leader and is at most a few entries behind.
    pub in_step: bool,
    /// The time since the member was last in sync.
    pub out_of_step_for: Duration,
    /// The time since the member was last in sync or received a new entry.
    pub stuck_for: Duration,
}

/// The status of a member's scheduled backups.
#[derive(Debug, Clone)]
pub struct BackupFacts {
    /// The interval between backups, from `backup.every_minutes`.
    pub every: Duration,
    /// The time since the newest backup was last up to date, or since startup if there is no backup.
    pub age: Duration,
    /// The error of the last backup attempt, or empty if it succeeded.
    pub problem: String,
}

impl BackupFacts {
    fn is_overdue(&self) -> bool {
        self.age > self.every.saturating_mul(limits::BACKUP_AGE_FACTOR)
    }
}

/// The result of one cluster health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The check's name, such as `NO_SPARE`.
    pub name: &'static str,
    /// Whether the check passed, warned or failed.
    pub result: CheckResult,
    /// The recommended action, including the command to run. Empty if the check passed.
    pub remedy: String,
}

/// A health check's result and the recommended action, or `None` if the check's inputs are unknown.
type CheckOutcome = Option<(CheckResult, String)>;
type CheckFn = fn(&ClusterFacts) -> CheckOutcome;

/// Runs every check whose inputs are known.
pub fn checks(facts: &ClusterFacts) -> Vec<Check> {
    let found = KINDS.iter().filter_map(|kind| {
        let (result, remedy) = (kind.evaluate)(facts)?;
        Some(Check { name: kind.name, result, remedy })
    });
    found.collect()
}

fn passed() -> CheckOutcome {
    Some((CheckResult::Passed, String::new()))
}

fn warning(problem: String, remedy: impl Into<String>) -> CheckOutcome {
    Some((CheckResult::Warning(problem), remedy.into()))
}

fn failed(problem: String, remedy: impl Into<String>) -> CheckOutcome {
    Some((CheckResult::Failed(problem), remedy.into()))
}

/// Returns the quorum size for a cluster with `voters` voters.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Formats a list of members for a message, such as `replicas 2 (b:7401), 3 (c:7401)`.
fn format_members(members: &[&MemberFacts]) -> String {
    let named: Vec<_> = members.iter().map(|member| format!("{} ({})", member.id, member.endpoint)).collect();
    format!("{} {}", if named.len() == 1 { "replica" } else { "replicas" }, named.join(", "))
}

impl ClusterFacts {
    /// Returns the members that match a predicate.
    fn members_where(&self, predicate: impl Fn(&MemberFacts) -> bool) -> Vec<&MemberFacts> {
        self.members.iter().filter(|member| predicate(member)).collect()
    }

    /// Returns the members that responded and whose status matches a predicate.
    fn members_reporting(&self, predicate: impl Fn(&MemberStatus) -> bool) -> Vec<&MemberFacts> {
        self.members_where(|member| member.status.as_ref().is_some_and(&predicate))
    }
}

fn check_leader(facts: &ClusterFacts) -> CheckOutcome {
    if facts.has_leader {
        return passed();
    }
    let voters = facts.members_where(|member| member.votes).len();
    let silent = facts.members_where(|member| member.votes && member.status.is_none());
    let responding = voters - silent.len();
    let needed = majority(voters);
    if responding < needed && !silent.is_empty() {
        let remedy = format!(
            "Start {}: `sudo systemctl start remuda-server`. If they are running, check their logs. Only if their \
             disks are permanently lost, run `remuda recover`",
            format_members(&silent)
        );
        return failed(format!("{responding} of {voters} voters respond, but {needed} are needed"), remedy);
    }
    failed(
        "the serving replica has no contact with a leader that can commit entries".to_owned(),
        "An election takes a few seconds. If this persists, check the replicas' logs (`journalctl -u remuda-server`), \
         the firewalls and the MTU between them. If disk syncs or round trips take a second, raise \
         `raft.election_min_ms` and `raft.election_max_ms`",
    )
}

fn check_voters_in_sync(facts: &ClusterFacts) -> CheckOutcome {
    let progress = facts.progress.as_ref()?;
    let is_late = |id: ReplicaId| {
        progress.get(&id).is_some_and(|progress| progress.out_of_step_for >= limits::MAX_OUT_OF_SYNC_TIME)
    };
    let late = facts.members_where(|member| member.votes && is_late(member.id));
    if late.is_empty() {
        return passed();
    }
    failed(
        format!("{}: out of sync for more than a minute", format_members(&late)),
        "Check the replica's log: `journalctl -u remuda-server`. If the machine is gone, replace it with \
         `remuda cluster init --change` and `remuda join`",
    )
}

fn check_learners(facts: &ClusterFacts) -> CheckOutcome {
    let progress = facts.progress.as_ref()?;
    let is_stuck =
        |id: ReplicaId| progress.get(&id).is_some_and(|progress| progress.stuck_for >= limits::MAX_LEARNER_STALL);
    let stuck = facts.members_where(|member| !member.votes && is_stuck(member.id));
    if stuck.is_empty() {
        return passed();
    }
    failed(
        format!("{}: joining, but has received no new data for ten minutes", format_members(&stuck)),
        "Check the replica's log: `journalctl -u remuda-server`. To cancel the join, run `remuda cluster remove`",
    )
}

fn check_disks(facts: &ClusterFacts) -> CheckOutcome {
    let low = facts.members_reporting(|status| status.disk_is_low);
    if low.is_empty() {
        return passed();
    }
    failed(
        format!(
            "{}: free disk space is below `storage.disk_reserve_bytes`; once no replica has room, leases are refused",
            format_members(&low)
        ),
        "Free up space on the disk that holds `data_dir`; check it with `df -h` and `df -i`",
    )
}

fn check_connections(facts: &ClusterFacts) -> CheckOutcome {
    let crowded = facts.members_reporting(|status| {
        status.connection_limit > 0 && status.connections * 100 >= status.connection_limit * limits::CROWDED_PERCENT
    });
    let Some(status) = crowded.iter().find_map(|member| member.status.as_ref()) else { return passed() };
    warning(
        format!(
            "{}: the client port is nearly full, with {} of {} connections; at the limit it refuses new ones",
            format_members(&crowded),
            status.connections,
            status.connection_limit
        ),
        "Raise the replica's limit on open files, with `LimitNOFILE` in its unit and `prlimit --nofile` for the \
         running process",
    )
}

fn check_snapshots(facts: &ClusterFacts) -> CheckOutcome {
    let old = facts.members_reporting(|status| {
        let interval = status.snapshot_entries.unwrap_or(facts.snapshot_entries);
        status.last_log.saturating_sub(status.snapshot) > interval.saturating_mul(limits::SNAPSHOT_AGE_FACTOR)
    });
    if old.is_empty() {
        return passed();
    }
    failed(
        format!(
            "{}: the newest snapshot is older than {} times `raft.snapshot_entries`, so the log on disk grows",
            format_members(&old),
            limits::SNAPSHOT_AGE_FACTOR
        ),
        "Low disk space is the usual cause. For other causes, check the log: `journalctl -u remuda-server \
         --grep snapshot`",
    )
}

fn check_divergence(facts: &ClusterFacts) -> CheckOutcome {
    let Some(revision) = facts.diverged else { return passed() };
    failed(
        format!("the replicas have different states at revision {revision}, which can block writes"),
        "Start every replica: `sudo systemctl start remuda-server`. The one that differs stops once a majority agrees",
    )
}

fn check_backups(facts: &ClusterFacts) -> CheckOutcome {
    let enabled = facts.members_reporting(|status| status.backups.is_some());
    let with_backups = |predicate: fn(&BackupFacts) -> bool| {
        facts.members_reporting(|status| status.backups.as_ref().is_some_and(predicate))
    };

    if let [first, ..] = with_backups(|backups| !backups.problem.is_empty()).as_slice() {
        let problem = first.status.as_ref().and_then(|status| Some(status.backups.as_ref()?.problem.as_str()));
        return failed(
            format!(
                "{} cannot write its scheduled backups: {}",
                format_members(&[*first]),
                problem.unwrap_or_default()
            ),
            "The replica retries every minute. To take a backup now: `remuda backup save FILE`",
        );
    }

    let late = with_backups(BackupFacts::is_overdue);
    let ages = late.iter().filter_map(|member| Some(member.status.as_ref()?.backups.as_ref()?.age));
    match ages.max() {
        None if enabled.is_empty() => None,
        None => passed(),
        Some(age) => failed(
            format!("{}: the newest scheduled backup is {} minutes old", format_members(&late), age.as_secs() / 60),
            "Check the replica's log: `journalctl -u remuda-server --grep backup`. To take a backup now: `remuda \
             backup save FILE`",
        ),
    }
}

fn check_addresses(facts: &ClusterFacts) -> CheckOutcome {
    if facts.other_clusters.is_empty() {
        return passed();
    }
    let others = facts.other_clusters.join(", ");
    failed(
        format!("replicas of another cluster respond at {others}, listed in the `cluster` setting"),
        "Stop them or remove the addresses from `cluster`, or clients may reach the wrong cluster",
    )
}

fn check_certificates(facts: &ClusterFacts) -> CheckOutcome {
    let late = facts.members_reporting(|status| status.certificate_left.is_some());
    let is_urgent = |left: Duration| left < limits::CERTIFICATE_EXPIRY_FAILURE_THRESHOLD;
    let urgent = facts.members_reporting(|status| status.certificate_left.is_some_and(is_urgent));
    let others = facts.members.iter().filter_map(|member| {
        let why = member.status.as_ref()?.certificate_problem.as_ref()?;
        Some(format!("{}: {why}", format_members(&[member])))
    });
    let mut problems: Vec<String> = others.collect();

    let remedy = if problems.is_empty() {
        "Repeat `remuda cluster init` and `remuda join`, or install a certificate from `remuda cert replica`; no \
         restart is needed. `remuda cert show FILE..` shows which one expires. If the CA is expiring too, \
         replace it first"
    } else {
        "Install a certificate signed by a CA in `tls.ca` and its key, readable by the replica's user, or correct the \
         replica's clock. Do not restart it before then, because it may fail to start or lock clients out"
    };

    if !urgent.is_empty() {
        problems.insert(0, format!("{}: a certificate has expired, or expires within a week", format_members(&urgent)));
        return failed(problems.join("; "), remedy);
    }
    if !late.is_empty() {
        problems.insert(0, format!("{}: a certificate expires soon", format_members(&late)));
    }
    if problems.is_empty() { passed() } else { warning(problems.join("; "), remedy) }
}

fn check_clocks(facts: &ClusterFacts) -> CheckOutcome {
    let Some((replicas, by)) = &facts.odd_clocks else { return passed() };
    let odd = facts.members_where(|member| replicas.contains(&member.id));
    let who = format_members(&odd);
    let by = by.as_secs();
    let problem = match odd.len() {
        1 => format!("{who}: its clock differs from the others by {by} s"),
        _ => format!("{who}: their clocks are up to {by} s apart"),
    };
    warning(problem, "Synchronize the clock with a time server; check with `timedatectl` on that machine")
}

fn check_voter_count(facts: &ClusterFacts) -> CheckOutcome {
    let voters = facts.members_where(|member| member.votes).len();
    match voters {
        // The membership is not known yet.
        0 => None,
        1 | 2 => warning(
            "with fewer than three voters the cluster stops as soon as one fails".to_owned(),
            "Run three replicas: list them in `remuda cluster init --change`, and run `remuda join` on each",
        ),
        _ if voters.is_multiple_of(2) => warning(
            format!("{voters} voters tolerate no more failures than {}", voters - 1),
            "Add or remove one with `remuda cluster init --change` and `remuda join`",
        ),
        _ => passed(),
    }
}

fn check_upgrade(facts: &ClusterFacts) -> CheckOutcome {
    let mut versions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut level_max = 0_u32;
    for (id, status) in facts.members.iter().filter_map(|member| Some((member.id, member.status.as_ref()?))) {
        versions.entry(&status.version).or_default().push(id.to_string());
        level_max = level_max.max(status.feature_level_max);
    }
    if (1..FEATURE_LEVEL_MIN).contains(&facts.feature_level) {
        return failed(
            format!(
                "the cluster is at feature level {}, and accepts no changes below {FEATURE_LEVEL_MIN}",
                facts.feature_level
            ),
            "Upgrade or stop the replicas of releases before 0.6.0. The cluster then raises its level by itself",
        );
    }
    if versions.len() > 1 {
        let versions: Vec<_> = versions.iter().map(|(version, on)| format!("{version} on {}", on.join(", "))).collect();
        return warning(
            format!("the replicas run different versions: {}", versions.join("; ")),
            "Upgrade the others too, one by one. Then: `remuda cluster finish-upgrade`",
        );
    }
    if level_max <= facts.feature_level {
        return passed();
    }
    warning(
        format!("the cluster is at feature level {}, but its replicas support {level_max}", facts.feature_level),
        "Once all replicas are upgraded: `remuda cluster finish-upgrade`",
    )
}

fn check_plain_text(facts: &ClusterFacts) -> CheckOutcome {
    let open = facts.members_reporting(|status| status.plain_connections.is_some());
    if open.is_empty() {
        return passed();
    }
    let connections = open.iter().filter_map(|member| member.status.as_ref()?.plain_connections).sum::<u32>();
    // A client that was connected before a restart may not reconnect until its next renewal, so show how long the count
    // covers.
    let counted = open.iter().filter_map(|member| member.status.as_ref()?.runs_for).min().filter(|_| connections == 0);
    let counted = counted.map_or_else(String::new, |time| match time.as_secs() {
        seconds @ ..120 => format!(", counted for {seconds} s"),
        seconds => format!(", counted for {} min", seconds / 60),
    });
    warning(
        format!(
            "{}: plaintext is accepted alongside TLS; plaintext connections: {connections}{counted}",
            format_members(&open)
        ),
        "Once there have been no plaintext connections for longer than the longest lease `ttl`, remove `insecure` from \
         the settings and restart the replicas one at a time",
    )
}

fn check_waiting_replicas(facts: &ClusterFacts) -> CheckOutcome {
    let waiting = facts.waiting.as_ref()?.join(" ");
    if waiting.is_empty() {
        return passed();
    }
    warning(format!("waiting to be added: {waiting}"), format!("`remuda cluster add {waiting}`"))
}

fn check_invites(facts: &ClusterFacts) -> CheckOutcome {
    const MAX_NAMED_INVITES: usize = 8;
    let is_ending = |invite: &&InviteFacts| {
        invite.lifetime >= limits::MIN_FLEET_INVITE_LIFETIME && invite.remaining <= invite.lifetime / 4
    };
    let describe = |invite: &InviteFacts| match invite.remaining.as_secs().div_ceil(86_400) {
        0 => format!("the host invite {} has expired", invite.name),
        1 => format!("the host invite {} expires within a day", invite.name),
        days => format!("the host invite {} expires within {days} days", invite.name),
    };
    let ending: Vec<String> = facts.invites.iter().filter(is_ending).take(MAX_NAMED_INVITES).map(describe).collect();
    if ending.is_empty() {
        return passed();
    }
    warning(
        ending.join("; "),
        "Give new hosts another invite from `remuda account create NAME --role join --invite`, then run `remuda \
         account remove` for the old one. Hosts that have joined are not affected",
    )
}
