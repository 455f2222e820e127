//! A pool's settings, with their defaults and allowed ranges.
//!
//! [`PoolSpec::violations`] validates the settings, and reports all violations at once. `timeouts` derives the limits
//! that a user left unset. Each change creates a new generation, and open cleaning runs keep the generation that they
//! started with.
//!
//! # Invariants
//!
//! * Every spec in the state is valid.

mod placement;
mod stored;
mod timeouts;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::model::failure_policy::{BreakerRules, Breakers, Culprit, FailureOptions, FaultRules, MaintenanceRules};
use crate::model::host::HostRules;
use crate::model::plan::{CleaningPlan, StepKind, Thresholds};
use crate::store::extensions::{Extensions, extension_fields};
use crate::time::{LogTime, Millis, Moment};
use crate::violation::{Violation, Violations};
pub use placement::{Placement, Policy};
pub use timeouts::{DerivedSteps, DerivedTimeouts, TimeoutConflict};

/// The allowed ranges of pool settings.
pub mod bounds {
    use crate::time::Millis;

    /// The shortest time to live of a lease. A shorter lease would need more than three renewals a second.
    pub const LEASE_TTL_MIN: Millis = Millis::secs(1);
    /// The longest time to live of a lease. To set a worker aside for longer without renewing a lease, an operator can
    /// drain it or hold it for inspection.
    pub(crate) const LEASE_TTL_MAX: Millis = Millis::hours(24);
    /// The highest `lease.max`. Every lease must end eventually, so that cleaning and reuse limits take effect.
    pub(crate) const LEASE_MAX_MAX: Millis = Millis::hours(24 * 30);
    /// The time within which a client must claim the lease granted to its queued request, by renewing it.
    pub(crate) const CLAIM: Millis = Millis::secs(10);
    /// The longest `stop_grace`, after which a process that ignores SIGTERM is killed.
    pub(crate) const STOP_GRACE_MAX: Millis = Millis::mins(10);
    /// The shortest deadline for a stage of a cleaning run, which must cover a round trip to the agent.
    pub(crate) const CLEANING_DEADLINE_MIN: Millis = Millis(100);
    /// The longest deadline for a stage of a cleaning run, so that a lost agent is eventually noticed.
    pub const CLEANING_DEADLINE_MAX: Millis = Millis::hours(24);
    /// The highest number of cleaning attempts. More would only delay alerting an operator.
    pub const CLEANING_ATTEMPTS_MAX: u32 = 100;
    /// The longest age or retention period that a pool may set.
    pub(crate) const AGE_MAX: Millis = Millis::hours(24 * 30);
    /// The smallest cache size. A smaller value could hold no cache, and probably lacks its unit.
    pub(crate) const CACHE_BYTES_MIN: u64 = 1 << 20;
    /// The highest priority that a pool may allow.
    pub const PRIORITY_MAX: u32 = 1_000;
}

/// The settings of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolSpec {
    /// A free-form description of the pool.
    pub description: String,
    /// The settings for ordering queued requests, choosing workers and keeping caches.
    pub placement: Placement,
    /// The highest priority of an acquire request. Higher priorities are capped to this.
    pub priority_max: u32,
    /// The lease durations.
    pub lease: LeaseRules,
    /// The deadlines, attempts and backoff of cleaning runs.
    pub cleaning: CleaningRules,
    /// The steps and probes of a cleaning run.
    pub plan: CleaningPlan,
    /// The health thresholds that a worker must meet.
    pub thresholds: Thresholds,
    /// How recently a worker must have been reported clean in order to become Available. A worker whose report is older
    /// is cleaned again.
    pub ready_max_age: Millis,
    /// How long a worker may stay free before it is checked again, or `None` for no idle checks.
    pub idle_check: Option<Millis>,
    /// The settings for retrying workers that are in Maintenance.
    pub maintenance: MaintenanceRules,
    /// The limits on how long and how often a worker is reused.
    pub reuse: ReuseRules,
    /// How long a worker may stay Lost, Retired or held for an operator's inspection.
    pub retention: RetentionRules,
    /// The settings for blocking job keys and quarantining workers.
    pub faults: FaultRules,
    /// The settings for the circuit breakers of probes and steps.
    pub breaker: BreakerRules,
    /// Whether failing health probes can be suspended, and whether jobs can take workers out of service.
    pub failure_options: FailureOptions,
    /// The settings for adding and removing hosts.
    pub hosts: HostRules,
    /// The fields that were added after release 0.4.0.
    pub extensions: Extensions<PoolSpecExtensions>,
}

