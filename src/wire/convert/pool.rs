//! Converts pool requests, pool settings and worker counts to and from protobuf.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use remuda_registry::failure_policy::{BreakerRules, MaintenanceRules};
use remuda_registry::host::HostRules;
use remuda_registry::pool::{Policy, Pool, PoolSpec};
use remuda_registry::selector::Selector;
use remuda_registry::{Command, Millis, PoolId};
use serde::Serialize;

use super::{
    Violations, duration, failure_policy, folders, health, host, limits, plan, root, sharing, step_parameters,
};
use crate::pool_settings::{self, Resolved, Rules, default_plan, timeouts};
use crate::{mask, name, v1};

/// The fully qualified protobuf name of the pool settings message.
pub(crate) const POOL_SPEC_MESSAGE: &str = "remuda.v1.PoolSpec";

/// Validates a `CreatePool` request, and returns the pool's ID, its settings and the actor who made the request.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn create_pool_from_proto(request: &v1::CreatePoolRequest) -> Result<(PoolId, Resolved, Arc<str>), Violations> {
    let mut found = Violations::default();
    let pool = found.take("pool_id", name::pool_id(&request.pool_id));
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    let resolved = pool_settings::create(request.spec.as_ref().unwrap_or(&v1::PoolSpec::default()));
    let resolved = resolved.map_err(|mut more| found.0.append(&mut more.0)).ok();
    found.finish(pool.zip(resolved).map(|(pool, resolved)| (pool, resolved, actor)))
}

/// Validates a `DeletePool` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn delete_pool_from_proto(request: &v1::DeletePoolRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let pool = found.take("name", name::pool(&request.name));
    let etag = found.etag("etag", &request.etag);
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    found.finish(pool.map(|pool| Command::DeletePool { pool, etag, actor }))
}

/// An `UpdatePool` request before it is merged with the pool's settings. Retries are identified by this value, so they
/// still match if the pool has changed in the meantime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Update {
    /// The pool to update.
    pub pool: PoolId,
    /// The etag that the pool must have, if the request gave one.
    pub etag: Option<u64>,
    /// The person or program that made the request.
    pub actor: Arc<str>,
    /// The paths of the fields to update. An empty set means all fields.
    pub mask: BTreeSet<String>,
    /// A protobuf-encoded `PoolSpec` that holds the new values of the fields to update, with all other fields at their
    /// defaults.
    fields: Vec<u8>,
}

/// Validates an `UpdatePool` request.
///
/// # Errors
/// Returns a violation for every invalid field. If the request is otherwise valid, its settings are not checked
/// until [`pool_settings::update`] is called.
pub fn update_pool_from_proto(request: &v1::UpdatePoolRequest) -> Result<Update, Violations> {
    let mut found = Violations::default();
    let given = request.pool.clone().unwrap_or_default();
    let pool = found.take("pool.name", name::pool(&given.name));
    let etag = found.etag("pool.etag", &given.etag);
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    let mask = update_mask_paths(request);
    for path in &mask {
        let known = mask::is_path(POOL_SPEC_MESSAGE, path);
        found.require(known, "update_mask", format_args!("{path:?} is not a field of `spec` or of a message in it"));
    }
    let spec = given.spec.unwrap_or_default();
    if !found.0.is_empty() {
        // The settings are normally validated after merging. If the request is already invalid, check them now so
        // that all problems are reported together.
        pool_spec_from_proto(&mut found, "pool.spec", &spec, Rules::Current);
    }
    let fields = if mask.is_empty() {
        spec.encode_to_vec()
    } else {
        mask::copy_fields(POOL_SPEC_MESSAGE, &spec, &v1::PoolSpec::default(), mask.iter()).encode_to_vec()
    };
    found.finish(pool.map(|pool| Update { pool, etag, actor, mask, fields }))
}

/// Returns the paths in a request's update mask. An empty set means that all fields are updated.
pub(crate) fn update_mask_paths(request: &v1::UpdatePoolRequest) -> BTreeSet<String> {
    let paths: BTreeSet<String> = request.update_mask.iter().flat_map(|mask| mask.paths.iter().cloned()).collect();
    if paths.contains("*") { BTreeSet::new() } else { paths }
}

