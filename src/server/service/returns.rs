//! Reads return records from storage, either as a list or singly. A return is the process of cleaning a worker after
//! its lease. A single read can wait for that to end.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use remuda_registry::refusal::Refusal;
use remuda_registry::row::{self, ReturnRow, RunRow, Table};
use remuda_registry::worker::{Cleaning, StateKind, Step};
use remuda_registry::{EventKind, Revision, Token, WorkerId};
use remuda_wire::convert::Violations;
use remuda_wire::convert::returns::{ReturnParts, cleaning_wait_to_proto, return_to_proto};
use remuda_wire::name::{self, Parent};
use remuda_wire::{reasons, v1};

use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::hub::{Inbox, Key};
use crate::lists::pagination::{PageBuilder, key_after, key_range, query_hash};
use crate::raft::Rows;
use crate::replica::Replica;
use crate::tasks::waiting_calls::ACCOUNT_CHECK_INTERVAL;
use remuda_wire::convert::returns::deferred_return_to_proto;

/// Limits for the calls that read the records of returned workers.
mod limits {
    use std::time::Duration;

    /// The longest time that a call may wait for a returned worker's cleaning to end.
    pub(super) const MAX_WAIT_TIME: Duration = Duration::from_millis(remuda_wire::convert::lease::MAX_RETURN_WAIT.0);
    /// How long before its deadline a waiting call responds.
    pub(super) const DEADLINE_MARGIN: Duration = Duration::from_millis(20);
    /// The number of rows read from storage at a time.
    pub(super) const ROWS_PER_SCAN: usize = 2_000;
    /// The maximum number of cleaning attempts that are read when describing what happened after a worker was given
    /// back. Retries count, as do attempts that replaced an earlier one.
    pub(super) const MAX_CLEANING_RUNS_PER_RETURN: usize = 2_000;
}

/// Handles `GetReturn`, which reads the record of a worker being given back to its pool and cleaned. If the request
/// sets `wait`, first waits up to that long for the cleaning to end.
///
/// # Errors
/// Fails with `RETURN_NOT_FOUND`, or with any error of a read.
pub(crate) async fn get(
    replica: &Replica,
    request: v1::GetReturnRequest,
    deadline: Instant,
) -> Result<v1::GetReturnResponse, Failure> {
    let mut found = Violations::default();
    let named = found.take("name", name::return_(&request.name));
    let wait =
        found.duration("wait", request.wait.as_ref()).map_or(Duration::ZERO, |wait| Duration::from_millis(wait.0));
    found.require(wait <= limits::MAX_WAIT_TIME, "wait", "must be at most ten minutes");
    validate_read_options(&mut found, request.read.as_ref());
    let (worker, mut token) = found.finish(named)?;

    let until = (Instant::now() + wait).min(deadline.checked_sub(limits::DEADLINE_MARGIN).unwrap_or(deadline));
    let inbox = replica.hub.inbox(vec![Key::Worker(worker.clone())]);
    let point = replica.prepare_read(About::Worker(&worker), request.read.as_ref(), deadline).await?;

    loop {
        let deferred =
            replica.node.read(|state| Some((deferred_return_to_proto(state, &worker, token)?, state.revision())));
        let (ret, shown) = match deferred {
            Some(deferred) => deferred,
            None => {
                let rows = replica.node.rows().await?;
                token = resolve_return_id(&rows, &worker, token).await?;
                read_return_record(replica, &rows, &worker, token).await?
            }
        };
        let over = ret.ended_revision > 0 || Instant::now() >= until;
        if over {
            return Ok(v1::GetReturnResponse { header: Some(replica.read_header(point, shown)?), ret: Some(ret) });
        }
        wait_for_return_to_end(replica, &inbox, &worker, token, until).await?;
    }
}

/// Returns the ID of the return that `token` names. A return that had to wait for an entered job is also named by the
/// epoch of its lease.
async fn resolve_return_id(rows: &Rows, worker: &WorkerId, token: Token) -> Result<Token, Failure> {
    let (from, until) = (row::return_key(worker, token), row::return_key(worker, Token(u64::MAX)));
    let next = rows.scan(from, until, 1).await.map_err(Failure::unreadable)?.pop();
    let next = next.map(|(_, value)| row::decode_return(&value)).transpose().map_err(Failure::unreadable)?;
    Ok(next.filter(|next| next.epoch == Some(token)).map_or(token, |next| next.return_id))
}

