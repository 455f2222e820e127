//! The API that release 23df20b added. `generate` wrote this file; do not edit it.

use remuda_client::endpoints::{Chosen as _, Endpoints as _, PASSED_OVER as _, channel as _};
use remuda_client::execution::{Attachment as _, Execution as _, OUT_OF_REACH as _, Output as _};
use remuda_client::pipe::{
    Calls as _, Outgoing as _, Pipe as _, Pipes as _, Standing as _, Tagged as _, status_of as _,
};
use remuda_client::wire::convert::agent::{
    Heartbeat as _, agent_in as _, assignment_of as _, heartbeat_in as _, open_session_in as _, registration_out as _,
    report_in as _, text as _,
};
use remuda_client::wire::convert::event::{event_out as _, pool_of as _, verdict_out as _};
use remuda_client::wire::convert::fault::{declared_out as _, job_key_out as _, resume_probe_in as _, unfence_in as _};
use remuda_client::wire::convert::lease::{
    acquire_in as _, cancel_in as _, lease_out as _, met_out as _, outcome_out as _, renew_after as _,
    renewals_in as _, renewed_out as _, return_in as _, unrenewed_out as _,
};
use remuda_client::wire::convert::log::{command_out as _, result_out as _};
use remuda_client::wire::convert::plan::{plan_out as _, receipt_out as _};
use remuda_client::wire::convert::pool::{
    Update as _, counts_out as _, create_in as _, delete_in as _, merged as _, pool_out as _, spec_out as _,
    update_in as _,
};
use remuda_client::wire::convert::request::{id_in as _, id_out as _, mark_in as _};
use remuda_client::wire::convert::returns::{Parts as _, return_out as _};
use remuda_client::wire::convert::worker::{
    Beside as _, OrderIn as _, cordon_out as _, drain_in as _, operate_in as _, phase_out as _, reason_out as _,
    retired_out as _, state_out as _, states_in as _, worker_out as _,
};
use remuda_client::wire::convert::{
    FieldViolation as _, Violations as _, duration as _, map_of as _, timestamp as _, word as _,
};
use remuda_client::wire::json::{descriptors as _, to_json as _};
use remuda_client::wire::mask::{copied as _, is_path as _};
use remuda_client::wire::name::{
    NameError as _, Parent as _, is_id as _, parent as _, pool as _, pool_id as _, pool_name as _, return_ as _,
    return_name as _, worker as _, worker_name as _,
};
use remuda_client::wire::reasons::{DOMAIN as _, Effect as _, Reason as _, explain as _, find as _, of_refusal as _};
use remuda_client::wire::selector::{SelectorError as _, is_key as _, is_value as _, parse as _};
use remuda_client::wire::{FILE_DESCRIPTOR_SET as _, PEER_DESCRIPTOR_SET as _};
use remuda_client::{
    Acquire as _, Answered as _, Attempt as _, BootInstant as _, Call as _, Changes as _, Client as _, DOMAIN as _,
    Ended as _, Error as _, From as _, Headed as _, JobId as _, Lease as _, LeaseKey as _, Outcome as _, Paged as _,
    Part as _, Patience as _, Secret as _, Standing as _, Violation as _, WatchOptions as _, WorkerId as _,
    WorkerReturnError as _, Write as _, believed_until as _, reason as _,
};

use crate::prelude::*;

fn acquire_new(pool: impl Into<String>, job: JobId) -> Acquire {
    Acquire::new(pool, job)
}

fn acquire_wait(this: Acquire, wait: Duration) -> Acquire {
    Acquire::wait(this, wait)
}

fn acquire_selector(this: Acquire, selector: impl Into<String>) -> Acquire {
    Acquire::selector(this, selector)
}

fn acquire_label(this: Acquire, key: impl Into<String>, value: impl Into<String>) -> Acquire {
    Acquire::label(this, key, value)
}

async fn client_acquire(this: &Client, acquire: &Acquire) -> Result<Lease, Error> {
    Client::acquire(this, acquire).await
}

async fn client_acquire_unheld(this: &Client, acquire: &Acquire) -> Result<(LeaseKey, v1::Lease), Error> {
    Client::acquire_unheld(this, acquire).await
}

async fn client_lease(this: &Client, worker: &WorkerId) -> Result<v1::Lease, Error> {
    Client::lease(this, worker).await
}

fn client_new<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Client, Error> {
    Client::new(endpoints)
}

fn client_fixed<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Client, Error> {
    Client::fixed(endpoints)
}

fn client_streamed(this: &Client) -> Client {
    Client::streamed(this)
}

fn client_endpoints(this: &Client) -> &Endpoints {
    Client::endpoints(this)
}

