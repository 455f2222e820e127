//! Measures how Remuda scales with the number of workers, agents, watchers, waiting clients and running jobs.
//!
//! ```text
//!   each size: start three fresh replicas ── remuda bench ──> rate, latency, memory, disk ──> one row
//!   workers:     └─ kill -9 and restart all ──> time until serving; memory used by the state alone
//!                     └─ stop one until the log is purged ──> time to install a snapshot
//! ```
//! The marginal cost of one item is computed from the difference to the smallest size, which cancels out a replica's
//! fixed overhead.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};

use crate::machine;
use crate::process::{self, until};
use crate::remuda::read_all;
use crate::replicas::Replicas;
use crate::rows::{self, Costs, Measurement, Run};

/// Settings that take snapshots often and keep little of the log, so that a stopped replica soon needs a snapshot.
const FREQUENT_SNAPSHOT_SETTINGS: [(&str, &str); 2] =
    [("REMUDA_SERVER__RAFT__SNAPSHOT_ENTRIES", "1000"), ("REMUDA_SERVER__RAFT__LOG_KEEP_ENTRIES", "100")];
/// The number of cycles needed to exceed those limits. With one client, each cycle writes three log entries.
const CYCLES_TO_FORCE_SNAPSHOT: &str = "1000";
/// How long to wait for a replica to install a snapshot. A million workers take several hundred megabytes.
const SNAPSHOT_INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of the `growth` subcommand.
#[derive(Debug, Args)]
pub(crate) struct GrowthArgs {
    /// Measure only these dimensions
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Dimension>,
    /// Skip sizes larger than this
    #[arg(long, default_value_t = 1_000_000)]
    most: u32,
}

/// The dimension that is scaled up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Dimension {
    /// Workers of one pool, while 64 clients acquire
    Workers,
    /// Agents that serve ten thousand workers, while 64 clients run full cycles
    Agents,
    /// Watchers of one pool, in which a worker is acquired twice a second
    Watchers,
    /// Clients that compete for a hundred workers, so that the rest have to wait
    Clients,
    /// Running jobs, each with its own connection, that together renew a thousand leases per second
    Jobs,
}

impl Dimension {
    fn sizes(self) -> &'static [u32] {
        match self {
            Self::Workers => &[1_000, 10_000, 100_000, 1_000_000],
            Self::Agents => &[10, 100, 1_000, 10_000],
            Self::Watchers => &[1, 100, 10_000],
            Self::Clients | Self::Jobs => &[100, 1_000, 10_000],
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Workers => "workers",
            Self::Agents => "agents",
            Self::Watchers => "watchers",
            Self::Clients => "clients",
            Self::Jobs => "jobs",
        }
    }

    /// Returns the name of the operation whose results are reported for this dimension.
    fn figure(self) -> &'static str {
        match self {
            Self::Workers | Self::Clients => "acquire",
            Self::Agents => "cycle",
            Self::Watchers => "watch",
            Self::Jobs => "renew",
        }
    }

    /// Returns the `remuda bench` arguments for the given size.
    fn bench_args(self, size: &str) -> Vec<&str> {
        match self {
            // Keep the workers, because retiring a million of them would take longer than the benchmark itself.
            Self::Workers => vec!["acquire", "--clients", "64,64,64,64,64,64", "--workers", size, "--keep"],
            Self::Agents => vec!["cycle", "--clients", "64", "--workers", "10000", "--agents", size],
            Self::Watchers => vec!["watch", "--rate", "2", "--clients", "16", "--watchers", size],
            Self::Jobs => vec!["renew", "--clients", size, "--connections", size, "--workers", size, "--rate", "1000"],
            Self::Clients => {
                vec!["cycle", "--clients", size, "--workers", "100", "--wait", "60s", "--stream", "--connections", "16"]
            }
        }
    }
}

/// The results for one size of one dimension.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    /// The time of the measurement, in seconds since the Unix epoch.
    at: u64,
    #[serde(flatten)]
    run: Run,
    kind: Dimension,
    size: u32,
    per_second: f64,
    p50_us: u64,
    p99_us: u64,
    /// The peak memory use of any replica, in bytes.
    peak: u64,
    /// The disk space that a replica uses per lease, return or report, in bytes.
    disk: u64,
    /// The highest number of leader changes that a replica saw during the measurement.
    #[serde(default)]
    elections: Option<u64>,
    again: Option<Restart>,
}

/// Measurements taken after restarting the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Restart {
    /// The time until the replicas served requests again.
    served_ms: u64,
    /// A replica's memory use after the restart, in bytes.
    memory: u64,
    /// The time that a replica took to install a snapshot.
    installed_ms: u64,
}

