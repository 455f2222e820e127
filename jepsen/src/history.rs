//! Records what happens during a run, and reads it back for the checkers and the report.
//!
//! A run's files are in its [`store`]. This module writes the main one, the history of calls in Jepsen's format. The
//! others hold each [`replica_log`], the clients' further [`observations`], and [`records`] of hosts, jobs and members.
//!
//! Each call has two lines: `invoke`, followed by `ok` (it took effect), `fail` (it never will) or `info` (unknown). A
//! process whose call ended with `info` makes no more calls, and its client continues under a new process number.
//! Faults are recorded as `info` lines of the process `nemesis`.
//!
//! ```text
//!   calls ──> Recorder ──> history.jsonl ──> read ──> Vec<Line> ──> ops: Vec<Op>   input to the checkers
//!                                                         └──────> edn.rs          export for external tools
//! ```
//!
//! Lines are written as events happen, so that a harness that dies still leaves a partial history.
//!
//! # Invariants
//! * Indexes increase by one, timestamps never decrease, and a process has at most one call in flight.

pub(crate) mod edn;
pub(crate) mod observations;
mod pairs;
pub(crate) mod records;
pub(crate) mod replica_log;
pub(crate) mod store;

use std::fs::File;
use std::io::{BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result};
use remuda_tests::guarantees::history::{Answer, Call};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use pairs::{name, ops};

/// The history operation that records a failed call during planned maintenance.
pub(crate) const FAILED_CALL: &str = "failed-call";
/// The name prefix of the jobs whose leases the client library renews for a long time.
pub(crate) const KEEPER_JOB_PREFIX: &str = "kept-";

/// The type of a history line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// The call started.
    Invoke,
    /// The call took effect.
    Ok,
    /// The call did not take effect and never will.
    Fail,
    /// The call's outcome is unknown. The nemesis uses this type for all of its lines.
    Info,
}

/// The process that a history line belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Process {
    /// A client's process number, which is retired when one of its calls ends with `info`.
    Client(u64),
    /// The nemesis, which injects the faults.
    Nemesis(NemesisName),
}

/// The process name of the nemesis. All other processes are numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NemesisName {
    /// Serialized as `nemesis`, as in Jepsen.
    Nemesis,
}

/// One line of `history.jsonl`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) struct Line {
    /// The line's position in the history, starting at zero.
    pub(crate) index: u64,
    /// The time since the start of the run, in nanoseconds on a monotonic clock.
    pub(crate) time: u64,
    /// Whether the line starts a call, or how it ends one.
    #[serde(rename = "type")]
    pub(crate) kind: Kind,
    /// The process that made the call.
    pub(crate) process: Process,
    /// The name of the operation, such as `acquire`, `renew` or `kill-leader`.
    pub(crate) f: String,
    /// The call's arguments or its result.
    pub(crate) value: Value,
    /// The id of the replica that responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<u64>,
    /// The revision in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rev: Option<u64>,
    /// The request's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) request_id: Option<String>,
    /// The log time after which the request may no longer be executed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) not_after: Option<u64>,
    /// The attempt number of the request. Omitted for the first attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attempt: Option<u32>,
    /// The reason code of a `fail` or `info` result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Whether a `fail` result was decided by the replicated log. If not, the request never reached the log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) refused: bool,
    /// The newer token or session that caused a refusal, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) superseded_by: Option<u64>,
}

/// Request metadata that is recorded with an invocation.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestInfo {
    /// The request id, if the caller chose one.
    pub(crate) request_id: Option<String>,
    /// The log time after which the request may no longer be executed.
    pub(crate) not_after: Option<u64>,
    /// The attempt number, starting at 1. Zero also means the first attempt.
    pub(crate) attempt: u32,
}

/// Appends lines to the history. It is shared by all clients and the nemesis.
pub(crate) struct Recorder {
    began: Instant,
    out: Mutex<HistoryFile>,
}

struct HistoryFile {
    file: BufWriter<File>,
    index: u64,
    progress: Progress,
}

/// Counts of the clients' activity so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    /// The number of calls started.
    pub(crate) calls: u64,
    /// The number of acknowledged changes.
    pub(crate) changes: u64,
}

impl Recorder {
    /// Creates an empty history at `path` and starts its clock.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self {
            began: Instant::now(),
            out: Mutex::new(HistoryFile { file: BufWriter::new(file), index: 0, progress: Progress::default() }),
        })
    }

    /// Returns the nanoseconds since the history started.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).expect("the run's duration in nanoseconds fits in a u64")
    }

    /// Records the start of a client's call.
    pub(crate) fn invoke(&self, process: u64, call: &Call, request: &RequestInfo) -> Result<()> {
        let line = pairs::invocation(Process::Client(process), call, request);
        self.write(line)
    }

    /// Records the result of a client's call, which came from the library's attempt number `attempt`.
    pub(crate) fn complete(&self, process: u64, call: &Call, node: u64, answer: &Answer, attempt: u32) -> Result<()> {
        let line = pairs::completion(Process::Client(process), call, node, answer);
        self.write(Line { attempt: (attempt > 1).then_some(attempt), ..line })
    }

    /// Records a line for the nemesis.
    pub(crate) fn nemesis(&self, f: &str, value: Value) -> Result<()> {
        let process = Process::Nemesis(NemesisName::Nemesis);
        self.write(Line { value, ..pairs::blank(process, Kind::Info, f) })
    }

    /// Returns how many calls and changes have been recorded so far.
    pub(crate) fn progress(&self) -> Progress {
        self.out.lock().unwrap_or_else(PoisonError::into_inner).progress
    }

    /// Flushes all recorded lines to the file.
    pub(crate) fn flush(&self) -> Result<()> {
        let mut out = self.out.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(out.file.flush()?)
    }

    /// Appends a line. The clock is read under the lock, so timestamps never decrease within the file.
    fn write(&self, line: Line) -> Result<()> {
        let mut out = self.out.lock().unwrap_or_else(PoisonError::into_inner);
        let line = Line { index: out.index, time: self.now(), ..line };
        out.index += 1;
        out.progress.calls += u64::from(line.kind == Kind::Invoke);
        out.progress.changes += u64::from(line.kind == Kind::Ok && line.f != "read");
        serde_json::to_writer(&mut out.file, &line)?;
        Ok(out.file.write_all(b"\n")?)
    }
}

/// Reads a stored history.
pub(crate) fn read(path: &Path) -> Result<Vec<Line>> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut lines = Vec::new();
    for (number, text) in BufReader::new(file).lines().enumerate() {
        let text = text?;
        let line: Line = serde_json::from_str(&text).with_context(|| format!("{}:{}", path.display(), number + 1))?;
        lines.push(line);
    }
    Ok(lines)
}
