//! Tests both ends of a paced connection.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

async fn run_other_tasks() {
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
}

fn linked_ends() -> (FrameLink, FrameLink) {
    let (to_second, from_first) = FrameLink::queue();
    let (to_first, from_second) = FrameLink::queue();
    (FrameLink::new(from_second, to_second), FrameLink::new(from_first, to_first))
}

#[tokio::test]
async fn stalled_reader_stops_the_writer_and_loses_nothing() {
    for chunk_bytes in [7, 100_000] {
        let (first, second) = linked_ends();
        let mut writer = first.into_connection();
        let mut reader = second.into_connection();
        let payload: Vec<u8> = (0..=250).cycle().take(chunk_bytes * 100).collect();
        let sent = payload.clone();
        let writing = tokio::spawn(async move {
            for chunk in sent.chunks(chunk_bytes) {
                writer.write_all(chunk).await.unwrap();
            }
            writer.shutdown().await.unwrap();
        });

        run_other_tasks().await;
        assert!(!writing.is_finished());
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.unwrap();

        assert!(received == payload);
        writing.await.unwrap();
    }
}

#[tokio::test]
async fn silent_end_is_noticed() {
    let (first, mut second) = linked_ends();
    let (clock, mut ticks) = mpsc::unbounded_channel();
    let mut connection = first.connect(stream::poll_fn(move |cx| ticks.poll_recv(cx)).boxed());

    for _ in 0..3 {
        second.outgoing.send(Frame { data: Bytes::new(), consumed: 0 }).await.unwrap();
        run_other_tasks().await;
        for _ in 0..MAX_SILENT_INTERVALS {
            clock.send(()).unwrap();
            assert!(second.incoming.next().await.is_some());
        }
    }

    clock.send(()).unwrap();
    assert!(second.incoming.next().await.is_none());
    assert_eq!(connection.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn end_that_ignores_the_window_is_disconnected() {
    let (first, second) = linked_ends();
    let _unread = first.into_connection();

    let mut accepted = 0;
    while second.outgoing.send(Frame { data: Bytes::from_static(b"x"), consumed: u64::MAX }).await.is_ok() {
        accepted += 1;
        assert!(accepted <= MAX_UNCONSUMED_FRAMES + QUEUED_FRAMES + 1);
    }
}
