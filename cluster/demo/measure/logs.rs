//! Measures how clients are affected when the replicas' logs are not consumed. The same load runs with each kind of
//! reader.
//!
//! ```text
//!   undisturbed   replica ──pipe──> a reader that keeps up
//!   stopped       replica ──pipe──> a reader that waits, such as `less`
//!   slow          replica ──pipe──> a reader of 20 KB a second
//!   closed        replica ──pipe──> no reader, as after `head`
//!   full disk     replica ──file──> a file system of 64 KiB
//! ```
//! Each round uses three new replicas, which log every lease, return and cleaning. The first half of the load fills the
//! buffers between a replica and its reader, and the second half is measured.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{CWD, Mode, OFlags, fcntl_setfl, mkfifoat};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde::Deserialize;

use super::latencies::percentile;
use crate::answers::list;
use crate::cluster::{Cluster, DevChild};

/// The number of rounds for each kind of reader.
const ROUNDS: usize = 5;
/// Lease cycles per second, a third of what two cores can sustain. At this rate the leader logs half a megabyte per
/// second.
pub(crate) const RATE: &str = "500";
/// The duration of each half of a round. It is long enough to fill a replica's 1 MiB log buffer and the pipe.
const HALF_ROUND_DURATION: &str = "3s";
/// The log filter for the replicas. It enables the info level for everything except openraft.
const LOG_FILTER: &str = "info,openraft=warn";
/// The slow reader's chunk size in bytes, and its pause between reads.
const SLOW_READER: (usize, Duration) = (500, Duration::from_millis(25));
/// The highest allowed ratio of the clients' p99 latency to the undisturbed p99.
const MAX_SLOWDOWN: u32 = 2;

/// The way in which the replicas' logs are consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogReader {
    Undisturbed,
    Stopped,
    Slow,
    Closed,
    FullDisk,
}

/// All log scenarios with their display names. The undisturbed one comes first because it is the baseline.
const KINDS: [(LogReader, &str); 5] = [
    (LogReader::Undisturbed, "undisturbed"),
    (LogReader::Stopped, "stopped"),
    (LogReader::Slow, "slow"),
    (LogReader::Closed, "closed"),
    (LogReader::FullDisk, "full disk"),
];

impl LogReader {
    /// Starts consuming a log pipe until its replica exits. For a stopped reader, returns the pipe so that the caller
    /// keeps it open.
    fn read(self, mut pipe: File) -> Option<File> {
        match self {
            Self::Undisturbed => {
                thread::spawn(move || std::io::copy(&mut pipe, &mut std::io::sink()));
                None
            }
            Self::Slow => {
                thread::spawn(move || {
                    while pipe.read(&mut [0; SLOW_READER.0]).is_ok_and(|count| count > 0) {
                        thread::sleep(SLOW_READER.1);
                    }
                });
                None
            }
            Self::Stopped => Some(pipe),
            Self::Closed | Self::FullDisk => None,
        }
    }
}

/// The results of all rounds for one kind of log reader.
struct Row {
    log: LogReader,
    name: &'static str,
    /// The p99 latency of each round, in ascending order.
    p99: Vec<Duration>,
    failed: u64,
    lost_lines: u64,
}

impl Row {
    fn median(&self) -> Duration {
        percentile(&self.p99, 500).copied().unwrap_or_default()
    }
}

/// The results for each kind of log reader, starting with the undisturbed baseline.
pub(crate) struct Comparison(Vec<Row>);

impl Comparison {
    /// Returns `true` if no call failed, latency stayed close to the baseline, and exactly the disturbed scenarios
    /// counted lost log lines.
    pub(crate) fn meets_target(&self) -> bool {
        let most = self.0.first().map(Row::median).unwrap_or_default() * MAX_SLOWDOWN;
        let harmless = |row: &Row| {
            row.failed == 0 && row.median() <= most && (row.lost_lines == 0) == (row.log == LogReader::Undisturbed)
        };
        self.0.iter().all(harmless)
    }
}

impl std::fmt::Display for Comparison {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let undisturbed = self.0.first().map(Row::median).unwrap_or_default();
        for row in &self.0 {
            let median = ms(row.median());
            let ratio = row.median().as_secs_f64() / undisturbed.as_secs_f64();
            let [least, most] = [0, 1_000].map(|permille| percentile(&row.p99, permille).copied().map_or(0.0, ms));
            write!(
                f,
                "\n    {:<12} p99 {median:.1} ms ({least:.1} to {most:.1}), {ratio:.2} x undisturbed; {} calls failed, \
                 {} lines lost",
                row.name, row.failed, row.lost_lines
            )?;
        }
        if self.0.len() < KINDS.len() {
            write!(f, "\n    full disk    left out: only root can make a small disk")?;
        }
        Ok(())
    }
}

