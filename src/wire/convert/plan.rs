//! Converts cleaning plans, health probes and cleaning receipts (agents' reports of the results) to and from protobuf.

use std::sync::Arc;

use remuda_registry::Millis;
use remuda_registry::plan::{
    CheckReceipt, Evidence, Measures, PlanStep, PostCondition, Probe, ProbeAction, Receipt, StepKind, StepOutcome,
    StepReceipt,
};
use remuda_registry::worker::Cleaning;

use super::step_parameters::{self, validate_command};
use super::{Violations, duration, failure_policy, health, limits, root};
use crate::{placeholders, v1};

/// The default timeout of a cleaning step.
const DEFAULT_STEP_TIMEOUT: Millis = Millis::secs(10);
/// The time within which an agent's regular heartbeats are sure to report its progress in cleaning a worker. It is
/// three times the longest heartbeat interval.
const HEARTBEAT_ALLOWANCE: Millis = Millis::secs(30);
/// The maximum number of bytes of diagnostic text kept for each cleaning step or health probe in an agent's report.
const MAX_STEP_EVIDENCE_BYTES: usize = 1_024;

/// The version of a pool's settings that applies to a cleaning run or a lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrozenPlan<'a> {
    /// The pool's settings.
    pub spec: &'a remuda_registry::pool::PoolSpec,
    /// The generation (version number) of the settings.
    pub generation: u64,
}

/// Validates and converts the cleaning steps in a pool's settings.
pub(super) fn steps_from_proto(violations: &mut Violations, field: &str, steps: &[v1::Step]) -> Vec<PlanStep> {
    steps
        .iter()
        .enumerate()
        .filter_map(|(at, step)| step_from_proto(violations, &format!("{field}[{at}]"), step))
        .collect()
}

/// Validates and converts one cleaning step, reporting violations under `field`. Returns `None` if the kind of step is
/// unknown.
pub(crate) fn step_from_proto(violations: &mut Violations, field: &str, step: &v1::Step) -> Option<PlanStep> {
    violations.require(
        is_valid_name(&step.name),
        format_args!("{field}.name"),
        "must have the form [a-z][a-z0-9-]{0,30}",
    );
    violations.require(step.retries <= 10, format_args!("{field}.retries"), "must be at most 10");
    let max_attempt = remuda_registry::pool::bounds::CLEANING_ATTEMPTS_MAX;
    violations.require(step.from_attempt <= max_attempt, format_args!("{field}.from_attempt"), "must be at most 100");

    let timeout =
        violations.duration(format_args!("{field}.timeout"), step.timeout.as_ref()).unwrap_or(DEFAULT_STEP_TIMEOUT);
    violations.require(timeout > Millis(0), format_args!("{field}.timeout"), "must be above zero");

    let (kind, post_condition) = match step.kind() {
        v1::step::Kind::Stop => (StepKind::Stop, PostCondition::NoProcesses),
        v1::step::Kind::Strays => (StepKind::Strays, PostCondition::NoProcesses),
        v1::step::Kind::Mounts => (StepKind::Mounts, PostCondition::NoMounts),
        v1::step::Kind::Files => (StepKind::Files, PostCondition::NoFiles),
        v1::step::Kind::Temp => (StepKind::Temp, PostCondition::NoFiles),
        v1::step::Kind::Hook => (StepKind::Hook, PostCondition::ExitZero),
        v1::step::Kind::Ipc => (StepKind::Ipc, PostCondition::NoObjects),
        v1::step::Kind::Sockets => (StepKind::Sockets, PostCondition::NoListeners),
        v1::step::Kind::Reset => (StepKind::Reset, PostCondition::ExitZero),
        v1::step::Kind::Baseline => (StepKind::Baseline, PostCondition::MatchesBaseline),
        v1::step::Kind::Root => (StepKind::Root, PostCondition::RootMade),
        v1::step::Kind::Unspecified | v1::step::Kind::RootV2 => {
            violations.add(format!("{field}.kind"), "must be a step kind that this version supports");
            return None;
        }
    };

    let (post_condition, parameters) =
        step_parameters::parameters_from_proto(violations, field, step, &kind, post_condition);
    let name = Arc::from(step.name.as_str());
    let retries = step.retries;
    Some(PlanStep { name, kind, timeout, retries, from_attempt: step.from_attempt, post_condition, parameters })
}

