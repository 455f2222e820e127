//! Converts the parameters that are specific to one kind of cleaning step: commands, webhooks, and the rules for
//! comparing a host with its clean baseline.
//!
//! The registry stores them as a map of strings and does not interpret them. Only agents do.
//!
//! # Invariants
//! * Parameters survive a round trip unchanged.
//! * A step has only the parameters that belong to its kind.

use std::collections::BTreeMap;

use remuda_registry::plan::{PlanStep, PostCondition, StepKind};
use tonic::codegen::http::Uri;

use super::{Violations, limits};
use crate::{placeholders, v1};

/// The name of the cleaning step parameter that holds the command to run, as a JSON list.
const COMMAND_PARAMETER: &str = "command";
/// The name of the cleaning step parameter that holds the URL of the webhook to call.
const WEBHOOK_PARAMETER: &str = "webhook";
/// The name of the cleaning step parameter that lists, in JSON, the paths to compare with the host's clean baseline.
const GUARDED_PATHS_PARAMETER: &str = "guarded";
const ALLOWED_DIFFERENCES_PARAMETER: &str = "allowed";
/// The name of the cleaning step parameter that holds the maximum allowed growth in disk usage, as a decimal number of
/// bytes.
const GROWTH_BYTES_PARAMETER: &str = "growth_bytes";
const GROWTH_INODES_PARAMETER: &str = "growth_inodes";

/// The maximum length of a webhook URL in bytes. Proxies and servers accept this length by default.
const MAX_WEBHOOK_URL_BYTES: usize = 2_048;
/// The maximum length in bytes of one entry in the list of ways in which a host may differ from its clean baseline. No
/// reported difference is this long.
const MAX_BASELINE_EXCEPTION_BYTES: usize = 256;

/// Validates a cleaning step's command, webhook and baseline rules, each of which only some kinds of step allow.
/// Returns the step's postcondition, and those fields as a map of parameters. The postcondition is `default_condition`
/// unless the step calls a webhook.
pub(crate) fn parameters_from_proto(
    violations: &mut Violations,
    field: &str,
    step: &v1::Step,
    kind: &StepKind,
    default_condition: PostCondition,
) -> (PostCondition, BTreeMap<String, String>) {
    let is = |wanted: &[StepKind]| wanted.contains(kind);
    let takes_command = is(&[StepKind::Hook, StepKind::Reset]);
    let is_reset = is(&[StepKind::Reset]);
    let is_baseline = is(&[StepKind::Baseline]);
    let mut parameters = BTreeMap::new();
    let mut post_condition = default_condition;

    violations.require(
        is_reset || step.webhook.is_none(),
        format_args!("{field}.webhook"),
        "is allowed only with KIND_RESET",
    );
    violations.require(
        is_baseline || step.baseline.is_none(),
        format_args!("{field}.baseline"),
        "is allowed only with KIND_BASELINE",
    );

    if let (true, Some(webhook)) = (is_reset, &step.webhook) {
        validate_webhook_url(violations, &format!("{field}.webhook.url"), &webhook.url);
        violations.require(
            step.command.is_empty(),
            format_args!("{field}.command"),
            "must be empty if a webhook is set",
        );
        parameters.insert(WEBHOOK_PARAMETER.to_owned(), webhook.url.clone());
        post_condition = PostCondition::Accepted;
    } else if takes_command {
        validate_command(violations, &format!("{field}.command"), &step.command);
        parameters.insert(COMMAND_PARAMETER.to_owned(), to_json_list(&step.command));
    } else {
        let message = "is allowed only with KIND_HOOK and KIND_RESET";
        violations.require(step.command.is_empty(), format_args!("{field}.command"), message);
    }

    if let (true, Some(rules)) = (is_baseline, &step.baseline) {
        validate_baseline_rules(violations, &format!("{field}.baseline"), rules);
        parameters.insert(GUARDED_PATHS_PARAMETER.to_owned(), to_json_list(&rules.guarded));
        parameters.insert(ALLOWED_DIFFERENCES_PARAMETER.to_owned(), to_json_list(&rules.allowed));
        for (name, growth) in
            [(GROWTH_BYTES_PARAMETER, rules.growth_bytes), (GROWTH_INODES_PARAMETER, rules.growth_inodes)]
        {
            parameters.extend(growth.map(|growth| (name.to_owned(), growth.to_string())));
        }
    }

    (post_condition, parameters)
}

