//! Tests that the holder of a lease-only worker has stopped before the worker is cleaned, however its lease ends.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use remuda_client::{Acquire, Client};
use remuda_tests::support::machine::{Machine, until};
use remuda_tests::support::{program, tools};
use remuda_wire::v1::JobOutcome;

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

/// Shell code that loads the helpers of the script tests.
const LOAD_HELPERS: &str = r#"for name in basics python resource_pool; do source "$HELPERS/$name.sh"; done"#;

/// A holder that takes a second to stop, and prints the exceptions from `check` and from the end of the block.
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

/// One kind of holder, and one way to take its lease away.
struct Case {
    /// The name of the worker, of its job and of the file that it stands for.
    name: String,
    pool: &'static str,
    ending_command: &'static str,
    holder: &'static str,
    expected_report: &'static str,
}

/// Holds a lease like [`PYTHON_HOLDER`], and returns the reason why it ended.
async fn rust_holder(endpoints: &str, case: &Case) -> Result<String> {
    let client = Client::new([endpoints])?;
    let worker = format!("pools/{}/workers/{}", case.pool, case.name);
    let mut request = Acquire::new(worker, case.name.parse()?).wait(Duration::from_secs(60));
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

/// Runs a case's holder until it has lost its lease, and returns what it reported.
fn hold(machine: &Machine, case: &Case) -> Result<String> {
    let Case { pool, name, .. } = case;
    let ttl = TTL.as_secs();
    match case.holder {
        // This holder runs in the background of a wrapper that dies at once.
        "shell" => machine.ok(&format!(
            r#"remuda acquire --pool {pool}/{name} --job {name} --ttl {ttl}s --wait 1m -- \
                 sh -c 'sh "$HELPERS/resource_pool/holder.sh" & wait'; echo $?"#
        )),
        "python" => machine.ok(&format!("{LOAD_HELPERS}; python holder.py {pool}/{name} {name} {ttl}")),
        _ => tokio::runtime::Runtime::new()?.block_on(rust_holder(machine.endpoints(), case)),
    }
}

/// Returns the lines of a case's file, without consecutive duplicates.
fn accesses(machine: &Machine, case: &Case) -> Vec<String> {
    let text = std::fs::read_to_string(machine.path(&case.name)).unwrap_or_default();
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.dedup();
    lines
}

/// Takes a lease away. Checks that its holder stopped before the reset, and that the hook was told its epoch.
fn check(machine: &Machine, case: &Case) -> Result<()> {
    let report = std::thread::scope(|scope| {
        let holder = scope.spawn(|| hold(machine, case));
        until("the first write", || Ok(accesses(machine, case).len() > 1))?;
        machine.ok(&format!("{} {}", case.ending_command, case.name))?;
        holder.join().map_err(|_| anyhow!("the holder panicked"))?
    })?;
    ensure!(report == case.expected_report, "the holder reported {report:?}");

    let is_reset = |line: &String| line.starts_with("reset") && line != "reset 0";
    until("the reset", || Ok(accesses(machine, case).last().is_some_and(is_reset)))
        .with_context(|| format!("{:?}", accesses(machine, case)))?;

    let lines = accesses(machine, case);
    let epoch = lines.last().and_then(|line| line.strip_prefix("reset ")).unwrap_or_default();
    ensure!(lines.ends_with(&["write", "stopped", "reset"].map(|word| format!("{word} {epoch}"))), "{lines:?}");
    Ok(())
}

#[test]
fn cleaning_waits_for_every_client_however_the_lease_is_taken_away() -> Result<()> {
    if tools::installed("bin/pytest").is_none() {
        return Ok(());
    }

    let mut cases = Vec::new();
    for (ending, pool, ending_command) in ENDINGS {
        for (holder, expected_report) in HOLDERS {
            cases.push(Case { name: format!("{ending}-{holder}"), pool, ending_command, holder, expected_report });
        }
    }

    let mut machine = Machine::with_dev(&["--workers", "0"])?;
    machine.set_variable("REPOSITORY", program::repository());
    machine.set_variable("HELPERS", program::repository().join("tests/cli/helpers"));
    machine.set_variable("TOOLS", tools::directory());
    std::fs::write(machine.path("holder.py"), PYTHON_HOLDER)?;

    let workers = cases.iter().map(|case| format!("{}/{}", case.pool, case.name)).collect::<Vec<_>>().join(" ");
    machine.ok(&format!(
        "set -e; {LOAD_HELPERS}; install_python_client; resource_settings {workers}
         create_resource_pool db; create_resource_pool brief --set lease.ttl=9s --set lease.max=12s"
    ))?;
    let _agent = machine.agent("agent.toml")?;
    until("every resource to be reset", || Ok(cases.iter().all(|case| !accesses(&machine, case).is_empty())))?;

    let failure_of = |case: &Case| check(&machine, case).err().map(|error| format!("{}: {error:#}", case.name));
    let failures: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = cases.iter().map(|case| scope.spawn(move || failure_of(case))).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("a case does not panic")).collect()
    });
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
