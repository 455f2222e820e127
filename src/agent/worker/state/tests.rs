//! Unit tests for the worker state machine, one per rule.

use super::*;

const SESSION: u64 = 7;
const OPENED_AT: u64 = 100;

/// Returns a state machine with an open session.
fn machine_with_session() -> WorkerStateMachine {
    let mut machine = WorkerStateMachine::new(Facts::default());
    assert_eq!(open(&mut machine, SESSION, OPENED_AT), []);
    machine
}

fn open(machine: &mut WorkerStateMachine, session: u64, revision: u64) -> Vec<Action> {
    machine.step(0, Input::SessionOpened { session, revision })
}

fn cleaning_run(run: u64) -> CleaningRun {
    CleaningRun {
        run,
        attempt: 1,
        cause: "RETURNED".into(),
        begin_after: 0,
        plan: Arc::new(v1::CleaningPlan::default()),
        epoch: run - 1,
        job_id: "job".into(),
        reported: RunPhase::Unreported,
    }
}

fn lease(epoch: u64) -> AssignedLease {
    AssignedLease {
        isolation: Default::default(),
        epoch,
        job_id: "job".into(),
        secret_sha256: vec![1; 32],
        stop_grace: 5_000,
        folders: Vec::new(),
        cache: String::new(),
        root: None,
        interrupted: false,
    }
}

fn deliver(machine: &mut WorkerStateMachine, revision: u64, token: u64, kind: AssignmentKind) -> Vec<Action> {
    deliver_in_session(machine, SESSION, revision, token, kind)
}

fn deliver_in_session(
    machine: &mut WorkerStateMachine,
    session: u64,
    revision: u64,
    token: u64,
    kind: AssignmentKind,
) -> Vec<Action> {
    machine.step(0, Input::Assigned { session, revision, assignment: Assignment { token, kind } })
}

fn clean(machine: &mut WorkerStateMachine, run: u64) -> Vec<Action> {
    deliver(machine, OPENED_AT, run, AssignmentKind::Clean(cleaning_run(run)))
}

fn serve(machine: &mut WorkerStateMachine, epoch: u64) -> Vec<Action> {
    deliver(machine, OPENED_AT, epoch, AssignmentKind::Serve(lease(epoch)))
}

fn run_ended(machine: &mut WorkerStateMachine, run: u64, receipt: bool) -> Vec<Action> {
    machine.step(0, Input::RunEnded { run, receipt: receipt.then(Default::default) })
}

fn request_job(machine: &mut WorkerStateMachine, epoch: u64) -> JobVerdict {
    request_job_with_digest(machine, epoch, "true")
}

fn request_job_with_digest(machine: &mut WorkerStateMachine, epoch: u64, digest: &str) -> JobVerdict {
    let input = Input::JobRequested { epoch, boot_id: "boot".into(), digest: digest.into() };
    match machine.step(0, input).pop() {
        Some(Action::Job { epoch: answered, verdict }) if answered == epoch => verdict,
        other => panic!("expected the response last, got {other:?}"),
    }
}

/// Assigns a cleaning run and drives it until it has started.
fn start(machine: &mut WorkerStateMachine, run: u64) {
    clean(machine, run);
    assert_eq!(machine.step(0, Input::SlotGranted { run }), [Action::Start(cleaning_run(run))]);
}

fn seen(token: u64) -> Facts {
    Facts { seen: token, ..Facts::default() }
}

#[test]
fn run_progresses_from_assignment_to_report_response() {
    let mut machine = machine_with_session();
    assert_eq!(clean(&mut machine, 10), [Action::Persist(seen(10)), Action::Queue { run: 10 }]);
    assert_eq!(machine.progress(), Some((10, RunPhase::Queued)));
    assert_eq!(machine.step(0, Input::SlotGranted { run: 10 }), [Action::Start(cleaning_run(10))]);
    assert_eq!(machine.progress(), Some((10, RunPhase::Started)));
    let report = Action::Report { session: SESSION, run: 10, receipt: Default::default() };
    assert_eq!(run_ended(&mut machine, 10, true), [report]);
    assert!(machine.cleaning());
    assert_eq!(machine.step(0, Input::ReportAnswered { run: 10 }), []);
    assert!(!machine.cleaning());
    assert_eq!((machine.facts().finished, machine.progress()), (10, None));
}

