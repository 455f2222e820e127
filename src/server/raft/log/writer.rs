//! The single thread that writes the Raft log.
//!
//! It takes all queued requests, writes them as one batch, syncs once if any caller is waiting for the disk, and then
//! completes the callbacks. Callbacks complete newest first, because openraft keeps only the highest, which makes the
//! older ones free.
//!
//! ```text
//! queue ──drain──> draft ──> write ──> sync ──> callbacks ──> seal
//!                                                   └── later ──> RocksDB ──> tail evicts
//! ```
//!
//! A failed write or sync leaves the disk in an unknown state, and Linux may report success for a retry even though the
//! pages were dropped. The process therefore aborts instead of retrying, and the log is verified when it is next
//! opened.
//!
//! # Invariants
//! * A callback completes only after its data has been written and synced.
//! * Requests are written in queue order, so a vote is on disk before the entries that follow it.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use rocksdb::{DB, WriteBatch};

use super::LogMetrics;
use super::chain::{BatchBuilder, Chain};
use super::disk::{LogStorage, WriteLocation};
use super::queue::{CompletionSender, PendingWrites, Queue, Request};
use super::row;
use super::seal::SealWriter;
use super::tail::Tail;
use crate::failpoint;
use crate::raft::types::IoFlushed;

mod limits {
    /// The maximum number of requests in one batch. It is far more than 64 clients submit during one sync, yet keeps
    /// the callback loop short.
    pub(super) const MAX_BATCH_REQUESTS: usize = 4096;
    /// The maximum size of the entries in one write batch, in bytes. They are stored in one database row, which a
    /// reader must decode as a whole.
    pub(super) const MAX_BATCH_BYTES: usize = 4 << 20;
}

/// The state of the log's writer thread.
pub(super) struct Writer {
    pub(super) db: Arc<DB>,
    pub(super) disk: LogStorage,
    pub(super) chain: Chain,
    pub(super) queue: Arc<Queue>,
    pub(super) tail: Arc<parking_lot::RwLock<Tail>>,
    pub(super) sealer: Arc<SealWriter>,
    pub(super) metrics: LogMetrics,
    /// The newest entry that must stay cached because it is not in RocksDB yet.
    pub(super) unevicted: Option<AppendedEntry>,
}

#[derive(Clone, Copy)]
pub(super) struct AppendedEntry {
    index: u64,
    /// The number of log truncations before the entry was appended, which shows whether the index is still valid.
    generation: u64,
}

/// A summary of one batch's contents, with the callbacks that are waiting for it.
#[derive(Default)]
struct BatchSummary {
    flushed: Vec<IoFlushed>,
    done: Vec<CompletionSender>,
    appended: Option<AppendedEntry>,
    entries: u64,
    commands: u64,
    bytes: u64,
    vote: bool,
    committed: bool,
    truncate: bool,
    purge: bool,
}

impl BatchSummary {
    fn needs_sync(&self) -> bool {
        // Truncations are synced too, so that the state never gets ahead of them on disk. See
        // `LogHandle::truncations_synced`.
        !self.flushed.is_empty() || !self.done.is_empty() || self.truncate
    }
}

impl Writer {
    /// Starts two threads: one writes the log, and the other syncs the seal file, which records the last synced batch.
    pub(super) fn start(self) -> io::Result<Vec<JoinHandle<()>>> {
        #[cfg(test)]
        if crate::raft::simulation::is_running() {
            self.run_on_simulated_disk();
            return Ok(Vec::new());
        }

        let sealer = Arc::clone(&self.sealer);
        let sync_seal = move || {
            if let Err(error) = sealer.run() {
                abort("cannot sync the Raft log's seal file", &error);
            }
        };

        // If the writer fails to start, the seal thread stays idle until the process exits.
        let named = |name: &str| thread::Builder::new().name(name.to_owned());
        Ok(vec![named("log-seal").spawn(sync_seal)?, named("log-writer").spawn(|| self.run())?])
    }

