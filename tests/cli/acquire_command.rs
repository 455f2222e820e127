//! Tests what `remuda acquire -- CMD` tells its command, with one worker and with several.

use anyhow::{Result, ensure};
use remuda_client::{Acquire, Client};
use remuda_testbed::Ports;
use remuda_testbed::settings::agent;

use remuda_tests::support::machine::{Machine, until};

/// Two workers of the pool `db`. Only the first has the annotation `note`.
const WORKERS: &str = r#"
[[workers]]
pool = "db"
name = "a"
labels = { engine-version = "16" }
annotations = { db = "t1", note = "two words; $(id)" }

[[workers]]
pool = "db"
name = "b"
annotations = { db = "t2" }
"#;

const CASES: &[(&str, &str, &str)] = &[
    (
        "the command gets the variables that a job gets",
        r#"show='env | grep -E "^REMUDA_(WORKER|JOB|LABEL_.*|ANNOTATION_.*)=" | sort'
           remuda run --pool db/a --job j -- sh -c "$show" > job
           remuda acquire --pool db/a --job j -- sh -c "$show" | diff job - && grep -e ENGINE -e NOTE job
           remuda acquire --pool db/a -- sh -c 'grep -q "epoch[^0-9]*$REMUDA_EPOCH" $REMUDA_LEASE &&
             echo $REMUDA_WORKER_COUNT $REMUDA_1_WORKER'"#,
        "REMUDA_ANNOTATION_NOTE=two words; $(id)\nREMUDA_LABEL_ENGINE_VERSION=16\n1 pools/db/workers/a\n",
    ),
    (
        "a lease that had to wait has its variables too",
        r#"remuda acquire --pool db/b -- sh -c 'touch held; until [ -e done ]; do sleep 0.05; done' &
           when '[ -e held ]'; remuda acquire --pool db/b --job second -- printenv REMUDA_ANNOTATION_DB &
           when 'remuda pool waiting db | grep second'; touch done; wait"#,
        "t2\n",
    ),
    (
        "a nested command does not inherit the outer worker's annotations",
        r#"remuda acquire --pool db/a -- remuda acquire --pool db/b -- \
             sh -c 'echo $REMUDA_ANNOTATION_DB ${REMUDA_ANNOTATION_NOTE-unset} ${REMUDA_1_ANNOTATION_NOTE-unset}'"#,
        "t2 unset unset\n",
    ),
    (
        "several workers are numbered, usable by name, and all returned with the exit status",
        r#"remuda acquire --pool db --count 2 --job pair -- sh -c '
             printf "%s\n" $REMUDA_1_ANNOTATION_DB $REMUDA_2_ANNOTATION_DB | sort
             [ $REMUDA_WORKER = $REMUDA_1_WORKER ] && echo $REMUDA_WORKER_COUNT ${REMUDA_LEASE-unset}
             [ "$(remuda exec $REMUDA_2_WORKER -- printenv REMUDA_EPOCH)" = $REMUDA_2_EPOCH ] && exit 3'
           echo $?; remuda returns list --pool db -o jsonl | jq -r 'select(.jobId == "pair") | .outcome'"#,
        "t1\nt2\n2 unset\n3\nJOB_OUTCOME_FAILURE\nJOB_OUTCOME_FAILURE\n",
    ),
    (
        "the command may return one of its workers early",
        r#"remuda acquire --pool db --count 2 --ttl 3s -- sh -c '
             remuda return --lease-file $REMUDA_2_LEASE > /dev/null; sleep 3; remuda exec $REMUDA_1_WORKER -- echo held'
           echo $?"#,
        "held\n0\n",
    ),
    (
        "losing one worker ends the command and returns the other",
        r#"remuda acquire --pool db --count 2 --ttl 3s --job loser -- sh -c 'echo $REMUDA_2_WORKER > second; sleep 50' 2> err &
           when '[ -s second ]'; remuda worker drain $(cat second) --now > /dev/null 2>&1; wait $!; echo $?
           grep -c 'no longer holds' err; remuda worker list --pool db -o jsonl | grep -c STATE_BUSY"#,
        "125\n1\n0\n",
    ),
];

#[test]
fn the_command_is_told_what_it_has_leased() -> Result<()> {
    let ports = Ports::take()?;
    let machine = Machine::with_dev(&["--workers", "0"])?;
    machine.ok("remuda pool create db")?;
    let settings = agent(&[machine.endpoints().to_owned()], &machine.path("agent"), &ports.executions(1));
    std::fs::write(machine.path("agent.toml"), settings + WORKERS)?;
    let _agent = machine.agent("agent.toml")?;
    until("two workers", || Ok(machine.ok("remuda worker list -o jsonl")?.matches("STATE_AVAILABLE").count() == 2))?;
    tokio::runtime::Runtime::new()?.block_on(rust_leases_expose_the_same(machine.endpoints()))?;
    machine.shows(CASES)
}

async fn rust_leases_expose_the_same(endpoints: &str) -> Result<()> {
    let client = Client::new([endpoints])?;
    let mut leases = client.acquire_all(&Acquire::new("pools/db", "rust".parse()?), 2).await?;
    leases.sort_by_key(|lease| lease.worker().clone());
    ensure!(leases[0].labels()["engine-version"] == "16");
    ensure!(leases.iter().map(|lease| &lease.annotations()["db"]).eq(["t1", "t2"]));
    for lease in &leases {
        client.return_worker_to_pool(lease.worker(), lease.job()).await?;
    }
    Ok(())
}
