//! Tests the execution service with real supervisors, a complete agent and the fake registry.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use remuda_wire::agent::v1::ExitStatus;
use remuda_wire::agent::v1::execution_service_client::ExecutionServiceClient;
use remuda_wire::v1;
use tonic::Code;
use tonic::transport::Channel;
use tonic_types::StatusExt as _;

use super::*;
use crate::config::AgentConfig;
use crate::fake::{HostAgent, Rig, eventually};
use crate::host::fixtures::TestHost;

mod input;
mod named;

const W1: &str = "pools/ci/workers/w-1";
const SECRET: &[u8] = b"the holder's secret";

type Client = ExecutionServiceClient<Channel>;

fn proof(epoch: u64) -> Option<LeaseProof> {
    Some(LeaseProof { worker: W1.into(), epoch, secret: SECRET.into(), granted_revision: 0 })
}

fn shell(epoch: u64, script: &str) -> ExecuteRequest {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    ExecuteRequest { lease: proof(epoch), command, ..Default::default() }
}

fn attach(epoch: u64, stdout_offset: u64, stderr_offset: u64) -> AttachExecutionRequest {
    AttachExecutionRequest { lease: proof(epoch), stdout_offset, stderr_offset, execution: None }
}

/// Returns an error's reason, after checking that it has the `remuda` domain and an outcome.
fn reason(status: &Status) -> String {
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"));
    assert_eq!(info.domain, "remuda");
    assert!(info.metadata.contains_key("outcome"), "{info:?}");
    info.reason
}

/// Attaches to a command and returns its standard output, standard error and exit status.
async fn read_to_exit(client: &mut Client, request: AttachExecutionRequest) -> (String, String, ExitStatus) {
    let mut stream = client.attach_execution(request).await.unwrap().into_inner();
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    while let Some(message) = stream.message().await.unwrap() {
        match message.part.unwrap() {
            Part::Stdout(chunk) => stdout.extend(chunk.data),
            Part::Stderr(chunk) => stderr.extend(chunk.data),
            Part::Exit(exit) => {
                assert!(stream.message().await.unwrap().is_none(), "the stream must end after the exit status");
                return (String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap(), exit);
            }
        }
    }
    panic!("expected the attachment to end with an exit status");
}

/// Starts an agent with one leased worker. Returns the rig, the agent, a client and the lease's epoch.
async fn start_leased_agent() -> (Rig, HostAgent, Client, u64) {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let epoch = rig.registry.lease(W1, SECRET);
    let client = agent.executions().await;
    (rig, agent, client, epoch)
}

