//! What is remembered of requests: found by the client and the number of the request, or by its name.
//!
//! ```text
//!   client ──> numbers ──┐
//!   name ──────> named ──┴──> rows <── ends
//! ```
//! An outcome comes with most commands and goes soon after, when its client says that it has the answer. Clients number their
//! requests one by one, so that a number says where in a client's list its row stands.
//!
//! Invariants
//! * Every outcome is found by its request.
//! * Slots decide nothing: they differ from replica to replica.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::changes::Changes;
use crate::ends::DeadlineIndex;
use crate::id::RequestId;
use crate::request::OutcomeRow;
use crate::row::Table as Tag;
use crate::slots::Slots;
use crate::table::RowHash;
use crate::time::LogTime;

/// The requests of one client by their numbers, each with the slot of its outcome.
type Numbers = VecDeque<(u64, u32)>;

/// Remembered outcomes. A client is meant by the slot of its row, which it has as long as outcomes are remembered for it.
#[derive(Debug, Clone)]
pub(crate) struct Outcomes {
    rows: Slots<RequestId, OutcomeRow>,
    numbers: Vec<Numbers>,
    named: BTreeMap<Arc<str>, u32>,
    /// Outcomes that are remembered for a time, not until something else happens.
    ends: DeadlineIndex<RequestId>,
}

