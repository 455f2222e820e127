//! Tests holding a worker with `remuda acquire`: at a terminal, in scripts, and on several clusters at once.

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};

#[test]
fn a_worker_of_another_cluster_with_the_same_name_is_left_alone() -> Result<()> {
    let here = Machine::with_dev(&["--workers", "1"])?;
    let mut there = Machine::bare()?;
    there.start_dev(&["--workers", "1"])?;
    let on = |machine: &Machine, lines: &str| {
        here.types(&format!("export REMUDA_ENDPOINTS={}; {lines}", machine.endpoints()))
    };
    let acquire = "remuda acquire --pool default/w-1 --job me --wait 30s --ttl 5m > /dev/null 2>&1";
    for (machine, name) in [(&here, "here"), (&there, "there")] {
        let said = on(machine, &format!("{acquire} && remuda exec w-1 -- sh -c 'echo {name} >> where'"))?;
        ensure!(said.status.success(), "{said:?}");
    }
    // Each command uses the lease of the cluster that it is sent to, regardless of which lease is newer.
    for (machine, name) in [(&there, "there\n"), (&here, "here\n")] {
        let said = on(machine, "remuda exec w-1 -- cat where; remuda exec -- cat where")?;
        ensure!(said.out == name.repeat(2), "{said:?}");
    }
    let files = "ls ~/.local/state/remuda/leases";
    let said =
        on(&here, &format!("remuda return w-1 > /dev/null && remuda exec w-1 -- rm where; echo $?; {files} | wc -l"))?;
    ensure!(said.out == "125\n1\n" && said.err.contains("another cluster"), "{said:?}");
    // A lease of another cluster is also refused when its file is named explicitly, and the file is kept.
    let said = on(
        &here,
        &format!("REMUDA_LEASE=$(echo ~/.local/state/remuda/leases/*) remuda return; echo $?; {files} | wc -l"),
    )?;
    ensure!(said.out == "4\n1\n" && said.err.contains("another cluster"), "{said:?}");
    let said = on(&there, &format!("remuda exec w-1 -- cat where && remuda return > /dev/null; {files}"))?;
    ensure!(said.out.lines().count() == 1, "{said:?}");
    Ok(())
}

#[test]
fn acquire_holds_a_worker_until_it_is_returned() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "2"])?;
    local_command_holds_a_worker_while_it_runs(&machine).context("`acquire -- CMD`")?;
    commands_default_to_the_only_lease(&machine).context("no name")?;
    lease_acquired_at_a_terminal_gets_a_longer_ttl(&machine).context("a terminal")?;
    shell_with_a_pool_acquires_its_own_worker(&machine).context("`shell --pool`")?;
    syntax_from_other_tools_works_or_gets_a_hint(&machine).context("habits")?;
    error_names_a_read_only_state_directory(&machine).context("a read-only home")?;
    one_interrupt_ends_a_shell_loop(&machine).context("Ctrl-C in a loop")?;
    job_gets_its_full_stop_grace_period(&machine).context("`timeout`")?;
    error_names_the_lease_limit_that_ended_a_job(&machine).context("lease.max")
}

fn local_command_holds_a_worker_while_it_runs(machine: &Machine) -> Result<()> {
    let acquire = "remuda acquire --pool default --";
    let acquire_with_short_ttl = "remuda acquire --pool default --ttl 5s --";
    for (lines, expected) in [
        (format!("{acquire_with_short_ttl} sh -c 'remuda exec -- sh -c \"echo x > f\"; sleep 7; remuda exec -- cat f; exit 7'; echo $?"), "x\n7\n"),
        (format!("{acquire} sh -c 'kill -TERM $$'; echo $?"), "143\n"),
        (format!("{acquire} nosuch 2> /dev/null; echo $?"), "127\n"),
        // The command may return the worker itself.
        (format!("{acquire_with_short_ttl} sh -c 'remuda return --no-wait > /dev/null; sleep 3; echo on'; echo $?"), "on\n0\n"),
        // An existing lease file is not overwritten.
        (format!("echo mine > lease; REMUDA_LEASE=lease {acquire} sh -c 'test -s \"$REMUDA_LEASE\"'; cat lease"), "mine\n"),
        // Signals are forwarded to the command, and the worker is still returned.
        (
            format!(
                "rm -f up; {acquire} sh -c 'trap \"echo end; exit 3\" TERM; touch up; while :; do sleep 0.05; done' & \
                 until [ -e up ]; do sleep 0.05; done; kill -TERM $!; wait $!; echo $?"
            ),
            "end\n3\n",
        ),
        // When the lease is lost, the command and its child processes are stopped.
        (
            "remuda acquire --pool default/w-1 --ttl 5s --wait 30s -- sh -c 'remuda worker drain w-1 --now > /dev/null; \
             sleep 98760; true' 2> err; echo $?; grep -c 'no longer holds' err; \
             for one in /proc/[0-9]*/cmdline; do tr '\\0' ' ' < $one; echo; done 2> /dev/null | grep -c '^sleep 98760'"
                .to_owned(),
            "125\n1\n0\n",
        ),
    ] {
        let said = machine.types(&lines)?;
        ensure!(said.out == expected, "{lines}: {said:?}");
    }
    machine.ok("for worker in w-1 w-2; do remuda worker uncordon $worker > /dev/null 2>&1; done; true")?;
    wait_until_all_available(machine)
}

