//! Tests restoring a new cluster from the state of a lost one.

use super::accounts::create;
use super::*;
use crate::apply::{ClockBehind, NewCluster};
use crate::command::NewAccount;
use crate::event::EventKind;
use crate::limits;
use crate::model::account::Role;
use crate::model::worker::{Cause, TargetState, WorkerState};
use crate::refusal::RefusalCode;

/// The time between the backup and its restore.
pub(super) const BACKUP_AGE: Millis = Millis::hours(2);

fn new_cluster(state: &State, wall_ms: u64) -> NewCluster {
    let revision = state.revision();
    let term = state.group().term;
    NewCluster {
        id: ClusterId::from("new"),
        replaces: vec![ClusterId::from("old")],
        replica: ReplicaId(9),
        revision,
        term,
        wall_ms,
    }
}

impl Group {
    /// Restores the state into a new cluster, [`BACKUP_AGE`] after its last entry.
    pub(super) fn restore(&mut self) {
        let new = new_cluster(&self.state, self.now + BACKUP_AGE.0);
        new.renew_at(&mut self.state, new.wall_ms).expect("the clock goes forward");
        assert_eq!(self.state.check(), Ok(()));
        (self.now, self.term) = (self.state.log_time().0, self.state.group().term + 1);
        self.ok(Command::Tick);
    }

    /// Opens a session in which the agent reports these epochs, as it would if it kept its state directory.
    fn reconnect_agent(&mut self, workers: &[(&str, Option<Token>)]) {
        self.incarnation += 1;
        let presence = |(name, epoch): &(&str, Option<Token>)| WorkerPresence {
            worker: worker(name),
            labels: Labels::new(),
            annotations: Labels::new(),
            epoch: *epoch,
            job: JobPresence::Alive,
        };
        self.ok(Command::OpenSession(Box::new(OpenSession {
            agent: AgentId::from("a"),
            key: SecretHash([7; 32]),
            incarnation: self.incarnation,
            machine: "machine".into(),
            boot: "boot".into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: Vec::new(),
            version: "test".into(),
            workers: workers.iter().map(presence).collect(),
        })));
    }

    fn renew_lease(&mut self, worker: &WorkerId, epoch: Token) -> Result<Millis, RefusalCode> {
        let renewal =
            crate::model::lease::Renewal { worker: worker.clone(), epoch, secret: SecretHash([1; 32]), ttl: None };
        let Outcome::Renewed { mut results } = self.ok(Command::RenewLeases { renewals: vec![renewal] }) else {
            panic!("expected one result per renewal")
        };
        results.remove(0).map(|renewed| renewed.granted).map_err(|refusal| refusal.code())
    }
}

/// Creates a cluster in which these workers belong to one agent and are all Available.
fn group(workers: &[&str]) -> Group {
    let mut group = Group::new(PoolSpec::default());
    let labelled: Vec<_> = workers.iter().map(|name| (*name, Labels::new())).collect();
    group.open(&labelled);
    for name in workers {
        group.report(name);
    }
    group
}

#[test]
fn lease_survives_restore_only_if_agent_reports_its_epoch() {
    let mut group = group(&["w1", "w2", "w3", "w4"]);
    let leases: BTreeMap<_, _> = (1..=4).map(|job| group.acquire(&format!("j{job}"))).collect();
    let epoch = |name: &str| leases[&worker(name)];
    group.restore();
    let later = Token(epoch("w4").0 + 1_000);
    group.reconnect_agent(&[("w1", Some(epoch("w1"))), ("w2", None), ("w3", Some(later))]);
    assert_eq!((group.kind("w1"), group.row("w1").token), (StateKind::Busy, epoch("w1")));
    assert!(group.renew_lease(&worker("w1"), epoch("w1")).is_ok_and(|granted| granted > Millis(0)));
    for name in ["w2", "w3"] {
        let cleaning = group.row(name).cleaning().unwrap();
        assert_eq!((cleaning.cause, cleaning.epoch), (Cause::Reconnected, Some(epoch(name))), "{name}");
        assert_eq!(group.renew_lease(&worker(name), epoch(name)), Err(RefusalCode::LeaseEnded));
    }
    assert_eq!(
        group.renew_lease(&worker("w3"), later),
        Err(RefusalCode::StaleLease),
        "the current holder's lease must be stale too"
    );
    assert_eq!(group.kind("w4"), StateKind::Lost, "the agent has no such worker any more");
}

