//! Reads and writes a run's directory, which holds everything needed to check the run again on any machine.
//!
//! jepsen/README.md describes the files in it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use remuda_tests::guarantees::history::{Condition, Cut, Ending, Watch};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::observations::Detail;
use super::records::{ListedJob, Sample, Work};
use super::replica_log::{self, Dump};
use crate::plan::options::StoredOptions;
use crate::plan::scenarios::CriterionCounts;
use crate::plan::scripts::Script;

/// A run's configuration and required coverage. It is written first, so that it exists even if the run dies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Test {
    /// The run's name.
    pub(crate) name: String,
    /// The run's random seed.
    pub(crate) seed: u64,
    /// The number of replicas, each of which must provide its log.
    pub(crate) replicas: u64,
    /// The minimum number of successes of each kind of call.
    #[serde(default)]
    pub(crate) required_ok: BTreeMap<String, u64>,
    /// The minimum number of calls.
    #[serde(default)]
    pub(crate) required_calls: u64,
    /// The minimum number of acknowledged changes, which are all successful calls except reads.
    #[serde(default)]
    pub(crate) required_changes: u64,
    /// The minimum number of times that each fault must take effect.
    #[serde(default)]
    pub(crate) required_faults: BTreeMap<String, u64>,
    /// The minimum number of leader changes.
    #[serde(default)]
    pub(crate) required_failovers: u64,
    /// The minimum number of times that each acceptance criterion must be exercised.
    #[serde(default)]
    pub(crate) required_criteria: CriterionCounts,
    /// The lifecycle scripts that must reach their end.
    #[serde(default)]
    pub(crate) required_scripts: Vec<Script>,
    /// The options needed to replay the run.
    #[serde(default)]
    pub(crate) options: serde_json::Value,
}

impl Test {
    /// Returns the options with which the run was started.
    pub(crate) fn stored_options(&self) -> Result<StoredOptions> {
        serde_json::from_value(self.options.clone()).context("the stored run lacks the options needed to replay it")
    }
}

/// The state of the workers and replicas at the end of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Endings {
    /// The final state of each worker.
    pub(crate) workers: Vec<Ending>,
    /// The agent of each worker.
    pub(crate) agents: BTreeMap<String, String>,
    /// The intervals during which a replica had no quorum.
    #[serde(default)]
    pub(crate) cuts: Vec<Cut>,
    /// The replicas that were permanently lost and therefore have no log.
    #[serde(default)]
    pub(crate) wiped: Vec<u64>,
    /// A map from replica id to slot.
    #[serde(default)]
    pub(crate) places: BTreeMap<u64, u64>,
    /// The cluster's revision after all clients had stopped. Every log must reach it, but may continue beyond it.
    #[serde(default)]
    pub(crate) revision: Option<u64>,
}

/// A worker's state in a restored cluster, before any agent has reconnected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InheritedWorker {
    /// The worker's short name.
    pub(crate) worker: String,
    /// The worker's state.
    pub(crate) state: Condition,
    /// The worker's newest fencing token.
    pub(crate) token: u64,
    /// The epoch and job of the worker's lease, if it is Busy.
    pub(crate) lease: Option<(u64, String)>,
}

/// The replacement of a destroyed cluster by a restored one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Succession {
    /// The time after which the old cluster no longer responded to clients, on the history's clock.
    pub(crate) ended: u64,
    /// The time from which clients and agents could reach the new cluster.
    pub(crate) began: u64,
    /// The index of the cluster that the new one was restored from, starting at 0.
    pub(crate) parent: usize,
    /// The last revision of the parent that the new cluster is known to contain.
    pub(crate) revision: u64,
    /// The last revision acknowledged before the backup was requested.
    pub(crate) acknowledged: u64,
    /// The workers that the new cluster started with.
    pub(crate) workers: Vec<InheritedWorker>,
}

/// The directory of a stored run.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    directory: PathBuf,
}

impl Store {
    /// Opens an existing run directory.
    pub(crate) fn open(directory: &Path) -> Result<Self> {
        if !directory.join("test.json").is_file() {
            bail!("{} is not a run directory: it has no test.json", directory.display());
        }
        Ok(Self { directory: directory.to_owned() })
    }

    /// Returns the path of a file in the run's directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Reads the run's configuration.
    pub(crate) fn test(&self) -> Result<Test> {
        self.read("test.json")
    }