fn wait_until_all_available(machine: &Machine) -> Result<()> {
    until("all workers to be back", || Ok(machine.ok("remuda worker list")?.matches("Available").count() == 2))
}

fn commands_default_to_the_only_lease(machine: &Machine) -> Result<()> {
    let acquire = "remuda acquire --pool default --wait 30s --ttl 5m > /dev/null 2>&1";
    let said = machine.ok(&format!(
        "{acquire}; remuda exec -- echo one; remuda renew > /dev/null; {acquire}; remuda exec -- true 2> err; echo $?; \
         grep -o 'default/w-1, default/w-2' err; remuda return w-2 > /dev/null; remuda return > /dev/null; \
         remuda return 2> err; echo $?; grep -o 'remuda acquire' err"
    ))?;
    ensure!(said == "one\n125\ndefault/w-1, default/w-2\n3\nremuda acquire\n", "{said}");
    // A plain `remuda return` must not return the worker of a job that another `remuda run` is running.
    let said = machine.ok(
        "rm -f go; remuda run --pool default -- sh -c 'until [ -e go ]; do sleep 0.05; done; echo done' & \
         until remuda exec -- true 2> /dev/null; do sleep 0.05; done; remuda return 2> /dev/null; echo $?; \
         remuda exec -- touch go 2> /dev/null; wait $!",
    )?;
    ensure!(said == "3\ndone\n", "{said}");
    wait_until_all_available(machine)
}

fn lease_acquired_at_a_terminal_gets_a_longer_ttl(machine: &Machine) -> Result<()> {
    let left = "remuda worker list -o json | grep -o 'remaining.*'";
    let lines = format!("remuda acquire --pool default -o json; {left}; remuda return > /dev/null; stty sane\n");
    std::fs::write(machine.path("typed.sh"), lines)?;
    let said = machine.ok("timeout 50 script -qec 'bash typed.sh' /dev/null < /dev/null")?;
    ensure!(said.contains("is yours for 15 minutes") && (said.contains("\"89") || said.contains("\"900")), "{said}");
    let said = machine.ok("remuda acquire --pool default -o json 2>&1; remuda return > /dev/null")?;
    let remaining = said.split_once("\"remaining\":").context("the lease's remaining time is shown")?.1;
    let seconds: f64 = remaining.split('"').nth(1).unwrap_or_default().trim_end_matches('s').parse()?;
    ensure!(!said.contains("is yours") && seconds <= 30.0, "{said}");
    Ok(())
}

fn shell_with_a_pool_acquires_its_own_worker(machine: &Machine) -> Result<()> {
    std::fs::write(machine.path("typed.sh"), "remuda shell --pool default; echo status $?\n")?;
    let typed = "until grep -q '[$#] ' seen 2> /dev/null; do sleep 0.05; done; printf 'exit 7\\r'; sleep 1";
    let said = machine
        .ok(&format!("rm -f seen; {{ {typed}; }} | timeout 50 script -qefc 'bash typed.sh' /dev/null | tee seen"))?;
    ensure!(said.contains("status 7"), "{said}");
    wait_until_all_available(machine)
}