/// Converts a step's parameters back to their protobuf form: its command, webhook and baseline rules.
pub(super) fn parameters_to_proto(step: &PlanStep) -> (Vec<String>, Option<v1::Webhook>, Option<v1::BaselineRules>) {
    let list = |name: &str| step.parameters.get(name).and_then(|text| serde_json::from_str(text).ok());
    let webhook = step.parameters.get(WEBHOOK_PARAMETER).map(|url| v1::Webhook { url: url.clone() });
    let number = |name: &str| step.parameters.get(name).and_then(|text| text.parse().ok());
    let rules = guarded_paths(step).map(|guarded| v1::BaselineRules {
        guarded,
        allowed: list(ALLOWED_DIFFERENCES_PARAMETER).unwrap_or_default(),
        growth_bytes: number(GROWTH_BYTES_PARAMETER),
        growth_inodes: number(GROWTH_INODES_PARAMETER),
    });
    (list(COMMAND_PARAMETER).unwrap_or_default(), webhook, rules)
}

/// Returns the paths that a step guards, or `None` if it has no baseline rules.
pub(super) fn guarded_paths(step: &PlanStep) -> Option<Vec<String>> {
    serde_json::from_str(step.parameters.get(GUARDED_PATHS_PARAMETER)?).ok()
}

/// Checks that a command names a program and that its arguments are within limits. Only the agent can tell whether the
/// program exists.
pub(super) fn validate_command(violations: &mut Violations, field: &str, command: &[String]) {
    violations.require(command.first().is_some_and(|program| !program.is_empty()), field, "must name a program");
    violations.require(command.len() <= limits::ARGUMENTS_MAX, field, "must have at most 64 arguments");
    let fits = |argument: &String| argument.len() <= 4_096 && !argument.contains('\0');
    violations.require(command.iter().all(fits), field, "must have arguments of at most 4096 bytes without NUL");
}

pub(super) fn to_json_list(list: &[String]) -> String {
    serde_json::Value::from(list.to_vec()).to_string()
}

fn validate_webhook_url(violations: &mut Violations, field: &str, url: &str) {
    violations.require(url.len() <= MAX_WEBHOOK_URL_BYTES, field, "must have at most 2048 bytes");
    let parsed = placeholders::mask(url).parse::<Uri>().ok();
    let well_formed = parsed.is_some_and(|uri| {
        let host = uri.host().is_some_and(|host| !host.is_empty());
        let plain = uri.authority().is_some_and(|authority| !authority.as_str().contains('@'));
        uri.scheme_str() == Some("http") && host && plain
    });
    violations.require(well_formed, field, "must have the form http://host[:port][/path][?query]");
}

/// Returns `true` if `path` is absolute and has no empty, `.` or `..` components.
pub(super) fn is_normalized_absolute_path(path: &str) -> bool {
    path.len() <= 4_096
        && !path.contains('\0')
        && path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(|part| !matches!(part, "" | "." | "..")))
}

fn validate_baseline_rules(violations: &mut Violations, field: &str, rules: &v1::BaselineRules) {
    let guarded = format!("{field}.guarded");
    violations.require(rules.guarded.len() <= limits::FOLDERS_MAX, &guarded, "must have at most 64 entries");
    let words = "must have absolute paths without empty, `.` or `..` components";
    violations.require(rules.guarded.iter().all(|path| is_normalized_absolute_path(path)), &guarded, words);
    let allowed = format!("{field}.allowed");
    violations.require(rules.allowed.len() <= limits::FOLDERS_MAX, &allowed, "must have at most 64 entries");
    // An empty entry would allow every difference.
    let fits = |words: &String| !words.trim().is_empty() && words.len() <= MAX_BASELINE_EXCEPTION_BYTES;
    violations.require(rules.allowed.iter().all(fits), &allowed, "must have entries of 1 to 256 bytes");
}

/// Returns `true` if the step limits how much disk usage may grow.
pub(crate) fn limits_disk_growth(step: &remuda_registry::plan::PlanStep) -> bool {
    [GROWTH_BYTES_PARAMETER, GROWTH_INODES_PARAMETER].iter().any(|name| step.parameters.contains_key(*name))
}

