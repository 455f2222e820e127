//! Tests thresholds and recovery margins, with examples and against an independent model.

use super::measure::ThresholdKind;
use super::*;
use crate::model::worker::MaintenanceReason;

fn healthy() -> Measures {
    Measures {
        disk_free_bytes: Some(1 << 40),
        disk_free_permille: Some(500),
        inodes_free_permille: Some(500),
        memory_available_bytes: Some(1 << 33),
        read_only: Some(0),
        ..Measures::default()
    }
}

/// Returns thresholds in which only `measure` has a bound.
fn only(measure: Measure, bound: u64, margin: u32) -> Thresholds {
    let mut t = Thresholds {
        disk_free_bytes_min: None,
        disk_free_permille_min: None,
        inodes_free_permille_min: None,
        memory_available_bytes_min: None,
        read_only_max: None,
        recovery_margin_permille: margin,
        ..Thresholds::default()
    };

    let place = match measure {
        Measure::DiskFreeBytes => &mut t.disk_free_bytes_min,
        Measure::DiskFreePermille => &mut t.disk_free_permille_min,
        Measure::InodesFreePermille => &mut t.inodes_free_permille_min,
        Measure::MemoryAvailableBytes => &mut t.memory_available_bytes_min,
        Measure::CpuPressure => &mut t.cpu_pressure_centipercent_max,
        Measure::RunnablePerCpu => &mut t.runnable_per_cpu_permille_max,
        Measure::ClockSkew => &mut t.clock_skew_ms_max,
        Measure::MemoryPressure => &mut t.memory_pressure_centipercent_max,
        Measure::IoPressure => &mut t.io_pressure_centipercent_max,
        Measure::SwapUsed => &mut t.swap_used_permille_max,
        Measure::ReadOnly => &mut t.read_only_max,
        Measure::OomKillsHost => &mut t.oom_kills_host_max,
        Measure::OomKillsWorker => &mut t.oom_kills_worker_max,
        Measure::RoundTrip => &mut t.round_trip_ms_max,
    };
    *place = Some(bound);
    t
}

fn measured(measure: Measure, value: Option<u64>) -> Measures {
    let mut m = Measures::default();
    let place = match measure {
        Measure::DiskFreeBytes => &mut m.disk_free_bytes,
        Measure::DiskFreePermille => &mut m.disk_free_permille,
        Measure::InodesFreePermille => &mut m.inodes_free_permille,
        Measure::MemoryAvailableBytes => &mut m.memory_available_bytes,
        Measure::CpuPressure => &mut m.cpu_pressure_centipercent,
        Measure::RunnablePerCpu => &mut m.runnable_per_cpu_permille,
        Measure::ClockSkew => &mut m.clock_skew_ms,
        Measure::MemoryPressure => &mut m.memory_pressure_centipercent,
        Measure::IoPressure => &mut m.io_pressure_centipercent,
        Measure::SwapUsed => &mut m.swap_used_permille,
        Measure::ReadOnly => &mut m.read_only,
        Measure::OomKillsHost => &mut m.oom_kills_host,
        Measure::OomKillsWorker => &mut m.oom_kills_worker,
        Measure::RoundTrip => &mut m.round_trip_ms,
    };
    *place = value;
    m
}

#[test]
fn each_measurement_has_a_unique_bit_and_is_checked() {
    let bits = Measure::ALL.iter().fold(0, |bits, measure| bits | measure.bit());
    assert_eq!(bits, (1 << Measure::ALL.len()) - 1);
    for measure in Measure::ALL {
        let thresholds = only(measure, 10, 0);
        let verdict = |value| thresholds.assess_health(&measured(measure, value), MissedThresholds::default());
        assert_eq!(verdict(Some(10)).first, None, "{}", measure.name());
        let missed = if measure.threshold_kind() == ThresholdKind::AtMost { 11 } else { 9 };
        let first = verdict(Some(missed)).first.expect("the measurement exceeds its threshold");
        assert!(first.measure == measure && !first.unmeasured && first.description.contains(measure.name()));
        assert!(verdict(None).first.is_some_and(|first| first.unmeasured));
    }
}

#[test]
fn defaults_accept_healthy_host_and_reject_read_only_disk() {
    let thresholds = Thresholds::default();
    assert_eq!(
        thresholds.assess_health(&healthy(), MissedThresholds::default()),
        HealthAssessment { first: None, missed: MissedThresholds::default() }
    );
    let read_only = Measures { read_only: Some(1), ..healthy() };
    let first = thresholds
        .assess_health(&read_only, MissedThresholds::default())
        .first
        .expect("a read-only file system is unhealthy");
    assert_eq!(first.measure.reason(), MaintenanceReason::FilesystemReadOnly);
}