/// Returns `true` if `name` is a valid name for a step, probe or hook: `[a-z][a-z0-9-]{0,30}`.
fn is_valid_name(name: &str) -> bool {
    let bytes = name.as_bytes();
    (1..=31).contains(&bytes.len())
        && bytes[0].is_ascii_lowercase()
        && bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-')
}

/// Converts cleaning steps to their protobuf form.
pub(crate) fn steps_to_proto(steps: &[PlanStep]) -> Vec<v1::Step> {
    let out = |step: &PlanStep| {
        let (command, webhook, baseline) = step_parameters::parameters_to_proto(step);
        let name = step.name.to_string();
        let kind = step_kind_to_proto(&step.kind).into();
        let timeout = Some(duration(step.timeout));
        let retries = step.retries;
        v1::Step { name, kind, timeout, retries, command, webhook, baseline, from_attempt: step.from_attempt }
    };
    steps.iter().map(out).collect()
}

fn step_kind_to_proto(kind: &StepKind) -> v1::step::Kind {
    match kind {
        StepKind::Stop => v1::step::Kind::Stop,
        StepKind::Strays => v1::step::Kind::Strays,
        StepKind::Mounts => v1::step::Kind::Mounts,
        StepKind::Files => v1::step::Kind::Files,
        StepKind::Temp => v1::step::Kind::Temp,
        StepKind::Hook => v1::step::Kind::Hook,
        StepKind::Ipc => v1::step::Kind::Ipc,
        StepKind::Sockets => v1::step::Kind::Sockets,
        StepKind::Reset => v1::step::Kind::Reset,
        StepKind::Baseline => v1::step::Kind::Baseline,
        StepKind::Root => v1::step::Kind::Root,
        // No release creates this kind of step yet. An agent reports any step that it does not recognize as failed.
        StepKind::Other(_) => v1::step::Kind::Unspecified,
    }
}

/// Builds the checks that an agent keeps running on a pool's idle workers at this feature `level`. `is_measured` says
/// whether the thresholds apply to that agent.
pub fn idle_check_to_proto(pool: &remuda_registry::pool::Pool, is_measured: bool, level: u32) -> v1::IdleCheck {
    let isolation = Some(isolation_to_proto(&pool.spec.plan, level));
    let check = v1::IdleCheck {
        pool: crate::name::pool_name(&pool.id),
        isolation,
        generation: pool.generation,
        root: root::root_settings_to_proto(&pool.spec.plan),
        ..Default::default()
    };
    if level < remuda_registry::limits::IDLE_HEALTH_LEVEL {
        return check;
    }

    let mut thresholds = health::health_to_proto(&pool.spec);
    let mut probes = std::mem::take(&mut thresholds.probes);
    mark_templates(&mut [], &mut probes);
    v1::IdleCheck {
        probes,
        thresholds: is_measured.then_some(thresholds),
        folders: pool.spec.plan.folders.clone(),
        ..check
    }
}

/// Describes the isolation that the jobs of a pool with this plan need at this feature `level`.
pub(super) fn isolation_to_proto(plan: &remuda_registry::plan::CleaningPlan, level: u32) -> v1::JobIsolation {
    v1::JobIsolation {
        enforced: level >= remuda_registry::limits::ISOLATION_LEVEL,
        guarded: plan.steps.iter().filter_map(step_parameters::guarded_paths).flatten().collect(),
        has_fresh_roots: plan.root().is_some(),
    }
}

/// Validates and converts the health probes in a pool's settings.
pub(super) fn probes_from_proto(violations: &mut Violations, field: &str, probes: &[v1::Probe]) -> Vec<Probe> {
    probes
        .iter()
        .enumerate()
        .filter_map(|(at, probe)| probe_from_proto(violations, &format!("{field}[{at}]"), probe))
        .collect()
}

