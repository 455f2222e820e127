//! Tests that an execution resumes its output where a stream broke, and delivers each byte of input exactly once.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use remuda_client::execution::{Output, RegistryLogin, RootOptions};
use remuda_client::wire::agent::v1::attach_execution_response::Part;
use remuda_client::wire::agent::v1::execution_service_server::{ExecutionService, ExecutionServiceServer};
use remuda_client::wire::agent::v1::*;
use remuda_client::wire::v1;
use remuda_client::{Client, LeaseKey, Secret};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

type Parts = Vec<Result<AttachExecutionResponse, Status>>;

/// The state of the fake agent: the requests that it has received and its scripted responses.
#[derive(Default)]
struct Agent {
    attaches: Vec<AttachExecutionRequest>,
    answers: Vec<Parts>,
    /// How long each attachment waits before it sends its first message.
    silence: Duration,
    input: Vec<u8>,
    /// The maximum number of bytes that the agent accepts from each write.
    max_write_bytes: usize,
    started: u32,
    /// The errors that `Execute` returns before it succeeds.
    start_failures: Vec<Status>,
}

#[derive(Clone, Default)]
struct FakeAgent(Arc<Mutex<Agent>>);

#[tonic::async_trait]
impl ExecutionService for FakeAgent {
    type AttachExecutionStream = Pin<Box<dyn Stream<Item = Result<AttachExecutionResponse, Status>> + Send>>;

    async fn execute(&self, _: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let mut agent = self.0.lock().unwrap();
        agent.started += 1;
        match agent.start_failures.pop() {
            Some(failure) => Err(failure),
            None => Ok(Response::new(ExecuteResponse { attached: agent.started > 1, ..Default::default() })),
        }
    }

