//! Tests how listings, deletions and their results lead to actions.

use super::*;
use crate::machine::Status;
use crate::plan::tests::{busy, host, pool, seconds, silent};

/// A reconciler with its clock and the pool that it reads.
struct Rounds {
    reconciler: Reconciler,
    pool: ListHostsResponse,
    now: Duration,
}

impl Rounds {
    fn new(hosts: impl Into<Vec<Host>>) -> Self {
        let pool = pool(hosts, 0);
        Self { reconciler: Reconciler::new(2, BTreeMap::new(), &pool), pool, now: Duration::ZERO }
    }

    /// Runs a round in which these machines are listed, and describes its actions.
    fn list(&mut self, machines: &[Machine]) -> String {
        let actions = self.reconciler.decide(self.now, Some(Ok(machines.to_vec())), &self.pool);
        let describe = |action| match action {
            Action::Delete(machine) => format!("delete {}", machine.id()),
            Action::Remove(host) => format!("remove {host}"),
            Action::Report { error, .. } => format!("report {error}"),
            Action::Drain(drain) => format!("drain {}", drain.host),
            Action::Add => "add".to_owned(),
        };
        actions.into_iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    fn finish_deletion(&mut self, id: &str, result: Result<(), &str>) {
        self.reconciler.record_deletion(self.now, &machine(id, ""), result.map_err(str::to_owned));
    }
}

fn machine(id: &str, name: &str) -> Machine {
    Machine { provider_id: id.into(), name: name.into(), ..Machine::default() }
}

#[test]
fn only_this_fleets_machines_without_a_live_host_are_deleted() {
    let states = [State::Starting, State::Running, State::Draining, State::Deleting];
    let mut rounds = Rounds::new(states.map(|state| host(&format!("ci-{}", state as i32), state)));
    let mut listed: Vec<_> = (1..=5).map(|number| machine(&number.to_string(), &format!("ci-{number}"))).collect();
    listed.push(machine("6", "db-0123abcd-0123456789abcdef"));
    assert_eq!(rounds.list(&listed), "delete 4, delete 5");
}

#[test]
fn two_machines_of_one_host_are_both_deleted_by_id_when_it_ends() {
    let listed = [machine("1", "ci-a"), machine("2", "ci-a")];
    assert_eq!(Rounds::new([busy("ci-a")]).list(&listed), "");
    assert_eq!(Rounds::new([host("ci-a", State::Deleting)]).list(&listed), "delete 1, delete 2");
}

#[test]
fn an_id_that_a_live_machine_shares_or_inherits_is_not_deleted() {
    assert_eq!(Rounds::new([busy("ci-a")]).list(&[machine("1", "ci-a"), machine("1", "ci-stray")]), "");

    let mut rounds = Rounds::new([host("ci-a", State::Starting)]);
    assert_eq!(rounds.list(&[machine("1", "ci-stray")]), "delete 1");
    rounds.finish_deletion("1", Err("timed out"));
    assert_eq!(rounds.list(&[machine("1", "ci-a")]), "delete ci-stray");
}

#[test]
fn an_unlisted_machine_is_deleted_by_name_before_its_host_is_removed() {
    let mut rounds = Rounds::new([host("ci-a", State::Starting), host("ci-b", State::Deleting)]);
    assert_eq!([rounds.list(&[]), rounds.list(&[])], ["delete ci-b", ""]);
    rounds.finish_deletion("ci-b", Ok(()));
    assert_eq!(rounds.list(&[]), "remove ci-b");

    rounds.pool.hosts.pop();
    assert_eq!(rounds.list(&[machine("2", "ci-b")]), "delete 2");
}

#[test]
fn a_provider_that_cannot_delete_by_name_does_not_block_a_place_for_good() {
    let mut rounds = Rounds::new([host("ci-a", State::Deleting)]);
    for _ in 0..8 {
        assert!(rounds.list(&[]).starts_with("delete ci-a"));
        rounds.finish_deletion("ci-a", Err("unknown ID"));
        rounds.now += Duration::from_secs(300);
    }
    assert_eq!(rounds.list(&[]), "remove ci-a, report unknown ID");
}

#[test]
fn a_creation_that_fails_after_its_host_is_gone_is_cleaned_up() {
    let mut rounds = Rounds::new([host("ci-may-join", State::Starting)]);
    rounds.reconciler.record_failed_creation("ci-may-join".into());
    rounds.reconciler.record_failed_creation("ci-late".into());
    assert_eq!(rounds.list(&[]), "delete ci-late");
}

#[test]
fn an_undeletable_machine_delays_no_other() {
    let listed = [machine("1", "ci-a"), machine("2", "ci-b")];
    let mut rounds = Rounds::new([]);
    assert_eq!(rounds.list(&listed[..1]), "delete 1");
    rounds.finish_deletion("1", Err("locked"));
    assert_eq!(rounds.list(&listed), "delete 2, report locked");
    rounds.now += MIN_BACKOFF;
    assert_eq!(rounds.list(&listed), "delete 1, report locked");
}

#[test]
fn a_silent_host_is_lost_when_two_listings_agree() {
    for status in [None, Some(Status::Stopped), Some(Status::Error), Some(Status::Deleting)] {
        let mut listed = vec![machine("2", "ci-b")];
        listed.extend(status.map(|status| Machine { status, ..machine("1", "ci-a") }));
        let mut rounds = Rounds::new([silent("ci-a", 30), silent("ci-b", 30)]);
        assert_eq!([rounds.list(&listed), rounds.list(&listed)], ["", "drain ci-a"]);
    }
}

#[test]
fn a_listing_that_omits_a_connected_host_is_reported_and_proves_no_loss() {
    let mut rounds = Rounds::new([busy("ci-a"), silent("ci-b", 30)]);
    assert_eq!(rounds.list(&[]), "");
    assert_eq!(rounds.list(&[]), "report the provider does not list ci-a, although that host is connected");
}

#[test]
fn unread_results_are_given_up_only_with_a_machine_that_is_known_to_be_deleted() {
    let stopped = [Machine { status: Status::Stopped, ..machine("1", "ci-a") }];
    // Each row has the listing, the seconds for which it is the same while the agent is connected, and the result.
    for (listed, connected_for, is_drained) in [(&[][..], 10, true), (&[], 100, false), (&stopped, 10, false)] {
        let mut rounds = Rounds::new([busy("ci-a")]);
        rounds.list(listed);
        rounds.now += Duration::from_secs(connected_for);
        rounds.list(listed);

        rounds.pool.hosts = vec![Host { results_kept_for: seconds(9_000), ..silent("ci-a", 30) }];
        assert_eq!([rounds.list(listed), rounds.list(listed)], ["", ""]);
        rounds.now += Duration::from_secs(600);
        assert_eq!(rounds.list(listed) == "drain ci-a", is_drained, "{listed:?} {connected_for}");
    }
}

#[test]
fn a_renamed_machine_is_reported_and_kept() {
    for name in ["debug", "debug-ci-0123abcd-0123456789abcdef"] {
        let expected =
            format!("report the provider lists a machine with an unknown name, which will not be deleted: {name} (7)");
        assert_eq!(Rounds::new([]).list(&[machine("7", name)]), expected);
    }
}

#[test]
fn a_failed_start_is_abandoned_unless_its_machine_may_still_join() {
    let alive = [machine("1", "ci-a")];
    let failed = [Machine { status: Status::Error, provider_fault: Some("no disk".into()), ..machine("1", "ci-a") }];
    let mut rounds = Rounds::new([host("ci-a", State::Starting)]);
    assert_eq!(rounds.list(&failed), "report its machine has failed: no disk");

    rounds.pool.hosts[0].reason = "failed".into();
    for (age, listed, expected) in
        [(5, &[][..], "drain ci-a"), (4, &[], ""), (5, &alive, ""), (5, &failed, "drain ci-a")]
    {
        let fleet = rounds.pool.fleet.as_mut().unwrap();
        fleet.start_failures = 1;
        fleet.start_error_age = seconds(age);
        assert_eq!(rounds.list(listed), expected);
    }
}

#[test]
fn a_restored_cluster_changes_nothing_before_adoption() {
    let mut rounds = Rounds::new([silent("ci-a", 9_000), host("ci-b", State::Deleting)]);
    rounds.pool.fleet.as_mut().unwrap().awaits_adoption = true;
    assert_eq!(rounds.list(&[machine("1", "ci-newer-than-the-backup")]), "");
    assert_eq!(rounds.reconciler.begin_round(rounds.now), None);
}