    /// Runs the writer thread until the queue is closed and empty.
    fn run(mut self) {
        while let Some(taken) = self.take_requests() {
            self.process(taken);
        }

        if let Err(error) = self.disk.close() {
            abort("cannot sync the Raft log to disk", &error);
        }
        self.sealer.close();
    }

    /// Runs the log writer as an async task instead of a thread, for simulation tests. Each batch is written only after
    /// a simulated disk sync has completed.
    #[cfg(test)]
    fn run_on_simulated_disk(self) {
        let queue = Arc::clone(&self.queue);
        *queue.simulated_writer.lock() = Some(self);
        tokio::spawn(async move {
            loop {
                queue.wait_for_requests().await;
                let Some(taken) = queue.simulated_writer.lock().as_ref().and_then(Self::take_requests) else { return };
                crate::raft::simulation::disk::sync().await;
                if let Some(writer) = queue.simulated_writer.lock().as_mut() {
                    writer.process(taken);
                }
            }
        });
    }

    fn take_requests(&self) -> Option<PendingWrites> {
        self.queue.take(limits::MAX_BATCH_REQUESTS, limits::MAX_BATCH_BYTES, self.disk.flush_deadline())
    }

    fn process(&mut self, taken: PendingWrites) {
        let count = taken.requests.len();
        if count > 0 || taken.committed.is_some() {
            self.write_batch(taken);
        }
        if self.disk.flush_deadline().is_some_and(|due| due <= Instant::now()) {
            self.flush_to_rocksdb();
        }

        self.queue.finish(count);
        self.metrics.queued.dec_by(count as i64);
    }

    fn write_batch(&mut self, PendingWrites { requests, committed }: PendingWrites) {
        if requests.iter().any(|request| matches!(request, Request::Truncate(_))) {
            // A truncation reads the group that it splits from RocksDB, so flush first.
            self.flush_to_rocksdb();
        }

        let mut load = BatchSummary::default();
        let mut draft = BatchBuilder::new(&mut self.chain, &self.db);
        for request in requests {
            add_request(request, &mut draft, &mut load);
        }
        if let Some(committed) = committed {
            draft.put(row::COMMITTED_KEY, &row::encode_committed(committed.as_ref()));
            load.committed = true;
        }
        let batch = draft.finish();
        let number = self.chain.head.number;

        hit_failpoints_before_write(&load);
        let written = self.write(number, batch);
        hit_failpoints_after_write(&load);

        let needs_sync = load.needs_sync() || matches!(written, WriteLocation::Rows);
        if needs_sync {
            self.sync(&written, &load);
            hit_failpoints_after_sync(&load);
        }

        let appended = load.appended;
        let has_unsynced = !load.needs_sync();
        complete_callbacks(load);
        if needs_sync && let Err(error) = self.sealer.publish(number) {
            abort("cannot write the Raft log's seal file", &error);
        }

        self.unevicted = appended.or(self.unevicted);
        match written {
            WriteLocation::Journal(batch) => self.disk.buffer_batch(&batch, has_unsynced),
            WriteLocation::Rows => self.evict_written_entries(),
        }
    }

    /// Writes the buffered batches to RocksDB, where readers can find them, and evicts their entries from the in-memory
    /// cache if it is too large.
    fn flush_to_rocksdb(&mut self) {
        failpoint::hit("log.rows.before_write");
        if let Err(error) = self.disk.flush_to_rocksdb() {
            abort("cannot write to the Raft log", &error);
        }
        self.evict_written_entries();
    }

    fn evict_written_entries(&mut self) {
        let Some(AppendedEntry { index, generation }) = self.unevicted.take() else { return };
        let mut tail = self.tail.write();
        if tail.generation() == generation {
            tail.evict(index);
        }
    }

    fn write(&mut self, number: u64, batch: WriteBatch) -> WriteLocation {
        let started = Instant::now();
        // Writing and syncing are separate calls, so that a test can crash the process between them.
        let result = if failpoint::fails("log.write") {
            Err(io::Error::other("failpoint log.write"))
        } else {
            self.disk.write(number, batch)
        };
        let written = result.unwrap_or_else(|error| abort("cannot write to the Raft log", &error));
        self.metrics.batches.inc();
        self.metrics.write_seconds.observe(started.elapsed().as_secs_f64());
        written
    }

