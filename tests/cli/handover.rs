//! Tests that the holder of a lease-only worker has stopped before the worker is cleaned, however its lease ends.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use remuda_client::{Acquire, Client};
use remuda_wire::v1::JobOutcome;

use remuda_tests::support::machine::until;
use crate::fixture::python;
use crate::fixture::resource_pool::{Resource, ResourcePools};

/// The time to live of the leases, after a third of which a holder learns that its lease has ended.
const TTL: Duration = Duration::from_secs(9);
/// The ways to take a lease away: a name, the pool, and a command that gets the name of the worker and of its job.
const ENDINGS: [(&str, &str, &str); 6] = [
    ("stop", "db", "remuda stop"),
    ("maintenance", "db", "remuda worker maintenance --now"),
    ("retire", "db", "remuda worker retire --now"),
    ("drain", "db", "remuda worker drain --now"),
    ("deadline", "db", "remuda worker drain --deadline 1s"),
    ("limit", "brief", "true"),
];
/// Each kind of holder, with what it reports when it has lost its lease.
const HOLDERS: [(&str, &str); 3] = [("shell", "125\n"), ("python", "LeaseLost\nLeaseLost\n"), ("rust", "LEASE_ENDED")];

/// A holder that keeps writing for a second after SIGTERM. It runs in the background of a wrapper that dies at once.
const SHELL_HOLDER: &str = r#"log() { echo $1 $REMUDA_EPOCH >> $REMUDA_ANNOTATION_FILE; }
trap 'sleep 1; log stopped; exit' TERM
for _ in $(seq 300); do log write; sleep 0.2; done
"#;

/// A holder that does the same, and prints the exceptions from `check` and from the end of the block.
const PYTHON_HOLDER: &str = r#"import contextlib, sys, time, remuda

def log(word):
    with open(worker.annotations["file"], "a") as file:
        print(word, worker.epoch, file=file)

try:
    with remuda.connect() as client, client.lease(sys.argv[1], job=sys.argv[2], ttl=int(sys.argv[3]), wait=60) as worker:
        try:
            while True:
                log("write")
                time.sleep(0.2)
                with contextlib.suppress(remuda.Unavailable):
                    worker.check()
        except remuda.LeaseLost:
            print("LeaseLost")
        time.sleep(1)
        log("stopped")
except remuda.LeaseLost:
    print("LeaseLost")
"#;

/// A holder that does the same. Returns the reason why its lease ended.
async fn rust_holder(endpoints: &str, resource: Resource<'_>) -> Result<String> {
    let client = Client::new([endpoints])?;
    let worker = format!("pools/{}/workers/{}", resource.pool, resource.name);
    let mut request = Acquire::new(worker, resource.name.parse()?).wait(Duration::from_secs(60));
    request.ttl = Some(TTL);
    let mut lease = client.acquire(&request).await?;
    let mut file = OpenOptions::new().append(true).open(&lease.annotations()["file"])?;
    file.write_all(format!("write {}\n", lease.epoch()).as_bytes())?;
    let ended = tokio::time::timeout(Duration::from_secs(60), lease.ended()).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    file.write_all(format!("stopped {}\n", lease.epoch()).as_bytes())?;
    client.begin_return(lease.key(), JobOutcome::Failure).await?;
    Ok(ended.reason)
}

/// Runs one kind of holder until it has lost its lease, and returns what it reported.
fn hold(pools: &ResourcePools, holder: &str, resource: Resource<'_>, python_setup: &str) -> Result<String> {
    let Resource { pool, name, .. } = resource;
    let ttl = TTL.as_secs();
    match holder {
        "shell" => pools.machine.ok(&format!(
            "remuda acquire --pool {pool}/{name} --job {name} --ttl {ttl}s --wait 1m -- sh -c 'sh holder.sh & wait'; echo $?"
        )),
        "python" => pools.machine.ok(&format!("{python_setup}; python holder.py {pool}/{name} {name} {ttl}")),
        _ => tokio::runtime::Runtime::new()?.block_on(rust_holder(pools.machine.endpoints(), resource)),
    }
}

/// Checks that the last holder of a resource stopped before the reset, and that the hook was told its epoch.
fn check_reset_follows_holder(pools: &ResourcePools, file: &str) -> Result<()> {
    let is_reset = |line: &String| line.starts_with("reset") && line != "reset 0";
    until("the reset", || Ok(pools.lines(file).last().is_some_and(is_reset)))
        .map_err(|_| anyhow!("{:?}", pools.lines(file)))?;
    let lines = pools.lines(file);
    let epoch = lines.last().and_then(|line| line.strip_prefix("reset ")).unwrap_or_default();
    ensure!(lines.ends_with(&["write", "stopped", "reset"].map(|word| format!("{word} {epoch}"))), "{lines:?}");
    Ok(())
}