#[test]
fn the_seen_token_is_synced_before_the_run_is_queued() {
    let mut machine = machine_with_session();
    let actions = clean(&mut machine, 10);
    let position_of = |wanted: &dyn Fn(&Action) -> bool| actions.iter().position(wanted).unwrap();
    assert!(
        position_of(&|a| matches!(a, Action::Persist(f) if f.seen == 10))
            < position_of(&|a| matches!(a, Action::Queue { .. }))
    );
}

#[test]
fn ignores_a_run_with_an_already_seen_token() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    run_ended(&mut machine, 10, true);
    machine.step(0, Input::ReportAnswered { run: 10 });
    // A lagging follower delivers the finished run again, and an even older one.
    assert_eq!(clean(&mut machine, 10), []);
    assert_eq!(clean(&mut machine, 9), []);
    assert!(!machine.cleaning());
}

#[test]
fn restarted_agent_ignores_runs_that_it_saw_before() {
    let mut before = machine_with_session();
    start(&mut before, 10);
    // Simulate a crash, after which only the persisted facts remain.
    let mut after = WorkerStateMachine::new(before.facts().clone());
    open(&mut after, SESSION + 1, OPENED_AT + 50);
    let lagging = AssignmentKind::Clean(cleaning_run(10));
    assert_eq!(deliver_in_session(&mut after, SESSION + 1, OPENED_AT + 50, 10, lagging), []);
    let replaced = AssignmentKind::Clean(cleaning_run(11));
    let actions = deliver_in_session(&mut after, SESSION + 1, OPENED_AT + 50, 11, replaced);
    assert_eq!(actions.last(), Some(&Action::Queue { run: 11 }));
}

#[test]
fn ignores_assignments_from_before_the_session_opened() {
    let mut machine = machine_with_session();
    assert_eq!(deliver(&mut machine, OPENED_AT - 1, 10, AssignmentKind::Clean(cleaning_run(10))), []);
    assert_eq!(deliver(&mut machine, OPENED_AT - 1, 10, AssignmentKind::Serve(lease(10))), []);
    assert_eq!(*machine.facts(), Facts::default());
    assert_ne!(deliver(&mut machine, OPENED_AT, 10, AssignmentKind::Clean(cleaning_run(10))), []);
}

#[test]
fn ignores_assignments_outside_the_current_session() {
    let mut machine = machine_with_session();
    for session in [SESSION - 1, SESSION + 1] {
        assert_eq!(
            deliver_in_session(&mut machine, session, OPENED_AT + 9, 10, AssignmentKind::Clean(cleaning_run(10))),
            []
        );
    }
    let mut without = WorkerStateMachine::new(Facts::default());
    assert_eq!(clean(&mut without, 10), []);
    assert_eq!(request_job(&mut without, 10), JobVerdict::NotYet);
}

#[test]
fn a_newer_run_waits_until_the_older_one_has_ended() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    assert_eq!(clean(&mut machine, 12), [Action::Persist(Facts { seen: 12, ..seen(12) }), Action::Cancel { run: 10 }]);
    assert_eq!(machine.progress(), None, "the new run must be neither queued nor started");
    // The cancelled run ends with a receipt, which must not be reported.
    assert_eq!(run_ended(&mut machine, 10, true), [Action::Queue { run: 12 }]);
    assert_eq!(machine.facts().finished, 0);
}

#[test]
fn a_lease_that_supersedes_a_run_is_opened_only_when_the_run_has_ended() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    let actions = serve(&mut machine, 11);
    assert_eq!(actions.last(), Some(&Action::Cancel { run: 10 }));
    assert_eq!(request_job(&mut machine, 11), JobVerdict::NotYet);
    assert_eq!(run_ended(&mut machine, 10, false), [Action::OpenLease(lease(11))]);
    assert_eq!(request_job(&mut machine, 11), JobVerdict::Admitted);
}

#[test]
fn run_superseded_twice_is_cancelled_once_and_the_newest_runs() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    clean(&mut machine, 12);
    let actions = clean(&mut machine, 14);
    assert!(!actions.iter().any(|action| matches!(action, Action::Cancel { .. })), "{actions:?}");
    assert_eq!(run_ended(&mut machine, 12, true), [], "a run that never started does not end");
    assert_eq!(run_ended(&mut machine, 10, true), [Action::Queue { run: 14 }]);
}