/// Validates and converts the settings of a pool.
pub(crate) fn pool_spec_from_proto(
    violations: &mut Violations,
    field: &str,
    spec: &v1::PoolSpec,
    rules: Rules,
) -> PoolSpec {
    let mut made = PoolSpec::default();
    let mut part = Violations::default();
    made.description = part.text("description", &spec.description, limits::DESCRIPTION_MAX).to_string();
    made.placement.cache_bytes = Some(spec.cache_bytes).filter(|bytes| *bytes > 0);
    let allows_images = spec.root.as_ref().is_some_and(|root| !root.allowed_images.is_empty());
    match v1::Choice::try_from(spec.choice) {
        Ok(v1::Choice::Unspecified) if spec.cache_bytes > 0 || allows_images => made.placement.policy = Policy::Warm,
        Ok(v1::Choice::Unspecified | v1::Choice::LeastRecentlyUsed) => {
            made.placement.policy = Policy::LeastRecentlyUsed
        }
        Ok(v1::Choice::MostRecentlyUsed) => made.placement.policy = Policy::MostRecentlyUsed,
        Ok(v1::Choice::LeastUsed) => made.placement.policy = Policy::LeastUsed,
        Ok(v1::Choice::Warm) => made.placement.policy = Policy::Warm,
        Err(_) => part.add("choice", "must be a worker selection policy that this version supports"),
    }
    made.placement.sharing = sharing::sharing_settings_from_proto(&mut part, spec);
    made.priority_max = spec.priority_max;
    set_duration(&mut part, "ready_max_age", spec.ready_max_age.as_ref(), &mut made.ready_max_age);
    made.idle_check = part.duration("idle_check", spec.idle_check.as_ref());
    made.reuse.max_uses = Some(spec.max_uses).filter(|uses| *uses > 0);
    made.reuse.max_age = part.duration("max_age", spec.max_age.as_ref());
    if let Some(lease) = &spec.lease {
        set_duration(&mut part, "lease.ttl", lease.ttl.as_ref(), &mut made.lease.ttl);
        set_duration(&mut part, "lease.max", lease.max.as_ref(), &mut made.lease.max);
        set_duration(&mut part, "lease.stop_grace", lease.stop_grace.as_ref(), &mut made.cleaning.stop_grace);
        made.set_unique_job_ids(lease.unique_job_ids);
        if lease.ttl.is_none() {
            made.lease.ttl = made.lease.max.clamp(remuda_registry::pool::bounds::LEASE_TTL_MIN, made.lease.ttl);
        }
    }
    let parameters = spec.root.as_ref().and_then(|given| root::root_parameters_from_proto(&mut part, given));
    let fresh = spec.root.as_ref().filter(|_| parameters.is_some());
    cleaning_from_proto(
        &mut part,
        spec.cleaning.as_ref().unwrap_or(&v1::CleaningSettings::default()),
        fresh,
        &mut made,
    );
    root::set_root_step_parameters(&mut part, &mut made.plan.steps, parameters);
    if spec.cache_bytes > 0 && fresh.is_some_and(|root| root.size_bytes > 0) {
        part.add(
            "root.size_bytes",
            "cannot be combined with `cache_bytes`: caches are stored outside the lease's size-limited disk",
        );
    }
    if spec.cache_bytes > 0 && made.plan.steps.iter().any(step_parameters::limits_disk_growth) {
        part.add(
            "cache_bytes",
            "increases disk usage between jobs, so it cannot be combined with `growth_bytes` or `growth_inodes`",
        );
    }
    health::health_from_proto(&mut part, spec.health.as_ref().unwrap_or(&v1::HealthSettings::default()), &mut made);
    if let Some(given) = &spec.maintenance {
        maintenance_from_proto(&mut part, given, &mut made.maintenance);
    }
    if let Some(kept) = &spec.retention {
        set_duration(&mut part, "retention.lost", kept.lost.as_ref(), &mut made.retention.lost);
        set_duration(&mut part, "retention.retired", kept.retired.as_ref(), &mut made.retention.retired);
        set_duration(&mut part, "retention.hold_max_age", kept.hold_max_age.as_ref(), &mut made.retention.hold_max_age);
    }
    made.hosts = host::host_rules_from_proto(&mut part, &spec.hosts.unwrap_or_default());
    made.faults = failure_policy::fault_rules_from_proto(&mut part, spec.faults.as_ref());
    made.failure_options = failure_policy::failure_options_from_proto(spec);
    made.breaker = breaker_from_proto(&mut part, spec.breaker.unwrap_or_default());

    timeouts::derive_unset_timeouts(&mut part, spec, rules, &mut made);
    if rules == Rules::Current {
        pool_settings::given::store(spec, &mut made);
    }

    let reported_fields: BTreeSet<String> = part.0.iter().map(|violation| violation.field.clone()).collect();
    for violation in made.violations() {
        let path = proto_field_path(&violation.field);
        if !reported_fields.contains(path) {
            part.add(path, violation.why);
        }
    }
    violations.add_nested(field, part);
    made
}