#[test]
fn cleaning_waits_for_every_client_however_the_lease_is_taken_away() -> Result<()> {
    let mut pools = ResourcePools::start(&["db", "brief --set lease.ttl=9s --set lease.max=12s"])?;
    let Some(python_setup) = python::install_client(&pools.machine)? else { return Ok(()) };
    std::fs::write(pools.machine.path("holder.sh"), SHELL_HOLDER)?;
    std::fs::write(pools.machine.path("holder.py"), PYTHON_HOLDER)?;
    let cases = ENDINGS.iter().flat_map(|ending| HOLDERS.iter().map(move |holder| (ending, holder)));
    let names: Vec<_> = cases.clone().map(|((ending, ..), (holder, _))| format!("{ending}-{holder}")).collect();
    let resources: Vec<_> =
        cases.clone().zip(&names).map(|(((_, pool, _), _), name)| Resource { pool, name, file: name }).collect();
    pools.serve(&resources)?;
    let pools = &pools;
    let python_setup = &python_setup;
    let failures: Vec<_> = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (((.., command), (holder, expected)), resource) in cases.zip(resources.iter().copied()) {
            threads.push(scope.spawn(move || {
                let holding = scope.spawn(move || hold(pools, holder, resource, python_setup));
                until("the first write", || Ok(pools.lines(resource.file).len() > 1))?;
                pools.machine.ok(&format!("{command} {}", resource.name))?;
                let reported = holding.join().map_err(|_| anyhow!("the holder panicked"))??;
                ensure!(reported == *expected, "the holder reported {reported:?}");
                check_reset_follows_holder(pools, resource.file)
            }));
        }
        let results = threads.into_iter().map(|thread| thread.join().expect("a case does not panic"));
        results.zip(&names).filter_map(|(result, name)| Some(format!("{name}: {:#}", result.err()?))).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Defines `hold FILE SCRIPT`, which runs a script under a lease in the background until it has written to that resource, and
/// `words FILE`, which waits for the reset and prints what has happened to the resource.
const PRELUDE: &str = r#"hold() { remuda acquire --pool db/$1 --wait 1m --ttl 9s -- sh -c "$2" 2> errors & when "grep write ~/$1"; }
words() { when "[ \$(grep -c reset ~/$1) = 2 ]"; sleep 0.5; cut -d ' ' -f 1 ~/$1 | uniq | xargs; }
"#;

const PROCESS_CASES: [(&str, &str, &str); 8] = [
    (
        "cancelled",
        "hold cancelled 'sh ~/holder.sh & wait'; kill $!; wait $!; echo $?",
        "143\nreset write stopped reset\n",
    ),
    (
        "escaped",
        r#"hold escaped '(setsid env -i PATH=$PATH REMUDA_ANNOTATION_FILE=$REMUDA_ANNOTATION_FILE sh ~/holder.sh &); sleep 60'
        kill $!; wait $!"#,
        "reset write stopped reset\n",
    ),
    (
        "stubborn",
        r#"hold stubborn '(trap "" TERM; exec sh ~/holder.sh) & wait'; kill $!; wait $!"#,
        "reset write reset\n",
    ),
    (
        "crashed",
        "hold crashed 'echo $$ > wrapper; sh ~/holder.sh & wait'; kill -9 $(cat wrapper); wait $!; echo $?",
        "137\nreset write stopped reset\n",
    ),
    ("killed", "hold killed '(sh ~/holder.sh &); sh ~/holder.sh'; disown; kill -9 $!", "reset write reset\n"),
    (
        "forgotten",
        "hold forgotten 'sh ~/holder.sh & until [ -e go ]; do sleep 0.05; done'; touch go; wait $!; echo $?; grep -c 'left running' errors",
        "0\n1\nreset write stopped reset\n",
    ),
    (
        "daemon",
        r#"hold daemon 'echo write >> $REMUDA_ANNOTATION_FILE; setsid sh -c "echo \$\$ > daemon; exec sleep 60" > /dev/null &
            until [ -s daemon ]; do sleep 0.05; done'; wait $!; kill $(cat daemon) && echo survived"#,
        "survived\nreset write reset\n",
    ),
    (
        "orphan",
        r#"hold orphan 'echo write >> $REMUDA_ANNOTATION_FILE; (sleep 0.2 & echo $! > orphan)
            while kill -0 $(cat orphan) 2> /dev/null; do sleep 0.05; done; echo reaped'; wait $!"#,
        "reaped\nreset write reset\n",
    ),
];

#[test]
fn acquire_ends_the_commands_processes_before_the_worker_is_cleaned() -> Result<()> {
    let mut pools = ResourcePools::start(&["db"])?;
    std::fs::write(pools.machine.path("holder.sh"), SHELL_HOLDER)?;
    pools.serve(&PROCESS_CASES.map(|(name, ..)| Resource { pool: "db", name, file: name }))?;
    let machine = &pools.machine;
    let failures: Vec<_> = std::thread::scope(|scope| {
        let threads = PROCESS_CASES.map(|(name, script, expected)| {
            scope.spawn(move || machine.shows(&[(name, &format!("{PRELUDE}{script}; words {name}"), expected)]))
        });
        let results = threads.into_iter().map(|thread| thread.join().expect("a case does not panic"));
        results.filter_map(|result| Some(format!("{:#}", result.err()?))).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
