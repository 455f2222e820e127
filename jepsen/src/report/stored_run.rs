//! Loads a stored run for the report, tolerating missing or unreadable files.
//!
//! A run may have died midway or come from another version of the harness. Anything unreadable is skipped and listed in
//! the report. Only a directory that holds no run at all is an error.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use anyhow::Result;
use remuda_tests::guarantees::history::{Answer, Call, Event, Op};
use serde::Deserialize;
use serde_json::Value;

use crate::checker::Results;
use crate::checker::verdict::{Finding, Validity};
use crate::history::store::{Store, Test};
use crate::history::{self, Kind, Line, Process, replica_log};

/// The result of a call, as in Jepsen but with successes split into writes and reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallEnd {
    /// The call succeeded and changed something.
    Changed,
    /// The call was a successful read.
    Read,
    /// The replicated log refused the call.
    Refused,
    /// The call had no effect and never will.
    Fail,
    /// The call's outcome is unknown.
    Info,
}

/// A history line written by the nemesis.
#[derive(Debug, Clone)]
pub(super) struct Remark {
    /// Nanoseconds since the history began.
    pub(super) time: u64,
    /// The name of the fault or other event.
    pub(super) f: String,
    /// The details that the nemesis recorded.
    pub(super) value: Value,
}

/// The data from which a report is generated. Times are in nanoseconds since the history began.
#[derive(Debug, Default)]
pub(super) struct StoredRun {
    /// The name of the run's directory.
    pub(super) name: String,
    /// The run's configuration and requirements.
    pub(super) test: Option<Test>,
    /// The checkers' results, if the run was checked.
    pub(super) results: Option<Results>,
    /// The client calls, in invocation order.
    pub(super) ops: Vec<Op>,
    /// The time at which each process gave up on a call with an unknown outcome.
    pub(super) gave_up: HashMap<String, u64>,
    /// The lines that the nemesis recorded.
    pub(super) remarks: Vec<Remark>,
    /// The committed events, from the replica with the longest log.
    pub(super) events: Vec<Event>,
    /// The first revision of each term.
    pub(super) terms: Vec<(u64, u64)>,
    /// The leader of each term.
    pub(super) leaders: BTreeMap<u64, u64>,
    /// The time of the history's last line.
    pub(super) until: u64,
    /// Descriptions of the parts of the run that could not be read.
    pub(super) unread: Vec<String>,
}

impl StoredRun {
    /// Reads as much of a stored run as possible.
    pub(super) fn read(store: &Store) -> Result<Self> {
        let test = store.test()?;
        let directory = store.file("");
        let (history, log) = std::thread::scope(|scope| {
            let log = scope.spawn(|| longest_log(&directory, test.replicas).map(|path| log(&path)));
            (history(&store.file("history.jsonl")), log.join())
        });

        let mut stored = Self { name: name(&directory), test: Some(test), ..Self::default() };
        match history {
            Ok(lines) => stored.take(&lines),
            Err(error) => stored.unread.push(format!("history.jsonl: {error:#}")),
        }
        match log {
            Ok(Some(Ok((events, terms)))) => (stored.events, stored.terms) = (events, terms),
            Ok(Some(Err(error))) => stored.unread.push(format!("the log: {error:#}")),
            Ok(None) => stored.unread.push("the log: no replica's log was saved".into()),
            Err(_) => stored.unread.push("the log: reading it failed".into()),
        }

        let found = std::fs::read(store.file("results.json")).ok();
        stored.results = found.and_then(|text| serde_json::from_slice(&text).ok());

        for replica in 1..=stored.test.as_ref().map_or(0, |test| test.replicas) {
            let output = File::open(store.file(&format!("nodes/replica-{replica}.log")));
            stored.leaders.extend(output.into_iter().flat_map(terms_as_leader).map(|term| (term, replica)));
        }
        Ok(stored)
    }

    fn take(&mut self, lines: &[Line]) {
        self.until = lines.last().map_or(0, |line| line.time);
        for line in lines {
            match line.process {
                Process::Client(process) if line.kind == Kind::Info => {
                    self.gave_up.insert(process.to_string(), line.time);
                }
                Process::Client(_) => {}
                Process::Nemesis(_) => {
                    self.remarks.push(Remark { time: line.time, f: line.f.clone(), value: line.value.clone() });
                }
            }
        }
        match history::ops(lines) {
            Ok(ops) => self.ops = ops,
            Err(error) => self.unread.push(format!("the calls: {error:#}")),
        }
    }

