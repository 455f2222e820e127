//! The API that release 00c7b759 added. `generate` wrote this file; do not edit it.

use remuda_client::endpoints::names_none as _;
use remuda_client::wire::convert::account::{account_out as _, create_in as _, enrol_in as _};
use remuda_client::wire::convert::failure_policy::{
    declared_out as _, job_key_out as _, resume_probe_in as _, unfence_in as _,
};
use remuda_client::wire::convert::folders::{Protection as _, SYSTEM as _, conflict as _};
use remuda_client::wire::convert::history::{PastReturn as _, PresentState as _, history_out as _};
use remuda_client::wire::convert::lease::{unconfirmed_out as _, with_worker as _};
use remuda_client::wire::convert::needs::need_out as _;
use remuda_client::wire::convert::plan::FrozenPlan as _;
use remuda_client::wire::convert::queue::waiter_out as _;
use remuda_client::wire::convert::returns::ReturnParts as _;
use remuda_client::wire::convert::worker::{OperatorRequest as _, WorkerContext as _, of_lease as _};
use remuda_client::wire::execution_endpoint::ExecutionEndpoint as _;
use remuda_client::wire::json::UnaryCall as _;
use remuda_client::wire::mask::ReadMask as _;
use remuda_client::wire::name::{account as _, is_pool_pattern as _, pool_or_worker as _};
use remuda_client::wire::selector::shown as _;
use remuda_client::wire::state_reasons::{StateReason as _, find as _, with as _};
use remuda_client::wire::token::{AccessToken as _, HEADER as _, MalformedToken as _};
use remuda_client::{
    AccessToken as _, Backoff as _, ClientBuilder as _, Purpose as _, signed as _, transport_is_private as _,
};

use crate::prelude::*;

async fn client_acquire_all(this: &Client, acquire: &Acquire, count: u32) -> Result<Vec<Lease>, Error> {
    Client::acquire_all(this, acquire, count).await
}

fn backoff_new(min: Duration, max: Duration) -> Backoff {
    Backoff::new(min, max)
}

fn backoff_pause(this: &mut Backoff) -> Duration {
    Backoff::pause(this)
}

fn backoff_reset(this: &mut Backoff) {
    Backoff::reset(this)
}

fn client_builder<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> ClientBuilder {
    Client::builder(endpoints)
}

fn client_builder_fixed(this: ClientBuilder) -> ClientBuilder {
    ClientBuilder::fixed(this)
}

fn client_builder_sticky(this: ClientBuilder) -> ClientBuilder {
    ClientBuilder::sticky(this)
}

fn client_builder_ca_file(this: ClientBuilder, path: impl Into<PathBuf>) -> ClientBuilder {
    ClientBuilder::ca_file(this, path)
}

fn client_builder_ca(this: ClientBuilder, pem: impl Into<String>) -> ClientBuilder {
    ClientBuilder::ca(this, pem)
}

fn client_builder_token(this: ClientBuilder, token: AccessToken) -> ClientBuilder {
    ClientBuilder::token(this, token)
}

fn client_builder_token_file(this: ClientBuilder, path: impl Into<PathBuf>) -> ClientBuilder {
    ClientBuilder::token_file(this, path)
}

fn client_builder_build(this: ClientBuilder) -> Result<Client, Error> {
    ClientBuilder::build(this)
}

fn client_sticky<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> Result<Client, Error> {
    Client::sticky(endpoints)
}

fn client_held_by(this: &Client, holder: &str) -> Client {
    Client::held_by(this, holder)
}

fn endpoints_sticky(this: Endpoints) -> Endpoints {
    Endpoints::sticky(this)
}

fn call_names_none(text: &str) -> bool {
    names_none(text)
}

fn client_execution_with_id(this: &Client, key: &LeaseKey, id: impl Into<String>) -> Result<Execution, Error> {
    Client::execution_with_id(this, key, id)
}

fn execution_merging_output(this: Execution) -> Execution {
    Execution::merging_output(this)
}

fn execution_at_terminal(this: Execution, rows: u16, columns: u16) -> Execution {
    Execution::at_terminal(this, rows, columns)
}

fn execution_giving_up_after(this: Execution, time: Duration) -> Execution {
    Execution::giving_up_after(this, time)
}

async fn execution_close_output(this: &Execution, stdout: bool, stderr: bool) -> Result<(), Error> {
    Execution::close_output(this, stdout, stderr).await
}

async fn execution_has_read_input(this: &Execution) -> Result<Option<bool>, Error> {
    Execution::has_read_input(this).await
}

async fn execution_written(this: &Execution) -> Result<u64, Error> {
    Execution::written(this).await
}

