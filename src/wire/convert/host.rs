//! Converts managed hosts, their settings and the requests that change them to and from protobuf.

use std::sync::Arc;

use remuda_registry::host::{Host, HostAction, HostRules, HostState};
use remuda_registry::{ClassSet, Command, DemandSnapshot, HostShape, LogTime, PoolId, SecretHash, State};

use super::account::{INVALID_HASH_MESSAGE, parse_token_hash};
use super::pool::{set_duration, worker_counts_to_proto};
use super::sharing::{saturating_u32, shortage_to_proto};
use super::{Violations, duration, limits};
use crate::{name, v1};

/// A request that changes a pool's managed hosts.
pub trait HostRequest {
    /// Returns the name of the pool to change, and the person or program making the request. The latter is empty if the
    /// request names none.
    fn pool_and_actor(&self) -> (&str, &str);

    /// Converts the request's fields, other than the pool and the actor, to the change to make to the pool's hosts.
    /// Invalid fields are recorded in `violations`.
    fn action(&self, violations: &mut Violations) -> HostAction;

    /// Validates the request and converts it to a registry command.
    ///
    /// # Errors
    /// Returns a violation for every invalid field.
    fn command(&self) -> Result<Command, Violations> {
        let mut violations = Violations::default();
        let (pool, actor) = self.pool_and_actor();
        let pool = violations.take("pool", name::pool(pool));
        let actor = violations.text("actor", actor, limits::ACTOR_MAX);
        let action = Box::new(self.action(&mut violations));
        violations.finish(pool.map(|pool| Command::ManageHosts { pool, action, actor }))
    }
}

impl HostRequest for v1::AddHostRequest {
    fn pool_and_actor(&self) -> (&str, &str) {
        (&self.pool, "")
    }

    fn action(&self, violations: &mut Violations) -> HostAction {
        violations.require(!self.etag.is_empty(), "etag", "must be set");
        let invite = parse_token_hash(&self.secret_sha256);
        violations.require(invite.is_some(), "secret_sha256", INVALID_HASH_MESSAGE);
        let most = limits::SESSION_WORKERS_MAX;
        violations.require(
            (1..=most).contains(&(self.workers as usize)),
            "workers",
            format!("must be from 1 to {most}"),
        );
        HostAction::Add {
            etag: violations.etag("etag", &self.etag).unwrap_or_default(),
            invite: SecretHash(invite.unwrap_or_default()),
            workers: self.workers,
            labels: violations.labels("labels", &self.labels),
        }
    }
}

impl HostRequest for v1::DrainHostRequest {
    fn pool_and_actor(&self) -> (&str, &str) {
        (&self.pool, &self.actor)
    }

    fn action(&self, violations: &mut Violations) -> HostAction {
        let host = host_name(violations, &self.host);
        let etag = violations.etag("etag", &self.etag);
        let reason = violations.text("reason", &self.reason, limits::REASON_MAX);
        if self.machine_gone {
            HostAction::DrainGone { host, etag, reason }
        } else if self.keep_results {
            HostAction::DrainKeepingResults { host, etag, reason }
        } else {
            HostAction::Drain { host, etag, reason }
        }
    }
}

impl HostRequest for v1::RemoveHostRequest {
    fn pool_and_actor(&self) -> (&str, &str) {
        (&self.pool, "")
    }

    fn action(&self, violations: &mut Violations) -> HostAction {
        HostAction::Remove { host: host_name(violations, &self.host) }
    }
}

impl HostRequest for v1::ReportProviderRequest {
    fn pool_and_actor(&self) -> (&str, &str) {
        (&self.pool, "")
    }

    fn action(&self, violations: &mut Violations) -> HostAction {
        if self.host.is_empty() {
            let error = violations.text("error", &self.error, limits::REASON_MAX);
            return HostAction::ReportProvider { error: Some(error).filter(|error| !error.is_empty()) };
        }
        let error = violations.required_text("error", &self.error, limits::REASON_MAX);
        HostAction::FailCreation { host: host_name(violations, &self.host), error }
    }
}