    /// Returns the findings with the given verdict. Specific guarantees come first, because they tell a reader more
    /// than the general checkers.
    pub(super) fn findings(&self, validity: Validity) -> Vec<&Finding> {
        let all = self.results.iter().flat_map(|results| &results.findings);
        let mut found: Vec<&Finding> = all.filter(|finding| finding.validity == validity).collect();
        found.sort_by_key(|finding| ["witness", "wgl", "coverage"].contains(&finding.checker.as_str()));
        found
    }

    /// Returns the time at which a call ended for its client, or `None` if the harness died first.
    pub(super) fn ended(&self, op: &Op) -> Option<u64> {
        op.returned_at.or_else(|| self.gave_up.get(&op.process).copied())
    }
}

/// Classifies the result of a call.
pub(super) fn call_end(op: &Op) -> CallEnd {
    match op.answer {
        Answer::Ok { .. } if op.writes() => CallEnd::Changed,
        Answer::Ok { .. } => CallEnd::Read,
        Answer::Refused { .. } => CallEnd::Refused,
        Answer::Absent { .. } => CallEnd::Fail,
        Answer::Unknown { .. } => CallEnd::Info,
    }
}

/// Returns `true` for an acquire that may wait for a worker, whose latency says nothing about the registry's speed.
pub(super) fn waits(op: &Op) -> bool {
    matches!(op.call, Call::Acquire { wait_ms: 1.., .. })
}

/// Returns the last component of a directory's absolute path.
fn name(directory: &Path) -> String {
    let whole = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    whole.file_name().map_or_else(|| "run".into(), |name| name.to_string_lossy().into_owned())
}

/// Reads a history up to the first malformed line, which a harness that died may have left.
fn history(path: &Path) -> Result<Vec<Line>> {
    let text = BufReader::new(File::open(path)?);
    let mut lines = Vec::new();
    for line in text.lines() {
        match serde_json::from_str(&line?) {
            Ok(line) => lines.push(line),
            Err(_) => break,
        }
    }
    Ok(lines)
}

/// Returns the path of the largest replica log. The checkers report any disagreement between the logs.
fn longest_log(directory: &Path, replicas: u64) -> Option<PathBuf> {
    let paths = (1..=replicas).map(|replica| directory.join(format!("log-{replica}.jsonl")));
    let found = paths.filter_map(|path| Some((std::fs::metadata(&path).ok()?.len(), path)));
    found.max_by_key(|(length, _)| *length).map(|(_, path)| path)
}

/// Returns the terms in which a replica became leader, according to its log output.
fn terms_as_leader(output: File) -> Vec<u64> {
    let lines = BufReader::new(output).split(b'\n').map_while(Result::ok);
    let terms = lines.filter_map(|line| {
        let line = std::str::from_utf8(&line).ok()?;
        let (_, output) = line.split_once("leadership changed ").filter(|(_, output)| output.contains("leads=true"))?;
        output.split_once("term=")?.1.split(' ').next()?.parse().ok()
    });
    terms.collect()
}

/// The fields of a log entry that the report needs. The commands, which are the largest part, are skipped.
#[derive(Deserialize)]
struct Entry {
    #[serde(default)]
    revision: Value,
    #[serde(default)]
    term: Value,
    #[serde(default)]
    events: Vec<Value>,
}

type Log = (Vec<Event>, Vec<(u64, u64)>);

fn log(path: &Path) -> Result<Log> {
    let (mut events, mut terms): Log = Default::default();
    for line in BufReader::new(File::open(path)?).lines() {
        let Ok(entry) = serde_json::from_str::<Entry>(&line?) else { break };
        let number = |value: &Value| value.as_str().and_then(|text| text.parse().ok()).or(value.as_u64());
        if let (Some(revision), Some(term)) = (number(&entry.revision), number(&entry.term))
            && terms.last().is_none_or(|(_, last)| *last < term)
        {
            terms.push((revision, term));
        }
        events.extend(entry.events.iter().map(replica_log::event_from));
    }
    events.sort_by_key(Event::position);
    events.dedup_by_key(|event| event.position());
    replica_log::name_waiters(&mut replica_log::JobsByWaiter::new(), events.iter_mut());
    Ok((events, terms))
}
