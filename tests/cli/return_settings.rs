//! Tests that a return follows the pool's settings, and that its result says what happened.

use anyhow::Result;

use remuda_tests::support::machine::Machine;

/// Shell helpers. `configure SETTING..` updates the pool, `in_state STATE COUNT` waits until that many workers are in
/// the state, and `start_agent SETTING..` starts an agent with `$workers` workers, or only `w-1`.
const HELPERS: &str = r#"configure() { remuda pool update default "${@/#/--set=}" > /dev/null; }
in_state() { when "[ \$(remuda worker list --state $1 | grep -c 'w-[0-9]') = $2 ]"; }
start_agent() {
    printf '%s\n' "endpoints = ['$REMUDA_ENDPOINTS']" "state_dir = '$HOME/agent'" "listen = '127.0.0.1:0'" \
        'drain = true' "$@" '[[workers]]' "pool = 'default'" "name = 'w'" "count = ${workers:-1}" > ~/agent.toml
    remuda agent --config ~/agent.toml >> ~/agent.log 2>&1 & agent=$!
    trap 'kill $agent 2> /dev/null; wait $agent' EXIT
    in_state available ${workers:-1}
}"#;

/// Runs `script` against a new `remuda dev` with this number of workers, and compares its output.
fn check(workers: &str, script: &str, expected: &str) -> Result<()> {
    Machine::with_dev(&["--workers", workers])?.shows(&[("the script", &format!("{HELPERS}\n{script}"), expected)])
}