#[test]
fn refusal_of_lease_newer_than_backup_mentions_the_restore() {
    let mut group = group(&["w1"]);
    let backup = group.state.clone();
    let (id, epoch) = group.acquire("j");
    group.state = backup;
    group.restore();
    let back = group.return_worker(&id, epoch, JobOutcome::Success).expect_err("the lease is lost");
    assert_eq!(back.code(), RefusalCode::StaleLease);
    assert!(back.to_string().contains("unknown here, as after a restore"), "{back}");
    // The agent still has the job, and stops it before the worker is leased again.
    group.reconnect_agent(&[("w1", Some(epoch))]);
    assert!(group.row("w1").cleaning().is_some_and(|cleaning| cleaning.run > epoch), "{:?}", group.row("w1"));
}

#[test]
fn confirmed_lease_survives_the_end_of_the_session() {
    let mut group = group(&["w1"]);
    let (id, epoch) = group.acquire("j");
    group.restore();
    assert!(group.state.awaits_agent(group.row("w1")));
    group.reconnect_agent(&[("w1", Some(epoch))]);
    assert!(!group.state.awaits_agent(group.row("w1")));
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::EndSession { session });
    assert!(!group.state.awaits_agent(group.row("w1")), "the agent must be treated like any other silent agent");
    assert!(group.renew_lease(&id, epoch).is_ok());
}

#[test]
fn restored_lease_ends_if_agent_never_reconnects() {
    let mut group = group(&["w1"]);
    group.acquire("j");
    group.restore();
    group.wait(Millis(limits::INHERITED_LEASE_MIN.0 - limits::GRACE.0));
    assert_eq!(group.kind("w1"), StateKind::Busy);
    group.wait(Millis(2 * limits::GRACE.0));
    assert_eq!(group.kind("w1"), StateKind::Lost);
}

#[test]
fn no_worker_is_offered_before_the_new_cluster_has_cleaned_it() {
    let mut group = group(&["w1", "w2"]);
    let (id, epoch) = group.acquire("j");
    group.return_worker(&id, epoch, JobOutcome::Success).expect("the lease is still held");
    group.restore();
    assert_eq!(["w1", "w2"].map(|name| group.kind(name)), [StateKind::Lost; 2], "one was free, one being cleaned");
    let refused = group.run(acquire("k", Millis(0))).map_err(|refusal| refusal.code());
    assert_eq!(refused, Err(RefusalCode::NoAvailableWorker));
    group.reconnect_agent(&[("w1", None), ("w2", None)]);
    assert_eq!(["w1", "w2"].map(|name| group.kind(name)), [StateKind::Cleaning; 2]);
    group.report("w1");
    assert_eq!(group.kind("w1"), StateKind::Available);
}

#[test]
fn restore_drops_outcomes_and_refuses_earlier_requests() {
    let mut group = group(&["w1"]);
    let done = numbered(&group, 1, 0);
    let waits = numbered(&group, 2, 0);
    group.marked(done.clone(), acquire("j", Millis(0))).expect("a worker is free");
    group.marked(waits, acquire("k", Millis::mins(30))).expect("the request is queued");
    // The latest `not_after` that any request to the old cluster can have.
    let latest = LogTime(group.now) + limits::REQUEST_WINDOW_MAX.plus(limits::REQUEST_TIME_AGE_MAX).plus(BACKUP_AGE);
    group.restore();
    assert_eq!((group.state.waiters().count(), group.state.outcomes_count()), (0, 0));
    for mark in [done, RequestMark { not_after: latest, ..numbered(&group, 3, 0) }] {
        let again = group.marked(mark, acquire("j", Millis(0)));
        assert_eq!(again.map_err(|refusal| refusal.code()), Err(RefusalCode::RequestTooOld));
    }
}