/// Waits until the cleaning of a worker that was given back has ended, or until the time `until`. `token` is the ID of
/// that cleaning's record, and `inbox` must be subscribed to the worker's changes.
async fn wait_for_return_to_end(
    replica: &Replica,
    inbox: &Inbox,
    worker: &WorkerId,
    token: Token,
    until: Instant,
) -> Result<(), Failure> {
    loop {
        replica.check_contact()?;
        tokio::select! {
            // Inboxes are woken after the rows are written, so the next read sees the change.
            _ = inbox.next() => {}
            () = replica.closing.cancelled() => return Err(Failure::stopping()),
            () = replica.waiting_calls.pause_until(until.min(Instant::now() + ACCOUNT_CHECK_INTERVAL)) => {}
        }

        // The account may have been removed or expired during the wait.
        access::check(&replica.node, About::Worker(worker))?;
        let open = replica.node.read(|state| {
            state.worker(worker).is_some_and(|worker| {
                worker.cleaning().is_some_and(|cleaning| cleaning.return_id == token)
                    || worker.has_deferred_return(token)
            })
        });
        if !open || Instant::now() >= until {
            return Ok(());
        }
    }
}

/// Lists the return records (cleanings after a lease) of a worker, a pool or all pools, newest first.
///
/// # Errors
/// Fails with any error of a read.
pub(crate) async fn list(
    replica: &Replica,
    request: v1::ListReturnsRequest,
    deadline: Instant,
) -> Result<v1::ListReturnsResponse, Failure> {
    let mut found = Violations::default();
    let parent = found.take("parent", name::parent(&request.parent));
    let size = found.page_size("page_size", request.page_size);
    let query = query_hash(&["returns", &request.parent]);
    let token = replica.pages.token_in(&mut found, &request.page_token, query);
    validate_read_options(&mut found, request.read.as_ref());
    let parent = found.finish(parent)?;

    let page = replica.page(About::filtered(&parent), token, query, request.read.as_ref(), deadline).await?;
    let before = page.after.as_slice().try_into().map_or(u64::MAX, u64::from_be_bytes);
    let mut builder = PageBuilder::new(size, page.after.clone());
    let mut whole = true;
    let parents = replica.node.read(|state| access::visible_parents(state, &parent));

    // Read one extra item to find out whether there is another page.
    for (token, key) in newest_return_keys(&page.rows, &parents, before, size + 1).await? {
        let value = page.rows.get(key).await.map_err(Failure::unreadable)?;
        let message = match value {
            Some(value) => {
                let row = row::decode_return(&value).map_err(Failure::unreadable)?;
                Some(read_return_details(replica, &page.rows, &row).await?.0)
            }
            None => None,
        };
        whole = builder.add(token.to_be_bytes().to_vec(), message);
        if !whole {
            break;
        }
    }

    let (returns, last) = if whole { builder.last() } else { builder.partial() };
    let header = Some(replica.page_header(&page, request.read.as_ref()));
    Ok(v1::ListReturnsResponse { header, returns, next_page_token: replica.pages.next_token(&page, last) })
}

/// Finds the `count` newest return records (cleanings after a lease) of the pools or workers in `parents`, among those
/// whose ID is below `before`. The IDs are fencing tokens. The result lists each ID and database key, newest first.
///
/// Tokens increase over time, but the rows are sorted by worker. All rows are therefore scanned, and only `count` of
/// them are kept in memory.
pub(super) async fn newest_return_keys(
    rows: &Rows,
    parents: &[Parent],
    before: u64,
    count: usize,
) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
    let mut newest = NewestReturns::new(count);
    for parent in parents {
        scan_returns(rows, parent, before, &mut newest).await?;
    }
    Ok(newest.into_newest_first())
}

/// Scans the return records (cleanings after a lease) of the pools or worker that `parent` selects. Each record whose
/// ID is below `before` is added to `newest`.
async fn scan_returns(rows: &Rows, parent: &Parent, before: u64, newest: &mut NewestReturns) -> Result<(), Failure> {
    let (from, until) = match parent {
        Parent::All => key_range(Table::Return, None),
        Parent::Pool(pool) => key_range(Table::Return, Some(row::return_prefix(pool))),
        Parent::Worker(worker) => (row::return_key(worker, Token(0)), row::return_key(worker, Token(u64::MAX))),
    };

    let mut next = from;
    loop {
        let chunk = rows.scan(next, until.clone(), limits::ROWS_PER_SCAN).await.map_err(Failure::unreadable)?;
        let last = chunk.len() < limits::ROWS_PER_SCAN;
        next = chunk.last().map_or_else(Vec::new, |(key, _)| key_after(Vec::new(), key.clone()));
        for (key, _) in chunk {
            let token = key.last_chunk::<8>().map_or(0, |bytes| u64::from_be_bytes(*bytes));
            if token < before {
                newest.add(token, key);
            }
        }
        if last {
            return Ok(());
        }
    }
}

/// Keeps only the `count` newest of the return records (cleanings after a lease) that are added to it. A record's ID is
/// a fencing token, so a higher one is newer.
struct NewestReturns {
    count: usize,
    /// A min-heap of the fencing tokens and database keys of return records, so that the oldest is on top.
    kept: BinaryHeap<Reverse<(u64, Vec<u8>)>>,
}

impl NewestReturns {
    fn new(count: usize) -> Self {
        Self { count, kept: BinaryHeap::with_capacity(count + 1) }
    }

