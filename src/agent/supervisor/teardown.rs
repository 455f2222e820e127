//! Records that a command has been asked to end, so that its processes get one signal and one grace period.
//!
//! Whoever sends the first signal writes the record before it: the supervisor for a client's signal or a timeout, and
//! the agent when the lease ends. Both then wait until the participants are gone or the grace period is over.

use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::os::process::{Id, Process};
use crate::os::{process, record};

pub(super) const TEARDOWN_FILE: &str = "teardown.json";

/// How long after the grace period a client may take to return the worker. A job that runs for longer than that has
/// only handled the client's signal, and is signaled again when its lease ends.
const RETURN_ALLOWANCE: Duration = Duration::from_secs(5);

/// The grace period of a command, and the processes that its signal has and has not reached.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Teardown {
    recipients: Vec<Id>,
    #[serde(default)]
    unsignaled: Vec<Id>,
    /// The end of the grace period, on the host's monotonic clock.
    deadline: Duration,
}

impl Teardown {
    /// Begins a teardown for the command whose records are in `directory`, or joins one that is in its grace period.
    /// `is_reached` says which of the command's `processes` are about to be signaled.
    pub(crate) fn begin(
        directory: &Path,
        processes: &[Process],
        grace: Duration,
        is_reached: impl Fn(&Process) -> bool,
    ) -> Self {
        let earlier = Self::read(directory).filter(|earlier| !earlier.time_left().is_zero());
        let mut recipients = earlier.as_ref().map(|earlier| earlier.participants(processes)).unwrap_or_default();
        recipients.extend(processes.iter().filter(|it| is_reached(it)).map(|it| it.id));
        let unsignaled = processes.iter().map(|it| it.id).filter(|id| !recipients.contains(id)).collect();
        Self { recipients, unsignaled, deadline: earlier.map_or_else(|| now() + grace, |earlier| earlier.deadline) }
    }

    /// Saves the record. If that fails, as on a full disk, the processes may be signaled again.
    pub(crate) fn save(&self, directory: &Path) {
        let _ = record::write_unsynced(&directory.join(TEARDOWN_FILE), self);
    }

    /// Returns the current teardown of the command whose records are in `directory`, if there is one.
    pub(crate) fn read(directory: &Path) -> Option<Self> {
        let file = Some(directory.join(TEARDOWN_FILE)).filter(|file| file.is_file())?;
        let teardown: Self = record::read(&file).ok()??;
        (now().saturating_sub(teardown.deadline) < RETURN_ALLOWANCE).then_some(teardown)
    }

    /// Returns what remains of the grace period.
    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_sub(now())
    }

    /// Returns all of a command's `processes`, except those that the signal has missed and what they have started.
    pub(crate) fn participants(&self, processes: &[Process]) -> Vec<Id> {
        let others: Vec<_> = processes.iter().filter(|it| !self.recipients.contains(&it.id)).cloned().collect();
        let mut missed = process::descendants(&others, &self.unsignaled);
        missed.extend(&self.unsignaled);
        processes.iter().map(|it| it.id).filter(|id| !missed.contains(id)).collect()
    }
}

fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}
