//! Tests that a watch resumes where its stream broke, without repeating or silently skipping events.

use std::time::Duration;

use crate::fake::{Replica, error, header};
use remuda_client::wire::v1;
use remuda_client::{Client, WatchItem, WatchOptions, WatchStart};
use tonic::{Code, Status};

fn events(revision: u64) -> Result<v1::WatchEventsResponse, Status> {
    let event = |ordinal| v1::Event { revision, ordinal, ..Default::default() };
    Ok(v1::WatchEventsResponse {
        header: header(revision),
        events: vec![event(0), event(1)],
        resume_token: format!("t{revision}"),
        ..Default::default()
    })
}

fn bookmark(revision: u64) -> Result<v1::WatchEventsResponse, Status> {
    Ok(v1::WatchEventsResponse {
        header: header(revision),
        bookmark: true,
        resume_token: format!("t{revision}"),
        ..Default::default()
    })
}

fn options(from: WatchStart, no_follow: bool) -> WatchOptions {
    WatchOptions { from, no_follow, ..Default::default() }
}

async fn next(changes: &mut remuda_client::WatchStream) -> Option<Result<WatchItem, remuda_client::Error>> {
    tokio::time::timeout(Duration::from_secs(10), changes.next()).await.expect("the watch continues")
}

fn revision(part: Option<Result<WatchItem, remuda_client::Error>>) -> u64 {
    match part {
        Some(Ok(WatchItem::Events { events, .. })) => events[0].revision,
        other => panic!("expected events, got {other:?}"),
    }
}

#[tokio::test]
async fn broken_stream_resumes_at_another_replica_with_the_last_token() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    for replica in [&a, &b] {
        replica.scripts.watch.set(|request, _| match request.resume_token.as_str() {
            "" => Ok(vec![events(5), events(6), Err(error(Code::Unavailable, "SHUTTING_DOWN", "absent"))]),
            // The replica wrongly repeats revision 6, which the caller must not see again.
            "t6" => Ok(vec![events(6), events(7), bookmark(9)]),
            other => panic!("an unknown token {other}"),
        });
    }
    let client = Client::new([a.url(), b.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Revision(5), false));
    for expected in [5, 6, 7] {
        assert_eq!(revision(next(&mut changes).await), expected);
    }
    assert!(matches!(next(&mut changes).await, Some(Ok(WatchItem::Bookmark { revision: 9, .. }))));
    assert_eq!(changes.token(), Some("t9"));
    let at_a = a.scripts.watch.seen();
    let at_b = b.scripts.watch.seen();
    assert_eq!((at_a.len(), at_b.len()), (1, 1), "the watch must move away from the replica that failed");
    let (first, second) = if at_a[0].resume_token.is_empty() { (&at_a[0], &at_b[0]) } else { (&at_b[0], &at_a[0]) };
    assert_eq!((first.start_revision, second.start_revision, second.min_revision), (5, 0, 6));
}

#[tokio::test]
async fn compacted_revision_ends_the_watch_with_an_error() {
    let a = Replica::start().await;
    a.scripts.watch.set(|_, _| Err(error(Code::OutOfRange, "REVISION_COMPACTED", "absent")));
    let client = Client::new([a.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Revision(1), false));
    let failed = next(&mut changes).await.unwrap().expect_err("an error");
    assert!(failed.is("REVISION_COMPACTED"));
    assert!(next(&mut changes).await.is_none(), "expected the stream to end");
}

#[tokio::test]
async fn watch_from_now_keeps_its_start_revision_when_the_stream_breaks() {
    let a = Replica::start().await;
    a.scripts.list_pools.set(|_, _| Ok(v1::ListPoolsResponse { header: header(41), ..Default::default() }));
    a.scripts.watch.set(|_, before| match before {
        0 => Ok(vec![Err(Status::unavailable("gone"))]),
        _ => Ok(vec![events(42)]),
    });
    let client = Client::new([a.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Now, false));
    assert_eq!(revision(next(&mut changes).await), 42);
    let starts: Vec<_> = a.scripts.watch.seen().iter().map(|r| r.start_revision).collect();
    assert_eq!(starts, [42, 42]);
    assert_eq!(a.scripts.list_pools.seen().len(), 1);
}