    /// Reads the run's final state, or returns `None` if the run died before recording it.
    pub(crate) fn endings(&self) -> Result<Option<Endings>> {
        if self.file("endings.json").is_file() { self.read("endings.json").map(Some) } else { Ok(None) }
    }

    /// Reads the final list of ended jobs and its revision, or returns `None` if it was not recorded.
    pub(crate) fn jobs(&self) -> Result<Option<(u64, Vec<ListedJob>)>> {
        if self.file("jobs.json").is_file() { self.read("jobs.json").map(Some) } else { Ok(None) }
    }

    /// Reads the available replica logs of the run's last cluster.
    pub(crate) fn dumps(&self) -> Result<Vec<Dump>> {
        let found = numbered(&self.directory, "log-")?;
        found.into_iter().map(|(replica, path)| replica_log::read(&path, replica)).collect()
    }

    /// Creates and returns the directory for the logs of the cluster with the given index.
    pub(crate) fn cluster_directory(&self, number: usize) -> Result<PathBuf> {
        let directory = self.file(&format!("cluster-{number}"));
        std::fs::create_dir_all(&directory)?;
        Ok(directory)
    }

    /// Reads the replica logs of a destroyed cluster.
    pub(crate) fn dumps_of(&self, number: usize) -> Result<Vec<Dump>> {
        let found = numbered(&self.file(&format!("cluster-{number}")), "log-")?;
        found.into_iter().map(|(replica, path)| replica_log::read(&path, replica)).collect()
    }

    /// Reads the run's restores and recoveries, of which most runs have none.
    pub(crate) fn successions(&self) -> Result<Vec<Succession>> {
        if self.file("successions.json").is_file() { self.read("successions.json") } else { Ok(Vec::new()) }
    }

    /// Reads the membership samples, or returns `None` if the run did not change the membership.
    pub(crate) fn members(&self) -> Result<Option<Vec<Sample>>> {
        self.lines("members.jsonl")
    }

    /// Reads the items that each watcher received.
    pub(crate) fn watches(&self) -> Result<Vec<Watch>> {
        numbered(&self.directory, "watch-")?.into_keys().map(|number| self.watch(number)).collect()
    }

    /// Reads the items that one watcher received. Watcher 1 follows the log from its first revision.
    pub(crate) fn watch(&self, number: u64) -> Result<Watch> {
        let items = self.lines(&format!("watch-{number}.jsonl"))?.unwrap_or_default();
        Ok(Watch { name: number.to_string(), prefix: String::new(), items })
    }

    /// Reads the requests to the simulated hosts, or returns `None` if the file is missing.
    pub(crate) fn work(&self) -> Result<Option<Vec<Work>>> {
        self.lines("work.jsonl")
    }

    /// Reads the recorded details, or returns `None` if the file is missing.
    pub(crate) fn details(&self) -> Result<Option<Vec<Detail>>> {
        self.lines("details.jsonl")
    }

    /// Reads a JSON Lines file, or returns `None` if it does not exist.
    pub(crate) fn lines<T: DeserializeOwned>(&self, name: &str) -> Result<Option<Vec<T>>> {
        let path = self.file(name);
        if !path.is_file() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(&path)?;
        // Ignore a last line that is still being written, or was truncated when the harness died.
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let lines = whole
            .lines()
            .zip(1..)
            .map(|(line, number)| serde_json::from_str(line).with_context(|| format!("{}:{number}", path.display())));
        lines.collect::<Result<_>>().map(Some)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        let path = self.file(name);
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| path.display().to_string())
    }

    /// Writes `what` as JSON to a file in the run's directory.
    pub(crate) fn write<T: Serialize>(&self, name: &str, what: &T) -> Result<()> {
        let mut file = BufWriter::new(File::create(self.file(name))?);
        serde_json::to_writer_pretty(&mut file, what)?;
        Ok(file.write_all(b"\n")?)
    }
}

/// Returns the files named `{prefix}N.jsonl` in a directory, by number.
fn numbered(directory: &Path, prefix: &str) -> Result<BTreeMap<u64, PathBuf>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let number = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(".jsonl"));
        if let Some(number) = number.and_then(|number| number.parse().ok()) {
            found.insert(number, path);
        }
    }
    Ok(found)
}
