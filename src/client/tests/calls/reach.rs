//! Tests that a worker whose agent does not respond is replaced before anything is started on it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::fake::{Replica, error, header};
use remuda_client::wire::agent::v1::execution_service_server::{ExecutionService, ExecutionServiceServer};
use remuda_client::wire::agent::v1::*;
use remuda_client::wire::v1;
use remuda_client::{Acquire, Client, Lease, Outcome, WorkerId};
use tokio::net::TcpListener;
use tokio_stream::Stream;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status};

/// A fake agent that runs nothing, and counts the commands that it is asked to start.
#[derive(Clone, Default)]
struct Agent {
    started: Arc<AtomicU32>,
    /// How long the agent waits before it responds.
    response_delay: Duration,
}

fn unscripted<T>() -> Result<Response<T>, Status> {
    Err(Status::internal("no test asks for this"))
}

#[tonic::async_trait]
impl ExecutionService for Agent {
    type AttachExecutionStream = Pin<Box<dyn Stream<Item = Result<AttachExecutionResponse, Status>> + Send>>;

    async fn execute(&self, _: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        self.started.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(ExecuteResponse::default()))
    }

    async fn attach_execution(
        &self,
        _: Request<AttachExecutionRequest>,
    ) -> Result<Response<Self::AttachExecutionStream>, Status> {
        unscripted()
    }

    async fn write_input(&self, _: Request<WriteInputRequest>) -> Result<Response<WriteInputResponse>, Status> {
        unscripted()
    }

    async fn signal_execution(
        &self,
        _: Request<SignalExecutionRequest>,
    ) -> Result<Response<SignalExecutionResponse>, Status> {
        unscripted()
    }

    async fn get_execution(&self, _: Request<GetExecutionRequest>) -> Result<Response<GetExecutionResponse>, Status> {
        tokio::time::sleep(self.response_delay).await;
        Err(error(Code::NotFound, "EXECUTION_NOT_FOUND", "absent"))
    }

    async fn resize_terminal(
        &self,
        _: Request<ResizeTerminalRequest>,
    ) -> Result<Response<ResizeTerminalResponse>, Status> {
        unscripted()
    }

    async fn prepare_root(
        &self,
        _: Request<remuda_client::wire::agent::v1::PrepareRootRequest>,
    ) -> Result<Response<remuda_client::wire::agent::v1::PrepareRootResponse>, Status> {
        Err(Status::unimplemented("this agent is too old"))
    }

    async fn remove_output(&self, _: Request<RemoveOutputRequest>) -> Result<Response<RemoveOutputResponse>, Status> {
        unscripted()
    }
}

/// Starts a fake cluster in which the i-th acquire gets a worker with the i-th agent. Further acquires get no worker.
async fn cluster(agents: [String; 2]) -> (Replica, Client) {
    let a = Replica::start().await;
    a.scripts.acquire.set(move |_, before| {
        let Some(endpoint) = agents.get(before).filter(|endpoint| !endpoint.is_empty()) else {
            return Err(error(Code::ResourceExhausted, "NO_AVAILABLE_WORKER", "absent"));
        };
        let lease = v1::Lease {
            worker: format!("pools/ci/workers/w-{before}"),
            epoch: 7 + before as u64,
            granted_revision: 2,
            execution_endpoint: endpoint.clone(),
            ..Default::default()
        };
        Ok(v1::AcquireWorkerResponse { header: header(2), lease: Some(lease), ..Default::default() })
    });
    a.scripts.renew.set(|request, _| {
        let results = request.renewals.iter().map(renewed).collect();
        Ok(v1::RenewLeasesResponse { header: header(3), results })
    });
    a.scripts.return_worker.set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(4), return_name: "r".into() }));
    let client = Client::new([a.url()]).unwrap();
    (a, client)
}

fn renewed(renewal: &v1::Renewal) -> v1::RenewalResult {
    let half_a_minute = Some(prost_types::Duration { seconds: 30, nanos: 0 });
    v1::RenewalResult {
        worker: renewal.worker.clone(),
        epoch: renewal.epoch,
        granted: half_a_minute,
        renew_after: half_a_minute,
        ..Default::default()
    }
}

