//! Tests the controller's decisions, without a cluster or a provider.

use remuda_wire::v1::{Fleet, HostSettings, Shortage, WorkerCounts};

use super::*;

/// The number of workers on each host.
const WORKERS: u32 = 2;
/// The pool's idle timeout and boot timeout, in seconds.
const TIMEOUT: i64 = 600;

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

fn host(name: &str, state: State) -> Host {
    Host { name: name.into(), state: state.into(), planned_workers: WORKERS, ..Host::default() }
}

fn busy(name: &str) -> Host {
    Host { workers: Some(WorkerCounts { busy: WORKERS, ..Default::default() }), ..host(name, State::Running) }
}

fn idle(name: &str, time: i64) -> Host {
    Host {
        workers: Some(WorkerCounts { available: WORKERS, ..Default::default() }),
        idle_for: seconds(time),
        ..busy(name)
    }
}

fn silent(name: &str, time: i64) -> Host {
    Host {
        workers: Some(WorkerCounts { lost: WORKERS, ..Default::default() }),
        silent_for: seconds(time),
        ..busy(name)
    }
}

/// Builds a pool with these hosts, which may have five and lacks `missing` workers.
fn pool(hosts: impl Into<Vec<Host>>, missing: u32) -> ListHostsResponse {
    let hosts = hosts.into();
    let settings =
        HostSettings { max: 5, idle_timeout: seconds(TIMEOUT), boot_timeout: seconds(TIMEOUT), ..Default::default() };
    ListHostsResponse {
        workers: Some(WorkerCounts { available: hosts.iter().map(spare_workers).sum(), ..Default::default() }),
        hosts,
        fleet: Some(Fleet { name_prefix: "ci-".into(), ..Fleet::default() }),
        settings: Some(settings),
        shortages: vec![Shortage { selector: String::new(), workers: missing }],
        ..Default::default()
    }
}

fn with_min_idle(min_idle: u32, mut pool: ListHostsResponse) -> ListHostsResponse {
    pool.settings.as_mut().unwrap().min_idle = min_idle;
    pool
}

/// Returns the number of hosts to add and the names of those to drain.
fn decide(pool: &ListHostsResponse) -> (u32, Vec<&str>) {
    let plan = plan(pool, WORKERS, &[("os".to_owned(), "linux".to_owned())].into());
    (plan.add, plan.drain.into_iter().map(|(name, _)| name).collect())
}

fn machines(ids_and_names: &[(&str, &str)]) -> Vec<Machine> {
    let machine =
        |(id, name): &(&str, &str)| Machine { provider_id: (*id).into(), name: (*name).into(), status: String::new() };
    ids_and_names.iter().map(machine).collect()
}

fn deleted_ids<'a>(sweep: &Sweep<'a>) -> Vec<&'a str> {
    sweep.delete.iter().map(|machine| machine.id()).collect()
}

#[test]
fn hosts_are_added_for_what_is_missing_and_not_yet_starting() {
    assert_eq!(decide(&pool([busy("a")], 0)), (0, vec![]));
    assert_eq!(decide(&pool([], 3)), (2, vec![]));
    assert_eq!(decide(&pool([host("a", State::Starting)], 3)), (1, vec![]));
    assert_eq!(decide(&with_min_idle(3, pool([idle("a", 0)], 0))), (1, vec![]));
    assert_eq!(decide(&with_min_idle(2, pool([busy("a")], 2))), (2, vec![]));
}

#[test]
fn hosts_in_every_state_count_toward_the_maximum() {
    let hosts = [host("a", State::Deleting), host("b", State::Draining), silent("c", 1)];
    assert_eq!(decide(&pool(hosts, u32::MAX)), (2, vec![]));
}

#[test]
fn idle_hosts_leave_oldest_first_until_only_the_reserve_is_left() {
    let hosts = [idle("a", TIMEOUT), idle("b", TIMEOUT + 9), idle("c", TIMEOUT - 1), busy("d")];
    assert_eq!(decide(&pool(hosts.clone(), 0)), (0, vec!["b", "a"]));
    assert_eq!(decide(&with_min_idle(3, pool(hosts.clone(), 0))), (0, vec!["b"]));
    assert_eq!(decide(&with_min_idle(5, pool(hosts, 0))), (0, vec![]));
}

#[test]
fn a_lowered_maximum_removes_busy_hosts_last() {
    let mut pool = pool([busy("a"), idle("b", 1), host("c", State::Starting)], 9);
    pool.settings.as_mut().unwrap().max = 1;
    assert_eq!(decide(&pool), (0, vec!["c", "b"]));
}

#[test]
fn a_worn_out_host_is_replaced() {
    let worn_out = Host { worn_out: true, ..host("a", State::Running) };
    assert_eq!(decide(&with_min_idle(1, pool([worn_out], 0))), (1, vec!["a"]));
}

#[test]
fn a_crashed_host_is_replaced_after_the_boot_timeout() {
    assert_eq!(decide(&pool([silent("a", TIMEOUT - 1), busy("b")], 0)), (0, vec![]));
    assert_eq!(decide(&pool([silent("a", TIMEOUT), busy("b")], 1)), (1, vec!["a"]));
}