extension_fields! {
    /// The fields that [`PoolSpec`] has gained.
    PoolSpecExtensions {
        /// The settings as the pool's owner gave them. See [`PoolSpec::given_settings`].
        1 => given: Option<Vec<u8>>,
        /// See [`PoolSpec::has_unique_job_ids`].
        2 => unique_job_ids: bool,
        /// Whether `cleaning.wait_for_processes` is set to true.
        3 => wait_for_processes: bool,
        /// Whether `cleaning.wait_for_processes` is set to false.
        4 => ignore_processes: bool,
    }
}

/// The lease durations of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRules {
    /// The default time to live of a lease, used unless the holder asks for another.
    pub ttl: Millis,
    /// The maximum total duration of a lease, regardless of renewals.
    pub max: Millis,
}

/// The deadlines and retry settings of a pool's cleaning runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleaningRules {
    /// The time between SIGTERM and SIGKILL when a job is stopped.
    pub stop_grace: Millis,
    /// The time within which the agent must accept a run.
    pub start_within: Millis,
    /// The maximum time that a cleaning run may wait in the agent's queue.
    pub queue_max: Millis,
    /// The maximum time from the start of a run to its report.
    pub timeout: Millis,
    /// The number of cleaning attempts before the worker goes to Maintenance.
    pub attempts: u32,
    /// The delay before the second attempt. It doubles with each further attempt.
    pub backoff: Millis,
    /// The maximum delay between attempts.
    pub backoff_max: Millis,
}

/// The limits on a worker's reuse, which are checked when a clean worker would become Ready.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReuseRules {
    /// The number of leases after which a worker is retired with the reason `Spent`.
    pub max_uses: Option<u64>,
    /// The time since registration after which a worker is retired with the reason `Spent`.
    pub max_age: Option<Millis>,
}

/// The settings for how long a worker may stay Lost, Retired or held for an operator's inspection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRules {
    /// The time after which a Lost worker is retired.
    pub lost: Millis,
    /// The time after which a Retired worker is deleted.
    pub retired: Millis,
    /// The time after which a worker that is held for inspection is cleaned and returned to service.
    pub hold_max_age: Millis,
}

/// The stored record of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The pool's name.
    pub id: crate::id::PoolId,
    /// The pool's current settings.
    pub spec: Arc<PoolSpec>,
    /// The version number of the pool's settings and cleaning plan, which also serves as the etag. It starts at 1, or
    /// higher in a restored cluster.
    pub generation: u64,
    /// The moment at which the pool was created.
    pub created: Moment,
    /// Whether queued requests still match Available workers, because a log entry reached its limit on new leases. The
    /// leader's reconciler (`due`) then proposes another entry to serve them.
    pub grants_pending: bool,
    /// The name of the caller that deleted the pool, if it is being deleted. The pool then refuses all requests, and
    /// its rows are removed in batches.
    pub closed: Option<Arc<str>>,
    /// The circuit breakers of the pool's probes and steps.
    pub breakers: Breakers,
    /// The number to assign to the next label class, which is a group of workers with identical labels.
    pub classes_made: u32,
    /// The number of times that the placement policy has changed.
    pub policy_changes: u32,
}

impl Default for PoolSpec {
    fn default() -> Self {
        Self {
            description: String::new(),
            placement: Placement::default(),
            priority_max: 10,
            lease: LeaseRules { ttl: Millis::secs(30), max: Millis::hours(24) },
            cleaning: CleaningRules {
                stop_grace: Millis::secs(5),
                start_within: Millis::secs(60),
                queue_max: Millis::mins(15),
                timeout: Millis::secs(60),
                attempts: 3,
                backoff: Millis::secs(1),
                backoff_max: Millis::secs(30),
            },
            plan: CleaningPlan::default(),
            thresholds: Thresholds::default(),
            ready_max_age: Millis::secs(60),
            idle_check: None,
            maintenance: MaintenanceRules::default(),
            reuse: ReuseRules::default(),
            retention: RetentionRules {
                lost: Millis::hours(24),
                retired: Millis::hours(1),
                hold_max_age: Millis::hours(4),
            },
            faults: FaultRules::default(),
            breaker: BreakerRules::default(),
            failure_options: FailureOptions::default(),
            hosts: HostRules::default(),
            extensions: Extensions::default(),
        }
    }
}

impl PoolSpec {
    /// Returns the settings as the pool's owner gave them, or `None` if they were saved below feature level 7. They are
    /// an encoded message of the public protocol, which the registry never interprets.
    pub fn given_settings(&self) -> Option<&[u8]> {
        self.extensions.given.as_deref()
    }