#[tokio::test]
async fn job_runs_once_and_reports_its_output_and_exit_status() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let job = shell(epoch, "echo out; echo err >&2; echo $REMUDA_JOB; exit 7");
    assert!(!client.execute(job.clone()).await.unwrap().into_inner().attached);
    let (stdout, stderr, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!((stdout.as_str(), stderr.as_str(), exit.code, exit.signal), ("out\njob-1\n", "err\n", 7, 0));
    // Repeating the request attaches, a different command is refused, and attaching at an offset returns only the rest.
    assert!(client.execute(job).await.unwrap().into_inner().attached);
    let another = client.execute(shell(epoch, "echo other")).await.unwrap_err();
    assert_eq!(reason(&another), "EXECUTION_EXISTS");
    let (stdout, stderr, _) = read_to_exit(&mut client, attach(epoch, 4, 4)).await;
    assert_eq!((stdout.as_str(), stderr.as_str()), ("job-1\n", ""));
    let state = client
        .get_execution(GetExecutionRequest { lease: proof(epoch), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((state.running, state.stdout_bytes, state.exit.unwrap().code), (false, 10, 7));
    agent.stop().await;
}

#[tokio::test]
async fn waiting_job_is_not_started_after_shutdown_begins() {
    let rig = Rig::new(1).await;
    let bench = TestHost::uncontained(&["cgroup"]);
    let agent = rig.start(&["w-1"], 1);
    let worker = agent.workers.handle(W1).unwrap().clone();
    rig.registry.until("a session", |memory| !memory.opens.is_empty()).await;
    let epoch = rig.registry.lease(W1, SECRET);
    eventually("the lease", || worker.status().borrow().lease.is_some()).await;

    {
        let closing = CancellationToken::new();
        let stop = CancellationToken::new();
        let workers = Arc::clone(&agent.workers);
        let host = Arc::clone(bench.roots.host());
        let service = Executions {
            workers,
            host,
            boot_id: "boot".into(),
            closing: closing.clone(),
            stop,
            visits: Arc::default(),
            commands: true,
        };

        let gate = worker.gate().await;
        let mut starting = pin!(service.start(shell(epoch, "true"), false));
        assert!(starting.as_mut().now_or_never().is_none(), "the call must wait while another execution starts");
        closing.cancel();
        drop(gate);
        assert_eq!(reason(&starting.await.unwrap_err()), "SHUTTING_DOWN");
    }
    agent.stop().await;
}

#[tokio::test]
async fn retained_output_is_limited_by_job_output_bytes() {
    let rig = Rig::new(1).await;
    let keep = 64 << 10;
    let agent = rig.start_host_agent(&AgentConfig { job_output_bytes: keep, ..rig.config(&["w-1"]) }).await;
    let epoch = rig.registry.lease(W1, SECRET);
    let mut client = agent.executions().await;
    client.execute(shell(epoch, "head -c 1000000 /dev/zero; echo end")).await.unwrap();
    read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    let (stdout, _, _) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    let kept = u64::try_from(stdout.len()).unwrap();
    // The output that was still in the job's pipe when it ended may exceed the limit.
    assert!(kept <= keep + (64 << 10) && kept >= keep / 2 && stdout.ends_with("end\n"), "{kept} bytes are kept");
    let state = client
        .get_execution(GetExecutionRequest { lease: proof(epoch), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(state.stdout_bytes, 1_000_004, "dropped bytes must be counted");
    agent.stop().await;
}

#[tokio::test]
async fn job_waits_for_a_slow_reader_and_loses_no_output() {
    let rig = Rig::new(1).await;
    let agent = rig.start_host_agent(&AgentConfig { job_output_bytes: 64 << 10, ..rig.config(&["w-1"]) }).await;
    let epoch = rig.registry.lease(W1, SECRET);
    let mut client = agent.executions().await;
    client.execute(shell(epoch, "echo begin >&2; head -c 8000000 /dev/zero; echo end >&2")).await.unwrap();

    let mut stream = client.attach_execution(attach(epoch, 0, 0)).await.unwrap().into_inner();
    let mut out = 0;
    let mut errors = Vec::new();
    let mut pieces = 0;
    let exit = loop {
        match stream.message().await.unwrap().unwrap().part.unwrap() {
            Part::Stdout(chunk) => {
                assert_eq!(chunk.offset, out, "the output has a gap");
                out += chunk.data.len() as u64;
            }
            Part::Stderr(chunk) => errors.extend(chunk.data),
            Part::Exit(exit) => break exit,
        }

        pieces += 1;
        if pieces % 50 == 0 {
            let state = client
                .get_execution(GetExecutionRequest { lease: proof(epoch), ..Default::default() })
                .await
                .unwrap()
                .into_inner();
            assert!(state.stdout_bytes < out + (2 << 20), "{} bytes at {out}", state.stdout_bytes);
        }
    };

    assert_eq!((out, errors.as_slice(), exit.code), (8_000_000, &b"begin\nend\n"[..], 0));
    agent.stop().await;
}

#[tokio::test]
async fn closing_stdout_sends_sigpipe_only_to_writers() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let close = |epoch, signal| SignalExecutionRequest {
        lease: proof(epoch),
        signal,
        close_stdout: true,
        ..Default::default()
    };
    client.execute(shell(epoch, "(yes; echo $? >&2); echo on >&2; exec sleep 60")).await.unwrap();

    let wrong = client.signal_execution(close(epoch, 15)).await.unwrap_err();
    assert_eq!(reason(&wrong), "INVALID_FIELD");

    let mut stream = client.attach_execution(attach(epoch, 0, 0)).await.unwrap().into_inner();
    client.signal_execution(close(epoch, 13)).await.unwrap();
    let mut errors = Vec::new();
    while !errors.ends_with(b"on\n") {
        if let Part::Stderr(chunk) = stream.message().await.unwrap().unwrap().part.unwrap() {
            errors.extend(chunk.data);
        }
    }
    assert!(
        errors.starts_with(b"141\n"),
        "only the process that writes to the closed stream must get SIGPIPE: {}",
        String::from_utf8_lossy(&errors)
    );

    agent.orphaned.cancel();
    agent.ended().await;
}

#[tokio::test]
async fn exit_status_reports_how_much_input_was_read() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let script = "head -c 3 >&2; while [ ! -e go ]; do sleep 0.01; done";
    client.execute(ExecuteRequest { input: true, ..shell(epoch, script) }).await.unwrap();
    let write = |data: &[u8], end| WriteInputRequest {
        lease: proof(epoch),
        offset: 0,
        data: data.into(),
        end,
        ..Default::default()
    };

    let mut read = client.write_input(write(b"", false)).await.unwrap().into_inner().read;
    assert_eq!(read, Some(false), "there was nothing to read");

    client.write_input(write(b"abcdef", true)).await.unwrap();
    while read != Some(true) {
        read = client.write_input(write(b"", false)).await.unwrap().into_inner().read;
    }

    client
        .signal_execution(SignalExecutionRequest { lease: proof(epoch), signal: 15, ..Default::default() })
        .await
        .unwrap();
    let (_, stderr, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!((stderr.as_str(), exit.stdin_bytes), ("abc", Some(3)));
    agent.stop().await;
}

#[tokio::test]
async fn lost_output_tail_is_reported_as_a_gap() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(shell(epoch, "echo 123456789")).await.unwrap();
    read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    let mut directories = vec![rig.home.path().join("state/workers")];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.symlink_metadata().unwrap().is_dir() {
                directories.push(entry);
            } else if entry.file_name().is_some_and(|name| name.to_string_lossy().starts_with("out.0")) {
                std::fs::write(entry, "1234").unwrap();
            }
        }
    }
    let mut stream = client.attach_execution(attach(epoch, 0, 0)).await.unwrap().into_inner();
    let mut parts = Vec::new();
    while let Some(Part::Stdout(chunk)) = stream.message().await.unwrap().unwrap().part {
        parts.push((chunk.offset, chunk.data));
    }
    assert_eq!(parts, [(0, b"1234".to_vec()), (10, Vec::new())]);
    agent.stop().await;
}

