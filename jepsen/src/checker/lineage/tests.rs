//! Tests of the lineage checker, each of which violates one rule.

use remuda_tests::guarantees::history::Effect;

use super::*;
use crate::checker::verdict::Validity;

/// A number large enough to serve as a revision or token of the second cluster.
const LATER: u64 = 1 << 32;

fn moved(revision: u64, worker: &str, from: Condition, to: Condition, more: Event) -> Event {
    Event { revision, worker: format!("p/{worker}"), from: Some(from), to: Some(to), ..more }
}

fn leased(revision: u64, worker: &str, epoch: u64, job: &str) -> Event {
    let lease = Event { epoch, job: job.into(), ..Event::default() };
    moved(revision, worker, Condition::Available, Condition::Busy, lease)
}

fn ended(revision: u64, worker: &str, epoch: u64, cause: &str) -> Event {
    let end = Event { epoch, run: revision * 10, cause: cause.into(), attempt: 1, ..Event::default() };
    moved(revision, worker, Condition::Busy, Condition::Cleaning, end)
}

fn log(events: Vec<Event>) -> Logs {
    let last = events.last().unwrap().revision;
    Logs { events, last, ..Logs::default() }
}

fn inherited(worker: &str, state: Condition, token: u64, job: &str) -> InheritedWorker {
    let lease = (state == Condition::Busy).then(|| (token, job.to_owned()));
    InheritedWorker { worker: format!("p/{worker}"), state, token, lease }
}

/// Returns a valid run with a backup at revision 20. Worker `a` stays leased, `b` is returned after the backup, and `c`
/// is leased after it.
fn good() -> (Vec<Logs>, Vec<Succession>) {
    let before = vec![
        leased(10, "a", 100, "kept-1"),
        leased(11, "b", 110, "job-1"),
        leased(12, "c", 120, "job-2"),
        ended(20, "c", 120, "Returned"),
        ended(30, "b", 110, "Returned"),
        leased(31, "c", 310, "job-3"),
    ];
    let after = vec![
        ended(LATER, "b", 110, "Reconnected"),
        leased(LATER + 1, "b", LATER * 10 + 5, "job-4"),
        ended(LATER + 2, "a", 100, "Returned"),
    ];
    let workers = vec![
        inherited("a", Condition::Busy, 100, "kept-1"),
        inherited("b", Condition::Busy, 110, "job-1"),
        inherited("c", Condition::Lost, 200, ""),
    ];
    let succession = Succession { ended: 1_000, began: 2_000, parent: 0, revision: 20, acknowledged: 19, workers };
    (vec![log(before), log(after)], vec![succession])
}

fn check_lineage((logs, successions): &(Vec<Logs>, Vec<Succession>)) -> Finding {
    Lineage { logs, successions, ops: &[] }.run_checker()
}

fn rejected(run: &(Vec<Logs>, Vec<Succession>), words: &str) {
    let found = check_lineage(run);
    assert!(found.violations.iter().any(|wrong| wrong.contains(words)), "{words}: {found:#?}");
}

#[test]
fn accepts_cluster_that_continues_from_its_backup() {
    assert_eq!(check_lineage(&good()).validity, Validity::Valid, "{:#?}", check_lineage(&good()));
    let (mut logs, _) = good();
    logs.truncate(1);
    assert_eq!(check_lineage(&(logs, Vec::new())).validity, Validity::Unknown, "nothing was restored");
}

#[test]
fn rejects_reused_revision_or_token() {
    let mut bad = good();
    bad.0[1].events[0].revision = 25;
    rejected(&bad, "begins with revision 25, though 31 was known");
    let mut bad = good();
    bad.0[1].events[1].epoch = 300;
    rejected(&bad, "token 300 is drawn, though 310 was before");
}

#[test]
fn a_backup_without_what_had_been_acknowledged_is_rejected() {
    let mut bad = good();
    bad.1[0].acknowledged = 21;
    rejected(&bad, "holds 20 of what had been acknowledged up to 21");
    let mut bad = good();
    bad.1[0].workers.remove(2);
    rejected(&bad, "lacks p/c");
    let mut bad = good();
    bad.1[0].workers[0] = inherited("a", Condition::Lost, 100, "");
    rejected(&bad, "which had been");
    let mut bad = good();
    bad.1[0].workers[2].token = 120;
    rejected(&bad, "which had been");
}

#[test]
fn a_worker_that_is_offered_before_its_agent_was_heard_is_rejected() {
    let mut bad = good();
    bad.1[0].workers[2].state = Condition::Available;
    rejected(&bad, "offers p/c before its agent was heard");
}

/// Returns a call that was sent shortly before the first cluster was destroyed.
fn op_before_restore(call: Call, answer: Answer) -> Op {
    Op {
        id: 1,
        process: "1".into(),
        invoked_at: 900,
        returned_at: matches!(answer, Answer::Ok { .. }).then_some(901),
        request_id: None,
        attempt: 1,
        not_after: None,
        served_by: 1,
        call,
        answer,
    }
}

