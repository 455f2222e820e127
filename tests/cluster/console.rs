//! The console as a browser meets it: files, calls, orders and the stream; and who is turned away.
//!
//! Never here: what its pages make of that, see `tests/console`.

use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::{AccessToken, LeaseKey};
use remuda_wire::v1::worker::State;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Shape, limits, tried, until};
use crate::committed::get;
use crate::puppet::is;
use crate::terminal::Terminal;

/// An answer to a browser.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// The lines before the body, in lower case.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Answer {
    fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("{self:?}"))
    }
}

/// Asks the first replica as a page of its console does, but for these headers.
pub(crate) fn connect(
    cluster: &Cluster,
    what: &str,
    body: &str,
    changed: &[(&str, &str)],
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
    let kept = usual.iter().filter(|(name, _)| changed.iter().all(|(other, _)| other != name));
    let headers: String = kept.chain(changed).map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = body.len();
    let mut stream = TcpStream::connect(&address)?;
    stream.set_read_timeout(Some(limits::WAIT))?;
    // HTTP/1.0: the body ends with the connection, and comes in no chunks.
    stream.write_all(format!("{what} HTTP/1.0\r\n{headers}content-length: {length}\r\n\r\n{body}").as_bytes())?;
    Ok(BufReader::new(stream))
}

pub(crate) fn ask(cluster: &Cluster, what: &str, body: &str, changed: &[(&str, &str)]) -> Result<Answer> {
    let mut text = String::new();
    connect(cluster, what, body, changed)?.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").context("an HTTP answer")?;
    let status = head.split(' ').nth(1).context("a status")?.parse()?;
    Ok(Answer { status, head: head.to_lowercase(), body: body.to_owned() })
}

/// Makes a call, such as `WorkerService/GetWorker`.
fn call(cluster: &Cluster, method: &str, request: &Value) -> Result<Answer> {
    ask(cluster, &format!("POST /api/remuda.v1.{method}"), &request.to_string(), &[])
}

/// Reads a stream on until a message of this kind says what is wanted: its data, and what resumes after it.
pub(crate) fn hear(stream: &mut impl BufRead, kind: &str, wanted: impl Fn(&Value) -> bool) -> Result<(Value, String)> {
    let (mut event, mut id) = (String::new(), String::new());
    for line in stream.lines() {
        let line = line.with_context(|| format!("no {kind} that was wanted"))?;
        match line.split_once(": ") {
            Some(("event", text)) => text.clone_into(&mut event),
            Some(("id", text)) => text.clone_into(&mut id),
            Some(("data", text)) if event == kind => {
                let data: Value = serde_json::from_str(text)?;
                if wanted(&data) {
                    return Ok((data, id));
                }
            }
            _ => {}
        }
    }
    bail!("the stream ended without the {kind} that was wanted")
}

/// Whether a list has an item with this in this field.
fn has(list: &Value, field: &str, text: &str) -> bool {
    list.as_array().is_some_and(|items| items.iter().any(|item| item[field] == text))
}

#[test]
fn a_browser_gets_the_console_and_may_look() {
    tried(Shape::default(), async |cluster| {
        files(cluster)?;
        turned_away(cluster)?;
        reads(cluster)?;
        of_another_cluster(cluster)?;
        follows(cluster).await
    });
}

fn files(cluster: &Cluster) -> Result<()> {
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
    // From where the browser is, which may be below a path of a proxy.
    ensure!(ask(cluster, "GET /console", "", &[])?.head.contains("location: console/"));
    Ok(())
}

/// Pages of others reach a console on loopback as well, be it by a name of their own.
fn turned_away(cluster: &Cluster) -> Result<()> {
    let list = "POST /api/remuda.v1.PoolService/ListPools";
    for (what, header, value, status) in [
        ("GET /console/", "host", "evil.example", 421),
        (list, "host", "evil.example", 421),
        (list, "origin", "http://evil.example", 403),
        (list, "remuda-console", "", 403),
        (list, "content-type", "text/plain", 415),
        ("GET /api/live", "sec-fetch-site", "cross-site", 403),
    ] {
        let answer = ask(cluster, what, "{}", &[(header, value)])?;
        ensure!(answer.status == status, "{what} {header}: {value}: {answer:?}");
        ensure!(!answer.head.contains("access-control"), "{answer:?}");
    }
    // The pages for machines are as they were.
    ensure!(get(cluster, 0, "/readyz")?.0 == 200);
    Ok(())
}

