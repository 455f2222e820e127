//! The scenarios, each of which draws its faults, sizes and times from the seed. After a scenario, all running replicas
//! must catch up, and the clients' lease must still be held.

mod administration;
mod disk_space;
mod failover;
mod links;
mod safety;
mod storage;

use std::ops::Range;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;

use super::clients::registration;
use super::cluster::{Cluster, WAIT_TIMEOUT};
use super::system::now;
use super::{HostId, ms};

/// A scenario's name and function.
type Scenario = (&'static str, fn(&mut Cluster));

pub(super) const SCENARIOS: &[Scenario] = &[
    ("faulty_leader", failover::faulty_leader),
    ("leader_recovers_too_late", failover::leader_recovers_too_late),
    ("second_fault", failover::second_fault),
    ("two_faulty_leaders", failover::two_faulty_leaders),
    ("faulty_minority", failover::faulty_minority),
    ("lost_majority", failover::lost_majority),
    ("slow_cluster", failover::slow_cluster),
    ("split_vote", failover::split_vote),
    ("starved_leader", failover::starved_leader),
    ("every_leader_is_faulty", failover::every_leader_is_faulty),
    ("busy_leader_fails", failover::busy_leader_fails),
    ("slow_election", failover::slow_election),
    ("three_sites", failover::three_sites),
    ("stalled_candidate", failover::stalled_candidate),
    ("irreplaceable_leader", failover::irreplaceable_leader),
    ("frozen_after_large_write", failover::frozen_after_large_write),
    ("large_entry", links::large_entry),
    ("catch_up", links::catch_up),
    ("snapshot", links::snapshot),
    ("lagging_survivor", links::lagging_survivor),
    ("distant_follower", links::distant_follower),
    ("leader_fails_during_snapshot", links::leader_fails_during_snapshot),
    ("outdated_address", links::outdated_address),
    ("transfer", administration::transfer),
    ("membership", administration::membership),
    ("uncommitted_removal", administration::uncommitted_removal),
    ("slow_newcomer", administration::slow_newcomer),
    ("damaged_leader", storage::damaged_leader),
    ("damaged_minority", storage::damaged_minority),
    ("power_failures", storage::power_failures),
    ("reverted_majority", storage::reverted_majority),
    ("slow_follower", disk_space::slow_follower),
    ("writes_during_snapshot", disk_space::writes_during_snapshot),
    ("short_of_space", disk_space::short_of_space),
    ("overlapping_faults", safety::overlapping_faults),
    ("leader_loses_unsynced_entries", safety::leader_loses_unsynced_entries),
    ("late_acknowledgements", safety::late_acknowledgements),
];

/// The scenarios that run only if they are named.
pub(super) const LONG_SCENARIOS: &[Scenario] = &[("mature_log", links::mature_log)];

/// The longest acceptable time without a successful write while a majority of the replicas is healthy.
const MAX_GAP: Duration = ms(1_500);

fn random_ms(range: Range<u64>) -> Duration {
    ms(rand::random_range(range))
}

/// Registers workers that take about `kilobytes`, and purges the log of every running replica, so that the others need
/// a snapshot. Returns the size of the leader's snapshot. The replicas must have a `log_keep` of 0.
fn grow_state_and_purge(cluster: &mut Cluster, leader: HostId, kilobytes: usize) -> usize {
    let agents = kilobytes.div_ceil(3_000);
    for agent in 0..agents {
        cluster.commit(leader, registration(&format!("large{agent}"), kilobytes / agents / 10, 10)).result.unwrap();
    }
    cluster.converge(WAIT_TIMEOUT);

    for host in cluster.serving() {
        cluster.call(host, |replica| async move { replica.node.raft().trigger().snapshot().await }).unwrap();
    }
    cluster.run_until("the logs are purged", WAIT_TIMEOUT, |cluster| {
        let is_purged = |host| cluster.inspect(host, |node| node.raft().metrics().borrow_watched().purged.is_some());
        cluster.serving().into_iter().all(is_purged)
    });
    cluster.inspect(leader, |node| node.metrics().snapshot_bytes.get()) as usize
}

/// Starts the replica on `host`, and waits until it has begun to receive a snapshot.
fn start_snapshot_transfer(cluster: &mut Cluster, host: HostId) {
    cluster.start_replica(host);
    cluster.wait_until_raft_runs(host);
    cluster.run_until("a snapshot is being received", WAIT_TIMEOUT, |cluster| {
        cluster.inspect(host, |node| node.shared().receiving.try_lock().is_err())
    });
}

/// The start of a measurement period, over which a scenario checks the number of elections and the longest write
/// outage.
struct Observation {
    since: Duration,
    term: u64,
}

impl Observation {
    fn begin(cluster: &Cluster) -> Observation {
        Observation { since: now(), term: cluster.term() }
    }

    #[track_caller]
    fn expect_at_most(&self, cluster: &Cluster, max_elections: u64, max_gap: Duration) {
        let elections = cluster.term() - self.term;
        let gap = cluster.clients.history.longest_gap(self.since);
        tracing::info!(elections, ?gap, "OBSERVED");

        assert!(elections <= max_elections, "there were {elections} elections instead of at most {max_elections}");
        assert!(gap <= max_gap, "no write succeeded for {gap:?}, which is more than {max_gap:?}");
    }
}