/// Reserves a port that refuses connections for as long as the returned socket exists.
fn reserve_closed_port() -> (tokio::net::TcpSocket, String) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

fn serve(listener: TcpListener) -> Agent {
    serve_as(listener, Agent::default())
}

fn serve_as(listener: TcpListener, agent: Agent) -> Agent {
    let server = tonic::transport::Server::builder().add_service(ExecutionServiceServer::new(agent.clone()));
    // The server stops when the test's runtime shuts down.
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    agent
}

async fn acquire(client: &Client) -> (Lease, Vec<WorkerId>) {
    let asked = Acquire::new("pools/ci", "j".parse().unwrap()).wait(Duration::from_secs(30));
    let mut given_up = Vec::new();
    let acquired = client.acquire_reachable(&asked, |worker| given_up.push(worker.clone()));
    let lease =
        tokio::time::timeout(Duration::from_secs(15), acquired).await.expect("the operation finishes in time").unwrap();
    (lease, given_up)
}

#[tokio::test]
async fn a_worker_whose_agent_is_dead_is_returned_and_another_is_taken() {
    let (_dead, closed_port) = reserve_closed_port();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (a, client) = cluster([closed_port, listener.local_addr().unwrap().to_string()]).await;
    let agent = serve(listener);
    let (lease, given_up) = acquire(&client).await;
    assert_eq!(lease.worker().bare(), "w-1");
    assert_eq!(given_up.iter().map(WorkerId::bare).collect::<Vec<_>>(), ["w-0"]);
    let returned: Vec<_> =
        a.scripts.return_worker.seen().into_iter().map(|request| (request.worker, request.epoch)).collect();
    assert_eq!(returned, [("pools/ci/workers/w-0".to_owned(), 7)]);
    assert_eq!(agent.started.load(Ordering::SeqCst), 0, "checking reachability must not start a command");
}

#[tokio::test]
async fn keeps_the_worker_of_a_restarted_agent_if_no_other_is_free() {
    let (restarting, endpoint) = reserve_closed_port();
    let (a, client) = cluster([endpoint, String::new()]).await;
    let back = async {
        while a.scripts.acquire.seen().len() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        serve(restarting.listen(16).unwrap())
    };
    let ((lease, given_up), _agent) = tokio::join!(acquire(&client), back);
    assert_eq!((lease.worker().bare(), given_up.len()), ("w-0", 0));
    assert!(a.scripts.return_worker.seen().is_empty());
}

/// Formats an agent's address as it appears in a lease.
fn url(address: impl std::fmt::Display) -> String {
    format!("http://{address}")
}

/// Acquires a worker for a job that does not need the agent. Returns the workers kept, the workers given up and the
/// return requests.
async fn acquire_any(a: &Replica, client: &Client, pool: &str) -> (Vec<String>, Vec<String>, Vec<(String, i32)>) {
    let asked = Acquire::new(pool, "j".parse().unwrap()).wait(Duration::from_secs(30));
    let mut given_up = Vec::new();
    let acquired = client.acquire_preferring_reachable(&asked, 1, |worker| given_up.push(worker.bare().to_owned()));
    let held =
        tokio::time::timeout(Duration::from_secs(15), acquired).await.expect("the operation finishes in time").unwrap();
    let kept = held.iter().map(|(key, granted)| {
        assert_eq!((key.worker.as_str(), key.epoch), (granted.worker.as_str(), granted.epoch));
        key.worker.bare().to_owned()
    });
    let returns = a.scripts.return_worker.seen().into_iter().map(|request| (request.worker, request.outcome));
    (kept.collect(), given_up, returns.collect())
}

const W0: &str = "pools/ci/workers/w-0";
const W1: &str = "pools/ci/workers/w-1";

