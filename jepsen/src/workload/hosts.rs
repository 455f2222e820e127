//! Simulates the workers' hosts as external resources that enforce fencing tokens.
//!
//! Each host remembers the highest token that it has seen and rejects lower ones. This suffices because a new holder
//! contacts the host as soon as it has the lease.
//!
//! The hosts also detect missed cleanups. The first request under a lease leaves a file in the worker's directory,
//! which the next lease must not find. A worker that is held for examination must still have its last job's file.
//!
//! ```text
//!   holder ── token 5 ──> host: accepts, leaves work-of-5     work.jsonl: worker, token, job, taken, found
//!   holder ── token 7 ──> host: 7 ≥ 5, accepts; records that work-of-5 is still there
//!   zombie ── token 5 ──> host: 5 < 7, rejects
//! ```
//!
//! The hosts only record what they see. The `resource` checker compares it with the log afterward.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result};

use crate::history::records::Work;

/// The name prefix of the marker file that a lease leaves. The token follows it.
const MARKER_PREFIX: &str = "work-of-";

/// The simulated hosts of all workers.
pub(crate) struct Hosts {
    inner: Mutex<Inner>,
}

struct Inner {
    hosts: HashMap<String, Host>,
    out: BufWriter<File>,
}

impl Inner {
    fn record(&mut self, work: &Work) -> Result<()> {
        serde_json::to_writer(&mut self.out, work)?;
        Ok(self.out.write_all(b"\n")?)
    }
}

/// The state of one simulated host.
#[derive(Default)]
struct Host {
    /// The highest token that the host has accepted.
    newest: u64,
    /// The directory in which the worker's jobs leave their marker files.
    directory: PathBuf,
}

impl Host {
    /// Returns the tokens whose marker files exist.
    fn marker_tokens(&self) -> io::Result<Vec<u64>> {
        let mut found = Vec::new();
        for entry in self.directory.read_dir()? {
            let name = entry?.file_name();
            found.extend(name.to_str().and_then(|name| name.strip_prefix(MARKER_PREFIX)?.parse::<u64>().ok()));
        }
        Ok(found)
    }

    /// Handles the first request of a lease: leaves its marker file, and returns the tokens of existing markers.
    fn begin(&mut self, token: u64) -> io::Result<Vec<u64>> {
        let found = self.marker_tokens()?;
        self.newest = token;
        std::fs::write(self.directory.join(format!("{MARKER_PREFIX}{token}")), "")?;
        Ok(found)
    }
}

impl Hosts {
    /// Creates a host for each pair of worker name and job directory. Requests are recorded in the file at `path`.
    pub(crate) fn create(path: &Path, directories: impl IntoIterator<Item = (String, PathBuf)>) -> Result<Self> {
        let out = BufWriter::new(File::create(path)?);
        let hosts = directories
            .into_iter()
            .map(|(worker, directory)| (worker, Host { directory, ..Host::default() }))
            .collect();
        Ok(Self { inner: Mutex::new(Inner { hosts, out }) })
    }

    /// Presents a token to a worker's host, and returns `true` if the host accepts it.
    pub(crate) fn work(&self, worker: String, token: u64, job: &str) -> Result<bool> {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let host = inner.hosts.get_mut(&worker).with_context(|| format!("{worker} has no host"))?;
        let taken = token >= host.newest;
        let found = if token > host.newest { host.begin(token)? } else { Vec::new() };
        inner.record(&Work { worker, token, job: job.to_owned(), taken, found, examined: false })?;
        Ok(taken)
    }

    /// Lists the marker files on a held worker. Returns `None` unless `token` is the newest one that the host has seen.
    pub(crate) fn examine(&self, worker: &str, token: u64) -> Result<Option<Work>> {
        let inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let host = inner.hosts.get(worker).with_context(|| format!("{worker} has no host"))?;
        if host.newest != token {
            return Ok(None);
        }
        let found = host.marker_tokens()?;
        let worker = worker.to_owned();
        let job = String::new();
        Ok(Some(Work { worker, token, job, taken: true, found, examined: true }))
    }

    /// Appends a record to the file.
    pub(crate) fn record(&self, work: &Work) -> Result<()> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).record(work)
    }

    /// Flushes all records to the file.
    pub(crate) fn flush(&self) -> Result<()> {
        Ok(self.inner.lock().unwrap_or_else(PoisonError::into_inner).out.flush()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_rejects_tokens_older_than_its_newest() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let directories = ["p/a", "p/b"].map(|worker| (worker.to_owned(), directory.path().join(&worker[2..])));
        directories.iter().for_each(|(_, directory)| std::fs::create_dir(directory).unwrap());
        let hosts = Hosts::create(file.path(), directories).unwrap();
        let requests = [("p/a", 5), ("p/b", 4), ("p/a", 7), ("p/a", 5), ("p/a", 7)];
        let taken = requests.map(|(worker, token)| hosts.work(worker.to_owned(), token, "j").unwrap());
        assert_eq!(taken, [true, true, true, false, true]);
        assert_eq!(hosts.examine("p/a", 5).unwrap(), None);
        hosts.record(&hosts.examine("p/a", 7).unwrap().unwrap()).unwrap();
        hosts.flush().unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap();
        let works: Vec<Work> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let work =
            |found| Work { worker: "p/a".into(), token: 7, job: "j".into(), taken: true, found, examined: false };
        assert_eq!((&works[2], &works[4]), (&work(vec![5]), &work(vec![])));
        assert!(works.len() == 6 && works[5].examined && works[5].found.contains(&7), "{:?}", works[5]);
    }
}
