//! Tests pools in which every host has its own label set.

use super::{Group, acquire, worker};
use crate::command::Command;
use crate::frame::{Frame, Request};
use crate::limits;
use crate::model::pool::PoolSpec;
use crate::model::worker::{StateKind, WorkerState};
use crate::refusal::RefusalCode;
use crate::scheduling::selector::{Condition, Labels, Requirement, Selector};
use crate::time::{LogTime, Millis};

/// Registers the workers with these numbers, each with the label `host` that the function gives it, through a new
/// agent.
pub(super) fn join(group: &mut Group, numbers: std::ops::Range<usize>, host: impl Fn(usize) -> usize) {
    let names: Vec<_> = numbers.clone().map(|number| format!("w{number}")).collect();
    let labels = |number: usize| Labels::from([("host".into(), host(number).to_string().into())]);
    let workers: Vec<_> = names.iter().map(String::as_str).zip(numbers.clone().map(labels)).collect();
    let mut open = group.opening(&workers);
    open.agent = format!("agent-{}", numbers.start).as_str().into();
    group.ok(Command::OpenSession(Box::new(open)));
}

fn host_selector(condition: Condition) -> Selector {
    Selector::new(vec![Requirement { key: "host".into(), condition }])
}

fn acquire_matching(selector: &Selector, count: u32, wait: Millis) -> Command {
    let Command::AcquireWorker(mut acquire) = acquire("job", wait) else { unreachable!() };
    acquire.selector = selector.clone();
    if count == 1 { Command::AcquireWorker(acquire) } else { Command::AcquireWorkers { acquire, count } }
}

#[test]
fn upgraded_pool_takes_twenty_thousand_hosts_and_bounds_its_queues() {
    let mut group = Group::at_level(4, PoolSpec::default());
    group.checked = false;
    join(&mut group, 0..1_001, |number| number);
    assert_eq!(group.state.worker(&worker("w1000")), None, "replicas of earlier releases refuse it");

    group.ok(Command::RaiseFeatureLevel { level: limits::FEATURE_LEVEL });
    for first in (1_001..20_001).step_by(1_000) {
        join(&mut group, first..first + 1_000, |number| number);
    }
    join(&mut group, 20_001..20_002, |number| number);
    assert_eq!(group.count(StateKind::Cleaning), 20_000);
    assert_eq!(group.state.worker(&worker("w20001")), None);

    let all_but = |name: &str| host_selector(Condition::NotIn([name.into()].into()));
    let mut wait_for = |name: &str| group.run(acquire_matching(&all_but(name), 1, Millis::mins(1)));
    for number in 0..limits::WAITING_MATCHES_PER_POOL_MAX / 20_000 {
        wait_for(&format!("other-{number}")).expect("the queues have room");
    }
    let refusal = wait_for("one-more").expect_err("the queues are full");
    assert_eq!(refusal.code(), RefusalCode::QueueFull);
    assert!(refusal.to_string().contains("its limit is 2000000 matches"), "{refusal}");
    wait_for("other-0").expect("a selector that is already queued needs no room");
}

#[test]
fn bursts_of_acquires_in_large_pools_do_not_count_as_quick() {
    let mut group = Group::new(PoolSpec::default());
    group.checked = false;
    let acquires = |count| {
        let requests = vec![Request::unmarked(acquire("job", Millis(0))); count];
        Frame { term: 1, stamp: LogTime(0), wall_ms: 0, gap: false, requests }
    };

    join(&mut group, 0..10, |number| number);
    assert!(group.state.applies_quickly(&acquires(256)));
    join(&mut group, 10..1_000, |number| number);
    assert!(group.state.applies_quickly(&acquires(1)));
    assert!(!group.state.applies_quickly(&acquires(256)));
}

#[test]
fn workers_added_for_narrower_selectors_serve_wider_ones() {
    let mut group = Group::new(PoolSpec::default());
    join(&mut group, 0..4, |number| number);

    // Each row has a selector's hosts, its waiting jobs and the workers that they lack.
    let rows: [(&[&str], usize, u64); 8] = [
        (&["x"], 2, 2),
        (&["y"], 1, 1),
        (&["0"], 3, 2),
        (&["0", "x"], 1, 1),
        (&["1"], 1, 0),
        (&["0", "1"], 2, 2),
        (&["1", "2"], 1, 0),
        (&["0", "1", "2", "3"], 3, 2),
    ];
    let mut expected = Vec::new();
    for (hosts, jobs, missing) in rows {
        let selector = host_selector(Condition::In(hosts.iter().map(|host| (*host).into()).collect()));
        for _ in 0..jobs {
            group.ok(acquire_matching(&selector, 1, Millis::mins(1)));
        }
        expected.extend((missing > 0).then(|| (selector.into(), missing)));
    }

    assert_eq!(group.state.demand_snapshot(&"ci".into(), None).estimate().shortages, expected);
}

#[test]
fn acquires_get_the_same_workers_as_a_full_scan() {
    const HOSTS: usize = 12;
    let mut group = Group::new(PoolSpec::default());
    join(&mut group, 0..36, |number| number % HOSTS);
    // The order in which the workers become free is unrelated to their hosts.
    for number in (0..36).map(|step| step * 23 % 36) {
        group.now += 1;
        let name = format!("w{number}");
        group.report_with(&name, group.healthy_receipt(&name)).expect("the report is accepted");
    }

    for round in 0..60_usize {
        let hosts = (0..HOSTS).filter(|host| (host * 5 + round * 7) % HOSTS <= round % HOSTS);
        let selector = host_selector(Condition::In(hosts.map(|host| host.to_string().into()).collect()));
        let count = 1 + round % 3;
        let matching = group.state.workers().filter(|row| selector.matches(group.state.labels(row)));
        let mut free: Vec<_> = matching
            .filter_map(|row| match &row.state {
                WorkerState::Available { offer, .. } => Some((*offer, row.id.name.clone())),
                _ => None,
            })
            .collect();
        free.sort();

        let busy = group.count(StateKind::Busy);
        let result = group.run(acquire_matching(&selector, count.try_into().unwrap(), Millis(0)));
        assert_eq!(result.is_ok(), free.len() >= count, "round {round}: {result:?}");
        if result.is_ok() {
            assert!(free[..count].iter().all(|(_, name)| group.kind(name) == StateKind::Busy), "round {round}");
            assert_eq!(group.count(StateKind::Busy), busy + count);
        }
    }

    assert!(group.count(StateKind::Busy) > 30);
}
