//! The state machine that openraft drives. It applies committed entries and produces results and events. All decisions
//! are made by `registry::apply`, and none may depend on this replica's clock.
//!
//! Each entry is applied in memory and its caller gets the result immediately. Its events are then published and its
//! revision is announced. Its rows are written to the database later, together with those of other entries (see
//! `Shared::write_rows`), because under load most rows change several times or are deleted before they are read. More
//! entries are applied during that write. A crash loses nothing, because the log still has the entries and the database
//! records where to resume.
//!
//! Slow work, such as opening a session with a thousand workers, runs in `run_blocking` (`raft_runtime.rs`). It takes
//! equally long on all replicas, and if none of them served the network meanwhile, each would conclude that the leader
//! is dead. For the same reason, a replica that is catching up yields its thread every few milliseconds.
//!
//! # Invariants
//! * Entries are applied in index order, each once per run of the process.
//! * A log truncation is on disk before the entries that replace the truncated ones are applied. Otherwise a power
//!   failure could leave a state that contradicts its log.
//! * Each entry's events are published exactly once, in revision order. Blank entries are published with no events.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use remuda_registry::{Command, Frame, PoolId, ReplicaId, Request, Revision};
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::task::JoinHandle;

use super::checkpoint::Builder;
use super::install;
use super::manifest::SnapshotDir;
use super::shared::{Applied, Mark, Shared};
use crate::failpoint;
use crate::raft::log::LogHandle;
use crate::raft::types::{Answer, Entry, LogId, Payload, SnapshotMeta, StoredMembership, TypeConfig, term_of};
use crate::raft::view::{AppliedEntry, EntryCommands};
use crate::raft_runtime::{run_blocking, spawn_blocking};

/// The maximum number of log entries to apply before making them visible to readers and watchers. This limits how far
/// reads can lag behind the results that callers have received.
pub(crate) const MAX_UNPUBLISHED_ENTRIES: usize = 64;
/// The number of events from which notifying the subscribers of applied entries is run as blocking work, so that it
/// does not stall Raft's other tasks. Each event may write a log line.
const BLOCKING_PUBLISH_MIN_EVENTS: usize = 256;
/// How long to apply entries before yielding to other tasks. It is a small fraction of the heartbeat interval.
const YIELD_INTERVAL: Duration = Duration::from_millis(5);

/// The Raft state machine, which applies committed entries to the registry.
pub struct StateMachine {
    shared: Arc<Shared>,
    log: LogHandle,
    unpublished: Vec<AppliedEntry>,
    marks: Vec<Mark>,
    /// The background task that is writing rows to the database, if any.
    writing: Option<JoinHandle<io::Result<()>>>,
}

impl StateMachine {
    /// Creates a state machine that applies the entries of `log` to `shared`.
    pub fn new(shared: Arc<Shared>, log: LogHandle) -> StateMachine {
        StateMachine { shared, log, unpublished: Vec::new(), marks: Vec::new(), writing: None }
    }

