//! Tests `remuda run` when other programs start it: `timeout`, `xargs -P`, `make -j`, cron, `git bisect`, `tar`
//! pipelines, and programs that exchange messages with their child.

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, until};

/// The command prefix that runs a job on a worker.
const RUN: &str = "remuda run --pool default --wait 30s --";

/// A Python script that exchanges lines with its child over one socket, as Node.js and inetd-style servers do.
const SOCKET_DIALOG_SCRIPT: &str = r#"
import socket, subprocess, sys
ours, theirs = socket.socketpair()
job = subprocess.Popen(sys.argv[1:], stdin=theirs, stdout=theirs)
theirs.close()
talk = ours.makefile("rw")
for turn in range(20):
    print(turn, file=talk, flush=True)
    assert talk.readline() == f"got {turn}\n"
ours.shutdown(socket.SHUT_WR)
assert talk.read() == "bye\n"
print(job.wait())
"#;

/// A script that bisects six commits, of which the fourth breaks the test. Exit status 125 tells git that a commit
/// could not be tested.
const BISECT: &str = r#"
unset ${!GIT_@}
export LC_ALL=C GIT_{AUTHOR,COMMITTER}_NAME=a GIT_{AUTHOR,COMMITTER}_EMAIL=a@example.com
git init -q repository && cd repository || exit
for n in 1 2 3 4 5 6; do echo "[ $n -lt 4 ]" > test.sh; git add test.sh; git commit -qm $n; done
git bisect start HEAD HEAD~5 > /dev/null
git bisect run sh -c "tar c test.sh | remuda run --pool default --wait 30s -- sh -c 'tar x && sh test.sh'" > /dev/null
git show -s --format=%s refs/bisect/bad
git bisect reset 2> /dev/null; git bisect start HEAD HEAD~5 > /dev/null
git bisect run remuda run --pool nowhere -- true > /dev/null 2>&1
git bisect log | grep -c '^# possible first bad commit'
"#;

#[test]
fn run_works_when_started_by_other_programs() -> Result<()> {
    let machine = Machine::with_dev(&[])?;
    runs_in_parallel_under_xargs_and_make(&machine).context("`xargs -P`, `make -j`")?;
    runs_in_a_minimal_cron_environment(&machine).context("cron")?;
    tar_streams_files_through_a_job(&machine).context("`tar`")?;
    git_finds_the_commit_that_broke_a_test(&machine).context("`git bisect run`")?;
    parent_exchanges_lines_with_a_job_over_a_socket(&machine).context("a socket")?;
    timeout_stops_a_running_or_waiting_job(&machine).context("`timeout`")?;
    following_events_stops_when_the_reader_exits(&machine).context("`events --follow | grep -m 1`")
}

fn runs_in_parallel_under_xargs_and_make(machine: &Machine) -> Result<()> {
    std::fs::write(machine.path("Makefile"), format!("all: a b c d\na b c d:\n\t@{RUN} echo $@\n"))?;
    // Clear make's variables, because make may have started the tests themselves.
    let make = "unset ${!MAKE@} MFLAGS; make -s -j 4";
    for (lines, expected) in [
        (format!("seq 8 | xargs -P 4 -I% {RUN} echo % | sort | paste -sd ' '"), "1 2 3 4 5 6 7 8\n"),
        (format!("{make} | sort | paste -sd ' '"), "a b c d\n"),
        (format!("{make} --output-sync | sort | paste -sd ' '"), "a b c d\n"),
        (format!("paste <({RUN} echo a) <({RUN} echo b)"), "a\tb\n"),
    ] {
        let said = machine.ok(&lines)?;
        ensure!(said == expected, "{lines}: {said}");
    }
    Ok(())
}

/// Checks that a job runs with cron's minimal environment, and without the home and temporary directories that service
/// users often lack.
fn runs_in_a_minimal_cron_environment(machine: &Machine) -> Result<()> {
    let cron = "env -i HOME=\"$HOME\" LOGNAME=alice SHELL=/bin/sh PATH=/usr/bin:/bin";
    let said = machine.ok(&format!(
        "{cron} \"$HOME/bin/remuda\" --endpoints \"$REMUDA_ENDPOINTS\" run --pool default --wait 30s -- echo done"
    ))?;
    ensure!(said == "done\n", "{said}");
    let said = machine.ok(&format!("HOME=/dev/null TMPDIR=/dev/null {RUN} echo done"))?;
    ensure!(said == "done\n", "{said}");
    // No worker stays leased if its lease file cannot be written.
    let said = machine.types("HOME=/dev/null remuda acquire --pool default --job j --wait 30s")?;
    ensure!(said.status.code() == Some(1) && said.err.contains("cannot write a lease file"), "{said:?}");
    ensure!(!machine.ok("remuda worker list")?.contains("Busy"), "a worker was leased");
    Ok(())
}

fn tar_streams_files_through_a_job(machine: &Machine) -> Result<()> {
    let build = "tar x; echo building >&2; mkdir made; tr a-z A-Z < sources/main > made/main; tar c made";
    let said = machine.ok(&format!(
        "set -o pipefail; mkdir sources; echo main > sources/main; \
         tar c sources | {RUN} sh -c '{build}' | tar x; cat made/main"
    ))?;
    ensure!(said == "MAIN\n", "{said}");
    Ok(())
}

fn git_finds_the_commit_that_broke_a_test(machine: &Machine) -> Result<()> {
    let said = machine.types(BISECT)?;
    ensure!(said.out == "4\n5\n", "{said:?}");
    Ok(())
}

fn parent_exchanges_lines_with_a_job_over_a_socket(machine: &Machine) -> Result<()> {
    std::fs::write(machine.path("talk.py"), SOCKET_DIALOG_SCRIPT)?;
    let script = "while read x; do echo got $x; done; echo bye";
    let said = machine.ok(&format!("python3 talk.py {RUN} sh -c '{script}'"))?;
    ensure!(said == "0\n", "{said}");
    Ok(())
}

/// The test sends SIGALRM to make `timeout` expire immediately.
fn timeout_stops_a_running_or_waiting_job(machine: &Machine) -> Result<()> {
    let said = machine.types(&format!(
        "timeout 1h {RUN} sh -c 'echo up; exec sleep 98761' > out & until grep -q up out; do sleep 0.05; done; \
         kill -ALRM $!; wait $!; echo $?"
    ))?;
    ensure!(said.out == "124\n", "{said:?}");
    until("all workers to be back", || Ok(machine.ok("remuda worker list")?.matches("Available").count() == 2))?;

    machine.ok("remuda acquire --pool default --job all --count 2 --ttl 5m > /dev/null")?;
    let waiting = "$(remuda pool waiting default -o jsonl | wc -l)";
    let said = machine.types(&format!(
        "timeout 1h remuda run --pool default --wait 1h -- true & until [ {waiting} = 1 ]; do sleep 0.05; done; \
         kill -ALRM $!; wait $!; echo $?; until [ {waiting} = 0 ]; do sleep 0.05; done; \
         for worker in w-1 w-2; do remuda return --worker $worker --no-wait > /dev/null; done"
    ))?;
    ensure!(said.out == "124\n", "{said:?}");
    Ok(())
}

/// Checks that `events --follow` exits once its reader does, even though the pool produces no further event.
fn following_events_stops_when_the_reader_exits(machine: &Machine) -> Result<()> {
    machine.ok("remuda pool create quiet")?;
    let said = machine
        .ok("set -o pipefail; timeout 20 remuda events --since 1 --follow --pool quiet | grep -m 1 -o POOL_CREATED")?;
    ensure!(said == "POOL_CREATED\n", "{said}");
    Ok(())
}
