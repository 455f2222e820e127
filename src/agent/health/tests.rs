//! Tests each kind of probe against real servers, including ones that never respond.

use std::time::{Duration, Instant};

use remuda_wire::v1::probe::Action;
use remuda_wire::v1::probe_result::Outcome;
use remuda_wire::v1::{CleaningPlan, ExecProbe, GrpcProbe, HttpProbe, Probe, ProbeResult, TcpProbe};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::check::Check;
use crate::host::fixtures::{TEST_TIMEOUT, TestHost, ignored_signal_mask, is_alive, wait_for_pid_file};
use crate::processes::{Target, duration_to_proto};

fn sh(script: String, plugin: bool) -> Action {
    Action::Exec(ExecProbe { command: vec!["sh".into(), "-c".into(), script], plugin })
}

async fn probe(bench: &TestHost, action: Action) -> ProbeResult {
    let probe = Probe { name: "p".to_owned(), action: Some(action), failure_threshold: 1, ..Probe::default() };
    run(bench, &probe).await
}

async fn run(bench: &TestHost, probe: &Probe) -> ProbeResult {
    let target = Target { roots: bench.roots.clone(), run: 3, job: String::new(), epoch: 0 };
    let begun = Instant::now();
    let result = super::probe::run_probe(probe, true, &target, &CancellationToken::new()).await;
    assert!(begun.elapsed() < TEST_TIMEOUT);
    assert!(result.detail.len() <= 1024 && result.took.is_some() && result.name == "p");
    result
}

/// Starts a server that sends `response` on every connection, or never responds if it is `None`. Returns its port.
async fn server(response: Option<&'static str>) -> u32 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            if let Some(response) = response {
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(response.as_bytes()).await;
            } else {
                open.push(stream);
            }
        }
    });
    port.into()
}

async fn closed_port() -> u32 {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port().into()
}

#[tokio::test]
async fn tcp() {
    let bench = TestHost::without(&[]);
    let tcp = |port| Action::Tcp(TcpProbe { host: String::new(), port });
    assert!(probe(&bench, tcp(server(None).await)).await.passed);
    let refused = probe(&bench, tcp(closed_port().await)).await;
    assert!(!refused.passed && refused.detail.contains("refused"), "{refused:?}");
    assert!(probe(&bench, tcp(70_000)).await.detail.contains("is not a port number"));
}

#[tokio::test]
async fn http() {
    let bench = TestHost::without(&[]);
    let http = |port, path: &str| Action::Http(HttpProbe { host: "localhost".into(), port, path: path.into() });
    let cases = [
        (Some("HTTP/1.1 200 OK\r\n\r\n"), true, "200"),
        (Some("HTTP/1.1 399 Odd\r\n\r\n"), true, "399"),
        (Some("HTTP/1.1 503 Busy\r\n\r\n"), false, "503"),
        (Some("SSH-2.0-x\r\n"), false, "not an HTTP answer"),
        (None, false, "http probe hung"),
    ];
    for (response, passed, detail) in cases {
        let result = probe(&bench, http(server(response).await, "/health")).await;
        assert!(result.passed == passed && result.detail.contains(detail), "{response:?}: {result:?}");
    }
    let result = probe(&bench, http(server(None).await, "/ HTTP/1.1\r\nX: y")).await;
    assert!(result.detail.contains("is not a path"), "{result:?}");
}

/// Starts a server that picks its response by request path and then closes the connection. Returns its port.
async fn server_by_path(responses: &'static [(&'static str, &'static str)]) -> u32 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 1024];
            let read = stream.read(&mut request).await.unwrap_or(0);
            let request = String::from_utf8_lossy(&request[..read]).into_owned();
            let requested_path = request.split(' ').nth(1).unwrap_or_default();
            let response = responses
                .iter()
                .find(|(path, _)| *path == requested_path)
                .map_or("HTTP/1.1 404 None", |(_, response)| response);
            let _ = stream.write_all(format!("{response}\r\n\r\n").as_bytes()).await;
        }
    });
    port.into()
}