#[tokio::test]
async fn exit_is_reported_while_a_background_process_keeps_writing() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(shell(epoch, "yes & echo done >&2; exit 4")).await.unwrap();
    let (_, stderr, exit) =
        tokio::time::timeout(Duration::from_secs(30), read_to_exit(&mut client, attach(epoch, 0, 0)))
            .await
            .expect("the call does not wait for background work");
    assert_eq!((stderr.as_str(), exit.code), ("done\n", 4));
    agent.orphaned.cancel();
    agent.ended().await;
}

#[tokio::test]
async fn merged_output_arrives_in_the_order_of_writing() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let job =
        ExecuteRequest { merge_output: true, ..shell(epoch, "for i in 1 2 3 4; do echo o$i; echo e$i >&2; done") };
    client.execute(job.clone()).await.unwrap();
    let (stdout, stderr, _) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!((stdout.as_str(), stderr.as_str()), ("o1\ne1\no2\ne2\no3\ne3\no4\ne4\n", ""));
    let apart = client.execute(ExecuteRequest { merge_output: false, ..job }).await.unwrap_err();
    assert_eq!(reason(&apart), "EXECUTION_EXISTS");
    agent.stop().await;
}

#[tokio::test]
async fn caller_without_the_lease_is_refused_with_a_reason() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(shell(epoch, "sleep 60")).await.unwrap();

    let with = |lease| ExecuteRequest { lease, ..shell(epoch, "true") };
    let wrong = LeaseProof { secret: b"guessed".into(), ..proof(epoch).unwrap() };
    let elsewhere = LeaseProof { worker: "pools/ci/workers/w-9".into(), ..proof(epoch).unwrap() };
    let cases = [
        (with(Some(wrong.clone())), Code::PermissionDenied, "WRONG_SECRET"),
        (with(proof(epoch - 1)), Code::FailedPrecondition, "STALE_LEASE"),
        (with(Some(elsewhere)), Code::NotFound, "WORKER_NOT_FOUND"),
        (with(None), Code::InvalidArgument, "INVALID_FIELD"),
        (ExecuteRequest { command: vec![], ..shell(epoch, "") }, Code::InvalidArgument, "INVALID_FIELD"),
        (ExecuteRequest { command: vec!["a\0b".into()], ..shell(epoch, "") }, Code::InvalidArgument, "INVALID_FIELD"),
    ];
    for (request, code, expected) in cases {
        let status = client.execute(request).await.unwrap_err();
        assert_eq!((status.code(), reason(&status).as_str()), (code, expected));
    }

    // The other calls check the secret too.
    let status = client.attach_execution(AttachExecutionRequest { lease: Some(wrong.clone()), ..attach(epoch, 0, 0) });
    assert_eq!(reason(&status.await.unwrap_err()), "WRONG_SECRET");
    let status =
        client.signal_execution(SignalExecutionRequest { lease: Some(wrong.clone()), signal: 9, ..Default::default() });
    assert_eq!(reason(&status.await.unwrap_err()), "WRONG_SECRET");
    let write =
        WriteInputRequest { lease: Some(wrong.clone()), offset: 0, data: vec![1], end: false, ..Default::default() };
    assert_eq!(reason(&client.write_input(write).await.unwrap_err()), "WRONG_SECRET");
    let status = client.get_execution(GetExecutionRequest { lease: Some(wrong), ..Default::default() });
    assert_eq!(reason(&status.await.unwrap_err()), "WRONG_SECRET");

    agent.orphaned.cancel();
    agent.ended().await;
}

