//! Changes queued requests, the responses that are stored for retries and the records of their clients, and keeps the
//! indexes in sync.

use super::State;
use crate::id::{ClientId, RequestId, WaiterId};
use crate::model::request::{ClientRow, OutcomeRow};
use crate::scheduling::waiter::Waiter;

impl State {
    /// Adds a queued request that wants `count` workers.
    pub(crate) fn add_waiter(&mut self, waiter: Waiter, count: u32) {
        self.index.add_waiter(&waiter, count);
        self.index_job_id_of_waiter(&waiter, true);
        if count > 1 {
            self.counts.put(waiter.id, count);
        }
        let id = waiter.id;
        let pool = waiter.pool.clone();
        self.waiters.put(id, waiter);
        self.update_sharing_index_for_waiter(&pool, id, true);
    }

    pub(crate) fn remove_waiter(&mut self, id: WaiterId) -> Waiter {
        if !self.index.shares.is_empty() {
            let pool = self.waiters.get(&id).expect("only waiters that exist are removed").pool.clone();
            self.update_sharing_index_for_waiter(&pool, id, false);
        }
        let waiter = self.waiters.remove(&id).expect("only waiters that exist are removed");
        let count = self.counts.remove(&id).unwrap_or(1);
        self.index.remove_waiter(&waiter, count);
        self.index_job_id_of_waiter(&waiter, false);
        waiter
    }

    /// Returns the table slot of the client that sent a request with a sequence number, if the client is known.
    pub(crate) fn client_slot_of(&self, id: &RequestId) -> Option<u32> {
        if let RequestId::Numbered { client, .. } = id { self.clients.find(client) } else { None }
    }

    /// Records or replaces the stored response of a request.
    pub(crate) fn put_outcome(&mut self, id: &RequestId, row: OutcomeRow) {
        if self.outcome(id).is_some() {
            self.change_outcome(id, |old| *old = row);
            return;
        }
        let mut id = id.clone();
        if let RequestId::Numbered { client, .. } = &mut id {
            self.change_client(client, |client| {
                client.rows += 1;
                client.extend_expiry(row.lives_until);
            });
            // Share one allocation of the client ID among all its requests.
            *client = self.clients.stored_key(client).expect("the client's row was just updated").clone();
        }
        self.outcomes.add(self.client_slot_of(&id), id, row, self.log_time());
    }

    /// Applies `change` to a request's stored response, if it has one.
    pub(crate) fn change_outcome(&mut self, id: &RequestId, change: impl FnOnce(&mut OutcomeRow)) {
        let client = self.client_slot_of(id);
        let now = self.log_time();
        let Some((before, after)) = self.outcomes.change(client, id, now, change) else { return };
        if let RequestId::Numbered { client, .. } = id
            && before != after
        {
            self.change_client(client, |client| client.extend_expiry(after));
        }
    }

    pub(crate) fn remove_outcome(&mut self, id: &RequestId) {
        if self.outcomes.remove(self.client_slot_of(id), id)
            && let RequestId::Numbered { client, .. } = id
        {
            self.change_client(client, |row| row.rows -= 1);
        }
    }

    /// Deletes the responses that were stored to answer a client's retries, for all requests with sequence numbers
    /// below `seq`.
    pub(crate) fn remove_outcomes_below(&mut self, id: &ClientId, seq: u64) {
        let removed = self.clients.find(id).map_or(0, |client| self.outcomes.remove_below_sequence(client, seq));
        if removed > 0 {
            self.change_client(id, |row| row.rows -= removed);
        }
    }

    pub(crate) fn change_client(&mut self, id: &ClientId, change: impl FnOnce(&mut ClientRow)) {
        if self.clients.stored_key_cached(id).is_none() {
            self.clients.put(id.clone(), ClientRow::default());
            self.index.client_ends.insert((ClientRow::default().lives_until, id.clone()));
        }
        let row = self.clients.edit(id).expect("the row was just inserted");
        let before = row.lives_until;
        change(row);
        if row.lives_until != before {
            self.index.client_ends.remove(&(before, id.clone()));
            self.index.client_ends.insert((row.lives_until, id.clone()));
        }
    }

    pub(crate) fn remove_client(&mut self, id: &ClientId) {
        let at = self.clients.find(id);
        if let Some(row) = self.clients.remove(id) {
            self.index.client_ends.remove(&(row.lives_until, id.clone()));
            at.into_iter().for_each(|at| self.outcomes.forget_client(at));
        }
    }
}