impl HostRequest for v1::AdoptHostsRequest {
    fn pool_and_actor(&self) -> (&str, &str) {
        (&self.pool, &self.actor)
    }

    fn action(&self, _: &mut Violations) -> HostAction {
        HostAction::Adopt
    }
}

fn host_name(violations: &mut Violations, text: &str) -> Arc<str> {
    violations.require(name::is_id(text), "host", "must be the name of a managed host");
    text.into()
}

pub(super) fn host_rules_from_proto(violations: &mut Violations, settings: &v1::HostSettings) -> HostRules {
    let mut rules = HostRules { max: settings.max, min_idle: settings.min_idle, ..HostRules::default() };
    set_duration(violations, "hosts.idle_timeout", settings.idle_timeout.as_ref(), &mut rules.idle_timeout);
    set_duration(violations, "hosts.boot_timeout", settings.boot_timeout.as_ref(), &mut rules.boot_timeout);
    set_duration(violations, "hosts.max_wait", settings.max_wait.as_ref(), &mut rules.max_wait);
    set_duration(violations, "hosts.keep_results", settings.keep_results.as_ref(), &mut rules.keep_results);
    rules
}

pub(super) fn host_rules_to_proto(rules: &HostRules) -> v1::HostSettings {
    v1::HostSettings {
        max: rules.max,
        min_idle: rules.min_idle,
        idle_timeout: Some(duration(rules.idle_timeout)),
        boot_timeout: Some(duration(rules.boot_timeout)),
        max_wait: Some(duration(rules.max_wait)),
        // The default is left out, so that the settings can be applied again below feature level 6.
        keep_results: (rules.keep_results != HostRules::default().keep_results).then(|| duration(rules.keep_results)),
    }
}

/// Validates the fields of a `ListHosts` request in which the caller describes the hosts that it can create: their
/// number of workers and their labels. Returns `None` if `workers_per_host` is zero.
pub fn host_shape_from_proto(violations: &mut Violations, request: &v1::ListHostsRequest) -> Option<HostShape> {
    let workers = request.workers_per_host;
    let most = limits::SESSION_WORKERS_MAX;
    violations.require(workers as usize <= most, "workers_per_host", format_args!("must be at most {most}"));
    let labels = violations.labels("labels", &request.labels);
    (workers > 0).then_some(HostShape { workers, labels })
}

/// A response to `ListHosts` that still lacks the pool's demand, which is estimated without the state's lock.
pub struct HostListing<'a> {
    response: v1::ListHostsResponse,
    /// The label classes of the free workers on each host in the response.
    free_classes: Vec<ClassSet>,
    demand: DemandSnapshot<'a>,
}

impl<'a> HostListing<'a> {
    /// Reads a pool's hosts, or returns `None` if the pool does not exist. If the caller can create hosts, `shape`
    /// gives the number of workers and the labels of such a host.
    pub fn read(state: &State, pool: &PoolId, shape: Option<&'a HostShape>, now: LogTime) -> Option<Self> {
        let settings = host_rules_to_proto(&state.pool(pool)?.spec.hosts);
        let hosts = state.hosts_of(pool);
        let (hosts, free_classes) =
            hosts.map(|(name, host)| (host_to_proto(state, name, host, now), state.free_classes_of(host))).unzip();

        let response = v1::ListHostsResponse {
            header: None,
            hosts,
            fleet: Some(fleet_to_proto(state, pool, now)),
            settings: Some(settings),
            workers: Some(worker_counts_to_proto(state.pool_counts(pool)?.by_state.map(saturating_u32))),
            shortages: Vec::new(),
            outage: state.pool_outage(pool).is_some(),
        };
        Some(Self { response, free_classes, demand: state.demand_snapshot(pool, shape) })
    }

    /// Returns the response without its header.
    pub fn finish(mut self) -> v1::ListHostsResponse {
        let demand = self.demand.estimate();
        for (host, free_classes) in self.response.hosts.iter_mut().zip(&self.free_classes) {
            host.idle_for.take_if(|_| demand.wants(free_classes));
        }
        self.response.shortages = demand.shortages.into_iter().map(shortage_to_proto).collect();
        self.response
    }
}