#[test]
fn two_restores_of_one_backup_share_no_token_revision_term_or_etag() {
    let mut first = group(&["w1"]);
    let backup = first.state.clone();
    first.restore();
    first.reconnect_agent(&[("w1", None)]);
    let revision = first.state.revision();
    let term = first.term;
    let mut second = backup;
    let new = new_cluster(&second, first.now + 1);
    new.renew_at(&mut second, new.wall_ms).expect("the clock goes forward");
    assert!(second.group().next_token > first.row("w1").token.0);
    assert!(second.revision() > revision && second.group().term > term);
    assert!(second.log_time() > first.state.log_time());
    let etag = |state: &State| state.pool(&"ci".into()).map(|pool| pool.generation);
    assert!(etag(&second) > etag(&first.state));
}

#[test]
fn time_before_a_restore_counts_against_tokens_but_not_against_absent_agents() {
    let mut group = group(&["w1"]);
    for (name, lifetime) in [("guest", Millis::mins(30)), ("bot", BACKUP_AGE.plus(Millis::mins(1)))] {
        let Command::CreateAccount(new) = create(name, Role::Client) else { panic!("expected a new account") };
        group.ok(Command::CreateAccount(Box::new(NewAccount { lifetime: Some(lifetime), ..*new })));
    }
    group.ok(create("agents/absent", Role::Agent));

    group.restore();

    let now = group.state.log_time();
    let left = ["guest", "bot", "agents/absent"].map(|name| group.state.account(&name.into()).unwrap().expires_at);
    assert_eq!(left.map(|at| at.unwrap().since(now)), [Millis(0), Millis::mins(1), limits::AGENT_ACCOUNT_KEPT]);
}

#[test]
fn an_etag_from_before_the_restore_overwrites_nothing() {
    let mut group = group(&["w1", "w2"]);
    let describe = |pool: &str, text: &str, etag| {
        let spec = PoolSpec { description: text.to_owned(), ..PoolSpec::default() };
        Command::UpdatePool { pool: pool.into(), spec: Box::new(spec), etag, actor: "test".into() }
    };
    let create = || Command::CreatePool { pool: "late".into(), spec: Box::default(), actor: "test".into() };
    let cordon = |name: &str, etag| {
        let actor = "test".into();
        let reason = "".into();
        Command::Operate { worker: worker(name), operation: Operation::Cordon, actor, reason, etag }
    };

    let backup = group.state.clone();
    // These changes are made after the backup and are lost.
    group.ok(describe("ci", "seen", None));
    group.ok(create());
    group.ok(cordon("w1", None));
    group.state = backup;
    group.restore();

    // The same number of changes in the new cluster must lead to different etags.
    group.ok(describe("ci", "other", None));
    group.ok(create());
    group.reconnect_agent(&[("w1", None), ("new", None)]);
    group.ok(cordon("w1", None));

    for etag in [Some(1), Some(2)] {
        let stale = [
            describe("ci", "lost", etag),
            describe("late", "lost", etag),
            cordon("w1", etag),
            cordon("w2", etag),
            cordon("new", etag),
        ];
        for command in stale {
            let description = format!("{command:?}");
            assert_eq!(
                group.run(command).map_err(|refusal| refusal.code()),
                Err(RefusalCode::EtagMismatch),
                "{description}"
            );
        }
    }

    let etag = group.state.pool(&"ci".into()).map(|pool| pool.generation);
    group.ok(describe("ci", "newest", etag));
}

#[test]
fn restore_clears_a_digest_dispute() {
    let mut group = group(&["w1"]);
    group.state.edit_cluster_state().diverged = Some(Revision(1));
    group.state.marks.put(Revision(1), crate::model::group::Mark::default());
    group.restore();
    assert_eq!(group.state.marks.len(), 0);
    group.reconnect_agent(&[("w1", None)]);
}

#[test]
fn a_clock_that_is_behind_is_refused() {
    let mut group = group(&["w1"]);
    group.wait(Millis::secs(60));
    let before = group.state.digest();
    let new = new_cluster(&group.state, group.now - 5_000);
    assert_eq!(new.renew_at(&mut group.state, new.wall_ms), Err(ClockBehind { by: Millis::secs(5) }));
    assert_eq!(group.state.digest(), before);
}