async fn execution_resize(this: &Execution, rows: u16, columns: u16) -> Result<(), Error> {
    Execution::resize(this, rows, columns).await
}

async fn execution_remove_output(this: &Execution) -> Result<bool, Error> {
    Execution::remove_output(this).await
}

fn call_transport_is_private(url: &str) -> bool {
    transport_is_private(url)
}

async fn client_acquire_in_reach(
    this: &Client,
    acquire: &Acquire,
    given_up: impl FnMut(&WorkerId),
) -> Result<Lease, Error> {
    Client::acquire_in_reach(this, acquire, given_up).await
}

async fn client_acquire_answering(
    this: &Client,
    acquire: &Acquire,
    count: u32,
    given_up: impl FnMut(&WorkerId),
) -> Result<Vec<(LeaseKey, v1::Lease)>, Error> {
    Client::acquire_answering(this, acquire, count, given_up).await
}

fn call_signed<T>(message: T) -> Request<T> {
    signed(message)
}

mod example_1 {
    use std::time::Duration;

    use remuda_client::{Acquire, Client};

    #[tokio::main]
    async fn main() -> Result<(), Box<dyn std::error::Error>> {
        let client = Client::new(["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"])?;
        let request =
            Acquire::new("pools/default", "build-17".parse()?).selector("os=linux").wait(Duration::from_secs(30));
        let mut lease = client.acquire(&request).await?;
        let worker = lease.worker().clone();
        tokio::select! {
            () = build(worker.as_str()) => {}
            ended = lease.ended() => return Err(format!("{}: {}", ended.reason, ended.detail).into()),
        }
        client.return_worker_to_pool(&worker, lease.job()).await?;
        Ok(())
    }

    async fn build(worker: &str) {
        println!("working on {worker}");
    }
}

mod example_2 {
    use remuda_client::{Client, Error};

    fn connect() -> Result<Client, Error> {
        let builder = Client::builder(["10.0.0.1:7400", "10.0.0.2:7400"]).ca_file("/etc/remuda/ca.pem");
        builder.token_file("/etc/remuda/ci-bot.token").build()
    }
}

mod example_3 {
    use std::io::Write as _;

    use remuda_client::execution::Output;
    use remuda_client::{Client, Lease};

    async fn make(client: &Client, lease: &Lease) -> Result<i32, Box<dyn std::error::Error>> {
        let execution = client.execution(lease.key())?;
        execution.start(vec!["make".into(), "test".into()], [("CI".into(), "1".into())].into(), false).await?;
        let mut output = execution.attach();
        while let Some(piece) = output.next().await {
            match piece? {
                Output::Stdout(bytes) => std::io::stdout().write_all(&bytes)?,
                Output::Stderr(bytes) => std::io::stderr().write_all(&bytes)?,
                Output::Dropped(count) => eprintln!("{count} bytes of output were lost"),
                Output::Exit(exit) => return Ok(exit.code),
            }
        }
        Err("the output ended without an exit status".into())
    }
}

mod example_4 {
    use remuda_client::{Client, Error, From, Part, WatchOptions};

    async fn watch(client: &Client) -> Result<(), Error> {
        let options = WatchOptions { parent: "pools/default".into(), from: From::Workers, ..Default::default() };
        let mut changes = client.watch(options);
        while let Some(part) = changes.next().await {
            match part? {
                Part::Workers { workers, .. } => workers.iter().for_each(|w| println!("{} {:?}", w.name, w.state())),
                Part::Events { events, .. } => events.iter().for_each(|e| println!("{} {}", e.kind, e.worker)),
                Part::Bookmark { .. } => {}
            }
        }
        Ok(())
    }
}

mod example_5 {
    use remuda_client::wire::v1::{CordonWorkerRequest, ListWorkersRequest};
    use remuda_client::{Client, Error};

    async fn cordon_all(client: &Client, pool: &str) -> Result<(), Error> {
        for worker in client.list(ListWorkersRequest { parent: pool.into(), ..Default::default() }).await?.workers {
            let request = CordonWorkerRequest { name: worker.name, reason: "new kernel".into(), ..Default::default() };
            client.write(request).await?;
        }
        Ok(())
    }
}

mod example_6 {
    use remuda_client::{Acquire, Client, Error, Lease, Outcome};

    async fn acquire(client: &Client, request: &Acquire) -> Result<Option<Lease>, Error> {
        match client.acquire(request).await {
            Ok(lease) => Ok(Some(lease)),
            Err(error) if error.is("NO_AVAILABLE_WORKER") => Ok(None),
            Err(error) if error.outcome() == Outcome::Unknown => client.acquire(request).await.map(Some),
            Err(error) => Err(error),
        }
    }
}
