//! Tests the memory use of `remuda cp`. Its other tests are in `scripts/cp`.

use std::io::copy;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_tests::support::machine::{Machine, end, until};

/// The size of the file in the large copy test, in bytes.
const LARGE_FILE_BYTES: u64 = 1 << 30;
/// The memory limit for a copy, in KiB: the program's fixed overhead plus some headroom.
const MEMORY_LIMIT_KIB: u64 = 256 << 10;

#[test]
#[ignore = "writes six gigabytes"]
fn copies_a_gigabyte_with_bounded_memory() -> Result<()> {
    let machine = Machine::with_dev(&["--workers", "1"])?;
    machine.ok("remuda acquire --wait 30s --ttl 10m --lease-file lease.json")?;
    machine.ok(&format!("mkdir large alone; head -c {LARGE_FILE_BYTES} /dev/urandom > large/file; sync"))?;
    let baseline = time_plain_tar(&machine)?;
    for args in [["cp", "large", ":"], ["cp", ":large", "back"]] {
        let started = Instant::now();
        let copy = machine.command("remuda").args(args).env("REMUDA_LEASE", "lease.json").spawn()?;
        let peak = peak_memory_kib(copy).with_context(|| format!("{args:?}"))?;
        let took = started.elapsed();
        println!("{args:?}: {took:?}, tar alone {baseline:?}, {peak} KiB");
        ensure!(peak < MEMORY_LIMIT_KIB, "{args:?} took {peak} KiB of memory");
    }
    machine.ok("cmp large/file back/file")?;
    Ok(())
}

/// Times the same copy with `tar` over a plain TCP connection, as a baseline.
fn time_plain_tar(machine: &Machine) -> Result<Duration> {
    let started = Instant::now();
    let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = server.local_addr()?;
    let tar = |args: [&str; 4]| -> Command {
        let mut tar = machine.command("tar");
        tar.args(args);
        tar
    };
    let mut sender = tar(["-cf", "-", "-C", "large"]).arg(".").stdout(Stdio::piped()).spawn()?;
    let mut sent = sender.stdout.take().context("stdout was piped")?;
    let sending = std::thread::spawn(move || copy(&mut sent, &mut TcpStream::connect(address)?));
    let mut receiver = tar(["-xf", "-", "-C", "alone"]).stdin(Stdio::piped()).spawn()?;
    let mut received = receiver.stdin.take().context("stdin was piped")?;
    copy(&mut server.accept()?.0, &mut received)?;
    drop(received);
    ensure!(end(&mut receiver, "tar -x")?.success() && end(&mut sender, "tar -c")?.success(), "tar failed");
    sending.join().ok().context("the sender ended")??;
    Ok(started.elapsed())
}

/// Waits for a program to exit successfully and returns its peak memory usage in KiB.
fn peak_memory_kib(mut program: Child) -> Result<u64> {
    let status = format!("/proc/{}/status", program.id());
    let mut peak = 0;
    until("the copy's end", || {
        let said = std::fs::read_to_string(&status).unwrap_or_default();
        let most = said.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse().ok());
        peak = most.unwrap_or(peak);
        Ok(program.try_wait()?.is_some())
    })?;
    ensure!(program.wait()?.success(), "the program failed");
    Ok(peak)
}