fn syntax_from_other_tools_works_or_gets_a_hint(machine: &Machine) -> Result<()> {
    machine.ok("remuda acquire --pool default/w-1 --wait 30s --ttl 5m")?;
    for (lines, status, expected_error) in [
        // `rsync -e 'remuda exec'` passes the command without `--`.
        ("remuda exec w-1 sh -c 'exit 5'", 5, ""),
        ("remuda exec w-1 --nosuch", 125, "--nosuch"),
        ("remuda exec -e A='b c' w-1 -- sh -c '[ \"$A\" = \"b c\" ]'", 0, ""),
        ("remuda exec w-1 -- cd build", 127, "sh -c"),
        ("remuda exec w-1 -- CC=gcc make", 127, "--env"),
        // A worker that is requested by name may be leased to someone else, or may not exist.
        ("remuda run --pool default/w-1 --wait 100ms -- true", 125, "has it"),
        ("remuda acquire --pool default/w-7 --wait 100ms", 5, "there is no worker of that name"),
        ("remuda exec w-1 --help | grep -q Usage", 0, ""),
        ("remuda exec -i w-1 -- true", 0, ""),
        ("remuda exec -it w-1 -- test -t 0", 0, ""),
    ] {
        let said = machine.types(&format!("{lines}; exit $?"))?;
        ensure!(said.status.code() == Some(status) && said.err.contains(expected_error), "{lines}: {said:?}");
    }
    machine.ok("remuda return w-1 > /dev/null").map(drop)
}

/// Checks that a job gets the pool's full stop grace period, even though `timeout` sends its signal twice.
fn job_gets_its_full_stop_grace_period(machine: &Machine) -> Result<()> {
    machine.ok("remuda pool update default --set lease.stop_grace=20s > /dev/null")?;
    let job =
        "bash -c 'trap \"echo saving; sleep 6; echo saved; exit\" TERM INT; echo up; while :; do sleep 0.05; done'";
    // SIGALRM makes `timeout` expire immediately.
    let said = machine.types(&format!(
        "rm -f out; timeout 1h remuda run --pool default --wait 30s -- {job} > out & \
         until grep -qs up out; do sleep 0.05; done; kill -ALRM $!; wait $!; cat out"
    ))?;
    ensure!(said.out == "up\nsaving\nsaved\n" && said.err.contains("lease.stop_grace"), "{said:?}");
    machine.ok("remuda pool update default --set lease.stop_grace=5s > /dev/null").map(drop)
}

/// Checks that the error names `lease.max` when a job reaches that limit, which the test lowers from a day to seconds.
fn error_names_the_lease_limit_that_ended_a_job(machine: &Machine) -> Result<()> {
    machine.ok("remuda pool update default --set lease.ttl=10s --set lease.max=20s > /dev/null")?;
    let said = machine.types("remuda run --pool default --wait 30s -- sleep 60")?;
    ensure!(said.status.code() == Some(125) && said.err.matches("lease.max").count() == 2, "{said:?}");
    ensure!(machine.ok("remuda explain LEASE_EXPIRED")?.contains("lease.max"));
    machine.ok("remuda pool update default --set lease.ttl=30s --set lease.max=1day > /dev/null").map(drop)
}

/// Checks that one Ctrl-C ends a shell loop instead of letting it continue with the next command.
fn one_interrupt_ends_a_shell_loop(machine: &Machine) -> Result<()> {
    let job = "sh -c 'echo up; exec sleep 60'";
    let mut failed = Vec::new();
    for command in [
        format!("remuda run --pool default --wait 30s -- {job}"),
        format!("remuda acquire --pool default --wait 30s -- {job}"),
        format!("remuda exec -- {job}"),
        format!("remuda shell -- {job}"),
        // Remuda itself fails after the Ctrl-C, because it cannot write the command's last output.
        r#"remuda exec -- sh -c 'trap "echo bye" INT; echo up >&2; sleep 60' > /dev/full"#.to_owned(),
    ] {
        let lines = format!("for n in 1 2; do {command}; echo not reached; exit; done\n");
        std::fs::write(machine.path("typed.sh"), lines)?;
        let wait_for = |condition: &str| format!("until {condition} 2> /dev/null; do sleep 0.05; done");
        let typed = format!("{}; printf '\\003'; {}", wait_for("grep -q up seen"), wait_for("[ -e over ]"));
        let said = machine.types(&format!(
            "rm -f seen over; export REMUDA_LEASE=$PWD/loop.json; remuda acquire --pool default --ttl 5m --wait 30s >&2; \
             {{ {typed}; }} | {{ timeout 50 script -qefc 'bash typed.sh' /dev/null; touch over; }} | tee seen; remuda return >&2"
        ))?;
        if !said.out.contains("^C") || said.out.contains("not reached") {
            failed.push(format!("{command}: {said:?}"));
        }
    }
    ensure!(failed.is_empty(), "{failed:#?}");
    wait_until_all_available(machine)
}

fn error_names_a_read_only_state_directory(machine: &Machine) -> Result<()> {
    let said = machine.types("XDG_STATE_HOME=/proc remuda exec w-1 -- true")?;
    ensure!(said.status.code() == Some(125) && said.err.contains("/proc/remuda"), "{said:?}");
    Ok(())
}
