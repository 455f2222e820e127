//! Collects the inputs of the health checks, including those that must be tracked over time.
//!
//! The leader polls all members every few seconds, to update its metrics and to measure how long each member has been
//! out of sync. A new leader starts these timers from zero.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use remuda_registry::account::Role;
use remuda_registry::{LogTime, ReplicaId, Revision, State};
use remuda_wire::raft::v1 as peer;
use tokio_util::sync::CancellationToken;

use super::CheckResult;
use super::cluster::{self, BackupFacts, ClusterFacts, InviteFacts, MemberFacts, MemberStatus, Progress};
use super::leaders::Leaders;
use super::readiness::{self, ReadinessFacts};
use crate::config::ServerConfig;
use crate::metrics::Metrics;
use crate::raft::Node;
use crate::raft::members::{IN_STEP_BYTES, IN_STEP_ENTRIES, LogEnds, behind};
use crate::raft::types::Member;
use crate::util::ticks;

/// Timing limits of the health monitor.
mod limits {
    use std::time::Duration;

    /// The interval at which the leader polls the members.
    pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);
    /// The factor by which a follower polls the members' status less often than the leader does.
    pub(super) const FOLLOWER_POLL_DIVISOR: u64 = 12;
    /// The timeout for one attempt to catch up with the leader at startup. A slower replica retries from where it got
    /// to.
    pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
    /// The delay between a starting replica's attempts to catch up with the leader.
    pub(super) const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(100);
}

/// A member and its self-reported status, or the reason why it did not respond.
pub(crate) type MemberAnswer = (ReplicaId, Member, Result<peer::StatusResponse, String>);

/// Tracks the health of this replica and of its cluster.
pub struct HealthMonitor {
    node: Node,
    metrics: Arc<Metrics>,
    snapshot_entries: u64,
    contact_lost_after: Duration,
    /// The last observed progress of each member. Empty unless this replica is the leader.
    last_seen: Mutex<BTreeMap<ReplicaId, MemberObservation>>,
    /// The history of observed leaders.
    pub leaders: Leaders,
    /// Whether another member had enough disk space when the members were last polled.
    has_peer_with_space: AtomicBool,
    caught_up: AtomicBool,
    stopping: AtomicBool,
}

impl HealthMonitor {
    /// Creates the monitor for a replica that has just started.
    pub(crate) fn new(node: Node, metrics: Arc<Metrics>, settings: &ServerConfig) -> Arc<Self> {
        Arc::new(Self {
            node,
            metrics,
            snapshot_entries: settings.raft.snapshot_entries,
            contact_lost_after: settings.contact_lost_after(),
            last_seen: Mutex::default(),
            leaders: Leaders::default(),
            has_peer_with_space: AtomicBool::new(true),
            caught_up: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
        })
    }

    /// Monitors health until the replica closes.
    pub(crate) async fn run(self: Arc<Self>, closing: CancellationToken) {
        tokio::select! {
            () = self.watch() => {}
            () = self.leaders.follow(self.node.leadership()) => {}
            () = closing.cancelled() => {}
        }
    }

    async fn watch(&self) {
        while self.node.read_index(Instant::now() + limits::CATCH_UP_TIMEOUT).await.is_err() {
            tokio::time::sleep(limits::CATCH_UP_RETRY_DELAY).await;
        }
        self.caught_up.store(true, Ordering::Relaxed);

        // Poll the members now, because the first tick may be seconds away and agents ask for the time immediately.
        self.poll_members().await;

        let mut ticks = ticks::aligned_interval(limits::POLL_INTERVAL);
        for round in 0..=u64::MAX {
            ticks.tick().await;
            // A leader that is cut off may have been replaced, and must not report on a cluster that it cannot see.
            let leads = self.node.leadership().borrow().leads;
            let checks = if leads && self.has_contact() {
                let members = self.poll_members().await;
                cluster::checks(&self.facts(&members))
            } else {
                self.last_seen.lock().clear();
                // Followers poll too, so that the next leader already knows the other replicas' clock offsets.
                if round.is_multiple_of(limits::FOLLOWER_POLL_DIVISOR) || self.node.disk_is_low() {
                    self.poll_members().await;
                }
                Vec::new()
            };

            self.metrics.set_health(checks.iter().map(|check| {
                let severity = match check.result {
                    CheckResult::Passed => 0,
                    CheckResult::Warning(_) => 1,
                    CheckResult::Failed(_) => 2,
                };
                (check.name, severity)
            }));
        }
    }

