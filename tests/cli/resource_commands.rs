//! Tests the commands with which users and operators inspect and change a pool of lease-only workers.

use anyhow::Result;

use remuda_tests::support::machine::until;
use crate::fixture::python;
use crate::fixture::resource_pool::{Resource, ResourcePools};

fn three_databases() -> [Resource<'static>; 3] {
    ["db-1", "db-2", "db-3"].map(|name| Resource { pool: "db", name, file: name })
}

/// Starts a pool of [`three_databases`], and waits until they are free.
fn start() -> Result<ResourcePools> {
    let mut pools = ResourcePools::start(&["db"])?;
    pools.serve(&three_databases())?;
    until("three free workers", || Ok(pools.machine.ok("remuda worker list")?.matches("Available").count() == 3))?;
    Ok(pools)
}

#[test]
fn changed_resources_are_reset_before_their_next_lease() -> Result<()> {
    let mut pools = start()?;
    let mut resources = three_databases();
    resources[1].file = "another";
    pools.serve(&resources)?;
    let free = r#"when '[ $(remuda worker list | grep -c Available) = 3 ]'"#;
    let resets = |command: &str| {
        format!(
            "{free}; rm -f ~/db-? ~/another; remuda {command} > /dev/null; {free}; cd; grep -ls reset another db-? | xargs"
        )
    };
    pools.machine.shows(&[
        ("resuming one worker", &resets("worker resume db-1"), "db-1\n"),
        ("resuming all", &resets("worker resume --pool db --selector os=linux"), "another db-1 db-3\n"),
        ("changing a hook", &resets("pool update db --set cleaning.hooks.clean.timeout=7s"), "another db-1 db-3\n"),
    ])
}

#[test]
fn commands_describe_lease_only_workers() -> Result<()> {
    let pools = start()?;
    pools.machine.shows(&[
        (
            "a job has no output, while it runs or afterward",
            "remuda acquire --pool db --job quiet -- remuda logs quiet 2>&1 | head -n 1; remuda logs quiet 2>&1 | tail -n 1",
            "error: quiet has no output, because its worker db/db-{} runs no commands\nreason: COMMANDS_DISABLED\n",
        ),
        (
            "the leases of one request stop together",
            "remuda acquire --pool db --count 2 --job two --ttl 6s --wait 1m -- sh -c 'touch held; sleep 50' 2> /dev/null &
            when '[ -e held ]'; remuda stop two; remuda jobs --pool db | grep -c 'two .*stopped'; wait $!; echo $?",
            "two is stopped; db/db-{} are cleaned and offered again once the holder has stopped.\n2\n125\n",
        ),
        (
            "separate requests with one name do not",
            "for n in 1 2; do remuda acquire --pool db --job twin --wait 1m --lease-file $n > /dev/null 2>&1; done
            remuda stop twin 2>&1 | head -n 1; for n in 1 2; do remuda return --lease-file $n > /dev/null; done",
            "error: several jobs are called twin{}\n",
        ),
        (
            "the newest returns",
            "remuda returns list --last 2 -o jsonl | jq -r .jobId; remuda returns list -n 999 -o jsonl | diff - <(remuda returns list -o jsonl)",
            "twin\ntwin\n",
        ),
    ])
}

#[test]
fn failed_acquires_say_why() -> Result<()> {
    let pools = start()?;
    let Some(python_setup) = python::install_client(&pools.machine)? else { return Ok(()) };
    let python = |call: &str| {
        format!(
            "{python_setup}; python -c 'import remuda\ntry: remuda.connect().{call}\n\
             except remuda.NoAvailableWorker as error: print(error.message); print(error.facts[\"why\"])'"
        )
    };
    let reserved = format!(
        "remuda acquire --pool db --ttl 5m --lease-file lease > /dev/null 2>&1; remuda acquire --pool db --count 3 --job all --wait 1m -- true &
        when 'remuda pool waiting db | grep all'; remuda acquire --pool db --wait 1s 2>&1 | head -n 1; {}
        remuda return --lease-file lease > /dev/null; wait",
        python(r#"lease("db")"#)
    );
    let why = "2 reserved for a job that needs several, 1 in use";
    pools.machine.shows(&[
        (
            "a selector",
            &python(r#"lease("db", selector="kind=pg", wait=1)"#),
            "{}: none has kind=pg\nnone has kind=pg\n",
        ),
        ("too many", &python(r#"lease_all(4, "db", wait=1)"#), "{}needs 4 workers at once, but only 3 can match\n{}\n"),
        ("reserved workers", &reserved, &format!("error: {{}}: {why}\n{{}}: {why}\n{why}\n")),
    ])
}
