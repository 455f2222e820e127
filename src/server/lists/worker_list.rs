//! Reads workers as protobuf messages, either by id or as filtered pages.

use std::collections::HashMap;
use std::sync::Arc;

use remuda_registry::agent::Agent;
use remuda_registry::plan::Evidence;
use remuda_registry::row::{self, Table};
use remuda_registry::selector::{Labels, Selector};
use remuda_registry::worker::{StateKind, Worker, WorkerState};
use remuda_registry::{LogTime, PoolId, Revision, WorkerId};
use remuda_wire::convert::worker::{WorkerContext, handover_to_proto, worker_to_proto};
use remuda_wire::mask::ReadMask;
use remuda_wire::name::Parent;
use remuda_wire::v1;

use crate::access;
use crate::failure::Failure;
use crate::lists::pagination::{Page, PageBuilder, key_after, key_range};
use crate::raft::{Node, Rows};

/// The number of rows read from storage at a time.
const ROWS_PER_SCAN: usize = 500;
/// The number of workers read per lock of the state. Entries cannot be applied while the lock is held.
const WORKERS_READ_PER_LOCK: usize = 50;

/// Returns a worker from the in-memory state with that state's revision, or `None` if it does not exist. For a worker
/// in Maintenance, the diagnostic text about its failure (the evidence) is read from storage.
///
/// # Errors
/// Fails if the evidence row cannot be read.
pub(crate) async fn get(node: &Node, id: &WorkerId) -> Result<Option<(Revision, v1::Worker)>, Failure> {
    let found = node.read(|state| {
        let worker = state.worker(id)?.clone();
        let labels = state.labels(&worker).clone();
        let agent = state.agent(&worker.agent).cloned();
        let handover = handover_to_proto(state, &worker);
        Some((worker, labels, agent, handover, node.log_time(state), state.revision()))
    });
    let Some((worker, labels, agent, handover, now, shown)) = found else { return Ok(None) };
    let mut evidence = String::new();
    if matches!(worker.state, WorkerState::Maintenance(_)) {
        let rows = node.rows().await?;
        evidence = read_maintenance_evidence(&rows, &worker).await?;
    }
    let context = worker_context(&worker, agent.as_ref(), labels, evidence, now);
    Ok(Some((shown, v1::Worker { handover, ..worker_to_proto(&worker, context) })))
}

/// Reads the given workers from the in-memory state, keeping only the fields in `mask`. Workers that no longer exist
/// are skipped. The diagnostic text about why a worker is in Maintenance is left empty, because it is only on disk.
pub(crate) fn present(node: &Node, ids: &[WorkerId], mask: &ReadMask) -> Vec<v1::Worker> {
    let mut found = Vec::with_capacity(ids.len());
    for some in ids.chunks(WORKERS_READ_PER_LOCK) {
        found.extend(node.read(|state| {
            let now = node.log_time(state);
            let message = |id| {
                let worker = state.worker(id)?;
                let labels = state.labels(worker).clone();
                let context = worker_context(worker, state.agent(&worker.agent), labels, String::new(), now);
                Some(v1::Worker { handover: handover_to_proto(state, worker), ..worker_to_proto(worker, context) })
            };
            some.iter().filter_map(message).collect::<Vec<_>>()
        }));
    }
    found.into_iter().map(|worker| mask.keep(worker)).collect()
}

/// A query that lists workers.
pub(crate) struct WorkerList<'a> {
    /// The Raft node, whose in-memory state provides the details of each worker's agent.
    pub node: &'a Node,
    /// The pool or worker to which the list is restricted.
    pub parent: &'a Parent,
    /// The selector that a worker's labels must match.
    pub selector: &'a Selector,
    /// The states to include. An empty slice includes all states.
    pub states: &'a [StateKind],
    /// The fields to return for each worker.
    pub mask: &'a ReadMask,
}