    async fn poll_members(&self) -> Vec<MemberAnswer> {
        let members = self.node.cluster().await;
        let mut peers = members.iter().filter(|(id, ..)| *id != self.node.replica_id());
        let has_space = peers.any(|(_, _, status)| status.as_ref().is_ok_and(|status| !status.disk_is_low));

        self.has_peer_with_space.store(has_space, Ordering::Relaxed);
        members
    }

    /// Returns `false` if every replica that responds is too low on disk space to accept a lease.
    pub(crate) fn accepts_leases(&self) -> bool {
        !self.node.disk_is_low() || self.has_peer_with_space.load(Ordering::Relaxed)
    }

    /// Returns `true` if this replica is, or is in contact with, a leader that has a quorum and commits entries.
    pub(crate) fn has_contact(&self) -> bool {
        self.node.contact_age().is_some_and(|age| age <= self.contact_lost_after)
    }

    /// Returns `true` if this replica has caught up since it started, and is still in contact with a leader.
    pub(crate) fn has_current_state(&self) -> bool {
        self.has_contact() && self.caught_up.load(Ordering::Relaxed)
    }

    /// Runs this replica's readiness checks.
    pub(crate) fn readiness(&self) -> Vec<(&'static str, CheckResult)> {
        readiness::checks(ReadinessFacts {
            votes: self.node.votes(),
            hears_leader: self.has_contact(),
            caught_up: self.caught_up.load(Ordering::Relaxed),
            disk_is_low: self.node.disk_is_low(),
            shut: self.node.requires_accounts() && self.node.read(|state| !state.has_accounts()),
            stopping: self.stopping.load(Ordering::Relaxed),
        })
    }

