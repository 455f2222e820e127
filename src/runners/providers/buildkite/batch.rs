//! Combines the requests of concurrent runners into few calls, because Buildkite limits the calls per second to each
//! endpoint but accepts many jobs in one call.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::http::CiServerError;

/// The minimum time between two calls to one endpoint. Buildkite's lowest limit is ten calls per second.
const CALL_INTERVAL: Duration = Duration::from_millis(125);
/// The largest number of jobs that Buildkite accepts in one call.
const MAX_BATCH_SIZE: usize = 1_000;

type Reply<T> = oneshot::Sender<Result<Option<T>, CiServerError>>;

/// The queue of requests for one endpoint, which returns a `T` for each job.
#[derive(Default)]
pub(super) struct Batcher<T> {
    pending: RefCell<Vec<(String, Reply<T>)>>,
    /// The earliest time for the next call. Whoever holds the lock makes that call for all pending requests.
    next_call: Mutex<Option<Instant>>,
}

impl<T: Clone> Batcher<T> {
    /// Queries a Buildkite endpoint about one job, sharing the API call with concurrent requests. Returns `None` if the
    /// response omits the job.
    ///
    /// `call` sends a batch of job IDs to the endpoint. It is not used if another request's batch includes this job.
    pub(super) async fn request(
        &self,
        job_id: &str,
        call: impl AsyncFn(Vec<String>) -> Result<HashMap<String, T>, CiServerError>,
    ) -> Result<Option<T>, CiServerError> {
        let enqueue = || {
            let (reply, response) = oneshot::channel();
            self.pending.borrow_mut().push((job_id.to_owned(), reply));
            response
        };

        let mut response = enqueue();
        let mut next_call = self.next_call.lock().await;
        loop {
            match response.try_recv() {
                Ok(result) => return result,
                // The request that was sending this job's batch has been cancelled.
                Err(oneshot::error::TryRecvError::Closed) => response = enqueue(),
                Err(oneshot::error::TryRecvError::Empty) => {}
            }

            if let Some(time) = *next_call {
                sleep_until(time).await;
            }
            let size = self.pending.borrow().len().min(MAX_BATCH_SIZE);
            let batch: Vec<_> = self.pending.borrow_mut().drain(..size).collect();
            let values = call(batch.iter().map(|(id, _)| id.clone()).collect()).await;
            *next_call = Some(Instant::now() + CALL_INTERVAL);

            for (id, reply) in batch {
                // The requester may have stopped waiting.
                let _ = reply.send(values.as_ref().map(|values| values.get(&id).cloned()).map_err(Clone::clone));
            }
        }
    }
}
