//! The `probe` command, which tests whether this machine supports each feature that the harness needs.
//!
//! All probes run inside the sandbox, so they leave the machine unchanged.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::cluster::fabric::{CLIENTS, Fabric, Policy, address};
use crate::cluster::sandbox::run_tool;
use crate::cluster::{Disk, has_curl};
use crate::plan::seed::Seed;

/// The result of probing one feature.
pub(crate) struct ProbeResult {
    /// The name of the feature.
    pub(crate) what: &'static str,
    /// A description of what was observed, or the reason why the feature is unavailable.
    pub(crate) outcome: Result<String>,
    /// Whether every run needs the feature. Otherwise, only the faults that depend on it are skipped.
    pub(crate) required: bool,
}

/// A function that tests one feature and describes what it observed.
type Probe = fn() -> Result<String>;

/// Runs all probes.
pub(crate) fn run() -> Vec<ProbeResult> {
    let tries: [(&'static str, Probe, bool); 8] = [
        ("network namespaces", namespaces, true),
        ("packet fabric over TUN", fabric, true),
        ("ext4 on a loop device", disk, true),
        ("power cut by shutdown", power, true),
        ("frozen disk", frozen, false),
        ("slow disk by blkio cgroup", slow, false),
        ("wall clocks by libfaketime", clocks, false),
        ("pages over TLS by curl", curl, false),
    ];
    tries.into_iter().map(|(what, outcome, required)| ProbeResult { what, outcome: outcome(), required }).collect()
}

fn namespaces() -> Result<String> {
    for name in ["probe1", "probe2"] {
        run_tool(&format!("ip netns add {name}"))?;
        run_tool(&format!("ip -n {name} link set lo up"))?;
    }
    run_tool("ip link add side type veth peer name side2 netns probe1")?;
    Ok("created two namespaces and a veth pair".to_owned())
}

/// Tests delivery, cuts and delays on a two-node fabric. It sends to a closed port, whose ICMP error proves the round
/// trip without needing a server.
fn fabric() -> Result<String> {
    let mut fabric = Fabric::new(Seed(1));
    fabric.attach(CLIENTS, None)?;
    fabric.attach(1, Some("probe1"))?;
    fabric.start();
    let began = Instant::now();
    ensure!(round_trip_succeeds()?, "no reply arrived over a healthy link");
    let good = began.elapsed();
    fabric.set(CLIENTS, 1, Policy { cut: true, ..Policy::default() });
    ensure!(!round_trip_succeeds()?, "a cut link carried a packet");
    let cut = fabric.sum_counters(|from, to| (from, to) == (CLIENTS, 1)).cut;
    ensure!(cut > 0, "a cut link did not count the dropped packet");
    fabric.set(CLIENTS, 1, Policy { delay: TEST_DELAY, ..Policy::default() });
    let began = Instant::now();
    ensure!(round_trip_succeeds()? && began.elapsed() >= TEST_DELAY, "a delayed link did not delay the packet");
    Ok(format!("round trip in {good:.1?}; a cut dropped {cut} packet(s); a delay was applied"))
}

/// The delay used to test slow links and frozen disks.
const TEST_DELAY: Duration = Duration::from_millis(30);

fn round_trip_succeeds() -> Result<bool> {
    let socket = UdpSocket::bind((address(CLIENTS), 0))?;
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    socket.connect((address(1), 9))?;
    socket.send(b"?")?;
    Ok(socket.recv(&mut [0; 1]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

fn disk() -> Result<String> {
    let disk = Disk::make(91)?;
    std::fs::write(disk.mount().join("file"), b"kept")?;
    disk.reboot()?;
    ensure!(std::fs::read(disk.mount().join("file"))? == b"kept", "a file was lost by a clean remount");
    Ok("created, mounted and remounted a disk".to_owned())
}

/// Tests that a power cut keeps synced data, loses unsynced data and rejects further writes.
fn power() -> Result<String> {
    let disk = Disk::make(92)?;
    let write = |name: &str, sync: bool| -> Result<()> {
        let file = std::fs::File::create(disk.mount().join(name))?;
        std::io::Write::write_all(&mut &file, &[7; 4096])?;
        if sync {
            file.sync_all()?;
            std::fs::File::open(disk.mount())?.sync_all()?;
        }
        Ok(())
    };
    write("synced", true)?;
    write("unsynced", false)?;
    disk.cut_power()?;
    ensure!(write("late", false).is_err(), "the filesystem accepted a write after its power was cut");
    disk.reboot()?;
    ensure!(std::fs::read(disk.mount().join("synced"))?.len() == 4096, "a synced file was lost");
    let lost = std::fs::read(disk.mount().join("unsynced")).map_or(true, |bytes| bytes.len() < 4096);
    ensure!(lost, "an unsynced file survived, so simulated power cuts have no effect here");
    Ok("a synced file survived, an unsynced one was lost".to_owned())
}

/// Tests that a write to a frozen disk blocks, and completes after the thaw.
fn frozen() -> Result<String> {
    let disk = Disk::make(93)?;
    let frozen = disk.freeze()?;
    let file = disk.mount().join("file");
    let write = std::thread::spawn(move || std::fs::write(file, b"late"));
    std::thread::sleep(TEST_DELAY);
    let waited = !write.is_finished();
    drop(frozen);
    ensure!(write.join().is_ok_and(|written| written.is_ok()), "a write failed after the thaw");
    ensure!(waited, "a frozen disk accepted a write");
    Ok("a write waited for the thaw".to_owned())
}

/// Tests that a throttled disk slows writes down to its rate.
fn slow() -> Result<String> {
    let disk = Disk::make(94)?;
    let slow = disk.slow_down(1 << 20)?.context("the blkio cgroup controller is not available")?;
    let file = std::fs::File::create(disk.mount().join("file"))?;
    let began = Instant::now();
    std::io::Write::write_all(&mut &file, &[7; 256 << 10])?;
    file.sync_data()?;
    let took = began.elapsed();
    drop(slow);
    ensure!(took >= Duration::from_millis(150), "256 KiB took {took:?} at 1 MiB a second");
    Ok(format!("256 KiB took {took:.1?} at 1 MiB a second"))
}

fn clocks() -> Result<String> {
    let library = remuda_tests::wall::library().context("it is not installed")?;
    Ok(library.display().to_string())
}

fn curl() -> Result<String> {
    ensure!(has_curl(), "it is not installed");
    Ok("it is installed".to_owned())
}
