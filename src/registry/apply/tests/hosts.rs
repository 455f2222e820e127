//! Tests the life of managed hosts, and what the registry guarantees when controllers, providers and machines fail.

use super::*;
use crate::command::NewAccount;
use crate::id::AccountId;
use crate::model::account::{Role, Scope};
use crate::model::host::{Fleet, Host, HostAction, HostRules, HostState};
use crate::model::worker::TargetState;
use crate::needs::{Detail, NeedKind};
use crate::refusal::RefusalCode;
use crate::scheduling::hosts::HostUsage;

const BOOT_TIMEOUT: Millis = Millis::mins(2);
const PAST_BOOT_TIMEOUT: Millis = Millis::mins(3);

/// Creates a cluster whose pool may have `max` managed hosts, and has no workers.
fn managed_pool(max: u32) -> Group {
    managed_pool_at_level(max, crate::limits::FEATURE_LEVEL)
}

pub(super) fn managed_pool_at_level(max: u32, level: u32) -> Group {
    let mut group = Group::at_level(level, PoolSpec::default());
    let hosts = HostRules { max, boot_timeout: BOOT_TIMEOUT, ..HostRules::default() };
    group.update(PoolSpec { hosts, ..PoolSpec::default() });
    // No deadline is due during the grace period after an election.
    group.wait(Millis::mins(1));
    group
}

fn add(etag: u64, invite: u8) -> HostAction {
    HostAction::Add { etag, invite: SecretHash([invite; 32]), workers: 2, labels: Labels::new() }
}

impl Group {
    fn manage(&mut self, action: HostAction) -> Result<Arc<str>, RefusalCode> {
        match self.run(Command::ManageHosts { pool: "ci".into(), action: Box::new(action), actor: "test".into() }) {
            Ok(Outcome::HostsChanged { host, .. }) => Ok(host),
            Ok(other) => panic!("{other}"),
            Err(refusal) => Err(refusal.code()),
        }
    }

    fn fleet(&self) -> Fleet {
        self.state.fleet(&"ci".into())
    }

    pub(super) fn add_host(&mut self) -> Arc<str> {
        self.now += 1;
        let invite = self.state.revision().0.to_le_bytes()[0];
        self.manage(add(self.fleet().etag, invite)).unwrap()
    }

    pub(super) fn drain_host(&mut self, host: &Arc<str>) -> Result<Arc<str>, RefusalCode> {
        self.manage(HostAction::Drain { host: host.clone(), etag: None, reason: "idle".into() })
    }

    pub(super) fn host(&self, name: &Arc<str>) -> &Host {
        self.state.hosts.get(&("ci".into(), name.clone())).unwrap()
    }

    fn usage(&self, name: &Arc<str>) -> HostUsage {
        self.state.host_usage(self.host(name))
    }

    /// Creates the account of `agent` with a host's invite.
    pub(super) fn enroll(&mut self, host: &Arc<str>, agent: &str) -> Result<(), RefusalCode> {
        let account = NewAccount {
            account: AccountId::of_agent(&agent.into()),
            secret: SecretHash([7; 32]),
            role: Role::Agent,
            pools: Scope(vec!["ci".into()]),
            lifetime: None,
            uses: None,
            join: Some(AccountId(host.clone())),
            actor: "test".into(),
        };
        self.run(Command::CreateAccount(Box::new(account))).map(drop).map_err(|refusal| refusal.code())
    }

    /// Adds a host on which the agent `a` serves the free workers `w1` and `w2`.
    fn running_host(&mut self) -> Arc<str> {
        let host = self.add_host();
        self.enroll(&host, "a").unwrap();
        self.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
        self.report("w1");
        self.report("w2");
        assert_eq!(self.host(&host).state, HostState::Running);
        host
    }

    pub(super) fn finish_job(&mut self, name: &str, outcome: JobOutcome) {
        self.return_worker(&worker(name), self.row(name).token, outcome).unwrap();
        self.settle();
        if self.kind(name) == StateKind::Cleaning {
            self.report(name);
        }
        self.settle();
    }

    fn missing_workers(&self) -> u64 {
        self.state.demand_snapshot(&"ci".into(), None).estimate().missing_workers()
    }
}

