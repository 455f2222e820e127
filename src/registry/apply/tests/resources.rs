//! Tests named resources across agents, the guesses for unnamed ones, and the limits of inherited obligations.

use super::{Group, worker};
use crate::command::{Command, Operation, WorkerDetails};
use crate::id::{SecretHash, Token};
use crate::limits;
use crate::model::agent::COMMANDS_CAPABILITY;
use crate::model::lease::JobOutcome;
use crate::model::pool::PoolSpec;
use crate::model::worker::StateKind;
use crate::needs::NeedKind;
use crate::outcome::Outcome;
use crate::refusal::RefusalCode;
use crate::scheduling::selector::Labels;
use crate::time::Millis;

/// A worker's name, its annotation `db` and its resource, which is empty if it names none.
type Definition<'a> = (&'a str, &'a str, &'a str);

fn cluster(level: u32, workers: &[Definition<'_>]) -> Group {
    let mut group = Group::at_level(level, PoolSpec::default());
    connect(&mut group, "old", workers);
    for (name, ..) in workers {
        clean(&mut group, name);
    }
    group
}

/// Opens a session of a lease-only agent, and returns the codes with which workers were refused.
fn connect(group: &mut Group, agent: &str, workers: &[Definition<'_>]) -> Vec<RefusalCode> {
    let mut open = group.opening(&workers.iter().map(|(name, ..)| (*name, Labels::new())).collect::<Vec<_>>());
    open.agent = agent.into();
    open.missing_capabilities = vec![COMMANDS_CAPABILITY.into()];
    for (presence, (_, database, _)) in open.workers.iter_mut().zip(workers) {
        presence.annotations = [("db".into(), (*database).into())].into();
    }

    let named = workers.iter().filter(|(.., resource)| !resource.is_empty());
    let details = named.map(|(name, _, resource)| {
        (worker(name), WorkerDetails { resource: Some((*resource).into()), configured_pool: None })
    });
    let Outcome::SessionOpened(opened) = group.ok(Command::OpenSessionWithDetails(Box::new(open), details.collect()))
    else {
        panic!("no session was opened")
    };
    opened.workers.iter().filter_map(|row| Some(row.result.as_ref().err()?.code())).collect()
}

fn disconnect(group: &mut Group) {
    let session = group.state.agent(&"old".into()).unwrap().session.unwrap();
    group.ok(Command::EndSession { session });
}

fn clean(group: &mut Group, name: &str) {
    let row = group.row(name);
    let receipt = group.receipt(name).into();
    group.ok(Command::CompleteCleaning {
        worker: worker(name),
        run: row.token,
        session: row.session.unwrap(),
        receipt,
    });
}

/// Returns a worker. The result is `false` if that was refused.
fn give_back(group: &mut Group, name: &str, epoch: Token, outcome: JobOutcome) -> bool {
    let job = group.row(name).lease().map_or("ended".into(), |lease| lease.job.clone());
    let secret = SecretHash([1; 32]);
    group.run(Command::BeginReturn { worker: worker(name), job, epoch, secret, outcome, exit_code: None }).is_ok()
}

fn waits(group: &Group, name: &str) -> bool {
    group.state.handover(&worker(name)).is_some()
}

#[test]
fn second_agent_gets_a_resource_only_when_it_is_neither_served_nor_leased() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "shop")]);
    let second = [("w2", "a", "shop")];
    assert_eq!(connect(&mut group, "new", &second), [RefusalCode::ResourceInUse]);

    let epoch = group.lease("w1", &[]).unwrap();
    disconnect(&mut group);
    assert_eq!(connect(&mut group, "new", &second), [RefusalCode::ResourceInUse]);

    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Success));
    assert_eq!(connect(&mut group, "new", &second), []);
    assert!(!waits(&group, "w2"));
    assert_eq!(group.row("w2").uncleaned_job().unwrap().0, epoch);
    assert_eq!(connect(&mut group, "old", &[("w1", "a", "shop")]), [RefusalCode::ResourceInUse]);
    assert_eq!(group.kind("w1"), StateKind::Retired);
}

#[test]
fn only_another_agent_waits_for_an_interrupted_cleaning() {
    for (agent, must_wait) in [("old", false), ("new", true)] {
        let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "shop")]);
        group.operate("w1", Operation::Resume);
        disconnect(&mut group);

        connect(&mut group, agent, &[("w2", "a", "shop")]);
        group.wait(Millis::secs(59));
        assert_eq!(waits(&group, "w2"), must_wait);
    }
}

#[test]
fn only_the_worker_with_the_leased_resource_waits() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "shop"), ("w2", "b", "blog")]);
    let epoch = group.lease("w1", &[]).unwrap();

    connect(&mut group, "old", &[("w1", "c", "shop"), ("w2", "d", "blog")]);
    assert_eq!((group.kind("w1"), waits(&group, "w2")), (StateKind::Busy, false));

    connect(&mut group, "old", &[("w3", "c", "shop"), ("w4", "d", "blog"), ("w5", "e", "wiki")]);
    assert_eq!(["w3", "w4", "w5"].map(|name| waits(&group, name)), [true, false, false]);

    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Broken));
    assert!(!waits(&group, "w3") && group.row("w3").broken);
}

