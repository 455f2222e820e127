//! Tests the order of hooks, and resets by command and by webhook.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use remuda_wire::v1::Webhook;

use super::*;
use crate::host::fixtures::wait_for_pid_file;

const HOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a plan with the `stop`, `strays` and `mounts` steps, followed by this reset instead of file deletion.
fn plan_with_reset(reset: Step) -> CleaningPlan {
    let mut plan = plan(&BASIC_STEPS[..3]);
    plan.steps.push(Step { name: "reset".to_owned(), kind: Kind::Reset.into(), ..reset });
    plan
}

#[tokio::test]
async fn hook_runs_at_its_position_in_the_plan() {
    let bench = TestHost::uncontained(&[]);
    let pid = bench.outside.join("pid");
    let lease = bench.start(7, &format!("echo $$ > {}; touch file; exec sleep 1000", pid.display())).await;
    wait_for_pid_file(&pid).await;
    let lives = format!("kill -0 $(cat {})", pid.display());
    let file = lease.work().join("file");
    let mut plan = plan(&BASIC_STEPS);
    plan.steps.insert(0, hook("pre-clean", &format!("{lives} && test -e {}", file.display()), HOOK_TIMEOUT));
    plan.steps.insert(3, hook("clean", &format!("! {lives} && test -e {}", file.display()), HOOK_TIMEOUT));
    let told = "test $REMUDA_LEASE = 7 && test $REMUDA_JOB = build && test $REMUDA_UID -ge 0";
    plan.steps.push(hook("post-clean", &format!("! test -e {} && {told}", file.display()), HOOK_TIMEOUT));
    assert_clean(&bench, &clean(&bench, 8, &plan).await);
}

#[tokio::test]
async fn reset_command_replaces_file_deletion() {
    for bench in TestHost::with_and_without_cgroups() {
        let vm = bench.outside.join("vm");
        bench.start(7, &format!("echo x > file; mkdir {}", vm.display())).await;
        crate::host::fixtures::wait_until("the dirt", || vm.exists()).await;
        let script = format!("rmdir {} && echo reverted after $REMUDA_LEASE", vm.display());
        let reset = hook("", &script, HOOK_TIMEOUT);
        let receipt = clean(&bench, 8, &plan_with_reset(reset.clone())).await;
        assert_clean(&bench, &receipt);
        assert!(!vm.exists() && step(&receipt, "reset").evidence.contains("reverted after 7"), "{receipt:#?}");
        // There is nothing left to revert, so the reset command fails this time.
        bench.start(9, "echo x > file").await;
        let receipt = clean(&bench, 10, &plan_with_reset(reset)).await;
        let reset = step(&receipt, "reset");
        assert!(reset.outcome() == Outcome::Failed && !reset.observed && reset.left == 1, "{reset:#?}");
        assert!(bench.roots.lease(9).folder().exists(), "a failed reset must not delete the lease directory");
    }
}

#[tokio::test]
async fn files_that_survive_a_reset_are_residue() {
    let bench = TestHost::uncontained(&["cgroup"]);
    let further = bench.outside.join("further");
    fs::create_dir(&further).unwrap();
    let mut plan = plan_with_reset(hook("", "true", HOOK_TIMEOUT));
    plan.folders = vec![further.display().to_string()];
    assert_clean(&bench, &clean(&bench, 1, &plan).await);
    fs::write(further.join("dirt"), "x").unwrap();
    let receipt = clean(&bench, 2, &plan).await;
    let last = receipt.steps.last().unwrap();
    assert!(last.outcome() == Outcome::Failed && last.evidence.contains("further dirt"), "{last:#?}");
}

/// A fake webhook server's thread. It returns the requests that it received and the connections that it left hanging.
type WebhookServer = std::thread::JoinHandle<(Vec<String>, Vec<TcpStream>)>;

/// Starts a server that sends these responses in order, and returns its URL and thread. An empty response leaves the
/// request hanging.
fn server(responses: &'static [&'static str]) -> (String, WebhookServer) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/vm/revert?x=1", listener.local_addr().unwrap());

    let serving = std::thread::spawn(move || {
        let mut requests = Vec::new();
        let mut hanging = Vec::new();
        for response in responses {
            let (stream, _) = listener.accept().unwrap();
            let mut reader = BufReader::new(stream);
            let mut head = String::new();
            let mut length = 0;
            while !head.ends_with("\r\n\r\n") {
                let before = head.len();
                reader.read_line(&mut head).unwrap();
                let line = head[before..].to_lowercase();
                length = line.strip_prefix("content-length: ").map_or(length, |text| text.trim().parse().unwrap());
            }

            let mut body = vec![0; length];
            reader.read_exact(&mut body).unwrap();
            requests.push(head + &String::from_utf8(body).unwrap());

            let mut stream = reader.into_inner();
            stream.write_all(response.as_bytes()).unwrap();
            // Keep the connection open until the thread is joined, because closing it would end the request.
            hanging.extend(response.is_empty().then_some(stream));
        }
        (requests, hanging)
    });
    (url, serving)
}