    async fn attach_execution(
        &self,
        request: Request<AttachExecutionRequest>,
    ) -> Result<Response<Self::AttachExecutionStream>, Status> {
        let mut agent = self.0.lock().unwrap();
        agent.attaches.push(request.into_inner());
        if agent.answers.is_empty() {
            return Err(Status::internal("no more answers are scripted"));
        }
        let silence = agent.silence;
        let parts = agent.answers.remove(0);
        let (send, stream) = mpsc::channel(1);
        tokio::spawn(async move {
            tokio::time::sleep(silence).await;
            for part in parts {
                if send.send(part).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn write_input(&self, request: Request<WriteInputRequest>) -> Result<Response<WriteInputResponse>, Status> {
        let request = request.into_inner();
        let mut agent = self.0.lock().unwrap();
        let known = agent.input.len() - usize::try_from(request.offset).unwrap();
        let max_write_bytes = agent.max_write_bytes;
        agent.input.extend(request.data.iter().skip(known).take(max_write_bytes));
        Ok(Response::new(WriteInputResponse { accepted: agent.input.len() as u64, read: None }))
    }

    async fn signal_execution(
        &self,
        _: Request<SignalExecutionRequest>,
    ) -> Result<Response<SignalExecutionResponse>, Status> {
        Ok(Response::new(SignalExecutionResponse {}))
    }

    async fn get_execution(&self, _: Request<GetExecutionRequest>) -> Result<Response<GetExecutionResponse>, Status> {
        Err(Status::unimplemented("no test asks for this"))
    }

    async fn resize_terminal(
        &self,
        _: Request<ResizeTerminalRequest>,
    ) -> Result<Response<ResizeTerminalResponse>, Status> {
        Err(Status::unimplemented("no test asks for this"))
    }

    async fn prepare_root(&self, _: Request<PrepareRootRequest>) -> Result<Response<PrepareRootResponse>, Status> {
        Err(Status::unimplemented("this agent is too old"))
    }

    async fn remove_output(&self, _: Request<RemoveOutputRequest>) -> Result<Response<RemoveOutputResponse>, Status> {
        Err(Status::unimplemented("no test asks for this"))
    }
}

async fn serve(fake: FakeAgent) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder().add_service(ExecutionServiceServer::new(fake));
    // The server stops when the test's runtime shuts down.
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

/// Returns a client whose cluster is unreachable, and the key of a lease on the given agent.
fn client_and_key(agent: SocketAddr) -> (Client, LeaseKey) {
    let key = LeaseKey {
        worker: "pools/ci/workers/w-1".parse().unwrap(),
        job: "j".parse().unwrap(),
        epoch: 7,
        secret: Secret::random(),
        granted_revision: 1,
        execution_endpoint: agent.to_string(),
    };
    (Client::new(["127.0.0.1:1"]).unwrap(), key)
}

fn out(offset: u64, data: &str) -> Result<AttachExecutionResponse, Status> {
    let chunk = OutputChunk { offset, data: data.as_bytes().to_vec() };
    Ok(AttachExecutionResponse { part: Some(Part::Stdout(chunk)), hides_input: None })
}

fn err(offset: u64, data: &str) -> Result<AttachExecutionResponse, Status> {
    let chunk = OutputChunk { offset, data: data.as_bytes().to_vec() };
    Ok(AttachExecutionResponse { part: Some(Part::Stderr(chunk)), hides_input: None })
}

fn exit(code: i32) -> Result<AttachExecutionResponse, Status> {
    Ok(AttachExecutionResponse { part: Some(Part::Exit(ExitStatus { code, ..Default::default() })), hides_input: None })
}

async fn collect_output(answers: Vec<Parts>) -> (Vec<Output>, Vec<(u64, u64)>) {
    let fake = FakeAgent::default();
    fake.0.lock().unwrap().answers = answers;
    let (client, key) = client_and_key(serve(fake.clone()).await);
    let execution = client.execution(&key).unwrap();
    let mut attachment = execution.attach();
    let mut seen = Vec::new();
    let all = async {
        while let Some(output) = attachment.next().await {
            seen.push(output.unwrap());
        }
    };
    tokio::time::timeout(Duration::from_secs(30), all).await.expect("the job ends");
    let attaches = fake.0.lock().unwrap().attaches.iter().map(|a| (a.stdout_offset, a.stderr_offset)).collect();
    (seen, attaches)
}

#[tokio::test]
async fn broken_attachment_resumes_at_its_offsets() {
    let (seen, attaches) = collect_output(vec![
        vec![out(0, "abc"), err(0, "x"), Err(Status::unavailable("the agent is stopping"))],
        // The resumed stream starts too early, but no output may be lost or repeated.
        vec![out(1, "bcd"), exit(3)],
    ])
    .await;
    let text = |t: &str| t.as_bytes().to_vec();
    assert_eq!(seen.len(), 4);
    assert_eq!(seen[..3], [Output::Stdout(text("abc")), Output::Stderr(text("x")), Output::Stdout(text("d"))]);
    assert!(matches!(&seen[3], Output::Exit(exit) if exit.code == 3));
    assert_eq!(attaches, [(0, 0), (3, 1)]);
}

#[tokio::test]
async fn dropped_bytes_are_reported_before_later_output() {
    let (seen, _) = collect_output(vec![vec![out(10, "late"), exit(0)]]).await;
    assert_eq!(seen[..2], [Output::Dropped(10), Output::Stdout(b"late".to_vec())]);
    let (seen, _) = collect_output(vec![vec![out(0, "early"), out(9, ""), exit(0)]]).await;
    assert_eq!((&seen[1], seen.len()), (&Output::Dropped(4), 3), "expected no further output");
}

#[tokio::test]
async fn an_attachment_that_ends_without_a_status_is_opened_again() {
    let (seen, attaches) = collect_output(vec![vec![out(0, "a")], vec![exit(0)]]).await;
    assert_eq!((seen.len(), attaches), (2, vec![(0, 0), (1, 0)]));
}

#[tokio::test]
async fn quiet_command_survives_an_agent_restart() {
    let fake = FakeAgent::default();
    {
        let mut agent = fake.0.lock().unwrap();
        agent.silence = Duration::from_millis(300);
        agent.answers = vec![vec![Err(Status::unavailable("the agent is stopping"))], vec![exit(0)]];
    }
    let (client, key) = client_and_key(serve(fake).await);
    // The timeout is shorter than the silence, just as many jobs print nothing for longer than the default minute.
    let execution = client.execution(&key).unwrap().giving_up_after(Duration::from_millis(100));
    let mut attachment = execution.attach();
    let next = tokio::time::timeout(Duration::from_secs(30), attachment.next()).await.expect("the job ends");
    assert!(matches!(next, Some(Ok(Output::Exit(_)))), "{next:?}");
}

#[tokio::test]
async fn input_arrives_once_despite_partial_writes() {
    let fake = FakeAgent::default();
    fake.0.lock().unwrap().max_write_bytes = 5;
    let (client, key) = client_and_key(serve(fake.clone()).await);
    let execution = client.execution(&key).unwrap();
    assert_eq!(execution.write(0, b"hello, world", false).await.unwrap(), 12);
    assert_eq!(execution.write(12, b"", true).await.unwrap(), 12);
    assert_eq!(
        client.execution(&key).unwrap().written().await.unwrap(),
        12,
        "another handle must see the same input offset"
    );
    assert_eq!(fake.0.lock().unwrap().input, b"hello, world");
}

#[tokio::test]
async fn start_retries_grant_not_seen_but_not_a_stale_lease() {
    let refusal = |code, reason: &str| {
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, "remuda", HashMap::new());
        Status::with_error_details(code, reason, details)
    };
    let fake = FakeAgent::default();
    fake.0.lock().unwrap().start_failures = vec![refusal(Code::Unavailable, "GRANT_NOT_SEEN")];
    let (client, key) = client_and_key(serve(fake.clone()).await);
    let execution = client.execution(&key).unwrap();
    let start = || execution.start(vec!["true".to_owned()], HashMap::new(), false);
    start().await.unwrap();
    assert_eq!(fake.0.lock().unwrap().started, 2);
    fake.0.lock().unwrap().start_failures = vec![refusal(Code::FailedPrecondition, "STALE_LEASE")];
    assert!(start().await.unwrap_err().is("STALE_LEASE"));
    assert_eq!(fake.0.lock().unwrap().started, 3);
}

#[tokio::test]
async fn detach_does_not_claim_that_an_old_agent_has_run_nothing() {
    let (client, key) = client_and_key(serve(FakeAgent::default()).await);
    let execution = client.execution(&key).unwrap();
    let error = execution.detach(vec!["true".into()], HashMap::new(), Vec::new()).await.unwrap_err();
    assert_eq!((error.reason(), error.outcome()), ("AGENT_TOO_OLD", remuda_client::Outcome::Unknown));
}

#[tokio::test]
async fn detects_an_agent_that_does_not_support_command_ids() {
    let mut details = ErrorDetails::new();
    details.set_error_info("INVALID_FIELD", "remuda", HashMap::from([("outcome".to_owned(), "absent".to_owned())]));
    details.add_bad_request_violation("lease", "must be set");
    let refusal = Status::with_error_details(Code::InvalidArgument, "lease: must be set", details);
    let fake = FakeAgent::default();
    fake.0.lock().unwrap().start_failures = vec![refusal.clone(), refusal];
    let (client, key) = client_and_key(serve(fake.clone()).await);
    let further = client.execution_with_id(&key, "one").unwrap();
    let error = further.start(vec!["true".to_owned()], HashMap::new(), false).await.unwrap_err();
    assert!(error.is("AGENT_TOO_OLD") && error.outcome() == remuda_client::Outcome::Absent, "{error}");
    let first = client.execution(&key).unwrap();
    let error = first.start(vec!["true".to_owned()], HashMap::new(), false).await.unwrap_err();
    assert!(error.is("INVALID_FIELD"), "{error}");
}

#[tokio::test]
async fn error_names_a_loopback_agent_that_denies_a_current_lease() {
    for (epoch, is_named) in [(7, true), (8, false)] {
        let replica = crate::fake::Replica::start().await;
        replica.scripts.get_lease.set(move |_, _| {
            Ok(v1::GetLeaseResponse { lease: Some(v1::Lease { epoch, ..Default::default() }), ..Default::default() })
        });
        let agent = FakeAgent::default();
        agent.0.lock().unwrap().start_failures =
            vec![crate::fake::error(Code::FailedPrecondition, "STALE_LEASE", "absent")];
        let address = serve(agent).await;
        let key = LeaseKey { execution_endpoint: format!("http://{address}"), ..client_and_key(address).1 };
        let execution = Client::new([replica.url()]).unwrap().execution(&key).unwrap();
        let error = execution.start(vec!["true".into()], HashMap::new(), false).await.unwrap_err();
        assert_eq!((error.reason(), error.message().contains(&address.to_string())), ("STALE_LEASE", is_named));
        assert_eq!(replica.scripts.get_lease.seen().len(), 1);
    }
}

#[tokio::test]
async fn registry_login_is_not_sent_in_plain_text_beyond_the_loopback() {
    let port = serve(FakeAgent::default()).await.port();
    let login = RegistryLogin { username: "ann".to_owned(), password: "secret".to_owned() };
    let options = RootOptions::default().image("localhost/ci".parse().unwrap()).login(login);
    // The unspecified address also leads to the fake agent, but does not count as a loopback address.
    for (host, reason) in [([127, 0, 0, 1], "AGENT_TOO_OLD"), ([0, 0, 0, 0], "INVALID_FIELD")] {
        let (client, mut key) = client_and_key(SocketAddr::from((host, port)));
        key.execution_endpoint.insert_str(0, "http://");
        let error = client.prepare_root(&key, &options, |_| ()).await.unwrap_err();
        assert_eq!(error.reason(), reason, "{error}");
    }
}
