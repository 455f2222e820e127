//! Tests the console's HTTP interface: static files, API calls, operator actions, the live stream and cross-origin
//! protection.
//!
//! The pages themselves are tested in `tests/console`.

use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::{AccessToken, LeaseKey};
use remuda_wire::v1::worker::State;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::failover::retried_writes::get;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};
use crate::fixture::fake_agent::wait_for_state;

/// An HTTP response from the console.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    /// The status line and headers, in lowercase.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl HttpResponse {
    fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("{self:?}"))
    }
}

/// Sends a request to the first replica with the headers that a console page would send, plus the overrides in
/// `extra_headers`. Returns the connection to read the response from.
pub(crate) fn connect(
    cluster: &Cluster,
    request_line: &str,
    body: &str,
    extra_headers: &[(&str, &str)],
) -> Result<BufReader<TcpStream>> {
    let address = cluster.ports.admin(1);
    let origin = format!("http://{address}");
    let usual = [
        ("host", address.as_str()),
        ("origin", origin.as_str()),
        ("content-type", "application/json"),
        ("remuda-console", "1"),
        ("sec-fetch-site", "same-origin"),
    ];
    let kept = usual.iter().filter(|(name, _)| extra_headers.iter().all(|(other, _)| other != name));
    let headers: String = kept.chain(extra_headers).map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = body.len();
    let mut stream = TcpStream::connect(&address)?;
    stream.set_read_timeout(Some(limits::WAIT))?;
    // Use HTTP/1.0, so that the body is not chunked and ends when the connection closes.
    stream
        .write_all(format!("{request_line} HTTP/1.0\r\n{headers}content-length: {length}\r\n\r\n{body}").as_bytes())?;
    Ok(BufReader::new(stream))
}

pub(crate) fn ask(
    cluster: &Cluster,
    request_line: &str,
    body: &str,
    extra_headers: &[(&str, &str)],
) -> Result<HttpResponse> {
    let mut text = String::new();
    connect(cluster, request_line, body, extra_headers)?.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").context("an HTTP answer")?;
    let status = head.split(' ').nth(1).context("a status")?.parse()?;
    Ok(HttpResponse { status, head: head.to_lowercase(), body: body.to_owned() })
}

/// Calls an RPC, such as `WorkerService/GetWorker`, through the console's API.
fn call(cluster: &Cluster, method: &str, request: &Value) -> Result<HttpResponse> {
    ask(cluster, &format!("POST /api/remuda.v1.{method}"), &request.to_string(), &[])
}

/// Reads server-sent events until one of type `kind` satisfies `predicate`, and returns its data and resume token.
pub(crate) fn read_event(
    stream: &mut impl BufRead,
    kind: &str,
    predicate: impl Fn(&Value) -> bool,
) -> Result<(Value, String)> {
    let mut event = String::new();
    let mut id = String::new();
    for line in stream.lines() {
        let line = line.with_context(|| format!("no {kind} that was wanted"))?;
        match line.split_once(": ") {
            Some(("event", text)) => text.clone_into(&mut event),
            Some(("id", text)) => text.clone_into(&mut id),
            Some(("data", text)) if event == kind => {
                let data: Value = serde_json::from_str(text)?;
                if predicate(&data) {
                    return Ok((data, id));
                }
            }
            _ => {}
        }
    }
    bail!("the stream ended without the expected {kind}")
}

/// Returns `true` if `list` contains an item whose `field` equals `text`.
fn contains_item(list: &Value, field: &str, text: &str) -> bool {
    list.as_array().is_some_and(|items| items.iter().any(|item| item[field] == text))
}

#[test]
fn serves_a_read_only_console_by_default() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        check_static_files(cluster)?;
        check_cross_origin_requests(cluster)?;
        check_read_only_api(cluster)?;
        check_foreign_cookie(cluster)?;
        check_live_stream(cluster).await
    });
}

fn check_static_files(cluster: &Cluster) -> Result<()> {
    let page = ask(cluster, "GET /console/", "", &[])?;
    ensure!(page.status == 200 && page.body.contains("start.js"), "{page:?}");
    for header in ["default-src 'none'", "frame-ancestors 'none'", "nosniff", "no-referrer", "cache-control: no-cache"]
    {
        ensure!(page.head.contains(header), "{header}: {}", page.head);
    }
    let script = ask(cluster, "GET /console/pages/pool.js", "", &[])?;
    ensure!(script.status == 200 && script.head.contains("text/javascript"), "{}", script.head);
    let tag = script.head.split("etag: ").nth(1).and_then(|rest| rest.lines().next()).context("an etag")?;
    let again = ask(cluster, "GET /console/pages/pool.js", "", &[("if-none-match", tag)])?;
    ensure!(again.status == 304 && again.body.is_empty(), "{again:?}");
    ensure!(ask(cluster, "GET /console/nothing.js", "", &[])?.status == 404);
    // The redirect must be relative, because a proxy may serve the console under a path prefix.
    ensure!(ask(cluster, "GET /console", "", &[])?.head.contains("location: console/"));
    Ok(())
}

