//! Tests single decisions of the planner, without a cluster or a provider.

use remuda_wire::v1::{Shortage, WorkerCounts};

use super::*;

/// The number of workers on each host.
const WORKERS: u32 = 2;
/// The pool's idle timeout and boot timeout, in seconds.
const TIMEOUT: i64 = 600;

pub(crate) fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

pub(crate) fn host(name: &str, state: State) -> Host {
    Host { name: name.into(), state: state.into(), planned_workers: WORKERS, ..Host::default() }
}

pub(crate) fn busy(name: &str) -> Host {
    Host { workers: Some(WorkerCounts { busy: WORKERS, ..Default::default() }), ..host(name, State::Running) }
}

fn idle(name: &str, time: i64) -> Host {
    Host {
        workers: Some(WorkerCounts { available: WORKERS, ..Default::default() }),
        idle_for: seconds(time),
        ..busy(name)
    }
}

pub(crate) fn silent(name: &str, time: i64) -> Host {
    Host {
        workers: Some(WorkerCounts { lost: WORKERS, ..Default::default() }),
        silent_for: seconds(time),
        ..busy(name)
    }
}

/// Builds a pool with these hosts, which may have five and lacks `missing` workers.
pub(crate) fn pool(hosts: impl Into<Vec<Host>>, missing: u32) -> ListHostsResponse {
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
    let plan = plan(pool, WORKERS, &[("os".to_owned(), "linux".to_owned())].into(), &BTreeSet::new());
    let name_of =
        |drain: DrainHostRequest| pool.hosts.iter().find(|host| host.name == drain.host).unwrap().name.as_str();
    (plan.add, plan.drain.into_iter().map(name_of).collect())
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
fn hosts_get_more_time_when_many_are_silent() {
    let hosts = |time| [silent("a", time), silent("b", TIMEOUT), silent("c", 1), busy("d"), busy("e")];
    assert_eq!(decide(&pool(hosts(3 * TIMEOUT - 1), 9)), (0, vec![]));
    assert_eq!(decide(&pool(hosts(3 * TIMEOUT), 9)), (0, vec!["a"]));
}

#[test]
fn an_outage_does_not_stop_new_hosts() {
    let failed = Some(WorkerCounts { maintenance: WORKERS, ..Default::default() });
    let pool = ListHostsResponse { outage: true, ..pool([Host { workers: failed, ..idle("a", TIMEOUT) }], 1) };
    assert_eq!(decide(&pool), (1, vec!["a"]));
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
fn a_host_with_unread_results_keeps_its_place() {
    let with_workers = |workers| Host { workers: Some(workers), spent_workers: 1, ..busy("a") };
    let none = WorkerCounts::default();
    for host in [
        host("a", State::Draining),
        idle("a", TIMEOUT),
        silent("a", TIMEOUT),
        with_workers(WorkerCounts { busy: 1, ..none }),
        with_workers(WorkerCounts { available: 1, ..none }),
        Host { failing: true, ..with_workers(WorkerCounts { maintenance: WORKERS, ..none }) },
    ] {
        let host = Host { results_kept_for: seconds(90), ..host };
        assert_eq!(
            decide(&pool([host.clone(), busy("b"), busy("c"), busy("d"), busy("e")], 1)),
            (0, vec![]),
            "{host:?}"
        );
    }
}

#[test]
fn results_are_given_up_only_with_their_machine() {
    let keeps_results = |host: Host, lost: &[&str]| {
        let pool = pool([Host { results_kept_for: seconds(90), ..host }], 1);
        let plan = plan(&pool, WORKERS, &BTreeMap::new(), &lost.iter().copied().collect());
        plan.drain.iter().all(|drain| drain.keep_results)
    };
    assert!(keeps_results(Host { worn_out: true, ..busy("a") }, &[]));
    assert!(keeps_results(Host { failing: true, ..idle("a", TIMEOUT) }, &[]));
    assert!(keeps_results(silent("a", 9 * TIMEOUT), &[]));
    assert!(!keeps_results(silent("a", TIMEOUT), &["a"]));
}

#[test]
fn a_depleted_host_is_replaced_only_if_waiting_jobs_need_its_place() {
    let workers = Some(WorkerCounts { busy: 1, maintenance: 1, ..Default::default() });
    let hosts = [Host { spent_workers: 1, workers, ..busy("a") }, busy("b"), busy("c"), busy("d"), busy("e")];
    assert_eq!(decide(&pool(&hosts[..], 1)), (0, vec!["a"]));
    assert_eq!(decide(&pool(&hosts[..], 0)), (0, vec![]));
    assert_eq!(decide(&pool(&hosts[..4], 1)), (1, vec![]));
}
