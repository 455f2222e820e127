//! The state machine as openraft drives it: committed entries in, answers and events out.
//!
//! Each entry is applied to memory and its caller answered at once; then its events are published and its revision is
//! announced. Its rows go to the database with those of later entries, see `Shared::write_rows`: under load most rows change
//! several times, or come and go, before they are read. Meanwhile further entries are applied. A crash loses nothing: the log
//! still has the entries, and the database says where to go on.
//!
//! What may take long, such as a session of a thousand workers, is done by `run_blocking` (`raft_runtime.rs`): it takes all
//! replicas as long, and while none of them attended to the network each would take the leader for dead. For the same reason a
//! replica that has many entries to catch up with gives its thread back after each few milliseconds.
//!
//! Invariants
//! * Entries are applied in the order of their indices, each once per run of the process.
//! * What replaced a part of the log is on disk before the state may hold it: else a power cut could leave a state that
//!   contradicts its log.
//! * Events are published in revision order, every entry's exactly once, those of blank entries as empty.
//!
//! Never here: a decision, or a clock that one could depend on; `registry::apply` decides.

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
use crate::raft_runtime::run_blocking;

/// Entries applied before they are published: bounds how long callers' reads lag behind their answers.
pub(crate) const APPLY_CHUNK_ENTRIES: usize = 64;
/// Events that take long to be published: each may be a line of the log.
const MANY_EVENTS: usize = 256;
/// After so long other tasks have their turn: a small part of the time between two heartbeats.
const TURN: Duration = Duration::from_millis(5);

/// Applies what is committed.
pub struct StateMachine {
    shared: Arc<Shared>,
    log: LogHandle,
    unpublished: Vec<AppliedEntry>,
    marks: Vec<Mark>,
    /// Writes rows to the database.
    writing: Option<JoinHandle<io::Result<()>>>,
}

impl StateMachine {
    /// The state machine over `shared`, beside `log`.
    pub fn new(shared: Arc<Shared>, log: LogHandle) -> StateMachine {
        StateMachine { shared, log, unpublished: Vec::new(), marks: Vec::new(), writing: None }
    }