/// Checks that cross-origin requests are rejected. Other websites can reach a console on loopback, including through
/// DNS rebinding.
fn check_cross_origin_requests(cluster: &Cluster) -> Result<()> {
    let list = "POST /api/remuda.v1.PoolService/ListPools";
    for (request_line, header, value, status) in [
        ("GET /console/", "host", "evil.example", 421),
        (list, "host", "evil.example", 421),
        (list, "origin", "http://evil.example", 403),
        (list, "remuda-console", "", 403),
        (list, "content-type", "text/plain", 415),
        ("GET /api/live", "sec-fetch-site", "cross-site", 403),
    ] {
        let answer = ask(cluster, request_line, "{}", &[(header, value)])?;
        ensure!(answer.status == status, "{request_line} {header}: {value}: {answer:?}");
        ensure!(!answer.head.contains("access-control"), "{answer:?}");
    }
    // The checks do not apply to the endpoints used by monitoring tools.
    ensure!(get(cluster, 0, "/readyz")?.0 == 200);
    Ok(())
}

/// Checks that read calls behave as they do over gRPC, and that operator actions are rejected in read-only mode.
fn check_read_only_api(cluster: &Cluster) -> Result<()> {
    let request = json!({"readMask": "name,state", "read": {"consistency": "CONSISTENCY_STALE"}});
    let workers = call(cluster, "WorkerService/ListWorkers", &request)?;
    ensure!(workers.status == 200 && workers.head.contains("cache-control: no-store"), "{workers:?}");
    let first = json!({"name": "pools/default/workers/w-1", "state": "STATE_AVAILABLE"});
    ensure!(workers.json()?["workers"][0] == first, "{workers:?}");
    let worker = json!({"name": "pools/default/workers/w-1"});
    for (method, request, status, reason) in [
        ("WorkerService/CordonWorker", worker, 403, "READ_ONLY"),
        ("WorkerService/GetWorker", json!({"name": "w"}), 400, "INVALID_FIELD"),
        ("WorkerService/GetWorker", json!({"name": "pools/default/workers/no"}), 404, "WORKER_NOT_FOUND"),
        ("WorkerService/GetWorker", json!({"no": 1}), 400, "MALFORMED_MESSAGE"),
        ("WorkerService/NoSuchCall", json!({}), 501, "UNKNOWN_METHOD"),
        ("LeaseService/AcquireWorker", json!({}), 501, "UNKNOWN_METHOD"),
    ] {
        let answer = call(cluster, method, &request)?;
        ensure!(answer.status == status, "{method}: {answer:?}");
        let problem = answer.json()?;
        ensure!(problem["reason"] == reason && problem["remedy"] != "", "{method}: {problem}");
    }
    Ok(())
}

/// Checks that a session cookie from another cluster neither blocks nor grants access. Browsers send such cookies to
/// every port on loopback.
fn check_foreign_cookie(cluster: &Cluster) -> Result<()> {
    let cookie = format!("remuda={}", AccessToken::new("ann".into(), [7; 32]).text());
    let cookie = [("cookie", cookie.as_str())];
    let pools = ask(cluster, "POST /api/remuda.v1.PoolService/ListPools", "{}", &cookie)?;
    ensure!(pools.status == 200, "{pools:?}");
    let worker = json!({"name": "pools/default/workers/w-1"}).to_string();
    let order = ask(cluster, "POST /api/remuda.v1.WorkerService/CordonWorker", &worker, &cookie)?;
    ensure!(order.status == 403 && order.json()?["reason"] == "READ_ONLY", "{order:?}");
    let (state, _) = read_event(&mut connect(cluster, "GET /api/live", "", &cookie)?, "state", |_| true)?;
    ensure!(state["account"].is_null() && state["write"] == false, "{state}");
    Ok(())
}

/// Checks that the live stream reports changes made by other clients, and that it can be resumed after a disconnect.
async fn check_live_stream(cluster: &Cluster) -> Result<()> {
    let terminal = Terminal::of(cluster)?;
    let mut stream = connect(cluster, "GET /api/live?pools=default", "", &[])?;
    let (state, _) = read_event(&mut stream, "state", |_| true)?;
    ensure!(state["shown"] == "default" && state["write"] == false, "{state}");
    ensure!(state["pools"][0]["workers"]["available"] == 2, "{state}");
    terminal.ok(&["worker", "cordon", "w-1", "--reason", "to look"]).await?;
    let cordoned = |data: &Value| data["workers"][0]["cordon"]["reason"] == "to look";
    let (data, _) = read_event(&mut stream, "workers", cordoned)?;
    ensure!(data["workers"][0].get("capabilities").is_none(), "listed workers must not include capabilities: {data}");
    let (_, token) =
        read_event(&mut stream, "events", |data| contains_item(&data["events"], "kind", "WORKER_CORDONED"))?;
    drop(stream);
    terminal.ok(&["worker", "uncordon", "w-1"]).await?;
    cluster.all_available().await?;
    let mut resumed = connect(cluster, &format!("GET /api/live?pools=default&after={token}"), "", &[])?;
    read_event(&mut resumed, "workers", |data| contains_item(&data["workers"], "state", "STATE_AVAILABLE"))?;
    let mut foreign = connect(cluster, "GET /api/live?after=AAAA", "", &[])?;
    read_event(&mut foreign, "gone", |_| true)?;
    Ok(())
}

