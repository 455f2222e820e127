//! Converts health thresholds, host measurements and probe outcomes to and from protobuf.

use remuda_registry::plan::{CheckOutcome, Measures, Thresholds};
use remuda_registry::pool::PoolSpec;

use super::{Violations, duration, plan};
use crate::v1;

/// Validates a pool's health settings and stores them in `spec`.
pub(super) fn health_from_proto(violations: &mut Violations, health: &v1::HealthSettings, spec: &mut PoolSpec) {
    for (field, value) in [
        ("health.disk_free_permille", health.disk_free_permille),
        ("health.inodes_free_permille", health.inodes_free_permille),
        ("health.swap_used_permille", health.swap_used_permille),
    ] {
        violations.require(value.is_none_or(|value| value <= 1_000), field, "must be at most 1000");
    }
    for (field, value) in [
        ("health.cpu_pressure_centipercent", health.cpu_pressure_centipercent),
        ("health.memory_pressure_centipercent", health.memory_pressure_centipercent),
        ("health.io_pressure_centipercent", health.io_pressure_centipercent),
    ] {
        violations.require(value.is_none_or(|value| value <= 10_000), field, "must be at most 10000");
    }
    spec.thresholds = thresholds_from_proto(health);
    spec.plan.probes = plan::probes_from_proto(violations, "health.probes", &health.probes);
    let given = violations.duration("health.check_timeout", health.check_timeout.as_ref());
    spec.plan.check_timeout = given.unwrap_or(spec.plan.check_timeout);
}

/// Returns `true` if a host's measurements meet a pool's thresholds.
pub fn meets_thresholds(health: &v1::HealthSettings, measures: &v1::Measures) -> bool {
    thresholds_from_proto(health).are_met_by(&host_measurements_from_proto(measures))
}

fn thresholds_from_proto(health: &v1::HealthSettings) -> Thresholds {
    let default = Thresholds::default();
    let to_u64 = |value: Option<u32>| value.map(u64::from);
    Thresholds {
        disk_free_bytes_min: health.disk_free_bytes.or(default.disk_free_bytes_min),
        disk_free_permille_min: to_u64(health.disk_free_permille).or(default.disk_free_permille_min),
        inodes_free_permille_min: to_u64(health.inodes_free_permille).or(default.inodes_free_permille_min),
        memory_available_bytes_min: health.memory_available_bytes.or(default.memory_available_bytes_min),
        runnable_per_cpu_permille_max: to_u64(health.runnable_per_cpu_permille),
        cpu_pressure_centipercent_max: to_u64(health.cpu_pressure_centipercent),
        memory_pressure_centipercent_max: to_u64(health.memory_pressure_centipercent),
        io_pressure_centipercent_max: to_u64(health.io_pressure_centipercent),
        swap_used_permille_max: to_u64(health.swap_used_permille),
        read_only_max: health.read_only.map(u64::from).or(default.read_only_max),
        oom_kills_host_max: health.oom_kills_host,
        oom_kills_worker_max: health.oom_kills_worker,
        clock_skew_ms_max: health.clock_skew_ms,
        round_trip_ms_max: health.round_trip_ms,
        recovery_margin_permille: health.recovery_margin_permille.unwrap_or(default.recovery_margin_permille),
    }
}

/// Converts a pool's health settings to their protobuf form.
pub(super) fn health_to_proto(spec: &PoolSpec) -> v1::HealthSettings {
    let t = &spec.thresholds;
    v1::HealthSettings {
        disk_free_bytes: t.disk_free_bytes_min,
        disk_free_permille: saturating_u32(t.disk_free_permille_min),
        inodes_free_permille: saturating_u32(t.inodes_free_permille_min),
        memory_available_bytes: t.memory_available_bytes_min,
        runnable_per_cpu_permille: saturating_u32(t.runnable_per_cpu_permille_max),
        probes: plan::probes_to_proto(&spec.plan.probes),
        swap_used_permille: saturating_u32(t.swap_used_permille_max),
        cpu_pressure_centipercent: saturating_u32(t.cpu_pressure_centipercent_max),
        memory_pressure_centipercent: saturating_u32(t.memory_pressure_centipercent_max),
        io_pressure_centipercent: saturating_u32(t.io_pressure_centipercent_max),
        read_only: t.read_only_max.map(|most| most > 0),
        oom_kills_host: t.oom_kills_host_max,
        oom_kills_worker: t.oom_kills_worker_max,
        clock_skew_ms: t.clock_skew_ms_max,
        round_trip_ms: t.round_trip_ms_max,
        recovery_margin_permille: Some(t.recovery_margin_permille),
        check_timeout: Some(duration(spec.plan.check_timeout)),
    }
}