/// Where a number stands, or would stand.
fn place(numbers: &Numbers, seq: u64) -> Result<usize, usize> {
    let Some((newest, _)) = numbers.back() else { return Err(0) };
    let Some(behind) = newest.checked_sub(seq) else { return Err(numbers.len()) };
    let without_gaps = (numbers.len() as u64 - 1).checked_sub(behind).map(|place| place as usize);
    match without_gaps.filter(|place| numbers[*place].0 == seq) {
        Some(place) => Ok(place),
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

    /// All outcomes. Their order differs from replica to replica, and may decide nothing.
    pub(crate) fn in_any_order(&self) -> impl Iterator<Item = (&RequestId, &OutcomeRow)> {
        self.rows.iter().map(|(_, slot)| (&slot.key, &slot.value))
    }

    fn find(&self, client: Option<u32>, id: &RequestId) -> Option<u32> {
        match id {
            RequestId::Numbered { seq, .. } => {
                let numbers = self.numbers.get(client? as usize)?;
                place(numbers, *seq).ok().map(|place| numbers[place].1)
            }
            RequestId::Named(name) => self.named.get(name).copied(),
        }
    }

    pub(crate) fn get(&self, client: Option<u32>, id: &RequestId) -> Option<&OutcomeRow> {
        self.rows.get(self.find(client, id)?).map(|slot| &slot.value)
    }

    /// The numbers of a client's remembered requests, in their order.
    pub(crate) fn numbers_of(&self, client: Option<u32>) -> impl Iterator<Item = u64> {
        let numbers = client.and_then(|client| self.numbers.get(client as usize));
        numbers.into_iter().flatten().map(|(seq, _)| *seq)
    }

    /// Adds the outcome of a request of which none is remembered.
    pub(crate) fn add(&mut self, client: Option<u32>, id: RequestId, row: OutcomeRow, now: LogTime) {
        let end = row.lives_until;
        let at = self.rows.add(id.clone(), row);
        self.ends.set(at, || id.clone(), end, now);
        self.point(client, &id, at);
    }

    /// Notes where a request's outcome lies.
    fn point(&mut self, client: Option<u32>, id: &RequestId, at: u32) {
        match id {
            RequestId::Numbered { seq, .. } => {
                let client = client.expect("who has outcomes has a row") as usize;
                if self.numbers.len() <= client {
                    self.numbers.resize_with(client + 1, VecDeque::new);
                }
                let numbers = &mut self.numbers[client];
                let place = place(numbers, *seq).expect_err("none is remembered");
                numbers.insert(place, (*seq, at));
            }
            RequestId::Named(name) => drop(self.named.insert(name.clone(), at)),
        }
    }

    /// Changes an outcome, if there is one: until when it was remembered, and now is.
    pub(crate) fn change(
        &mut self,
        client: Option<u32>,
        id: &RequestId,
        now: LogTime,
        change: impl FnOnce(&mut OutcomeRow),
    ) -> Option<(LogTime, LogTime)> {
        let at = self.find(client, id)?;
        let row = self.rows.edit(at)?;
        let before = row.lives_until;
        change(row);
        let after = row.lives_until;
        self.ends.set(at, || id.clone(), after, now);
        Some((before, after))
    }

    /// Removes an outcome. False: there is none.
    pub(crate) fn remove(&mut self, client: Option<u32>, id: &RequestId) -> bool {
        let numbers = client.and_then(|client| self.numbers.get_mut(client as usize));
        let at = match id {
            RequestId::Numbered { seq, .. } => numbers.and_then(|numbers| {
                let place = place(numbers, *seq).ok()?;
                numbers.remove(place).map(|(_, at)| at)
            }),
            RequestId::Named(name) => self.named.remove(name),
        };
        at.inspect(|at| self.remove_retired_worker(*at)).is_some()
    }

    /// Removes the outcomes of a client's requests below a number: how many.
    pub(crate) fn remove_below(&mut self, client: u32, seq: u64) -> u64 {
        let mut removed = 0;
        while let Some(numbers) = self.numbers.get_mut(client as usize)
            && let Some((_, at)) = numbers.pop_front_if(|(first, _)| *first < seq)
        {
            self.remove_retired_worker(at);
            removed += 1;
        }
        removed
    }

    fn remove_retired_worker(&mut self, at: u32) {
        if let Some(slot) = self.rows.get(at) {
            self.ends.set(at, || slot.key.clone(), LogTime::MAX, LogTime(0));
        }
        self.rows.remove(at);
    }

    /// A client's row is gone, and its slot will be another's.
    pub(crate) fn forget_client(&mut self, client: u32) {
        if let Some(numbers) = self.numbers.get_mut(client as usize) {
            assert!(numbers.is_empty(), "a client is forgotten after its requests");
            *numbers = Numbers::new();
        }
    }

    /// See [`DeadlineIndex::age`].
    pub(crate) fn age(&mut self, now: LogTime) {
        self.ends.age(now, |at| self.rows.get(at).map(|slot| slot.key.clone()));
    }

    /// See [`DeadlineIndex::order`].
    pub(crate) const fn ends(&self) -> &BTreeSet<(LogTime, RequestId)> {
        self.ends.order()
    }

    /// Takes in a row of the durable copy, whose bytes have this hash; the movement of the digest. It is found after
    /// [`Outcomes::loaded`].
    pub(crate) fn load(&mut self, id: RequestId, row: OutcomeRow, hash: RowHash) -> u128 {
        self.rows.load(None, id, row, hash).1
    }

    /// Has the rows found that were taken in, where `client` tells the slot of a request's client.
    pub(crate) fn loaded(&mut self, client: impl Fn(&RequestId) -> Option<u32>) -> Result<(), String> {
        let mut all: Vec<_> = self.rows.iter().map(|(at, slot)| (slot.key.clone(), at)).collect();
        // So that each comes behind the others of its client.
        all.sort_unstable();
        for (id, at) in all {
            let client = client(&id);
            if matches!(id, RequestId::Numbered { .. }) && client.is_none() {
                return Err(format!("the outcome of {id} has no client"));
            }
            self.point(client, &id, at);
        }
        self.ends = DeadlineIndex::of(self.rows.iter().map(|(at, slot)| (at, slot.key.clone(), slot.value.lives_until)));
        Ok(())
    }

    /// Whether every outcome is found, and trimmed in time. O(outcomes).
    pub(crate) fn check(&self, client: impl Fn(&RequestId) -> Option<u32>, now: LogTime) -> Result<(), String> {
        for (at, slot) in self.rows.iter() {
            let id = &slot.key;
            if self.find(client(id), id) != Some(at) || self.ends.get(at) != slot.value.lives_until {
                return Err(format!("the outcome of {id} is not found, or has another end"));
            }
        }
        let found = self.numbers.iter().map(VecDeque::len).sum::<usize>() + self.named.len();
        if found != self.len() {
            return Err("outcomes are found that are gone".into());
        }
        self.ends.check(now, |at| self.rows.get(at).map(|slot| slot.key.clone()))
    }

    /// See [`Slots::settle`].
    pub(crate) fn settle(&mut self, buffer: &mut Vec<u8>) -> u128 {
        self.rows.settle(buffer)
    }

    /// See [`Slots::write`].
    pub(crate) fn write(&mut self, to: &mut Changes) -> u128 {
        self.rows.write(to)
    }

    /// See [`Slots::changes_count`].
    pub(crate) fn changes_count(&self) -> usize {
        self.rows.changes_count()
    }

    /// See [`Slots::movement`].
    pub(crate) fn movement(&self) -> u128 {
        self.rows.movement()
    }

    /// See [`Slots::sum`].
    pub(crate) fn sum(&self) -> u128 {
        self.rows.sum()
    }
}