#[test]
fn all_misses_are_recorded_and_the_first_is_reported() {
    let sick = Measures { disk_free_permille: Some(1), memory_available_bytes: Some(0), ..healthy() };
    let first = Thresholds::default().assess_health(&sick, MissedThresholds::default());
    assert_eq!(first.missed.to_string(), "disk free permille, memory available bytes");
    assert_eq!(first.first.unwrap().description, "disk free permille 1, wanted at least 20");
    let edge = Measures { disk_free_permille: Some(21), ..healthy() };
    let second = Thresholds::default().assess_health(&edge, first.missed);
    assert_eq!(
        second.first.expect("the recovery margin has not been reached").description,
        "disk free permille 21, wanted at least 22 again"
    );
    assert_eq!(second.missed.to_string(), "disk free permille");
    let unmeasured = Measures { disk_free_permille: None, ..healthy() };
    assert_eq!(
        Thresholds::default().assess_health(&unmeasured, second.missed).missed,
        second.missed,
        "a missing measurement must not change the result"
    );
    let unbound = Thresholds { disk_free_permille_min: None, ..Thresholds::default() };
    assert!(
        unbound.assess_health(&edge, second.missed).missed.is_empty(),
        "a removed threshold must not count as missed"
    );
}

#[test]
fn a_stricter_bound_can_be_met() {
    let least = ThresholdKind::AtLeast { max: 1_000 };
    assert_eq!(
        [
            least.apply_recovery_margin(20, 100),
            least.apply_recovery_margin(1, 100),
            least.apply_recovery_margin(950, 100)
        ],
        [22, 2, 1_000]
    );
    assert_eq!(
        [
            ThresholdKind::AtMost.apply_recovery_margin(20, 100),
            ThresholdKind::AtMost.apply_recovery_margin(1, 100),
            ThresholdKind::AtMost.apply_recovery_margin(0, 500)
        ],
        [18, 0, 0]
    );

    assert_eq!(ThresholdKind::AtLeast { max: u64::MAX }.apply_recovery_margin(u64::MAX, 500), u64::MAX);
    assert_eq!(
        [least.apply_recovery_margin(2_000, 0), ThresholdKind::AtMost.apply_recovery_margin(7, 0)],
        [2_000, 7],
        "a zero margin must not change the threshold"
    );
}

/// An independent model of the margin rule for one measurement. Returns `true` if `value` fails.
fn model(at_least: bool, bound: u64, margin: u64, value: u64, was_failing: bool) -> bool {
    let value = i128::from(value);
    let bound = i128::from(bound);
    // The distance by which the value is on the passing side of the bound, in thousandths.
    let ahead = if at_least { (value - bound) * 1_000 } else { (bound - value) * 1_000 };
    ahead < if was_failing { bound * i128::from(margin) } else { 0 }
}

#[test]
fn a_worker_at_the_edge_does_not_flap() {
    let mut seed = 0x2545_f491_4f6c_dd1d_u64;
    let mut random = |below: u64| {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed % below
    };

    let mut flips = 0;
    let mut flips_without_margin = 0;
    for _ in 0..2_000 {
        let measure = Measure::ALL[usize::try_from(random(14)).unwrap()];
        let at_least = measure.threshold_kind() != ThresholdKind::AtMost;
        let bound = 10 + random(500);
        let margin = u32::try_from(random(501)).unwrap();
        let thresholds = only(measure, bound, margin);
        let plain = only(measure, bound, 0);

        let mut missed = MissedThresholds::default();
        let mut was_failing = false;
        let mut was_failing_without_margin = false;
        for _ in 0..40 {
            let value = (bound + random(1 + bound / 5)).saturating_sub(bound / 10);
            let assessment = thresholds.assess_health(&measured(measure, Some(value)), missed);
            let expected = model(at_least, bound, u64::from(margin), value, was_failing);
            assert_eq!(assessment.first.is_some(), expected, "{} {value} of {bound}, margin {margin}", measure.name());
            assert_eq!(assessment.missed.has(measure), expected);
            flips += u32::from(expected != was_failing);
            (missed, was_failing) = (assessment.missed, expected);

            let bare =
                plain.assess_health(&measured(measure, Some(value)), MissedThresholds::default()).first.is_some();
            flips_without_margin += u32::from(bare != was_failing_without_margin);
            was_failing_without_margin = bare;
        }
    }

    assert!(flips_without_margin > 3 * flips, "{flips} state changes with a margin, {flips_without_margin} without");
}
