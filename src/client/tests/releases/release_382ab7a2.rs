//! The API that release 382ab7a2 added. `generate` wrote this file; do not edit it.

use remuda_client::jobs::Logs as _;
use remuda_client::wire::convert::job::{
    describe_in as _, ended_out as _, lease_in as _, running_out as _, stop_in as _, visit_out as _,
};
use remuda_client::wire::convert::lease::grant_out as _;
use remuda_client::wire::convert::request::{mark_of as _, marked as _};
use remuda_client::wire::convert::root::{FAILED as _, HOST as _, MAKING as _};
use remuda_client::wire::convert::sharing::{
    idle_hosts_out as _, limits_of as _, shortage_out as _, teams_out as _, why_granted as _,
};
use remuda_client::wire::{MAKE_WAY_ACTOR as _, VISIT_PREFIX as _};

use crate::prelude::*;

fn execution_in_folder(this: Execution, folder: impl Into<String>) -> Execution {
    Execution::in_folder(this, folder)
}

fn execution_without_cache(this: Execution, no_cache: bool) -> Execution {
    Execution::without_cache(this, no_cache)
}

async fn execution_start_os(
    this: &Execution,
    command: Vec<OsString>,
    env: HashMap<String, String>,
    input: bool,
) -> Result<bool, Error> {
    Execution::start_os(this, command, env, input).await
}

async fn execution_detach(
    this: &Execution,
    command: Vec<OsString>,
    env: HashMap<String, String>,
    results: Vec<Vec<u8>>,
) -> Result<ExecuteResponse, Error> {
    Execution::detach(this, command, env, results).await
}

async fn execution_copy(this: &Execution, copy: FileCopy) -> Result<bool, Error> {
    Execution::copy(this, copy).await
}

async fn client_describe_job(
    this: &Client,
    key: &LeaseKey,
    name: &str,
    labels: HashMap<String, String>,
) -> Result<(), Error> {
    Client::describe_job(this, key, name, labels).await
}

async fn client_visit(
    this: &Client,
    worker: &WorkerId,
    epoch: u64,
    enter: bool,
    actor: &str,
) -> Result<LeaseKey, Error> {
    Client::visit(this, worker, epoch, enter, actor).await
}

fn logs_new(key: &LeaseKey) -> Result<Logs, Error> {
    Logs::new(key)
}

async fn logs_commands(this: &Logs) -> Result<ListCommandsResponse, Error> {
    Logs::commands(this).await
}

async fn logs_read(this: &Logs, id: &str, offsets: [u64; 2], wait: bool) -> Result<ReadOutputResponse, Error> {
    Logs::read(this, id, offsets, wait).await
}

fn secret_random_of(cluster: &str) -> Secret {
    Secret::random_of(cluster)
}

fn secret_is_of(this: &Secret, cluster: &str) -> bool {
    Secret::is_of(this, cluster)
}

fn secret_is_beside(this: &Secret, other: &Secret) -> bool {
    Secret::is_beside(this, other)
}

fn secret_is_visit(this: &Secret) -> bool {
    Secret::is_visit(this)
}

fn lease_visited(key: LeaseKey) -> Lease {
    Lease::visited(key)
}