#[test]
fn superseded_queued_run_is_dequeued_and_never_starts() {
    let mut machine = machine_with_session();
    clean(&mut machine, 10);
    let actions = clean(&mut machine, 12);
    assert_eq!(actions[1..], [Action::Dequeue { run: 10 }, Action::Queue { run: 12 }]);
    assert_eq!(machine.step(0, Input::SlotGranted { run: 10 }), []);
    assert_eq!(machine.step(0, Input::SlotGranted { run: 12 }), [Action::Start(cleaning_run(12))]);
}

#[test]
fn a_new_session_cancels_the_run_and_drops_the_report_of_the_old_one() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    assert_eq!(open(&mut machine, SESSION + 1, OPENED_AT + 50), [Action::Cancel { run: 10 }]);

    let mut machine = machine_with_session();
    start(&mut machine, 10);
    run_ended(&mut machine, 10, true);
    assert_eq!(open(&mut machine, SESSION + 1, OPENED_AT + 50), [Action::DropReport { run: 10 }]);
}

#[test]
fn repeated_or_older_session_changes_nothing() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    assert_eq!(open(&mut machine, SESSION, OPENED_AT), []);
    assert_eq!(open(&mut machine, SESSION - 1, OPENED_AT + 50), []);
    let report = run_ended(&mut machine, 10, true);
    assert!(matches!(report[..], [Action::Report { session: SESSION, .. }]), "{report:?}");
}

#[test]
fn a_lease_outlives_its_session() {
    let mut machine = machine_with_session();
    serve(&mut machine, 10);
    assert_eq!(open(&mut machine, SESSION + 1, OPENED_AT + 50), []);
    assert_eq!(request_job(&mut machine, 10), JobVerdict::Admitted);
}

#[test]
fn report_is_retried_until_answered_or_superseded() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    run_ended(&mut machine, 10, true);
    // The response was lost, and a reopened watch still shows the run. This must not start a second report.
    assert_eq!(clean(&mut machine, 10), []);
    assert!(machine.cleaning());
    assert_eq!(deliver(&mut machine, OPENED_AT + 3, 10, AssignmentKind::Idle), [Action::DropReport { run: 10 }]);
    assert!(!machine.cleaning());
}

#[test]
fn idle_assignment_with_an_older_token_does_not_cancel_the_run() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    assert_eq!(deliver(&mut machine, OPENED_AT + 3, 9, AssignmentKind::Idle), []);
    // An idle assignment with the run's own token means that the registry has abandoned the run.
    assert_eq!(deliver(&mut machine, OPENED_AT + 4, 10, AssignmentKind::Idle), [Action::Cancel { run: 10 }]);
}

#[test]
fn progress_is_repeated_until_the_watch_has_shown_it() {
    let mut machine = machine_with_session();
    clean(&mut machine, 10);
    let show_reported = |machine: &mut WorkerStateMachine, reported| {
        deliver(machine, OPENED_AT, 10, AssignmentKind::Clean(CleaningRun { reported, ..cleaning_run(10) }))
    };
    assert_eq!(machine.progress(), Some((10, RunPhase::Queued)));
    show_reported(&mut machine, RunPhase::Queued);
    assert_eq!(machine.progress(), None);
    machine.step(0, Input::SlotGranted { run: 10 });
    assert_eq!(machine.progress(), Some((10, RunPhase::Started)));
    show_reported(&mut machine, RunPhase::Started);
    assert_eq!(machine.progress(), None);
    // A lagging replica cannot move the reported phase backwards.
    show_reported(&mut machine, RunPhase::Queued);
    assert_eq!(machine.progress(), None);
}

#[test]
fn delayed_run_is_queued_when_its_timer_fires() {
    let mut machine = machine_with_session();
    let later = CleaningRun { begin_after: 500, ..cleaning_run(10) };
    let actions = deliver(&mut machine, OPENED_AT, 10, AssignmentKind::Clean(later));
    assert_eq!(actions[1..], [Action::SetTimer(500)]);
    assert_eq!((machine.progress(), machine.step(499, Input::TimerFired)), (None, vec![]));
    assert_eq!(machine.step(500, Input::TimerFired), [Action::Queue { run: 10 }]);
}