#[tokio::test]
async fn a_slow_consumer_resumes_after_what_it_got() {
    let a = Replica::start().await;
    a.scripts.watch.set(|request, _| match request.resume_token.as_str() {
        "" => Ok(vec![events(5), Err(error(Code::ResourceExhausted, "SLOW_CONSUMER", "absent"))]),
        _ => Ok(vec![events(6)]),
    });
    let client = Client::new([a.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Revision(5), false));
    assert_eq!(revision(next(&mut changes).await), 5);
    assert_eq!(revision(next(&mut changes).await), 6);
}

#[tokio::test]
async fn resumes_a_stream_that_broke_while_the_caller_was_idle() {
    let a = Replica::start().await;
    a.scripts.watch.set(|request, _| match request.resume_token.as_str() {
        "" => Ok(vec![events(5), Err(error(Code::Unavailable, "SHUTTING_DOWN", "absent"))]),
        _ => Ok(vec![events(6)]),
    });
    let client = Client::new([a.url()]).unwrap();
    let give_up = Duration::from_secs(2);
    let mut changes = client.watch(WatchOptions { give_up: Some(give_up), ..options(WatchStart::Revision(5), false) });
    assert_eq!(revision(next(&mut changes).await), 5);
    // Sleep past the retry timeout, to check that time spent not reading does not count toward it.
    tokio::time::sleep(give_up + Duration::from_millis(50)).await;
    assert_eq!(revision(next(&mut changes).await), 6);
}

#[tokio::test]
async fn watch_with_no_follow_ends() {
    let a = Replica::start().await;
    a.scripts.watch.set(|_, _| Ok(vec![events(5), bookmark(8)]));
    let client = Client::new([a.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Revision(1), true));
    assert_eq!(revision(next(&mut changes).await), 5);
    assert!(matches!(next(&mut changes).await, Some(Ok(WatchItem::Bookmark { revision: 8, .. }))));
    assert!(next(&mut changes).await.is_none());
}

#[tokio::test]
async fn interrupted_worker_listing_restarts_and_is_marked_as_first() {
    let a = Replica::start().await;
    let workers = |n| {
        Ok(v1::WatchEventsResponse { header: header(4), initial: vec![v1::Worker::default(); n], ..Default::default() })
    };
    a.scripts.watch.set(move |request, before| {
        assert!(request.send_initial);
        match before {
            0 => Ok(vec![workers(2), workers(1), Err(Status::unavailable("gone"))]),
            _ => Ok(vec![workers(3), bookmark(4)]),
        }
    });
    let client = Client::new([a.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Workers, false));
    let mut firsts = Vec::new();
    while let Some(Ok(WatchItem::Workers { workers, first })) = next(&mut changes).await {
        firsts.push((workers.len(), first));
    }
    assert_eq!(firsts, [(2, true), (1, false), (3, true)]);
    assert_eq!(changes.token(), Some("t4"));
}

#[tokio::test]
async fn revision_split_across_messages_is_delivered_whole() {
    let a = Replica::start().await;
    let part = |ordinal, more| {
        Ok(v1::WatchEventsResponse {
            header: header(5),
            events: vec![v1::Event { revision: 5, ordinal, ..Default::default() }],
            resume_token: if more { String::new() } else { "t5".into() },
            more,
            ..Default::default()
        })
    };

    a.scripts.watch.set(move |_, calls| match calls {
        // The first stream breaks in the middle of the revision, so the second one resends it from the start.
        0 => Ok(vec![part(0, true), Err(error(Code::Unavailable, "SHUTTING_DOWN", "absent"))]),
        _ => Ok(vec![part(0, true), part(1, true), part(2, false), events(6)]),
    });

    let client = Client::new([a.url()]).unwrap();
    let mut changes = client.watch(options(WatchStart::Revision(5), false));
    match next(&mut changes).await {
        Some(Ok(WatchItem::Events { events, token })) => {
            assert_eq!(events.iter().map(|event| event.ordinal).collect::<Vec<_>>(), [0, 1, 2]);
            assert_eq!(token, "t5");
        }
        other => panic!("expected the whole revision, got {other:?}"),
    }

    assert_eq!(revision(next(&mut changes).await), 6);
    assert_eq!(a.scripts.watch.seen()[1].start_revision, 5, "a watch cannot resume in the middle of a revision");
}
