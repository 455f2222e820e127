//! Generates scripts of log requests, and models the content that they should produce.
//!
//! Requests take effect in order, and a batch contains only whole requests. After any crash, the log must therefore
//! match the model after some number of requests, at least as many as were acknowledged and at most as many as were
//! submitted.

use std::collections::BTreeMap;

use openraft::RaftLogReader;
use openraft::alias::OneshotReceiverOf;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use crate::raft::log::LogStore;
use crate::raft::types::{Entry, EntryPayload, LogId, Payload, TypeConfig, Vote, log_id, term_of};

/// One request to the log.
#[derive(Debug, Clone)]
pub(super) enum Op {
    Append(Vec<Entry>),
    Vote(Vote),
    Committed(LogId),
    Truncate(LogId),
    Purge(LogId),
}

/// The logical content of a log.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Model {
    pub(super) entries: BTreeMap<u64, Entry>,
    pub(super) purged: Option<LogId>,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
}

impl Model {
    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entries) => self.entries.extend(entries.iter().map(|entry| (entry.log_id.index, entry.clone()))),
            Op::Vote(vote) => self.vote = Some(*vote),
            Op::Committed(id) => self.committed = Some(*id),
            Op::Truncate(keep) => self.entries.retain(|index, _| *index <= keep.index),
            Op::Purge(upto) => {
                self.entries.retain(|index, _| *index > upto.index);
                self.purged = Some(*upto);
            }
        }
    }

    /// Returns the expected content after `ops`.
    pub(super) fn after(ops: &[Op]) -> Model {
        let mut model = Model::default();
        ops.iter().for_each(|op| model.apply(op));
        model
    }

    /// Reads the actual content of `store`.
    pub(super) async fn of(store: &mut LogStore) -> Model {
        let state = store.get_log_state().await.unwrap();
        let mut reader = store.get_log_reader().await;
        let entries = reader.try_get_log_entries(..).await.unwrap();
        let model = Model {
            entries: entries.into_iter().map(|entry| (entry.log_id.index, entry)).collect(),
            purged: state.last_purged_log_id,
            vote: reader.read_vote().await.unwrap(),
            committed: store.read_committed().await.unwrap(),
        };
        assert_eq!(state.last_log_id, model.last(), "the log's state must agree with its entries");
        model
    }
}

/// A small random number generator (SplitMix64). The same seed produces the same script in the parent and the child.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % n
    }
}

/// Generates `count` realistic requests. Most are appends, mixed with votes for new terms, truncations of uncommitted
/// entries, and purges, some of which go past the end of the log as after a snapshot.
pub(super) fn script(seed: u64, count: usize) -> Vec<Op> {
    let mut rng = SplitMix64(seed);
    let mut model = Model::default();
    let mut term = 1;
    let mut ops = Vec::new();

    while ops.len() < count {
        let op = match rng.below(12) {
            0 => {
                term += 1;
                Op::Vote(Vote::new(term, 1 + rng.below(3)))
            }
            1 | 2 => match (model.last(), model.committed) {
                (Some(last), committed) if committed != Some(last) => Op::Committed(last),
                _ => continue,
            },
            3 => match (model.last(), model.committed) {
                (Some(last), Some(committed)) if committed.index < last.index => {
                    let keep = committed.index + rng.below(last.index - committed.index);
                    let Some(entry) = model.entries.get(&keep) else { continue };
                    Op::Truncate(entry.log_id)
                }
                _ => continue,
            },
            4 => match model.committed.and_then(|id| model.entries.get(&id.index.saturating_sub(rng.below(9)))) {
                Some(entry) => Op::Purge(entry.log_id),
                None => continue,
            },
            5 if rng.below(4) == 0 => match model.last() {
                Some(last) => Op::Purge(log_id(term, last.index + 1 + rng.below(20))),
                None => continue,
            },
            _ => {
                let first = model.last().map_or(0, |id| id.index + 1);
                term = term.max(model.last().map_or(0, |id| term_of(&id)));
                Op::Append((first..first + 1 + rng.below(4)).map(|index| entry(term, index, rng.below(90))).collect())
            }
        };

        model.apply(&op);
        ops.push(op);
    }
    ops
}

/// Returns an entry whose payload contains its term and index, followed by `size` bytes of padding.
pub(super) fn entry(term: u64, index: u64, size: u64) -> Entry {
    let mut payload = format!("{term}.{index}:").into_bytes();
    payload.resize(payload.len() + size as usize, b'.');
    Entry { log_id: log_id(term, index), payload: EntryPayload::Normal(Payload::from(payload)) }
}

/// Resolves once an append is durable.
type Flushed = OneshotReceiverOf<TypeConfig, std::io::Result<()>>;

/// Submits `op`. For an append, returns a receiver that resolves once the entries are durable.
pub(super) async fn submit(store: &mut LogStore, op: &Op) -> Option<Flushed> {
    match op {
        Op::Append(entries) => {
            let (flushed, receiver) = TypeConfig::oneshot();
            store.append(entries.clone(), IOFlushed::<TypeConfig>::signal(flushed)).await.unwrap();
            return Some(receiver);
        }
        Op::Vote(vote) => store.save_vote(vote).await.unwrap(),
        Op::Committed(id) => store.save_committed(Some(*id)).await.unwrap(),
        Op::Truncate(keep) => store.truncate_after(Some(*keep)).await.unwrap(),
        Op::Purge(upto) => store.purge(*upto).await.unwrap(),
    }
    None
}

/// Returns `true` if a request of this kind is durable once it has been acknowledged.
pub(super) fn is_synced(op: &Op) -> bool {
    matches!(op, Op::Append(_) | Op::Vote(_))
}

/// Runs `ops` in bursts of a few requests and calls `acknowledged` with the number of requests that are durable.
pub(super) async fn run(store: &mut LogStore, ops: &[Op], acknowledged: impl FnMut(usize)) {
    run_with_progress(store, ops, |_| {}, acknowledged).await;
}

/// Like [`run`], but also calls `submitting` with each request's number before submitting it.
pub(super) async fn run_with_progress(
    store: &mut LogStore,
    ops: &[Op],
    mut submitting: impl FnMut(usize),
    mut acknowledged: impl FnMut(usize),
) {
    let mut waiting = Vec::new();
    for (index, op) in ops.iter().enumerate() {
        submitting(index + 1);
        match submit(store, op).await {
            Some(receiver) => waiting.push((index + 1, receiver)),
            None if is_synced(op) => acknowledged(index + 1),
            None => {}
        }

        if waiting.len() > index % 5 {
            for (number, receiver) in waiting.drain(..) {
                receiver.await.unwrap().unwrap();
                acknowledged(number);
            }
        }
    }

    for (number, receiver) in waiting {
        receiver.await.unwrap().unwrap();
        acknowledged(number);
    }
}