/// Runs only the logging benchmark and prints the results. Returns `true` if they meet the target.
pub(crate) fn measure() -> Result<bool> {
    let logs = compare()?;
    println!("{RATE} cycles a second, by what becomes of the replicas' logs:{logs}");
    Ok(logs.meets_target())
}

/// Measures every kind of log reader, alternating between them.
pub(crate) fn compare() -> Result<Comparison> {
    // Inside its own PID namespace this program also has a private mount namespace, so its mounts go away when it
    // exits.
    let mounts = std::env::var_os(crate::INSIDE).is_some();
    let kinds = KINDS.into_iter().filter(|(log, _)| mounts || *log != LogReader::FullDisk);
    let mut rows: Vec<Row> =
        kinds.map(|(log, name)| Row { log, name, p99: Vec::new(), failed: 0, lost_lines: 0 }).collect();
    for _ in 0..ROUNDS {
        for row in &mut rows {
            run_round(row).with_context(|| format!("logs: {}", row.name))?;
        }
    }
    rows.iter_mut().for_each(|row| row.p99.sort_unstable());
    Ok(Comparison(rows))
}

/// The report of `remuda bench` on one half of a round.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BenchReport {
    /// The number of calls that were due but could not be sent.
    not_begun: u64,
    /// The measurements per operation. The first entry covers whole lease cycles.
    figures: Vec<Figure>,
}

#[derive(Deserialize)]
struct Figure {
    /// The number of failed calls, by reason.
    failed: BTreeMap<String, u64>,
    latency: Option<Latency>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Latency {
    p99_us: u64,
}

/// Runs the load on a new cluster and adds the results to `row`.
fn run_round(row: &mut Row) -> Result<()> {
    let temp = super::setup::temp_dir()?;
    let logs = temp.path().join("dev/logs");
    std::fs::create_dir_all(&logs)?;
    let full = row.log == LogReader::FullDisk;
    let _disk = full.then(|| SmallDisk::mount(&logs)).transpose()?;
    // `remuda dev` appends to existing log files, so they can be replaced by named pipes.
    let piped = (1..=3).filter(|_| !full).map(|id| pipe(&logs.join(format!("replica-{id}.log"))));
    let pipes: Vec<File> = piped.collect::<Result<_>>()?;
    let cluster = Cluster::start(temp.path(), 0, &[("REMUDA_LOG", LOG_FILTER)])?;
    let replicas = cluster.children()?;
    pipes.iter().try_for_each(|pipe| fcntl_setfl(pipe, OFlags::empty()))?;
    let unread: Vec<File> = pipes.into_iter().filter_map(|pipe| row.log.read(pipe)).collect();

    let load = ["--clients", "64,64", "--rate", RATE, "--duration", HALF_ROUND_DURATION, "--workers", "100"];
    let halves: Vec<BenchReport> = list(&cluster.cli.ask(&[&["bench", "cycle"], &load[..]].concat())?, "legs")?;
    ensure!(cluster.children()? == replicas, "a replica has ended");
    for replica in &replicas {
        row.lost_lines += lost_lines(replica)?;
    }
    for half in &halves {
        row.failed += half.not_begun + half.figures.first().map_or(0, |cycle| cycle.failed.values().sum::<u64>());
    }
    let counted = halves.last().and_then(|half| half.figures.first()?.latency.as_ref());
    row.p99.push(Duration::from_micros(counted.context("no cycle succeeded")?.p99_us));
    drop(unread);
    cluster.stop()?;
    Ok(())
}

/// Creates a named pipe at `path` and opens it for reading without blocking, so that a writer can later open it without
/// waiting.
fn pipe(path: &Path) -> Result<File> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?;
    Ok(File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path)?)
}

/// Returns the number of log lines that a replica reports as dropped.
fn lost_lines(replica: &DevChild) -> Result<u64> {
    let admin = replica.endpoints.get("admin").context("a replica serves operators")?;
    let (_, text) = remuda_testbed::http::get(admin, "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix("remuda_log_lines_lost_total "));
    Ok(value.context("lost lines are not counted")?.trim().parse()?)
}

/// A mounted file system so small that a few hundred log lines fill it.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(at: &Path) -> Result<Self> {
        mount("tmpfs", at, "tmpfs", MountFlags::empty(), c"size=64k")?;
        Ok(Self(at.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The directory can only be removed once nothing is mounted on it.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}
