//! Replication metrics that are read from the Raft node on each scrape.
//!
//! Metrics that Raft records while it runs are in `raft/metrics.rs` and `raft/log/metrics.rs`.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use remuda_wire::reasons;

use super::saturating_i64;
use crate::raft::Node;
use crate::raft::propose::ProposeError;
use crate::util::metrics::register;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: String,
}

/// The metrics that describe this replica's Raft status.
#[derive(Default)]
pub(super) struct ReplicationMetrics {
    has_leader: Gauge,
    is_leader: Gauge,
    term: Gauge,
    committed: Gauge,
    applied: Gauge,
    last_log: Gauge,
    snapshot: Gauge,
    lag: Family<PeerLabel, Gauge>,
    lag_bytes: Family<PeerLabel, Gauge>,
    contact_seconds: Gauge<f64, AtomicU64>,
    failed: Family<ReasonLabel, Counter>,
    disk_low: Gauge,
}

impl ReplicationMetrics {
    pub(super) fn register(&self, raft: &mut Registry) {
        register!(raft, {
            "has_leader" = self.has_leader, "1 while this replica knows a leader, otherwise 0";
            "is_leader" = self.is_leader, "1 while this replica is the leader, otherwise 0";
            "term" = self.term, "Current Raft term";
            "commit_index" = self.committed, "Highest revision that this replica knows to be committed";
            "applied_index" = self.applied, "Highest revision that this replica has applied to its state";
            "last_log_index" = self.last_log, "Index of the last entry in this replica's log";
            "snapshot_index" = self.snapshot, "Index of the last entry that the newest snapshot covers";
            "replication_lag_entries" = self.lag,
                "Entries that a peer has not acknowledged yet; reported by the leader only";
            "replication_lag" in Bytes = self.lag_bytes,
                "Approximate size of the retained entries that a peer has not acknowledged; reported by the leader \
                 only";
        });

        let contact = self.contact_seconds.clone();
        // A replica that is waiting to join knows no leader. Reporting zero would hide from alerts that the other
        // replicas have no leader either.
        contact.set(f64::INFINITY);
        register!(raft, {
            "leader_last_contact" in Seconds = contact,
                "Time since this replica last knew of a leader in contact with a majority";
            "proposals_failed" = self.failed,
                "Proposals that failed in replication, by reason; commands that were committed and then refused do \
                 not count";
            "disk_low" = self.disk_low, "1 while free disk space is below storage.disk_reserve_bytes, otherwise 0";
        });
    }

    /// Creates one series with empty labels in each metric family, so that the family appears in the generated
    /// reference manual.
    pub(super) fn create_empty_series(&self) {
        self.lag.get_or_create_owned(&PeerLabel::default());
        self.lag_bytes.get_or_create_owned(&PeerLabel::default());
        self.failed.get_or_create_owned(&ReasonLabel::default());
    }

    pub(super) fn count_failed_proposal(&self, error: &ProposeError) {
        let reason = match error {
            ProposeError::NoLeader { .. } => reasons::NO_LEADER.name,
            ProposeError::NotAccepted { .. } => reasons::NOT_ACCEPTED.name,
            ProposeError::Unknown { .. } => reasons::OUTCOME_UNKNOWN.name,
        };
        self.failed.get_or_create_owned(&ReasonLabel { reason: reason.to_owned() }).inc();
    }

    pub(super) fn refresh(&self, node: &Node) {
        let status = node.status();
        let leader = status.leadership.leader.as_ref().map_or(0, |leader| leader.id.0);
        self.has_leader.set(i64::from(leader > 0));
        self.is_leader.set(i64::from(status.leadership.leads));
        self.term.set(saturating_i64(status.own.term));
        self.committed.set(saturating_i64(node.committed()));
        self.applied.set(saturating_i64(status.own.applied));
        self.last_log.set(saturating_i64(status.own.last_log));
        self.snapshot.set(saturating_i64(status.own.snapshot));
        self.contact_seconds.set(node.contact_age().map_or(f64::INFINITY, |age| age.as_secs_f64()));
        self.disk_low.set(i64::from(status.disk_is_low));
        // Drop the series of former members, and those left over from when this replica was the leader.
        self.lag.clear();
        for (peer, lag) in node.lags() {
            self.lag.get_or_create_owned(&PeerLabel { peer: peer.to_string() }).set(saturating_i64(lag));
        }

        self.lag_bytes.clear();
        for (peer, index) in node.acknowledged().1 {
            let bytes = saturating_i64(node.lag_bytes(index));
            self.lag_bytes.get_or_create_owned(&PeerLabel { peer: peer.to_string() }).set(bytes);
        }
    }
}