impl WorkerList<'_> {
    /// Returns up to `size` workers after the key `after`. If there may be more, also returns the last key that the
    /// page covers. Only the pools of the current caller are listed.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub(crate) async fn page(
        &self,
        rows: &Rows,
        after: Vec<u8>,
        size: usize,
    ) -> Result<(Vec<v1::Worker>, Option<Vec<u8>>), Failure> {
        let mut page = PageBuilder::new(size, after);
        for parent in self.node.read(|state| access::visible_parents(state, self.parent)) {
            if !self.add_workers(rows, &parent, &mut page).await? {
                return Ok(page.partial());
            }
        }
        Ok(page.last())
    }

    /// Reads a page like [`page`](Self::page), but only of the workers that have the ID `worker_id` and run the job
    /// `job_id`. One of the two may be empty. Other workers' rows are not read.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub(crate) async fn page_by_ids(
        &self,
        page: &Page,
        worker_id: &str,
        job_id: &str,
        size: usize,
    ) -> Result<(Vec<v1::Worker>, Option<Vec<u8>>), Failure> {
        let mut keys: Vec<_> = self.find_candidates(worker_id, job_id).iter().map(row::worker_key).collect();
        keys.retain(|key| *key > page.after);

        let mut builder = PageBuilder::new(size, page.after.clone());
        let mut labels = HashMap::new();
        for keys in keys.chunks(ROWS_PER_SCAN) {
            for (key, value) in keys.iter().zip(page.rows.get_many(keys.to_vec()).await.map_err(Failure::unreadable)?) {
                let Some(value) = value else { continue };
                let worker = row::decode_worker(&value).map_err(Failure::unreadable)?;
                let has_job = job_id.is_empty() || worker.lease().is_some_and(|lease| lease.job.as_str() == job_id);
                if has_job
                    && !builder.add(key.clone(), self.message_if_matching(&page.rows, &worker, &mut labels).await?)
                {
                    return Ok(builder.partial());
                }
            }
        }
        Ok(builder.last())
    }

    /// Returns the caller's workers that have the ID `worker_id`, in the order of their rows. If that is empty, returns
    /// those that may run the job `job_id`.
    fn find_candidates(&self, worker_id: &str, job_id: &str) -> Vec<WorkerId> {
        self.node.read(|state| {
            let scope = access::caller().scope(state);
            let is_listed = |id: &WorkerId| match self.parent {
                Parent::All => scope.covers(&id.pool),
                Parent::Pool(pool) => id.pool == *pool,
                Parent::Worker(worker) => id == worker,
            };
            if worker_id.is_empty() {
                return state.workers_with_job(job_id).filter(|id| is_listed(id)).cloned().collect();
            }

            let name = Arc::<str>::from(worker_id);
            let in_each_pool = state.pools().map(|pool| WorkerId::new(pool.id.clone(), Arc::clone(&name)));
            in_each_pool.filter(|id| is_listed(id) && state.worker(id).is_some()).collect()
        })
    }

    /// Adds the matching workers to `page`, continuing after its last key. `parent` selects one worker, one pool or all
    /// pools. Returns `false` if the page is full.
    async fn add_workers(
        &self,
        rows: &Rows,
        parent: &Parent,
        page: &mut PageBuilder<v1::Worker>,
    ) -> Result<bool, Failure> {
        let (from, until) = match parent {
            Parent::All => key_range(Table::Worker, None),
            Parent::Pool(pool) => key_range(Table::Worker, Some(row::worker_prefix(pool))),
            Parent::Worker(worker) => {
                let key = row::worker_key(worker);
                let mut until = key.clone();
                until.push(0);
                (key, until)
            }
        };
        if page.last_key() >= until.as_slice() {
            return Ok(true);
        }

        let mut labels = HashMap::new();
        loop {
            let next = key_after(from.clone(), page.last_key().to_vec());
            let chunk = rows.scan(next, until.clone(), ROWS_PER_SCAN).await.map_err(Failure::unreadable)?;
            let last = chunk.len() < ROWS_PER_SCAN;
            for (key, value) in chunk {
                let worker = row::decode_worker(&value).map_err(Failure::unreadable)?;
                let message = self.message_if_matching(rows, &worker, &mut labels).await?;
                if !page.add(key, message) {
                    return Ok(false);
                }
            }
            if last {
                return Ok(true);
            }
        }
    }

    async fn message_if_matching(
        &self,
        rows: &Rows,
        worker: &Worker,
        cache: &mut HashMap<(PoolId, u32), Arc<Labels>>,
    ) -> Result<Option<v1::Worker>, Failure> {
        if !self.states.is_empty() && !self.states.contains(&worker.state.kind()) {
            return Ok(None);
        }

        let class = (worker.id.pool.clone(), worker.class);
        let labels = match cache.get(&class) {
            Some(labels) => labels.clone(),
            None => {
                let value = rows.get(row::class_key(&class.0, class.1)).await.map_err(Failure::unreadable)?;
                let labels = value
                    .map(|value| row::decode_class(&value))
                    .transpose()
                    .map_err(Failure::unreadable)?
                    .unwrap_or_default();
                cache.insert(class, labels.clone());
                labels
            }
        };
        if !self.selector.matches(&labels) {
            return Ok(None);
        }

        let mut evidence = String::new();
        if matches!(worker.state, WorkerState::Maintenance(_)) {
            evidence = read_maintenance_evidence(rows, worker).await?;
        }
        // Read the agent from memory, because only its current endpoint is useful.
        let (context, handover) = self.node.read(|state| {
            let now = self.node.log_time(state);
            (
                worker_context(worker, state.agent(&worker.agent), labels, evidence, now),
                handover_to_proto(state, worker),
            )
        });
        Ok(Some(self.mask.keep(v1::Worker { handover, ..worker_to_proto(worker, context) })))
    }
}

/// Collects the data for a worker's message that is not stored in the worker's own row.
fn worker_context(
    worker: &Worker,
    agent: Option<&Agent>,
    labels: Arc<Labels>,
    evidence: String,
    now: LogTime,
) -> WorkerContext {
    let texts = |list: &[Arc<str>]| list.iter().map(ToString::to_string).collect();
    WorkerContext {
        labels,
        capabilities: agent.map(|agent| texts(&agent.capabilities)).unwrap_or_default(),
        missing_capabilities: agent.map(|agent| texts(&agent.missing_capabilities)).unwrap_or_default(),
        endpoint: agent.filter(|_| worker.session.is_some()).map(|a| a.endpoint.to_string()).unwrap_or_default(),
        evidence,
        now,
    }
}

async fn read_maintenance_evidence(rows: &Rows, worker: &Worker) -> Result<String, Failure> {
    let value = rows.get(row::evidence_key(&worker.id)).await.map_err(Failure::unreadable)?;
    let evidence: Option<Evidence> =
        value.map(|value| row::decode_evidence(&value)).transpose().map_err(Failure::unreadable)?;
    Ok(evidence.unwrap_or_default().0)
}