/// Measures every size that has no stored result yet, and prints the table.
pub(crate) fn measure(wanted: &GrowthArgs, program: &Path, data: &Path, out: &Path, seconds: u64) -> Result<()> {
    let path = out.join("growth.jsonl");
    let run = machine::run(seconds, 1_000);
    let mut done: Vec<Row> = rows::of(&path, |row: &Row| row.run == run)?;
    let all = tempfile::Builder::new().prefix("remuda-growth-").tempdir_in(data)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    process::install_signal_handlers(&runtime, all.path())?;
    for kind in Dimension::value_variants().iter().filter(|kind| wanted.only.is_empty() || wanted.only.contains(kind)) {
        for size in kind.sizes().iter().filter(|size| **size <= wanted.most) {
            if done.iter().any(|row| (row.kind, row.size) == (*kind, *size)) {
                continue;
            }
            eprintln!("{size} {}", kind.name());
            let directory = tempfile::tempdir_in(&all)?;
            let row = measure_size(*kind, *size, &run, program, directory.path());
            let row = row.with_context(|| format!("{size} {}", kind.name()))?;
            rows::append(&path, &row)?;
            done.push(row);
        }
    }
    let table = table(&run, &done);
    std::fs::write(out.join("growth.md"), &table)?;
    println!("{table}\nkept in {}: growth.jsonl, growth.md", out.display());
    Ok(())
}

/// Returns the medians of the second half of the measurements.
///
/// After hundreds of thousands of workers have joined, the replicas spend several seconds on follow-up work, which is
/// not typical of an established pool.
fn steady_state_medians(mut legs: Vec<Measurement>) -> Measurement {
    let legs = legs.split_off(legs.len() / 2);
    let median = |of: fn(&Measurement) -> u64| {
        let mut all: Vec<_> = legs.iter().map(of).collect();
        all.sort_unstable();
        all[all.len() / 2]
    };
    Measurement {
        per_second: median(|leg| leg.per_second as u64) as f64,
        p50_us: median(|leg| leg.p50_us),
        p99_us: median(|leg| leg.p99_us),
        failed: legs.iter().map(|leg| leg.failed).sum(),
        costs: Costs::default(),
    }
}

fn measure_size(kind: Dimension, size: u32, run: &Run, program: &Path, directory: &Path) -> Result<Row> {
    let mut replicas = Replicas::start(program, directory, false)?;
    let size_arg = size.to_string();
    let time = format!("{}s", run.seconds);
    let report = replicas.run_cli(&[&["bench"], &kind.bench_args(&size_arg)[..], &["--duration", &time]].concat())?;
    let measured = steady_state_medians(read_all(&report, kind.figure())?);
    let changes = ["leases", "returns", "reports"].map(|what| report["verdict"][what].as_u64().unwrap_or(0));
    let (_, peak) = replicas.memory()?;
    let elections: Result<Vec<f64>> =
        (0..3).map(|replica| replicas.figure(replica, "remuda_raft_leader_changes_total")).collect();
    let elections = Some(elections?.into_iter().fold(0.0, f64::max) as u64);
    let disk = replicas.disk(0)? / changes.iter().sum::<u64>().max(1);
    let again = if kind == Dimension::Workers { Some(measure_restart(&mut replicas)?) } else { None };
    Ok(Row {
        at: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
        run: run.clone(),
        kind,
        size,
        per_second: measured.per_second,
        p50_us: measured.p50_us,
        p99_us: measured.p99_us,
        peak,
        disk,
        elections,
        again,
    })
}

/// Restarts all replicas, then makes one fall so far behind that it needs a snapshot, and times both.
fn measure_restart(replicas: &mut Replicas) -> Result<Restart> {
    let (_, served) = restart_all(replicas, &[])?;
    let (memory, _) = replicas.memory()?;
    // These settings make each replica take a snapshot at startup, so this restart is not timed.
    let (leader, _) = restart_all(replicas, &FREQUENT_SNAPSHOT_SETTINGS)?;
    let behind = (leader + 1) % 3;
    replicas.kill(behind);
    replicas.run_cli(&[
        "bench",
        "cycle",
        "--clients",
        "1",
        "--count",
        CYCLES_TO_FORCE_SNAPSHOT,
        "--duration",
        "60s",
        "--workers",
        "10",
    ])?;
    replicas.begin(behind, &FREQUENT_SNAPSHOT_SETTINGS)?;
    let installed = until("a snapshot to be installed", SNAPSHOT_INSTALL_TIMEOUT, || {
        let of = |what| replicas.figure(behind, &format!("remuda_raft_snapshot_install_seconds_{what}"));
        ensure!(of("count")? >= 1.0, "no snapshot has been installed yet");
        of("sum")
    })?;
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let installed_ms = millis(Duration::from_secs_f64(installed));
    Ok(Restart { served_ms: millis(served), memory, installed_ms })
}