    /// Records the settings from which this spec was resolved.
    pub fn set_given_settings(&mut self, encoded: Option<Vec<u8>>) {
        self.extensions.edit(|fields| fields.given = encoded);
    }

    /// Returns `true` if the pool refuses a job ID that the same team has used before.
    pub fn has_unique_job_ids(&self) -> bool {
        self.extensions.unique_job_ids
    }

    /// Sets whether the pool refuses a job ID that the same team has used before.
    pub fn set_unique_job_ids(&mut self, is_on: bool) {
        self.extensions.edit(|fields| fields.unique_job_ids = is_on);
    }

    /// Returns `true` if a cleaning waits while a process that started during the lease uses the pool's directories.
    /// The default depends on the cluster's feature `level`.
    pub fn waits_for_processes(&self, level: u32) -> bool {
        self.wait_for_processes_setting().unwrap_or(level >= limits::PROCESS_WAIT_LEVEL)
    }

    /// Returns the value of `cleaning.wait_for_processes`, or `None` if it is not set.
    pub fn wait_for_processes_setting(&self) -> Option<bool> {
        let fields = &self.extensions;
        (fields.wait_for_processes || fields.ignore_processes).then_some(fields.wait_for_processes)
    }

    /// Sets `cleaning.wait_for_processes`, or resets it to its default.
    pub fn set_wait_for_processes(&mut self, setting: Option<bool>) {
        self.extensions.edit(|fields| {
            fields.wait_for_processes = setting == Some(true);
            fields.ignore_processes = setting == Some(false);
        });
    }

    /// Returns the feature level that the cluster needs before this spec may enter the log.
    pub fn feature_level(&self) -> u32 {
        if self.extensions.ignore_processes {
            return limits::PROCESS_WAIT_LEVEL;
        }
        if self.has_unique_job_ids() || self.extensions.wait_for_processes {
            return limits::OWN_SCHEDULER_LEVEL;
        }
        if !self.extensions.is_empty() {
            return limits::EXTENSIONS_LEVEL;
        }
        if self.hosts.keep_results != HostRules::default().keep_results {
            return limits::HOST_STATUS_LEVEL;
        }
        if self.hosts != HostRules::default() {
            return limits::HOSTS_LEVEL;
        }
        if self.failure_options != FailureOptions::default() {
            return limits::AVAILABILITY_LEVEL;
        }
        if self.plan.needs_images_level() {
            return limits::IMAGES_LEVEL;
        }
        self.placement.feature_level().max(if self.plan.root().is_some() { limits::ROOTS_LEVEL } else { 0 })
    }

    /// Validates the spec and returns all violations in field order. The result is empty if the spec is valid.
    pub fn violations(&self) -> Vec<Violation> {
        let mut violations = Violations::default();
        violations.check_at_most("priority_max", self.priority_max, bounds::PRIORITY_MAX);
        if self.placement.cache_bytes.is_some_and(|bytes| bytes < bounds::CACHE_BYTES_MIN) {
            violations.add("cache_bytes", "must be at least 1 MiB");
        }
        self.placement.sharing.validate(&mut violations);

        violations.check_within("lease.ttl", self.lease.ttl, bounds::LEASE_TTL_MIN, bounds::LEASE_TTL_MAX);
        violations.check_within("lease.max", self.lease.max, self.lease.ttl, bounds::LEASE_MAX_MAX);
        self.validate_cleaning(&mut violations);
        self.validate_plan(&mut violations);

        let min = Millis(1);
        violations.check_within("ready_max_age", self.ready_max_age, min, bounds::AGE_MAX);
        if let Some(idle_check) = self.idle_check {
            violations.check_within("idle_check", idle_check, Millis::secs(1), bounds::AGE_MAX);
        }

        self.maintenance.validate(&mut violations);
        if self.reuse.max_uses == Some(0) {
            violations.add("reuse.max_uses", "must be at least 1");
        }
        if let Some(max_age) = self.reuse.max_age {
            violations.check_within("reuse.max_age", max_age, Millis::secs(1), Millis::hours(24 * 3650));
        }

        violations.check_within("retention.lost", self.retention.lost, min, bounds::AGE_MAX);
        violations.check_within("retention.retired", self.retention.retired, min, bounds::AGE_MAX);
        violations.check_within("retention.hold_max_age", self.retention.hold_max_age, min, bounds::AGE_MAX);
        self.faults.validate(&mut violations);
        self.breaker.validate(&mut violations);
        self.hosts.validate(&mut violations);
        violations.0
    }