fn host_to_proto(state: &State, name: &str, host: &Host, now: LogTime) -> v1::Host {
    let usage = state.host_usage(host);
    let age = |at: LogTime| duration(now.since(at));
    let time_left = |end: LogTime| (end > now).then(|| duration(end.since(now)));
    let host_state = match host.state {
        HostState::Starting => v1::host::State::Starting,
        HostState::Running => v1::host::State::Running,
        HostState::Draining => v1::host::State::Draining,
        HostState::Deleting => v1::host::State::Deleting,
    };

    v1::Host {
        name: name.to_owned(),
        state: host_state.into(),
        state_age: Some(age(host.since)),
        planned_workers: host.workers,
        workers: Some(worker_counts_to_proto(usage.workers)),
        agent: host.agent.as_ref().map(ToString::to_string).unwrap_or_default(),
        reason: host.reason.to_string(),
        idle_for: usage.idle_since.map(age),
        silent_for: host.silent_since.map(age),
        held: usage.is_held,
        worn_out: usage.is_worn_out,
        awaits_checks: usage.awaits_checks,
        failing: usage.is_failing,
        spent_workers: usage.spent_workers,
        unread_results: saturating_u32(usage.unread_results as u64),
        results_kept_for: usage.results_kept_until.and_then(time_left),
        connection_error: String::new(),
        blocking_workers: usage.blocking_workers,
        inspection_kept_for: usage.inspection_kept_until.and_then(time_left),
    }
}

fn fleet_to_proto(state: &State, pool: &PoolId, now: LogTime) -> v1::Fleet {
    let fleet = state.fleet(pool);
    let hex = format!("{:032x}", u128::from_be_bytes(fleet.id));
    let start = fleet.start_failure.as_ref();
    v1::Fleet {
        id: [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"),
        name_prefix: fleet.name_prefix(pool),
        etag: fleet.etag.to_string(),
        awaits_adoption: fleet.awaits_adoption,
        start_failures: fleet.failures,
        start_error: start.map(|failure| failure.error.to_string()).unwrap_or_default(),
        start_error_age: start.map(|failure| duration(now.since(failure.at))),
        checks_starts: true,
        drains_gone_machines: true,
        controller_missing: state.is_controller_missing(pool),
        provider_error: fleet.provider_failure.as_ref().map(|failure| failure.error.to_string()).unwrap_or_default(),
    }
}

/// Converts a change to a pool's managed hosts to the protobuf form in which `/log` shows commands.
pub(super) fn host_action_to_proto(action: &HostAction) -> v1::LogCommand {
    let command = |verb: &str, host: &str, reason: &str| v1::LogCommand {
        verb: verb.to_owned(),
        host: host.to_owned(),
        reason: reason.to_owned(),
        ..Default::default()
    };

    match action {
        HostAction::Add { etag, invite, .. } => {
            v1::LogCommand { etag: etag.to_string(), secret_sha256: invite.0.to_vec(), ..command("ADD", "", "") }
        }
        HostAction::Drain { host, etag, reason } => v1::LogCommand {
            etag: etag.map(|etag| etag.to_string()).unwrap_or_default(),
            ..command("DRAIN", host, reason)
        },
        HostAction::DrainKeepingResults { host, etag, reason } => v1::LogCommand {
            etag: etag.map(|etag| etag.to_string()).unwrap_or_default(),
            ..command("DRAIN_KEEPING_RESULTS", host, reason)
        },
        HostAction::DrainGone { host, etag, reason } => v1::LogCommand {
            etag: etag.map(|etag| etag.to_string()).unwrap_or_default(),
            ..command("DRAIN_GONE", host, reason)
        },
        HostAction::ReportResults { host, .. } => command("REPORT_RESULTS", host, ""),
        HostAction::CheckIn => command("CHECK_IN", "", ""),
        HostAction::Remove { host } => command("REMOVE", host, ""),
        HostAction::FailCreation { host, error } => command("FAIL_CREATION", host, error),
        HostAction::ReportProvider { error } => command("REPORT_PROVIDER", "", error.as_deref().unwrap_or_default()),
        HostAction::Adopt => command("ADOPT", "", ""),
    }
}