#[cfg(test)]
mod tests {
    use remuda_registry::Millis;

    use super::*;

    fn step(kind: v1::step::Kind) -> v1::Step {
        v1::Step { name: "s".into(), kind: kind.into(), ..Default::default() }
    }

    /// Returns the names of the step's invalid fields, without the `steps[0].` prefix.
    fn invalid_fields(step: &v1::Step) -> Vec<String> {
        let mut found = Violations::default();
        super::super::plan::steps_from_proto(&mut found, "steps", std::slice::from_ref(step));
        found.0.into_iter().map(|violation| violation.field.replace("steps[0].", "")).collect()
    }

    fn webhook_step(url: &str) -> v1::Step {
        v1::Step { webhook: Some(v1::Webhook { url: url.into() }), ..step(v1::step::Kind::Reset) }
    }

    #[test]
    fn step_parameters_round_trip() {
        let guarded = vec!["/etc/hosts".into()];
        let allowed = vec!["sockets".into()];
        let rules = v1::BaselineRules { guarded, allowed, growth_bytes: Some(0), growth_inodes: None };
        let given = [
            v1::Step { command: vec!["revert".into(), "a b".into()], ..step(v1::step::Kind::Reset) },
            webhook_step("http://vm.example:8080/revert?x=1"),
            v1::Step { baseline: Some(rules), ..step(v1::step::Kind::Baseline) },
            step(v1::step::Kind::Baseline),
            step(v1::step::Kind::Ipc),
            step(v1::step::Kind::Sockets),
        ];

        let mut found = Violations::default();
        let made = super::super::plan::steps_from_proto(&mut found, "steps", &given);
        assert!(found.0.is_empty(), "{found:?}");

        let shown = super::super::plan::steps_to_proto(&made);
        for (given, shown) in given.iter().zip(&shown) {
            let timeout = Some(super::super::duration(Millis::secs(10)));
            assert_eq!(shown, &v1::Step { timeout, ..given.clone() });
        }

        let observed: Vec<&PostCondition> = made.iter().map(|step| &step.post_condition).collect();
        let exit = &PostCondition::ExitZero;
        let accepted = &PostCondition::Accepted;
        let matches = &PostCondition::MatchesBaseline;
        assert_eq!(
            observed,
            [exit, accepted, matches, matches, &PostCondition::NoObjects, &PostCondition::NoListeners]
        );
    }

    #[test]
    fn a_step_has_the_parameters_of_its_kind_only() {
        use v1::step::Kind;
        assert_eq!(invalid_fields(&step(Kind::Reset)), ["command"], "neither a command nor a webhook");
        let both = v1::Step { command: vec!["x".into()], ..webhook_step("http://h/") };
        assert_eq!(invalid_fields(&both), ["command"]);
        for url in ["", "https://h/", "h/", "http:///x", "http://u@h/", "http://h/ x", "ftp://h/"] {
            assert_eq!(invalid_fields(&webhook_step(url)), ["webhook.url"], "{url:?}");
        }
        assert!(invalid_fields(&webhook_step("http://[::1]:80/revert?worker=1")).is_empty());
        assert!(invalid_fields(&webhook_step("http://{annotation.a}:{annotation.b}/{annotation.c}")).is_empty());
        assert_eq!(invalid_fields(&webhook_step("http://{annotation.}/")), ["webhook.url"]);
        let webhook = Some(v1::Webhook { url: "http://h/".into() });
        assert_eq!(invalid_fields(&v1::Step { webhook, ..step(Kind::Files) }), ["webhook"]);
        assert_eq!(invalid_fields(&v1::Step { baseline: Some(Default::default()), ..step(Kind::Ipc) }), ["baseline"]);
        assert_eq!(invalid_fields(&v1::Step { command: vec!["x".into()], ..step(Kind::Sockets) }), ["command"]);
        let guarded = vec!["etc".into()];
        let allowed = vec![" ".into()];
        let rules = v1::BaselineRules { guarded, allowed, ..Default::default() };
        let compared = v1::Step { baseline: Some(rules), ..step(Kind::Baseline) };
        assert_eq!(invalid_fields(&compared), ["baseline.guarded", "baseline.allowed"]);
    }
}
