//! The API that release deefe304 added. `generate` wrote this file; do not edit it.

use remuda_client::execution::{RegistryLogin as _, RootOptions as _};
use remuda_client::wire::convert::agent::COMMANDS_CAPABILITY as _;
use remuda_client::wire::convert::lease::with_worker_and_agent as _;
use remuda_client::wire::convert::root::source as _;
use remuda_client::wire::health_checks::{ALL as _, HealthCheck as _};
use remuda_client::wire::image::{
    ANY_IMAGE as _, DOCKER_HUB as _, ImageName as _, InvalidImageName as _, is_allowlist_entry as _, is_registry as _,
    is_sha256_digest as _,
};
use remuda_client::wire::reasons::{OUTCOME_TRAILER as _, REASON_TRAILER as _, with_trailers as _};
use remuda_client::wire::share::{CPUS as _, DEVICES as _, MEMORY_BYTES as _};
use remuda_client::wire::variables::{
    PREFIX as _, annotation_variable as _, is_reserved_variable as _, label_variable as _,
};
use remuda_client::{Login as _, worker_signal_number as _};

use crate::prelude::*;

fn client_warning_with(this: &Client, warn: fn(&str)) -> Client {
    Client::warning_with(this, warn)
}

async fn client_ask_with<R: Call>(this: &Client, timeouts: Patience, request: R) -> Result<Answered<R::Answer>, Error> {
    Client::ask_with(this, timeouts, request).await
}

async fn client_write_with<R: Write>(
    this: &Client,
    timeouts: Patience,
    request: R,
) -> Result<Answered<R::Answer>, Error> {
    Client::write_with(this, timeouts, request).await
}

async fn client_call<T, F, Fut>(this: &Client, timeouts: &Patience, send: F) -> Result<Answered<T>, Error>
where
    T: Headed,
    F: FnMut(Attempt) -> Fut,
    Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    Client::call(this, timeouts, send).await
}

fn execution_in_folder(this: Execution, directory: impl Into<String>) -> Execution {
    Execution::in_folder(this, directory)
}

fn execution_giving_up_after(this: Execution, timeout: Duration) -> Execution {
    Execution::giving_up_after(this, timeout)
}

async fn attachment_next<'a>(this: &mut Attachment<'a>) -> Option<Result<Output, Error>> {
    <Attachment<'a>>::next(this).await
}

fn registry_login_stored_for(image: &ImageName) -> Result<RegistryLogin, Error> {
    RegistryLogin::stored_for(image)
}

fn registry_login_from_file(file: &Path, image: &ImageName) -> Result<Option<RegistryLogin>, Error> {
    RegistryLogin::from_file(file, image)
}

fn root_options_image(this: RootOptions, image: ImageName) -> RootOptions {
    RootOptions::image(this, image)
}

fn root_options_login(this: RootOptions, login: RegistryLogin) -> RootOptions {
    RootOptions::login(this, login)
}

fn root_options_without_network(this: RootOptions) -> RootOptions {
    RootOptions::without_network(this)
}

fn acquire_preferring_image(this: Acquire, image: &ImageName) -> Acquire {
    Acquire::preferring_image(this, image)
}

async fn client_prepare_root(
    this: &Client,
    key: &LeaseKey,
    options: &RootOptions,
    on_progress: impl FnMut(&PrepareRootResponse),
) -> Result<PrepareRootResponse, Error> {
    Client::prepare_root(this, key, options, on_progress).await
}

fn client_logs(this: &Client, key: &LeaseKey) -> Result<Logs, Error> {
    Client::logs(this, key)
}

async fn client_visit(
    this: &Client,
    worker: &WorkerId,
    epoch: u64,
    allow_commands: bool,
    actor: &str,
) -> Result<LeaseKey, Error> {
    Client::visit(this, worker, epoch, allow_commands, actor).await
}

async fn logs_read_in_order(this: &Logs, id: &str, offsets: [u64; 2], wait: bool) -> Result<ReadOutputResponse, Error> {
    Logs::read_in_order(this, id, offsets, wait).await
}

fn lease_labels(this: &Lease) -> &HashMap<String, String> {
    Lease::labels(this)
}

fn lease_annotations(this: &Lease) -> &HashMap<String, String> {
    Lease::annotations(this)
}

fn login_new(endpoints: Vec<String>, ca: String, token: AccessToken) -> Login {
    Login::new(endpoints, ca, token)
}

fn login_load(name: &str) -> Result<Login, Error> {
    Login::load(name)
}

fn login_from_env() -> Result<Option<Login>, Error> {
    Login::from_env()
}

fn login_name_from_env() -> Option<String> {
    Login::name_from_env()
}

fn login_saved_names() -> Vec<String> {
    Login::saved_names()
}

fn login_path(name: &str) -> Result<PathBuf, Error> {
    Login::path(name)
}

fn login_from_json(bytes: &[u8]) -> Option<Login> {
    Login::from_json(bytes)
}

fn login_to_json(this: &Login) -> String {
    Login::to_json(this)
}

fn login_builder(this: &Login) -> ClientBuilder {
    Login::builder(this)
}

fn login_endpoints(this: &Login) -> &[String] {
    Login::endpoints(this)
}

fn login_ca(this: &Login) -> &str {
    Login::ca(this)
}

fn login_token(this: &Login) -> &AccessToken {
    Login::token(this)
}

fn pipe_open<C: Calls>(channel: Channel, on_header: Box<dyn Fn(&ResponseHeader) + Send>) -> Pipe<C> {
    <Pipe<C>>::open(channel, on_header)
}

async fn client_return_unused(this: &Client, key: &LeaseKey) -> Result<String, WorkerReturnError> {
    Client::return_unused(this, key).await
}

async fn client_return_unused_or(
    this: &Client,
    key: &LeaseKey,
    fallback: JobOutcome,
) -> Result<String, WorkerReturnError> {
    Client::return_unused_or(this, key, fallback).await
}

async fn client_finish_return(this: &Client, name: &str, timeout: Duration) -> Result<v1::Return, WorkerReturnError> {
    Client::finish_return(this, name, timeout).await
}

async fn client_wait_return(this: &Client, name: &str, timeout: Duration) -> Result<v1::Return, Error> {
    Client::wait_return(this, name, timeout).await
}

fn call_worker_signal_number(local: i32) -> i32 {
    worker_signal_number(local)
}
