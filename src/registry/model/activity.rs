//! The record that a pool keeps of jobs and workers that have left it.
//!
//! A pool without workers and without a queue may be idle on purpose, or may be failing every job. This record lets the
//! pool's verdict tell the two apart. No command's result depends on it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::PoolId;
use crate::model::plan::Evidence;
use crate::model::worker::RetiredReason;
use crate::scheduling::selector::Selector;
use crate::store::extensions::{Extensions, extension_fields};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// How long a job that was turned away counts against its pool. It bridges the gaps between occasional jobs, and is
/// too short for a single job to fire the alert about a small pool.
const TURNED_AWAY_REPORTED_FOR: Millis = Millis::mins(15);

/// A pool's record of past jobs and workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolActivity {
    /// The latest series of jobs whose wait expired while no matching worker was free.
    pub(crate) turned_away: Option<TurnedAway>,
    /// The reason and time of the most recent retirement that left the pool without workers.
    pub(crate) emptied: Option<(RetiredReason, LogTime)>,
    /// Whether the last working worker failed its checks, and none has passed since.
    pub(crate) is_failing: bool,
    pub(crate) ended_jobs: JobTotals,
    pub(crate) extensions: Extensions<PoolActivityExtensions>,
}

extension_fields! {
    /// The fields that a pool's record of activity has gained.
    #[allow(unreachable_pub, reason = "the macro declares a public type")]
    PoolActivityExtensions {
        /// The latest processes that a cleaning found but did not wait for.
        1 => outside_processes: Option<OutsideProcesses>,
    }
}

/// Processes that still used a worker's `cleaning.folders` when its cleaning was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutsideProcesses {
    /// The name of the worker.
    pub(crate) worker: Arc<str>,
    /// The agent's description of the processes.
    pub(crate) evidence: Evidence,
    pub(crate) at: LogTime,
}

/// A series of jobs that gave up waiting for a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TurnedAway {
    pub(crate) jobs: u64,
    /// The time at which the first job began to wait.
    pub(crate) first: LogTime,
    /// The time at which the last job gave up.
    pub(crate) last: LogTime,
    /// The workers that the last job asked for.
    pub(crate) selector: Arc<Selector>,
}

/// The number of a pool's jobs that have ended in each [way](crate::job::JobEnd).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTotals {
    /// The jobs whose holder reported no failure.
    pub succeeded: u64,
    /// The jobs whose holder reported a failure.
    pub failed: u64,
    /// The jobs that were stopped, preempted or cancelled.
    pub stopped: u64,
    /// The jobs whose host restarted or stopped responding.
    pub lost: u64,
    /// The jobs whose lease expired.
    pub expired: u64,
}

impl PoolActivity {
    /// Returns the jobs that were turned away, or `None` if the last of them no longer counts.
    pub(crate) fn recently_turned_away(&self, now: LogTime) -> Option<&TurnedAway> {
        self.turned_away.as_ref().filter(|series| now < series.last + TURNED_AWAY_REPORTED_FOR)
    }
}

impl State {
    /// Returns how a pool's jobs have ended since the cluster reached feature level 7.
    pub fn job_totals(&self, pool: &PoolId) -> JobTotals {
        self.activity.get(pool).map(|activity| activity.ended_jobs).unwrap_or_default()
    }
}