#[test]
fn run_that_was_reported_too_early_is_repeated_unless_it_is_superseded() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    for (remaining, delay) in [(0, MIN_REPEAT_DELAY_MS), (7_000, 7_000)] {
        run_ended(&mut machine, 10, true);
        assert_eq!(machine.step(0, Input::ReportTooEarly { run: 10, remaining }), [Action::SetTimer(delay)]);
        assert_eq!((clean(&mut machine, 10), machine.progress()), (vec![], None));
        assert_eq!(machine.step(delay, Input::TimerFired), [Action::Queue { run: 10 }]);
        assert_eq!(machine.step(delay, Input::SlotGranted { run: 10 }), [Action::Start(cleaning_run(10))]);
    }

    run_ended(&mut machine, 10, true);
    machine.step(0, Input::ReportTooEarly { run: 10, remaining: 7_000 });
    start(&mut machine, 11);
    assert_eq!(machine.step(0, Input::ReportTooEarly { run: 10, remaining: 0 }), []);
}

#[test]
fn a_run_that_ended_without_a_receipt_is_tried_again_after_a_pause() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    assert_eq!(run_ended(&mut machine, 10, false), [Action::SetTimer(RETRY_WITHOUT_RECEIPT_MS)]);
    assert_eq!(machine.step(RETRY_WITHOUT_RECEIPT_MS, Input::TimerFired), [Action::Queue { run: 10 }]);
}

#[test]
fn job_is_persisted_before_admission_and_admitted_only_once() {
    let mut machine = machine_with_session();
    serve(&mut machine, 10);
    let input = Input::JobRequested { epoch: 10, boot_id: "boot".into(), digest: "true".into() };
    let actions = machine.step(0, input);
    let job = Some(JobFact { epoch: 10, boot_id: "boot".into(), digest: "true".into() });
    let facts = Facts { seen: 10, epoch: 10, job, ..Facts::default() };
    assert_eq!(actions, [Action::Persist(facts), Action::Job { epoch: 10, verdict: JobVerdict::Admitted }]);
    assert_eq!(request_job(&mut machine, 10), JobVerdict::Begun);
    assert_eq!(request_job_with_digest(&mut machine, 10, "false"), JobVerdict::Another);
    // The job is still recognized after a restart.
    let mut after = WorkerStateMachine::new(machine.facts().clone());
    open(&mut after, SESSION + 1, OPENED_AT + 50);
    let actions = deliver_in_session(&mut after, SESSION + 1, OPENED_AT + 50, 10, AssignmentKind::Serve(lease(10)));
    assert_eq!(actions, [Action::OpenLease(lease(10))]);
    assert_eq!(request_job(&mut after, 10), JobVerdict::Begun);
}

#[test]
fn named_executions_are_persisted_once_and_interrupted_by_a_reboot() {
    let mut machine = machine_with_session();
    serve(&mut machine, 10);
    let request = |boot_id: &str| Input::ExecutionRequested { epoch: 10, boot_id: boot_id.into() };
    let executions = Some(ExecutionsFact { epoch: 10, boot_id: "boot".into() });
    let facts = Facts { seen: 10, epoch: 10, executions, ..Facts::default() };
    let verdict = |verdict| Action::Job { epoch: 10, verdict };
    assert_eq!(machine.step(0, request("boot")), [Action::Persist(facts), verdict(JobVerdict::Admitted)]);
    assert_eq!(machine.step(0, request("boot")), [verdict(JobVerdict::Begun)]);
    assert_eq!(machine.step(0, request("next")), [verdict(JobVerdict::Interrupted)]);
    assert_eq!(request_job(&mut machine, 10), JobVerdict::Admitted, "the lease's own command must still be admitted");
    clean(&mut machine, 11);
    assert_eq!(machine.step(0, request("boot")), [verdict(JobVerdict::Stale { seen: 11 })]);
    assert_eq!(machine.facts().executions, None);
}