#[tokio::test]
async fn request_waits_for_the_watch_to_deliver_the_lease() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(shell(epoch, "true")).await.unwrap();
    rig.lag(true);
    let next = rig.registry.lease(W1, SECRET);
    let granted = LeaseProof { granted_revision: rig.registry.memory.lock().revision, ..proof(next).unwrap() };
    let request = ExecuteRequest { lease: Some(granted), ..shell(next, "true") };
    let waiting = tokio::spawn(async move { client.execute(request).await });
    eventually("the call waits for the watch", || agent.watched_revision.receiver_count() > 0).await;
    assert!(!waiting.is_finished(), "the call must wait for the watch to catch up");
    rig.lag(false);
    assert!(!waiting.await.unwrap().unwrap().into_inner().attached);
    agent.stop().await;
}

#[tokio::test]
async fn unseen_epoch_is_looked_up_in_the_registry() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(shell(epoch, "true")).await.unwrap();
    let future = LeaseProof { granted_revision: 1, ..proof(epoch + 50).unwrap() };
    let request = ExecuteRequest { lease: Some(future), ..shell(epoch, "true") };
    // The registry has no such lease, so the caller's epoch is stale.
    assert_eq!(reason(&client.execute(request.clone()).await.unwrap_err()), "STALE_LEASE");
    // The registry has the lease, so the agent reports that its watch is behind.
    let lease = v1::Lease { worker: W1.into(), epoch: epoch + 50, ..Default::default() };
    rig.registry.change(|memory| memory.leases.insert(W1.into(), lease));
    let status = client.execute(request).await.unwrap_err();
    assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, "GRANT_NOT_SEEN"));
    agent.stop().await;
}