    fn validate_cleaning(&self, violations: &mut Violations) {
        let rules = &self.cleaning;
        let min = bounds::CLEANING_DEADLINE_MIN;
        let max = bounds::CLEANING_DEADLINE_MAX;
        violations.check_within("cleaning.stop_grace", rules.stop_grace, Millis(0), bounds::STOP_GRACE_MAX);
        violations.check_within("cleaning.start_within", rules.start_within, min, max);
        violations.check_within("cleaning.queue_max", rules.queue_max, min, max);
        violations.check_within("cleaning.timeout", rules.timeout, min, max);
        if rules.attempts == 0 {
            violations.add("cleaning.attempts", "must be at least 1");
        }
        violations.check_at_most("cleaning.attempts", rules.attempts, bounds::CLEANING_ATTEMPTS_MAX);
        violations.check_within("cleaning.backoff", rules.backoff, Millis(0), max);
        violations.check_within("cleaning.backoff_max", rules.backoff_max, rules.backoff, max);
    }

    fn validate_plan(&self, violations: &mut Violations) {
        let plan = &self.plan;
        if plan.steps.is_empty() {
            violations.add("plan.steps", "must not be empty");
        }
        violations.check_at_most("plan.steps", plan.steps.len(), limits::PLAN_STEPS_MAX);
        violations.check_at_most("plan.probes", plan.probes.len(), limits::PLAN_STEPS_MAX);

        if !plan.steps.iter().any(|step| step.kind == StepKind::Stop && step.from_attempt <= 1) {
            violations.add("plan.steps", "must have a stop step in every run");
        }
        if plan.steps.iter().any(|step| step.from_attempt > bounds::CLEANING_ATTEMPTS_MAX) {
            let max = bounds::CLEANING_ATTEMPTS_MAX;
            violations.add("plan.steps", format!("must have a from_attempt of at most {max}"));
        }

        let steps = plan.steps.iter().map(|step| &step.name);
        for (path, names) in [("plan.steps", steps.collect::<Vec<_>>()), ("plan.probes", self.probe_names())] {
            let mut sorted = names.clone();
            sorted.sort();
            sorted.dedup();
            if sorted.len() < names.len() {
                violations.add(path, "must have distinct names");
            }
            if sorted.iter().any(|name| name.is_empty() || name.len() > 63) {
                violations.add(path, "must have names of 1 to 63 bytes");
            }
        }

        if plan.budget() >= self.cleaning.timeout {
            let sum = plan.budget();
            let max = self.cleaning.timeout;
            let why = format!("must take less than cleaning.timeout, {max}, but timeouts and retries add up to {sum}");
            violations.add("plan.steps", why);
        }
        self.validate_checks(violations);
    }

    fn validate_checks(&self, violations: &mut Violations) {
        let plan = &self.plan;
        let check = self.plan.check_timeout;
        let fits = Millis(plan.budget().0.saturating_add(check.0)) < self.cleaning.timeout;
        // Steps that exceed the timeout on their own have already been reported.
        if check == Millis(0) || (!fits && plan.budget() < self.cleaning.timeout) {
            violations
                .add("plan.check_timeout", "must be above zero, and with the steps' timeouts below cleaning.timeout");
        }
        let delays = plan.probes.iter().map(|probe| probe.initial_delay.0).fold(0, u64::saturating_add);
        if delays >= check.0.max(1) {
            violations.add(
                "plan.probes",
                format!("must start within {check}, but initial delays add up to {}", Millis(delays)),
            );
        }
        let margin = self.thresholds.recovery_margin_permille;
        violations.check_at_most(
            "thresholds.recovery_margin_permille",
            margin,
            crate::model::failure_policy::bounds::RECOVERY_MARGIN_MAX,
        );
    }

    fn probe_names(&self) -> Vec<&Arc<str>> {
        self.plan.probes.iter().map(|probe| &probe.name).collect()
    }
}

impl Pool {
    /// Returns the suspended probes, each with the time at which it was suspended.
    pub fn suspended_probes(&self) -> impl Iterator<Item = (&Arc<str>, LogTime)> {
        self.breakers.iter().filter_map(|(culprit, breaker)| match culprit {
            Culprit::Probe(name) => breaker.open_since.map(|since| (name, since)),
            Culprit::Step(_) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        assert_eq!(PoolSpec::default().violations(), vec![]);
    }

    #[test]
    fn all_violations_are_reported_together() {
        let mut spec = PoolSpec::default();
        spec.lease.ttl = Millis(1);
        spec.cleaning.attempts = 0;
        spec.plan.steps.clear();
        let fields: Vec<_> = spec.violations().into_iter().map(|violation| violation.field).collect();
        assert_eq!(fields, ["lease.ttl", "cleaning.attempts", "plan.steps", "plan.steps"]);
    }
}