#[test]
fn lease_known_to_holder_and_agent_must_continue() {
    let mut bad = good();
    bad.0[1].events[2].cause = "LeaseExpired".into();
    rejected(&bad, "though its holder and the agent both knew it");
    // If the holder had already returned the worker, the lease may end in any way.
    let call = Call::Return { worker: "p/a".into(), job: "kept-1".into(), epoch: 100, declared: false };
    let returned = op_before_restore(call, Answer::Unknown { reason: "TIMEOUT".into() });
    let found = Lineage { logs: &bad.0, successions: &bad.1, ops: &[returned] }.run_checker();
    assert_eq!(found.validity, Validity::Valid, "{found:#?}");
}

#[test]
fn lease_may_expire_if_its_acquire_was_never_answered() {
    let (mut logs, successions) = good();
    logs[1].events[2].cause = "LeaseExpired".into();

    let unknown = || Answer::Unknown { reason: "DEADLINE_PASSED".into() };
    let granted = Answer::Ok { revision: 10, effect: Effect::Granted { worker: "p/a".into(), epoch: 100 } };
    let cases = [
        ("kept-1", unknown(), Validity::Valid),
        ("kept-1", granted, Validity::Invalid),
        ("kept-2", unknown(), Validity::Invalid),
    ];

    for (job, answer, expected) in cases {
        let call = Call::Acquire { pool: "p".into(), job: job.into(), wait_ms: 2_000, any: true };
        let ops = [op_before_restore(call, answer)];
        let found = Lineage { logs: &logs, successions: &successions, ops: &ops }.run_checker();
        assert_eq!(found.validity, expected, "{ops:?}: {found:#?}");
    }
}

#[test]
fn a_lease_that_its_agent_has_seen_superseded_must_end() {
    let mut bad = good();
    bad.0[1].events[0].cause = "LeaseExpired".into();
    rejected(&bad, "went on until it expired");
    let mut bad = good();
    bad.0[1].events.drain(..2);
    rejected(&bad, "goes on, though the agent had seen its end");
}

#[test]
fn rejects_duplicate_grant_unless_clusters_share_a_backup() {
    let mut bad = good();
    bad.0[1].events[1].job = "job-3".into();
    rejected(&bad, "job-3 is granted, and was at 31 in cluster 0");
    let (mut logs, mut successions) = good();
    let again = LATER * 2;
    logs.push(log(vec![
        ended(again, "b", 110, "Reconnected"),
        leased(again + 1, "b", again * 10 + 5, "job-4"),
        ended(again + 2, "a", 100, "Returned"),
    ]));
    // Keep the lease alive until the second cluster ends, too.
    logs[1].events.truncate(2);
    successions.push(Succession { ended: 3_000, began: 4_000, ..successions[0].clone() });
    let found = check_lineage(&(logs, successions));
    assert_eq!(found.validity, Validity::Valid, "{found:#?}");
}

#[test]
fn what_was_leased_after_the_backup_is_forgotten() {
    let (mut logs, mut successions) = good();
    // The same backup is restored once more.
    logs.push(log(vec![leased(LATER * 2, "b", LATER * 20, "job-5")]));
    successions.push(successions[0].clone());
    let lineage = Lineage { logs: &logs, successions: &successions, ops: &[] };
    let forgotten = [0, 1, 2].map(|cluster| lineage.forgotten(cluster).into_iter().collect::<Vec<_>>());
    assert_eq!(forgotten, [vec![], vec![310], vec![310, LATER * 10 + 5]]);
}

#[test]
fn each_cluster_gets_its_own_calls_and_inherited_state() {
    let (logs, successions) = good();
    let lineage = Lineage { logs: &logs, successions: &successions, ops: &[] };
    let events = lineage.events(1);
    assert_eq!((events.len(), events[0].revision, events[0].to), (7, LATER - 1, Some(Condition::Busy)));
    assert!(events[..4].windows(2).all(|pair| pair[1].ordinal == pair[0].ordinal + 1));

    let op = |id: u64, answer: Answer| Op {
        id,
        process: id.to_string(),
        invoked_at: id,
        returned_at: Some(id + 1),
        request_id: None,
        attempt: 1,
        not_after: None,
        served_by: 1,
        call: Call::Read { worker: "p/a".into(), stale: false },
        answer,
    };
    let refused = |revision| Answer::Refused { revision: Some(revision), reason: "X".into(), superseded_by: None };
    let absent = || Answer::Absent { reason: "NO_LEADER".into() };
    let ops =
        [op(10, refused(31)), op(900, absent()), op(1_500, absent()), op(2_500, refused(LATER)), op(2_600, absent())];

    let of = |cluster| {
        let lineage = Lineage { logs: &logs, successions: &successions, ops: &ops };
        lineage.ops(cluster).iter().map(|op| op.id).collect::<Vec<_>>()
    };
    assert_eq!((of(0), of(1)), (vec![10, 900], vec![2_500, 2_600]));
}
