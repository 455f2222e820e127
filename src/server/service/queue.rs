//! Lists waiting acquires, and derives a pool's capacity statistics from them.
//!
//! The waiters are read from storage at a single revision. The workers that could serve them come from the current
//! in-memory state. The registry decides which waiter is served next.

use std::collections::BTreeMap;
use std::time::Instant;

use remuda_registry::queue::Wanting;
use remuda_registry::refusal::Refusal;
use remuda_registry::row::{self, RowError, Table};
use remuda_registry::{PoolId, WaiterId};
use remuda_wire::convert::Violations;
use remuda_wire::convert::queue::waiter_out;
use remuda_wire::convert::sharing::{idle_hosts_out, shortage_out, teams_out};
use remuda_wire::name::{self, Parent};
use remuda_wire::v1;

use super::validate_read_options;
use crate::failure::Failure;
use crate::pages::{PageBuilder, key_after, key_range, query_hash};
use crate::raft::Rows;
use crate::replica::Replica;

/// The number of rows read from storage at a time.
const ROWS_PER_SCAN: usize = 2_000;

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
    let page = replica.page((&parent).into(), token, query, request.read.as_ref(), deadline).await?;
    if let Parent::Pool(pool) = &parent
        && page.after.is_empty()
        && replica.node.read(|state| state.pool(pool).is_none())
    {
        return Err(Refusal::PoolNotFound { pool: pool.clone() }.into());
    }
    let first = page.after.as_slice().try_into().map_or(0, u64::from_be_bytes);
    let first = usize::try_from(first).unwrap_or(usize::MAX);
    let mut begin = 0;
    let mut builder = PageBuilder::new(size, page.after.clone());
    let mut whole = true;
    let waiting = read_waiting_acquires(&page.rows, &parent).await?;
    'pools: for queue in waiting.chunk_by(|(one, _), (next, _)| one.pool == next.pool) {
        let skip = first.saturating_sub(begin).min(queue.len());
        begin += queue.len();
        let matches_job = |at: &usize| request.job_id.is_empty() || queue[*at].0.job.as_str() == request.job_id;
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
            whole = builder.add((position as u64).to_be_bytes().to_vec(), Some(message));
            if !whole {
                break 'pools;
            }
        }
    }
    let (waiters, last) = if whole { builder.last() } else { builder.partial() };
    let header = Some(replica.page_header(&page, request.read.as_ref()));
    Ok(v1::ListWaitersResponse { header, waiters, next_page_token: replica.pages.next_token(&page, last) })
}

/// Reads all rows of `table` and decodes each with `decode`.
async fn read_table<T>(
    rows: &Rows,
    table: Table,
    decode: impl Fn(&[u8], &[u8]) -> Result<T, RowError>,
) -> Result<Vec<T>, Failure> {
    let (mut next, until) = key_range(table, None);
    let mut found = Vec::new();
    loop {
        let chunk = rows.scan(next, until.clone(), ROWS_PER_SCAN).await.map_err(Failure::unreadable)?;
        let Some((last, _)) = chunk.last() else { return Ok(found) };
        next = key_after(Vec::new(), last.clone());
        for (key, value) in &chunk {
            found.push(decode(key, value).map_err(Failure::unreadable)?);
        }
    }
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
    stats.shortages = outlook.short(&queue).into_iter().map(shortage_out).collect();
    stats.idle_hosts = idle_hosts_out(hosts, now);
    Ok(())
}

/// Reads the queued acquires of one pool or of all pools, sorted by pool and then by queue position.
async fn read_waiting_acquires(rows: &Rows, parent: &Parent) -> Result<Vec<Wanting>, Failure> {
    let mut found = read_table(rows, Table::Waiter, |_, value| row::decode_waiter(value)).await?;
    found.retain(|waiter| !matches!(parent, Parent::Pool(pool) if *pool != waiter.pool));
    found.sort_by(|a, b| (&a.pool, a.rank, a.id).cmp(&(&b.pool, b.rank, b.id)));
    let counts: BTreeMap<WaiterId, u32> =
        read_table(rows, Table::Count, row::decode_count).await?.into_iter().collect();
    let wanting = found.into_iter().map(|waiter| {
        let count = counts.get(&waiter.id).copied().unwrap_or(1);
        (waiter, count)
    });
    Ok(wanting.collect())
}
