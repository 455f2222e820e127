//! Formats a cleaning receipt, the agent's report on cleaning a worker, as tables of its steps, health probes and
//! measurements.
//!
//! The thresholds are not part of a receipt. `remuda pool get` shows them.

use remuda_daemon::escape;
use remuda_wire::v1;

use crate::output::formatting::{enum_label, format_duration, format_table, key_value_list};

/// Formats an agent's report on cleaning a worker: the cleaning steps, followed by the health check results.
pub(crate) fn format_receipt(receipt: &v1::CleaningReceipt) -> String {
    let result = |s: &v1::StepResult| {
        let outcome = enum_label(s.outcome().as_str_name(), "OUTCOME_");
        let seen = match s.observed {
            true if s.evidence.starts_with(remuda_wire::NOT_COVERED) => "partly observed",
            true => "observed",
            false => "not observed",
        };
        vec![
            s.name.clone(),
            outcome,
            seen.to_owned(),
            format_duration(s.took),
            s.removed.to_string(),
            first_line(&s.evidence),
        ]
    };
    let header = ["CLEANING", "OUTCOME", "AFTERWARDS", "TOOK", "REMOVED", "EVIDENCE"];
    let (skipped, tried): (Vec<_>, Vec<_>) =
        receipt.steps.iter().partition(|step| step.outcome() == v1::step_result::Outcome::Skipped);

    let mut cleaning = String::new();
    if !tried.is_empty() {
        cleaning = format_table(&header, tried.iter().copied().map(result));
    }
    cleaning.extend(format_skipped("steps", skipped.iter().map(|step| &*step.name)));
    cleaning.extend(tried.iter().filter_map(|step| format_output(&step.name, &step.evidence)));
    [cleaning, format_health_results(receipt)].join("\n\n").trim().to_owned()
}

fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

/// Formats a line such as `Skipped steps: a, b` for a cleaning report. `kind` says whether `names` are cleaning steps
/// or health probes. Returns `None` if there are no names.
fn format_skipped<'a>(kind: &str, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names = names.collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| format!("\nSkipped {kind}: {}", escape::line(&names)))
}

/// Formats the output of the command that a cleaning step or health probe ran. The agent reports that output after the
/// first line of `evidence`. Returns `None` if there is none.
fn format_output(name: &str, evidence: &str) -> Option<String> {
    let (_, output) = evidence.split_once('\n')?;
    Some(format!("\n\nLast output of {}:\n  {}", escape::line(name), escape::lines(output).replace('\n', "\n  ")))
}

/// Formats the health probe results and measurements in an agent's cleaning report. Returns an empty string if it has
/// neither.
fn format_health_results(receipt: &v1::CleaningReceipt) -> String {
    let probe = |probe: &v1::ProbeResult| {
        let outcome = match probe.outcome() {
            v1::probe_result::Outcome::Unspecified if probe.passed => "Passed".to_owned(),
            v1::probe_result::Outcome::Unspecified => "Failed".to_owned(),
            outcome_code => enum_label(outcome_code.as_str_name(), "OUTCOME_"),
        };
        vec![probe.name.clone(), outcome, format_duration(probe.took), first_line(&probe.detail)]
    };
    let (skipped, tried): (Vec<_>, Vec<_>) =
        receipt.probes.iter().partition(|probe| probe.outcome() == v1::probe_result::Outcome::Skipped);

    let mut probes = String::new();
    if !tried.is_empty() {
        probes = format_table(&["PROBE", "OUTCOME", "TOOK", "DETAIL"], tried.iter().copied().map(probe));
    }
    probes.extend(format_skipped("probes", skipped.iter().map(|probe| &*probe.name)));
    probes.extend(tried.iter().filter_map(|probe| format_output(&probe.name, &probe.detail)));
    let probes = Some(probes.trim_start().to_owned()).filter(|probes| !probes.is_empty());

    let parts = [probes, receipt.measures.as_ref().map(format_measurements)];
    parts.into_iter().flatten().collect::<Vec<_>>().join("\n\n")
}

fn format_measurements(m: &v1::Measures) -> String {
    let percent = |permille: u32| format!("{}.{} %", permille / 10, permille % 10);
    let pressure = |centi: Option<u32>| centi.map(|centi| format!("{}.{:02} %", centi / 100, centi % 100));
    let mebibytes = |bytes: u64| format!("{} MiB", bytes >> 20);
    let or_not_measured = |value: Option<String>| value.unwrap_or_else(|| "not measured".to_owned());
    let number = |value: Option<u64>| or_not_measured(value.map(|value| value.to_string()));

    let skew = m.clock_skew_ms.map(|least| match m.clock_skew_uncertainty_ms {
        Some(more) => format!("{least} to {} ms", least.saturating_add(more)),
        None => format!("{least} ms"),
    });

    key_value_list(vec![
        ("disk free", format!("{}, {}", mebibytes(m.disk_free_bytes), percent(m.disk_free_permille))),
        ("inodes free", percent(m.inodes_free_permille)),
        ("work folder", or_not_measured(m.read_only.map(|it| if it { "read-only" } else { "writable" }.to_owned()))),
        ("memory available", mebibytes(m.memory_available_bytes)),
        ("swap used", or_not_measured(m.swap_used_permille.map(percent))),
        (
            "OOM kills",
            format!("{} in the worker's jobs, {} on the host", number(m.oom_kills_worker), number(m.oom_kills_host)),
        ),
        (
            "runnable per CPU",
            format!("{}.{:03}", m.runnable_per_cpu_permille / 1000, m.runnable_per_cpu_permille % 1000),
        ),
        ("CPU pressure", or_not_measured(pressure(m.cpu_pressure_centipercent))),
        ("memory pressure", or_not_measured(pressure(m.memory_pressure_centipercent))),
        ("io pressure", or_not_measured(pressure(m.io_pressure_centipercent))),
        ("clock skew", or_not_measured(skew)),
        ("round trip", or_not_measured(m.round_trip_ms.map(|millis| format!("{millis} ms")))),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_with_only_a_probe_shows_nothing_else() {
        let probes = vec![v1::ProbeResult { name: "ping".into(), passed: true, ..Default::default() }];
        let shown = format_receipt(&v1::CleaningReceipt { probes, ..Default::default() });
        assert_eq!(shown, "PROBE  OUTCOME  TOOK  DETAIL\nping   Passed");
    }

    #[test]
    fn missing_measurements_are_not_shown_as_zero() {
        let receipt = v1::CleaningReceipt {
            measures: Some(v1::Measures {
                memory_available_bytes: 3 << 20,
                clock_skew_ms: Some(4),
                clock_skew_uncertainty_ms: Some(3),
                io_pressure_centipercent: Some(1_205),
                ..Default::default()
            }),
            probes: vec![v1::ProbeResult {
                name: "ntp".into(),
                outcome: 3,
                detail: "who knows".into(),
                ..Default::default()
            }],
            ..Default::default()
        };

        let shown = format_health_results(&receipt);
        for line in ["Unknown", "who knows", "3 MiB", "4 to 7 ms", "12.05 %"] {
            assert!(shown.contains(line), "{line:?} is not in {shown}");
        }
        let absent = shown.lines().filter(|line| line.contains("not measured")).count();
        assert_eq!(absent, 6, "{shown}");
        assert_eq!(format_health_results(&v1::CleaningReceipt::default()), "");
    }
}
