//! The scenarios, each of which draws its faults, sizes and times from the seed. After a scenario, all running replicas
//! must catch up, and the clients' lease must still be held. Some runs then end with a recovery.

mod administration;
mod contradictions;
mod deposed;
mod disk_space;
mod exhaustive;
mod failover;
mod links;
mod machines;
mod safety;
mod storage;

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::StreamAppendResult;
use remuda_wire::raft::v1 as peer;

use super::clients::registration;
use super::cluster::{Cluster, WAIT_TIMEOUT};
use super::network::endpoint_of;
use super::system::now;
use super::{HostId, ms};
use crate::raft::net::channel::Purpose;
use crate::raft::net::frame;
use crate::raft::types::TypeConfig;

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
    ("deposed_leader", deposed::deposed_leader),
    ("power_fails_at_any_sync", storage::power_fails_at_any_sync),
    ("reverted_follower", storage::reverted_follower),
    ("changing_machines", machines::changing_machines),
    ("repeated_change", administration::repeated_change),
];

/// The scenarios that run only if they are named.
pub(super) const LONG_SCENARIOS: &[Scenario] = &[
    ("mature_log", links::mature_log),
    ("power_failures_while_joining", exhaustive::power_failures_while_joining),
    ("power_failures_while_serving", exhaustive::power_failures_while_serving),
    ("power_failures_while_recovering", exhaustive::power_failures_while_recovering),
    ("power_failures_while_restoring", exhaustive::power_failures_while_restoring),
    ("damage_to_each_file", exhaustive::damage_to_each_file),
    ("writes_in_flight", safety::writes_in_flight),
    ("each_contradiction", contradictions::each_contradiction),
    ("loss_of_each_file", exhaustive::loss_of_each_file),
];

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

/// Delivers the encoded append request `body` to `host` on a new stream, as if the network had delayed it on its way from
/// `sender`. Returns the response, or `None` if the replica has stopped instead.
fn deliver_append(
    cluster: &mut Cluster,
    sender: HostId,
    host: HostId,
    body: Bytes,
    fingerprint: Option<&str>,
) -> Option<StreamAppendResult<TypeConfig>> {
    let callee = cluster.inspect(host, |node| node.replica_id().0);
    let caller = Some(cluster.inspect(sender, |node| node.parties().caller(callee, None)));
    let mut request =
        tonic::Request::new(tokio_stream::once(peer::AppendRequest { caller, body, ..Default::default() }));
    if let Some(fingerprint) = fingerprint {
        request.metadata_mut().insert("remuda-entry-fingerprint", fingerprint.parse().unwrap());
    }

    // No fault affects a host's connection to itself.
    let call = cluster.spawn(host, |replica| async move {
        let mut client = replica.node.channels().client(&endpoint_of(host), Purpose::Append).unwrap();
        let response = client.append(request).await.ok()?.into_inner().message().await.ok()??;
        Some(frame::take_appended(response.body).unwrap())
    });
    cluster.run_until("the request is handled", WAIT_TIMEOUT, |_| call.is_finished());
    call.now_or_never().unwrap().ok().flatten()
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
