//! Executes runs and stores one summary row per run, so that an interrupted series of runs can be resumed.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::build_id::BuildId;
use super::{DEFAULT_CLIENTS, child_run};
use crate::checker::verdict::Validity;
use crate::plan::options::Workload;

/// The time allowed beyond a run's schedule for starting, settling and checking on a busy machine. Settling after a
/// restore can take ten minutes.
const RUN_OVERHEAD: Duration = Duration::from_secs(1_200);
/// The minimum number of clients in a run, which gives each replica its dedicated clients and covers every other role.
const CLIENTS_MIN: u64 = 20;

/// The parameters of one run in a series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunOptions {
    /// The name of the run's directory.
    pub(crate) name: String,
    /// The fault families to run, or an empty string for all.
    pub(crate) family: String,
    /// The run's random seed.
    pub(crate) seed: u64,
    /// The number of replicas.
    pub(crate) replicas: u64,
    /// The client workload.
    pub(crate) workload: Workload,
    /// The duration of the fault phase, in seconds.
    pub(crate) faults_for: u64,
}

/// The stored summary of one run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    /// The fault families of the run, or an empty string for all.
    pub(crate) family: String,
    /// The run's random seed.
    pub(crate) seed: u64,
    /// The number of replicas.
    pub(crate) replicas: u64,
    /// The client workload.
    pub(crate) workload: Workload,
    /// The requested duration of the fault phase, in seconds.
    pub(crate) faults_for: u64,
    /// The verdict, or `None` if the harness itself failed.
    pub(crate) validity: Option<Validity>,
    /// The first complaint of each checker that did not find the run valid.
    pub(crate) because: Vec<String>,
    /// The number of client calls.
    pub(crate) calls: u64,
    /// The number of acknowledged changes.
    pub(crate) changes: u64,
    /// The number of leader changes.
    pub(crate) failovers: u64,
    /// The number of times that each fault took effect.
    pub(crate) faults: BTreeMap<String, u64>,
    /// The duration of the run, in seconds.
    pub(crate) seconds: f64,
    /// The executable that was tested.
    #[serde(flatten)]
    pub(crate) build: BuildId,
}

/// Reads all rows of a file. A missing file has no rows.
pub(crate) fn read<T: DeserializeOwned>(file: &Path) -> Result<Vec<T>> {
    let text = if file.is_file() { std::fs::read_to_string(file)? } else { String::new() };
    text.lines().map(|line| serde_json::from_str(line).with_context(|| file.display().to_string())).collect()
}

/// Appends a row to a file.
pub(crate) fn add<T: Serialize>(file: &Path, row: &T) -> Result<()> {
    let mut out = OpenOptions::new().create(true).append(true).open(file)?;
    Ok(out.write_all(format!("{}\n", serde_json::to_string(row)?).as_bytes())?)
}

/// Executes one run in the directory `store`, which is emptied first, and returns its summary. `at_a_time` is the
/// number of runs that share the machine, including this one.
pub(crate) fn run(options: &RunOptions, remuda: &Path, at_a_time: u64, store: &Path, build: &BuildId) -> Result<Row> {
    let mut args = vec!["test".to_owned()];
    let mut add_flag = |flag: &str, value: String| args.extend([flag.to_owned(), value]);
    add_flag("--seed", options.seed.to_string());
    add_flag("--replicas", options.replicas.to_string());
    add_flag("--faults-for", options.faults_for.to_string());
    // Divide the clients among concurrent runs, because an overloaded machine yields inconclusive results.
    add_flag("--clients", (DEFAULT_CLIENTS / at_a_time).max(CLIENTS_MIN).to_string());
    add_flag("--workload", crate::plan::value_name(options.workload));
    if !options.family.is_empty() {
        add_flag("--family", options.family.clone());
    }
    add_flag(
        "--remuda",
        remuda.to_str().with_context(|| format!("the path {} is not valid UTF-8", remuda.display()))?.to_owned(),
    );
    let args: Vec<&str> = args.iter().map(String::as_str).collect();

    // Allow extra time, because faults can overrun their schedule, especially when runs share the machine.
    let limit = Duration::from_secs(options.faults_for * (1 + at_a_time)) + RUN_OVERHEAD;
    let ran = child_run::run(&args, store, "", limit)?;

    let mut row = Row { seconds: ran.seconds, ..Row::new(options, build) };
    if let Some(results) = ran.results {
        let worst = results.findings.iter().filter(|finding| finding.validity != Validity::Valid);
        row.because = worst
            .map(|finding| {
                let first = finding.violations.first().or(finding.missing.first());
                format!("{}: {}", finding.checker, first.map_or("", String::as_str))
            })
            .collect();
        (row.validity, row.calls) = (Some(results.validity), results.calls);
        (row.changes, row.failovers, row.faults) = (results.seen.changes, results.seen.failovers, results.seen.faults);
    }
    Ok(row)
}

/// Formats the rows as a Markdown table.
pub(crate) fn table(rows: &[Row]) -> String {
    let mut text = String::from(
        "| family | replicas | seed | faults shown effective | failovers | calls | verdict | seconds |\n\
         |---|---|---|---|---|---|---|---|\n",
    );
    for row in rows {
        let faults: Vec<String> = row.faults.iter().map(|(fault, times)| format!("{fault} {times}")).collect();
        text.push_str(&format!(
            "| {} | {} | {} | {} | {} | {} | {} | {:.0} |\n",
            row.family,
            row.replicas,
            row.seed,
            faults.join(", "),
            row.failovers,
            row.calls,
            row.verdict(),
            row.seconds
        ));
    }
    text
}

impl Row {
    /// Creates the row of a run that has no results yet.
    pub(crate) fn new(options: &RunOptions, build: &BuildId) -> Self {
        Self {
            family: options.family.clone(),
            seed: options.seed,
            replicas: options.replicas,
            workload: options.workload,
            faults_for: options.faults_for,
            validity: None,
            because: Vec::new(),
            calls: 0,
            changes: 0,
            failovers: 0,
            faults: BTreeMap::new(),
            seconds: 0.0,
            build: build.clone(),
        }
    }

    /// Returns `true` if the row describes a run of `build` with these options.
    pub(crate) fn is_of(&self, options: &RunOptions, build: &BuildId) -> bool {
        self.build == *build
            && self.family == options.family
            && self.seed == options.seed
            && self.replicas == options.replicas
            && self.workload == options.workload
            && self.faults_for == options.faults_for
    }

    /// Returns a short label for the verdict.
    pub(crate) fn verdict(&self) -> &'static str {
        match self.validity {
            Some(Validity::Valid) => "valid",
            Some(Validity::Unknown) => "unknown",
            Some(Validity::Invalid) => "INVALID",
            None => "not run to its end",
        }
    }

    /// Returns the total number of faults that took effect.
    pub(crate) fn effective(&self) -> u64 {
        self.faults.values().sum()
    }
}