async fn client_ask<R: Call>(this: &Client, request: R) -> Result<R::Answer, Error> {
    Client::ask(this, request).await
}

async fn client_ask_with<R: Call>(this: &Client, patience: Patience, request: R) -> Result<Answered<R::Answer>, Error> {
    Client::ask_with(this, patience, request).await
}

async fn client_write<R: Write>(this: &Client, request: R) -> Result<R::Answer, Error> {
    Client::write(this, request).await
}

async fn client_write_with<R: Write>(
    this: &Client,
    patience: Patience,
    request: R,
) -> Result<Answered<R::Answer>, Error> {
    Client::write_with(this, patience, request).await
}

async fn client_list<R: Paged>(this: &Client, request: R) -> Result<R::Answer, Error> {
    Client::list(this, request).await
}

async fn client_call<T, F, Fut>(this: &Client, patience: &Patience, send: F) -> Result<Answered<T>, Error>
where
    T: Headed,
    F: FnMut(Attempt) -> Fut,
    Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    Client::call(this, patience, send).await
}

fn boot_instant_now() -> BootInstant {
    BootInstant::now()
}

fn boot_instant_after(this: BootInstant, duration: Duration) -> BootInstant {
    BootInstant::after(this, duration)
}

fn boot_instant_left(this: BootInstant, now: BootInstant) -> Duration {
    BootInstant::left(this, now)
}

fn endpoints_new<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Endpoints, Error> {
    Endpoints::new(endpoints)
}

fn endpoints_fixed(this: Endpoints) -> Endpoints {
    Endpoints::fixed(this)
}

fn endpoints_urls(this: &Endpoints) -> Vec<String> {
    Endpoints::urls(this)
}

fn endpoints_leader(this: &Endpoints) -> Option<String> {
    Endpoints::leader(this)
}

fn endpoints_choose(this: &Endpoints, tried: &[String]) -> Option<Chosen> {
    Endpoints::choose(this, tried)
}

fn endpoints_at(this: &Endpoints, url: &str) -> Option<Chosen> {
    Endpoints::at(this, url)
}

fn endpoints_succeeded(this: &Endpoints, url: &str) {
    Endpoints::succeeded(this, url)
}

fn endpoints_failed(this: &Endpoints, url: &str) {
    Endpoints::failed(this, url)
}

fn endpoints_hint(this: &Endpoints, endpoint: &str, term: u64) {
    Endpoints::hint(this, endpoint, term)
}

fn call_channel(url: &str) -> Result<Channel, Error> {
    channel(url)
}

fn error_own(reason: &str, code: Code, outcome: Outcome, message: impl Into<String>) -> Error {
    Error::own(reason, code, outcome, message)
}

fn error_invalid(message: impl Into<String>) -> Error {
    Error::invalid(message)
}

fn error_from_status(status: &Status) -> Error {
    Error::from_status(status)
}

fn error_reason(this: &Error) -> &str {
    Error::reason(this)
}

fn error_is(this: &Error, reason: &str) -> bool {
    Error::is(this, reason)
}

fn error_message(this: &Error) -> &str {
    Error::message(this)
}

fn error_code(this: &Error) -> Code {
    Error::code(this)
}

fn error_outcome(this: &Error) -> Outcome {
    Error::outcome(this)
}

fn error_fact<'this>(this: &'this Error, key: &str) -> Option<&'this str> {
    Error::fact(this, key)
}

fn error_facts(this: &Error) -> &BTreeMap<String, String> {
    Error::facts(this)
}

fn error_violations(this: &Error) -> &[Violation] {
    Error::violations(this)
}

fn error_retry_after(this: &Error) -> Option<Duration> {
    Error::retry_after(this)
}

fn error_said_by_cluster(this: &Error) -> bool {
    Error::said_by_cluster(this)
}

fn client_execution(this: &Client, key: &LeaseKey) -> Result<Execution, Error> {
    Client::execution(this, key)
}

async fn execution_start(
    this: &Execution,
    command: Vec<String>,
    env: HashMap<String, String>,
    input: bool,
) -> Result<bool, Error> {
    Execution::start(this, command, env, input).await
}

async fn execution_standing(this: &Execution) -> Result<GetExecutionResponse, Error> {
    Execution::standing(this).await
}

async fn execution_signal(this: &Execution, signal: i32) -> Result<(), Error> {
    Execution::signal(this, signal).await
}

async fn execution_write(this: &Execution, offset: u64, data: &[u8], end: bool) -> Result<u64, Error> {
    Execution::write(this, offset, data, end).await
}

fn execution_attach(this: &Execution) -> Attachment<'_> {
    Execution::attach(this)
}

