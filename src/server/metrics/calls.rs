//! Metrics for gRPC calls, refused commands, open streams and agents that have stopped sending heartbeats.

use std::sync::OnceLock;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use remuda_registry::refusal::Refusal;

use super::{methods, per_replica_help};
use crate::util::metrics::register;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    grpc_service: &'static str,
    grpc_method: &'static str,
    grpc_code: &'static str,
    grpc_type: &'static str,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MethodLabels {
    grpc_service: &'static str,
    grpc_method: &'static str,
    grpc_type: &'static str,
}

impl MethodLabels {
    fn of(method: &'static methods::Method) -> Self {
        Self { grpc_service: &method.service, grpc_method: &method.name, grpc_type: method.kind }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    command: String,
    reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StreamLabel {
    stream: String,
}

/// The cached counters of one method. Looking up a counter by its labels costs several times as much as incrementing
/// it.
#[derive(Default)]
struct MethodCounters {
    started: OnceLock<Counter>,
    anonymous: OnceLock<Counter>,
    /// The counter of successful calls. Counters for other status codes are not cached.
    handled: OnceLock<Counter>,
    handling: OnceLock<Histogram>,
}

/// The metric families for gRPC calls, refused commands, watch streams and agent sessions.
pub(super) struct CallMetrics {
    /// The cached counters, indexed by method number.
    cache: Box<[MethodCounters]>,
    started: Family<MethodLabels, Counter>,
    anonymous: Family<MethodLabels, Counter>,
    handled: Family<CallLabels, Counter>,
    handling: Family<MethodLabels, Histogram, fn() -> Histogram>,
    refused: Family<RefusalLabels, Counter>,
    outdated: Family<ReasonLabel, Counter>,
    watching: Family<StreamLabel, Gauge>,
    renewals: Counter,
    silent: Gauge,
    alarms: Counter,
}

impl Default for CallMetrics {
    fn default() -> Self {
        Self {
            cache: (0..methods::method_count()).map(|_| MethodCounters::default()).collect(),
            started: Family::default(),
            anonymous: Family::default(),
            handled: Family::default(),
            handling: Family::new_with_constructor(super::call_latency_histogram),
            refused: Family::default(),
            outdated: Family::default(),
            watching: Family::default(),
            renewals: Counter::default(),
            silent: Gauge::default(),
            alarms: Counter::default(),
        }
    }
}

impl CallMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        register!(registry, per_replica_help, {
            "grpc_server_started" = self.started, "gRPC calls started, by service and method";
            "grpc_server_handled" = self.handled, "Finished gRPC calls, by service, method and status code";
            "grpc_server_handling" in Seconds = self.handling,
                "Duration of gRPC calls. For a stream, this is the time that it was open";
        });

        let prefixed = registry.sub_registry_with_prefix("remuda");
        register!(prefixed, per_replica_help, {
            "refusals" = self.refused, "Committed commands that the state machine refused, by command and reason";
            "fencing_rejections" = self.outdated,
                "Commands refused because their lease epoch, cleaning run or agent session was out of date";
            "watchers" = self.watching, "Open watch streams, by kind";
            "anonymous_calls" = self.anonymous,
                "Calls without an access token while accounts are not required. If this grows, some clients still \
                 lack a token";
            "renewals" = self.renewals, "Lease renewals proposed to the Raft log";
            "agents_silent" = self.silent, "Agent sessions whose heartbeats have stopped; 0 on followers";
            "mass_silence_alarms" = self.alarms,
                "Times that the leader postponed ending sessions because too many agents stopped sending heartbeats \
                 at once";
        });
    }

    /// Creates one series with empty labels in each metric family, so that the family appears in the generated
    /// reference manual.
    pub(super) fn create_empty_series(&self) {
        self.started.get_or_create_owned(&MethodLabels::default());
        self.anonymous.get_or_create_owned(&MethodLabels::default());
        self.handled.get_or_create_owned(&CallLabels::default());
        self.handling.get_or_create_owned(&MethodLabels::default());
        self.refused.get_or_create_owned(&RefusalLabels::default());
        self.outdated.get_or_create_owned(&ReasonLabel::default());
        self.watching.get_or_create_owned(&StreamLabel::default());
    }

    pub(super) fn count_call(&self, path: &str) {
        let method = methods::method_for_path(path);
        let started = || self.started.get_or_create_owned(&MethodLabels::of(method));
        self.cache[method.number].started.get_or_init(started).inc();
    }

    pub(super) fn count_anonymous_call(&self, path: &str) {
        let method = methods::method_for_path(path);
        let anonymous = || self.anonymous.get_or_create_owned(&MethodLabels::of(method));
        self.cache[method.number].anonymous.get_or_init(anonymous).inc();
    }

    pub(super) fn count_answer(&self, path: &str, code: tonic::Code, duration: Duration) {
        let method = methods::method_for_path(path);
        let cache = &self.cache[method.number];
        let handling = || self.handling.get_or_create_owned(&MethodLabels::of(method));
        cache.handling.get_or_init(handling).observe(duration.as_secs_f64());
        let handled = || {
            let MethodLabels { grpc_service, grpc_method, grpc_type } = MethodLabels::of(method);
            let labels =
                CallLabels { grpc_service, grpc_method, grpc_code: methods::status_code_label(code), grpc_type };
            self.handled.get_or_create_owned(&labels)
        };
        if code == tonic::Code::Ok {
            cache.handled.get_or_init(handled).inc();
        } else {
            handled().inc();
        }
    }

    pub(super) fn count_refusal(&self, command: &str, refusal: &Refusal) {
        let reason = remuda_wire::reasons::of_refusal(refusal.code()).name.to_owned();
        if matches!(
            refusal,
            Refusal::StaleLease { .. }
                | Refusal::LeaseEnded { .. }
                | Refusal::StaleRun { .. }
                | Refusal::SessionEnded { .. }
                | Refusal::StaleIncarnation { .. }
        ) {
            self.outdated.get_or_create_owned(&ReasonLabel { reason: reason.clone() }).inc();
        }
        self.refused.get_or_create_owned(&RefusalLabels { command: command.to_owned(), reason }).inc();
    }

    pub(super) fn count_renewals(&self, count: usize) {
        self.renewals.inc_by(count as u64);
    }

    pub(super) fn set_silent_agents(&self, count: usize) {
        self.silent.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(super) fn count_mass_silence(&self) {
        self.alarms.inc();
    }

    pub(super) fn open_watch(&self, stream: &str) -> OpenWatch {
        let gauge = self.watching.get_or_create_owned(&StreamLabel { stream: stream.to_owned() });
        gauge.inc();
        OpenWatch(gauge)
    }
}

/// A guard that counts a watch stream as open until it is dropped.
pub struct OpenWatch(Gauge<i64, AtomicI64>);

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.dec();
    }
}
