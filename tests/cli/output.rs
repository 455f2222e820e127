//! Tests a job's output in pipes and files, such as `> log`, `| head`, `| less` and `2>&1 | tee`, with fast and slow
//! readers.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, end, until};

/// The command prefix that runs a job on a worker.
const RUN: &str = "remuda run --pool default --wait 30s --";

/// Reads `bytes` of job output with pauses. Checks that all of it arrives and that neither `remuda run` nor the agent
/// buffers much.
fn check_slow_reader(bytes: u64, pause_every: u64) -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    let script = format!("head -c {bytes} /dev/zero | tr '\\0' y; echo end >&2");
    let mut command = machine.command("remuda");
    command.args(["run", "--pool", "default", "--", "sh", "-c", &script]).stdin(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut out = child.stdout.take().context("it is piped")?;
    let mut buffer = vec![0; 1 << 20];
    let expected = vec![b'y'; 1 << 20];
    let mut received = 0;
    let mut peak_mb = 0;
    loop {
        let count = out.read(&mut buffer)?;
        if count == 0 {
            break;
        }
        ensure!(buffer[..count] == expected[..count], "other bytes around {received}");
        let before = received;
        received += count as u64;
        if received < bytes && received / pause_every > before / pause_every {
            std::thread::sleep(Duration::from_millis(300));
            let status = std::fs::read_to_string(format!("/proc/{}/status", child.id()))?;
            let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("Linux tells it")?;
            peak_mb = peak_mb.max(peak.trim().trim_end_matches(" kB").parse::<u64>()? >> 10);
            let kept = machine.ok("du -sm dev/agent-1 | cut -f 1")?;
            // By default the agent keeps 64 MiB per stream. The job's total output exceeds the limit that is checked
            // here.
            ensure!(kept.trim().parse::<u64>()? < 128, "the agent keeps {kept} MB");
        }
    }
    let status = end(&mut child, "remuda run")?;
    let mut errors = String::new();
    child.stderr.take().context("it is piped")?.read_to_string(&mut errors)?;
    ensure!(
        (status.code(), received, errors.as_str()) == (Some(0), bytes, "end\n"),
        "{status}, {received} bytes: {errors}"
    );
    ensure!(peak_mb < 200, "`remuda run` took {peak_mb} MB");
    Ok(())
}

#[test]
fn a_slow_reader_gets_all_of_a_large_output() -> Result<()> {
    check_slow_reader(160_000_000, 50_000_000)
}

/// Run this test with `cargo test -p remuda-tests --test cli -- --ignored a_gigabyte`.
#[test]
#[ignore = "takes a minute"]
fn slow_reader_gets_all_of_a_gigabyte() -> Result<()> {
    check_slow_reader(1_000_000_000, 50_000_000)
}

#[test]
fn job_output_follows_shell_redirections() -> Result<()> {
    let machine = Machine::with_dev(&[])?;
    bytes_arrive_as_they_were_written(&machine).context("files and pipes")?;
    pipeline_ends_when_its_reader_exits(&machine).context("`| head`")?;
    write_errors_show_in_the_exit_status(&machine).context("a full disk")?;
    status_file_reports_how_a_run_ended(&machine).context("`--status-file`")?;
    job_ends_while_a_background_process_still_writes(&machine).context("a server that is left behind")?;
    non_blocking_pipe_receives_all_output(&machine).context("a non-blocking pipe")?;
    progress_on_standard_error_does_not_wait_for_standard_output(&machine).context("progress beside much output")
}

