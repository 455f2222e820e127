//! Tests the orders that a new worker inherits from its host, and the reports of damage that follow an edit.

use super::orders::{host, order};
use super::*;
use crate::command::WorkerDetails;
use crate::model::account::Scope;
use crate::model::worker::{HostSelection, ObligationKind, Source, TargetState};
use crate::scheduling::selector::{Condition, Requirement};

fn on_host(host: &str) -> Labels {
    [("host".into(), host.into())].into()
}

fn host_in_pools(pools: &str) -> Source {
    let requirement = Requirement { key: "host".into(), condition: Condition::In(["h".into()].into()) };
    let selector = Selector::new(vec![requirement]);
    Source::Host(Arc::new(HostSelection { text: "host=h".into(), selector, pools: Scope(vec![pools.into()]) }))
}

#[test]
fn a_new_worker_inherits_the_orders_for_its_host_in_the_actors_pools() {
    use ObligationKind::{Cordon, Drain, Maintenance};
    let drain = |then| Operation::Drain { within: Millis::hours(1), then };

    let cases: [(Source, Operation, &str, &str, &[ObligationKind]); 11] = [
        (host_in_pools("*"), Operation::Cordon, "ci", "h", &[Cordon]),
        (host_in_pools("*"), Operation::Cordon, "db", "h", &[Cordon]),
        (host_in_pools("*"), Operation::Cordon, "ci", "other", &[]),
        (host_in_pools("c*"), Operation::Cordon, "db", "h", &[]),
        (host_in_pools("*"), Operation::Maintain { now: false }, "db", "h", &[Maintenance]),
        (host_in_pools("*"), drain(TargetState::Maintenance), "ci", "h", &[Drain, Maintenance]),
        (host_in_pools("*"), drain(TargetState::Retired), "ci", "h", &[]),
        (host_in_pools("*"), Operation::Retire { now: false }, "ci", "h", &[]),
        (Source::Worker, Operation::Cordon, "ci", "h", &[]),
        // Release 0.6.0 has stored these orders.
        (host(), Operation::Cordon, "ci", "h", &[Cordon]),
        (host(), Operation::Cordon, "db", "h", &[]),
    ];
    for (source, operation, pool, host, expected) in cases {
        let case = format!("{operation:?} of {source:?}, for {pool} on {host}");
        let mut group = Group::new(PoolSpec::default());
        group.ok(Command::CreatePool { pool: "db".into(), spec: Box::default(), actor: "test".into() });
        group.open(&[("w0", on_host("h"))]);
        group.report("w0");
        group.lease("w0", &[]).unwrap();
        group.ok(order("ann", source, operation));
        group.reload();

        let id = WorkerId::new(pool, "new");
        let mut open = OpenSession { agent: "second".into(), ..group.opening(&[("new", on_host(host))]) };
        open.workers[0].worker = id.clone();
        group.ok(Command::OpenSession(Box::new(open)));

        let new = group.state.worker(&id).unwrap();
        let inherited: Vec<_> = new.list_obligations().into_iter().map(|record| record.kind).collect();
        assert_eq!(inherited, expected, "{case}");
        assert_eq!(new.cleaning().unwrap().stop_only.is_none(), expected.is_empty(), "{case}");
    }
}

#[test]
fn an_order_that_was_undone_is_not_inherited_again() {
    let mut group = Group::new(PoolSpec::default());
    group.open(&[("w0", on_host("h"))]);
    group.ok(order("ann", host_in_pools("*"), Operation::Cordon));
    let workers = [("w0", on_host("h")), ("w1", on_host("h"))];
    group.open(&workers);

    let (operation, actor) = (Operation::Uncordon, "ann".into());
    group.ok(Command::Operate { worker: worker("w1"), operation, actor, reason: "".into(), etag: None });
    group.open(&workers);
    group.report("w1");
    assert_eq!(group.kind("w1"), StateKind::Available);
}

/// Opens a session for workers given as `NAME:ANNOTATION:RESOURCE:LABEL`, in which all but the name may be missing.
fn connect(group: &mut Group, is_lease_only: bool, workers: &str) {
    let workers: Vec<Vec<_>> = workers.split(' ').map(|it| it.split(':').chain(["", "", ""]).collect()).collect();
    let map = |key: &str, value: &str| (!value.is_empty()).then(|| (key.into(), value.into())).into_iter().collect();
    let mut open = group.opening(&workers.iter().map(|it| (it[0], map("label", it[3]))).collect::<Vec<_>>());
    open.missing_capabilities.extend(is_lease_only.then(|| "commands".into()));
    for (presence, fields) in open.workers.iter_mut().zip(&workers) {
        presence.annotations = map("annotation", fields[1]);
    }

    let named = workers.iter().filter(|it| !it[2].is_empty());
    let details =
        named.map(|it| (worker(it[0]), WorkerDetails { resource: Some(it[2].into()), configured_pool: None }));
    group.ok(Command::OpenSessionWithDetails(Box::new(open), details.collect()));
}

#[test]
fn a_report_of_damage_reaches_every_worker_that_may_have_the_resource() {
    // In each case, a job has declared `a` broken before the edits.
    let cases: [(bool, &[&str], &str); 14] = [
        (true, &["a:1 b:2", "a:2 b:1"], "a b"),
        (true, &["a:1:x b:2:y", "c:1:z b:2:y"], "c"),
        (true, &["a:1:x b:2:y", "c:3:z b:2:y"], "c"),
        (true, &["a:1:x b:2:y", "a:3:x b:4:y c:5:z"], "a"),
        (true, &["a b", "c d"], "c d"),
        (true, &["a:1 b:2", "c:1 d:2"], "c"),
        (true, &["a:1 b:2", "b:2", "b:2 c:3"], "c"),
        (true, &["a:::1 b:::2", "a:::2 b:::1"], "a b"),
        (true, &["a:1::old b:2::old", "a:1::new b:2::new"], "a"),
        (true, &["a:1 b:2", "a:1 b:3 c:4"], "a"),
        (false, &["a:gpu0 b:gpu1", "c:gpu0 d:gpu1"], "c"),
        (false, &["a:gpu0 b:gpu1", "a:gpu1 b:gpu0"], "a b"),
        (false, &["a b", "c b"], "c"),
        (false, &["a:0-3 b:4-7", "a:0-1 b:2-3 c:4-5"], "a"),
    ];
    for (is_lease_only, edits, expected) in cases {
        let mut group = Group::new(PoolSpec::default());
        connect(&mut group, is_lease_only, edits[0]);
        group.report("a");
        group.report("b");
        let epoch = group.lease("a", &[]).unwrap();
        group.return_worker(&worker("a"), epoch, JobOutcome::Broken).unwrap();

        edits[1..].iter().for_each(|workers| connect(&mut group, is_lease_only, workers));
        let broken = group.state.workers().filter(|worker| worker.broken && worker.session.is_some());
        assert_eq!(broken.map(|worker| &*worker.id.name).collect::<Vec<_>>().join(" "), expected, "{edits:?}");
    }
}
