//! Measures the cost of a unary gRPC call that does nothing, over the transport that Remuda uses.
//!
//! The server is this same executable, running in a separate process as a replica would.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use remuda_measure::{Arrival, Load, Tally};
use remuda_testbed::Ports;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

use self::api::echo_service_client::EchoServiceClient;
use self::api::echo_service_server::{EchoService, EchoServiceServer};
use self::api::{EchoRequest, EchoResponse};
use crate::figure::{Benchmark, CONNECTIONS, ROW_BYTES, System, measured};
use crate::process::{Process, until};
use crate::processor::{CpuMeter, MeasuredProcesses};
use crate::rows::Measurement;

/// Generated code for the echo protocol.
#[allow(missing_docs, clippy::all, unreachable_pub)]
mod api {
    tonic::include_proto!("remuda.bench.v1");
}

/// The subcommand that runs this program as the echo server.
pub(crate) const SERVER_COMMAND: &str = "echo-server";
/// How long to wait for the server to start responding.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A running echo server and the connections to it.
pub(crate) struct Echo {
    server: Process,
    channels: Arc<[Channel]>,
    runtime: Arc<Runtime>,
}

struct Service;

#[tonic::async_trait]
impl EchoService for Service {
    async fn echo(&self, request: Request<EchoRequest>) -> Result<Response<EchoResponse>, Status> {
        Ok(Response::new(EchoResponse { payload: request.into_inner().payload }))
    }
}

/// Runs the echo server until the process is terminated.
pub(crate) fn serve(address: &str) -> Result<()> {
    let address: SocketAddr = address.parse().with_context(|| address.to_owned())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let server = Server::builder().tcp_nodelay(true).add_service(EchoServiceServer::new(Service)).serve(address);
    Ok(runtime.block_on(server)?)
}

impl Echo {
    /// Starts the server.
    pub(crate) fn start(directory: &Path, runtime: Arc<Runtime>) -> Result<Self> {
        let ports = Ports::take()?;
        let address = ports.client(1);
        let mut command = Command::new(std::env::current_exe()?);
        command.args([SERVER_COMMAND, &address]);
        let mut server = Process::start("echo", &mut command, &directory.join("echo.log"))?;
        let _entered = runtime.enter();
        let connect = |_| Ok(Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true).connect_lazy());
        let channels: Result<Vec<Channel>> = (0..CONNECTIONS).map(connect).collect();
        let channels: Arc<[Channel]> = channels?.into();
        until("the echo", STARTUP_TIMEOUT, || {
            server.ensure_running()?;
            runtime.block_on(EchoServiceClient::new(channels[0].clone()).echo(EchoRequest::default()))?;
            Ok(())
        })?;
        Ok(Self { server, channels, runtime })
    }
}

impl System for Echo {
    fn measure(&mut self, figure: Benchmark, clients: u32, time: Duration) -> Result<Measurement> {
        self.server.ensure_running()?;
        if figure != Benchmark::Echo {
            bail!("the echo server does not support the {figure:?} benchmark");
        }
        let drive = Load { callers: usize::try_from(clients)?, arrival: Arrival::Closed, time, count: None };
        let channels = Arc::clone(&self.channels);
        let tally = Arc::new(Tally::default());
        let counted = Arc::clone(&tally);
        let parties =
            MeasuredProcesses { leader: self.server.id(), followers: Vec::new(), clients: std::process::id() };
        let meter = CpuMeter::begin(parties, time);
        let driven = self.runtime.block_on(drive.run(move |call| {
            let channel = channels[call.caller % channels.len()].clone();
            let tally = Arc::clone(&counted);
            async move {
                let payload = vec![0; ROW_BYTES];
                match EchoServiceClient::new(channel).echo(EchoRequest { payload }).await {
                    Ok(_) => tally.succeeded("call", call.due.elapsed()),
                    Err(status) => tally.failed("call", status.message()),
                }
            }
        }));
        measured(&tally, driven, Some(meter))
    }
}
