//! The table of responses that are stored to answer retried requests, looked up by client and sequence number or by
//! request name.
//!
//! ```text
//!   client ──> numbers ──┐
//!   name ──────> named ──┴──> rows <── ends
//! ```
//!
//! Most commands add an outcome, which is deleted soon afterward when the client acknowledges it. Clients number their
//! requests consecutively, so a sequence number usually gives the row's position in the client's list directly.
//!
//! # Invariants
//!
//! * Every outcome can be found by its request ID.
//! * Slot numbers differ between replicas, so no decision may depend on them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::id::RequestId;
use crate::model::request::OutcomeRow;
use crate::store::changes::Changes;
use crate::store::deadlines::DeadlineIndex;
use crate::store::row::Table as Tag;
use crate::store::slots::Slots;
use crate::store::table::RowHash;
use crate::time::LogTime;

/// The sequence numbers of one client's recorded requests in ascending order, each with the slot of its stored
/// response.
type SequenceSlots = VecDeque<(u64, u32)>;

/// The responses stored to answer retried requests. A client is identified by the slot number of its row, which is
/// stable while it has stored responses.
#[derive(Debug, Clone)]
pub(crate) struct Outcomes {
    rows: Slots<RequestId, OutcomeRow>,
    numbers: Vec<SequenceSlots>,
    named: BTreeMap<Arc<str>, u32>,
    /// The expiry times of the stored responses that have one.
    ends: DeadlineIndex<RequestId>,
}

/// Searches a client's list for `seq`, returning its position or where it would be inserted, like `binary_search`.
fn find_sequence_number(numbers: &SequenceSlots, seq: u64) -> Result<usize, usize> {
    let Some((newest, _)) = numbers.back() else { return Err(0) };
    let Some(behind) = newest.checked_sub(seq) else { return Err(numbers.len()) };
    let without_gaps = (numbers.len() as u64 - 1).checked_sub(behind).map(|position| position as usize);
    match without_gaps.filter(|position| numbers[*position].0 == seq) {
        Some(position) => Ok(position),
        None => numbers.binary_search_by_key(&seq, |(seq, _)| *seq),
    }
}

