//! Counts how often callers reach a quota or another limit.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::per_replica_help;
use crate::util::bounded_listener::Port;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LimitLabel {
    limit: String,
}

/// The metrics about limits.
#[derive(Default)]
pub(super) struct LimitMetrics {
    /// The calls and connections that a limit refused, labelled with the limit's name.
    refusals: Family<LimitLabel, Counter>,
    pub(super) relayed_connections: Gauge,
}

impl LimitMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = per_replica_help(
            "Calls refused or slowed, and connections closed, because of a quota or limit, by its name",
        );
        registry.register("limit_refusals", help, self.refusals.clone());

        let help = per_replica_help("Open connections to agents that count toward the relay's limit");
        registry.register("relayed_connections", help, self.relayed_connections.clone());
    }

    pub(super) fn count(&self, limit: String) {
        self.refusals.get_or_create_owned(&LimitLabel { limit }).inc();
    }

    /// Updates the counters of the connections that the admin and peer ports have closed to make room for new ones.
    pub(super) fn refresh(&self) {
        for (port, limit) in [(Port::Admin, "admin_connections"), (Port::Peer, "peer_connections")] {
            let counter = self.refusals.get_or_create_owned(&LimitLabel { limit: limit.to_owned() });
            counter.inc_by(port.evictions().saturating_sub(counter.get()));
        }
    }
}
