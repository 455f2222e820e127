//! Converts the types of a pool's failure policy to and from protobuf: the rules for handling failures, jobs' reports
//! that a worker is unfit, failure records of job keys (groups of related jobs), and suspended health probes.

use std::collections::BTreeMap;
use std::sync::Arc;

use remuda_registry::failure_policy::{FailureOptions, FaultRules, JobKey, JobKeyId, Strikes, split_job_key};
use remuda_registry::lease::Declaration;
use remuda_registry::pool::Pool;
use remuda_registry::{Command, LogTime};

use super::{Violations, duration, limits};
use crate::{name, selector, v1};

/// The maximum number of exit code rules in a pool, one for each nonzero exit code.
const MAX_EXIT_CODE_RULES: usize = 255;
/// The maximum length in bytes of a health probe's name, or of a job key (the label value that groups related jobs).
const MAX_JOB_KEY_OR_PROBE_NAME_BYTES: usize = 63;

/// Converts a job's report that its worker is broken or must not be reused from protobuf. Returns `None` if the value
/// is unspecified or invalid.
pub(super) fn unfit_worker_report_from_proto(
    violations: &mut Violations,
    field: &str,
    declared: i32,
) -> Option<Declaration> {
    match v1::Declaration::try_from(declared) {
        Ok(v1::Declaration::Unspecified) => None,
        Ok(v1::Declaration::DoNotReuse) => Some(Declaration::DoNotReuse),
        Ok(v1::Declaration::Broken) => Some(Declaration::Broken),
        Err(_) => {
            violations.add(field, "must be DO_NOT_REUSE or BROKEN");
            None
        }
    }
}

/// Converts a job's report that its worker is broken or must not be reused to its protobuf form.
pub(crate) const fn declaration_to_proto(declared: Option<Declaration>) -> v1::Declaration {
    match declared {
        None => v1::Declaration::Unspecified,
        Some(Declaration::DoNotReuse) => v1::Declaration::DoNotReuse,
        Some(Declaration::Broken) => v1::Declaration::Broken,
    }
}

/// Returns the cause of each recorded failure, oldest first.
pub(super) fn failure_causes_to_proto(strikes: &Strikes) -> Vec<String> {
    strikes.iter().map(|strike| strike.cause.to_string()).collect()
}

/// Validates and converts a pool's `faults` settings, which decide when jobs are blocked and workers quarantined after
/// failures. Unset fields get their defaults.
pub(super) fn fault_rules_from_proto(violations: &mut Violations, given: Option<&v1::FaultSettings>) -> FaultRules {
    let mut rules = FaultRules::default();
    let Some(given) = given else { return rules };

    if !given.job_key.is_empty() {
        violations.require(selector::is_key(&given.job_key), "faults.job_key", "must have the form [prefix/]name");
        rules.job_key = given.job_key.as_str().into();
    }
    rules.job_key_workers = given.job_key_workers.unwrap_or(rules.job_key_workers);
    rules.worker_jobs = given.worker_jobs.unwrap_or(rules.worker_jobs);
    rules.window = violations.duration("faults.window", given.window.as_ref()).unwrap_or(rules.window);

    violations.require(
        given.exit_codes.len() <= MAX_EXIT_CODE_RULES,
        "faults.exit_codes",
        "must have at most 255 entries",
    );
    let mut codes = BTreeMap::new();
    for (at, rule) in given.exit_codes.iter().take(MAX_EXIT_CODE_RULES).enumerate() {
        let field = format!("faults.exit_codes[{at}]");
        let code = u8::try_from(rule.code).ok().filter(|code| *code > 0);
        violations.require(code.is_some(), format_args!("{field}.code"), "must be from 1 to 255");

        let declared = unfit_worker_report_from_proto(violations, &format!("{field}.declares"), rule.declares);
        let known = v1::Declaration::try_from(rule.declares).is_ok();
        violations.require(
            declared.is_some() || !known,
            format_args!("{field}.declares"),
            "must be DO_NOT_REUSE or BROKEN",
        );

        if let Some((code, declared)) = code.zip(declared) {
            let other = codes.insert(code, declared);
            violations.require(other.is_none(), format_args!("{field}.code"), "is given twice");
        }
    }
    rules.exit_codes = codes;
    rules
}