/// Calls are those of gRPC, and an order is refused.
fn reads(cluster: &Cluster) -> Result<()> {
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

/// Somebody has signed in at another port of loopback: the cookie comes here, too. It keeps nobody out, and permits nothing.
fn of_another_cluster(cluster: &Cluster) -> Result<()> {
    let cookie = format!("remuda={}", AccessToken::new("ann".into(), [7; 32]).text());
    let cookie = [("cookie", cookie.as_str())];
    let pools = ask(cluster, "POST /api/remuda.v1.PoolService/ListPools", "{}", &cookie)?;
    ensure!(pools.status == 200, "{pools:?}");
    let worker = json!({"name": "pools/default/workers/w-1"}).to_string();
    let order = ask(cluster, "POST /api/remuda.v1.WorkerService/CordonWorker", &worker, &cookie)?;
    ensure!(order.status == 403 && order.json()?["reason"] == "READ_ONLY", "{order:?}");
    let (state, _) = hear(&mut connect(cluster, "GET /api/live", "", &cookie)?, "state", |_| true)?;
    ensure!(state["account"].is_null() && state["write"] == false, "{state}");
    Ok(())
}

/// The stream tells what others do, and goes on where it broke off.
async fn follows(cluster: &Cluster) -> Result<()> {
    let terminal = Terminal::of(cluster)?;
    let mut stream = connect(cluster, "GET /api/live?pools=default", "", &[])?;
    let (state, _) = hear(&mut stream, "state", |_| true)?;
    ensure!(state["shown"] == "default" && state["write"] == false, "{state}");
    ensure!(state["pools"][0]["workers"]["available"] == 2, "{state}");
    terminal.ok(&["worker", "cordon", "w-1", "--reason", "to look"]).await?;
    let cordoned = |said: &Value| said["workers"][0]["cordon"]["reason"] == "to look";
    let (said, _) = hear(&mut stream, "workers", cordoned)?;
    ensure!(said["workers"][0].get("capabilities").is_none(), "more than lists show: {said}");
    let (_, token) = hear(&mut stream, "events", |said| has(&said["events"], "kind", "WORKER_CORDONED"))?;
    drop(stream);
    terminal.ok(&["worker", "uncordon", "w-1"]).await?;
    cluster.all_available().await?;
    let mut resumed = connect(cluster, &format!("GET /api/live?pools=default&after={token}"), "", &[])?;
    hear(&mut resumed, "workers", |said| has(&said["workers"], "state", "STATE_AVAILABLE"))?;
    let mut foreign = connect(cluster, "GET /api/live?after=AAAA", "", &[])?;
    hear(&mut foreign, "gone", |_| true)?;
    Ok(())
}

#[test]
fn orders_name_their_lease_and_what_needs_a_person_is_told() {
    tried(Shape::default(), async |cluster| {
        cluster.replicas[0].settings(&["console.write=true"]);
        cluster.replicas[0].kill()?;
        cluster.replicas[0].start("")?;
        until("the replica", limits::WAIT, async || Ok((get(cluster, 0, "/readyz")?.0 == 200).then_some(()))).await?;
        let (first, second) = (cluster.acquire().await?, cluster.acquire().await?);
        waits_in_vain(cluster).await?;
        ordered(cluster, &first).await?;
        looked_back(cluster, &second).await
    });
}

/// A job waits for a worker that there is not.
async fn waits_in_vain(cluster: &Cluster) -> Result<()> {
    let terminal = Terminal::of(cluster)?;
    let words = ["run", "--pool", "default", "--job", "vain", "--selector", "gpu=h100", "--wait", "5m", "--", "true"];
    let job = terminal.begin(&words)?;
    let waiter = until("the job to wait", limits::WAIT, async || {
        let listed = call(cluster, "PoolService/ListWaiters", &json!({}))?.json()?;
        Ok(listed["waiters"].get(0).cloned())
    })
    .await?;
    ensure!(waiter["jobId"] == "vain" && waiter["stuck"] == true && waiter["selector"] == "gpu=h100", "{waiter}");
    let needs = terminal.types(&["needs"]).await?;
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

/// An order about the lease before changes nothing; one about the present lease ends it.
async fn ordered(cluster: &Cluster, key: &LeaseKey) -> Result<()> {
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
    is(&cluster.client, &key.worker.to_string(), State::Maintenance).await?;
    Terminal::of(cluster)?.ok(&["worker", "resume", &key.worker.to_string()]).await?;
    Ok(())
}

/// What a worker and its pool did is told afterwards, by every replica alike.
async fn looked_back(cluster: &Cluster, key: &LeaseKey) -> Result<()> {
    let ended = cluster.begin_return(key).await?;
    cluster.accepted(&ended.return_name).await?;
    cluster.all_available().await?;
    let terminal = Terminal::of(cluster)?;
    let history = terminal.json(&["worker", "history", &key.worker.to_string()]).await?;
    ensure!(has(&history["parts"], "jobId", &key.job.to_string()), "{history}");
    ensure!(has(&history["parts"], "returnName", &ended.return_name), "{history}");
    let last = history["parts"].as_array().and_then(|parts| parts.last()).context("the present state")?;
    ensure!(last["state"] == "STATE_AVAILABLE" && last.get("until").is_none(), "{history}");
    let minutes = terminal.json(&["pool", "minutes", "default"]).await?;
    let minutes = minutes["minutes"].as_array().context("minutes")?;
    // The test ends within minutes, and the pool was created when it began.
    ensure!((1..60).contains(&minutes.len()), "{} minutes", minutes.len());
    ensure!(minutes.iter().any(|minute| minute.get("returnP50").is_some()), "{minutes:?}");
    ensure!(minutes.last().is_some_and(|minute| minute["free"] == 2), "{:?}", minutes.last());
    let events = terminal.json(&["events", "--last", "100", "--pool", "default"]).await?;
    ensure!(has(&events["events"], "kind", "WORKER_RESUMED"), "{events}");
    Ok(())
}
