//! The scenarios, each of which draws its faults, sizes and times from the seed. After a scenario, all running replicas
//! must catch up, and the clients' lease must still be held.

mod administration;
mod disk_space;
mod failover;
mod links;
mod safety;

use std::ops::Range;
use std::time::Duration;

use super::cluster::Cluster;
use super::ms;
use super::system::now;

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
    ("large_entry", links::large_entry),
    ("catch_up", links::catch_up),
    ("snapshot", links::snapshot),
    ("lagging_survivor", links::lagging_survivor),
    ("transfer", administration::transfer),
    ("membership", administration::membership),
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
