//! Stores benchmark results as they arrive, with one row per benchmark, system, client count and round.
//!
//! An interrupted comparison resumes by skipping measurements that already have a row from the same run. Rows belong to
//! the same run if their commit, machine and settings match.
//!
//! # Invariants
//! * Only complete rows count. A torn last line is ignored, and its measurement is repeated.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use remuda_measure::ProcessorTime;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The commit, machine and settings that identify a benchmark run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Run {
    /// The Git commit, with the suffix `-dirty` if there are uncommitted changes.
    pub(crate) commit: String,
    /// The build profile: `dev` or `release`.
    pub(crate) build: String,
    /// A description of the machine's hardware and kernel.
    pub(crate) machine: String,
    /// The duration of each measurement, in seconds.
    pub(crate) seconds: u64,
    /// The number of workers in the pool.
    pub(crate) workers: u32,
    /// The flags that selected what is compared. Runs with different flags are separate, because their systems were not
    /// interleaved.
    #[serde(default)]
    pub(crate) choice: String,
    /// The version of etcd, if it takes part in the run.
    #[serde(default)]
    pub(crate) etcd_version: Option<String>,
}

impl Run {
    /// Returns the name of `system` for tables and charts. For etcd it includes the version, on which every ratio
    /// depends.
    pub(crate) fn label(&self, system: &str) -> String {
        match &self.etcd_version {
            Some(version) if system.starts_with("etcd") => format!("{system} {version}"),
            _ => system.to_owned(),
        }
    }
}

/// Identifies one measurement by its benchmark, system, client count and round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Slot {
    /// The name of the benchmark.
    pub(crate) figure: String,
    /// The name of the system under test.
    pub(crate) system: String,
    /// The number of concurrent clients.
    pub(crate) clients: u32,
    /// The round, starting at 1.
    pub(crate) round: u32,
}

/// The throughput, latency and costs found by one measurement.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Measurement {
    /// The number of successful operations per second.
    pub(crate) per_second: f64,
    /// The median latency, in microseconds.
    pub(crate) p50_us: u64,
    /// The 99th percentile latency, in microseconds.
    pub(crate) p99_us: u64,
    /// The number of failed operations.
    pub(crate) failed: u64,
    /// The resources that the operations used.
    #[serde(default)]
    pub(crate) costs: Costs,
}

/// Results other than throughput and latency. Each benchmark sets only the fields that apply to it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Costs {
    /// The CPU time per operation.
    pub(crate) processor: Option<ProcessorTime>,
    /// How long writes were unavailable, in microseconds.
    pub(crate) gap_us: Option<f64>,
    /// The memory that the replicas need per additional connection, in bytes.
    pub(crate) connection_bytes: Option<f64>,
}

/// One line of the results file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The time of the measurement, in seconds since the Unix epoch.
    pub(crate) at: u64,
    #[serde(flatten)]
    pub(crate) run: Run,
    #[serde(flatten)]
    pub(crate) slot: Slot,
    #[serde(flatten)]
    pub(crate) measured: Measurement,
}

/// The results file and the rows in it that belong to the current run.
#[derive(Debug)]
pub(crate) struct Rows {
    path: PathBuf,
    run: Run,
    rows: Vec<Row>,
}

/// Reads the rows that `wanted` accepts. A missing file has no rows.
pub(crate) fn of<T: DeserializeOwned>(path: &Path, wanted: impl Fn(&T) -> bool) -> Result<Vec<T>> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    if !text.is_empty() && !text.ends_with('\n') {
        // Terminate a torn line so that the next row starts on its own.
        OpenOptions::new().append(true).open(path)?.write_all(b"\n")?;
    }
    Ok(text.lines().filter_map(|line| serde_json::from_str(line).ok()).filter(wanted).collect())
}

/// Appends a row to the file and syncs it.
pub(crate) fn append(path: &Path, row: &impl Serialize) -> Result<()> {
    let mut line = serde_json::to_string(row)?;
    line.push('\n');
    let mut file: File = OpenOptions::new().create(true).append(true).open(path)?;
    Ok(file.write_all(line.as_bytes()).and_then(|()| file.sync_data())?)
}

impl Rows {
    /// Opens the results file and loads the existing rows of `run`.
    pub(crate) fn open(path: &Path, run: Run) -> Result<Self> {
        let rows = of(path, |row: &Row| row.run == run)?;
        Ok(Self { path: path.to_owned(), run, rows })
    }

    /// Returns `true` if `slot` has already been measured.
    pub(crate) fn has(&self, slot: &Slot) -> bool {
        self.rows.iter().any(|row| row.slot == *slot)
    }

    /// Saves a measurement to the file.
    pub(crate) fn add(&mut self, slot: Slot, measured: Measurement, at: u64) -> Result<()> {
        let row = Row { at, run: self.run.clone(), slot, measured };
        append(&self.path, &row)?;
        self.rows.push(row);
        Ok(())
    }

    /// Summarizes all rounds of a measurement, or returns `None` if there are none.
    pub(crate) fn sum(&self, figure: &str, system: &str, clients: u32) -> Option<RoundsSummary> {
        let of = |row: &&Row| row.slot.figure == figure && row.slot.system == system && row.slot.clients == clients;
        let rows: Vec<Measurement> = self.rows.iter().filter(of).map(|row| row.measured).collect();
        RoundsSummary::of(&rows)
    }

    /// Summarizes one cost over all rounds, or returns `None` if that cost was not measured.
    pub(crate) fn cost(
        &self,
        (figure, system, clients): (&str, &str, u32),
        of: fn(&Costs) -> Option<f64>,
    ) -> Option<Cost> {
        let slot = |row: &&Row| {
            (row.slot.figure.as_str(), row.slot.system.as_str(), row.slot.clients) == (figure, system, clients)
        };
        Cost::of(self.rows.iter().filter(slot).filter_map(|row| of(&row.measured.costs)).collect())
    }

