//! Reads return records from storage, either as a list or singly. A return is the process of cleaning a worker after
//! its lease. A single read can wait for that to end.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use remuda_registry::refusal::Refusal;
use remuda_registry::row::{self, ReturnRow, RunRow};
use remuda_registry::worker::{StateKind, Step};
use remuda_registry::{EventKind, Revision, Token, WorkerId};
use remuda_wire::convert::Violations;
use remuda_wire::convert::returns::{ReturnParts, cleaning_wait_to_proto, return_to_proto};
use remuda_wire::name::{self, Parent};
use remuda_wire::{reasons, v1};

use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::hub::{Inbox, Key};
use crate::lists::pagination::{PageBuilder, query_hash};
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
    /// The number of returns that are read from storage at a time.
    pub(super) const RETURNS_PER_READ: usize = 250;
    /// The number of returns that a search inspects per lock of the state.
    pub(super) const RETURNS_PER_LOCK: usize = 2_000;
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
    let mut before = row::return_id(&page.after).unwrap_or(Token(u64::MAX));
    let mut builder = PageBuilder::new(size, page.after.clone());
    let reader = ReturnReader { replica, rows: &page.rows };

    let (returns, last) = 'page: loop {
        // Read one extra item to find out whether there is another page.
        let count = builder.room() + 1;
        let ids = newest_returns(replica, &page.rows, &parent, before, count).await?;

        // The storage thread reads the next batch while this task decodes one.
        let reads: Vec<_> = ids.chunks(limits::RETURNS_PER_READ).map(|batch| reader.read(batch)).collect();
        let mut batches = stream::iter(reads).buffered(2);
        let mut unread = ids.iter();
        while let Some(batch) = batches.try_next().await? {
            for (found, (id, _)) in batch.into_iter().zip(&mut unread) {
                if !builder.add(id.0.to_be_bytes().to_vec(), found.map(|(ret, _)| ret)) {
                    break 'page builder.partial();
                }
            }
        }

        match ids.get(count - 1) {
            Some((oldest, _)) => before = *oldest,
            None => break builder.last(),
        }
    };

    let header = Some(replica.page_header(&page, request.read.as_ref()));
    Ok(v1::ListReturnsResponse { header, returns, next_page_token: replica.pages.next_token(&page, last) })
}

/// Finds the `count` newest returns under `parent` that the caller may see and whose IDs are below `before`. Some of
/// them may be newer than `rows`.
async fn newest_returns(
    replica: &Replica,
    rows: &Rows,
    parent: &Parent,
    mut before: Token,
    count: usize,
) -> Result<Vec<(Token, WorkerId)>, Failure> {
    // The rows are sorted by worker, so only the state knows the order of several workers' returns.
    let pool = match parent {
        Parent::All => None,
        Parent::Pool(pool) => Some(pool),
        Parent::Worker(worker) => {
            let (from, until) = (row::return_key(worker, Token(0)), row::return_key(worker, before));
            let found = rows.scan_backward(from, until, count).await.map_err(Failure::unreadable)?;
            return Ok(found.iter().filter_map(|(key, _)| Some((row::return_id(key)?, worker.clone()))).collect());
        }
    };
    let scope = replica.node.read(|state| access::caller().scope(state));
    let is_listed = |worker: &WorkerId| pool.map_or_else(|| scope.covers(&worker.pool), |pool| worker.pool == *pool);

    let mut found = Vec::with_capacity(count);
    loop {
        let start = before;
        replica.node.read(|state| {
            let inspected = state.returns_before(start).take(limits::RETURNS_PER_LOCK).inspect(|(id, _)| before = *id);
            let listed = inspected.filter(|(_, worker)| is_listed(worker)).take(count - found.len());
            found.extend(listed.map(|(id, worker)| (id, worker.clone())));
        });
        if found.len() == count || before == start {
            return Ok(found);
        }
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
    let reader = ReturnReader { replica, rows };
    if let Some(found) = reader.read(&[(token, worker.clone())]).await?.pop().flatten() {
        return Ok(found);
    }

    if replica.node.read(|state| state.worker(worker).is_none()) {
        return Err(Refusal::WorkerNotFound { worker: worker.clone() }.into());
    }
    let failure = Failure::new(reasons::RETURN_NOT_FOUND, format!("worker {worker} has no return {token}"));
    Err(failure.about("remuda.v1.Return", name::return_name(worker, token)))
}

/// Reads any number of returns with two requests to the storage thread.
struct ReturnReader<'a> {
    replica: &'a Replica,
    rows: &'a Rows,
}