    fn add(&mut self, token: u64, key: Vec<u8>) {
        let full = self.kept.len() >= self.count;
        if full && self.kept.peek().is_none_or(|Reverse((least, _))| token < *least) {
            return;
        }
        self.kept.push(Reverse((token, key)));
        if full {
            self.kept.pop();
        }
    }

    /// Returns the fencing tokens and database keys of the kept return records, newest first.
    fn into_newest_first(self) -> Vec<(u64, Vec<u8>)> {
        self.kept.into_sorted_vec().into_iter().map(|Reverse(kept)| kept).collect()
    }
}

/// Reads the record of `worker` being given back and cleaned, whose ID is `token`. Returns it in protobuf form, with
/// the revision that it reflects.
async fn read_return_record(
    replica: &Replica,
    rows: &Rows,
    worker: &WorkerId,
    token: Token,
) -> Result<(v1::Return, Revision), Failure> {
    let value = rows.get(row::return_key(worker, token)).await.map_err(Failure::unreadable)?;
    let Some(value) = value else {
        let known = replica.node.read(|state| state.worker(worker).is_some());
        if !known {
            return Err(Refusal::WorkerNotFound { worker: worker.clone() }.into());
        }
        let failure = Failure::new(reasons::RETURN_NOT_FOUND, format!("worker {worker} has no return {token}"));
        return Err(failure.about("remuda.v1.Return", name::return_name(worker, token)));
    };
    let row = row::decode_return(&value).map_err(Failure::unreadable)?;
    read_return_details(replica, rows, &row).await
}

async fn read_return_details(
    replica: &Replica,
    rows: &Rows,
    row: &ReturnRow,
) -> Result<(v1::Return, Revision), Failure> {
    let from = row::run_prefix(&row.worker, row.return_id);
    let until = row::run_prefix(&row.worker, Token(row.return_id.0 + 1));
    let found = rows.scan(from, until, limits::MAX_CLEANING_RUNS_PER_RETURN).await.map_err(Failure::unreadable)?;
    let runs = found.iter().map(|(_, value)| row::decode_run(value)).collect::<Result<Vec<RunRow>, _>>();
    let runs = runs.map_err(Failure::unreadable)?;
    let mut open: Option<Cleaning> = None;
    let mut admitted = None;
    let mut shown = rows.revision();
    match &row.end {
        None => {
            let (cleaning, revision) = replica.node.read(|state| {
                let cleaning = state.worker(&row.worker).and_then(|worker| worker.cleaning());
                // The in-memory state is ahead of the rows, so the worker may already be in a later return.
                (cleaning.filter(|cleaning| cleaning.return_id == row.return_id).cloned(), state.revision())
            });
            shown = if cleaning.is_some() { shown.max(revision) } else { shown };
            open = cleaning;
        }
        Some(end) => admitted = find_available_transition(rows, &row.worker, end.ended.revision).await?,
    }

    let (now, waiting) = replica
        .node
        .read(|state| (replica.node.log_time(state), cleaning_wait_to_proto(state, &row.worker, row.return_id)));
    let ret = return_to_proto(ReturnParts { row, runs: &runs, open: open.as_ref(), admitted, now });
    Ok((v1::Return { waiting, ..ret }, shown))
}

/// Checks whether `worker` became Available in the same log entry that finished its cleaning. `ended` is that entry's
/// revision. Returns the entry's revision and term if so, and `None` otherwise.
async fn find_available_transition(
    rows: &Rows,
    worker: &WorkerId,
    ended: Revision,
) -> Result<Option<(Revision, u64)>, Failure> {
    let Some(value) = rows.get(row::events_key(ended)).await.map_err(Failure::unreadable)? else { return Ok(None) };
    for event in row::decode_events(&value).map_err(Failure::unreadable)? {
        if let EventKind::Worker(moved) = &event.fact
            && moved.worker == *worker
            && moved.step == Some(Step::Admit)
            && moved.to == Some(StateKind::Available)
        {
            return Ok(Some((ended, event.term)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_returns_match_a_full_sort() {
        // A multiplicative hash scatters the tokens. A few occur twice, with different keys.
        let tokens = (0..500_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 55);
        let all: Vec<(u64, Vec<u8>)> =
            tokens.zip(0_u16..).map(|(token, n)| (token, n.to_be_bytes().to_vec())).collect();
        let mut sorted = all.clone();
        sorted.sort_unstable_by(|a, b| b.cmp(a));
        assert!(sorted.windows(2).any(|pair| pair[0].0 == pair[1].0), "the input must contain a duplicate token");
        for count in [0, 1, 2, 101, 499, 500, 1_000] {
            let mut newest = NewestReturns::new(count);
            all.iter().cloned().for_each(|(token, key)| newest.add(token, key));
            assert!(newest.kept.len() <= count, "{count}");
            assert_eq!(newest.into_newest_first(), sorted[..count.min(500)], "{count}");
        }
    }
}