#[test]
fn workers_that_exchange_resources_exchange_their_owed_cleanings() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "shop"), ("w2", "b", "blog")]);
    let epochs = ["w1", "w2"].map(|name| group.lease(name, &[]).unwrap());

    connect(&mut group, "old", &[("w1", "b", "blog"), ("w2", "a", "shop")]);
    assert_eq!(["w2", "w1"].map(|name| group.row(name).uncleaned_job().unwrap().0), epochs);
}

#[test]
fn unnamed_resources_are_guessed_from_annotations() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", ""), ("w2", "b", "")]);
    let problems = |group: &Group| {
        let mut scan = crate::needs::WorkerScan::default();
        while scan.read_page(&group.state, &|_| true) {}
        scan.into_needs().iter().map(|it| it.kind).collect::<Vec<_>>()
    };
    let epoch = group.lease("w1", &[]).unwrap();
    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Broken));

    connect(&mut group, "old", &[("w3", "a", ""), ("w4", "b", "")]);
    assert_eq!(["w3", "w4"].map(|name| group.row(name).broken), [true, false]);
    assert_eq!(problems(&group), []);

    // These sort between the two workers with the same annotations, and fill more than a page of the scan.
    let names: Vec<_> = (0..1_000).map(|number| format!("w4-{number}")).collect();
    connect(&mut group, "many", &names.iter().map(|name| (&**name, &**name, "")).collect::<Vec<_>>());
    assert_eq!(problems(&group), []);

    connect(&mut group, "new", &[("w5", "b", "")]);
    assert_eq!(problems(&group), [NeedKind::ResourceShared]);
}

#[test]
fn repeated_declaration_does_not_undo_a_resume() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "")]);
    let epoch = group.lease("w1", &[]).unwrap();
    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Success));
    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Broken));
    clean(&mut group, "w1");
    group.operate("w1", Operation::Resume);

    assert!(!give_back(&mut group, "w1", epoch, JobOutcome::Broken));
    clean(&mut group, "w1");
    assert_eq!(group.kind("w1"), StateKind::Available);
}

#[test]
fn upgrade_keeps_the_obligations_that_the_states_showed() {
    let workers = [("w1", "a", ""), ("w2", "b", "")];
    let mut group = cluster(limits::OBLIGATIONS_LEVEL - 1, &workers);
    let epoch = group.lease("w1", &[]).unwrap();
    group.operate("w2", Operation::Maintain { now: false });
    disconnect(&mut group);
    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Success));

    group.ok(Command::RaiseFeatureLevel { level: limits::OBLIGATIONS_LEVEL });
    group.wait(Millis::hours(25));
    connect(&mut group, "old", &workers);
    clean(&mut group, "w2");
    assert_eq!(group.row("w1").uncleaned_job().unwrap().0, epoch);
    assert_eq!(group.kind("w2"), StateKind::Maintenance);
}

#[test]
fn full_table_drops_a_cordon_before_an_order() {
    let workers = ["w1", "w2", "w3", "w4"].map(|name| (name, name, ""));
    let mut group = cluster(limits::FEATURE_LEVEL, &workers);
    for (name, ..) in workers {
        group.operate(name, if name == "w3" { Operation::Cordon } else { Operation::Maintain { now: false } });
    }

    disconnect(&mut group);
    group.wait(Millis::hours(25));
    group.wait(Millis::hours(2));
    assert_eq!(group.state.workers().count(), 0);

    connect(&mut group, "old", &workers);
    assert_eq!(workers.map(|(name, ..)| group.row(name).may_be_offered()), [false, false, true, false]);
}

#[test]
fn late_declaration_follows_guessed_renames() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "")]);
    let epoch = group.lease("w1", &[]).unwrap();
    connect(&mut group, "old", &[("other", "b", "")]);
    connect(&mut group, "old", &[("w2", "a", "")]);
    connect(&mut group, "old", &[("w3", "a", "")]);

    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Broken));
    assert!(group.row("w3").broken);
}

#[test]
fn renamed_resource_with_the_same_annotations_waits_for_its_holder() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "shop")]);
    group.lease("w1", &[]).unwrap();
    connect(&mut group, "old", &[("w2", "a", "store")]);
    assert!(waits(&group, "w2"));
}

#[test]
fn resource_does_not_wait_for_an_agent_that_has_given_it_up() {
    let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", "shop")]);
    let epoch = group.lease("w1", &[]).unwrap();
    connect(&mut group, "old", &[("other", "b", "blog")]);
    assert!(give_back(&mut group, "w1", epoch, JobOutcome::Success));

    connect(&mut group, "new", &[("w2", "a", "shop")]);
    assert!(!waits(&group, "w2"));
}

#[test]
fn successor_inherits_no_order_to_retire() {
    for (agent, resource) in [("new", "shop"), ("old", "shop"), ("old", "")] {
        let mut group = cluster(limits::FEATURE_LEVEL, &[("w1", "a", resource)]);
        group.lease("w1", &[]).unwrap();
        disconnect(&mut group);
        group.operate("w1", Operation::Retire { now: true });

        assert_eq!(connect(&mut group, agent, &[("w2", "a", resource)]), []);
        assert_eq!(group.row("w2").obligations().orders, []);
    }
}
