//! Tests that the writer's queue stays bounded while the disk is stalled, and drains once it recovers.

use std::time::Duration;

use super::new_store;
use super::runtime;
use super::workload::{Model, Op, entry, submit};
use crate::raft::log::LogStore;

/// The size of the entry in each append, in bytes.
const ENTRY_BYTES: u64 = 1 << 20;
/// An append that has not been accepted after this long is assumed to be waiting for room.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);

#[test]
fn appends_block_on_a_full_queue_without_losing_entries() {
    let (_directory, mut store) = new_store();
    runtime().block_on(async {
        store.pause_writer();
        let ops: Vec<Op> = (0..100).map(|index| Op::Append(vec![entry(1, index, ENTRY_BYTES)])).collect();
        let mut flushed = Vec::new();
        while let Ok(receiver) = tokio::time::timeout(BLOCKED_AFTER, submit(&mut store, &ops[flushed.len()])).await {
            flushed.push(receiver.expect("an append is acknowledged"));
        }
        assert!((30..=34).contains(&flushed.len()), "{} MiB are queued for a stalled writer", flushed.len());
        // Requests other than appends are accepted even when the queue is full.
        submit(&mut store, &Op::Committed(crate::raft::types::log_id(1, 3))).await;
        store.resume_writer();
        for op in &ops[flushed.len()..] {
            flushed.push(submit(&mut store, op).await.expect("an append is acknowledged"));
        }
        for receiver in flushed {
            receiver.await.unwrap().unwrap();
        }
        let mut expected = Model::after(&ops);
        expected.committed = Some(crate::raft::types::log_id(1, 3));
        assert_eq!(Model::of(&mut store).await, expected);
    });
}

#[test]
fn closing_the_log_wakes_a_blocked_append() {
    let (_directory, mut store) = new_store();
    runtime().block_on(async {
        store.pause_writer();
        fill(&mut store).await;
        let queue = std::sync::Arc::clone(&store.inner.queue);
        let waits = tokio::spawn(async move { queue.wait_for_room().await });
        drop(store);
        tokio::time::timeout(Duration::from_secs(10), waits).await.expect("the waiting task is released").unwrap();
    });
}

async fn fill(store: &mut LogStore) {
    for index in 0.. {
        let op = Op::Append(vec![entry(1, index, ENTRY_BYTES)]);
        if tokio::time::timeout(BLOCKED_AFTER, submit(store, &op)).await.is_err() {
            return;
        }
    }
}
