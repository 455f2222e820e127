//! The state that all clients of a run share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;

use super::hosts::Hosts;
use crate::history::observations::Details;
use crate::history::{FAILED_CALL, Recorder};
use crate::plan::scenarios::Scenario;
use crate::plan::scripts::Script;

/// The pause between two actions of a throttled client.
const THROTTLED_PAUSE: Duration = Duration::from_secs(15);
/// How often a throttled client checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The state shared by all simulated clients.
pub(crate) struct Load {
    /// The recorder for the call history.
    pub(crate) recorder: Arc<Recorder>,
    /// The recorder for response details that the history does not hold.
    pub(crate) details: Details,
    /// Set to `true` to make the clients stop.
    pub(crate) over: AtomicBool,
    /// Set to `true` while the run waits for the remaining scenarios and scripts. The other clients then leave them the
    /// CPU.
    pub(crate) throttled: AtomicBool,
    /// The next process number.
    pub(crate) processes: AtomicU64,
    /// The next job number.
    pub(crate) jobs: AtomicU64,
    /// The full resource names of the workers.
    pub(crate) workers: Vec<String>,
    /// The workers' simulated hosts.
    pub(crate) hosts: Hosts,
    /// The longest pause between two calls of one client.
    pub(crate) pause: Duration,
    /// Whether the run consists only of planned maintenance, during which no call of a retrying client may fail.
    pub(crate) planned: bool,
    /// Whether clients return workers by job. That needs the current feature level, and its checker needs a single log.
    pub(crate) returns_by_job: bool,
    /// The time at which the clients started.
    pub(crate) began: Instant,
    /// The progress of the health scenarios.
    pub(crate) scenarios: ScenarioProgress,
    /// The progress of the lifecycle scripts.
    pub(crate) scripts: ScriptProgress,
}

impl Load {
    /// Returns `true` while the clients are throttled and have not been told to stop.
    pub(super) fn is_throttled(&self) -> bool {
        self.throttled.load(Ordering::Relaxed) && !self.over.load(Ordering::Relaxed)
    }

    /// Sleeps while the clients are throttled, for at most [`THROTTLED_PAUSE`].
    pub(super) async fn pause_if_throttled(&self) {
        let began = Instant::now();
        while self.is_throttled() && began.elapsed() < THROTTLED_PAUSE {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records a retrying client's failed call if this run does not allow failures.
    pub(super) fn record_failure(&self, f: &str, reason: &str) -> Result<()> {
        if self.planned { self.recorder.nemesis(FAILED_CALL, json!({ "call": f, "reason": reason })) } else { Ok(()) }
    }
}

/// Tells the scenarios when to work, and remembers which of them have completed a round.
#[derive(Debug, Default)]
pub(crate) struct ScenarioProgress {
    active: AtomicBool,
    pub(super) completed: Mutex<BTreeSet<Scenario>>,
}

impl ScenarioProgress {
    /// Starts or stops the scenarios. A scenario repairs its defect when it stops.
    pub(crate) fn set_active(&self, active: bool) {
        self.active.store(active, Ordering::Relaxed);
    }

    pub(super) fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed)
    }

    pub(super) fn has_completed(&self, scenario: Scenario) -> bool {
        self.completed.lock().unwrap_or_else(PoisonError::into_inner).contains(&scenario)
    }
}

/// The progress of the clients that run scripts.
#[derive(Debug, Default)]
pub(crate) struct ScriptProgress {
    /// The number of scripts that have been started or skipped.
    pub(super) turns: AtomicUsize,
    /// The scripts that have passed or found a violation.
    pub(super) completed: Mutex<BTreeSet<Script>>,
}

impl ScriptProgress {
    /// Returns `true` once every script has been completed.
    pub(crate) fn is_complete(&self) -> bool {
        Script::all().all(|script| self.has_completed(script))
    }

    pub(super) fn has_completed(&self, script: Script) -> bool {
        self.completed.lock().unwrap_or_else(PoisonError::into_inner).contains(&script)
    }
}
