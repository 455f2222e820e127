//! Lists waiting acquires, and derives a pool's capacity statistics from them.
//!
//! The waiters are copied from memory at a single revision. The workers that could serve them come from the current
//! state. The registry decides which waiter is served next.

use std::sync::Arc;
use std::time::Instant;

use remuda_registry::capacity::IdleHostSearch;
use remuda_registry::queue::Wanting;
use remuda_registry::refusal::Refusal;
use remuda_registry::{PoolId, State};
use remuda_wire::convert::Violations;
use remuda_wire::convert::queue::waiter_to_proto;
use remuda_wire::convert::sharing::{idle_hosts_to_proto, shortage_to_proto, team_stats_to_proto};
use remuda_wire::name::{self, Parent};
use remuda_wire::v1;

use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::lists::pagination::{PageBuilder, QueueCopy, query_hash};
use crate::raft_runtime::run_blocking;
use crate::replica::Replica;

/// The length from which a queue takes much longer to process than other calls take to move to another thread.
const LONG_QUEUE: usize = 1_000;

/// Returns one page of the waiting acquires. The page token holds an index into the full list, which is the same for
/// all pages.
///
/// # Errors
/// Fails with `POOL_NOT_FOUND`, or with any error of a read.
pub(super) async fn list_waiting_acquires(
    replica: &Replica,
    request: &v1::ListWaitersRequest,
    deadline: Instant,
) -> Result<v1::ListWaitersResponse, Failure> {
    let mut found = Violations::default();
    let parent = found.take("pool", name::parent(&request.pool));
    let of_pools = !matches!(parent, Some(Parent::Worker(_)));
    found.require(of_pools, "pool", "must be empty, `pools/-` or `pools/{pool}`");
    let size = found.page_size("page_size", request.page_size);
    let query = query_hash(&["waiters", &request.pool, &request.job_id]);
    let token = replica.pages.token_in(&mut found, &request.page_token, query);
    validate_read_options(&mut found, request.read.as_ref());
    let parent = found.finish(parent)?;

    let mut page = replica.page(About::filtered(&parent), token, query, request.read.as_ref(), deadline).await?;
    if let Parent::Pool(pool) = &parent
        && page.after.is_empty()
        && replica.node.read(|state| state.pool(pool).is_none())
    {
        return Err(Refusal::PoolNotFound { pool: pool.clone() }.into());
    }

    // Looking up a job that does not wait must not cost a copy of the queue.
    if page.queue.is_none()
        && !request.job_id.is_empty()
        && let (false, shown) =
            replica.node.read(|state| (state.may_have_waiting_job(&request.job_id), state.revision()))
    {
        let mut header = replica.page_header(&page, request.read.as_ref());
        header.revision = header.revision.max(shown.0);
        return Ok(v1::ListWaitersResponse { header: Some(header), ..Default::default() });
    }

    let queue = match page.queue.take() {
        Some(queue) => queue,
        None => Arc::new(copy_queues(replica, &parent).await),
    };
    page.queue = Some(Arc::clone(&queue));

    // Check access again, because the copy may be newer than the state that authorized the read.
    access::check(&replica.node, About::None)?;

    let first = page.after.as_slice().try_into().map_or(0, u64::from_be_bytes);
    let first = usize::try_from(first).unwrap_or(usize::MAX);
    let mut builder = PageBuilder::new(size, page.after.clone());
    let is_whole = process_queue(replica, queue.waiting.len(), || {
        fill_page(replica, &queue.waiting, &request.job_id, (first, size), &mut builder)
    })
    .await;
    let (waiters, last) = if is_whole { builder.last() } else { builder.partial() };

    let mut header = replica.page_header(&page, request.read.as_ref());
    header.revision = header.revision.max(queue.revision.0);
    Ok(v1::ListWaitersResponse {
        header: Some(header),
        waiters,
        next_page_token: replica.pages.next_token(&page, last),
    })
}

