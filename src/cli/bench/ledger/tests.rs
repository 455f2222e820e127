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
    fn well() -> Self {
        let began = Instant::now();
        let mut made = Self { began, held: Vec::new(), unknown: Vec::new(), events: Vec::new() };
        made.held.push(made.lease("a", 100, (10, 12), (0, 5)));
        made.held.push(made.lease("b", 200, (14, 16), (8, 11)));
        let events =
            [(10, EventKind::Begun, 100, "a"), (12, EventKind::Ended, 100, "a"), (13, EventKind::Cleaned, 0, "")];
        let later =
            [(14, EventKind::Begun, 200, "b"), (16, EventKind::Ended, 200, "b"), (17, EventKind::Cleaned, 0, "")];
        made.events.extend(events.into_iter().chain(later).map(|(at, what, epoch, job)| event(at, what, epoch, job)));
        made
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

    fn judged(&self) -> Vec<String> {
        let ledger = Ledger::default();
        for lease in &self.held {
            ledger.granted(lease.clone());
        }
        self.unknown.iter().for_each(|job| ledger.unknown(job));
        ledger.check(&self.events)
    }

    /// Asserts that checking this history reports a violation of `guarantee` whose message contains `expected`.
    #[track_caller]
    fn breaks(&self, promise: &str, words: &str) {
        let broken = self.judged();
        assert!(broken.iter().any(|line| line.starts_with(promise) && line.contains(words)), "{promise}: {broken:#?}");
    }
}

#[test]
fn what_is_well_is_well() {
    assert_eq!(History::well().judged(), [""; 0]);
}

#[test]
fn a_worker_given_to_two_under_one_epoch_is_found() {
    let mut history = History::well();
    let (epoch, granted) = (history.held[0].epoch, history.held[0].granted);
    history.held[1].epoch = epoch;
    history.held[1].granted = granted;
    history.breaks("single_holder", "twice under one epoch");
}

#[test]
fn a_grant_before_the_earlier_leases_end_is_found() {
    let mut history = History::well();
    history.held[1].granted = 11;
    history.events[3].revision = 11;
    history.breaks("single_holder", "before its earlier lease had ended");
    history.events.swap(1, 3);
    history.events.swap(2, 3);
    history.breaks("single_holder", "leased at revision 11 while epoch 100 was");
}

#[test]
fn two_who_hold_a_worker_at_once_by_their_clocks_are_found() {
    let mut history = History::well();
    history.held[1].granted_at = history.began + Duration::from_millis(4);
    history.breaks("single_holder", "held by two at once");
}

#[test]
fn epochs_that_do_not_grow_are_found() {
    let mut history = History::well();
    history.held[1].epoch = 50;
    history.events[3].epoch = 50;
    history.events[4].epoch = 50;
    history.breaks("single_holder", "epochs that do not grow");
    history.breaks("single_holder", "is not new");
}

#[test]
fn a_lease_without_its_event_and_an_event_without_its_lease_are_found() {
    let mut history = History::well();
    history.events.drain(3..5);
    history.breaks("acked_is_durable", "the events say None");
    let mut history = History::well();
    history.held.pop();
    history.breaks("exactly_once", "was not requested by this run");
    // A lease that only appears in the events is acceptable if its acquire got no response.
    history.unknown.push("b".into());
    assert_eq!(history.judged(), [""; 0]);
}

#[test]
fn an_end_that_differs_from_its_event_is_found() {
    let mut history = History::well();
    history.held[1].ended = Some(15);
    history.breaks("no_lost_worker", "acknowledged at Some(15), its event is at Some(16)");
    let mut history = History::well();
    history.events.remove(4);
    history.breaks("no_lost_worker", "its event is at None");
    // A return that got no response is acceptable if its event exists.
    let mut history = History::well();
    history.held[1].ended = None;
    assert_eq!(history.judged(), [""; 0]);
}

#[test]
fn a_clean_report_of_a_leased_worker_and_an_end_without_a_begin_are_found() {
    let mut history = History::well();
    history.events.swap(1, 2);
    history.breaks("one_door", "while leased");
    let mut history = History::well();
    history.events.remove(0);
    history.breaks("faithful_events", "but never began");
}
