//! Lists waiting acquires, and derives a pool's capacity statistics from them.
//!
//! The waiters are read from storage at a single revision. The workers that could serve them come from the current
//! in-memory state. The registry decides which waiter is served next.

use std::time::Instant;

use remuda_registry::queue::Wanting;
use remuda_registry::refusal::Refusal;
use remuda_registry::{PoolId, Revision};
use remuda_wire::convert::Violations;
use remuda_wire::convert::queue::waiter_out;
use remuda_wire::convert::sharing::{idle_hosts_out, shortage_out, teams_out};
use remuda_wire::name::{self, Parent};
use remuda_wire::v1;

use super::validate_read_options;
use crate::access::{self, About};
use crate::failure::Failure;
use crate::pages::{PageBuilder, query_hash};
use crate::recent_queues::read_waiting_acquires;
use crate::replica::Replica;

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
    if let (Parent::Pool(pool), None) = (&parent, &token)
        && let Some(response) = list_from_recent_copy(replica, request, pool, size, deadline).await?
    {
        return Ok(response);
    }
    let page = replica.page((&parent).into(), token, query, request.read.as_ref(), deadline).await?;
    if let Parent::Pool(pool) = &parent
        && page.after.is_empty()
        && replica.node.read(|state| state.pool(pool).is_none())
    {
        return Err(Refusal::PoolNotFound { pool: pool.clone() }.into());
    }
    let first = page.after.as_slice().try_into().map_or(0, u64::from_be_bytes);
    let first = usize::try_from(first).unwrap_or(usize::MAX);
    let waiting = read_waiting_acquires(&page.rows, &parent).await?;
    let mut builder = PageBuilder::new(size, page.after.clone());
    let is_whole = fill_page(replica, &waiting, &request.job_id, (first, size), &mut builder);
    let (waiters, last) = if is_whole { builder.last() } else { builder.partial() };
    let header = Some(replica.page_header(&page, request.read.as_ref()));
    Ok(v1::ListWaitersResponse { header, waiters, next_page_token: replica.pages.next_token(&page, last) })
}

/// Responds to a stale read of one job's acquires from the shared copy. Returns `None` for any other request, or if the
/// result needs several pages.
async fn list_from_recent_copy(
    replica: &Replica,
    request: &v1::ListWaitersRequest,
    pool: &PoolId,
    size: usize,
    deadline: Instant,
) -> Result<Option<v1::ListWaitersResponse>, Failure> {
    let stale = request.read.filter(|read| read.consistency() == v1::Consistency::Stale);
    let Some(read) = stale.filter(|_| !request.job_id.is_empty()) else { return Ok(None) };
    replica.prepare_read(About::Pool(pool), Some(&read), deadline).await?;
    let copy = replica.recent_queues.get(&replica.node, Revision(read.min_revision)).await?;
    // Check access again, because the copy may be newer than the state that authorized the read.
    access::check(&replica.node, About::Pool(pool))?;
    if replica.node.read(|state| state.pool(pool).is_none()) {
        return Ok(None);
    }
    let start = copy.waiting.partition_point(|(waiter, _)| waiter.pool < *pool);
    let end = copy.waiting.partition_point(|(waiter, _)| waiter.pool <= *pool);
    let mut builder = PageBuilder::new(size, Vec::new());
    let is_whole = fill_page(replica, &copy.waiting[start..end], &request.job_id, (0, size), &mut builder);
    let header = Some(replica.header(copy.revision, true));
    Ok(is_whole.then(|| v1::ListWaitersResponse { header, waiters: builder.last().0, next_page_token: String::new() }))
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
    let mut begin = 0;
    for queue in waiting.chunk_by(|(one, _), (next, _)| one.pool == next.pool) {
        let skip = first.saturating_sub(begin).min(queue.len());
        begin += queue.len();
        let matches_job = |at: &usize| job.is_empty() || queue[*at].0.job.as_str() == job;
        // Take one extra item to find out whether there is another page.
        let positions: Vec<_> = (skip..queue.len()).filter(matches_job).take(size + 1).collect();
        if positions.is_empty() {
            continue;
        }
        let outlook = replica.node.read(|state| state.outlook(&queue[0].0.pool));
        for (at, status) in positions.iter().zip(outlook.standings(queue, positions.iter().copied())) {
            let (waiter, count) = &queue[*at];
            let fits = outlook.fitting.get(&waiter.key);
            let message = replica.node.read(|state| waiter_out(state, (waiter, *count), &status, fits));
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
///
/// # Errors
/// Fails with any error of a read.
pub(super) async fn add_capacity_stats(
    replica: &Replica,
    pool: &PoolId,
    stats: &mut v1::PoolStats,
) -> Result<(), Failure> {
    let queue = read_waiting_acquires(&replica.node.rows().await?, &Parent::Pool(pool.clone())).await?;
    let node = &replica.node;
    let (outlook, mut teams, hosts, now) =
        node.read(|state| (state.outlook(pool), state.teams_of(pool), state.idle_hosts(pool), node.log_time(state)));
    outlook.count_waiting(&queue, &mut teams);
    stats.teams = teams_out(teams, now);
    stats.shortages = outlook.short(&outlook.within_limits(&queue)).into_iter().map(shortage_out).collect();
    stats.idle_hosts = idle_hosts_out(hosts, now);
    Ok(())
}