#[tokio::test]
async fn acquire_answering_prefers_a_worker_with_a_reachable_agent() {
    let (_dead, closed_port) = reserve_closed_port();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (a, client) = cluster([url(closed_port), url(listener.local_addr().unwrap())]).await;
    let _agent = serve(listener);
    let (kept, given_up, returns) = acquire_any(&a, &client, "pools/ci").await;
    assert_eq!((kept, given_up), (vec!["w-1".to_owned()], vec!["w-0".to_owned()]));
    assert_eq!(returns, [(W0.to_owned(), v1::JobOutcome::Failure as i32)]);
    assert!(!a.scripts.renew.seen().is_empty(), "the lease must be renewed in the meantime");
}

#[tokio::test]
async fn keeps_the_first_worker_if_no_agent_responds() {
    let (_one, first) = reserve_closed_port();
    let (_other, second) = reserve_closed_port();
    let (a, client) = cluster([url(first), url(second)]).await;
    let (kept, given_up, returns) = acquire_any(&a, &client, "pools/ci").await;
    assert_eq!((kept, given_up.len()), (vec!["w-0".to_owned()], 0));
    assert_eq!(
        returns,
        [(W1.to_owned(), v1::JobOutcome::Success as i32)],
        "the second worker is returned without a failure"
    );
}

#[tokio::test]
async fn acquiring_a_specific_worker_skips_the_agent_check() {
    let (_dead, closed_port) = reserve_closed_port();
    let (a, client) = cluster([url(closed_port), String::new()]).await;
    let (kept, _, returns) = acquire_any(&a, &client, W0).await;
    assert_eq!((kept, returns.len()), (vec!["w-0".to_owned()], 0));
    assert_eq!((a.scripts.acquire.seen().len(), a.scripts.renew.seen().len()), (1, 0));
}

/// Makes the replica grant multi-worker acquires, with all workers on the agent at `endpoint`, and refuse single-worker
/// acquires.
fn grant_together(a: &Replica, endpoint: String) {
    a.scripts.acquire.set(move |asked, _| {
        if asked.count == 0 {
            return Err(error(Code::ResourceExhausted, "NO_AVAILABLE_WORKER", "absent"));
        }
        let leases = (0..asked.count).map(|number| v1::Lease {
            worker: format!("pools/ci/workers/w-{number}"),
            epoch: 7,
            granted_revision: 2,
            execution_endpoint: endpoint.clone(),
            ..Default::default()
        });
        Ok(v1::AcquireWorkerResponse { header: header(2), leases: leases.collect(), ..Default::default() })
    });
}

#[tokio::test]
async fn a_lease_that_ends_while_its_agent_is_waited_for_is_not_handed_out() {
    let (_dead, closed_port) = reserve_closed_port();
    let (a, client) = cluster([String::new(), String::new()]).await;
    grant_together(&a, url(closed_port));
    a.scripts.renew.set(|request, _| {
        let mut results: Vec<_> = request.renewals.iter().map(renewed).collect();
        for result in results.iter_mut().filter(|result| result.worker == W0) {
            result.refused = "LEASE_ENDED".into();
        }
        Ok(v1::RenewLeasesResponse { header: header(3), results })
    });
    let asked = Acquire::new("pools/ci", "j".parse().unwrap());
    let ended = client.acquire_preferring_reachable(&asked, 2, |_| {}).await.expect_err("one has ended");
    assert_eq!((ended.reason(), ended.outcome()), ("LEASE_ENDED", Outcome::Absent));
    let returned: Vec<_> = a.scripts.return_worker.seen().into_iter().map(|request| request.worker).collect();
    assert_eq!(returned, [W1], "the other worker must be returned");
}

#[tokio::test]
async fn renews_leases_while_checking_many_agents() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (a, client) = cluster([String::new(), String::new()]).await;
    grant_together(&a, url(listener.local_addr().unwrap()));
    // No single response is slow, but together they take a while.
    let _agent = serve_as(listener, Agent { response_delay: Duration::from_millis(150), ..Agent::default() });
    let asked = Acquire::new("pools/ci", "j".parse().unwrap());
    let held = client.acquire_preferring_reachable(&asked, 6, |_| {}).await.unwrap();
    assert_eq!(held.len(), 6);
    assert!(a.scripts.renew.seen().len() > 1, "leases must be renewed while the agents are checked");
}