/// Converts the host measurements that an agent reports after cleaning a worker, such as free disk space and memory,
/// from protobuf.
pub(super) fn host_measurements_from_proto(measures: &v1::Measures) -> Measures {
    Measures {
        disk_free_bytes: Some(measures.disk_free_bytes),
        disk_free_permille: Some(u64::from(measures.disk_free_permille)),
        inodes_free_permille: Some(u64::from(measures.inodes_free_permille)),
        memory_available_bytes: Some(measures.memory_available_bytes),
        runnable_per_cpu_permille: Some(u64::from(measures.runnable_per_cpu_permille)),
        cpu_pressure_centipercent: measures.cpu_pressure_centipercent.map(u64::from),
        memory_pressure_centipercent: measures.memory_pressure_centipercent.map(u64::from),
        io_pressure_centipercent: measures.io_pressure_centipercent.map(u64::from),
        load1_permille: Some(u64::from(measures.load1_permille)),
        clock_skew_ms: measures.clock_skew_ms,
        clock_skew_uncertainty_ms: measures.clock_skew_uncertainty_ms,
        swap_used_permille: measures.swap_used_permille.map(u64::from),
        read_only: measures.read_only.map(u64::from),
        oom_kills_host: measures.oom_kills_host,
        oom_kills_worker: measures.oom_kills_worker,
        round_trip_ms: measures.round_trip_ms,
    }
}

/// Converts host measurements to their protobuf form.
pub(super) fn host_measurements_to_proto(measures: &Measures) -> v1::Measures {
    v1::Measures {
        disk_free_bytes: measures.disk_free_bytes.unwrap_or(0),
        disk_free_permille: saturating_u32(measures.disk_free_permille).unwrap_or(0),
        inodes_free_permille: saturating_u32(measures.inodes_free_permille).unwrap_or(0),
        memory_available_bytes: measures.memory_available_bytes.unwrap_or(0),
        runnable_per_cpu_permille: saturating_u32(measures.runnable_per_cpu_permille).unwrap_or(0),
        cpu_pressure_centipercent: saturating_u32(measures.cpu_pressure_centipercent),
        memory_pressure_centipercent: saturating_u32(measures.memory_pressure_centipercent),
        io_pressure_centipercent: saturating_u32(measures.io_pressure_centipercent),
        load1_permille: saturating_u32(measures.load1_permille).unwrap_or(0),
        swap_used_permille: saturating_u32(measures.swap_used_permille),
        read_only: measures.read_only.map(|read_only| read_only > 0),
        oom_kills_host: measures.oom_kills_host,
        oom_kills_worker: measures.oom_kills_worker,
        clock_skew_ms: measures.clock_skew_ms,
        clock_skew_uncertainty_ms: measures.clock_skew_uncertainty_ms,
        round_trip_ms: measures.round_trip_ms,
    }
}

fn saturating_u32(value: Option<u64>) -> Option<u32> {
    value.map(|value| u32::try_from(value).unwrap_or(u32::MAX))
}

/// Reads the outcome of a probe. If the `outcome` and `passed` fields disagree, the worse result wins.
pub(super) fn probe_outcome_from_proto(probe: &v1::ProbeResult) -> CheckOutcome {
    use v1::probe_result::Outcome;
    match (Outcome::try_from(probe.outcome), probe.passed) {
        (Ok(Outcome::Passed | Outcome::Unspecified), true) => CheckOutcome::Passed,
        (Ok(Outcome::Unknown), _) => CheckOutcome::Unknown,
        (Ok(Outcome::TimedOut), _) => CheckOutcome::TimedOut,
        (Ok(Outcome::Skipped), _) => CheckOutcome::Skipped,
        (Ok(Outcome::Passed | Outcome::Unspecified), false) | (Ok(Outcome::Failed) | Err(_), _) => CheckOutcome::Failed,
    }
}