/// Returns a sorted copy of the acquire requests that are waiting for workers. It covers the pool that `parent` names,
/// or else all pools that the caller may access.
async fn copy_queues(replica: &Replica, parent: &Parent) -> QueueCopy {
    // Copying a long queue holds up all writes for milliseconds, so look for an existing copy first.
    let (revision, ids): (_, Vec<_>) = replica.node.read(|state| {
        (state.revision(), listed_pools(state, parent).into_iter().flat_map(|pool| state.waiter_ids(pool)).collect())
    });
    if let Some(copy) = replica.pages.find_queue(revision, &ids) {
        return copy;
    }

    let copy = || {
        let (revision, mut waiting): (_, Vec<Wanting>) = replica.node.read(|state| {
            let waiting = listed_pools(state, parent).into_iter().flat_map(|pool| state.copy_waiters(pool));
            (state.revision(), waiting.collect())
        });
        let ids = waiting.iter().map(|(waiter, _)| waiter.id).collect();

        waiting.sort_by(|(a, _), (b, _)| (&a.pool, a.rank, a.id).cmp(&(&b.pool, b.rank, b.id)));
        waiting.shrink_to_fit();
        QueueCopy { revision, ids, waiting: Arc::new(waiting) }
    };
    process_queue(replica, ids.len(), copy).await
}

fn listed_pools<'a>(state: &'a State, parent: &'a Parent) -> Vec<&'a PoolId> {
    if let Parent::Pool(pool) = parent {
        return vec![pool];
    }

    let scope = access::caller().scope(state);
    state.pools().map(|pool| &pool.id).filter(|pool| scope.covers(pool)).collect()
}

/// Runs `work` on a queue of `length` waiters. For a long queue, other calls continue on another thread meanwhile.
async fn process_queue<T>(replica: &Replica, length: usize, work: impl FnOnce() -> T) -> T {
    if length < LONG_QUEUE {
        return work();
    }

    let _thread = replica.pages.queue_threads.acquire().await;
    run_blocking(work)
}

/// Adds up to `size` of the acquires in `waiting` to a page, starting at the index `first`. If `job` is not empty, only
/// that job's acquires are added. Returns `false` if more remain.
fn fill_page(
    replica: &Replica,
    waiting: &[Wanting],
    job: &str,
    (first, size): (usize, usize),
    builder: &mut PageBuilder<v1::Waiter>,
) -> bool {
    let scope = replica.node.read(|state| access::caller().scope(state));
    let mut begin = 0;
    for queue in waiting.chunk_by(|(one, _), (next, _)| one.pool == next.pool) {
        let skip = first.saturating_sub(begin).min(queue.len());
        begin += queue.len();
        let matches_job = |at: &usize| job.is_empty() || queue[*at].0.job.as_str() == job;
        // Take one extra item to find out whether there is another page.
        let positions: Vec<_> = (skip..queue.len()).filter(matches_job).take(size + 1).collect();

        // The copy may have been made for another account, which has passed on its page token.
        if positions.is_empty() || !scope.covers(&queue[0].0.pool) {
            continue;
        }

        let outlook = replica.node.read(|state| state.queue_snapshot(&queue[0].0.pool)).outlook();
        for (at, status) in positions.iter().zip(outlook.standings(queue, positions.iter().copied())) {
            let (waiter, count) = &queue[*at];
            let fits = outlook.fitting.get(&waiter.key);
            let message = replica.node.read(|state| waiter_to_proto(state, (waiter, *count), &status, fits));
            let position = begin - queue.len() + at + 1;
            if !builder.add((position as u64).to_be_bytes().to_vec(), Some(message)) {
                return false;
            }
        }
    }
    true
}

/// Adds capacity data to a pool's statistics: each team's current and past usage, the number of missing workers, and
/// the idle hosts that could be removed.
pub(super) async fn add_capacity_stats(replica: &Replica, pool: &PoolId, stats: &mut v1::PoolStats) {
    let _turn = replica.access.read_turn().await;
    let queue = copy_queues(replica, &Parent::Pool(pool.clone())).await.waiting;
    let node = &replica.node;
    let (snapshot, mut teams, now, classes) = node.read(|state| {
        let classes = state.pool_counts(pool).unwrap_or_default().classes;
        (state.queue_snapshot(pool), state.teams_of(pool), node.log_time(state), classes as usize)
    });

    process_queue(replica, queue.len() + classes, || {
        let outlook = snapshot.outlook();
        outlook.count_waiting(&queue, &mut teams);
        stats.teams = team_stats_to_proto(teams, now);
        stats.shortages = outlook.short(&outlook.within_limits(&queue)).into_iter().map(shortage_to_proto).collect();

        let mut idle_hosts = IdleHostSearch::new(pool, &outlook);
        while node.read(|state| idle_hosts.step(state)) {}
        stats.idle_hosts = idle_hosts_to_proto(idle_hosts.finish(), now);
    })
    .await;
}