#[tokio::test]
async fn http_probe_uses_the_final_response_after_redirects() {
    let bench = TestHost::without(&["cgroup"]);
    let port = server_by_path(&[
        ("/up", "HTTP/1.1 302 Found\r\nLocation: /fine"),
        ("/fine", "HTTP/1.1 200 OK"),
        ("/healthz", "HTTP/1.1 307 Moved\r\nContent-Length: 0\r\nlocation: error"),
        ("/error", "HTTP/1.1 500 Broken"),
        ("/round", "HTTP/1.1 301 Moved\r\nLocation: /round"),
        ("/away", "HTTP/1.1 302 Found\r\nLocation: http://elsewhere.invalid/"),
        ("/cached", "HTTP/1.1 304 Not Modified"),
    ])
    .await;
    let cases = [
        ("/up", true, "200 OK"),
        ("/healthz", false, "500 Broken, redirected to /error"),
        ("/round", false, "more than 10 redirects"),
        ("/away", true, "not followed to http://elsewhere.invalid/"),
        ("/cached", true, "304"),
    ];
    for (path, passed, detail) in cases {
        let result = probe(&bench, Action::Http(HttpProbe { host: String::new(), port, path: path.into() })).await;
        assert!(result.passed == passed && result.detail.contains(detail), "{path}: {result:?}");
    }
}

#[tokio::test]
async fn grpc() {
    let bench = TestHost::without(&[]);
    let (reporter, service) = tonic_health::server::health_reporter();
    reporter.set_service_status("up", tonic_health::ServingStatus::Serving).await;
    reporter.set_service_status("down", tonic_health::ServingStatus::NotServing).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port().into();
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
    let grpc = |port, service: &str| Action::Grpc(GrpcProbe { host: String::new(), port, service: service.into() });
    for (service, passed, detail) in
        [("up", true, "SERVING"), ("down", false, "NOT_SERVING"), ("none", false, "NotFound")]
    {
        let result = probe(&bench, grpc(port, service)).await;
        assert!(result.passed == passed && result.detail.contains(detail), "{service}: {result:?}");
    }
    let hung = probe(&bench, grpc(server(None).await, "")).await;
    assert!(!hung.passed && hung.detail.contains("grpc probe hung"), "{hung:?}");

    let refused = probe(&bench, grpc(closed_port().await, "")).await;
    assert!(!refused.passed && refused.detail.contains("Connection refused"), "{refused:?}");
}

#[tokio::test]
async fn exec() {
    for bench in TestHost::with_and_without_cgroups() {
        let exec = |script: String| sh(script, false);
        assert!(probe(&bench, exec("true".into())).await.passed);
        let failed = probe(&bench, exec("echo why; exit 3".into())).await;
        assert!(!failed.passed && failed.detail.contains('3') && failed.detail.contains("why"), "{failed:?}");
        let pid = bench.outside.join("pid");
        let hung = probe(&bench, exec(format!("sleep 1000 & echo $! > {}; wait", pid.display()))).await;
        assert!(!hung.passed && hung.detail.contains("exec probe hung"), "{hung:?}");
        assert!(!is_alive(wait_for_pid_file(&pid).await), "the probe's child process must be killed");
        let missing = Action::Exec(ExecProbe { command: vec!["/nowhere/x".into()], plugin: false });
        assert!(!probe(&bench, missing).await.passed);
        assert!(bench.roots.groups().unwrap().is_empty());
    }
}

#[tokio::test]
async fn thresholds_count_consecutive_results() {
    let bench = TestHost::without(&["cgroup"]);
    let tries = bench.outside.join("tries");
    // The script fails, succeeds, fails, and then always succeeds.
    let script = format!("echo >> {0}; n=$(wc -l < {0}); [ $n = 2 ] || [ $n -gt 3 ]", tries.display());
    let exec = |script: String| Some(sh(script, false));
    let mut planned = Probe {
        name: "p".to_owned(),
        action: exec(script),
        period: Some(duration_to_proto(Duration::from_millis(1))),
        success_threshold: 2,
        failure_threshold: 2,
        ..Probe::default()
    };
    assert!(run(&bench, &planned).await.passed);
    assert_eq!(std::fs::read_to_string(&tries).unwrap().lines().count(), 5);
    planned.action = exec("false".to_owned());
    planned.failure_threshold = 0;
    assert!(!run(&bench, &planned).await.passed);
    planned.action = None;
    assert!(run(&bench, &planned).await.detail.contains("does not know"));
}