#[tokio::test]
async fn repeated_input_is_delivered_once() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(ExecuteRequest { input: true, ..shell(epoch, "cat") }).await.unwrap();
    let write = |offset, data: &[u8], end| WriteInputRequest {
        lease: proof(epoch),
        offset,
        data: data.into(),
        end,
        ..Default::default()
    };
    assert_eq!(client.write_input(write(0, b"abc", false)).await.unwrap().into_inner().accepted, 3);
    assert_eq!(client.write_input(write(0, b"abc", false)).await.unwrap().into_inner().accepted, 3);
    assert_eq!(client.write_input(write(2, b"cde", true)).await.unwrap().into_inner().accepted, 5);
    let (stdout, _, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!((stdout.as_str(), exit.code), ("abcde", 0));
    agent.stop().await;
}

#[tokio::test]
async fn a_signal_reaches_the_job_and_a_bad_one_is_refused() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let absent = client
        .signal_execution(SignalExecutionRequest { lease: proof(epoch), signal: 15, ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(reason(&absent), "EXECUTION_NOT_FOUND");

    client.execute(shell(epoch, "echo up; exec sleep 60")).await.unwrap();
    let mut stream = client.attach_execution(attach(epoch, 0, 0)).await.unwrap().into_inner();
    assert!(matches!(stream.message().await.unwrap().unwrap().part, Some(Part::Stdout(_))));

    let bad = client
        .signal_execution(SignalExecutionRequest { lease: proof(epoch), signal: 999, ..Default::default() })
        .await
        .unwrap_err();
    assert_eq!(reason(&bad), "INVALID_FIELD");

    client
        .signal_execution(SignalExecutionRequest { lease: proof(epoch), signal: 15, ..Default::default() })
        .await
        .unwrap();
    let Some(Part::Exit(exit)) = stream.message().await.unwrap().unwrap().part else {
        panic!("expected the exit status")
    };
    assert_eq!(exit.signal, 15);
    agent.stop().await;
}

#[tokio::test]
async fn missing_program_is_reported_as_an_exit_status() {
    let (_rig, agent, mut client, epoch) = start_leased_agent().await;
    let command = vec!["/no/such/program".to_owned()];
    client.execute(ExecuteRequest { command, ..shell(epoch, "") }).await.unwrap();
    let (_, _, exit) = read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    assert_eq!(exit.code, 127);
    assert!(exit.failure.starts_with("NOT_FOUND"), "{exit:?}");
    agent.stop().await;
}

#[tokio::test]
async fn a_job_outlives_the_agent_and_the_next_one_serves_it() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    let gate = rig.home.path().join("gate");
    let wait = format!("for i in $(seq 1000); do [ -e {} ] && break; sleep 0.01; done", gate.display());
    let script = format!("echo one; {wait}; echo two; exit 3");
    client.execute(shell(epoch, &script)).await.unwrap();
    let mut stream = client.attach_execution(attach(epoch, 0, 0)).await.unwrap().into_inner();
    assert!(matches!(stream.message().await.unwrap().unwrap().part, Some(Part::Stdout(_))));
    agent.stop().await;
    let ended = stream.message().await;
    assert!(ended.is_err(), "the attachment ends without an exit status: {ended:?}");

    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    {
        let memory = rig.registry.memory.lock();
        let worker = &memory.opens.last().unwrap().workers[0];
        assert_eq!((worker.epoch, worker.job()), (epoch, v1::session_worker::Job::Alive));
        assert_eq!(worker.labels["os"], "linux");
    }
    let mut client = agent.executions().await;
    assert!(client.execute(shell(epoch, &script)).await.unwrap().into_inner().attached);
    std::fs::write(&gate, "").unwrap();
    let (stdout, _, exit) = read_to_exit(&mut client, attach(epoch, 4, 0)).await;
    assert_eq!((stdout.as_str(), exit.code), ("two\n", 3));
    agent.stop().await;
}