/// Returns the time remaining until each worker deadline, other than lease expiry.
fn left(group: &Group) -> Vec<Millis> {
    let mut ends = Vec::new();
    for worker in group.state.workers() {
        ends.extend(worker.drain.as_ref().map(|drain| drain.deadline));
        match &worker.state {
            WorkerState::Busy(lease) => ends.push(lease.ends_by),
            WorkerState::Maintenance(maintenance) => {
                ends.extend([maintenance.retry_at, maintenance.lost_at].into_iter().flatten())
            }
            WorkerState::Lost { give_up_at } => ends.push(*give_up_at),
            WorkerState::Retired { remove_at, .. } => ends.push(*remove_at),
            WorkerState::Cleaning(_) | WorkerState::Ready { .. } | WorkerState::Available { .. } => {}
        }
    }
    ends.into_iter().map(|at| at.since(group.state.log_time())).collect()
}

#[test]
fn restore_preserves_remaining_time_of_deadlines() {
    let mut group = group(&["w1", "w2", "w3", "w4"]);
    assert_eq!(group.acquire("j").0, worker("w1"));
    group.operate("w1", Operation::Drain { within: Millis::hours(1), then: TargetState::Ready });
    group.operate("w2", Operation::Maintain { now: false });
    group.operate("w2", Operation::Resume);
    let mut receipt = group.receipt("w2");
    receipt.measures.disk_free_bytes = Some(1);
    group.report_with("w2", receipt).expect("a failing receipt is accepted");
    group.operate("w4", Operation::Retire { now: false });
    let session = group.row("w1").session.expect("the worker has an agent session");
    group.ok(Command::EndSession { session });
    let before = left(&group);
    assert_eq!(before.len(), 6, "w1 and w2 have two each: {before:?}");
    group.restore();
    assert_eq!(left(&group), before);
}

#[test]
fn restored_job_and_workers_age_only_by_the_time_that_passed() {
    let mut group = Group::with_pool(PoolSpec::default(), 3);
    let epoch = group.lease("w0", &[]).unwrap();
    group.operate("w1", Operation::Cordon);
    group.operate("w2", Operation::Maintain { now: false });

    group.restore();

    let now = group.state.log_time();
    let leased = group.row("w0");
    let WorkerState::Maintenance(maintenance) = &group.row("w2").state else { panic!("w2 left Maintenance") };
    let times = [
        leased.lease().unwrap().granted.at,
        leased.entered.at,
        leased.registered.at,
        leased.last_used_at,
        group.row("w1").cordon.as_ref().unwrap().at,
        maintenance.audit.as_ref().unwrap().at,
    ];
    assert_eq!(times.map(|at| now.since(at)), [BACKUP_AGE; 6]);

    group.reconnect_agent(&[("w0", Some(epoch))]);
    group.return_worker(&worker("w0"), epoch, JobOutcome::Success).unwrap();
    let lengths = group.events.iter().filter_map(|event| match &event.fact {
        EventKind::Worker(moved) if moved.from == Some(StateKind::Busy) => Some(moved.elapsed),
        _ => None,
    });
    assert_eq!(lengths.collect::<Vec<_>>(), [BACKUP_AGE]);
}

#[test]
fn restore_does_not_retire_a_worker_before_its_max_age() {
    let mut spec = PoolSpec::default();
    spec.reuse.max_age = Some(BACKUP_AGE.plus(Millis::mins(1)));
    let mut group = Group::with_pool(spec, 1);

    group.restore();
    group.reconnect_agent(&[("w0", None)]);
    group.report("w0");

    assert_eq!(group.kind("w0"), StateKind::Available);
}

#[test]
fn restored_managed_host_ages_only_by_the_time_that_passed() {
    let mut group = super::hosts::managed_pool_at_level(1, limits::FEATURE_LEVEL);
    let name = group.add_host();

    group.restore();

    let host = group.host(&name);
    assert_eq!([host.since, host.added_at].map(|at| group.state.log_time().since(at)), [BACKUP_AGE; 2]);
}