pub(crate) fn breaker_from_proto(violations: &mut Violations, settings: v1::BreakerSettings) -> BreakerRules {
    let default = BreakerRules::default();
    BreakerRules {
        share_permille: settings.share_permille.unwrap_or(default.share_permille),
        workers: settings.workers.unwrap_or(default.workers),
        window: violations.duration("breaker.window", settings.window.as_ref()).unwrap_or(default.window),
    }
}

/// Maps the registry's path for a setting to its path in the protobuf message.
fn proto_field_path(field: &str) -> &str {
    match field {
        "cleaning.stop_grace" => "lease.stop_grace",
        "plan.steps" => "cleaning.steps",
        "plan.probes" => "health.probes",
        "plan.check_timeout" => "health.check_timeout",
        "thresholds.recovery_margin_permille" => "health.recovery_margin_permille",
        "plan.folders" => "cleaning.folders",
        "reuse.max_uses" => "max_uses",
        "reuse.max_age" => "max_age",
        other => other,
    }
}

pub(super) fn set_duration(
    violations: &mut Violations,
    field: &str,
    given: Option<&prost_types::Duration>,
    target: &mut Millis,
) {
    if let Some(millis) = violations.duration(field, given) {
        *target = millis;
    }
}

fn cleaning_from_proto(
    violations: &mut Violations,
    cleaning: &v1::CleaningSettings,
    root: Option<&v1::RootSettings>,
    spec: &mut PoolSpec,
) {
    let rules = &mut spec.cleaning;
    set_duration(violations, "cleaning.start_within", cleaning.start_within.as_ref(), &mut rules.start_within);
    set_duration(violations, "cleaning.queue_max", cleaning.queue_max.as_ref(), &mut rules.queue_max);
    set_duration(violations, "cleaning.timeout", cleaning.timeout.as_ref(), &mut rules.timeout);
    set_duration(violations, "cleaning.backoff", cleaning.backoff.as_ref(), &mut rules.backoff);
    set_duration(violations, "cleaning.backoff_max", cleaning.backoff_max.as_ref(), &mut rules.backoff_max);
    if cleaning.backoff_max.is_none() {
        rules.backoff_max = rules.backoff_max.max(rules.backoff);
    } else if cleaning.backoff.is_none() {
        rules.backoff = rules.backoff.min(rules.backoff_max);
    }
    if cleaning.attempts > 0 {
        rules.attempts = cleaning.attempts;
    }
    let default_steps = default_plan::build_default_cleaning_steps(violations, cleaning, root);
    if cleaning.steps.is_empty() {
        spec.plan.steps = default_steps;
    } else {
        let mut steps = cleaning.steps.clone();
        for step in steps.iter_mut().filter(|step| step.kind() == v1::step::Kind::Root && cleaning.timeout.is_none()) {
            step.timeout = step.timeout.or(root.map(default_plan::root_step_timeout));
        }
        spec.plan.steps = plan::steps_from_proto(violations, "cleaning.steps", &steps);

        let fields = [
            ("cleaning.hooks", cleaning.hooks.is_some()),
            ("cleaning.reset", cleaning.reset.is_some()),
            ("cleaning.baseline", cleaning.baseline.is_some()),
        ];
        let is_default_plan = default_plan::matches_default_steps(&spec.plan.steps, &default_steps);
        for (field, _) in fields.iter().filter(|(_, given)| *given && !is_default_plan) {
            violations.add(*field, "changes the default plan, so it cannot be combined with `steps`");
        }
    }
    spec.plan.folders = folders::directories_from_proto(violations, "cleaning.folders", &cleaning.folders);
    spec.set_wait_for_processes(cleaning.wait_for_processes);
}

fn maintenance_from_proto(
    violations: &mut Violations,
    settings: &v1::MaintenanceSettings,
    rules: &mut MaintenanceRules,
) {
    set_duration(violations, "maintenance.retry_after", settings.retry_after.as_ref(), &mut rules.retry_after);
    set_duration(
        violations,
        "maintenance.retry_after_max",
        settings.retry_after_max.as_ref(),
        &mut rules.retry_after_max,
    );
    if settings.retry_after_max.is_none() {
        rules.retry_after_max = rules.retry_after_max.max(rules.retry_after);
    } else if settings.retry_after.is_none() {
        rules.retry_after = rules.retry_after_max.clamp(Millis(1), rules.retry_after);
    }
    rules.retries = settings.retries.unwrap_or(rules.retries);
    rules.probation = settings.probation.unwrap_or(rules.probation);
    rules.flaps = settings.flaps.unwrap_or(rules.flaps);
    set_duration(violations, "maintenance.flap_window", settings.flap_window.as_ref(), &mut rules.flap_window);
}

