//! Tests how updates and upgrades derive a pool's timeouts. `tests/sim/return_timeouts.rs` covers new pools.

use super::*;
use crate::pool_settings::create_at_level_6;

fn update(current: &PoolSpec, spec: v1::PoolSpec, paths: &[&str]) -> Result<PoolSpec, Violations> {
    let pool = Some(v1::Pool { name: "pools/ci".into(), spec: Some(spec), ..Default::default() });
    let update_mask = Some(FieldMask { paths: paths.iter().map(|path| (*path).to_owned()).collect() });
    update_pool(&v1::UpdatePoolRequest { pool, update_mask, ..Default::default() }, current)
}

/// Returns settings with this grace period and a probe with this timeout.
fn settings(stop_grace: Option<Duration>, timeout: Option<Duration>) -> v1::PoolSpec {
    let action = Some(v1::probe::Action::Tcp(v1::TcpProbe { host: String::new(), port: 1 }));
    let probe = v1::Probe { name: "db".into(), action, timeout, ..Default::default() };
    v1::PoolSpec {
        lease: Some(v1::LeaseSettings { stop_grace, ..Default::default() }),
        health: Some(v1::HealthSettings { probes: vec![probe], ..Default::default() }),
        ..Default::default()
    }
}

/// Returns what release 0.3.0 stored for [`settings`].
fn stored_by_earlier_release(grace_seconds: u64, probe_seconds: u64) -> PoolSpec {
    let mut stored = create_at_level_6(&settings(None, None)).unwrap();
    stored.cleaning.stop_grace = Millis::secs(grace_seconds);
    stored.plan.probes[0].timeout = Millis::secs(probe_seconds);
    stored.plan.probes[0].period = Millis::secs(10);
    stored
}

#[test]
fn updates_give_the_same_timeouts_as_creating_the_pool() {
    let quick = create(settings(None, None)).unwrap();
    let slow = create(settings(seconds(600), seconds(30))).unwrap();
    let paths = ["lease.stop_grace", "health.probes"];
    assert_eq!(update(&quick, settings(seconds(600), seconds(30)), &paths).unwrap(), slow);
    assert_eq!(update(&slow, settings(None, None), &paths).unwrap(), quick);

    let mut written_back = pool::pool_spec_to_proto(&quick);
    written_back.lease.as_mut().unwrap().stop_grace = seconds(600);
    written_back.health.as_mut().unwrap().probes[0].timeout = seconds(30);
    assert_eq!(update(&quick, written_back, &[]).unwrap(), slow);
}

#[test]
fn upgrade_gives_the_same_timeouts_as_creating_the_pool() {
    for (grace, probe) in [(5_u8, 1_u8), (20, 1), (5, 30), (200, 200)] {
        let created = create_at_level_6(&settings(seconds(grace.into()), seconds(probe.into()))).unwrap();
        assert_eq!(stored_by_earlier_release(grace.into(), probe.into()).with_upgraded_timeouts(), created);
    }
}

#[test]
fn upgrade_keeps_timeouts_that_this_release_has_derived() {
    let cleaning = Some(v1::CleaningSettings { timeout: seconds(60), ..Default::default() });
    let created = create(v1::PoolSpec { cleaning, ..settings(seconds(20), None) }).unwrap();
    assert_eq!(created.with_upgraded_timeouts(), created);
}

#[test]
fn level_6_reads_the_former_default_period_as_unset() {
    let exported = pool::pool_spec_to_proto(&stored_by_earlier_release(5, 1));
    assert_eq!(
        create_at_level_6(&exported).unwrap(),
        super::pools::as_exported(&create_at_level_6(&settings(None, None)).unwrap())
    );
}

#[test]
fn stored_contradiction_does_not_block_other_changes() {
    let mut short_run = stored_by_earlier_release(300, 1);
    short_run.cleaning.timeout = Millis::secs(90);
    let mut short_check = stored_by_earlier_release(5, 30);
    short_check.plan.check_timeout = Millis::secs(3);

    for (stored, field) in [(short_run, "lease.stop_grace"), (short_check, "health.check_timeout")] {
        let stored = stored.with_upgraded_timeouts();
        assert_eq!(create_at_level_6(&pool::pool_spec_to_proto(&stored)).unwrap(), super::pools::as_exported(&stored));
        assert!(stored.warnings()[0].starts_with(field));

        // Saving the pool derives the timeouts of its steps again, but keeps the values that contradict each other.
        let mut saved = update(&stored, pool::pool_spec_to_proto(&stored), &[]).unwrap();
        let limits = |spec: &PoolSpec| (spec.cleaning.stop_grace, spec.cleaning.timeout, spec.plan.check_timeout);
        assert_eq!(limits(&saved), limits(&stored));

        let updated = update(&stored, v1::PoolSpec { max_uses: 9, ..Default::default() }, &["max_uses"]);
        saved.reuse.max_uses = Some(9);
        assert_eq!(updated.unwrap(), saved);
    }
}

#[test]
fn unset_bounds_follow_the_settings_that_they_bound() {
    let given = v1::PoolSpec {
        lease: Some(v1::LeaseSettings { max: seconds(10), ..Default::default() }),
        cleaning: Some(v1::CleaningSettings { backoff: seconds(60), ..Default::default() }),
        maintenance: Some(v1::MaintenanceSettings { retry_after: seconds(7_200), ..Default::default() }),
        ..Default::default()
    };
    let paths = ["lease.max", "cleaning.backoff", "maintenance.retry_after"];

    let updated = update(&PoolSpec::default(), given, &paths).unwrap();
    let bounds = [updated.lease.ttl, updated.cleaning.backoff_max, updated.maintenance.retry_after_max];
    assert_eq!(bounds, [10, 60, 7_200].map(Millis::secs));

    let lower_maximums = v1::PoolSpec {
        cleaning: Some(v1::CleaningSettings { backoff_max: seconds(0), ..Default::default() }),
        maintenance: Some(v1::MaintenanceSettings { retry_after_max: seconds(5), ..Default::default() }),
        ..Default::default()
    };
    let paths = ["cleaning.backoff_max", "maintenance.retry_after_max"];
    let contradicted = invalid_fields(update(&updated, lower_maximums.clone(), &paths));
    assert_eq!(contradicted, paths.map(|path| format!("pool.spec.{path}")));

    let lowered = update(&PoolSpec::default(), lower_maximums, &paths).unwrap();
    assert_eq!([lowered.cleaning.backoff, lowered.maintenance.retry_after], [0, 5].map(Millis::secs));
}

#[test]
fn root_step_of_a_custom_plan_waits_for_the_template() {
    let steps = [("stop", v1::step::Kind::Stop), ("root", v1::step::Kind::Root)];
    let steps = steps.map(|(name, kind)| v1::Step { name: name.into(), kind: kind.into(), ..Default::default() });
    let given = v1::PoolSpec {
        cleaning: Some(v1::CleaningSettings { steps: steps.into(), ..Default::default() }),
        root: Some(v1::RootSettings { from: "host".into(), timeout: seconds(600), ..Default::default() }),
        ..Default::default()
    };
    assert_eq!(create(given).unwrap().plan.steps[1].timeout, Millis::secs(605));
}
