//! Records that a command's processes have been asked to end, so that they get no second signal or grace period.
//!
//! Whoever sends the first signal writes the record: the supervisor for a client's signal or a timeout, and the agent
//! when the lease ends. The record only matters while one of its recipients is alive.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::os::process::{Id, Process};
use crate::os::{process, record};

const TEARDOWN_FILE: &str = "teardown.json";

/// How long after the grace period a client may take to return the worker. A job that runs for longer than that has
/// only handled the client's signal, and is signaled again when its lease ends.
const RETURN_ALLOWANCE: Duration = Duration::from_secs(5);

/// The processes that have received a signal to end, and the end of their grace period.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Teardown {
    recipients: Vec<Id>,
    /// The processes that were already running when the teardown began, but did not receive its signal.
    #[serde(default)]
    unsignaled: Vec<Id>,
    /// The end of the grace period, on the host's monotonic clock.
    deadline: Duration,
    /// Whether all processes of the lease were signaled because it has ended.
    has_lease_ended: bool,
}

impl Teardown {
    /// Begins a teardown for the command whose records are in `directory`. If one is already in its grace period, the
    /// recipients join it.
    pub(crate) fn begin(directory: &Path, recipients: Vec<Id>, grace: Duration, has_lease_ended: bool) -> Self {
        let earlier = Self::in_progress(directory).filter(|earlier| !earlier.time_left().is_zero());
        let mut teardown = earlier.unwrap_or_else(|| Self {
            recipients: Vec::new(),
            unsignaled: Vec::new(),
            deadline: now() + grace,
            has_lease_ended,
        });
        teardown.recipients.extend(recipients);
        teardown.has_lease_ended |= has_lease_ended;
        teardown
    }

    /// Records that the first signal does not reach these processes, so that they still get SIGTERM later.
    pub(super) fn leave_out(&mut self, processes: impl Iterator<Item = Id>) {
        self.unsignaled.extend(processes);
    }

    /// Saves the record. If that fails, as on a full disk, the processes may be signaled again.
    pub(crate) fn save(&self, directory: &Path) {
        let _ = record::write_unsynced(&directory.join(TEARDOWN_FILE), self);
    }

    /// Returns the unfinished teardown of the command whose records are in `directory`, if there is one.
    pub(crate) fn in_progress(directory: &Path) -> Option<Self> {
        let file = Some(directory.join(TEARDOWN_FILE)).filter(|file| file.is_file())?;
        let teardown: Self = record::read(&file).ok()??;
        let is_current = teardown.has_lease_ended || now().saturating_sub(teardown.deadline) < RETURN_ALLOWANCE;
        (is_current && teardown.has_live_recipient()).then_some(teardown)
    }

    pub(super) fn has_live_recipient(&self) -> bool {
        self.recipients.iter().any(|id| process::is_alive(*id))
    }

    /// Returns what remains of the grace period.
    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_sub(now())
    }

    /// Returns those of a job's `processes` that must not be signaled: the recipients and what they have started since.
    pub(crate) fn participants(&self, processes: &[Process]) -> HashSet<Id> {
        if self.has_lease_ended {
            return processes.iter().map(|process| process.id).collect();
        }

        let unsignaled: Vec<_> = self.unsignaled.iter().copied().filter(|id| !self.recipients.contains(id)).collect();
        let mut left_out = process::descendants(processes, &unsignaled);
        left_out.extend(unsignaled);

        let started = process::descendants(processes, &self.recipients).into_iter().filter(|id| !left_out.contains(id));
        started.chain(self.recipients.iter().copied()).collect()
    }
}

fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}