#[tokio::test]
async fn job_with_a_missing_directory_is_lost_and_not_restarted() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    client.execute(shell(epoch, "true")).await.unwrap();
    read_to_exit(&mut client, attach(epoch, 0, 0)).await;
    agent.stop().await;
    // Rename the directory instead of deleting it, because the supervisor may still be writing to it.
    std::fs::rename(rig.home.path().join("state/workers"), rig.home.path().join("gone")).unwrap();

    let agent = rig.start_host_agent(&rig.config(&["w-1"])).await;
    let job = rig.registry.memory.lock().opens.last().unwrap().workers[0].job();
    assert_eq!(job, v1::session_worker::Job::Lost);
    let mut client = agent.executions().await;
    // The request fails both before and after the registry marks the lease as interrupted.
    assert_eq!(reason(&client.execute(shell(epoch, "true")).await.unwrap_err()), "INTERRUPTED");
    rig.registry.change(|memory| {
        memory.assignments.get_mut(W1).unwrap().lease.as_mut().unwrap().interrupted = true;
    });
    let marked = rig.registry.memory.lock().revision;
    rig.registry.until("the mark", |memory| memory.heartbeats.last().is_some_and(|b| b.watch_revision >= marked)).await;
    assert_eq!(reason(&client.execute(shell(epoch, "true")).await.unwrap_err()), "INTERRUPTED");
    agent.stop().await;
}

#[tokio::test]
async fn a_return_stops_the_job_cleans_and_fences_its_holder() {
    let (rig, agent, mut client, epoch) = start_leased_agent().await;
    let script = "touch $TMPDIR/x left; setsid sleep 60 & trap '' TERM; sleep 60";
    client.execute(shell(epoch, script)).await.unwrap();
    let run = rig.registry.assign(W1);
    rig.registry.until("a clean report", |memory| memory.accepted.contains(&run)).await;
    let receipt = rig.registry.memory.lock().reports.last().unwrap().receipt.clone().unwrap();
    assert!(receipt.steps.iter().all(|step| step.observed), "{receipt:#?}");
    let status = client.execute(shell(epoch, script)).await.unwrap_err();
    assert_eq!(reason(&status), "STALE_LEASE");
    let write = WriteInputRequest { lease: proof(epoch), offset: 0, data: vec![1], end: false, ..Default::default() };
    assert_eq!(reason(&client.write_input(write).await.unwrap_err()), "STALE_LEASE");
    agent.orphaned.cancel();
    agent.ended().await;
}

#[test]
fn every_error_reason_is_documented() {
    for reason in [
        "WRONG_SECRET",
        "STALE_LEASE",
        "WORKER_NOT_FOUND",
        "INVALID_FIELD",
        "EXECUTION_EXISTS",
        "EXECUTION_NOT_FOUND",
        "TOO_MANY_EXECUTIONS",
        "COMMANDS_DISABLED",
        "GRANT_NOT_SEEN",
        "INTERRUPTED",
        "SHUTTING_DOWN",
        "INTERNAL",
    ] {
        assert!(remuda_wire::reasons::find(reason).is_some(), "{reason}");
    }
}

#[test]
fn late_output_is_skipped_only_without_the_release_header_and_tonic() {
    let skips = |name: &'static str, value: &'static str| {
        let mut request = Request::new(ExecuteRequest::default());
        request.metadata_mut().insert(name, value.parse().unwrap());
        skips_late_output(&request)
    };
    assert!(skips("user-agent", "grpc-python/1.80.0"));
    assert!(!skips("remuda-release", "0.6.0"));
    assert!(!skips("user-agent", "tonic/0.14.2"), "the command line of 0.5.0 sends no other header");
}