#[tokio::test]
async fn exec_probe_does_not_inherit_ignored_signals() {
    let bench = TestHost::with_ignored_signals(&[]);
    let script = "grep -e SigIgn -e SigBlk /proc/self/status; exit 1";
    let result = probe(&bench, sh(script.to_owned(), false)).await;
    let masks = result.detail.replace("Sig", "\nSig");
    assert_eq!(ignored_signal_mask(&masks), 0, "{}", result.detail);
}

#[tokio::test]
async fn plugin_unknown_is_distinguished_from_failure() {
    for bench in TestHost::with_and_without_cgroups() {
        for (script, outcome, word) in [
            ("echo fine", Outcome::Passed, ""),
            ("echo no; exit 1", Outcome::Failed, "NONOK: "),
            ("echo who knows; exit 2", Outcome::Unknown, "UNKNOWN: "),
            ("kill -9 $$", Outcome::Unknown, "signal: 9"),
            ("sleep 1000", Outcome::TimedOut, "exec probe hung"),
        ] {
            let result = probe(&bench, sh(script.to_owned(), true)).await;
            assert_eq!(result.outcome(), outcome, "{script}: {result:?}");
            assert_eq!(result.passed, outcome == Outcome::Passed);
            assert!(result.detail.contains(word), "{script}: {result:?}");
        }
        assert!(bench.roots.groups().unwrap().is_empty());
    }
}

/// Returns a plan with these exec probes and this timeout for the whole check.
fn plan(check: Duration, probes: Vec<(&str, String)>) -> CleaningPlan {
    let planned = |(name, script): (&str, String)| Probe {
        name: name.to_owned(),
        action: Some(sh(script, false)),
        timeout: Some(duration_to_proto(TEST_TIMEOUT)),
        ..Probe::default()
    };
    let probes = probes.into_iter().map(planned).collect();
    CleaningPlan { check_timeout: Some(duration_to_proto(check)), probes, ..CleaningPlan::default() }
}

#[tokio::test]
async fn check_timeout_kills_and_names_the_running_probe() {
    for bench in TestHost::with_and_without_cgroups() {
        let pid = bench.outside.join("pid");
        let hangs = format!("trap '' TERM; (trap '' TERM; setsid sleep 1000) & echo $! > {}; wait", pid.display());
        let probes = vec![("well", "true".to_owned()), ("hangs", hangs), ("late", "true".to_owned())];
        let plan = plan(Duration::from_secs(2), probes);
        let target = Target { roots: bench.roots.clone(), run: 3, job: String::new(), epoch: 0 };

        let begun = Instant::now();
        let check = Check::begin(&plan, &target);
        let results = check.probes(&CancellationToken::new()).await;
        let measures = check.measures().await;

        assert!(
            begun.elapsed() < TEST_TIMEOUT / 2,
            "the check must end before the probe's own timeout of {TEST_TIMEOUT:?}"
        );
        let outcomes: Vec<_> = results.iter().map(|result| (result.name.as_str(), result.outcome())).collect();
        let expected = [("well", Outcome::Passed), ("hangs", Outcome::TimedOut), ("late", Outcome::Skipped)];
        assert_eq!(outcomes, expected, "{results:?}");
        assert!(results[1].detail.contains("still running") && !results[1].passed, "{results:?}");
        assert!(results[2].detail.contains("ran out during hangs"), "{results:?}");
        assert!(!is_alive(wait_for_pid_file(&pid).await), "the running probe must be killed");
        assert!(bench.roots.groups().unwrap().is_empty());
        assert!(measures.is_some_and(|measures| measures.read_only == Some(false)), "the host must still be measured");
    }
}

#[tokio::test]
async fn check_is_cancelled_with_its_run() {
    let bench = TestHost::without(&["cgroup"]);
    let plan = plan(TEST_TIMEOUT, vec![("hangs", "sleep 1000".to_owned())]);
    let target = Target { roots: bench.roots.clone(), run: 3, job: String::new(), epoch: 0 };
    let cancel = CancellationToken::new();
    let begun = Instant::now();
    let cancelled = cancel.clone();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cancelled.cancel();
    });
    let results = Check::begin(&plan, &target).probes(&cancel).await;
    assert!(begun.elapsed() < TEST_TIMEOUT / 2 && !results[0].passed, "{results:?}");
}