    /// Applies one log entry to the in-memory state. `awaited` says whether a caller is waiting for the results of the
    /// entry's commands. If not, they are left out of the return value.
    fn apply_entry(&mut self, entry: Entry, awaited: bool) -> io::Result<Answer> {
        let id = entry.log_id;
        let revision = Revision(id.index);
        let term = term_of(&id);
        let mut answer = Answer { revision: id.index, term, ..Answer::default() };
        let mut events = Vec::new();
        let mut decoded_frame = None;
        let mut executed = None;
        let mut is_mark = false;
        let mut is_small = true;

        let frame = match &entry.payload {
            EntryPayload::Normal(payload) => {
                Some(Frame::decode(payload.bytes()).map_err(|error| undecodable_entry_error(&id, payload, &error))?)
            }
            EntryPayload::Membership(membership) if membership.get_joint_config().len() > 1 => {
                // The joint membership is committed, and the leader has not yet proposed the final one.
                failpoint::hit("members.joint");
                None
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };

        let mut registry = self.shared.lock_for_write();
        let mut record = self.shared.record.lock();
        let last = record.last_applied.as_ref();
        assert!(last.is_none_or(|last| id.index > last.index), "entries are applied in order, each once");

        match (entry.payload, frame) {
            (EntryPayload::Membership(membership), _) => {
                // Skip a joint membership, because the final membership always follows it.
                if let [voters] = membership.get_joint_config().as_slice() {
                    remuda_registry::apply_membership(&mut registry, voters.iter().copied().map(ReplicaId).collect());
                }
                record.membership = StoredMembership::new(Some(id), membership);
            }
            (EntryPayload::Normal(payload), Some(mut frame)) => {
                let asked = frame.requests.len();
                if failpoint::fails("state.apply.corrupt") {
                    frame.requests.push(diverging_request(self.shared.identity.replica));
                }

                is_small = registry.applies_quickly(&frame);
                let mut apply = || remuda_registry::apply(&mut registry, revision, term, &frame);
                let mut applied = if is_small { apply() } else { run_blocking(apply) };
                applied.results.truncate(asked);

                is_mark = applied.mark;
                if awaited {
                    answer.results.clone_from(&applied.results);
                    answer.repeated.clone_from(&applied.repeated);
                }
                events = applied.events;
                let results = applied.results;
                let repeated = applied.repeated;
                let ends = applied.ends;
                let bytes = payload.bytes().clone();
                (decoded_frame, executed) =
                    (Some(frame), Some(Arc::new(EntryCommands { frame: bytes, results, repeated, ends })));
            }
            (EntryPayload::Blank | EntryPayload::Normal(_), _) => {}
        }
        record.last_applied = Some(id);

        let digest_every_entry = self.shared.entry_digests.load(Ordering::Relaxed);
        let digest = (is_mark || digest_every_entry).then(|| {
            let mut settle = || {
                registry.settle_digest();
                registry.digest()
            };
            // Without per-entry digests, a mark has to hash everything that changed since rows were last written, which
            // may be slow.
            if is_small && digest_every_entry { settle() } else { run_blocking(settle) }
        });
        if let Some(digest) = digest.filter(|_| is_mark) {
            self.marks.push(Mark { revision, digest });
        }

        let log_time = registry.log_time();
        drop((record, registry));
        let events = events.into();
        let again = id.index <= self.log.committed_at_open();
        let frame = decoded_frame;
        self.unpublished.push(AppliedEntry { revision, term, log_time, digest, events, frame, executed, again });
        Ok(answer)
    }

    /// Notifies readers and event subscribers of the log entries that were applied since the last call.
    fn publish(&mut self) {
        let Some(last) = self.unpublished.last() else { return };
        let applied = Applied { revision: last.revision, term: last.term };
        let events: usize = self.unpublished.iter().map(|published| published.events.len()).sum();
        let unpublished = self.unpublished.drain(..);
        let sink = &self.shared.sink;
        let publish = || unpublished.for_each(|published| sink.published(published));
        if events < BLOCKING_PUBLISH_MIN_EVENTS {
            publish()
        } else {
            run_blocking(publish)
        }
        self.shared.applied.send_replace(applied);
        for mark in self.marks.drain(..) {
            // The receiver is gone while the replica stops.
            let _ = self.shared.marks.send(mark);
        }
    }

    /// Starts writing the buffered state changes to the database in the background, if enough of them have accumulated
    /// or the write interval has passed.
    ///
    /// It first waits for the previous write to finish. A hung disk therefore shows up as a stalled state machine, and
    /// changes cannot accumulate without bound.
    async fn write_rows(&mut self) -> io::Result<()> {
        let is_due = self.shared.should_write_rows();
        if let Some(writing) = self.writing.take_if(|writing| is_due || writing.is_finished()) {
            writing.await.map_err(io::Error::other)??;
        }
        if is_due {
            let shared = Arc::clone(&self.shared);
            let (taken, are_taken) = oneshot::channel();
            let write = move || shared.write_rows_with_callback(|| drop(taken));
            self.writing = Some(spawn_blocking(write));
            // Wait until the changes have been taken, or another write would be due after the next entry.
            let _: Result<(), RecvError> = are_taken.await;
        }
        Ok(())
    }
}

/// Returns a request that creates a pool only on this replica. Tests use it to simulate a bug that makes the state
/// diverge.
fn diverging_request(replica: u64) -> Request {
    let pool = PoolId::from(format!("only-on-{replica}"));
    Request::unmarked(Command::CreatePool { pool, spec: Box::default(), actor: "a defect".into() })
}

fn undecodable_entry_error(id: &LogId, payload: &Payload, error: &remuda_registry::frame::FrameError) -> io::Error {
    let text =
        format!("this version of remuda does not understand log entry {id} ({payload}) and stops before it: {error}");
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotDir;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let record = self.shared.record.lock();
        Ok((record.last_applied, record.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // RocksDB may flush the state at any time, so any truncation that preceded these entries must be on disk first.
        self.log.truncations_synced().await?;

        let mut last_yield = Instant::now();
        while let Some((entry, responder)) = entries.try_next().await? {
            let answer = self.apply_entry(entry, responder.is_some())?;
            if let Some(responder) = responder {
                responder.send(answer);
            }

            let should_yield = last_yield.elapsed() >= YIELD_INTERVAL;
            if should_yield || self.unpublished.len() >= MAX_UNPUBLISHED_ENTRIES {
                self.publish();
            }
            if should_yield {
                self.write_rows().await?;
                tokio::task::yield_now().await;
                last_yield = Instant::now();
            }
        }

        self.publish();
        self.write_rows().await
    }

    /// Returns a snapshot builder, or `None` if the snapshot would fill the disk and `force` is not set. Skipping is
    /// safer than trying, because a failed build stops the replica. The task that trims the log requests the snapshot
    /// again later.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let has_room = self.shared.has_room_for(run_blocking(|| self.shared.unflushed_bytes()));
        (force || has_room).then(|| Builder::new(Arc::clone(&self.shared)))
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder::new(Arc::clone(&self.shared))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotDir) -> Result<(), io::Error> {
        self.log.truncations_synced().await?;
        install::install(&self.shared, meta, snapshot).await?;
        self.unpublished.clear();
        self.marks.clear();
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::alias::SnapshotOf<TypeConfig, SnapshotDir>>, io::Error> {
        let newest = self.shared.newest.lock().clone();
        Ok(newest.map(|snapshot| openraft::alias::SnapshotOf::<TypeConfig, SnapshotDir> {
            meta: snapshot.meta().clone(),
            snapshot,
        }))
    }
}