fn probe_from_proto(violations: &mut Violations, field: &str, probe: &v1::Probe) -> Option<Probe> {
    violations.require(
        is_valid_name(&probe.name),
        format_args!("{field}.name"),
        "must have the form [a-z][a-z0-9-]{0,30}",
    );

    let mut time = |name: &str, value: &Option<prost_types::Duration>, default: Millis| {
        let found_or_default = violations.duration(format_args!("{field}.{name}"), value.as_ref()).unwrap_or(default);
        let fits = found_or_default <= Millis::mins(10);
        violations.require(fits, format_args!("{field}.{name}"), "must be at most ten minutes");
        found_or_default
    };

    let initial_delay = time("initial_delay", &probe.initial_delay, Millis(0));
    let period = time("period", &probe.period, Probe::DEFAULT_PERIOD);
    let is_plugin = matches!(&probe.action, Some(v1::probe::Action::Exec(exec)) if exec.plugin);
    let timeout = time("timeout", &probe.timeout, Probe::default_timeout(is_plugin));
    violations.require(timeout > Millis(0), format_args!("{field}.timeout"), "must be above zero");

    for (name, threshold) in
        [("success_threshold", probe.success_threshold), ("failure_threshold", probe.failure_threshold)]
    {
        violations.require(threshold <= 100, format_args!("{field}.{name}"), "must be at most 100");
    }

    let Some(action) = &probe.action else {
        violations.add(format!("{field}.action"), "must be one of tcp, http, exec and grpc");
        return None;
    };
    Some(Probe {
        name: Arc::from(probe.name.as_str()),
        action: probe_action_from_proto(violations, field, action),
        initial_delay,
        period,
        timeout,
        success_threshold: if probe.success_threshold == 0 { 1 } else { probe.success_threshold },
        failure_threshold: if probe.failure_threshold == 0 { 3 } else { probe.failure_threshold },
    })
}

fn probe_action_from_proto(violations: &mut Violations, field: &str, action: &v1::probe::Action) -> ProbeAction {
    let mut address = |kind: &str, host: &str, port: u32| {
        violations.require(
            (1..=65_535).contains(&port),
            format_args!("{field}.{kind}.port"),
            "must be from 1 to 65535",
        );
        let masked = placeholders::mask(host);
        let well_formed = host.len() <= 253 && !masked.contains(|c: char| c.is_whitespace() || "/@?#".contains(c));
        violations.require(well_formed, format_args!("{field}.{kind}.host"), "must be a host name or an address");
        let host = if host.is_empty() { "127.0.0.1" } else { host };
        if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    };

    match action {
        v1::probe::Action::Tcp(probe) => ProbeAction::Tcp { address: address("tcp", &probe.host, probe.port) },
        v1::probe::Action::Http(probe) => {
            let address = address("http", &probe.host, probe.port);
            let path = if probe.path.is_empty() { "/" } else { &probe.path };
            let well_formed = path.starts_with('/') && path.len() <= 2_048 && !path.contains(char::is_whitespace);
            violations.require(
                well_formed,
                format_args!("{field}.http.path"),
                "must start with / and contain no spaces",
            );
            ProbeAction::Http { url: format!("http://{address}{path}") }
        }
        v1::probe::Action::Exec(probe) => {
            validate_command(violations, &format!("{field}.exec.command"), &probe.command);
            ProbeAction::Exec { command: probe.command.clone(), plugin: probe.plugin }
        }
        v1::probe::Action::Grpc(probe) => {
            let address = address("grpc", &probe.host, probe.port);
            let fits =
                probe.service.len() <= 253 && !probe.service.contains(|c: char| c.is_whitespace() || c.is_control());
            violations.require(
                fits,
                format_args!("{field}.grpc.service"),
                "must be a service's name of at most 253 bytes",
            );
            ProbeAction::Grpc { address, service: probe.service.clone() }
        }
    }
}

/// Converts health probes to their protobuf form.
pub(super) fn probes_to_proto(probes: &[Probe]) -> Vec<v1::Probe> {
    let out = |probe: &Probe| v1::Probe {
        name: probe.name.to_string(),
        action: Some(probe_action_to_proto(&probe.action)),
        initial_delay: Some(duration(probe.initial_delay)),
        period: Some(duration(probe.period)),
        timeout: Some(duration(probe.timeout)),
        success_threshold: probe.success_threshold,
        failure_threshold: probe.failure_threshold,
    };
    probes.iter().map(out).collect()
}

fn probe_action_to_proto(action: &ProbeAction) -> v1::probe::Action {
    let split = |address: &str| {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        (host.trim_matches(['[', ']']).to_owned(), port.parse().unwrap_or(0))
    };

    match action {
        ProbeAction::Tcp { address } => {
            let (host, port) = split(address);
            v1::probe::Action::Tcp(v1::TcpProbe { host, port })
        }
        ProbeAction::Http { url } => {
            let rest = url.strip_prefix("http://").unwrap_or(url);
            // The name of an annotation may contain a slash.
            let slash = placeholders::mask(rest).find('/');
            let (address, path) = slash.map_or((rest, ""), |at| (&rest[..at], &rest[at + 1..]));
            let (host, port) = split(address);
            v1::probe::Action::Http(v1::HttpProbe { host, port, path: format!("/{path}") })
        }
        ProbeAction::Exec { command, plugin } => {
            v1::probe::Action::Exec(v1::ExecProbe { command: command.clone(), plugin: *plugin })
        }
        ProbeAction::Grpc { address, service } => {
            let (host, port) = split(address);
            v1::probe::Action::Grpc(v1::GrpcProbe { host, port, service: service.clone() })
        }
    }
}