/// Reads two options from a pool's protobuf settings: whether jobs' reports of unfit workers are only advisory, and
/// whether health probes that fail on many workers may be suspended. Suspension is off unless `breaker.suspend_probes`
/// is `true`.
pub(crate) fn failure_options_from_proto(spec: &v1::PoolSpec) -> FailureOptions {
    FailureOptions {
        never_suspend_probes: !spec.breaker.is_some_and(|breaker| breaker.suspend_probes()),
        advisory_declarations: spec.faults.as_ref().is_some_and(|faults| faults.advisory_declarations),
    }
}

/// Converts a pool's rules for blocking jobs and quarantining workers to the protobuf `faults` settings, with all
/// defaults filled in.
pub(super) fn fault_rules_to_proto(rules: &FaultRules, options: FailureOptions) -> v1::FaultSettings {
    let exit_code = |(code, declared): (&u8, &Declaration)| v1::ExitCode {
        code: u32::from(*code),
        declares: declaration_to_proto(Some(*declared)).into(),
    };
    v1::FaultSettings {
        job_key: rules.job_key.to_string(),
        job_key_workers: Some(rules.job_key_workers),
        worker_jobs: Some(rules.worker_jobs),
        window: Some(duration(rules.window)),
        exit_codes: rules.exit_codes.iter().map(exit_code).collect(),
        advisory_declarations: options.advisory_declarations,
    }
}

/// Converts a job key (the label value that groups related jobs) to protobuf, with the record of the workers that its
/// jobs left dirty.
pub fn job_key_to_proto((pool, key): &JobKeyId, row: &JobKey) -> v1::JobKey {
    let (team, key) = split_job_key(key);
    v1::JobKey {
        pool: name::pool_name(pool),
        team: team.unwrap_or_default().to_owned(),
        key: key.to_owned(),
        workers: failure_causes_to_proto(&row.workers),
        fenced: row.blocked.is_some(),
        fenced_at_ms: row.blocked.map_or(0, |at| at.0),
        forgotten_at_ms: if row.blocked.is_some() { 0 } else { row.lives_until.0 },
    }
}

/// Returns the health probes of a pool whose results are currently ignored because they failed on too many workers, in
/// protobuf form.
pub(super) fn suspended_probes_to_proto(pool: &Pool) -> Vec<v1::SuspendedProbe> {
    let out = |(name, since): (&Arc<str>, LogTime)| v1::SuspendedProbe { name: name.to_string(), since_ms: since.0 };
    pool.suspended_probes().map(out).collect()
}

/// Validates a `ResumeProbe` request and converts it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn resume_probe_from_proto(request: &v1::ResumeProbeRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let pool = found.take("pool", name::pool(&request.pool));
    let probe: Arc<str> = found.required_text("probe", &request.probe, MAX_JOB_KEY_OR_PROBE_NAME_BYTES);
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    let reason = found.text("reason", &request.reason, limits::REASON_MAX);
    found.finish(pool.map(|pool| Command::ResumeProbe { pool, probe, actor, reason }))
}

/// Validates an `UnfenceJobKey` request, which unblocks a group of jobs that left too many workers dirty, and converts
/// it to a registry command.
///
/// # Errors
/// Returns a violation for every invalid field.
pub fn unfence_job_key_from_proto(request: &v1::UnfenceJobKeyRequest) -> Result<Command, Violations> {
    let mut found = Violations::default();
    let pool = found.take("pool", name::pool(&request.pool));
    let team_bytes =
        split_job_key(&request.key).0.map_or(0, |team| team.len().min(MAX_JOB_KEY_OR_PROBE_NAME_BYTES) + "/".len());
    let key: Arc<str> = found.required_text("key", &request.key, team_bytes + MAX_JOB_KEY_OR_PROBE_NAME_BYTES);
    let actor = found.text("actor", &request.actor, limits::ACTOR_MAX);
    let reason = found.text("reason", &request.reason, limits::REASON_MAX);
    found.finish(pool.map(|pool| Command::UnfenceJobKey { pool, key, actor, reason }))
}
