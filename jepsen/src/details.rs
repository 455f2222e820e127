//! Details: what calls ask for and what answers say beyond the few words that a history has for them.
//!
//! The promises' judges know only these few words, so that they mean the same everywhere. Whatever else somebody may rely on is
//! written down here, in a line each, and held against the log: see `checker/details.rs`.
//!
//! Never here: a judgment.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use remuda_tests::guarantees::history::Condition;
use serde::{Deserialize, Serialize};

use crate::scenario::Observation;

/// The values of the label `zone`. Every other worker is in each.
pub(crate) const ZONES: [&str; 2] = ["a", "b"];

/// The zone of a worker, by its number; `None` where it has none.
pub(crate) fn zone_of(worker: &str) -> Option<usize> {
    let number: usize = worker.rsplit_once("/w-")?.1.parse().ok()?;
    Some(number % ZONES.len())
}

/// What to ask for to get workers of a zone.
pub(crate) fn selector(zone: Option<usize>) -> String {
    zone.map(|zone| format!("zone={}", ZONES[zone])).unwrap_or_default()
}

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Detail {
    /// A job wants a worker of this zone, or any, and has this priority.
    Wanted { job: String, zone: Option<usize>, priority: u32 },
    /// Granted at this revision: the lease lasts until then in log time. `ttl`: for so long at least it was asked for, in
    /// milliseconds; zero where that is not to be compared.
    Granted { worker: String, epoch: u64, revision: u64, until: u64, ttl: u64 },
    /// Renewed at this revision: the lease lasts for so long from there on, in milliseconds.
    Renewed { worker: String, epoch: u64, revision: u64, lasts: u64 },
    /// An operator's order at this revision: the drain ends the lease then, in log time.
    Drained { worker: String, revision: u64, until: u64 },
    /// The same of a drain that was ordered to end the lease at once.
    DrainedNow { worker: String, revision: u64, until: u64 },
    /// The cancel of this job's acquire was answered at this revision.
    Cancelled { job: String, revision: u64 },
    /// A return was said to have ended at this revision, with its worker in this state.
    ReturnEnded { return_id: u64, revision: u64, state: Condition },
    /// Workers as a read showed them that was sent then, on the history's clock.
    Shown(Shown),
    /// This process calls under a guest's account.
    Guest { process: u64, account: String },
    /// An operator asked then to remove a guest's account, on the history's clock. Then it was said to be gone, at this revision.
    Removed { account: String, asked: u64, answered: Option<(u64, u64)> },
    /// The client of a health scenario made this observation.
    Observed(Observation),
}

/// What a read showed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shown {
    /// When it was sent.
    pub(crate) asked: u64,
    /// The revision of each of its pages.
    pub(crate) revisions: Vec<u64>,
    /// It was a list of the whole pool, or of one zone of it; else of the one worker that was asked for.
    pub(crate) list: bool,
    /// That zone.
    pub(crate) zone: Option<usize>,
    /// The workers.
    pub(crate) workers: Vec<ShownWorker>,
}

/// A worker, as far as its events say how it must be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShownWorker {
    /// Its name.
    pub(crate) name: String,
    /// Its state.
    pub(crate) state: Condition,
    /// Revision and log time at which it entered that state.
    pub(crate) entered: (u64, u64),
    /// Its newest token.
    pub(crate) token: u64,
    /// Its leases so far.
    pub(crate) uses: u64,
    /// It is out of the offer, or ordered to somewhere else.
    pub(crate) ordered: bool,
    /// The number of its latest return.
    pub(crate) last_return: u64,
    /// The lease: epoch, job, revision of the grant, and whether its job is gone.
    pub(crate) lease: Option<(u64, String, u64, bool)>,
    /// The open run and its attempt.
    pub(crate) run: Option<(u64, u32)>,
}

/// Writes them down.
pub(crate) struct Details {
    out: Mutex<File>,
}

impl Details {
    /// None yet; they go to `path`.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        Ok(Self { out: Mutex::new(File::create(path)?) })
    }

    /// One line at once: a harness that dies leaves whole ones, and none that the history has already built upon is missing.
    pub(crate) fn put(&self, detail: &Detail) -> Result<()> {
        let mut line = serde_json::to_vec(detail)?;
        line.push(b'\n');
        Ok(self.out.lock().unwrap_or_else(PoisonError::into_inner).write_all(&line)?)
    }
}
