//! Reads the history of a worker's states.
//!
//! Scanning an hour of events would take a second on a busy cluster. Each transition records how long the previous
//! state lasted, so the search goes backward from one transition to the next, and skips the events in between.
//! `wire::convert::history` builds the timeline from them.

use std::ops::Range;
use std::time::Instant;

use remuda_registry::refusal::Refusal;
use remuda_registry::row::{self, ReturnRow};
use remuda_registry::time::Moment;
use remuda_registry::worker::StateKind;
use remuda_registry::{Event, EventKind, LogTime, Millis, Revision, Token, WorkerId};
use remuda_wire::convert::Violations;
use remuda_wire::convert::history::{PresentState, Transition, transitions_to_proto};
use remuda_wire::{name, v1};

use super::validate_read_options;
use crate::access::About;
use crate::failure::Failure;
use crate::raft::Rows;
use crate::replica::Replica;

/// The maximum number of a worker's recent returns (cleanings after a lease) that are read to build its history. This
/// covers hours of a constantly busy worker.
const MAX_RETURNS_IN_HISTORY: usize = 100;
/// The number of transitions at which the search stops. A job and its return take four.
const MAX_TRANSITIONS: usize = 4 * MAX_RETURNS_IN_HISTORY;
/// How far a state's recorded duration can differ from its duration in log time. See [`Moment::since`].
const DURATION_TOLERANCE: Millis = Millis(200);
/// The number of revisions that are read at once. It is small because most scans cover only a fraction of a second.
const REVISIONS_PER_SCAN: usize = 32;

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

    let found = replica.node.read(|state| {
        let worker = state.worker(&id)?;
        let since_ms = worker.entered.wall_ms;
        let job = worker.lease().map(|lease| lease.job.clone());
        Some((PresentState { state: worker.state.kind(), since_ms, job }, worker.entered, state.revision()))
    });
    let (present, entered, shown) = found.ok_or_else(|| Refusal::WorkerNotFound { worker: id.clone() })?;

    // Read the rows afterward, so that they include the transition into the present state.
    let rows = replica.node.rows().await?;
    let (from, until) = (row::return_key(&id, Token(0)), row::return_key(&id, Token(u64::MAX)));
    let newest = rows.scan_backward(from, until, MAX_RETURNS_IN_HISTORY).await.map_err(Failure::unreadable)?;
    let past: Result<Vec<_>, _> = newest.iter().rev().map(|(_, value)| row::decode_return(value)).collect();
    let mut past = past.map_err(Failure::unreadable)?;
    past.retain(|row| row.began.revision <= shown);

    let transitions = read_transitions(&rows, &id, entered, &past).await?;
    let parts = transitions_to_proto(&present, &transitions, &past);
    Ok(v1::GetWorkerHistoryResponse { header: Some(replica.read_header(point, shown)?), parts })
}

/// Returns the worker's latest retained transitions, oldest first. The last one is that of the moment `entered`.
async fn read_transitions(
    rows: &Rows,
    worker: &WorkerId,
    entered: Moment,
    returns: &[ReturnRow],
) -> Result<Vec<Transition>, Failure> {
    let known_moments = returns.iter().flat_map(|row| [Some(row.began), row.end.as_ref().map(|end| end.ended)]);
    let known_moments: Vec<Moment> = known_moments.flatten().collect();

    let mut newest_first = Vec::new();
    let mut revisions = entered.revision.0..entered.revision.0 + 1;
    let mut latest = entered.at;
    while newest_first.len() < MAX_TRANSITIONS {
        let found = scan_transitions(rows, worker, revisions, latest).await?;
        let Some((at, oldest)) = found.first().cloned() else { break };
        newest_first.extend(found.into_iter().rev().map(|(_, transition)| transition));
        let Some((_, lasted)) = oldest.before else { break };

        // The previous transition is no older than the last start or end of a return, and often is that very moment.
        let expected = LogTime(at.0.saturating_sub(lasted.0));
        let earliest = LogTime(expected.0.saturating_sub(DURATION_TOLERANCE.0));
        let known = known_moments.iter().rfind(|moment| moment.revision < oldest.revision).copied().unwrap_or_default();
        revisions = known.revision.0..oldest.revision.0;
        if known.at < earliest {
            revisions.start = first_revision_from(rows, revisions.clone(), earliest).await?;
        }
        latest = expected + DURATION_TOLERANCE;
    }

    newest_first.reverse();
    Ok(newest_first)
}

/// Finds the revision from which the events in `revisions` have a log time of at least `time`, by binary search.
async fn first_revision_from(rows: &Rows, mut revisions: Range<u64>, time: LogTime) -> Result<u64, Failure> {
    while !revisions.is_empty() {
        let middle = revisions.start.midpoint(revisions.end);
        match read_events(rows, middle..revisions.end, 1).await?.first() {
            Some((revision, event)) if event.at < time => revisions.start = revision.0 + 1,
            _ => revisions.end = middle,
        }
    }
    Ok(revisions.start)
}

/// Returns the worker's transitions in `revisions` up to the log time `latest`, each with its own log time.
async fn scan_transitions(
    rows: &Rows,
    worker: &WorkerId,
    mut revisions: Range<u64>,
    latest: LogTime,
) -> Result<Vec<(LogTime, Transition)>, Failure> {
    let mut found = Vec::new();
    while !revisions.is_empty() {
        let events = read_events(rows, revisions.clone(), REVISIONS_PER_SCAN).await?;
        let in_time = events.iter().take_while(|(_, event)| event.at <= latest);
        found
            .extend(in_time.filter_map(|(revision, event)| Some((event.at, transition_of(worker, *revision, event)?))));

        match events.last() {
            Some((revision, event)) if event.at <= latest => revisions.start = revision.0 + 1,
            _ => break,
        }
    }
    Ok(found)
}

/// Returns the events of the first `limit` of these revisions that have any.
async fn read_events(rows: &Rows, revisions: Range<u64>, limit: usize) -> Result<Vec<(Revision, Event)>, Failure> {
    let from = row::events_key(Revision(revisions.start));
    let until = row::events_key(Revision(revisions.end));

    let mut events = Vec::new();
    for (key, value) in rows.scan(from, until, limit).await.map_err(Failure::unreadable)? {
        let revision =
            row::events_revision(&key).ok_or_else(|| Failure::unreadable("the key of an event row has no revision"))?;
        let of_revision = row::decode_events(&value).map_err(Failure::unreadable)?;
        events.extend(of_revision.into_iter().map(|event| (revision, event)));
    }
    Ok(events)
}

/// Returns the transition that `event` records, or `None` unless `worker` entered a state in it. Another run of the
/// same cleaning does not count.
fn transition_of(worker: &WorkerId, revision: Revision, event: &Event) -> Option<Transition> {
    let EventKind::Worker(moved) = &event.fact else { return None };
    let state = moved.to.filter(|_| moved.worker == *worker)?;
    if state == StateKind::Cleaning && moved.from == Some(state) {
        return None;
    }

    let return_id = moved.return_id.filter(|_| state == StateKind::Cleaning);
    Some(Transition {
        revision,
        wall_ms: event.wall_ms,
        before: moved.from.map(|from| (from, moved.elapsed)),
        state,
        job: moved.job.clone(),
        return_name: return_id.map(|id| name::return_name(worker, id)).unwrap_or_default(),
    })
}
