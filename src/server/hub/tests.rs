//! Tests for the hub's ring buffer and inboxes.

use std::time::Duration;

use remuda_registry::{AgentId, LogTime};

use super::*;

fn event(fact: EventKind) -> Event {
    Event { at: LogTime(1), wall_ms: 1, term: 1, labels: None, fact }
}

fn session_ended(session: u64) -> Event {
    event(EventKind::SessionEnded { agent: AgentId::from("agent-01"), session: SessionId(session) })
}

fn publish(hub: &Hub, revision: u64, events: Vec<Event>) {
    hub.published(AppliedEntry {
        revision: Revision(revision),
        term: 1,
        log_time: LogTime(1),
        digest: None,
        events: events.into(),
        frame: None,
        executed: None,
        again: false,
    });
}

fn revisions(since: RecentEvents) -> (Vec<u64>, u64) {
    match since {
        RecentEvents::Batches { batches, through } => (batches.iter().map(|b| b.revision.0).collect(), through.0),
        RecentEvents::Earlier => panic!("the revision is no longer in the ring"),
    }
}

#[test]
fn a_watcher_resumes_where_it_stopped() {
    let hub = Hub::new(100);
    for revision in 1..=10 {
        publish(&hub, revision, if revision % 2 == 0 { vec![session_ended(revision)] } else { Vec::new() });
    }
    assert_eq!(revisions(hub.since(Revision(1), 100)), (vec![2, 4, 6, 8, 10], 10));
    assert_eq!(revisions(hub.since(Revision(5), 2)), (vec![6, 8], 8));
    assert_eq!(revisions(hub.since(Revision(9), 2)), (vec![10], 10));
    assert_eq!(revisions(hub.since(Revision(11), 2)), (vec![], 10));
    publish(&hub, 11, Vec::new());
    assert_eq!(revisions(hub.since(Revision(11), 2)), (vec![], 11));
}

#[test]
fn evicted_revisions_are_reported_as_earlier() {
    let hub = Hub::new(3);
    for revision in 1..=5 {
        publish(&hub, revision, vec![session_ended(revision)]);
    }
    assert!(matches!(hub.since(Revision(2), 10), RecentEvents::Earlier));
    assert_eq!(revisions(hub.since(Revision(3), 10)), (vec![3, 4, 5], 5));
    assert_eq!(hub.behind(Revision(2)), (4, true), "the evicted revision counts too");
    assert_eq!(hub.behind(Revision(5)), (1, false));
}

#[test]
fn batches_are_evicted_whole() {
    let hub = Hub::new(3);
    publish(&hub, 1, vec![session_ended(1), session_ended(2)]);
    publish(&hub, 2, vec![session_ended(3), session_ended(4)]);
    assert!(matches!(hub.since(Revision(1), 10), RecentEvents::Earlier));
    assert_eq!(revisions(hub.since(Revision(2), 10)), (vec![2], 2));
}

#[tokio::test]
async fn only_subscribers_of_a_key_are_woken() {
    let hub = Hub::new(10);
    let mine = hub.inbox(vec![Key::Session(SessionId(1))]);
    let other = hub.inbox(vec![Key::Session(SessionId(2)), Key::Waiter(WaiterId(2))]);
    publish(&hub, 1, vec![session_ended(1)]);
    let woken = tokio::time::timeout(Duration::from_secs(5), mine.next()).await.unwrap();
    assert_eq!(woken, BTreeSet::from([Key::Session(SessionId(1))]));
    assert!(other.take().is_empty());
    assert!(mine.take().is_empty());
}

#[tokio::test]
async fn events_of_one_entry_cause_a_single_wakeup() {
    let hub = Hub::new(10);
    let keys = (1..=3).map(|session| Key::Session(SessionId(session)));
    let inbox = hub.inbox(keys.clone().collect());
    for revision in 1..=2 {
        let mut next = Box::pin(inbox.next());
        assert!(futures_util::poll!(&mut next).is_pending());
        publish(&hub, revision, (1..=3).map(session_ended).collect());
        let woken = tokio::time::timeout(Duration::from_secs(5), next).await;
        assert_eq!(woken, Ok(keys.clone().collect()));
        assert!(futures_util::poll!(Box::pin(inbox.woken.notified())).is_pending(), "a spurious wakeup is pending");
    }
}

#[tokio::test]
async fn replacing_the_state_wakes_every_inbox() {
    let hub = Hub::new(10);
    publish(&hub, 1, vec![session_ended(9)]);
    let inbox = hub.inbox(vec![Key::Session(SessionId(1)), Key::Session(SessionId(2))]);
    hub.jumped(Revision(50));
    let woken = tokio::time::timeout(Duration::from_secs(5), inbox.next()).await.unwrap();
    assert_eq!(woken.len(), 2);
    assert!(matches!(hub.since(Revision(50), 1), RecentEvents::Earlier));
    assert_eq!(revisions(hub.since(Revision(51), 1)), (vec![], 50));
}

#[test]
fn dropping_an_inbox_unsubscribes_it() {
    let hub = Hub::new(10);
    drop(hub.inbox(vec![Key::Session(SessionId(1))]));
    assert!(hub.inboxes.lock().is_empty());
}