async fn attachment_next(this: &mut Attachment<'_>) -> Option<Result<Output, Error>> {
    <Attachment<'_>>::next(this).await
}

fn secret_random() -> Secret {
    Secret::random()
}

fn secret_from_bytes(bytes: [u8; 32]) -> Secret {
    Secret::from_bytes(bytes)
}

fn secret_bytes(this: &Secret) -> &[u8; 32] {
    Secret::bytes(this)
}

fn secret_sha256(this: &Secret) -> Vec<u8> {
    Secret::sha256(this)
}

fn lease_key(this: &Lease) -> &LeaseKey {
    Lease::key(this)
}

fn lease_worker(this: &Lease) -> &WorkerId {
    Lease::worker(this)
}

fn lease_job(this: &Lease) -> &JobId {
    Lease::job(this)
}

fn lease_epoch(this: &Lease) -> u64 {
    Lease::epoch(this)
}

fn lease_standing(this: &Lease) -> Standing {
    Lease::standing(this)
}

async fn lease_changed(this: &mut Lease) -> Standing {
    Lease::changed(this).await
}

async fn lease_ended(this: &mut Lease) -> Ended {
    Lease::ended(this).await
}

fn call_believed_until(sent: BootInstant, granted: Duration) -> BootInstant {
    believed_until(sent, granted)
}

fn client_hold(this: &Client, key: LeaseKey) -> Lease {
    Client::hold(this, key)
}

fn client_let_go(this: &Client, lease: &Lease) {
    Client::let_go(this, lease)
}

async fn client_renew(this: &Client, key: &LeaseKey, ttl: Option<Duration>) -> Result<RenewalResult, Error> {
    Client::renew(this, key, ttl).await
}

fn worker_id_as_str(this: &WorkerId) -> &str {
    WorkerId::as_str(this)
}

fn worker_id_pool(this: &WorkerId) -> &str {
    WorkerId::pool(this)
}

fn worker_id_bare(this: &WorkerId) -> &str {
    WorkerId::bare(this)
}

fn job_id_as_str(this: &JobId) -> &str {
    JobId::as_str(this)
}

fn pipes_to<C: Calls>(
    this: &Pipes<C>,
    url: &str,
    channel: &Channel,
    hear: impl FnOnce() -> Box<dyn Fn(&ResponseHeader) + Send>,
) -> Option<Arc<Pipe<C>>> {
    <Pipes<C>>::to(this, url, channel, hear)
}

fn pipe_open<C: Calls>(channel: Channel, hear: Box<dyn Fn(&ResponseHeader) + Send>) -> Pipe<C> {
    <Pipe<C>>::open(channel, hear)
}

async fn pipe_call<C: Calls>(this: &Pipe<C>, call: impl FnOnce(u64) -> C::Call) -> Result<C::Answer, Status> {
    <Pipe<C>>::call(this, call).await
}

fn pipe_standing<C: Calls>(this: &Pipe<C>) -> pipe::Standing {
    <Pipe<C>>::standing(this)
}

fn call_status_of(failure: CallFailure) -> Status {
    status_of(failure)
}

fn patience_waiting(wait: Duration) -> Patience {
    Patience::waiting(wait)
}

fn patience_within(total: Duration) -> Patience {
    Patience::within(total)
}

fn patience_once(total: Duration) -> Patience {
    Patience::once(total)
}

fn patience_with_effect(this: Patience) -> Patience {
    Patience::with_effect(this)
}

async fn client_return_worker_to_pool(this: &Client, worker: &WorkerId, job: &JobId) -> Result<(), WorkerReturnError> {
    Client::return_worker_to_pool(this, worker, job).await
}

async fn client_begin_return(this: &Client, key: &LeaseKey, outcome: JobOutcome) -> Result<String, WorkerReturnError> {
    Client::begin_return(this, key, outcome).await
}

async fn client_begin_return_of(
    this: &Client,
    key: &LeaseKey,
    outcome: JobOutcome,
    exit_code: Option<u8>,
) -> Result<String, WorkerReturnError> {
    Client::begin_return_of(this, key, outcome, exit_code).await
}

async fn client_finish_return(this: &Client, name: &str, patience: Duration) -> Result<v1::Return, WorkerReturnError> {
    Client::finish_return(this, name, patience).await
}

async fn client_wait_return(this: &Client, name: &str, patience: Duration) -> Result<v1::Return, Error> {
    Client::wait_return(this, name, patience).await
}

fn client_watch(this: &Client, options: WatchOptions) -> Changes {
    Client::watch(this, options)
}

async fn changes_next(this: &mut Changes) -> Option<Result<Part, Error>> {
    Changes::next(this).await
}

fn changes_token(this: &Changes) -> Option<&str> {
    Changes::token(this)
}