#[test]
fn no_host_is_replaced_when_many_are_silent() {
    let hosts = [silent("a", TIMEOUT), silent("b", TIMEOUT), silent("c", 1), busy("d"), busy("e")];
    assert_eq!(decide(&pool(hosts, 9)), (0, vec![]));
}

#[test]
fn no_host_is_added_or_replaced_during_an_outage() {
    let failed = Some(WorkerCounts { maintenance: WORKERS, ..Default::default() });
    let hosts = [Host { worn_out: true, workers: failed, ..busy("a") }, idle("b", TIMEOUT)];
    assert_eq!(decide(&ListHostsResponse { outage: true, ..pool(hosts, 9) }), (0, vec![]));
}

#[test]
fn a_host_that_an_operator_holds_is_kept() {
    let hosts = [idle("a", TIMEOUT), silent("b", TIMEOUT), Host { worn_out: true, ..busy("c") }];
    let mut pool = pool(hosts.map(|host| Host { held: true, ..host }), 0);
    pool.settings.as_mut().unwrap().max = 0;
    assert_eq!(decide(&pool), (0, vec![]));
}

#[test]
fn no_host_is_added_for_jobs_that_it_would_not_match() {
    let mut pool = pool([], 0);
    pool.shortages = vec![Shortage { selector: "gpu=a100".into(), workers: 8 }];
    assert_eq!(decide(&pool), (0, vec![]));
    pool.shortages.push(Shortage { selector: "os=linux".into(), workers: 1 });
    assert_eq!(decide(&pool), (1, vec![]));
}

#[test]
fn after_a_failure_hosts_start_one_at_a_time_with_growing_delays() {
    let after = |start_failures, age, hosts: &[Host]| {
        let mut pool = pool(hosts, 9);
        pool.fleet = Some(Fleet { start_failures, start_error_age: seconds(age), ..Fleet::default() });
        decide(&pool).0
    };
    assert_eq!([after(1, 4, &[]), after(1, 5, &[]), after(3, 19, &[]), after(3, 20, &[])], [0, 1, 0, 1]);
    assert_eq!([after(u32::MAX, 299, &[]), after(u32::MAX, 300, &[])], [0, 1]);
    assert_eq!(after(1, 300, &[host("a", State::Starting)]), 0);
}

#[test]
fn only_this_fleets_machines_without_a_live_host_are_deleted() {
    let states = [State::Starting, State::Running, State::Draining, State::Deleting];
    let pool = pool(states.map(|state| host(&format!("ci-{}", state as i32), state)), 0);
    let listed = machines(&[("1", "ci-1"), ("2", "ci-2"), ("3", "ci-3"), ("4", "ci-4"), ("5", "ci-5"), ("6", "db-1")]);
    let sweep = sweep(&listed, &pool);
    assert_eq!((deleted_ids(&sweep), sweep.remove), (vec!["4", "5"], vec![]));
}

#[test]
fn two_machines_of_one_host_are_both_deleted_by_id_when_it_ends() {
    let listed = machines(&[("1", "ci-a"), ("2", "ci-a")]);
    assert_eq!(sweep(&listed, &pool([busy("ci-a")], 0)), Sweep::default());
    assert_eq!(deleted_ids(&sweep(&listed, &pool([host("ci-a", State::Deleting)], 0))), ["1", "2"]);
}

#[test]
fn an_id_that_a_live_machine_shares_is_not_deleted() {
    let listed = machines(&[("1", "ci-a"), ("1", "ci-stray")]);
    assert_eq!(sweep(&listed, &pool([busy("ci-a")], 0)), Sweep::default());
}

#[test]
fn a_listing_that_omits_a_machine_deletes_nothing_and_a_later_one_finds_it() {
    let before = pool([busy("ci-a"), host("ci-b", State::Starting), host("ci-c", State::Deleting)], 0);
    assert_eq!(sweep(&[], &before), Sweep { remove: vec!["ci-c"], ..Sweep::default() });
    let listed = machines(&[("1", "ci-a"), ("3", "ci-c")]);
    assert_eq!(deleted_ids(&sweep(&listed, &pool([busy("ci-a")], 0))), ["3"]);
}

#[test]
fn a_host_whose_creation_failed_is_abandoned_unless_its_machine_exists() {
    let mut pool = pool([Host { reason: "timed out".into(), ..host("ci-a", State::Starting) }], 0);
    for (age, listed, abandoned) in [(5, &[][..], 1), (4, &[], 0), (5, &[("1", "ci-a")], 0)] {
        let fleet = pool.fleet.as_mut().unwrap();
        (fleet.start_failures, fleet.start_error_age) = (1, seconds(age));
        assert_eq!(sweep(&machines(listed), &pool).abandon.len(), abandoned);
    }
}

#[test]
fn a_restored_cluster_changes_nothing_before_adoption() {
    let mut pool = pool([silent("ci-a", TIMEOUT), host("ci-b", State::Deleting)], 9);
    pool.fleet.as_mut().unwrap().awaits_adoption = true;
    assert_eq!(decide(&pool), (0, vec![]));
    assert_eq!(sweep(&machines(&[("1", "ci-newer-than-the-backup")]), &pool), Sweep::default());
}