/// The term in which a worker became Available, by the log entry that admitted it.
type Admissions = HashMap<(Revision, WorkerId), u64>;

impl ReturnReader<'_> {
    /// Returns each of these returns in protobuf form, with the revision that it reflects. The result has `None` for
    /// one that the rows lack, or that has been deleted since.
    async fn read(&self, ids: &[(Token, WorkerId)]) -> Result<Vec<Option<(v1::Return, Revision)>>, Failure> {
        let stored = self.read_rows(ids).await?;
        let ends = stored.iter().flatten().filter_map(|(row, _)| Some(row.end.as_ref()?.ended.revision));
        let admissions = self.read_admissions(ends.collect()).await?;

        Ok(stored.into_iter().map(|stored| stored.map(|(row, runs)| self.to_proto(&row, &runs, &admissions))).collect())
    }

    /// Reads the row of each return, and those of its finished runs.
    async fn read_rows(&self, ids: &[(Token, WorkerId)]) -> Result<Vec<Option<(ReturnRow, Vec<RunRow>)>>, Failure> {
        // The state is ahead of the rows, so it knows every run that they have.
        let runs: Vec<Option<Vec<Token>>> = self.replica.node.read(|state| {
            let runs_of = |id| Some(state.runs_of_return(id)?.take(limits::MAX_CLEANING_RUNS_PER_RETURN).collect());
            ids.iter().map(|(id, _)| runs_of(*id)).collect()
        });

        let mut keys = Vec::new();
        for ((id, worker), runs) in ids.iter().zip(&runs) {
            keys.push(row::return_key(worker, *id));
            keys.extend(runs.iter().flatten().map(|run| row::run_key(worker, *id, *run)));
        }
        let mut values = self.rows.get_many(keys).await.map_err(Failure::unreadable)?.into_iter();

        let decode = |runs: Option<Vec<Token>>| {
            let value = values.next().flatten();
            let Some(runs) = runs else { return Ok(None) };
            let runs = values.by_ref().take(runs.len()).flatten().map(|value| row::decode_run(&value));
            let runs = runs.collect::<Result<Vec<_>, _>>()?;
            Ok(value.map(|value| row::decode_return(&value)).transpose()?.map(|row| (row, runs)))
        };
        runs.into_iter().map(decode).collect::<Result<_, row::RowError>>().map_err(Failure::unreadable)
    }

    /// Finds the workers that became Available in these log entries.
    async fn read_admissions(&self, revisions: BTreeSet<Revision>) -> Result<Admissions, Failure> {
        let mut admissions = Admissions::new();
        if revisions.is_empty() {
            return Ok(admissions);
        }

        let keys = revisions.iter().map(|revision| row::events_key(*revision)).collect();
        for (revision, value) in revisions.into_iter().zip(self.rows.get_many(keys).await.map_err(Failure::unreadable)?)
        {
            let events = value.map(|value| row::decode_events(&value)).transpose().map_err(Failure::unreadable)?;
            for event in events.iter().flatten() {
                if let EventKind::Worker(moved) = &event.fact
                    && moved.step == Some(Step::Admit)
                    && moved.to == Some(StateKind::Available)
                {
                    admissions.insert((revision, moved.worker.clone()), event.term);
                }
            }
        }
        Ok(admissions)
    }

    fn to_proto(&self, row: &ReturnRow, runs: &[RunRow], admissions: &Admissions) -> (v1::Return, Revision) {
        let node = &self.replica.node;
        let (open, now, waiting, revision) = node.read(|state| {
            let cleaning = row.end.is_none().then(|| state.worker(&row.worker)?.cleaning()).flatten();
            // The state is ahead of the rows, so the worker may already be in a later return.
            let open = cleaning.filter(|cleaning| cleaning.return_id == row.return_id).cloned();
            let waiting = open.as_ref().and_then(|_| cleaning_wait_to_proto(state, &row.worker, row.return_id));
            (open, node.log_time(state), waiting, state.revision())
        });
        let shown = if open.is_some() { self.rows.revision().max(revision) } else { self.rows.revision() };

        let ended = row.end.as_ref().map(|end| end.ended.revision);
        let admitted = ended.and_then(|ended| Some((ended, *admissions.get(&(ended, row.worker.clone()))?)));
        let ret = return_to_proto(ReturnParts { row, runs, open: open.as_ref(), admitted, now });
        (v1::Return { waiting, ..ret }, shown)
    }
}