#[test]
fn a_removed_host_leaves_no_workers_or_accounts() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    assert_eq!(group.manage(HostAction::Remove { host: host.clone() }), Err(RefusalCode::HostInUse));
    group.drain_host(&host).unwrap();
    group.settle();
    assert_eq!(group.host(&host).state, HostState::Deleting);
    let delete_pool = || Command::DeletePool { pool: "ci".into(), etag: None, actor: "test".into() };
    assert_eq!(group.run(delete_pool()).unwrap_err().code(), RefusalCode::PoolHasHosts);
    group.manage(HostAction::Remove { host: host.clone() }).unwrap();
    assert_eq!((group.state.workers().count(), group.state.accounts.len(), group.state.agents.len()), (0, 0, 0));
    assert_eq!(group.manage(HostAction::Remove { host }), Err(RefusalCode::HostNotFound));
    group.ok(delete_pool());
}

#[test]
fn rows_and_deadlines_survive_the_leader_and_a_retry_returns_the_first_host() {
    let mut group = managed_pool(5);
    let first = group.manage(add(0, 1)).unwrap();
    group.reload();
    assert_eq!(group.manage(add(0, 1)), Ok(first.clone()));
    assert_eq!(group.state.host_count(&"ci".into()), 1);
    group.wait(PAST_BOOT_TIMEOUT);
    assert_eq!(group.host(&first).state, HostState::Deleting);
}

#[test]
fn two_controllers_cannot_both_act_on_one_reading_or_exceed_the_maximum() {
    let mut group = managed_pool(2);
    let first = group.manage(add(0, 1)).unwrap();
    assert_eq!(group.manage(add(0, 2)), Err(RefusalCode::EtagMismatch));
    let stale_drain = HostAction::Drain { host: first.clone(), etag: Some(0), reason: "idle".into() };
    assert_eq!(group.manage(stale_drain), Err(RefusalCode::EtagMismatch));
    group.add_host();
    // A host counts until its machine is known to be gone.
    group.drain_host(&first).unwrap();
    assert_eq!(group.manage(add(group.fleet().etag, 3)), Err(RefusalCode::TooManyHosts));
}

#[test]
fn a_host_that_misses_its_boot_deadline_cannot_join_and_its_name_never_returns() {
    let mut group = managed_pool(1);
    let late = group.add_host();
    group.wait(Millis(BOOT_TIMEOUT.0 - 1));
    assert_eq!(group.host(&late).state, HostState::Starting);
    group.wait(Millis::secs(30));
    assert_eq!(group.host(&late).state, HostState::Deleting);
    assert_eq!(group.enroll(&late, "a"), Err(RefusalCode::AccountNotFound));
    assert_eq!(group.need_kinds(), [NeedKind::HostsFailing]);
    group.manage(HostAction::Remove { host: late.clone() }).unwrap();
    assert!(group.add_host() > late);
    assert_eq!(group.enroll(&late, "a"), Err(RefusalCode::AccountNotFound));
}

#[test]
fn an_agent_that_enrolls_but_registers_too_late_loses_its_account() {
    let mut group = managed_pool(1);
    let host = group.add_host();
    group.enroll(&host, "a").unwrap();
    group.wait(PAST_BOOT_TIMEOUT);
    assert!(group.state.account(&AccountId::of_agent(&"a".into())).unwrap().is_removed());
    let open = group.opening(&[("w1", Labels::new())]);
    drop(group.run(Command::OpenSession(Box::new(open))));
    assert_eq!(group.state.workers().count(), 0);
}

#[test]
fn only_one_of_two_machines_with_the_same_invite_can_join() {
    let mut group = managed_pool(1);
    let host = group.add_host();
    assert_eq!(group.enroll(&host, "a"), Ok(()));
    assert_eq!(group.enroll(&host, "a"), Ok(()), "a retry is accepted");
    assert_eq!(group.enroll(&host, "b"), Err(RefusalCode::JoinSpent));
}

#[test]
fn a_job_that_arrives_as_its_host_is_chosen_for_removal_finishes() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    let etag = Some(group.fleet().etag);
    group.lease("w1", &[]).unwrap();
    group.manage(HostAction::Drain { host: host.clone(), etag, reason: "idle".into() }).unwrap();
    group.settle();
    assert_eq!((group.kind("w1"), group.kind("w2")), (StateKind::Busy, StateKind::Retired));
    assert_eq!(group.host(&host).state, HostState::Draining);
    assert_eq!(group.manage(HostAction::Remove { host: host.clone() }), Err(RefusalCode::HostInUse));
    group.finish_job("w1", JobOutcome::Success);
    assert_eq!((group.kind("w1"), group.host(&host).state), (StateKind::Retired, HostState::Deleting));
}

