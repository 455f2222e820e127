//! Why somebody who asked for a worker by its name did not get it: it is held, out of service, or there is none of that name.
//!
//! Never here: why a pool has no free worker; `remuda pool waiting` says that.

use std::time::Duration;

use remuda_client::{Acquire, Client, Error, reason};
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{GetWorkerRequest, Worker};
use tonic::Code;

use crate::cells;
use crate::failure::Failure;

/// For a question whose answer is only for people.
const SOON: Duration = Duration::from_secs(2);

/// The failure of an acquire, which says what became of the worker that was named.
pub(crate) async fn explain(client: &Client, request: &Acquire, error: Error) -> Failure {
    if !error.is(reason::NO_AVAILABLE_WORKER) || !request.pool.contains("/workers/") {
        return error.into();
    }
    let asked = client.ask(GetWorkerRequest { name: request.pool.clone(), ..Default::default() });
    let why = match tokio::time::timeout(SOON, asked).await {
        Ok(Ok(answer)) => answer.worker.as_ref().and_then(why),
        Ok(Err(missing)) if missing.code() == Code::NotFound => Some("there is no worker of that name".to_owned()),
        Ok(Err(_)) | Err(_) => None,
    };
    let Some(why) = why else { return error.into() };
    Error::own(error.reason(), error.code(), error.outcome(), format!("{}: {why}", error.message())).into()
}

fn why(worker: &Worker) -> Option<String> {
    match (worker.state(), &worker.lease) {
        (State::Busy, Some(lease)) if lease.holder.is_empty() => Some(format!("job {} has it", lease.job_id)),
        (State::Busy, Some(lease)) => Some(format!("job {} of {} has it", lease.job_id, lease.holder)),
        // It is free by now.
        (State::Available | State::Ready, _) => None,
        (state, _) => Some(format!("it is {}", cells::state(state))),
    }
}
