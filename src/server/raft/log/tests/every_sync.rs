//! Lets the power fail before every sync of a log that runs with its real threads, from its creation to its shutdown.

use std::fs;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::damage::wait_written;
use super::workload::{Model, Op, entry, run, script, submit};
use super::{identity, open, runtime};
use crate::raft::log::{LogStore, Problem};
use crate::raft::simulation::power::{Image, Loss, Volume};
use crate::raft::types::{log_id, term_of};

/// Returns a script whose entries often fill a half of the journal, and sometimes do not fit into it.
fn script_with_large_entries(seed: u64) -> Vec<Op> {
    let mut ops = script(seed, 40);
    for (number, op) in ops.iter_mut().enumerate() {
        if let Op::Append(entries) = op {
            let id = entries[0].log_id;
            entries[0] = entry(term_of(&id), id.index, if number % 9 == 8 { 5_000 } else { 1_000 });
        }
    }
    ops
}

/// Runs `ops` on a new log. Returns the images of its disk, each with the numbers of requests that it may hold.
fn record_images(ops: &[Op], losses: &[Loss]) -> Vec<(Image, RangeInclusive<usize>)> {
    let directory = tempfile::tempdir().unwrap();
    let volume = Volume::new(directory.path());
    LogStore::create(directory.path(), identity()).unwrap();
    volume.record_images(losses);
    let mut store = open(directory.path()).unwrap();

    let mut images = Vec::new();
    let mut durable = 0;
    for (index, op) in ops.iter().enumerate() {
        runtime().block_on(async {
            if let Some(flushed) = submit(&mut store, op).await {
                flushed.await.unwrap().unwrap();
            }
            wait_written(&store);
            store.handle().truncations_synced().await.unwrap();
        });

        images.extend(volume.take_images().into_iter().map(|image| (image, durable..=index + 1)));
        if matches!(op, Op::Append(_) | Op::Vote(_) | Op::Truncate(_)) {
            durable = index + 1;
        }
    }

    drop(store);
    images.extend(volume.take_images().into_iter().map(|image| (image, durable..=ops.len())));
    images.push((volume.image(Loss::Everything), ops.len()..=ops.len()));
    images
}

/// Opens the log in `image`, and checks that it holds an allowed number of `ops`. Returns what further power failures
/// would leave during that recovery and after it.
fn check_image(image: &Image, ops: &[Op], allowed: &RangeInclusive<usize>, losses: &[Loss]) -> Vec<Image> {
    let directory = tempfile::tempdir().unwrap();
    image.write_to(directory.path());
    let volume = Volume::new(directory.path());
    volume.record_images(losses);

    let mut store = open(directory.path()).unwrap_or_else(|error| panic!("{error}: {}", image.describe()));
    let found = runtime().block_on(Model::of(&mut store));
    let is_allowed = allowed.clone().any(|count| Model::after(&ops[..count]) == found);
    assert!(is_allowed, "the log ends at {:?} after {allowed:?} requests: {}", found.last(), image.describe());

    let mut images = volume.take_images();
    images.extend(losses.iter().map(|loss| volume.image(*loss)));
    images
}

#[test]
fn power_failure_before_any_sync_loses_nothing_acknowledged() {
    let ops = script_with_large_entries(3);
    assert!(ops.iter().any(|op| matches!(op, Op::Truncate(_))) && ops.iter().any(|op| matches!(op, Op::Purge(_))));

    let mut images = record_images(&ops, &[Loss::Everything, Loss::EverythingExcept("seal"), Loss::Random(1)]);
    images.dedup();
    for (number, (image, allowed)) in images.iter().enumerate() {
        // The power sometimes fails a second time, while the log is recovered.
        let losses = if number % 31 == 30 { &[Loss::Everything][..] } else { &[] };
        for second_image in check_image(image, &ops, allowed, losses) {
            check_image(&second_image, &ops, allowed, &[]);
        }
    }
}

/// Returns the content of the log in `image`, after deleting its journal unless `keeps_journal` is set.
fn content_of(image: &Image, keeps_journal: bool) -> Result<Model, Problem> {
    let directory = tempfile::tempdir().unwrap();
    image.write_to(directory.path());
    if !keeps_journal {
        fs::remove_file(directory.path().join("journal")).unwrap();
    }

    let mut store = open(directory.path()).map_err(|error| error.problem)?;
    Ok(runtime().block_on(Model::of(&mut store)))
}

/// Runs `ops` on a new log, and then waits until `condition` holds for what a power failure would leave.
fn wait_until_durable(ops: &[Op], what: &str, condition: impl Fn(&Image) -> bool) {
    let directory = tempfile::tempdir().unwrap();
    let volume = Volume::new(directory.path());
    LogStore::create(directory.path(), identity()).unwrap();
    let mut store = open(directory.path()).unwrap();
    for op in ops {
        runtime().block_on(run(&mut store, std::slice::from_ref(op), |_| {}));
    }

    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition(&volume.image(Loss::Everything)) {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn append(index: u64, bytes: u64) -> Op {
    Op::Append(vec![entry(1, index, bytes)])
}

/// A rollback to release 23df20b, which has no journal, needs this.
#[test]
fn closed_log_is_complete_without_its_journal() {
    let ops = script_with_large_entries(4);
    let (image, _) = record_images(&ops, &[]).pop().unwrap();
    assert_eq!(content_of(&image, false).unwrap(), Model::after(&ops));
}

#[test]
fn seal_reveals_lost_batches_even_after_a_power_failure() {
    wait_until_durable(&[append(0, 9)], "the seal counts the batch", |image| {
        matches!(content_of(image, false), Err(Problem::BatchesLost { .. }))
    });
}

/// A power failure can leave a gap between two of RocksDB's write-ahead logs. The journal can only fill it if RocksDB
/// has no later batch than the journal.
#[test]
fn batch_is_durable_before_rocksdb_gets_a_later_one() {
    let ops = [append(0, 9), append(1, 9), Op::Purge(log_id(1, 0))];
    wait_until_durable(&ops, "the journal has a batch that nobody waits for", |image| {
        content_of(image, true).unwrap() == Model::after(&ops)
    });

    // This entry bypasses the journal, so RocksDB itself must have synced the earlier ones.
    let ops = [append(0, 9), append(1, 9), append(2, 5_000)];
    let mut images = record_images(&ops, &[Loss::Everything]).into_iter().filter(|(_, allowed)| *allowed == (2..=3));
    assert!(images.any(|(image, _)| content_of(&image, false).ok() == Some(Model::after(&ops[..2]))));
}
