//! Tests the comparison of two host snapshots.

use remuda_wire::v1::{BaselineRules, Step};

use super::*;

fn around(subject: &str, things: &[&str]) -> HostSnapshot {
    let mut around = HostSnapshot::default();
    around.add(subject, things.iter().map(|thing| (*thing).to_owned()));
    around
}

fn lines(found: &[Difference]) -> Vec<&str> {
    found.iter().map(|difference| difference.thing.as_str()).collect()
}

#[test]
fn what_was_there_is_nobodys_residue_unless_the_user_is_the_workers_own() {
    let (before, now) = (around(SOCKETS, &["a", "b"]), around(SOCKETS, &["a", "a", "c"]));
    let wanted = SnapshotScope::default();
    assert_eq!(lines(&now.beyond(Some(&before), false, &wanted)), ["a", "c"], "the second of one counts, too");
    assert_eq!(lines(&now.beyond(Some(&before), true, &wanted)), ["a", "c"]);
    assert_eq!(lines(&before.beyond(Some(&before), true, &wanted)), ["a", "b"]);
    // A subject that was not in the earlier snapshot is not reported.
    assert!(now.beyond(None, false, &wanted).is_empty());
    assert!(now.beyond(Some(&around(TIMERS, &[])), false, &wanted).is_empty());
    assert_eq!(lines(&around(TIMERS, &[]).beyond(Some(&around(TIMERS, &["x"])), false, &wanted)), ["x is gone"]);
}

#[test]
fn what_was_put_right_before_an_operator_decided_is_neither_expected_nor_missed() {
    let mut before = around(TIMERS, &["theirs", "removed"]);
    let named = before_and_after(&before, &around(TIMERS, &["theirs", "left", "undone"]));
    assert_eq!(lines(&named), ["left", "undone", "removed is gone"]);
    let now = around(TIMERS, &["theirs", "left", "removed"]);
    before.accept(named, &now);
    assert!(before_and_after(&before, &now).is_empty(), "{before:?}");
    before.accept(vec![Difference::new(TIMERS, "theirs is gone")], &around(TIMERS, &[]));
    assert!(!before.has(&Difference::new(TIMERS, "theirs")));
}

fn before_and_after(before: &HostSnapshot, now: &HostSnapshot) -> Vec<Difference> {
    now.beyond(Some(before), false, &SnapshotScope::default())
}

#[test]
fn what_is_allowed_is_named_by_its_first_words() {
    let allowed = |allowed: &[&str]| {
        let allowed = allowed.iter().map(|words| (*words).to_owned()).collect();
        let rules = BaselineRules { guarded: vec!["/g".to_owned()], allowed, ..Default::default() };
        let step = Step { kind: Kind::Baseline.into(), baseline: Some(rules), ..Step::default() };
        SnapshotScope::by(&CleaningPlan { steps: vec![step], ..CleaningPlan::default() })
    };
    let (before, mut now) = (around(SOCKETS, &[]), around(SOCKETS, &["tcp 1.2.3.4:80 of 0", "tcp 1.2.3.4:81 of 0"]));
    let left = |now: &HostSnapshot, words: &[&str]| now.beyond(Some(&before), false, &allowed(words)).len();
    assert_eq!([left(&now, &[]), left(&now, &["sockets tcp 1.2.3.4:80"]), left(&now, &["sockets"])], [2, 1, 0]);
    let mut guarded = before.clone();
    guarded.guarded.insert("/g".to_owned(), "one".to_owned());
    now.guarded.insert("/g".to_owned(), "two".to_owned());
    assert_eq!(left(&now, &["sockets"]), 0, "what it was is unknown");
    let found = now.beyond(Some(&guarded), false, &allowed(&["sockets"]));
    assert_eq!(lines(&found), ["/g is two; was one"]);
}

#[test]
fn what_was_named_can_be_accepted() {
    let (mut before, now) = (around(TIMERS, &["x 1", "y"]), around(TIMERS, &["x 2", "y"]));
    let wanted = SnapshotScope::default();
    let found = now.beyond(Some(&before), false, &wanted);
    assert_eq!(lines(&found), ["x 2", "x 1 is gone"]);
    before.accept(found, &now);
    assert!(now.beyond(Some(&before), false, &wanted).is_empty());
}

#[test]
fn a_step_of_its_own_kind_looks_at_no_more() {
    let steps = [Kind::Ipc, Kind::Baseline].map(|kind| Step { kind: kind.into(), ..Step::default() });
    let wanted = SnapshotScope::by(&CleaningPlan { steps: steps.to_vec(), ..CleaningPlan::default() });
    assert!(wanted.objects && wanted.sockets && wanted.everything);
    let ipc = wanted.of_kind(Kind::Ipc);
    assert!(ipc.objects && !ipc.sockets && !ipc.everything);
    assert!(SnapshotScope::by(&CleaningPlan::default()).is_empty());
}

#[test]
fn what_goes_by_itself_is_not_missed() {
    let dates = around(TIMERS, &["/var/spool/anacron/cron.daily 1", "/etc/crontab 1"]);
    let left = around(TIMERS, &["/etc/crontab 1"]);
    assert!(before_and_after(&dates, &left).is_empty());
    let fired = around(SCHEDULES, &["/run/systemd/transient/run-u7.timer 1", "/etc/cron.daily/x 1"]);
    assert_eq!(lines(&before_and_after(&fired, &around(SCHEDULES, &[]))), ["/etc/cron.daily/x 1 is gone"]);
    let enabled = around(UNIT_FILES, &["/etc/systemd/system/multi-user.target.wants/ssh.service leads to x"]);
    assert_eq!(before_and_after(&enabled, &around(UNIT_FILES, &[])).len(), 1, "the host would start without it");
}

#[test]
fn a_container_is_new_whoever_the_jobs_user_is() {
    let (before, now) = (around(UNITS, &["docker/1"]), around(UNITS, &["docker/1", "docker/2"]));
    for own_user in [false, true] {
        assert_eq!(lines(&now.beyond(Some(&before), own_user, &SnapshotScope::default())), ["docker/2"]);
        assert!(now.beyond(None, own_user, &SnapshotScope::default()).is_empty(), "there is no earlier snapshot");
    }
}
