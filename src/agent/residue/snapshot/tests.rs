//! Tests the comparison of two host snapshots.

use remuda_wire::v1::{BaselineRules, Step};

use super::*;

fn snapshot_with(subject: &str, things: &[&str]) -> HostSnapshot {
    let mut snapshot_with = HostSnapshot::default();
    snapshot_with.add(subject, things.iter().map(|thing| (*thing).to_owned()));
    snapshot_with
}

fn lines(found: &[SnapshotDifference]) -> Vec<&str> {
    found.iter().map(|difference| difference.thing.as_str()).collect()
}

#[test]
fn existing_items_are_residue_only_for_a_dedicated_user() {
    let before = snapshot_with(SOCKETS_CATEGORY, &["a", "b"]);
    let now = snapshot_with(SOCKETS_CATEGORY, &["a", "a", "c"]);
    let wanted = SnapshotScope::default();
    assert_eq!(
        lines(&now.differences_from(Some(&before), false, &wanted)),
        ["a", "c"],
        "a duplicate must count as a difference"
    );
    assert_eq!(lines(&now.differences_from(Some(&before), true, &wanted)), ["a", "c"]);
    assert_eq!(lines(&before.differences_from(Some(&before), true, &wanted)), ["a", "b"]);
    // A subject that was not in the earlier snapshot is not reported.
    assert!(now.differences_from(None, false, &wanted).is_empty());
    assert!(now.differences_from(Some(&snapshot_with(CRONTABS_CATEGORY, &[])), false, &wanted).is_empty());
    assert_eq!(
        lines(&snapshot_with(CRONTABS_CATEGORY, &[]).differences_from(
            Some(&snapshot_with(CRONTABS_CATEGORY, &["x"])),
            false,
            &wanted
        )),
        ["x is gone"]
    );
}

#[test]
fn accepting_skips_differences_that_were_already_fixed() {
    let mut before = snapshot_with(CRONTABS_CATEGORY, &["theirs", "removed"]);
    let reported = differences(&before, &snapshot_with(CRONTABS_CATEGORY, &["theirs", "left", "undone"]));
    assert_eq!(lines(&reported), ["left", "undone", "removed is gone"]);
    let now = snapshot_with(CRONTABS_CATEGORY, &["theirs", "left", "removed"]);
    before.accept(reported, &now);
    assert!(differences(&before, &now).is_empty(), "{before:?}");
    before.accept(
        vec![SnapshotDifference::new(CRONTABS_CATEGORY, "theirs is gone")],
        &snapshot_with(CRONTABS_CATEGORY, &[]),
    );
    assert!(!before.has(&SnapshotDifference::new(CRONTABS_CATEGORY, "theirs")));
}

fn differences(before: &HostSnapshot, now: &HostSnapshot) -> Vec<SnapshotDifference> {
    now.differences_from(Some(before), false, &SnapshotScope::default())
}

#[test]
fn allowed_items_match_by_prefix() {
    let allowed = |allowed: &[&str]| {
        let allowed = allowed.iter().map(|prefixes| (*prefixes).to_owned()).collect();
        let rules = BaselineRules { allowed, ..Default::default() };
        let step = Step { kind: Kind::Baseline.into(), baseline: Some(rules), ..Step::default() };
        SnapshotScope::from_plan(&CleaningPlan { steps: vec![step], ..CleaningPlan::default() })
    };
    let before = snapshot_with(SOCKETS_CATEGORY, &[]);
    let now = snapshot_with(SOCKETS_CATEGORY, &["tcp 1.2.3.4:80 of 0", "tcp 1.2.3.4:81 of 0"]);
    let left =
        |now: &HostSnapshot, prefixes: &[&str]| now.differences_from(Some(&before), false, &allowed(prefixes)).len();
    assert_eq!([left(&now, &[]), left(&now, &["sockets tcp 1.2.3.4:80"]), left(&now, &["sockets"])], [2, 1, 0]);
}

#[test]
fn accepted_differences_are_no_longer_reported() {
    let mut before = snapshot_with(CRONTABS_CATEGORY, &["x 1", "y"]);
    let now = snapshot_with(CRONTABS_CATEGORY, &["x 2", "y"]);
    let wanted = SnapshotScope::default();
    let found = now.differences_from(Some(&before), false, &wanted);
    assert_eq!(lines(&found), ["x 2", "x 1 is gone"]);
    before.accept(found, &now);
    assert!(now.differences_from(Some(&before), false, &wanted).is_empty());
}

#[test]
fn scope_is_narrowed_to_the_step_kind() {
    let steps = [Kind::Ipc, Kind::Baseline].map(|kind| Step { kind: kind.into(), ..Step::default() });
    let wanted = SnapshotScope::from_plan(&CleaningPlan { steps: steps.to_vec(), ..CleaningPlan::default() });
    assert!(wanted.objects && wanted.sockets && wanted.everything);
    let ipc = wanted.for_step_kind(Kind::Ipc);
    assert!(ipc.objects && !ipc.sockets && !ipc.everything);
    assert!(SnapshotScope::from_plan(&CleaningPlan::default()).is_empty());
}

#[test]
fn expired_timers_are_not_reported_as_gone() {
    let dates = snapshot_with(CRONTABS_CATEGORY, &["/var/spool/anacron/cron.daily 1", "/etc/crontab 1"]);
    let left = snapshot_with(CRONTABS_CATEGORY, &["/etc/crontab 1"]);
    assert!(differences(&dates, &left).is_empty());
    let fired =
        snapshot_with(OTHER_SCHEDULES_CATEGORY, &["/run/systemd/transient/run-u7.timer 1", "/etc/cron.daily/x 1"]);
    assert_eq!(
        lines(&differences(&fired, &snapshot_with(OTHER_SCHEDULES_CATEGORY, &[]))),
        ["/etc/cron.daily/x 1 is gone"]
    );
}

#[test]
fn reports_new_containers_regardless_of_the_job_user() {
    let before = snapshot_with(SYSTEMD_UNITS_CATEGORY, &["docker/1"]);
    let now = snapshot_with(SYSTEMD_UNITS_CATEGORY, &["docker/1", "docker/2"]);
    for own_user in [false, true] {
        assert_eq!(lines(&now.differences_from(Some(&before), own_user, &SnapshotScope::default())), ["docker/2"]);
        assert!(
            now.differences_from(None, own_user, &SnapshotScope::default()).is_empty(),
            "there is no earlier snapshot"
        );
    }
}
