//! Tests that the ledger accepts a valid history and detects each kind of violation planted in it.

use std::time::Duration;

use super::*;

/// The responses and events of two consecutive jobs on one worker, covering revisions 10 to 17.
struct History {
    began: Instant,
    held: Vec<HeldLease>,
    unknown: Vec<String>,
    events: Vec<LeaseEvent>,
}

const WORKER: &str = "pools/p/workers/w-1";

fn event(revision: u64, what: EventKind, epoch: u64, job: &str) -> LeaseEvent {
    LeaseEvent { revision, what, worker: WORKER.into(), epoch, job: job.into() }
}

impl History {
    fn valid() -> Self {
        let began = Instant::now();
        let mut history = Self { began, held: Vec::new(), unknown: Vec::new(), events: Vec::new() };
        history.held.push(history.lease("a", 100, (10, 12), (0, 5)));
        history.held.push(history.lease("b", 200, (14, 16), (8, 11)));
        let events =
            [(10, EventKind::Begun, 100, "a"), (12, EventKind::Ended, 100, "a"), (13, EventKind::Cleaned, 0, "")];
        let later =
            [(14, EventKind::Begun, 200, "b"), (16, EventKind::Ended, 200, "b"), (17, EventKind::Cleaned, 0, "")];
        history
            .events
            .extend(events.into_iter().chain(later).map(|(at, what, epoch, job)| event(at, what, epoch, job)));
        history
    }

    fn lease(&self, job: &str, epoch: u64, revisions: (u64, u64), millis: (u64, u64)) -> HeldLease {
        let at = |millis| self.began + Duration::from_millis(millis);
        HeldLease {
            worker: WORKER.into(),
            job: job.into(),
            epoch,
            granted: revisions.0,
            granted_at: at(millis.0),
            sent: Some(at(millis.1)),
            ended: Some(revisions.1),
        }
    }

    fn violations(&self) -> Vec<String> {
        let ledger = LeaseLedger::default();
        for lease in &self.held {
            ledger.record_grant(lease.clone());
        }
        self.unknown.iter().for_each(|job| ledger.record_unanswered_acquire(job));
        ledger.check(&self.events)
    }

    /// Asserts that checking this history reports a violation of `guarantee` whose message contains `expected`.
    #[track_caller]
    fn assert_violates(&self, guarantee: &str, expected: &str) {
        let broken = self.violations();
        assert!(
            broken.iter().any(|line| line.starts_with(guarantee) && line.contains(expected)),
            "{guarantee}: {broken:#?}"
        );
    }
}

#[test]
fn valid_history_has_no_violations() {
    assert_eq!(History::valid().violations(), [""; 0]);
}

#[test]
fn detects_two_leases_with_one_epoch() {
    let mut history = History::valid();
    let epoch = history.held[0].epoch;
    let granted = history.held[0].granted;
    history.held[1].epoch = epoch;
    history.held[1].granted = granted;
    history.assert_violates("single_holder", "twice under one epoch");
}

#[test]
fn detects_grant_before_previous_lease_ended() {
    let mut history = History::valid();
    history.held[1].granted = 11;
    history.events[3].revision = 11;
    history.assert_violates("single_holder", "before its earlier lease had ended");
    history.events.swap(1, 3);
    history.events.swap(2, 3);
    history.assert_violates("single_holder", "leased at revision 11 while epoch 100 was");
}

#[test]
fn detects_overlapping_holders_by_clock() {
    let mut history = History::valid();
    history.held[1].granted_at = history.began + Duration::from_millis(4);
    history.assert_violates("single_holder", "held by two jobs at once");
}

#[test]
fn detects_non_increasing_epochs() {
    let mut history = History::valid();
    history.held[1].epoch = 50;
    history.events[3].epoch = 50;
    history.events[4].epoch = 50;
    history.assert_violates("single_holder", "epochs that do not increase");
    history.assert_violates("single_holder", "is not new");
}

#[test]
fn detects_unmatched_leases_and_events() {
    let mut history = History::valid();
    history.events.drain(3..5);
    history.assert_violates("acked_is_durable", "the events say None");
    let mut history = History::valid();
    history.held.pop();
    history.assert_violates("exactly_once", "was not requested by this run");
    // A lease that only appears in the events is acceptable if its acquire got no response.
    history.unknown.push("b".into());
    assert_eq!(history.violations(), [""; 0]);
}

#[test]
fn detects_return_that_differs_from_its_event() {
    let mut history = History::valid();
    history.held[1].ended = Some(15);
    history.assert_violates("no_lost_worker", "acknowledged at Some(15), its event is at Some(16)");
    let mut history = History::valid();
    history.events.remove(4);
    history.assert_violates("no_lost_worker", "its event is at None");
    // A return that got no response is acceptable if its event exists.
    let mut history = History::valid();
    history.held[1].ended = None;
    assert_eq!(history.violations(), [""; 0]);
}

#[test]
fn detects_cleaning_while_leased_and_end_without_start() {
    let mut history = History::valid();
    history.events.swap(1, 2);
    history.assert_violates("one_door", "while leased");
    let mut history = History::valid();
    history.events.remove(0);
    history.assert_violates("faithful_events", "but never began");
}
