//! Scenarios with one problem each.

use remuda_hosts::Action;
use remuda_registry::Millis;
use remuda_registry::host::{HostAction, HostState};
use remuda_wire::v1::DrainHostRequest;

use crate::checks::Violation;
use crate::results::Fetch;
use crate::scenario::{Damage, Fault, HOUR, Hold, Job, MINUTE, Scenario, UNMATCHED};
use crate::world::World;

#[track_caller]
fn assert_valid(scenario: &Scenario) {
    assert_eq!(World::new(scenario).run_checked(), Ok(()), "{}", scenario.describe());
}

/// Returns how long the scenario's last job waits.
fn last_wait(scenario: &Scenario) -> u64 {
    let mut world = World::new(scenario);
    assert_eq!(world.run_checked(), Ok(()));
    let last = scenario.jobs.len() - 1;
    world.jobs.started_at[&last] - scenario.jobs[last].arrives_at
}

fn damage_all(damage: Damage, at: u64) -> (Fault, std::ops::Range<u64>) {
    (Fault::Damage(damage, 1_000), at..at)
}

#[test]
fn the_checks_notice_wrong_decisions() {
    let mut scenario = Scenario::new(2, [Job { read_after: Some(HOUR), ..Job::new(0, 2 * MINUTE) }]);
    let run_with = |scenario: &Scenario, tamper| {
        let mut world = World::new(scenario);
        world.controllers[0].tamper = tamper;
        world.run_checked().unwrap_err()
    };
    let never_add = |action| (!matches!(action, Action::Add)).then_some(action);
    assert_eq!(run_with(&scenario, never_add), Violation::JobNotServed);
    let never_drain = |action| (!matches!(action, Action::Drain(_))).then_some(action);
    assert_eq!(run_with(&scenario, never_drain), Violation::TooManyMachines);

    scenario.spec.reuse.max_uses = Some(1);
    let drop_results = |action| match action {
        Action::Drain(drain) => Some(Action::Drain(DrainHostRequest { keep_results: false, ..drain })),
        action => Some(action),
    };
    assert_eq!(run_with(&scenario, drop_results), Violation::ResultDeleted);

    let held = damaged_during_hold(Hold::Cordon, Damage::DiskFull);
    let mut world = World::new(&held);
    let host = machines_at(&mut world, 6 * MINUTE).remove(0).into();
    world.cluster.manage(HostAction::Drain { host, etag: None, reason: "a mistake".into() }).unwrap();
    assert_eq!(world.run_checked(), Err(Violation::HoldIgnored));

    let mut world = World::new(&scenario);
    world.cloud.leftovers.insert("a disk".to_owned());
    assert_eq!(world.run_checked(), Err(Violation::Leak));
}

#[test]
fn a_pool_in_light_use_shrinks_after_a_burst() {
    for workers_per_host in [1, 4] {
        let trickle = (10..80).map(|number| Job::new(number * 25, 1));
        let mut scenario = Scenario::new(5, vec![Job::new(0, MINUTE); 12].into_iter().chain(trickle));
        scenario.workers_per_host = workers_per_host;
        assert_valid(&scenario);
    }
}

#[test]
fn an_unread_result_keeps_an_idle_spent_or_unhealthy_host() {
    let idle = Scenario::new(2, [Job { read_after: Some(HOUR), ..Job::new(0, 2 * MINUTE) }]);
    assert_valid(&idle);

    let mut spent = idle.clone();
    spent.spec.reuse.max_uses = Some(1);
    assert_valid(&spent);

    let unhealthy = Scenario { faults: vec![damage_all(Damage::DiskFull, 3 * MINUTE)], ..idle };
    assert_valid(&unhealthy);
}

#[test]
fn a_job_waits_for_the_place_of_an_unread_result_until_that_expires() {
    let detached = |at| Job { read_after: Some(24 * HOUR), ..Job::new(at, MINUTE) };
    let mut scenario = Scenario::new(1, [detached(0), detached(10 * MINUTE)]);
    scenario.spec.reuse.max_uses = Some(1);
    scenario.spec.hosts.keep_results = Millis::hours(1);
    assert!((50 * MINUTE..HOUR + 2 * scenario.boot_time).contains(&last_wait(&scenario)));
}