#[test]
fn console_reports_stuck_jobs_checks_epochs_and_shows_history() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        cluster.replicas[0].settings(&["console.write=true"]);
        cluster.replicas[0].kill()?;
        cluster.replicas[0].start("")?;
        cluster.wait_for_readiness(0, 200).await?;
        let first = cluster.acquire().await?;
        let second = cluster.acquire().await?;
        check_stuck_waiter(cluster).await?;
        check_action_epoch(cluster, &first).await?;
        check_history(cluster, &second).await
    });
}

/// Checks that a job waiting for a worker that does not exist is reported as stuck.
async fn check_stuck_waiter(cluster: &Cluster) -> Result<()> {
    let terminal = Terminal::of(cluster)?;
    let args = ["run", "--pool", "default", "--job", "vain", "--selector", "gpu=h100", "--wait", "5m", "--", "true"];
    let job = terminal.begin(&args)?;
    let waiter = until("the job to wait", limits::WAIT, async || {
        let listed = call(cluster, "PoolService/ListWaiters", &json!({}))?.json()?;
        Ok(listed["waiters"].get(0).cloned())
    })
    .await?;
    ensure!(waiter["jobId"] == "vain" && waiter["stuck"] == true && waiter["selector"] == "gpu=h100", "{waiter}");
    let needs = terminal.run(&["needs"]).await?;
    ensure!(needs.status == 10 && needs.out.contains("WAITS_IN_VAIN"), "{needs:?}");
    let pid = i32::try_from(job.id().context("it runs")?)?;
    kill_process(Pid::from_raw(pid).context("a process")?, Signal::TERM)?;
    job.wait_with_output().await?;
    until("nobody to wait", limits::WAIT, async || {
        let listed = call(cluster, "PoolService/ListWaiters", &json!({}))?.json()?;
        Ok(listed["waiters"].is_null().then_some(()))
    })
    .await?;
    terminal.ok(&["needs"]).await?;
    Ok(())
}

/// Checks that an operator action with a stale epoch has no effect, and that one with the current epoch ends the lease.
async fn check_action_epoch(cluster: &Cluster, key: &LeaseKey) -> Result<()> {
    let order = |epoch: u64| {
        let request = json!({"name": key.worker.to_string(), "now": true, "epoch": epoch.to_string()});
        call(cluster, "WorkerService/SetMaintenance", &request)
    };
    let stale = order(key.epoch - 1)?;
    ensure!(stale.status == 400 && stale.json()?["reason"] == "STALE_LEASE", "{stale:?}");
    let worker = call(cluster, "WorkerService/GetWorker", &json!({"name": key.worker.to_string()}))?.json()?;
    ensure!(worker["worker"]["lease"]["epoch"].as_str() == Some(&*key.epoch.to_string()), "{worker}");
    let given = order(key.epoch)?;
    ensure!(given.status == 200, "{given:?}");
    wait_for_state(&cluster.client, &key.worker.to_string(), State::Maintenance).await?;
    Terminal::of(cluster)?.ok(&["worker", "resume", &key.worker.to_string(), "--actor", ""]).await?;
    Ok(())
}

/// Checks the worker history, the per-minute pool statistics and the recent events after a return.
async fn check_history(cluster: &Cluster, key: &LeaseKey) -> Result<()> {
    let ended = cluster.begin_return(key).await?;
    cluster.wait_for_return(&ended.return_name).await?;
    cluster.all_available().await?;
    let terminal = Terminal::of(cluster)?;
    let history = terminal.json(&["worker", "history", &key.worker.to_string()]).await?;
    ensure!(contains_item(&history["parts"], "jobId", &key.job.to_string()), "{history}");
    ensure!(contains_item(&history["parts"], "returnName", &ended.return_name), "{history}");
    let last = history["parts"].as_array().and_then(|parts| parts.last()).context("the present state")?;
    ensure!(last["state"] == "STATE_AVAILABLE" && last.get("until").is_none(), "{history}");
    let minutes = terminal.json(&["pool", "minutes", "default"]).await?;
    let minutes = minutes["minutes"].as_array().context("minutes")?;
    // The pool was created when the test began, so it has only a few minutes of statistics.
    ensure!((1..60).contains(&minutes.len()), "{} minutes", minutes.len());
    ensure!(minutes.iter().any(|minute| minute.get("returnP50").is_some()), "{minutes:?}");
    ensure!(minutes.last().is_some_and(|minute| minute["free"] == 2), "{:?}", minutes.last());
    let events = terminal.json(&["events", "--last", "100", "--pool", "default"]).await?;
    ensure!(contains_item(&events["events"], "kind", "WORKER_RESUMED"), "{events}");
    Ok(())
}