    /// Applies one entry to memory. Returns the answers to its commands only if they are awaited here.
    fn step(&mut self, entry: Entry, awaited: bool) -> io::Result<Answer> {
        let id = entry.log_id;
        let (revision, term) = (Revision(id.index), term_of(&id));
        let mut answer = Answer { revision: id.index, term, ..Answer::default() };
        let (mut events, mut ordered, mut executed, mut is_mark, mut small) = (Vec::new(), None, None, false, true);
        let frame = match &entry.payload {
            EntryPayload::Normal(payload) => {
                Some(Frame::decode(payload.bytes()).map_err(|error| unknown(&id, payload, &error))?)
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        let mut hot = self.shared.change();
        let mut record = self.shared.record.lock();
        let last = record.last_applied.as_ref();
        assert!(last.is_none_or(|last| id.index > last.index), "entries are applied in order, each once");
        match (entry.payload, frame) {
            (EntryPayload::Membership(membership), _) => {
                // A joint membership is followed by the one that it leads to.
                if let [voters] = membership.get_joint_config().as_slice() {
                    remuda_registry::apply_membership(&mut hot, voters.iter().copied().map(ReplicaId).collect());
                }
                record.membership = StoredMembership::new(Some(id), membership);
            }
            (EntryPayload::Normal(payload), Some(mut frame)) => {
                let asked = frame.requests.len();
                if failpoint::fails("state.apply.corrupt") {
                    frame.requests.push(defect(self.shared.identity.replica));
                }
                small = frame.requests.iter().all(|request| request.command.is_small());
                let mut apply = || remuda_registry::apply(&mut hot, revision, term, &frame);
                let mut applied = if small { apply() } else { run_blocking(apply) };
                applied.results.truncate(asked);
                is_mark = applied.mark;
                if awaited {
                    answer.results.clone_from(&applied.results);
                    answer.repeated.clone_from(&applied.repeated);
                }
                events = applied.events;
                let (results, repeated, ends) = (applied.results, applied.repeated, applied.ends);
                let bytes = payload.bytes().clone();
                (ordered, executed) =
                    (Some(frame), Some(Arc::new(EntryCommands { frame: bytes, results, repeated, ends })));
            }
            (EntryPayload::Blank | EntryPayload::Normal(_), _) => {}
        }
        record.last_applied = Some(id);
        let of_each_entry = self.shared.entry_digests.load(Ordering::Relaxed);
        let digest = (is_mark || of_each_entry).then(|| {
            let mut settle = || {
                hot.settle_digest();
                hot.digest()
            };
            // A mark alone has to settle all that changed since rows were written last.
            if small && of_each_entry { settle() } else { run_blocking(settle) }
        });
        if let Some(digest) = digest.filter(|_| is_mark) {
            self.marks.push(Mark { revision, digest });
        }
        let log_time = hot.log_time();
        drop((record, hot));
        let (events, again) = (events.into(), id.index <= self.log.committed_at_open());
        let frame = ordered;
        self.unpublished.push(AppliedEntry { revision, term, log_time, digest, events, frame, executed, again });
        Ok(answer)
    }

    /// Announces what was applied since the last call.
    fn publish(&mut self) {
        let Some(last) = self.unpublished.last() else { return };
        let applied = Applied { revision: last.revision, term: last.term };
        let events: usize = self.unpublished.iter().map(|published| published.events.len()).sum();
        let (unpublished, sink) = (self.unpublished.drain(..), &self.shared.sink);
        let publish = || unpublished.for_each(|published| sink.published(published));
        if events < MANY_EVENTS {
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

    /// Has what has gathered written to the database, if it is time. The last write must have ended by then: so a disk that hangs
    /// is noticed as the stall of this state machine, and changes do not gather without bound.
    async fn write_rows(&mut self) -> io::Result<()> {
        let is_due = self.shared.rows_are_due();
        if let Some(writing) = self.writing.take_if(|writing| is_due || writing.is_finished()) {
            writing.await.map_err(io::Error::other)??;
        }
        if is_due {
            let (shared, (taken, are_taken)) = (Arc::clone(&self.shared), oneshot::channel());
            let write = move || shared.write_rows_and(|| drop(taken));
            self.writing = Some(tokio::task::spawn_blocking(write));
            // Until then it would be time again after the next entry.
            let _: Result<(), RecvError> = are_taken.await;
        }
        Ok(())
    }
}

/// For tests: makes a row that no other replica has, as a defect of apply would.
fn defect(replica: u64) -> Request {
    let pool = PoolId::from(format!("only-on-{replica}"));
    Request::unmarked(Command::CreatePool { pool, spec: Box::default(), actor: "a defect".into() })
}

fn unknown(id: &LogId, payload: &Payload, error: &remuda_registry::frame::FrameError) -> io::Error {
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
        // What these entries replaced was truncated before they were appended. RocksDB may flush the state at any moment.
        self.log.truncations_synced().await?;
        let mut turn = Instant::now();
        while let Some((entry, responder)) = entries.try_next().await? {
            let answer = self.step(entry, responder.is_some())?;
            if let Some(responder) = responder {
                responder.send(answer);
            }
            let over = turn.elapsed() >= TURN;
            if over || self.unpublished.len() >= APPLY_CHUNK_ENTRIES {
                self.publish();
            }
            if over {
                self.write_rows().await?;
                tokio::task::yield_now().await;
                turn = Instant::now();
            }
        }
        self.publish();
        self.write_rows().await
    }

    /// Below the disk reserve no snapshot is begun by policy: it would need space to free space, and a failed one ends the
    /// replica. The log grows meanwhile. openraft counts a refused one as built, so the guard has it made up for.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let needed = self.shared.snapshot_needed.swap(false, Ordering::Relaxed);
        if !force && !needed && self.shared.disk_is_low.load(Ordering::Relaxed) {
            self.shared.snapshot_refused.store(true, Ordering::Relaxed);
            return None;
        }
        Some(Builder::new(Arc::clone(&self.shared)))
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