#[test]
fn one_unhealthy_host_does_not_stop_the_pool() {
    for max_hosts in [1, 10] {
        let mut scenario = Scenario::new(max_hosts, [0, 0, 5 * MINUTE].map(|at| Job::new(at, 2 * MINUTE)));
        scenario.workers_per_host = 2;
        scenario.faults.push(damage_all(Damage::DiskFull, 3 * MINUTE));
        assert_valid(&scenario);
    }
}

#[test]
fn an_unhealthy_image_is_reported_and_tried_ever_less_often() {
    let mut scenario = Scenario { workers_per_host: 2, ..Scenario::new(10, [Job::new(0, MINUTE)]) };
    scenario.faults.push((Fault::ImageIsUnhealthy, 0..HOUR));
    assert_valid(&scenario);

    scenario.workers_per_host = 1;
    scenario.spec.maintenance.retries = 0;
    assert_valid(&scenario);
}

#[test]
fn lost_machines_are_replaced() {
    for (damage, within) in [(Damage::Reclaimed, 3 * MINUTE), (Damage::Stopped, 3 * MINUTE), (Damage::Hung, HOUR)] {
        let mut scenario = Scenario::new(2, [Job::new(6 * MINUTE, MINUTE)]);
        scenario.spec.hosts.min_idle = 2;
        scenario.faults.push(damage_all(damage, 5 * MINUTE));
        assert!(last_wait(&scenario) < within, "{damage:?}");
    }
}

#[test]
fn no_machine_is_bought_for_jobs_that_cannot_run() {
    let limited = Job { is_limited: true, ..Job::new(0, MINUTE) };
    let selecting = |selector| Job { selector, ..limited.clone() };
    for jobs in [
        vec![limited.clone(); 8],
        ["", "os", "os=linux", "!gpu"].map(selecting).to_vec(),
        [UNMATCHED, "", "", "", ""].map(selecting).to_vec(),
        vec![Job { workers: 9, ..Job::new(0, MINUTE) }],
    ] {
        let mut scenario = Scenario::new(8, jobs);
        scenario.set_limit(1);
        assert_valid(&scenario);
    }
}

#[test]
fn a_failed_creation_leaves_nothing_behind() {
    let mut scenario = Scenario::new(3, [Job::new(0, MINUTE)]);
    scenario.faults.push((Fault::Quota(0), 0..HOUR));
    assert_valid(&scenario);
}

#[test]
fn a_partly_spent_host_makes_room_for_a_job_that_needs_a_whole_one() {
    let jobs = [Job { workers: 3, ..Job::new(0, MINUTE) }, Job { workers: 4, ..Job::new(5 * MINUTE, MINUTE) }];
    let mut scenario = Scenario { workers_per_host: 4, ..Scenario::new(1, jobs) };
    scenario.spec.reuse.max_uses = Some(1);
    assert_valid(&scenario);
}

#[test]
fn an_idle_reserve_host_is_replaced_at_its_maximum_age() {
    let mut scenario = Scenario::new(1, []);
    scenario.spec.hosts.min_idle = 1;
    scenario.spec.reuse.max_age = Some(Millis::mins(20));

    let mut world = World::new(&scenario);
    let mut bought = 0;
    while world.cluster.now < 30 * MINUTE {
        world.step();
        bought += world.cloud.requested.len();
    }
    assert_eq!(bought, 2);
}

#[test]
fn a_failed_fetch_can_be_repeated() {
    for (is_unconfirmed, retry_after) in [(false, 3 * HOUR), (true, 55 * MINUTE)] {
        let fetch = Fetch { retry_after: Some(retry_after), is_unconfirmed };
        let scenario = Scenario::new(2, [Job { read_after: Some(20 * MINUTE), fetch, ..Job::new(0, MINUTE) }]);
        assert_valid(&scenario);
    }
}

/// Returns a scenario in which the pool's only host is held for an hour, and is damaged in the tenth minute.
fn damaged_during_hold(hold: Hold, damage: Damage) -> Scenario {
    let mut scenario = Scenario::new(1, [0, 10 * MINUTE].map(|at| Job::new(at, MINUTE)));
    scenario.faults = vec![(Fault::Hold(hold, 1_000), 5 * MINUTE..65 * MINUTE), damage_all(damage, 10 * MINUTE)];
    scenario
}