/// Builds the steps, health probes and timeouts that an agent needs for one attempt to clean a worker (`run`). The
/// steps depend on the attempt's number. If the attempt should only stop the job and keep its files, all other steps
/// are left out.
pub(crate) fn cleaning_plan_to_proto(pool_settings: FrozenPlan<'_>, run: &Cleaning) -> v1::CleaningPlan {
    let spec = pool_settings.spec;
    let thresholds = &pool_settings.spec.thresholds;
    let plan = spec.plan.for_attempt(run.attempt, run.cause);
    let plan = if run.stop_only.is_some() { plan.stop_only() } else { plan };
    let mut steps = steps_to_proto(&plan.steps);
    let mut probes = probes_to_proto(&plan.probes);
    mark_templates(&mut steps, &mut probes);

    v1::CleaningPlan {
        version: 1,
        generation: pool_settings.generation,
        steps,
        stop_grace: Some(duration(spec.cleaning.stop_grace)),
        folders: plan.folders.clone(),
        probes,
        timeout: Some(duration(spec.cleaning.timeout)),
        check_timeout: Some(duration(plan.check_timeout)),
        wait_for_processes: false,
        starts_after_processes: false,
        lease_start_wall_ms: 0,
        isolation: None,
        report_progress_at_once: spec.cleaning.start_within.min(spec.cleaning.queue_max) < HEARTBEAT_ALLOWANCE,
        honor_probe_periods: !plan.probes.is_empty() && plan.has_time_for_probes(),
        root: root::root_settings_to_proto(&plan),
        cache_bytes: spec.placement.cache_bytes.unwrap_or(0),
        disk_free_bytes: thresholds.disk_free_bytes_min.unwrap_or(0),
        disk_free_permille: thresholds.disk_free_permille_min.unwrap_or(0),
        inodes_free_permille: thresholds.inodes_free_permille_min.unwrap_or(0),
    }
}

/// Adds the prefix `template:` to the webhook URLs and HTTP probe paths that contain `{annotation.NAME}` placeholders.
/// A custom agent that does not expand them then fails instead of sending them literally. Host and gRPC service names
/// need no prefix, because no real name contains a placeholder.
fn mark_templates(steps: &mut [v1::Step], probes: &mut [v1::Probe]) {
    for webhook in steps.iter_mut().filter_map(|step| step.webhook.as_mut()) {
        placeholders::mark_template(&mut webhook.url);
    }
    for probe in probes {
        if let Some(v1::probe::Action::Http(http)) = &mut probe.action {
            placeholders::mark_template(&mut http.path);
        }
    }
}