#[test]
fn a_draining_host_gets_no_further_workers_and_its_drain_cannot_be_undone() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    group.lease("w1", &[]).unwrap();
    group.drain_host(&host).unwrap();
    let mut open = group.opening(&[("w1", Labels::new()), ("w2", Labels::new()), ("w3", Labels::new())]);
    open.workers[0].epoch = Some(group.row("w1").token);
    group.ok(Command::OpenSession(Box::new(open)));
    assert_eq!((group.kind("w2"), group.state.worker(&worker("w3"))), (StateKind::Retired, None));
    let resume = Command::Operate {
        worker: worker("w1"),
        operation: Operation::Resume,
        actor: "operator".into(),
        reason: "because".into(),
        etag: None,
    };
    drop(group.run(resume));
    group.ok(acquire("waiting", Millis::mins(5)));
    group.finish_job("w1", JobOutcome::Success);
    assert_eq!((group.kind("w1"), group.host(&host).state), (StateKind::Retired, HostState::Deleting));
}

#[test]
fn a_worker_that_an_operator_holds_keeps_its_host() {
    for operation in [Operation::Maintain { now: false }, Operation::Hold { now: false }] {
        let mut group = managed_pool(1);
        let host = group.running_host();
        group.lease("w1", &[]).unwrap();
        group.operate("w1", operation);
        assert!(group.usage(&host).is_held);
        group.finish_job("w1", JobOutcome::Success);
        assert!(group.usage(&host).is_held);
        group.drain_host(&host).unwrap();
        group.wait(PAST_BOOT_TIMEOUT);
        assert_eq!(group.host(&host).state, HostState::Draining);
        group.operate("w1", Operation::Retire { now: false });
        group.settle();
        assert_eq!(group.host(&host).state, HostState::Deleting);
    }
}

/// Log time advances in ticks and can pause, so consecutive actions often have the same time.
#[test]
fn the_later_of_a_cordon_and_a_retirement_wins_even_at_the_same_time() {
    let drain = |then| Operation::Drain { within: Millis::mins(1), then };
    // Each action comes with whether the worker holds its host afterward.
    let actions = [
        (Operation::Cordon, true),
        (drain(TargetState::Ready), true),
        (Operation::Retire { now: false }, false),
        (drain(TargetState::Retired), false),
        (Operation::Uncordon, false),
    ];

    for (pause, sequence) in [0, 1].into_iter().flat_map(|pause| (0..125).map(move |sequence| (pause, sequence))) {
        let mut group = managed_pool(1);
        group.running_host();
        group.lease("w1", &[]).unwrap();

        let sequence = [sequence / 25, sequence / 5 % 5, sequence % 5].map(|index| &actions[index]);
        for (operation, is_held) in sequence {
            group.now += pause;
            group.operate("w1", operation.clone());
            assert_eq!(group.state.holds_host(group.row("w1")), *is_held, "{pause} ms apart: {sequence:?}");
        }
    }
}

#[test]
fn a_resume_does_not_end_the_hold_of_a_cordon() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    group.lease("w1", &[]).unwrap();
    group.drain_host(&host).unwrap();
    group.operate("w1", Operation::Cordon);
    group.finish_job("w1", JobOutcome::Success);
    assert_eq!(group.kind("w1"), StateKind::Retired);

    group.operate("w1", Operation::Resume);
    group.wait(PAST_BOOT_TIMEOUT);
    assert_eq!(group.host(&host).state, HostState::Draining);

    group.operate("w1", Operation::Uncordon);
    group.settle();
    assert_eq!(group.host(&host).state, HostState::Deleting);
}

#[test]
fn maintenance_blocks_a_drain_after_the_agent_has_shut_down() {
    for (is_busy, end) in [(false, Operation::Retire { now: false }), (true, Operation::Resume)] {
        let mut group = managed_pool(1);
        let host = group.running_host();
        if is_busy {
            group.lease("w1", &[]).unwrap();
        }
        group.operate("w1", Operation::Maintain { now: false });
        let session = group.row("w1").session.unwrap();
        group.operate("w1", Operation::Depart { session, now: false });
        if is_busy {
            group.finish_job("w1", JobOutcome::Success);
        }
        assert_eq!(group.kind("w1"), StateKind::Retired);

        group.drain_host(&host).unwrap();
        group.wait(PAST_BOOT_TIMEOUT);
        assert_eq!(group.host(&host).state, HostState::Draining);

        group.operate("w1", end);
        group.settle();
        assert_eq!(group.host(&host).state, HostState::Deleting);
    }
}

