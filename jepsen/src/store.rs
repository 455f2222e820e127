//! A run's folder: everything that is needed to judge the run again, anywhere, and what the judging came to.
//!
//! ```text
//!   test.json          what was run, with which seed, and what it must show     history.jsonl   calls and faults
//!   report.html        all of it for people, with its charts and exports: see `report.rs`
//!   log-N.jsonl        the committed log of replica N                           watch-N.jsonl   what a watcher was sent
//!   endings.json       the workers after the faults had ended                   results.json    the verdict
//!   history.edn        the history for Jepsen's own tools                       nodes/          the processes' own logs
//!   work.jsonl         what the workers' hosts were asked for, by token         links.json      what each link did
//!   details.jsonl      what calls and answers said beyond the history's words
//!   members.jsonl      the members, several times a second                      successions.json  clusters that were destroyed
//!   cluster-K/         the logs of the K-th of them, counted from 0
//! ```
//!
//! Never here: judging.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use remuda_tests::guarantees::history::{Condition, Cut, Ending, Watch, WatchItem};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::checker::CriterionCounts;
use crate::checker::jobs::ListedJob;
use crate::client::Work;
use crate::cluster::Sample;
use crate::details::Detail;
use crate::dump::{self, Dump};

/// What a run was and what it must show. Written before the run, so that a run that died tells what it was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Test {
    /// The run's name.
    pub(crate) name: String,
    /// Its seed.
    pub(crate) seed: u64,
    /// The replicas, each of which must have sent its log.
    pub(crate) replicas: u64,
    /// Least successes of each kind of call; fewer, and the run says too little to be valid.
    #[serde(default)]
    pub(crate) required_ok: BTreeMap<String, u64>,
    /// Least calls.
    #[serde(default)]
    pub(crate) required_calls: u64,
    /// Least acknowledged changes: everything that succeeded and is no read.
    #[serde(default)]
    pub(crate) required_changes: u64,
    /// Faults that must have taken effect, and how often.
    #[serde(default)]
    pub(crate) required_faults: BTreeMap<String, u64>,
    /// Least changes of the leader's term.
    #[serde(default)]
    pub(crate) required_failovers: u64,
    /// The minimum number of times that each acceptance criterion must be exercised.
    #[serde(default)]
    pub(crate) required_criteria: CriterionCounts,
    /// Everything else that was decided before the run, for people.
    #[serde(default)]
    pub(crate) options: serde_json::Value,
}

/// The workers and the replicas at the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Endings {
    /// The workers.
    pub(crate) workers: Vec<Ending>,
    /// Whose agent each worker has.
    pub(crate) agents: BTreeMap<String, String>,
    /// Times in which a replica had no quorum.
    #[serde(default)]
    pub(crate) cuts: Vec<Cut>,
    /// Replicas that were wiped, and so have no log to tell.
    #[serde(default)]
    pub(crate) wiped: Vec<u64>,
    /// Where replicas were that have, or had, another id than their place.
    #[serde(default)]
    pub(crate) places: BTreeMap<u64, u64>,
    /// The last revision when all clients had ended. Every log must hold it; entries that follow because time passes come
    /// while the logs are read.
    #[serde(default)]
    pub(crate) revision: Option<u64>,
}

/// A worker of a restored cluster before any agent had reached it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InheritedWorker {
    /// The worker.
    pub(crate) worker: String,
    /// Its state.
    pub(crate) state: Condition,
    /// Its newest token.
    pub(crate) token: u64,
    /// The lease's epoch and job, where it is Busy.
    pub(crate) lease: Option<(u64, String)>,
}

/// The end of a cluster whose disks were destroyed, and what the next one began with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Succession {
    /// From then on no client got an answer of the old one, on the history's clock.
    pub(crate) ended: u64,
    /// From then on clients and agents could reach the new one.
    pub(crate) began: u64,
    /// The cluster that the new one was made from, counted from 0.
    pub(crate) parent: usize,
    /// The last revision of that cluster that it holds for certain.
    pub(crate) revision: u64,
    /// The last revision that had been acknowledged before the backup was asked for.
    pub(crate) acknowledged: u64,
    /// Its workers.
    pub(crate) workers: Vec<InheritedWorker>,
}

/// A folder of a run.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    folder: PathBuf,
}

impl Store {
    /// A folder that exists.
    pub(crate) fn open(folder: &Path) -> Result<Self> {
        if !folder.join("test.json").is_file() {
            bail!("{} holds no run: there is no test.json", folder.display());
        }
        Ok(Self { folder: folder.to_owned() })
    }