#[test]
fn a_hold_ends_with_its_machine() {
    for hold in [Hold::Cordon, Hold::Maintenance, Hold::MaintenanceAndDrain] {
        let scenario = damaged_during_hold(hold, Damage::Reclaimed);
        assert!(last_wait(&scenario) < 16 * MINUTE, "{hold:?}");
    }
}

#[test]
fn a_hold_protects_a_machine_that_is_down_or_briefly_unlisted() {
    for hold in [Hold::Cordon, Hold::Maintenance, Hold::MaintenanceAndDrain] {
        for damage in [Damage::Stopped, Damage::Failed, Damage::Hung] {
            let mut scenario = damaged_during_hold(hold, damage);
            scenario.faults.push((Fault::EmptyListings, 30 * MINUTE..38 * MINUTE));
            assert!(last_wait(&scenario) > 55 * MINUTE, "{hold:?} {damage:?}");
        }
    }
}

#[test]
fn a_report_of_a_gone_machine_does_not_end_a_hold_while_its_agent_is_connected() {
    let scenario = damaged_during_hold(Hold::Maintenance, Damage::DiskFull);
    let mut world = World::new(&scenario);
    let host = machines_at(&mut world, 6 * MINUTE).remove(0);

    let drain = HostAction::DrainGone { host: host.as_str().into(), etag: None, reason: "gone".into() };
    world.cluster.manage(drain).unwrap();
    assert_eq!(world.cluster.host_state(&host), Some(HostState::Draining));
}

#[test]
fn a_hold_outlasts_a_worker_that_is_lost_departed_or_spent() {
    for hold in [Hold::Cordon, Hold::Maintenance, Hold::MaintenanceAndDrain] {
        let mut lost = damaged_during_hold(hold, Damage::Stopped);
        lost.spec.retention.lost = Millis::mins(5);

        let mut spent = Scenario::new(1, [0, 20 * MINUTE].map(|at| Job::new(at, 10 * MINUTE)));
        spent.spec.reuse.max_uses = Some(1);
        spent.faults.push((Fault::Hold(hold, 1_000), 5 * MINUTE..HOUR));

        for scenario in [lost, damaged_during_hold(hold, Damage::Departed), spent] {
            assert_valid(&scenario);
        }
    }
}

#[test]
fn a_drain_overrides_only_a_cordon_that_precedes_an_operators_request() {
    for (hold, is_by_controller, is_kept) in
        [(Hold::CordonDuringDrain, false, true), (Hold::Cordon, true, true), (Hold::Cordon, false, false)]
    {
        let mut scenario = Scenario::new(1, [Job::new(0, 10 * MINUTE)]);
        let cordoned_at = if hold == Hold::Cordon { 4 * MINUTE } else { 6 * MINUTE };
        scenario.faults.push((Fault::Hold(hold, 1_000), cordoned_at..HOUR));
        let mut world = World::new(&scenario);

        let host = machines_at(&mut world, 5 * MINUTE).remove(0).into();
        let etag = is_by_controller.then(|| world.cluster.state.fleet(&world.cluster.pool).etag);
        world.cluster.manage(HostAction::Drain { host, etag, reason: "surplus".into() }).unwrap();

        assert_eq!(machines_at(&mut world, HOUR - MINUTE).len(), usize::from(is_kept), "{hold:?}");
        assert_eq!(world.cluster.reports_failing_hosts(), is_kept);
        assert!(machines_at(&mut world, HOUR + MINUTE).is_empty());
    }
}

#[test]
fn a_long_idle_host_is_replaced_only_if_its_checks_keep_failing() {
    for (minutes, is_kept) in [(4, true), (15, false)] {
        let mut scenario = Scenario::new(1, []);
        scenario.spec.hosts.min_idle = 1;
        scenario.spec.idle_check = Some(Millis::mins(2));
        scenario.faults.push((Fault::FailingChecks, HOUR..HOUR + minutes * MINUTE));

        let mut world = World::new(&scenario);
        let before = machines_at(&mut world, HOUR);
        assert_eq!(machines_at(&mut world, 2 * HOUR) == before, is_kept, "{minutes}");
    }
}

/// Runs the simulation until `time`, and returns the names of the machines that exist then.
fn machines_at(world: &mut World<'_>, time: u64) -> Vec<String> {
    while world.cluster.now < time {
        world.step();
    }
    world.cloud.machines.keys().cloned().collect()
}
