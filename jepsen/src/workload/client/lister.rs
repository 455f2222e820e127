//! A client that lists workers in small pages, reads a single worker, and records the results for
//! `checker/response_fields.rs`.

use anyhow::{Context as _, Result};
use remuda_client::CallOptions;
use remuda_wire::v1;

use super::SimulatedClient;
use crate::history::observations::{Detail, Shown, ShownWorker};
use crate::history::replica_log::condition;
use crate::plan::pools::{POOL, ZONES, selector, short_name};

/// The page size, small enough that each list has several pages.
const PAGE_SIZE: i32 = 7;

impl SimulatedClient {
    /// Lists the pool's workers and records them. A list that fails midway is discarded, because only the replica that
    /// started it can continue it.
    pub(super) async fn list(&mut self) -> Result<()> {
        let zone = self.stream.chance(500).then(|| self.stream.index(ZONES.len()));
        let mut request = v1::ListWorkersRequest {
            parent: format!("pools/{POOL}"),
            selector: selector(zone),
            page_size: PAGE_SIZE,
            ..Default::default()
        };

        let asked = self.load.recorder.now();
        let mut call_options = self.call_options();
        let mut revisions = Vec::new();
        let mut workers = Vec::new();
        loop {
            let Ok(answered) = self.client.request_with(call_options, request.clone()).await else { return Ok(()) };
            revisions.push(answered.answer.header.context("the response has no header")?.revision);
            workers.extend(answered.answer.workers.iter().map(to_shown_worker).collect::<Result<Vec<_>>>()?);
            if answered.answer.next_page_token.is_empty() {
                break;
            }
            request.page_token = answered.answer.next_page_token;
            call_options = CallOptions { first: Some(answered.url), ..self.call_options() };
        }

        self.load.details.put(&Detail::Shown(Shown { asked, revisions, list: true, zone, workers }))?;
        self.read_one_worker().await
    }

    async fn read_one_worker(&mut self) -> Result<()> {
        let request = v1::GetWorkerRequest { name: self.stream.pick(&self.load.workers).clone(), read: None };
        let asked = self.load.recorder.now();
        let Ok(answered) = self.client.request_with(self.call_options(), request).await else { return Ok(()) };
        let revisions = vec![answered.answer.header.context("the response has no header")?.revision];
        let workers =
            vec![to_shown_worker(answered.answer.worker.as_ref().context("the read response has no worker")?)?];
        self.load.details.put(&Detail::Shown(Shown { asked, revisions, list: false, zone: None, workers }))
    }
}

fn to_shown_worker(worker: &v1::Worker) -> Result<ShownWorker> {
    let number = |name: &str| name.rsplit('/').next().and_then(|number| number.parse().ok()).unwrap_or(0);
    let lease = worker.lease.as_ref();
    Ok(ShownWorker {
        name: short_name(&worker.name),
        state: condition(worker.state().as_str_name()).context("the worker in the response has no state")?,
        entered: (worker.revision, worker.since_log_ms),
        token: worker.token,
        uses: worker.uses,
        ordered: worker.cordon.is_some(),
        last_return: number(&worker.last_return),
        lease: lease.map(|lease| (lease.epoch, lease.job_id.clone(), lease.granted_revision, lease.interrupted)),
        run: worker.run.as_ref().map(|run| (run.run, run.attempt)),
    })
}
