//! The state that all clients of a run share.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::hosts::Hosts;
use crate::history::observations::Details;
use crate::history::{FAILED_CALL, Recorder};
use crate::plan::scenarios::Scenario;
use crate::plan::scripts::Script;

/// The state shared by all simulated clients.
pub(crate) struct Load {
    /// The recorder for the call history.
    pub(crate) recorder: Arc<Recorder>,
    /// The recorder for response details that the history does not hold.
    pub(crate) details: Details,
    /// Set to `true` to make the clients stop.
    pub(crate) over: AtomicBool,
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
    /// The time at which the clients started.
    pub(crate) began: std::time::Instant,
    /// The progress of the health scenarios.
    pub(crate) scenarios: ScenarioProgress,
    /// The progress of the lifecycle scripts.
    pub(crate) scripts: ScriptProgress,
}

impl Load {
    /// Records a retrying client's failed call if this run does not allow failures.
    pub(super) fn record_failure(&self, f: &str, reason: &str) -> Result<()> {
        if self.planned { self.recorder.nemesis(FAILED_CALL, json!({ "call": f, "reason": reason })) } else { Ok(()) }
    }
}

/// Tells the scenarios when to work, and tells a quick run whether each of them has done its part.
#[derive(Debug, Default)]
pub(crate) struct ScenarioProgress {
    active: AtomicBool,
    pub(super) completed: Mutex<BTreeSet<Scenario>>,
    declared: AtomicBool,
}

impl ScenarioProgress {
    /// Starts or stops the scenarios. A scenario repairs its defect when it stops.
    pub(crate) fn set_active(&self, active: bool) {
        self.active.store(active, Ordering::Relaxed);
    }

    /// Returns `true` once every scenario has completed a round and a worker was returned with `do_not_reuse`.
    ///
    /// A round counts whatever its outcome was, so that a bug does not prolong the run.
    pub(crate) fn is_complete(&self) -> bool {
        self.declared.load(Ordering::Relaxed) && Scenario::all().all(|scenario| self.has_completed(scenario))
    }

    /// Records that a return with `do_not_reuse` was accepted.
    pub(super) fn note_declaration(&self) {
        self.declared.store(true, Ordering::Relaxed);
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