/// Converts a pool's settings to protobuf, with all defaults filled in.
pub fn pool_spec_to_proto(spec: &PoolSpec) -> v1::PoolSpec {
    let choice = match spec.placement.policy {
        Policy::LeastRecentlyUsed => v1::Choice::LeastRecentlyUsed,
        Policy::MostRecentlyUsed => v1::Choice::MostRecentlyUsed,
        Policy::LeastUsed => v1::Choice::LeastUsed,
        Policy::Warm => v1::Choice::Warm,
    };
    let rules = &spec.cleaning;
    let plan_settings = default_plan::default_plan_settings_to_proto(spec).unwrap_or_default();

    v1::PoolSpec {
        description: spec.description.clone(),
        choice: choice.into(),
        lease: Some(v1::LeaseSettings {
            ttl: Some(duration(spec.lease.ttl)),
            max: Some(duration(spec.lease.max)),
            stop_grace: Some(duration(rules.stop_grace)),
            unique_job_ids: spec.has_unique_job_ids(),
        }),
        cleaning: Some(v1::CleaningSettings {
            start_within: Some(duration(rules.start_within)),
            queue_max: Some(duration(rules.queue_max)),
            timeout: Some(duration(rules.timeout)),
            attempts: rules.attempts,
            backoff: Some(duration(rules.backoff)),
            backoff_max: Some(duration(rules.backoff_max)),
            steps: plan::steps_to_proto(&spec.plan.steps),
            folders: spec.plan.folders.clone(),
            wait_for_processes: Some(spec.waits_for_processes(remuda_registry::limits::FEATURE_LEVEL)),
            hooks: plan_settings.hooks,
            reset: plan_settings.reset,
            baseline: plan_settings.baseline,
        }),
        health: Some(health::health_to_proto(spec)),
        ready_max_age: Some(duration(spec.ready_max_age)),
        idle_check: spec.idle_check.map(duration),
        max_uses: spec.reuse.max_uses.unwrap_or(0),
        max_age: spec.reuse.max_age.map(duration),
        priority_max: spec.priority_max,
        cache_bytes: spec.placement.cache_bytes.unwrap_or(0),
        root: root::root_settings_to_proto(&spec.plan),
        share_by: spec.placement.sharing.share_by.as_deref().unwrap_or_default().to_owned(),
        make_way: spec.placement.sharing.make_way.as_ref().map(Selector::typed).unwrap_or_default(),
        limits: spec.placement.sharing.limits.iter().map(sharing::limit_to_proto).collect(),
        // Leaving out the defaults keeps a pool's settings acceptable to earlier releases.
        hosts: (spec.hosts != HostRules::default()).then(|| host::host_rules_to_proto(&spec.hosts)),
        maintenance: Some(v1::MaintenanceSettings {
            retry_after: Some(duration(spec.maintenance.retry_after)),
            retry_after_max: Some(duration(spec.maintenance.retry_after_max)),
            retries: Some(spec.maintenance.retries),
            probation: Some(spec.maintenance.probation),
            flaps: Some(spec.maintenance.flaps),
            flap_window: Some(duration(spec.maintenance.flap_window)),
        }),
        retention: Some(v1::RetentionSettings {
            lost: Some(duration(spec.retention.lost)),
            retired: Some(duration(spec.retention.retired)),
            hold_max_age: Some(duration(spec.retention.hold_max_age)),
        }),
        faults: Some(failure_policy::fault_rules_to_proto(&spec.faults, spec.failure_options)),
        breaker: Some(v1::BreakerSettings {
            share_permille: Some(spec.breaker.share_permille),
            workers: Some(spec.breaker.workers),
            window: Some(duration(spec.breaker.window)),
            suspend_probes: Some(!spec.failure_options.never_suspend_probes),
        }),
    }
}

/// Converts worker counts to protobuf. `by_state` is in the order of
/// [`StateKind::ALL`](remuda_registry::worker::StateKind::ALL).
pub fn worker_counts_to_proto(by_state: [u32; 7]) -> v1::WorkerCounts {
    let [cleaning, ready, available, busy, maintenance, lost, retired] = by_state;
    v1::WorkerCounts { cleaning, ready, available, busy, maintenance, lost, retired }
}

/// Converts a pool to protobuf, along with its worker counts and the number of waiting acquires.
pub fn pool_to_proto(pool: &Pool, by_state: [u32; 7], waiting: u32) -> v1::Pool {
    v1::Pool {
        name: name::pool_name(&pool.id),
        etag: pool.generation.to_string(),
        workers: Some(worker_counts_to_proto(by_state)),
        waiting,
        generation: pool.generation,
        suspended_probes: failure_policy::suspended_probes_to_proto(pool),
        ..pool_settings::to_proto(&pool.spec)
    }
}
