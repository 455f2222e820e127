//! Tests a job's output with a slow reader. The other tests of pipes and files are in `scripts/output`.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use remuda_tests::support::machine::{Machine, end};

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
        ensure!(buffer[..count] == expected[..count], "the output differs near byte {received}");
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

#[test]
#[ignore = "takes a minute"]
fn slow_reader_gets_all_of_a_gigabyte() -> Result<()> {
    check_slow_reader(1_000_000_000, 50_000_000)
}