    /// Returns the highest round number of any measurement.
    pub(crate) fn rounds(&self) -> u32 {
        self.rows.iter().map(|row| row.slot.round).max().unwrap_or(0)
    }

    /// Returns the run that the rows belong to.
    pub(crate) fn run(&self) -> &Run {
        &self.run
    }
}

/// The medians and range of a measurement over several rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct RoundsSummary {
    /// The median throughput of the rounds.
    pub(crate) per_second: f64,
    /// The lowest and highest throughput.
    pub(crate) spread: (f64, f64),
    /// The median of the rounds' median latencies.
    pub(crate) p50_us: u64,
    /// The median of the rounds' 99th percentile latencies.
    pub(crate) p99_us: u64,
    /// The total number of failures in all rounds.
    pub(crate) failed: u64,
    /// The number of rounds.
    pub(crate) rounds: usize,
}

impl RoundsSummary {
    fn of(rows: &[Measurement]) -> Option<Self> {
        let mut rates: Vec<f64> = rows.iter().map(|row| row.per_second).collect();
        rates.sort_by(f64::total_cmp);
        let times = |of: fn(&Measurement) -> u64| {
            let mut times: Vec<u64> = rows.iter().map(of).collect();
            times.sort_unstable();
            times.get(times.len() / 2).copied()
        };
        // With an even number of rounds, use the worse of the two middle values.
        Some(Self {
            per_second: *rates.get(rates.len().checked_sub(1)? / 2)?,
            spread: (*rates.first()?, *rates.last()?),
            p50_us: times(|row| row.p50_us)?,
            p99_us: times(|row| row.p99_us)?,
            failed: rows.iter().map(|row| row.failed).sum(),
            rounds: rows.len(),
        })
    }
}

/// The median and range of a cost over several rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Cost {
    /// The median cost of the rounds.
    pub(crate) median: f64,
    /// The lowest and highest cost.
    pub(crate) spread: (f64, f64),
}

impl Cost {
    fn of(mut rounds: Vec<f64>) -> Option<Self> {
        rounds.sort_by(f64::total_cmp);
        // With an even number of rounds, use the worse of the two middle values.
        let median = *rounds.get(rounds.len() / 2)?;
        Some(Self { median, spread: (*rounds.first()?, *rounds.last()?) })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn run(commit: &str) -> Run {
        let build = "release".into();
        let machine = "a machine".into();
        let choice = String::new();
        Run { commit: commit.into(), build, machine, seconds: 3, workers: 10, choice, etcd_version: None }
    }

    pub(crate) fn slot(figure: &str, system: &str, clients: u32, round: u32) -> Slot {
        Slot { figure: figure.into(), system: system.into(), clients, round }
    }

    pub(crate) fn measured(per_second: f64) -> Measurement {
        Measurement { per_second, p50_us: 1_000, p99_us: 2_000, failed: 1, costs: Costs::default() }
    }

    #[test]
    fn resumes_an_interrupted_run() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows.jsonl");
        let mut rows = Rows::open(&path, run("a")).unwrap();
        rows.add(slot("cycle", "etcd", 1, 1), measured(7.0), 5).unwrap();
        drop(rows);
        // Simulate being killed while writing the second row.
        OpenOptions::new().append(true).open(&path).unwrap().write_all(b"{\"at\":6,\"com").unwrap();
        let mut rows = Rows::open(&path, run("a")).unwrap();
        assert!(rows.has(&slot("cycle", "etcd", 1, 1)) && !rows.has(&slot("cycle", "etcd", 1, 2)));
        rows.add(slot("cycle", "etcd", 1, 2), measured(9.0), 7).unwrap();
        let rows = Rows::open(&path, run("a")).unwrap();
        assert_eq!(rows.sum("cycle", "etcd", 1).map(|sum| sum.rounds), Some(2));
        let other = Rows::open(&path, run("b")).unwrap();
        assert_eq!(other.sum("cycle", "etcd", 1), None);
    }

    #[test]
    fn reports_median_and_spread() {
        let directory = tempfile::tempdir().unwrap();
        let mut rows = Rows::open(&directory.path().join("rows.jsonl"), run("a")).unwrap();
        for (round, rate) in [(1, 30.0), (2, 10.0), (3, 20.0)] {
            rows.add(slot("cycle", "etcd", 1, round), measured(rate), 5).unwrap();
        }
        rows.add(slot("cycle", "etcd", 64, 1), measured(99.0), 5).unwrap();
        let sum = rows.sum("cycle", "etcd", 1).unwrap();
        assert_eq!((sum.per_second, sum.spread, sum.failed, sum.rounds), (20.0, (10.0, 30.0), 3, 3));
    }

    #[test]
    fn cost_ignores_rounds_that_lack_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows.jsonl");
        let mut rows = Rows::open(&path, run("a")).unwrap();
        for (round, gap_us) in [(1, Some(7.0)), (2, None), (3, Some(5.0)), (4, Some(6.0)), (5, Some(9.0))] {
            let costs = Costs { gap_us, ..Costs::default() };
            rows.add(slot("failover", "remuda", 1, round), Measurement { costs, ..measured(1.0) }, 5).unwrap();
        }
        let rows = Rows::open(&path, run("a")).unwrap();
        let gap = rows.cost(("failover", "remuda", 1), |costs| costs.gap_us);
        assert_eq!(gap, Some(Cost { median: 7.0, spread: (5.0, 9.0) }));
        assert_eq!(rows.cost(("failover", "remuda", 1), |costs| costs.connection_bytes), None);
        assert_eq!(rows.cost(("failover", "secure", 1), |costs| costs.gap_us), None);
    }
}