/// Kills all replicas and restarts them with `settings`. Returns the leader's index and the time until the cluster
/// served requests.
fn restart_all(replicas: &mut Replicas, settings: &[(&str, &str)]) -> Result<(usize, Duration)> {
    (0..3).for_each(|replica| replicas.kill(replica));
    let began = Instant::now();
    (0..3).try_for_each(|replica| replicas.begin(replica, settings))?;
    Ok((replicas.wait_for_leader()?, began.elapsed()))
}

/// Formats the results as a Markdown table.
fn table(run: &Run, rows: &[Row]) -> String {
    let mut text = format!(
        "`make bench-growth GROWTH=\"--seconds {}\"`, {} build, {}.\n\n\
         Rows with workers are the medians of three measurements.\n\n",
        run.seconds, run.build, run.machine
    );
    text.push_str(
        "| there are | measured | per second | p50 | p99 | peak memory | memory of one more | disk kept per change | \
         elections |",
    );
    text.push_str(" serves again after | snapshot installed in |\n|---|---|---|---|---|---|---|---|---|---|---|\n");
    for row in rows {
        let least = rows.iter().filter(|other| other.kind == row.kind).min_by_key(|other| other.size);
        let marginal_memory = least.filter(|least| least.size < row.size).map(|least| marginal_memory(least, row));
        let seconds =
            |of: fn(&Restart) -> u64| row.again.map_or(String::new(), |it| format!("{:.2} s", of(&it) as f64 / 1e3));
        let _ = writeln!(
            text,
            "| {} {} | {} | {:.0} | {:.2} ms | {:.2} ms | {} MB | {} | {} B | {} | {} | {} |",
            row.size,
            row.kind.name(),
            row.kind.figure(),
            row.per_second,
            row.p50_us as f64 / 1e3,
            row.p99_us as f64 / 1e3,
            row.peak >> 20,
            marginal_memory.map_or(String::new(), |bytes| format!("{bytes:.0} B")),
            row.disk,
            row.elections.map_or(String::new(), |count| count.to_string()),
            seconds(|it| it.served_ms),
            seconds(|it| it.installed_ms),
        );
    }
    text
}

/// Returns the memory per additional item in bytes. Uses the memory after a restart if it was measured, and otherwise
/// the peak.
fn marginal_memory(least: &Row, row: &Row) -> f64 {
    let memory = |row: &Row| row.again.map_or(row.peak, |again| again.memory) as f64;
    (memory(row) - memory(least)).max(0.0) / f64::from(row.size - least.size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::tests::run;

    fn row(kind: Dimension, size: u32, memory: u64) -> Row {
        let again = (kind == Dimension::Workers).then_some(Restart { served_ms: 1_500, memory, installed_ms: 20 });
        let per_second = 9.0;
        let p50_us = 1_000;
        let p99_us = 2_000;
        let peak = memory + 77;
        let disk = 5;
        let elections = Some(0);
        Row { at: 1, run: run("abc"), kind, size, per_second, p50_us, p99_us, peak, disk, elections, again }
    }

    #[test]
    fn ignores_warm_up_measurements() {
        let leg = |time| Measurement {
            per_second: 1e6 / time as f64,
            p50_us: time,
            p99_us: 2 * time,
            failed: time,
            costs: Costs::default(),
        };
        let legs = |times: &[u64]| times.iter().copied().map(leg).collect();
        let expected = Measurement { failed: 100 + 125 + 500, ..leg(125) };
        assert_eq!(steady_state_medians(legs(&[900, 900, 900, 500, 100, 125])), expected);
        assert_eq!(steady_state_medians(legs(&[500])), leg(500));
    }

    #[test]
    fn marginal_cost_is_relative_to_smallest_size() {
        let rows = [row(Dimension::Workers, 1_000, 1 << 20), row(Dimension::Workers, 2_000, (1 << 20) + 500_000)];
        let text = table(&run("abc"), &rows);
        assert!(
            text.contains("| 2000 workers | acquire | 9 |") && text.contains("| 500 B | 5 B | 0 | 1.50 s | 0.02 s |"),
            "{text}"
        );
        let first = text.lines().find(|line| line.starts_with("| 1000 workers")).unwrap();
        assert!(first.contains("| 1 MB |  | 5 B | 0 |"), "{first}");
        let back: Row = serde_json::from_str(&serde_json::to_string(&rows[1]).unwrap()).unwrap();
        assert_eq!(back, rows[1]);
    }
}