/// Validates and converts a cleaning receipt, an agent's report of what it observed while cleaning a worker.
pub(super) fn receipt_from_proto(violations: &mut Violations, field: &str, receipt: &v1::CleaningReceipt) -> Receipt {
    violations.require(receipt.version == 1, format_args!("{field}.version"), "must be 1");
    let most = remuda_registry::limits::PLAN_STEPS_MAX;
    violations.require(receipt.steps.len() <= most, format_args!("{field}.steps"), "must have at most 64 entries");
    violations.require(receipt.probes.len() <= most, format_args!("{field}.probes"), "must have at most 64 entries");

    let missing = &receipt.missing_capabilities;
    let fits = missing.len() <= limits::CAPABILITIES_MAX && missing.iter().all(|name| name.len() <= 256);
    violations.require(
        fits,
        format_args!("{field}.missing_capabilities"),
        "must have at most 64 entries of at most 256 bytes each",
    );

    let took = violations.duration(format_args!("{field}.took"), receipt.took.as_ref()).unwrap_or_default();
    let declared =
        failure_policy::unfit_worker_report_from_proto(violations, &format!("{field}.declared"), receipt.declared);

    let mut steps = Vec::with_capacity(receipt.steps.len());
    for (at, step) in receipt.steps.iter().enumerate() {
        violations.require(
            is_valid_name(&step.name),
            format_args!("{field}.steps[{at}].name"),
            "must have the form [a-z][a-z0-9-]{0,30}",
        );
        let took =
            violations.duration(format_args!("{field}.steps[{at}].took"), step.took.as_ref()).unwrap_or_default();
        steps.push(StepReceipt {
            name: Arc::from(step.name.as_str()),
            outcome: step_outcome_from_proto(step),
            observed: step.observed,
            tries: step.tries,
            took,
            evidence: evidence_from_proto(&step.evidence),
            removed: step.removed,
            left: step.left,
        });
    }

    let mut checks = Vec::with_capacity(receipt.probes.len());
    for (at, probe) in receipt.probes.iter().enumerate() {
        violations.require(
            is_valid_name(&probe.name),
            format_args!("{field}.probes[{at}].name"),
            "must have the form [a-z][a-z0-9-]{0,30}",
        );
        let took =
            violations.duration(format_args!("{field}.probes[{at}].took"), probe.took.as_ref()).unwrap_or_default();
        let outcome = health::probe_outcome_from_proto(probe);
        let evidence = evidence_from_proto(&probe.detail);
        checks.push(CheckReceipt { name: Arc::from(probe.name.as_str()), outcome, took, evidence });
    }

    Receipt {
        generation: receipt.generation,
        steps,
        measures: receipt.measures.as_ref().map(health::host_measurements_from_proto).unwrap_or_default(),
        checks,
        took,
        shared_residue: receipt.shared_residue,
        missing_capabilities: missing.clone(),
        declared,
    }
}

pub(super) fn evidence_from_proto(text: &str) -> Evidence {
    Evidence::new(&text[..text.floor_char_boundary(MAX_STEP_EVIDENCE_BYTES)])
}

fn step_outcome_from_proto(step: &v1::StepResult) -> StepOutcome {
    let root = step.root.as_ref().and_then(root::root_status_from_proto);
    match step.outcome() {
        v1::step_result::Outcome::Done => root.map_or(StepOutcome::Done, StepOutcome::DoneWithRoot),
        v1::step_result::Outcome::Failed | v1::step_result::Outcome::Unspecified => StepOutcome::Failed,
        v1::step_result::Outcome::TimedOut => StepOutcome::TimedOut,
        v1::step_result::Outcome::Skipped => StepOutcome::Skipped,
    }
}

fn step_outcome_to_proto(outcome: &StepOutcome) -> v1::step_result::Outcome {
    match outcome {
        StepOutcome::Done | StepOutcome::DoneWithRoot(_) => v1::step_result::Outcome::Done,
        StepOutcome::Failed | StepOutcome::Unsupported | StepOutcome::Other(_) => v1::step_result::Outcome::Failed,
        StepOutcome::TimedOut => v1::step_result::Outcome::TimedOut,
        StepOutcome::Skipped => v1::step_result::Outcome::Skipped,
    }
}

/// Converts a cleaning receipt, an agent's report of what it observed while cleaning a worker, to its protobuf form.
pub fn receipt_to_proto(receipt: &Receipt) -> v1::CleaningReceipt {
    let step = |step: &StepReceipt| v1::StepResult {
        name: step.name.to_string(),
        outcome: step_outcome_to_proto(&step.outcome).into(),
        observed: step.observed,
        took: Some(duration(step.took)),
        tries: step.tries,
        evidence: step.evidence.0.clone(),
        removed: step.removed,
        left: step.left,
        root: root::root_status_to_proto(&step.outcome),
    };

    let probe = |check: &CheckReceipt| v1::ProbeResult {
        name: check.name.to_string(),
        passed: check.passed(),
        outcome: health::probe_outcome_to_proto(check.outcome).into(),
        took: Some(duration(check.took)),
        detail: check.evidence.0.clone(),
    };

    v1::CleaningReceipt {
        version: 1,
        generation: receipt.generation,
        steps: receipt.steps.iter().map(step).collect(),
        // Omit the measurements if none were taken, because zeros would look like real values.
        measures: (receipt.measures != Measures::default())
            .then(|| health::host_measurements_to_proto(&receipt.measures)),
        probes: receipt.checks.iter().map(probe).collect(),
        took: Some(duration(receipt.took)),
        missing_capabilities: receipt.missing_capabilities.clone(),
        declared: failure_policy::declaration_to_proto(receipt.declared).into(),
        shared_residue: receipt.shared_residue,
    }
}
