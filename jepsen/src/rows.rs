//! Rows: one run each in a file that many runs add to, so that what is interrupted goes on where it was left.
//!
//! Never here: which runs there are to do, see `families.rs`, `soak.rs` and `hours.rs`.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::DEFAULT_CLIENTS;
use crate::child;
use crate::generator::Workload;
use crate::verdict::Validity;

/// What a run needs beyond its schedule: to begin, to come to rest, for which a restore alone may take ten minutes, and to be judged,
/// each on a loaded machine.
const BEYOND: Duration = Duration::from_secs(1_200);
/// Clients of a run at least: some for each replica, and one of each other role.
const CLIENTS_MIN: u64 = 20;

/// What is run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunOptions<'a> {
    /// The executable under test.
    pub(crate) remuda: Option<&'a Path>,
    /// A family's name; empty: all of them.
    pub(crate) family: String,
    /// The seed.
    pub(crate) seed: u64,
    /// Replicas.
    pub(crate) replicas: u64,
    /// What clients are there for.
    pub(crate) workload: Workload,
    /// Seconds of faults.
    pub(crate) faults_for: u64,
    /// Runs that the machine has at that time, this one included.
    pub(crate) at_a_time: u64,
}

/// What came of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    /// The family; empty: all of them.
    pub(crate) family: String,
    /// The seed.
    pub(crate) seed: u64,
    /// Replicas.
    pub(crate) replicas: u64,
    /// What clients were there for.
    pub(crate) workload: Workload,
    /// Seconds of faults that were asked for.
    pub(crate) faults_for: u64,
    /// The verdict; none where the harness itself failed.
    pub(crate) validity: Option<Validity>,
    /// Who said that it is not valid, or what was missing.
    pub(crate) because: Vec<String>,
    /// Calls.
    pub(crate) calls: u64,
    /// Acknowledged changes.
    pub(crate) changes: u64,
    /// Failovers.
    pub(crate) failovers: u64,
    /// How often each fault took effect.
    pub(crate) faults: BTreeMap<String, u64>,
    /// How long it took.
    pub(crate) seconds: f64,
    /// The version of the executable.
    pub(crate) version: String,
}

/// All rows of a file; none where there is no file.
pub(crate) fn read<T: DeserializeOwned>(file: &Path) -> Result<Vec<T>> {
    let text = if file.is_file() { std::fs::read_to_string(file)? } else { String::new() };
    text.lines().map(|line| serde_json::from_str(line).with_context(|| file.display().to_string())).collect()
}

/// Adds a row.
pub(crate) fn add<T: Serialize>(file: &Path, row: &T) -> Result<()> {
    let mut out = OpenOptions::new().create(true).append(true).open(file)?;
    Ok(out.write_all(format!("{}\n", serde_json::to_string(row)?).as_bytes())?)
}

/// What an executable says of itself.
pub(crate) fn version(remuda: &Path) -> Result<String> {
    let output = Command::new(remuda).arg("--version").output().with_context(|| remuda.display().to_string())?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Runs it, into a folder that is emptied first.
pub(crate) fn run(asked: &RunOptions<'_>, store: &Path, version: &str) -> Result<Row> {
    let mut words = vec!["test".to_owned()];
    let mut give = |word: &str, value: String| words.extend([word.to_owned(), value]);
    give("--seed", asked.seed.to_string());
    give("--replicas", asked.replicas.to_string());
    give("--faults-for", asked.faults_for.to_string());
    // Together as many as one run has by itself: a machine that is too busy shows nothing.
    give("--clients", (DEFAULT_CLIENTS / asked.at_a_time).max(CLIENTS_MIN).to_string());
    give("--workload", crate::generator::value_name(asked.workload));
    if !asked.family.is_empty() {
        give("--family", asked.family.clone());
    }
    if let Some(remuda) = asked.remuda {
        give("--remuda", remuda.to_str().with_context(|| format!("{} is no text", remuda.display()))?.to_owned());
    }
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    // A schedule is filled by whole faults, and each may take some time more to have its effect; the more so beside other runs.
    let limit = Duration::from_secs(asked.faults_for * (1 + asked.at_a_time)) + BEYOND;
    let ran = child::run(&words, store, "", limit)?;
    let mut row = Row {
        family: asked.family.clone(),
        seed: asked.seed,
        replicas: asked.replicas,
        workload: asked.workload,
        faults_for: asked.faults_for,
        validity: None,
        because: Vec::new(),
        calls: 0,
        changes: 0,
        failovers: 0,
        faults: BTreeMap::new(),
        seconds: ran.seconds,
        version: version.to_owned(),
    };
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

/// All rows for people.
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
    /// The verdict in one word.
    pub(crate) fn verdict(&self) -> &'static str {
        match self.validity {
            Some(Validity::Valid) => "valid",
            Some(Validity::Unknown) => "unknown",
            Some(Validity::Invalid) => "INVALID",
            None => "not run to its end",
        }
    }

    /// Faults that took effect.
    pub(crate) fn effective(&self) -> u64 {
        self.faults.values().sum()
    }
}
