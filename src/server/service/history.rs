//! Reads the history of a worker's states.
//!
//! Scanning an hour of events would take a second on a busy cluster. Each of the worker's returns records the entry in
//! which it began, so only those entries are read. `wire::convert::history` builds the timeline from them.

use std::time::Instant;

use remuda_registry::refusal::Refusal;
use remuda_registry::row::{self, ReturnRow};
use remuda_registry::worker::StateKind;
use remuda_registry::{EventKind, Millis};
use remuda_wire::convert::Violations;
use remuda_wire::convert::history::{PastReturn, PresentState, worker_history_to_proto};
use remuda_wire::name::{self, Parent};
use remuda_wire::v1;

use super::{returns, validate_read_options};
use crate::access::About;
use crate::failure::Failure;
use crate::raft::Rows;
use crate::replica::Replica;

/// The maximum number of a worker's recent returns (cleanings after a lease) that are read to build its history. This
/// covers hours of a constantly busy worker.
const MAX_RETURNS_IN_HISTORY: usize = 100;

/// Returns the recent state history of a worker.
///
/// # Errors
/// Fails with `WORKER_NOT_FOUND`, or with any error of a read.
pub(super) async fn read_state_history(
    replica: &Replica,
    request: &v1::GetWorkerHistoryRequest,
    deadline: Instant,
) -> Result<v1::GetWorkerHistoryResponse, Failure> {
    let mut found = Violations::default();
    let worker = found.take("name", name::worker(&request.name));
    validate_read_options(&mut found, request.read.as_ref());
    let id = found.finish(worker)?;
    let point = replica.prepare_read(About::Worker(&id), request.read.as_ref(), deadline).await?;
    let _turn = replica.access.read_turn().await;

    // Read the rows first, so that the worker's state is never older than its returns.
    let rows = replica.node.rows().await?;
    let found = replica.node.read(|state| {
        let worker = state.worker(&id)?;
        let since_ms = worker.entered.wall_ms;
        let job = worker.lease().map(|lease| lease.job.clone());
        Some((PresentState { state: worker.state.kind(), since_ms, job }, state.revision()))
    });
    let (present, shown) = found.ok_or_else(|| Refusal::WorkerNotFound { worker: id.clone() })?;
    let mut past = Vec::new();
    for (_, key) in returns::newest_return_keys(&rows, &[Parent::Worker(id)], u64::MAX, MAX_RETURNS_IN_HISTORY)
        .await?
        .into_iter()
        .rev()
    {
        let Some(value) = rows.get(key).await.map_err(Failure::unreadable)? else { continue };
        let row = row::decode_return(&value).map_err(Failure::unreadable)?;
        let before = state_before_return(&rows, &row).await?;
        past.push(PastReturn { row, before });
    }
    let parts = worker_history_to_proto(&present, &past);
    Ok(v1::GetWorkerHistoryResponse { header: Some(replica.read_header(point, shown)?), parts })
}

/// Returns the state that a worker was in before the cleaning that `row` records, and how long that state lasted. This
/// is read from the event that started the cleaning, so the result is `None` if that event is no longer stored.
async fn state_before_return(rows: &Rows, row: &ReturnRow) -> Result<Option<(StateKind, Millis)>, Failure> {
    let value = rows.get(row::events_key(row.began.revision)).await.map_err(Failure::unreadable)?;
    let events = value.map(|value| row::decode_events(&value)).transpose().map_err(Failure::unreadable)?;
    let found = events.unwrap_or_default().into_iter().find_map(|event| match event.fact {
        EventKind::Worker(moved) if moved.worker == row.worker && moved.run == Some(row.return_id) => Some(moved),
        _ => None,
    });
    Ok(found.and_then(|moved| Some((moved.from?, moved.elapsed))))
}