/// While the agent is down, nothing reads the job's output. A job that prints a lot blocks for a while and then
/// continues, losing output.
#[test]
fn run_reports_lost_output_and_fails() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "0"])?;
    let mut settings = format!(
        "endpoints = [{:?}]\nstate_dir = {:?}\nlisten = \"127.0.0.1:0\"\njob_output_bytes = 65536\n",
        machine.endpoints(),
        machine.path("agent")
    );
    for worker in ["one", "two"] {
        settings += &format!("[[workers]]\npool = \"default\"\nname = \"{worker}\"\n");
    }
    std::fs::write(machine.path("agent.toml"), settings)?;
    let agent = machine.agent("agent.toml")?;
    let mut runs = Vec::new();
    for status in [0, 3] {
        let script = format!(
            "echo begun; for second in $(seq 60); do [ -e go ] && break; sleep 1; done; \
             head -c 1000000 /dev/zero | tr '\\0' y; exit {status}"
        );
        let mut command = machine.command("remuda");
        command.args(["run", "--pool", "default", "--wait", "30s", "--", "sh", "-c", &script]).stdin(Stdio::null());
        let [out, errors] = ["out", "errors"].map(|name| machine.path(&format!("{name}-{status}")));
        let child = command.stdout(File::create(&out)?).stderr(File::create(&errors)?).spawn()?;
        runs.push((child, out, errors));
    }
    let read = |path: &Path| std::fs::read_to_string(path);
    until("both to run", || Ok(runs.iter().all(|(_, out, _)| read(out).is_ok_and(|text| text == "begun\n"))))?;
    drop(agent);
    machine.ok("for work in $(find agent -type d -path '*/leases/*/work'); do touch $work/go; done")?;
    until("both to have ended", || Ok(machine.ok("find agent -path '*/leases/*/exit.json'")?.lines().count() == 2))?;
    let _agent = machine.agent("agent.toml")?;
    // If the job itself failed, its exit status takes precedence over the lost output.
    for ((mut child, out, errors), expected) in runs.into_iter().zip([125, 3]) {
        let status = end(&mut child, "remuda run")?;
        let said = read(&errors)?;
        ensure!(status.code() == Some(expected) && said.contains("bytes of output were lost here"), "{status}: {said}");
        ensure!(said.contains("the job succeeded, but") == (expected == 125), "{said}");
        ensure!(read(&out)?.len() < 500_000, "all of it was kept");
    }
    Ok(())
}

fn bytes_arrive_as_they_were_written(machine: &Machine) -> Result<()> {
    let both = machine.ok(&format!(
        "{RUN} sh -c 'head -c 3000000 /dev/urandom > f; md5sum < f >&2; cat f' 2>&1 > got; md5sum < got"
    ))?;
    let sums: Vec<&str> = both.lines().collect();
    ensure!(sums.len() == 2 && sums[0] == sums[1], "binary data: {both}");
    // The job writes a burst that is larger than the agent's buffer and faster than the reader.
    let burst = machine.ok(&format!("{RUN} sh -c 'head -c 100000000 /dev/zero > f; cat f' > got && wc -c < got"))?;
    ensure!(burst == "100000000\n", "a burst from a file: {burst}");
    ensure!(machine.ok(&format!("{RUN} printf 'no newline'"))? == "no newline");
    let line = machine.ok(&format!("{RUN} sh -c \"head -c 5000000 /dev/zero | tr '\\0' x\" | wc -lc"))?;
    ensure!(line.split_whitespace().eq(["0", "5000000"]), "a very long line: {line}");
    let order = "for i in 1 2 3; do echo out$i; echo err$i >&2; done";
    let said = machine.ok(&format!("{RUN} sh -c '{order}' 2>&1"))?;
    ensure!(said == "out1\nerr1\nout2\nerr2\nout3\nerr3\n", "{said}");
    Ok(())
}

fn status_file_reports_how_a_run_ended(machine: &Machine) -> Result<()> {
    let ended = |args: &str| -> Result<serde_json::Value> {
        let said = machine.types(&format!("remuda run --status-file status --job it --wait 30s {args}"))?;
        let report: serde_json::Value = serde_json::from_slice(&std::fs::read(machine.path("status"))?)?;
        ensure!(report["exitStatus"].as_i64() == said.status.code().map(i64::from), "{report}, but {said:?}");
        Ok(report)
    };
    let failed = ended("--pool default -- sh -c 'exit 3'")?;
    ensure!(failed["jobStatus"] == 3 && failed["job"] == "it" && failed["failure"].is_null(), "{failed}");
    ensure!(failed["worker"].as_str().is_some_and(|worker| worker.starts_with("pools/default/workers/")), "{failed}");
    let missing = ended("--pool default -- nosuch")?;
    let why = missing["failure"]["message"].as_str().unwrap_or_default();
    ensure!(missing["exitStatus"] == 127 && missing["jobStatus"].is_null() && why.contains("nosuch"), "{missing}");
    let nowhere = ended("--pool nowhere -- true")?;
    let failure = &nowhere["failure"];
    ensure!(nowhere["exitStatus"] == 125 && nowhere["worker"].is_null(), "{nowhere}");
    ensure!(failure["reason"] == "POOL_NOT_FOUND" && failure["status"] == 3, "{nowhere}");
    Ok(())
}