impl Outcomes {
    pub(crate) fn new() -> Self {
        Self { rows: Slots::new(Tag::Outcome), numbers: Vec::new(), named: BTreeMap::new(), ends: DeadlineIndex::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns all stored responses. Their order differs between replicas, so no decision may depend on it.
    pub(crate) fn iter_unordered(&self) -> impl Iterator<Item = (&RequestId, &OutcomeRow)> {
        self.rows.iter().map(|(_, slot)| (&slot.key, &slot.value))
    }

    fn find(&self, client_slot: Option<u32>, id: &RequestId) -> Option<u32> {
        match id {
            RequestId::Numbered { seq, .. } => {
                let numbers = self.numbers.get(client_slot? as usize)?;
                find_sequence_number(numbers, *seq).ok().map(|position| numbers[position].1)
            }
            RequestId::Named(name) => self.named.get(name).copied(),
        }
    }

    pub(crate) fn get(&self, client_slot: Option<u32>, id: &RequestId) -> Option<&OutcomeRow> {
        self.rows.get(self.find(client_slot, id)?).map(|slot| &slot.value)
    }

    /// Returns the sequence numbers of a client's recorded requests in ascending order.
    pub(crate) fn sequence_numbers_of(&self, client_slot: Option<u32>) -> impl Iterator<Item = u64> {
        let numbers = client_slot.and_then(|client_slot| self.numbers.get(client_slot as usize));
        numbers.into_iter().flatten().map(|(seq, _)| *seq)
    }

    /// Stores the response to request `id` to answer its retries. The request must not have a stored response yet.
    /// `client_slot` locates the sender in the table of clients, if the ID has a sequence number.
    pub(crate) fn add(&mut self, client_slot: Option<u32>, id: RequestId, row: OutcomeRow, now: LogTime) {
        let end = row.lives_until;
        let at = self.rows.add(id.clone(), row);
        self.ends.set(at, || id.clone(), end, now);
        self.index_outcome(client_slot, &id, at);
    }

    /// Indexes the stored response in slot `at` under its request ID.
    fn index_outcome(&mut self, client_slot: Option<u32>, id: &RequestId, at: u32) {
        match id {
            RequestId::Numbered { seq, .. } => {
                let client_slot = client_slot.expect("a client with outcomes has a row") as usize;
                if self.numbers.len() <= client_slot {
                    self.numbers.resize_with(client_slot + 1, VecDeque::new);
                }
                let numbers = &mut self.numbers[client_slot];
                let position =
                    find_sequence_number(numbers, *seq).expect_err("the request has no recorded outcome yet");
                numbers.insert(position, (*seq, at));
            }
            RequestId::Named(name) => drop(self.named.insert(name.clone(), at)),
        }
    }

    /// Applies `change` to a request's stored response. Returns its old and new expiry times, or `None` if it has no
    /// record.
    pub(crate) fn change(
        &mut self,
        client_slot: Option<u32>,
        id: &RequestId,
        now: LogTime,
        change: impl FnOnce(&mut OutcomeRow),
    ) -> Option<(LogTime, LogTime)> {
        let at = self.find(client_slot, id)?;
        let row = self.rows.edit(at)?;
        let before = row.lives_until;
        change(row);
        let after = row.lives_until;
        self.ends.set(at, || id.clone(), after, now);
        Some((before, after))
    }

    /// Removes a request's stored response. Returns `false` if it had none.
    pub(crate) fn remove(&mut self, client_slot: Option<u32>, id: &RequestId) -> bool {
        let numbers = client_slot.and_then(|client_slot| self.numbers.get_mut(client_slot as usize));
        let at = match id {
            RequestId::Numbered { seq, .. } => numbers.and_then(|numbers| {
                let position = find_sequence_number(numbers, *seq).ok()?;
                numbers.remove(position).map(|(_, at)| at)
            }),
            RequestId::Named(name) => self.named.remove(name),
        };
        at.inspect(|at| self.remove_slot(*at)).is_some()
    }

    /// Removes the stored responses to a client's requests whose sequence numbers are below `seq`, and returns how many
    /// were removed.
    pub(crate) fn remove_below_sequence(&mut self, client_slot: u32, seq: u64) -> u64 {
        let mut removed = 0;
        while let Some(numbers) = self.numbers.get_mut(client_slot as usize)
            && let Some((_, at)) = numbers.pop_front_if(|(first, _)| *first < seq)
        {
            self.remove_slot(at);
            removed += 1;
        }
        removed
    }

    fn remove_slot(&mut self, at: u32) {
        if let Some(slot) = self.rows.get(at) {
            self.ends.set(at, || slot.key.clone(), LogTime::MAX, LogTime(0));
        }
        self.rows.remove(at);
    }

    /// Frees the list of a removed client's sequence numbers, so that its slot can be reused.
    pub(crate) fn forget_client(&mut self, client_slot: u32) {
        if let Some(numbers) = self.numbers.get_mut(client_slot as usize) {
            assert!(numbers.is_empty(), "a client is forgotten after its requests");
            *numbers = SequenceSlots::new();
        }
    }

    /// Adds the expiry times whose insertion was deferred to the sorted index. See
    /// [`DeadlineIndex::index_deferred_deadlines`].
    pub(crate) fn index_deferred_deadlines(&mut self, now: LogTime) {
        self.ends.index_deferred_deadlines(now, |at| self.rows.get(at).map(|slot| slot.key.clone()));
    }

    /// Returns the indexed expiry times in order. See [`DeadlineIndex::sorted_deadlines`].
    pub(crate) const fn expiry_times(&self) -> &BTreeSet<(LogTime, RequestId)> {
        self.ends.sorted_deadlines()
    }

    /// Loads a stored response with the given hash, and returns its contribution to the state digest. It can be looked
    /// up only after [`Outcomes::finish_loading`].
    pub(crate) fn load(&mut self, id: RequestId, row: OutcomeRow, hash: RowHash) -> u128 {
        self.rows.load(None, id, row, hash).1
    }

    /// Builds the lookup and expiry indexes after all responses have been loaded from storage. `client_slot` returns
    /// the position of a request's sender in the table of clients.
    pub(crate) fn finish_loading(&mut self, client_slot: impl Fn(&RequestId) -> Option<u32>) -> Result<(), String> {
        let mut all: Vec<_> = self.rows.iter().map(|(at, slot)| (slot.key.clone(), at)).collect();
        // Sort first, so that each outcome is appended to the end of its client's list.
        all.sort_unstable();
        for (id, at) in all {
            let client_slot = client_slot(&id);
            if matches!(id, RequestId::Numbered { .. }) && client_slot.is_none() {
                return Err(format!("the outcome of {id} has no client"));
            }
            self.index_outcome(client_slot, &id, at);
        }
        self.ends = DeadlineIndex::from_deadlines(
            self.rows.iter().map(|(at, slot)| (at, slot.key.clone(), slot.value.lives_until)),
        );
        Ok(())
    }

    /// Checks that every stored response can be looked up and has its expiry indexed. Takes time linear in the number
    /// of stored responses.
    pub(crate) fn check(&self, client_slot: impl Fn(&RequestId) -> Option<u32>, now: LogTime) -> Result<(), String> {
        for (at, slot) in self.rows.iter() {
            let id = &slot.key;
            if self.find(client_slot(id), id) != Some(at) || self.ends.get(at) != slot.value.lives_until {
                return Err(format!("the outcome of {id} cannot be looked up or has the wrong expiry time"));
            }
        }
        let found = self.numbers.iter().map(VecDeque::len).sum::<usize>() + self.named.len();
        if found != self.len() {
            return Err("the index refers to deleted outcomes".into());
        }
        self.ends.check(now, |at| self.rows.get(at).map(|slot| slot.key.clone()))
    }

    /// Hashes the changed rows and returns the change in the state digest. See [`Slots::hash_changed_rows`].
    pub(crate) fn hash_changed_rows(&mut self, buffer: &mut Vec<u8>) -> u128 {
        self.rows.hash_changed_rows(buffer)
    }

    /// Writes the changed rows. See [`Slots::write`].
    pub(crate) fn write(&mut self, changes: &mut Changes) -> u128 {
        self.rows.write(changes)
    }

    /// Returns an upper bound on the unwritten changes. See [`Slots::changes_count`].
    pub(crate) fn changes_count(&self) -> usize {
        self.rows.changes_count()
    }

    /// Returns the pending change in the state digest. See [`Slots::pending_digest_delta`].
    pub(crate) fn pending_digest_delta(&self) -> u128 {
        self.rows.pending_digest_delta()
    }

    /// Returns the sum of all row hashes. See [`Slots::sum_row_hashes`].
    pub(crate) fn sum_row_hashes(&self) -> u128 {
        self.rows.sum_row_hashes()
    }
}
