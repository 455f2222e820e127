//! The API that release 95dcbec2 added. `generate` wrote this file; do not edit it.

use remuda_client::wire::EXTENSIONS_LEVEL as _;
use remuda_client::wire::convert::agent::{MEASURE_HOST_CAPABILITY as _, session_details_from_proto as _};
use remuda_client::wire::convert::history::{Transition as _, transitions_to_proto as _};
use remuda_client::wire::convert::lease::renew_job_from_proto as _;
use remuda_client::wire::convert::needs::pool_verdict_to_proto as _;
use remuda_client::wire::convert::pool_settings::{Resolved as _, create as _, to_proto as _, update as _};
use remuda_client::wire::execution_endpoint::{
    CALLBACK_CAPABILITY as _, CALLBACKS_LEVEL as _, OUTBOUND_ONLY_ADDRESS as _,
};
use remuda_client::wire::release::{CURRENT as _, HEADER as _};
use remuda_client::wire::variables::{read as _, read_text as _};

use crate::prelude::*;

fn client_builder_credentials_of(this: ClientBuilder, login: &Login) -> ClientBuilder {
    ClientBuilder::credentials_of(this, login)
}

fn client_builder_proxy(this: ClientBuilder, url: impl Into<String>) -> ClientBuilder {
    ClientBuilder::proxy(this, url)
}

fn client_without_token(this: &Client) -> Client {
    Client::without_token(this)
}

async fn client_list_until<R: Paged>(
    this: &Client,
    request: R,
    is_enough: impl Fn(&R::Answer) -> bool + Sync,
) -> Result<R::Answer, Error> {
    Client::list_until(this, request, is_enough).await
}

fn error_agent_unreachable(message: impl Into<String>) -> Error {
    Error::agent_unreachable(message)
}

async fn execution_with_timeout(this: Execution, timeout: Duration) -> Result<Execution, Error> {
    Execution::with_timeout(this, timeout).await
}

async fn execution_signal_process(this: &Execution, signal: i32) -> Result<(), Error> {
    Execution::signal_process(this, signal).await
}

fn logs_with_confirmation(this: Logs) -> Logs {
    Logs::with_confirmation(this)
}

async fn logs_confirm_stored(this: &Logs, id: &str) -> Result<(), Error> {
    Logs::confirm_stored(this, id).await
}

async fn client_renew_by_job(
    this: &Client,
    worker: &WorkerId,
    job: &JobId,
    epoch: Option<u64>,
    ttl: Option<Duration>,
) -> Result<RenewalResult, Error> {
    Client::renew_by_job(this, worker, job, epoch, ttl).await
}

fn login_with_proxy(this: Login, url: Option<&str>) -> Login {
    Login::with_proxy(this, url)
}

fn login_proxy(this: &Login) -> Option<&str> {
    Login::proxy(this)
}

async fn client_begin_return_with_exit_status(
    this: &Client,
    key: &LeaseKey,
    outcome: JobOutcome,
    status: Option<u32>,
) -> Result<String, WorkerReturnError> {
    Client::begin_return_with_exit_status(this, key, outcome, status).await
}

fn return_options_exit_status(this: ReturnOptions, status: impl Into<Option<u32>>) -> ReturnOptions {
    ReturnOptions::exit_status(this, status)
}

async fn client_warn_if_job_id_is_reused(this: &Client, worker: &WorkerId, job: &JobId, epoch: u64) {
    Client::warn_if_job_id_is_reused(this, worker, job, epoch).await
}