    fn sync(&self, written: &WriteLocation, summary: &BatchSummary) {
        let started = Instant::now();
        let result = if failpoint::fails("log.sync") {
            Err(io::Error::other("failpoint log.sync"))
        } else {
            self.disk.sync(written)
        };
        if let Err(error) = result {
            abort("cannot sync the Raft log to disk", &error);
        }
        let metrics = &self.metrics;
        metrics.sync_seconds.observe(started.elapsed().as_secs_f64());
        metrics.syncs.inc();
        if summary.entries > 0 {
            metrics.entries.inc_by(summary.entries);
            metrics.commands.inc_by(summary.commands);
            metrics.bytes.inc_by(summary.bytes);
            metrics.entries_per_sync.observe(summary.entries as f64);
            metrics.commands_per_sync.observe(summary.commands as f64);
        }
    }
}

/// Adds `request` to the write batch that is being built, and records its contents and callbacks in `summary`.
fn add_request(request: Request, builder: &mut BatchBuilder<'_>, summary: &mut BatchSummary) {
    match request {
        Request::Append { entries, commands, generation, flushed } => {
            summary.entries += entries.len() as u64;
            summary.commands += commands;
            summary.bytes += entries.size() as u64;
            summary.appended =
                entries.last().map(|id| AppendedEntry { index: id.index, generation }).or(summary.appended);
            summary.flushed.push(flushed);
            builder.append(entries);
        }
        Request::Vote { vote, done } => {
            builder.put_vote(&row::encode_vote(&vote));
            summary.done.push(done);
            summary.vote = true;
        }
        Request::Truncate(last) => {
            summary.truncate = true;
            if let Err(error) = builder.truncate(last) {
                abort("cannot read the end of the Raft log in order to truncate it", &error);
            }
        }
        Request::Purge(upto) => {
            summary.purge = true;
            builder.purge(upto);
        }
        Request::Sync(done) => summary.done.push(done),
    }
}

fn complete_callbacks(summary: BatchSummary) {
    let append = !summary.flushed.is_empty();
    for flushed in summary.flushed.into_iter().rev() {
        flushed.io_completed(Ok(()));
    }
    for done in summary.done.into_iter().rev() {
        // The send fails only if the caller has stopped waiting. The row has been written regardless.
        let _ = done.send(Ok(()));
    }
    if append {
        failpoint::hit("log.append.after_callbacks");
    }
}

fn hit_failpoints_before_write(summary: &BatchSummary) {
    if !summary.flushed.is_empty() {
        failpoint::hit("log.append.before_write");
    }
    if summary.vote {
        failpoint::hit("log.vote.before_write");
    }
    if summary.truncate {
        failpoint::hit("log.truncate.before_write");
    }
    if summary.purge {
        failpoint::hit("log.purge.before_write");
    }
}

fn hit_failpoints_after_write(summary: &BatchSummary) {
    if !summary.flushed.is_empty() {
        failpoint::hit("log.append.after_write");
    }
    if summary.vote {
        failpoint::hit("log.vote.after_write");
    }
    if summary.truncate {
        failpoint::hit("log.truncate.after_write");
    }
    if summary.purge {
        failpoint::hit("log.purge.after_write");
    }
    if summary.committed {
        failpoint::hit("log.committed.after_write");
    }
}

fn hit_failpoints_after_sync(summary: &BatchSummary) {
    if !summary.flushed.is_empty() {
        failpoint::hit("log.append.after_sync");
    }
    if summary.vote {
        failpoint::hit("log.vote.after_sync");
    }
}

/// Logs the error and aborts the process. The state of the disk is unknown, so no further write may be acknowledged.
pub(super) fn abort(what: &str, error: &dyn Display) -> ! {
    tracing::error!(%error, "{what}: this replica stops");
    remuda_daemon::log::abort()
}
