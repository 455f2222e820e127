//! Reads the pools' queues from storage, and shares a recent copy between stale reads.
//!
//! Every `remuda run` that waits in a terminal keeps asking for its own position. Reading and sorting a long queue for each of
//! them would occupy a core.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use remuda_registry::queue::Wanting;
use remuda_registry::row::{self, RowError, Table};
use remuda_registry::{Revision, WaiterId};
use remuda_wire::name::Parent;

use crate::failure::Failure;
use crate::pages::{key_after, key_range};
use crate::raft::{Node, Rows};

/// The number of rows read from storage at a time.
const ROWS_PER_SCAN: usize = 2_000;
/// How long a copy of the queues serves stale reads.
const QUEUE_COPY_LIFETIME: Duration = Duration::from_secs(1);

/// The queued acquires of all pools at one revision.
pub(crate) struct QueueCopy {
    pub(crate) revision: Revision,
    /// The acquires, sorted by pool and then by queue position.
    pub(crate) waiting: Vec<Wanting>,
    read_at: Instant,
}

/// The copy of the queues that stale reads share. A task owns the copy for [`QUEUE_COPY_LIFETIME`].
#[derive(Default)]
pub(crate) struct RecentQueues(tokio::sync::Mutex<Weak<QueueCopy>>);

impl RecentQueues {
    /// Returns the current copy, or reads a new one if it is too old or predates `min_revision`.
    pub(crate) async fn get(&self, node: &Node, min_revision: Revision) -> Result<Arc<QueueCopy>, Failure> {
        let mut slot = self.0.lock().await;
        let is_usable =
            |copy: &Arc<QueueCopy>| copy.read_at.elapsed() < QUEUE_COPY_LIFETIME && copy.revision >= min_revision;
        if let Some(copy) = slot.upgrade().filter(is_usable) {
            return Ok(copy);
        }
        let rows = node.rows().await?;
        let waiting = read_waiting_acquires(&rows, &Parent::All).await?;
        let copy = Arc::new(QueueCopy { revision: rows.revision(), waiting, read_at: Instant::now() });
        *slot = Arc::downgrade(&copy);
        let kept = Arc::clone(&copy);
        tokio::spawn(async move {
            tokio::time::sleep(QUEUE_COPY_LIFETIME).await;
            drop(kept);
        });
        Ok(copy)
    }
}

/// Reads the queued acquires of one pool or of all pools, sorted by pool and then by queue position.
pub(crate) async fn read_waiting_acquires(rows: &Rows, parent: &Parent) -> Result<Vec<Wanting>, Failure> {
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
