//! The API that release bf958dff added. `generate` wrote this file; do not edit it.

use remuda_client::execution::DEFAULT_AGENT_TIMEOUT as _;
use remuda_client::pipe::{StreamState as _, failure_to_status as _};
use remuda_client::wire::convert::host::{HostRequest as _, list_hosts as _};
use remuda_client::wire::convert::root::UNCHECKED as _;
use remuda_client::wire::image::{NOT_FOUND_IN_IMAGE as _, is_registry_with_path as _};
use remuda_client::wire::waiting::{WHY_FACT as _, explain_wait as _, total_workers as _};
use remuda_client::wire::{HOSTS_LEVEL as _, class_limit as _};
use remuda_client::{
    CallOptions as _, CallResponse as _, HasHeader as _, LeaseStatus as _, WatchItem as _, WatchStart as _,
    WatchStream as _, safe_lease_deadline as _, with_access_token as _,
};

use crate::prelude::*;

async fn client_request<R: Call>(this: &Client, request: R) -> Result<R::Answer, Error> {
    Client::request(this, request).await
}

async fn client_request_with<R: Call>(
    this: &Client,
    timeouts: CallOptions,
    request: R,
) -> Result<CallResponse<R::Answer>, Error> {
    Client::request_with(this, timeouts, request).await
}

async fn client_write_with<R: Write>(
    this: &Client,
    timeouts: CallOptions,
    request: R,
) -> Result<CallResponse<R::Answer>, Error> {
    Client::write_with(this, timeouts, request).await
}

async fn client_call<T, F, Fut>(this: &Client, timeouts: &CallOptions, send: F) -> Result<CallResponse<T>, Error>
where
    T: HasHeader,
    F: FnMut(Attempt) -> Fut,
    Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    Client::call(this, timeouts, send).await
}

async fn client_ask_with<R: Call>(
    this: &Client,
    options: CallOptions,
    request: R,
) -> Result<CallResponse<R::Answer>, Error> {
    Client::ask_with(this, options, request).await
}

async fn client_acquire_in_reach(
    this: &Client,
    acquire: &Acquire,
    given_up: impl FnMut(&WorkerId),
) -> Result<Lease, Error> {
    Client::acquire_in_reach(this, acquire, given_up).await
}

fn lease_standing(this: &Lease) -> LeaseStatus {
    Lease::standing(this)
}

fn pipe_standing<C: Calls>(this: &Pipe<C>) -> StreamState {
    <Pipe<C>>::standing(this)
}

fn error_local(reason: &str, code: Code, outcome: Outcome, message: impl Into<String>) -> Error {
    Error::local(reason, code, outcome, message)
}

fn error_is_from_cluster(this: &Error) -> bool {
    Error::is_from_cluster(this)
}

fn error_is_transient(this: &Error) -> bool {
    Error::is_transient(this)
}

async fn execution_status(this: &Execution) -> Result<GetExecutionResponse, Error> {
    Execution::status(this).await
}

fn registry_login_from_file_for_repository(
    file: &Path,
    registry: &str,
    repository: &str,
) -> Result<Option<RegistryLogin>, Error> {
    RegistryLogin::from_file_for_repository(file, registry, repository)
}

fn secret_random_for_cluster(cluster: &str) -> Secret {
    Secret::random_for_cluster(cluster)
}

fn secret_is_for_cluster(this: &Secret, cluster: &str) -> bool {
    Secret::is_for_cluster(this, cluster)
}

fn secret_is_same_cluster(this: &Secret, other: &Secret) -> bool {
    Secret::is_same_cluster(this, other)
}

fn lease_status(this: &Lease) -> LeaseStatus {
    Lease::status(this)
}

async fn lease_changed(this: &mut Lease) -> LeaseStatus {
    Lease::changed(this).await
}

fn call_safe_lease_deadline(sent: BootInstant, granted: Duration) -> BootInstant {
    safe_lease_deadline(sent, granted)
}

fn client_stop_renewing(this: &Client, lease: &Lease) {
    Client::stop_renewing(this, lease)
}

fn pipe_state<C: Calls>(this: &Pipe<C>) -> StreamState {
    <Pipe<C>>::state(this)
}

fn call_failure_to_status(failure: CallFailure) -> Status {
    failure_to_status(failure)
}

async fn client_acquire_reachable(
    this: &Client,
    acquire: &Acquire,
    given_up: impl FnMut(&WorkerId),
) -> Result<Lease, Error> {
    Client::acquire_reachable(this, acquire, given_up).await
}

async fn client_acquire_preferring_reachable(
    this: &Client,
    acquire: &Acquire,
    count: u32,
    given_up: impl FnMut(&WorkerId),
) -> Result<Vec<(LeaseKey, v1::Lease)>, Error> {
    Client::acquire_preferring_reachable(this, acquire, count, given_up).await
}

fn call_options_waiting(wait: Duration) -> CallOptions {
    CallOptions::waiting(wait)
}

fn call_options_within(total: Duration) -> CallOptions {
    CallOptions::within(total)
}

fn call_options_once(total: Duration) -> CallOptions {
    CallOptions::once(total)
}

fn call_options_with_effect(this: CallOptions) -> CallOptions {
    CallOptions::with_effect(this)
}

async fn client_begin_return_with_exit_code(
    this: &Client,
    key: &LeaseKey,
    outcome: JobOutcome,
    exit_code: Option<u8>,
) -> Result<String, WorkerReturnError> {
    Client::begin_return_with_exit_code(this, key, outcome, exit_code).await
}

fn call_with_access_token<T>(message: T) -> Request<T> {
    with_access_token(message)
}

fn client_watch(this: &Client, options: WatchOptions) -> WatchStream {
    Client::watch(this, options)
}

async fn watch_stream_next(this: &mut WatchStream) -> Option<Result<WatchItem, Error>> {
    WatchStream::next(this).await
}

fn watch_stream_token(this: &WatchStream) -> Option<&str> {
    WatchStream::token(this)
}

mod example_1 {
    use remuda_client::{Client, Error, WatchItem, WatchOptions, WatchStart};

    async fn watch(client: &Client) -> Result<(), Error> {
        let options = WatchOptions { parent: "pools/default".into(), from: WatchStart::Workers, ..Default::default() };
        let mut stream = client.watch(options);
        while let Some(item) = stream.next().await {
            match item? {
                WatchItem::Workers { workers, .. } => {
                    workers.iter().for_each(|w| println!("{} {:?}", w.name, w.state()))
                }
                WatchItem::Events { events, .. } => events.iter().for_each(|e| println!("{} {}", e.kind, e.worker)),
                WatchItem::Bookmark { .. } => {}
            }
        }
        Ok(())
    }
}
