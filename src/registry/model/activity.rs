//! The record that a pool keeps of its past jobs, above all of those that failed to start.
//!
//! A job is *missed* if its wait expired for lack of workers, or if its worker's agent did not respond. The pool's
//! status follows from the recent misses. No command's result depends on this record.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::PoolId;
use crate::model::plan::Evidence;
use crate::model::worker::RetiredReason;
use crate::scheduling::selector::Selector;
use crate::store::extensions::{Extensions, extension_fields};
use crate::store::state::State;
use crate::time::{LogTime, Millis};

/// How long a missed job counts against its pool. It bridges the gaps between occasional jobs, and is too short for a
/// single job to fire the alert about a small pool.
const MISS_REPORTED_FOR: Millis = Millis::mins(15);

/// A pool's record of past jobs and workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolActivity {
    /// The latest series of jobs whose wait expired while too few matching workers were free.
    pub(crate) turned_away: Option<TurnedAway>,
    /// The reason and time of the most recent retirement that left the pool without workers. Only feature level 7
    /// writes it, and nothing depends on it.
    pub(crate) emptied: Option<(RetiredReason, LogTime)>,
    /// Whether the last working worker failed its checks, and none has passed since. This too is only stored
    /// for feature level 7.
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
        /// The latest series of jobs whose worker's agent did not respond.
        2 => unreachable: Option<UnreachableJobs>,
        /// The time at which the last job gave up waiting, if none of the workers that it could have had was in use.
        3 => turned_away_while_idle: Option<LogTime>,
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

/// A series of jobs that could not reach the agents of their workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnreachableJobs {
    pub(crate) jobs: u64,
    pub(crate) first: LogTime,
    pub(crate) last: LogTime,
    /// The host that the last job could not reach.
    pub(crate) host: Arc<str>,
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
        self.turned_away.as_ref().filter(|series| now < series.last + MISS_REPORTED_FOR)
    }

    /// Returns the jobs that could not reach their agents, or `None` if the last of them no longer counts.
    pub(crate) fn recently_unreachable(&self, now: LogTime) -> Option<&UnreachableJobs> {
        self.extensions.unreachable.as_ref().filter(|series| now < series.last + MISS_REPORTED_FOR)
    }
}

impl State {
    /// Returns how a pool's jobs have ended since the cluster reached feature level 7.
    pub fn job_totals(&self, pool: &PoolId) -> JobTotals {
        self.activity.get(pool).map(|activity| activity.ended_jobs).unwrap_or_default()
    }
}