#[test]
fn a_managed_worker_returns_in_maintenance_after_its_agent_has_shut_down() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    group.operate("w1", Operation::Maintain { now: false });
    let session = group.row("w1").session.unwrap();
    group.operate("w1", Operation::Depart { session, now: false });

    group.open(&[("w1", Labels::new()), ("w2", Labels::new())]);
    if group.kind("w1") == StateKind::Cleaning {
        group.report("w1");
    }

    assert_eq!(group.kind("w1"), StateKind::Maintenance);
    assert!(group.usage(&host).is_held);
}

#[test]
fn a_host_is_idle_only_while_it_is_connected_and_has_no_job() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    group.lease("w1", &[]).unwrap();
    assert_eq!(group.usage(&host).idle_since, None);
    group.now += 5_000;
    group.finish_job("w1", JobOutcome::Success);
    assert_eq!(group.usage(&host).idle_since, Some(LogTime(group.now)));
    group.ok(Command::EndSession { session: group.row("w1").session.unwrap() });
    assert_eq!((group.usage(&host).idle_since, group.host(&host).silent_since), (None, Some(LogTime(group.now))));
    group.drain_host(&host).unwrap();
    assert_eq!(group.host(&host).state, HostState::Deleting);
}

#[test]
fn a_host_without_usable_workers_is_worn_out_and_counts_as_a_shortage() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    for (name, outcome) in [("w1", JobOutcome::DoNotReuse), ("w2", JobOutcome::Broken)] {
        assert!(!group.usage(&host).is_worn_out);
        group.lease(name, &[]).unwrap();
        group.finish_job(name, outcome);
    }
    assert!(group.usage(&host).is_worn_out);
    group.ok(acquire("first", Millis::mins(30)));
    group.ok(acquire("second", Millis::mins(30)));
    assert_eq!(group.missing_workers(), 2);
}

#[test]
fn a_job_that_a_returning_worker_will_soon_serve_is_no_shortage() {
    let mut spec = PoolSpec::default();
    spec.lease.ttl = Millis::mins(10);
    spec.hosts.max_wait = Millis::mins(1);
    let mut group = Group::with_pool(spec, 1);
    for _ in 0..30 {
        group.lease("w0", &[]).unwrap();
        group.now += 10_000;
        group.finish_job("w0", JobOutcome::Success);
    }
    group.lease("w0", &[]).unwrap();
    group.ok(acquire("waiting", Millis::mins(30)));
    assert_eq!(group.missing_workers(), 0);
    // The running job takes far longer than usual.
    group.wait(Millis::secs(61));
    assert_eq!(group.missing_workers(), 1);
}

#[test]
fn failures_to_start_count_once_per_attempt_until_a_newer_host_joins() {
    let mut group = managed_pool(5);
    let fail = |group: &mut Group, host: &Arc<str>| {
        group.manage(HostAction::FailCreation { host: host.clone(), error: "quota exceeded".into() }).unwrap();
        group.fleet().failures
    };
    let together = [group.add_host(), group.add_host()];
    assert_eq!(together.each_ref().map(|host| fail(&mut group, host)), [1, 1]);
    let next = group.add_host();
    assert_eq!(fail(&mut group, &next), 2);
    let needs = group.needs();
    assert_eq!(needs[0].detail, Detail::Text("a host did not start: quota exceeded".into()));
    group.running_host();
    assert_eq!((group.fleet().failures, group.need_kinds()), (0, vec![]));
}

#[test]
fn a_host_joins_although_the_providers_response_was_lost() {
    let mut group = managed_pool(1);
    let host = group.add_host();
    group.manage(HostAction::FailCreation { host: host.clone(), error: "timed out".into() }).unwrap();
    group.enroll(&host, "a").unwrap();
    group.open(&[("w1", Labels::new())]);
    assert_eq!((group.host(&host).state, &*group.host(&host).reason), (HostState::Running, ""));
}

#[test]
fn a_waiting_job_needs_no_attention_while_a_matching_host_starts() {
    let mut group = managed_pool(1);
    group.ok(acquire("waiting", Millis::mins(30)));
    assert_eq!(group.need_kinds(), [], "the controller has time to react");
    group.wait(Millis::mins(5));
    group.manage(HostAction::CheckIn).unwrap();
    assert_eq!(group.need_kinds(), [NeedKind::WaitsInVain, NeedKind::NoWorkers]);
    group.add_host();
    assert_eq!((group.state.starting_hosts(&"ci".into(), &Selector::default()), group.need_kinds()), (1, vec![]));
}