#[test]
fn stale_verdict_includes_the_newer_token() {
    let mut machine = machine_with_session();
    serve(&mut machine, 10);
    assert_eq!(clean(&mut machine, 11)[1..], [Action::CloseLease { epoch: 10 }, Action::Queue { run: 11 }]);
    assert_eq!(request_job(&mut machine, 10), JobVerdict::Stale { seen: 11 });
    assert_eq!(request_job(&mut machine, 12), JobVerdict::NotYet);
    assert_eq!(serve(&mut machine, 10), [], "an ended lease must not be restored");
    assert_eq!((machine.facts().epoch, &machine.facts().job), (0, &None));
}

#[test]
fn interrupted_lease_stays_interrupted() {
    let mut machine = machine_with_session();
    serve(&mut machine, 10);
    let gone = AssignedLease { interrupted: true, ..lease(10) };
    let actions = deliver(&mut machine, OPENED_AT + 5, 10, AssignmentKind::Serve(gone.clone()));
    assert_eq!(actions, [Action::OpenLease(gone)]);
    assert_eq!(serve(&mut machine, 10), [], "an update from a lagging replica must have no effect");
    assert_eq!(request_job(&mut machine, 10), JobVerdict::Interrupted);
}

#[test]
fn retirement_is_persisted_unless_the_worker_was_lost() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    let actions = deliver(&mut machine, OPENED_AT, 10, AssignmentKind::Retired("OPERATOR".into()));
    assert!(matches!(&actions[..], [Action::Persist(f), Action::Cancel { run: 10 }] if f.retired.is_some()));
    let mut machine = machine_with_session();
    assert_eq!(deliver(&mut machine, OPENED_AT, 10, AssignmentKind::Retired("LOST".into())), []);
    assert_eq!(machine.facts().retired, None);
}

#[test]
fn unknown_assignment_changes_nothing() {
    let mut machine = machine_with_session();
    start(&mut machine, 10);
    assert_eq!(deliver(&mut machine, OPENED_AT + 5, 99, AssignmentKind::Unknown), []);
    assert!(matches!(run_ended(&mut machine, 10, true)[..], [Action::Report { .. }]));
}

#[test]
fn incomplete_or_unrecognized_messages_convert_to_unknown() {
    use v1::worker::State;
    let run = v1::RunAssignment {
        run: 10,
        attempt: 2,
        cause: "LEASE_EXPIRED".into(),
        begin_after: Some(prost_types::Duration { seconds: 1, nanos: 1 }),
        plan: Some(v1::CleaningPlan { generation: 3, ..Default::default() }),
        epoch: 9,
        phase: "QUEUED".into(),
        job_id: "job".into(),
        stop_only: false,
    };
    let read = |state: i32, run, lease| {
        let message =
            v1::Assignment { state, run, lease, token: 10, retired_reason: "SPENT".into(), ..Default::default() };
        Assignment::from_wire(&message).kind
    };

    let AssignmentKind::Clean(cleaning_run) = read(State::Cleaning.into(), Some(run.clone()), None) else {
        panic!("expected a cleaning run")
    };
    assert_eq!(
        (cleaning_run.run, cleaning_run.begin_after, cleaning_run.epoch, cleaning_run.reported),
        (10, 1_001, 9, RunPhase::Queued)
    );
    assert_eq!(cleaning_run.job_id, "job");

    let planless = v1::RunAssignment { plan: None, ..run };
    assert_eq!(read(State::Cleaning.into(), Some(planless), None), AssignmentKind::Unknown);
    assert_eq!(read(State::Cleaning.into(), None, None), AssignmentKind::Unknown);
    assert_eq!(read(State::Busy.into(), None, None), AssignmentKind::Unknown);

    let busy = v1::LeaseAssignment { epoch: 9, interrupted: true, ..Default::default() };
    assert!(
        matches!(read(State::Busy.into(), None, Some(busy)), AssignmentKind::Serve(l) if l.epoch == 9 && l.interrupted)
    );
    for state in [State::Ready, State::Available, State::Maintenance, State::Lost] {
        assert_eq!(read(state.into(), None, None), AssignmentKind::Idle);
    }
    assert_eq!(read(State::Retired.into(), None, None), AssignmentKind::Retired("SPENT".into()));

    assert_eq!(read(0, None, None), AssignmentKind::Unknown);
    assert_eq!(read(4711, None, None), AssignmentKind::Unknown);
}