#[test]
fn stopped_job_runs_its_teardown() -> Result<()> {
    let script = r#"configure lease.stop_grace=30s
        for fetch in '' --fetch=result; do
            job=$(remuda run -d $fetch -- bash -c 'trap "sleep 0.5 && echo torn down; exit" TERM
                sh -c "echo up; exec sleep 99" & wait')
            when "remuda logs $job | grep up"; remuda stop $job > /dev/null; in_state available 1
            remuda logs $job 2> /dev/null
        done"#;
    check("1", script, "up\ntorn down\nup\ntorn down\n")
}

#[test]
fn outer_timeouts_grow_unless_they_are_set() -> Result<()> {
    let script = r#"configure lease.stop_grace=30s "health.probes=[{name = 'db', timeout = '30s', tcp = {port = 1}}]"
        remuda pool get default --toml --all | grep -E '^(check_)?timeout|"stop"'
        configure cleaning.timeout=40s 2>&1 | grep -om 1 'set it to [0-9]*s'
        configure health.check_timeout=10s 2>&1 | grep -om 1 'set it to [0-9]*s'"#;
    let expected =
        "timeout = \"2m 47s\"\n{}timeout = \"37s\"{}\ncheck_timeout = \"1m 32s\"\nset it to 167s\nset it to 92s\n";
    check("0", script, expected)
}

#[test]
fn probe_waits_for_a_device_that_boots_after_the_hook() -> Result<()> {
    let script = r#"echo "[ \$(date +%s) -ge \$((\$(stat -c %Y $PWD/reset) + 2)) ]" > booted
        configure "cleaning.hooks.clean.command=['touch', '$PWD/reset']" \
            "health.probes=[{name = 'up', period = '1s', failure_threshold = 4, exec.command = ['sh', '$PWD/booted']}]"
        remuda run --wait-clean -- true; remuda worker list --state available | grep -c w-1"#;
    check("1", script, "1\n")
}

#[test]
fn hook_that_timed_out_is_retried_with_its_full_timeout() -> Result<()> {
    let script = r#"configure cleaning.attempts=1 cleaning.hooks.clean.{timeout=1s,retries=5} \
            "cleaning.hooks.clean.command=['sh', '-c', 'if mkdir $PWD/tried; then sleep 99; fi']"
        remuda run --wait-clean -- true; remuda worker list --state available | grep -c w-1"#;
    check("1", script, "1\n")
}

#[test]
fn unhealthy_host_gets_no_further_jobs() -> Result<()> {
    let script = "workers=4 start_agent; configure health.disk_free_bytes=1000TB
        remuda run --wait-clean -- true 2> /dev/null
        remuda run --wait 1s -- echo ran 2> /dev/null; echo $?";
    check("0", script, "125\n")
}

#[test]
fn process_that_the_agent_did_not_start_is_reported() -> Result<()> {
    let script = r#"mkdir w-1; configure "cleaning.folders=['$PWD/{worker}']"
        export REMUDA_LEASE=$PWD/lease.json; remuda acquire > /dev/null 2>&1
        cd w-1; sleep 60 & cd ..
        remuda return > /dev/null; remuda returns get w-1 | grep -c "outside-process=1 .sleep($!)"; kill $!"#;
    check("1", script, "1\n")
}

#[test]
fn failed_hook_shows_its_status_and_last_lines() -> Result<()> {
    let script = r#"start_agent
        echo 'echo no such device >&2; seq -f "progress %g" 60; echo 3 failed; exit 1' > hook
        configure cleaning.attempts=1 "cleaning.hooks.pre_clean.command=['sh', '$PWD/hook']"
        remuda run --wait-clean -- true 2> /dev/null
        remuda returns get w-1 | grep -E '^(pre-clean|Skipped|Last|  (progress 60|3 failed|no such))|failed before'
        grep -c 'progress 1.*no such device' ~/agent.log

        configure cleaning.hooks.pre_clean.timeout=200ms "cleaning.hooks.pre_clean.command=['sleep', '99']"
        remuda worker resume w-1 > /dev/null 2>&1; in_state maintenance 1
        remuda returns get w-1 | grep ^pre-clean"#;
    let expected = "pre-clean{}exit status: 1\nSkipped steps: mounts, files, temp, ipc, sockets, baseline\n\
        Last output of pre-clean:\n  progress 60\n  3 failed\n  no such device\n1\npre-clean{}timed out after 200ms\n";
    check("0", script, expected)
}

#[test]
fn job_that_a_shutdown_interrupts_does_not_succeed() -> Result<()> {
    let script = r#"start_agent
        job='trap "exit 0" TERM; echo up; while :; do sleep 0.1; done'
        # A host that shuts down sends SIGTERM to every process.
        shut_down() {
            kill $(grep -ho '"supervisor":{"pid":[0-9]*' ~/agent/workers/*/leases/*/lease.json | tr -dc 0-9)
        }

        remuda run --job attached -- sh -c "$job" > output 2> errors & holder=$!
        when 'grep up output'; shut_down; wait $holder; echo $?; grep -om 1 'shut down or restarted' errors

        in_state available 1; remuda run -d --job detached -- sh -c "$job" > /dev/null
        when 'remuda logs detached | grep up'; shut_down; in_state available 1
        remuda jobs | grep -c succeeded"#;
    check("0", script, "125\nshut down or restarted\n0\n")
}

#[test]
fn additional_directory_is_created_for_jobs_without_their_own_user() -> Result<()> {
    let script = r#"configure "cleaning.folders=['$PWD/{worker}']"; start_agent "containment = 'off'"
        remuda run -- sh -c 'test -d "$REMUDA_FOLDERS"'; echo $?"#;
    check("0", script, "0\n")
}

#[test]
fn apply_lists_only_what_the_file_changed() -> Result<()> {
    let script = r#"remuda pool get default --toml > pools.toml
        echo 'cleaning.hooks.clean.command = ["prune"]' >> pools.toml
        remuda pool apply -f pools.toml; remuda pool apply -f pools.toml"#;
    let expected =
        "pools/default updated\n  cleaning.hooks.clean.command: unset -> [\"prune\"]\npools/default unchanged\n";
    check("0", script, expected)
}

#[test]
fn dev_becomes_ready_while_a_worker_is_leased() -> Result<()> {
    let mut machine = Machine::with_dev(&[])?;
    machine.ok("remuda acquire --ttl 1h --lease-file lease.json")?;

    machine.stop_dev()?;
    machine.start_dev(&[])
}

#[test]
#[ignore = "slow; `make test-clusters` runs it"]
fn dev_lets_its_agents_kill_jobs_after_a_long_grace_period() -> Result<()> {
    let mut machine = Machine::with_dev(&["--workers", "1"])?;
    machine.ok(r#"remuda pool update default --set lease.stop_grace=25s
        remuda run --detach --job stubborn -- sh -c 'trap "" TERM; echo up; sleep 40'
        until remuda logs stubborn | grep up; do sleep 0.05; done"#)?;

    machine.stop_dev()?;
    machine.ok("grep 'job ended.*true' dev/logs/agent-1.log").map(drop)
}