#[test]
fn a_restored_cluster_touches_no_host_until_it_adopts_them() {
    let mut group = managed_pool(5);
    let running = group.running_host();
    let starting = group.add_host();
    let original = group.fleet();
    group.restore();
    group.wait(Millis::hours(48));
    assert_eq!((group.host(&running).state, group.host(&starting).state), (HostState::Running, HostState::Starting));
    assert!(group.need_kinds().contains(&NeedKind::HostsAwaitAdoption));
    assert_eq!(group.drain_host(&running), Err(RefusalCode::HostsNotAdopted));
    assert_eq!(group.manage(add(group.fleet().etag, 99)), Err(RefusalCode::HostsNotAdopted));

    group.manage(HostAction::Adopt).unwrap();
    assert_eq!(group.fleet().id, original.id, "the machines are still tagged with it");
    assert_eq!(group.host(&running).silent_since, Some(LogTime(group.now)), "agents get time to find the new cluster");
    // The original cluster may have added further hosts after the backup.
    let number = |name: &str| u64::from_str_radix(name.rsplit('-').next().unwrap(), 16).unwrap();
    assert!(number(&group.add_host()) > number(&starting) + 1_000_000);
    group.wait(PAST_BOOT_TIMEOUT);
    assert_eq!(group.host(&starting).state, HostState::Deleting);
}

#[test]
fn hosts_are_refused_in_a_log_of_level_4() {
    let mut group = Group::at_level(crate::limits::HOSTS_LEVEL - 1, PoolSpec::default());
    assert!(group.manage(HostAction::Adopt).is_err());
    assert!(group.run(super::accounts::create("controller", Role::Hosts)).is_err());
    assert_eq!(group.state.fleets.len(), 0);
}

#[test]
fn a_drain_that_keeps_results_waits_for_the_agents_report_and_then_for_the_reader() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    let session = group.row("w1").session.unwrap();
    group.lease("w1", &[]).unwrap();
    let epoch = group.row("w1").token;
    group.manage(HostAction::DrainKeepingResults { host: host.clone(), etag: None, reason: "old".into() }).unwrap();
    group.finish_job("w1", JobOutcome::Success);
    assert_eq!(group.host(&host).state, HostState::Draining);

    group.manage(HostAction::ReportResults { host: host.clone(), unread: [epoch].into() }).unwrap();
    group.ok(Command::AcknowledgeRetired { worker: worker("w1"), session });
    group.reload();
    group.wait(Millis::hours(2));
    assert_eq!(group.host(&host).state, HostState::Draining);
    assert_eq!(group.kind("w1"), StateKind::Retired, "a visit needs the worker's row");

    group.manage(HostAction::ReportResults { host: host.clone(), unread: [].into() }).unwrap();
    group.wait(Millis::secs(59));
    assert_eq!(group.host(&host).state, HostState::Draining);
    group.wait(Millis::secs(30));
    assert_eq!((group.host(&host).state, &*group.host(&host).reason), (HostState::Deleting, "old"));
}

#[test]
fn unread_results_keep_their_remaining_time_after_a_restore() {
    let mut group = managed_pool(1);
    let host = group.running_host();
    let epoch = group.lease("w1", &[]).unwrap();
    group.finish_job("w1", JobOutcome::Success);
    group.manage(HostAction::ReportResults { host: host.clone(), unread: [epoch].into() }).unwrap();
    let time_left = |group: &Group| group.usage(&host).results_kept_until.unwrap().since(group.state.log_time());
    let before = time_left(&group);

    group.restore();

    assert_eq!(time_left(&group), before);
}

#[test]
fn a_pool_without_a_controller_is_reported() {
    let mut group = managed_pool(1);
    for _ in 0..2 {
        assert_eq!(group.need_kinds(), []);
        group.wait(Millis::mins(6));
        assert_eq!(group.need_kinds(), [NeedKind::HostsFailing]);

        group.ok(group.state.check_in_command(&"ci".into()).unwrap());
        assert_eq!(group.state.check_in_command(&"ci".into()), None);
        group.reload();
    }

    group.update(PoolSpec::default());
    group.wait(Millis::mins(6));
    assert_eq!(group.need_kinds(), []);
}

#[test]
fn results_and_controllers_are_not_recorded_in_a_log_of_level_5() {
    let mut group = Group::at_level(crate::limits::HOSTS_LEVEL, PoolSpec::default());
    group.update(PoolSpec { hosts: HostRules { max: 1, ..HostRules::default() }, ..PoolSpec::default() });
    group.running_host();
    group.wait(Millis::mins(6));

    assert_eq!(group.need_kinds(), []);
    assert_eq!(group.state.check_in_command(&"ci".into()), None);
    assert_eq!(group.state.unread_results_command(&"a".into(), &[group.row("w1").token].into()), None);
    assert!(group.manage(HostAction::CheckIn).is_err());
}