    /// Marks the replica as stopping, which makes it unready.
    pub(crate) fn set_stopping(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Builds the inputs of the cluster checks from the members' responses and this replica's state.
    pub(crate) fn facts(&self, members: &[MemberAnswer]) -> ClusterFacts {
        let voters = self.node.voters();
        let leads = self.node.leadership().borrow().leads;
        let (diverged, feature_level) = self.node.read(|state| (state.group().diverged, state.feature_level()));

        // This replica's clock may be the one that is wrong.
        let wall_ms = self.node.wall_ms();
        let facts = members.iter().map(|(id, member, status)| MemberFacts {
            id: *id,
            endpoint: member.peer.clone(),
            votes: voters.contains(id),
            status: status.as_ref().ok().map(|status| MemberStatus {
                last_log: status.last_log,
                snapshot: status.snapshot,
                disk_is_low: status.disk_is_low,
                version: status.version.clone(),
                feature_level_max: status.feature_level_max,
                certificate_left: Some(status.certificate_expires_ms)
                    .filter(|expires| *expires > 0)
                    .map(|expires| Duration::from_millis(expires.saturating_sub(wall_ms))),
                certificate_problem: Some(status.certificate_problem.clone()).filter(|why| !why.is_empty()),
                plain_connections: status.plaintext_connections,
                connections: status.host.as_ref().map_or(0, |host| host.client_connections),
                connection_limit: status.host.as_ref().map_or(0, |host| host.client_connection_limit),
                runs_for: status
                    .host
                    .as_ref()
                    .map(|host| Duration::from_millis(wall_ms.saturating_sub(host.started_unix_ms))),
                backups: status.host.as_ref().and_then(|host| host.backups.as_ref()).map(|backups| BackupFacts {
                    every: Duration::from_millis(backups.every_ms),
                    age: Duration::from_millis(backups.age_ms),
                    problem: backups.problem.clone(),
                }),
                snapshot_entries: status.host.as_ref().map(|host| host.snapshot_entries).filter(|count| *count > 0),
                unreachable: status.unreachable_members.iter().copied().map(ReplicaId).collect(),
            }),
        });

        let statuses = members.iter().filter_map(|(_, _, status)| status.as_ref().ok());
        let other_clusters: BTreeSet<_> = statuses.flat_map(|status| status.other_clusters.clone()).collect();

        ClusterFacts {
            has_leader: self.has_contact(),
            members: facts.collect(),
            progress: leads.then(|| self.replication_progress(members, Instant::now())),
            snapshot_entries: self.snapshot_entries,
            diverged: diverged.or_else(|| find_different_states(members)),
            feature_level,
            waiting: leads.then(|| self.node.waiting()),
            odd_clocks: self.node.odd_clocks().map(|odd| (odd.replicas.into_iter().map(ReplicaId).collect(), odd.by)),
            other_clusters: other_clusters.into_iter().collect(),
            invites: self.node.read(|state| invites_near_expiry(state, self.node.log_time(state), wall_ms)),
        }
    }

    /// Computes each member's replication progress. Call it only on the leader.
    fn replication_progress(&self, members: &[MemberAnswer], now: Instant) -> BTreeMap<ReplicaId, Progress> {
        let (log, acknowledged) = self.node.acknowledged();
        let newest =
            members.iter().filter_map(|(_, _, status)| Some(status.as_ref().ok()?.last_log)).max().unwrap_or(0);

        let mut last_seen = self.last_seen.lock();
        last_seen.retain(|id, _| members.iter().any(|(member, ..)| member == id));
        let mut progress = BTreeMap::new();
        for (id, _, status) in members {
            let status = status.as_ref().ok();
            let in_step = status.is_some_and(|status| {
                let contact = leader_contact_age(self.node.heard_ago(*id), status);
                let lag = missing_entry_count(acknowledged.get(id).copied(), LogEnds { last: newest, ..log }, status);
                let last_index = acknowledged.get(id).map_or(log.last, |index| status.last_log.max(*index));
                contact.is_some_and(|age| age <= self.contact_lost_after)
                    && lag <= IN_STEP_ENTRIES
                    && self.node.lag_bytes(last_index) <= IN_STEP_BYTES
                    && Duration::from_millis(status.stalled_ms) <= self.contact_lost_after
            });

            let seen = last_seen.entry(*id).or_insert_with(|| MemberObservation {
                in_step: now,
                progressed_at: now,
                last_log: 0,
            });
            progress.insert(*id, seen.update(in_step, status.map(|status| status.last_log), now));
        }
        progress
    }
}

/// Returns a revision for which two members report different checksums of their states.
fn find_different_states(members: &[MemberAnswer]) -> Option<Revision> {
    let mut digests = BTreeMap::new();
    let mut statuses =
        members.iter().filter_map(|(_, _, status)| status.as_ref().ok()).filter(|status| status.applied > 0);
    let differing = statuses.find(|status| *digests.entry(status.applied).or_insert(&status.digest) != &status.digest);
    differing.map(|status| Revision(status.applied))
}

/// Returns the invites (accounts with which new hosts join) that have uses left and whose expiry is within the warning
/// period before or after `now`.
fn invites_near_expiry(state: &State, now: LogTime, wall_ms: u64) -> Vec<InviteFacts> {
    let period_ms = cluster::INVITE_WARNING_PERIOD.as_secs() * 1_000;
    let period = LogTime(now.0.saturating_sub(period_ms))..LogTime(now.0.saturating_add(period_ms));
    let accounts = state.accounts_expiring_in(period);
    let invites = accounts.filter(|(_, account)| account.role == Role::Join && account.uses != Some(0));
    let facts = invites.filter_map(|(id, account)| {
        let until_expiry = |from: u64| Some(Duration::from_millis(account.expires_wall_ms()?.saturating_sub(from)));
        let lifetime = until_expiry(account.made.wall_ms)?;
        Some(InviteFacts { name: id.to_string(), lifetime, remaining: until_expiry(wall_ms)? })
    });
    facts.collect()
}

/// Returns the time since a member's last contact with a leader. This is the shorter of `heard_ago`, which the leader
/// measured, and the time in the member's own `status`, because either may be outdated after an election.
fn leader_contact_age(heard_ago: Option<Duration>, status: &peer::StatusResponse) -> Option<Duration> {
    let reported = status.contact_age_ms.map(Duration::from_millis);
    heard_ago.into_iter().chain(reported).min()
}

/// Returns how many entries of the leader's `log` a member lacks. `heard` is the last index that the member has
/// acknowledged to this leader.
///
/// The index in the member's own `status` is used if it is higher, since a new leader has not heard from everyone. If
/// the member reports an empty log, it has lost its disk, and `heard` is ignored.
fn missing_entry_count(heard: Option<u64>, log: LogEnds, status: &peer::StatusResponse) -> u64 {
    behind(log, (status.last_log > 0).then(|| heard.unwrap_or(0).max(status.last_log)))
}

/// The leader's last observations of one member.
struct MemberObservation {
    /// The last time at which the member was in sync.
    in_step: Instant,
    /// The last time at which the member was in sync or its log changed.
    progressed_at: Instant,
    last_log: u64,
}

impl MemberObservation {
    fn update(&mut self, in_step: bool, last_log: Option<u64>, now: Instant) -> Progress {
        if in_step {
            self.in_step = now;
        }
        let last_log = last_log.unwrap_or(self.last_log);
        if in_step || last_log != self.last_log {
            self.progressed_at = now;
        }
        self.last_log = last_log;
        Progress {
            in_step,
            out_of_step_for: now.saturating_duration_since(self.in_step),
            stuck_for: now.saturating_duration_since(self.progressed_at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_must_match_only_at_the_same_revision() {
        let member = |(applied, digest): (u64, &'static str)| {
            let status = peer::StatusResponse { applied, digest: digest.into(), ..Default::default() };
            (ReplicaId(1), Member::default(), Ok(status))
        };
        assert_eq!(find_different_states(&[(7, "a"), (8, "b"), (7, "a")].map(member)), None);
        assert_eq!(find_different_states(&[(7, "a"), (8, "b"), (7, "b")].map(member)), Some(Revision(7)));
    }

    #[test]
    fn new_leader_trusts_member_reports_until_it_hears_from_them() {
        let status = |contact_age_ms, last_log| peer::StatusResponse { contact_age_ms, last_log, ..Default::default() };
        let recent = Duration::from_millis(20);
        let old = Duration::from_secs(9);

        // The member has responded to this leader, but its own contact age still refers to the previous leader.
        assert_eq!(leader_contact_age(Some(recent), &status(Some(9_000), 50_000)), Some(recent));
        assert_eq!(leader_contact_age(None, &status(Some(20), 50_000)), Some(recent));
        assert_eq!(leader_contact_age(None, &status(Some(9_000), 50_000)), Some(old));
        assert_eq!(leader_contact_age(None, &status(None, 50_000)), None);

        let log = |purged, last| LogEnds { purged, last };
        // Without an acknowledgement, the leader relies on the last log index that the member reports.
        assert_eq!(missing_entry_count(Some(0), log(40_000, 50_000), &status(None, 49_990)), 10);
        assert_eq!(
            missing_entry_count(Some(59_997), log(55_000, 60_000), &status(None, 50_000)),
            3,
            "the replica has advanced since its last status"
        );
        assert!(
            missing_entry_count(Some(0), log(0, 900), &status(None, 0)) > IN_STEP_ENTRIES,
            "the replica has not received any entries yet"
        );
        assert!(missing_entry_count(Some(890), log(0, 900), &status(None, 0)) > IN_STEP_ENTRIES, "its disk was lost");
        assert!(
            missing_entry_count(Some(840), log(860, 900), &status(None, 850)) > IN_STEP_ENTRIES,
            "it needs a snapshot first"
        );
    }

    #[test]
    fn out_of_sync_time_counts_from_the_last_in_sync_poll() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut seen = MemberObservation { in_step: start, progressed_at: start, last_log: 0 };
        let mut poll = |seconds, in_step, last_log| {
            let progress = seen.update(in_step, last_log, after(seconds));
            (progress.in_step, progress.out_of_step_for.as_secs(), progress.stuck_for.as_secs())
        };
        assert_eq!(poll(5, true, Some(9)), (true, 0, 0));
        assert_eq!(poll(10, false, None), (false, 5, 5), "the replica does not respond");
        assert_eq!(poll(20, false, Some(12)), (false, 15, 0), "the replica is behind, but making progress");
        assert_eq!(poll(30, false, Some(12)), (false, 25, 10));
        assert_eq!(poll(40, true, Some(12)), (true, 0, 0));
    }
}