    /// The path of a file in it.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// What was run.
    pub(crate) fn test(&self) -> Result<Test> {
        self.read("test.json")
    }

    /// How it ended; `None` where the run died before.
    pub(crate) fn endings(&self) -> Result<Option<Endings>> {
        if self.file("endings.json").is_file() { self.read("endings.json").map(Some) } else { Ok(None) }
    }

    /// The ended jobs as they were listed at the end, and at which revision; `None` where they were not.
    pub(crate) fn jobs(&self) -> Result<Option<(u64, Vec<ListedJob>)>> {
        if self.file("jobs.json").is_file() { self.read("jobs.json").map(Some) } else { Ok(None) }
    }

    /// The replicas' logs, those that are there; of the last cluster, where there were several.
    pub(crate) fn dumps(&self) -> Result<Vec<Dump>> {
        let found = numbered(&self.folder, "log-")?;
        found.into_iter().map(|(replica, path)| dump::read(&path, replica)).collect()
    }

    /// The folder for the logs of a cluster that is about to be destroyed, by its number from 0.
    pub(crate) fn of_cluster(&self, number: usize) -> Result<PathBuf> {
        let folder = self.file(&format!("cluster-{number}"));
        std::fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// The same of a cluster that was destroyed.
    pub(crate) fn dumps_of(&self, number: usize) -> Result<Vec<Dump>> {
        let found = numbered(&self.file(&format!("cluster-{number}")), "log-")?;
        found.into_iter().map(|(replica, path)| dump::read(&path, replica)).collect()
    }

    /// Clusters that were destroyed; none in most runs.
    pub(crate) fn successions(&self) -> Result<Vec<Succession>> {
        if self.file("successions.json").is_file() { self.read("successions.json") } else { Ok(Vec::new()) }
    }

    /// The members over time; `None` in a run in which they did not change.
    pub(crate) fn members(&self) -> Result<Option<Vec<Sample>>> {
        self.lines("members.jsonl")
    }

    /// What watchers were sent.
    pub(crate) fn watches(&self) -> Result<Vec<Watch>> {
        let read = |(number, path): (u64, PathBuf)| {
            let text = std::fs::read_to_string(&path)?;
            let mut items: Vec<WatchItem> = Vec::new();
            for (line, item) in text.lines().enumerate() {
                match serde_json::from_str(item) {
                    Ok(item) => items.push(item),
                    // The harness died while it wrote.
                    Err(_) if line + 1 == text.lines().count() && !text.ends_with('\n') => {}
                    Err(error) => return Err(error).with_context(|| format!("{}:{}", path.display(), line + 1)),
                }
            }
            Ok(Watch { name: number.to_string(), prefix: String::new(), items })
        };
        numbered(&self.folder, "watch-")?.into_iter().map(read).collect()
    }

    /// What workers' hosts were asked for; `None` in a run without them.
    pub(crate) fn work(&self) -> Result<Option<Vec<Work>>> {
        self.lines("work.jsonl")
    }

    /// What calls and answers said beyond the history's words; `None` in a run without that.
    pub(crate) fn details(&self) -> Result<Option<Vec<Detail>>> {
        self.lines("details.jsonl")
    }

    /// A file of lines; `None` where there is none.
    fn lines<T: DeserializeOwned>(&self, name: &str) -> Result<Option<Vec<T>>> {
        let path = self.file(name);
        if !path.is_file() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(&path)?;
        // A last line that was cut off by the end of the harness is left out.
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let lines = whole.lines().map(|line| serde_json::from_str(line).with_context(|| path.display().to_string()));
        lines.collect::<Result<_>>().map(Some)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<T> {
        let path = self.file(name);
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| path.display().to_string())
    }

    /// Writes a file of it whole.
    pub(crate) fn write<T: Serialize>(&self, name: &str, what: &T) -> Result<()> {
        let mut file = BufWriter::new(File::create(self.file(name))?);
        serde_json::to_writer_pretty(&mut file, what)?;
        Ok(file.write_all(b"\n")?)
    }
}

/// The files `{prefix}N.jsonl` of a folder by their numbers.
fn numbered(folder: &Path, prefix: &str) -> Result<BTreeMap<u64, PathBuf>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let number = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(".jsonl"));
        if let Some(number) = number.and_then(|number| number.parse().ok()) {
            found.insert(number, path);
        }
    }
    Ok(found)
}
