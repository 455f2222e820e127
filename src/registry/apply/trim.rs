//! Applies `Trim` commands, which delete a bounded number of rows that exceed their retention age or count.
//!
//! # Invariants
//!
//! * Trimming uses only log time, so every replica deletes the same rows.
//! * The trims in one entry delete little more than [`TRIM_ROWS_PER_ENTRY_MAX`](limits::TRIM_ROWS_PER_ENTRY_MAX) rows.
//!   Further trims are refused, and `due` proposes them again.

use crate::command::TrimTable;
use crate::id::RequestId;
use crate::limits;
use crate::outcome::Outcome;
use crate::refusal::Refusal;

use super::entry::Entry;

impl Entry<'_> {
    pub(super) fn trim(&mut self, table: TrimTable) -> Result<Outcome, Refusal> {
        if self.trims_left == 0 {
            return Err(Refusal::NothingOwed);
        }
        let now = self.now();
        let rows = match table {
            TrimTable::Events => match self.state.cold.trim_events(&mut self.state.pending, now) {
                Some((rows, last)) => {
                    self.state.edit_cluster_state().events_trimmed = last;
                    rows
                }
                None => 0,
            },
            TrimTable::Returns => self.state.cold.trim_returns(&mut self.state.pending, now),
            TrimTable::Outcomes => self.trim_outcomes() + self.trim_clients(),
            TrimTable::JobKeys => self.trim_job_keys(),
        };
        self.trims_left = self.trims_left.saturating_sub(rows as usize);
        if rows == 0 { Err(Refusal::NothingOwed) } else { Ok(Outcome::Trimmed { rows }) }
    }

    fn trim_outcomes(&mut self) -> u32 {
        let mut rows = 0;
        while rows < limits::TRIM_ROWS_MAX as u32
            && let Some((at, id)) = self.state.outcomes.expiry_times().first()
            && *at < self.now()
        {
            let id: RequestId = id.clone();
            self.state.remove_outcome(&id);
            rows += 1;
        }
        rows
    }

    fn trim_job_keys(&mut self) -> u32 {
        let mut rows = 0;
        while rows < limits::TRIM_ROWS_MAX as u32
            && let Some((at, id)) = self.state.index.job_key_ends.first()
            && *at < self.now()
        {
            let id = id.clone();
            self.state.remove_job_key(&id);
            rows += 1;
        }
        rows
    }

    /// Deletes the deduplication state of clients whose requests can no longer be retried. A client that still has
    /// stored responses is checked again later.
    fn trim_clients(&mut self) -> u32 {
        let mut rows = 0;
        while rows < limits::TRIM_ROWS_MAX as u32
            && let Some((at, id)) = self.state.index.client_ends.first()
            && *at < self.now()
        {
            let id = id.clone();
            let later = self.now() + limits::REQUEST_LINGER;
            if self.state.clients.get(&id).is_some_and(|row| row.rows > 0) {
                self.state.change_client(&id, |row| row.lives_until = later);
            } else {
                self.state.remove_client(&id);
            }
            rows += 1;
        }
        rows
    }
}