#[tokio::test]
async fn webhook_is_retried_with_the_same_request_until_it_succeeds() {
    let bench = TestHost::uncontained(&["cgroup"]);
    bench.start(7, "echo x > file").await;
    let (url, serving) = server(&["", "HTTP/1.1 503 Busy\r\n\r\n", "HTTP/1.1 204 No Content\r\n\r\n"]);
    let webhook = Some(Webhook { url });
    let reset =
        Step { webhook, timeout: Some(duration_to_proto(Duration::from_millis(500))), retries: 2, ..Step::default() };
    let receipt = clean(&bench, 8, &plan_with_reset(reset)).await;
    let (requests, _) = serving.join().unwrap();
    assert_clean(&bench, &receipt);
    let reset = step(&receipt, "reset");
    assert_eq!(reset.tries, 3, "{reset:#?}");
    for word in ["timed-out=1", "refused=1 [HTTP/1.1 503 Busy]", "answer=1 [HTTP/1.1 204 No Content]"] {
        assert!(reset.evidence.contains(word), "{reset:#?}");
    }
    assert!(requests.iter().all(|request| request == &requests[0]), "{requests:#?}");
    assert!(requests[0].starts_with("POST /vm/revert?x=1 HTTP/1.1\r\n"), "{requests:#?}");
    assert!(requests[0].contains("\r\nIdempotency-Key: \"pools/ci/workers/w-1/8\"\r\n"), "{requests:#?}");
    let body = r#"{"worker":"pools/ci/workers/w-1","run":8,"lease":7,"labels":{},"annotations":{}}"#;
    assert!(requests[0].ends_with(body), "{requests:#?}");
}

#[tokio::test]
async fn failed_webhook_leaves_the_worker_dirty() {
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (moved, first) = server(&["HTTP/1.1 302 Found\r\nLocation: /\r\n\r\n"]);
    let (babble, second) = server(&["yes\r\n"]);
    let (hangs, third) = server(&[""]);
    let cases = [
        (moved, Outcome::Failed, "302 Found"),
        (babble, Outcome::Failed, "not an HTTP answer"),
        (format!("http://{closed}/"), Outcome::Failed, "refused"),
        ("https://localhost/".to_owned(), Outcome::Failed, "not of the form"),
        (hangs, Outcome::TimedOut, ""),
    ];

    for (index, (url, outcome, expected_evidence)) in cases.into_iter().enumerate() {
        let bench = TestHost::uncontained(&["cgroup"]);
        bench.start(7, "echo x > file").await;
        let reset = Step {
            webhook: Some(Webhook { url }),
            timeout: Some(duration_to_proto(HOOK_TIMEOUT / 10)),
            ..Step::default()
        };

        let receipt = clean(&bench, 8, &plan_with_reset(reset)).await;
        let reset = step(&receipt, "reset");
        assert!(reset.outcome() == outcome && !reset.observed && reset.left == 1, "case {index}: {reset:#?}");
        assert!(reset.evidence.contains(expected_evidence), "case {index}: {reset:#?}");
        assert!(bench.roots.lease(7).folder().exists(), "case {index}");
    }

    for serving in [first, second, third] {
        assert_eq!(serving.join().unwrap().0.len(), 1);
    }
}

#[tokio::test]
async fn cancelling_a_webhook_that_hangs_is_quick() {
    let bench = TestHost::uncontained(&["cgroup"]);
    let (url, serving) = server(&[""]);
    let webhook = Some(Webhook { url });
    let plan = plan_with_reset(Step {
        webhook,
        timeout: Some(duration_to_proto(Duration::from_secs(600))),
        ..Step::default()
    });
    let plan = CleaningPlan { steps: plan.steps[3..].to_vec(), ..plan };
    let target = Target { roots: bench.roots.clone(), run: 8, job: String::new(), epoch: 0 };
    let cancel = CancellationToken::new();
    let running = tokio::spawn({
        let cancel = cancel.clone();
        async move { run(&plan, &target, cancel).await }
    });
    crate::host::fixtures::wait_until("the request", || serving.is_finished()).await;
    cancel.cancel();
    let ended = tokio::time::timeout(crate::host::fixtures::TEST_TIMEOUT, running).await.unwrap().unwrap();
    assert_eq!(ended.unwrap_err(), CleaningError::Cancelled);
}