fn pipeline_ends_when_its_reader_exits(machine: &Machine) -> Result<()> {
    // A job that ignores SIGPIPE gets a write error, and a job that writes elsewhere keeps running.
    for (job, status) in [
        ("sh -c 'while :; do echo y; done'", "141"),
        ("python3 -c 'while True: print(\"y\")' 2>/dev/null", "1"),
        ("sh -c 'while :; do echo y >&2; done' 2>&1", "141"),
        ("sh -c 'yes; echo on > on; exit 3'", "3"),
    ] {
        let said = machine.types(&format!("timeout 30 {RUN} {job} | head -n 1; echo ${{PIPESTATUS[0]}}"))?;
        ensure!(said.out == format!("y\n{status}\n"), "{job}: {said:?}");
    }
    until("all workers to be back", || Ok(!machine.ok("remuda worker list")?.contains("Busy")))
}

fn write_errors_show_in_the_exit_status(machine: &Machine) -> Result<()> {
    for job in ["echo out", "sh -c 'while :; do echo out; sleep 0.1; done'"] {
        let said = machine.types(&format!("{RUN} {job} > /dev/full"))?;
        ensure!(said.status.code() == Some(125) && said.err.contains("No space left"), "{job}: {said:?}");
    }
    // If stderr cannot be written, the error message is lost but the exit status is unchanged.
    ensure!(machine.types("remuda worker get nosuch 2> /dev/full")?.status.code() == Some(3));
    ensure!(machine.types(&format!("{RUN} sh -c 'echo err >&2; exit 3' 2> /dev/full"))?.status.code() == Some(3));
    Ok(())
}

/// Checks that a job finishes even if it leaves a background process that keeps writing output.
fn job_ends_while_a_background_process_still_writes(machine: &Machine) -> Result<()> {
    let said = machine.types(&format!("timeout 30 {RUN} sh -c 'yes & exit 4' > out"))?;
    ensure!(said.status.code() == Some(4) && said.err.is_empty(), "{said:?}");
    Ok(())
}

/// Programs such as Node.js switch a pipe or terminal that they share with others to non-blocking mode.
fn non_blocking_pipe_receives_all_output(machine: &Machine) -> Result<()> {
    let python = "import os, sys; os.set_blocking(1, False); os.execvp('remuda', sys.argv[1:])";
    let said = machine
        .ok(&format!("set -o pipefail; python3 -c \"{python}\" {RUN} head -c 10000000 /dev/zero | (sleep 1; wc -c)"))?;
    ensure!(said.trim() == "10000000", "{said}");
    Ok(())
}

fn progress_on_standard_error_does_not_wait_for_standard_output(machine: &Machine) -> Result<()> {
    let script = "(sleep 0.3; echo half >&2) & exec cat /dev/zero";
    let mut command = machine.command("remuda");
    command.args(["run", "--pool", "default", "--", "sh", "-c", script]).stdin(Stdio::null());
    let errors = machine.path("errors");
    let mut child = command.stdout(Stdio::piped()).stderr(File::create(&errors)?).spawn()?;
    let mut out = child.stdout.take().context("it is piped")?;
    let mut buffer = vec![0; 64 << 10];
    let began = Instant::now();
    while !std::fs::read_to_string(&errors)?.contains("half") {
        ensure!(began.elapsed() < Duration::from_secs(20), "it waits for the end of standard output");
        ensure!(out.read(&mut buffer)? > 0, "it ended");
    }
    drop(out);
    end(&mut child, "remuda run")?;
    Ok(())
}

/// Run this test with `cargo test -p remuda-tests --test cli -- --ignored job_keeps_running_after`.
#[test]
#[ignore = "waits for a reader that may come back"]
fn job_keeps_running_after_its_client_is_killed() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    let script = "while [ ! -e go ]; do sleep 0.1; done; head -c 200000000 /dev/zero";
    let mut command = machine.command("remuda");
    command.args(["run", "--pool", "default", "--ttl", "10m", "--", "sh", "-c", script]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    until("the job", || Ok(!machine.ok("find dev -path '*/leases/*/work' -print")?.is_empty()))?;
    child.kill()?;
    child.wait()?;
    machine.ok("touch $(find dev -path '*/leases/*/work')/go")?;
    until("its end", || Ok(!machine.ok("find dev -path '*/leases/*/exit.json' -print")?.is_empty()))
}