/// Converts a probe outcome to its protobuf form.
pub(super) fn probe_outcome_to_proto(outcome: CheckOutcome) -> v1::probe_result::Outcome {
    match outcome {
        CheckOutcome::Passed => v1::probe_result::Outcome::Passed,
        CheckOutcome::Failed => v1::probe_result::Outcome::Failed,
        CheckOutcome::Unknown => v1::probe_result::Outcome::Unknown,
        CheckOutcome::TimedOut => v1::probe_result::Outcome::TimedOut,
        CheckOutcome::Skipped => v1::probe_result::Outcome::Skipped,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_passes_only_if_both_result_fields_agree() {
        use v1::probe_result::Outcome;
        let outcome_of =
            |passed, outcome: i32| probe_outcome_from_proto(&v1::ProbeResult { passed, outcome, ..Default::default() });
        assert_eq!(outcome_of(true, Outcome::Unspecified.into()), CheckOutcome::Passed);
        assert_eq!(outcome_of(true, Outcome::Passed.into()), CheckOutcome::Passed);
        assert_eq!(outcome_of(false, Outcome::Unspecified.into()), CheckOutcome::Failed);
        assert_eq!(outcome_of(false, Outcome::Passed.into()), CheckOutcome::Failed);
        assert_eq!(
            outcome_of(true, 99),
            CheckOutcome::Failed,
            "an unknown outcome from a newer version counts as a failure"
        );
        for outcome in [Outcome::Failed, Outcome::Unknown, Outcome::TimedOut, Outcome::Skipped] {
            for passed in [true, false] {
                let made = outcome_of(passed, outcome.into());
                assert!(made != CheckOutcome::Passed && probe_outcome_to_proto(made) == outcome);
            }
        }
    }

    #[test]
    fn thresholds_and_measurements_round_trip() {
        let health = v1::HealthSettings {
            disk_free_bytes: Some(1),
            disk_free_permille: Some(2),
            inodes_free_permille: Some(3),
            memory_available_bytes: Some(4),
            runnable_per_cpu_permille: Some(5),
            probes: Vec::new(),
            swap_used_permille: Some(6),
            cpu_pressure_centipercent: Some(7),
            memory_pressure_centipercent: Some(8),
            io_pressure_centipercent: Some(9),
            read_only: Some(true),
            oom_kills_host: Some(10),
            oom_kills_worker: Some(11),
            clock_skew_ms: Some(12),
            round_trip_ms: Some(13),
            recovery_margin_permille: Some(14),
            check_timeout: Some(duration(remuda_registry::Millis(15))),
        };

        let mut found = Violations::default();
        let mut made = PoolSpec::default();
        health_from_proto(&mut found, &health, &mut made);
        assert!(found.0.is_empty() && made.violations().is_empty());
        assert_eq!(health_to_proto(&made), health);

        let measures = v1::Measures {
            disk_free_bytes: 1,
            disk_free_permille: 2,
            inodes_free_permille: 3,
            memory_available_bytes: 4,
            runnable_per_cpu_permille: 5,
            cpu_pressure_centipercent: Some(6),
            memory_pressure_centipercent: Some(7),
            io_pressure_centipercent: Some(8),
            load1_permille: 9,
            swap_used_permille: Some(10),
            read_only: Some(true),
            oom_kills_host: Some(11),
            oom_kills_worker: Some(12),
            clock_skew_ms: Some(13),
            clock_skew_uncertainty_ms: Some(14),
            round_trip_ms: Some(15),
        };
        assert_eq!(host_measurements_to_proto(&host_measurements_from_proto(&measures)), measures);

        let silent = host_measurements_from_proto(&v1::Measures::default());
        assert_eq!((silent.read_only, silent.oom_kills_host, silent.clock_skew_ms), (None, None, None));
    }
}
