//! The fields that a worker has gained since release 0.4.0.
//!
//! In memory they share the box of the rarely set fields, so that a free worker does not grow. In the worker's row they
//! follow all released fields.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{AwaitedProcesses, MaintenanceReason, Obligation, PendingMove, Worker};
use crate::id::{JobId, PoolId, Token, WorkerId};
use crate::model::lease::{Declaration, EnteredJob};
use crate::model::plan::Evidence;
use crate::model::recent_jobs::RecentJobs;
use crate::scheduling::selector::Labels;
use crate::store::extensions::{Extensions, extension_fields};
use crate::time::LogTime;

extension_fields! {
    /// The fields that [`Worker`] has gained.
    WorkerExtensions {
        /// The epoch and ID of the last job, until a full cleaning has been accepted.
        1 => uncleaned_job: Option<(Token, JobId)>,
        /// At feature level 7, the operator actions that are still in effect, oldest first. The last one becomes the
        /// pending move whenever the worker is cleaned.
        2 => orders: Vec<PendingMove>,
        /// The latest declaration that a return made, with the epoch of its lease.
        3 => last_declaration: Option<(Token, Declaration)>,
        /// The name of the resource that a lease-only worker stands for.
        4 => resource: Option<Arc<str>>,
        /// The resource of the last ended lease, if the worker has given it up since.
        5 => former_resource: Option<Arc<str>>,
        /// The time until which the worker's agent, which lost contact during a cleaning, may continue that cleaning.
        6 => cleaning_until: Option<LogTime>,
        /// The pool that the agent's settings name, if it is not the worker's pool.
        7 => configured_pool: Option<PoolId>,
        /// The worker that appears to have taken over the unnamed resource of the last ended lease.
        8 => renamed_to: Option<WorkerId>,
        /// The time of the first failed cleaning since one last passed. It is recorded only on managed hosts.
        9 => failing_since: Option<LogTime>,
        /// Whether the last lease ended without its job having started.
        10 => last_job_did_not_start: bool,
        /// The reasons why the worker must not be offered, in the order in which they were added.
        11 => obligations: Vec<Obligation>,
        /// The epoch of the last ended lease, and the leader's wall-clock time at its grant in Unix milliseconds. It is
        /// kept until a full cleaning has been accepted. Feature level 8 records it only with `cleaning.folders`.
        12 => lease_start: Option<(Token, u64)>,
        /// The commands that have entered the current lease from the worker's host.
        13 => entered: Option<EnteredJob>,
        /// The processes that kept the last cleaning run from emptying the worker's directories.
        14 => awaited_processes: Option<AwaitedProcesses>,
        /// The IDs of the jobs that have ended most recently.
        15 => recent_jobs: RecentJobs,
        /// The labels of a job that has lost its lease, and still counts toward its pool's limits during the cleaning.
        16 => stopping_job: Option<Arc<Labels>>,
        /// Whether a full cleaning must pass before the worker is offered, because an operator has had the worker or
        /// its last cleaning became outdated during a health check.
        17 => owes_cleaning: bool,
        /// Whether the latest cleaning only repeats the health check, and has not passed.
        18 => only_checks: bool,
        /// Why the worker's host could not build the pool's root, according to the last cleaning that checked.
        19 => root_failure: Option<Evidence>,
    }
}

impl Worker {
    /// Returns the leader's wall-clock time at the grant of the lease that the worker owes a cleaning for, in Unix
    /// milliseconds, or `None` if it was not recorded.
    pub fn uncleaned_lease_start(&self) -> Option<u64> {
        let (epoch, wall_ms) = self.extensions().lease_start?;
        self.uncleaned_job().is_some_and(|(uncleaned, _)| uncleaned == epoch).then_some(wall_ms)
    }

    /// Returns the processes that keep the worker's directories from being emptied, if its last cleaning run found any.
    pub fn awaited_processes(&self) -> Option<&AwaitedProcesses> {
        self.extensions().awaited_processes.as_ref()
    }

    /// Returns `true` if Maintenance for `reason` only continues the wait for outside processes, and so is no failure.
    pub(crate) fn awaits_processes_for(&self, reason: &MaintenanceReason) -> bool {
        *reason == MaintenanceReason::LeftoverProcesses && self.awaited_processes().is_some()
    }

    /// Returns `true` if the lease with this epoch has been returned, but waits for its entered job to exit.
    pub fn has_deferred_return(&self, epoch: Token) -> bool {
        self.lease().is_some_and(|lease| lease.epoch == epoch)
            && self.extensions().entered.as_ref().is_some_and(|job| job.deferred.is_some())
    }

    pub(crate) fn extensions(&self) -> &Extensions<WorkerExtensions> {
        static EMPTY: Extensions<WorkerExtensions> = Extensions::EMPTY;
        self.rare.as_ref().map_or(&EMPTY, |rare| &rare.extensions)
    }

    /// Applies `change` to the worker's extensions and returns its result.
    pub(crate) fn edit_extensions<R>(&mut self, change: impl FnOnce(&mut WorkerExtensions) -> R) -> R {
        self.edit_rare_fields(|rare| rare.extensions.edit(change))
    }
}

// `with = "Worker"` names the functions that `#[serde(remote = "Self")]` derives for the released fields.
impl Serialize for Worker {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Row<'a>(#[serde(with = "Worker")] &'a Worker, &'a Extensions<WorkerExtensions>);

        Row(self, self.extensions()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Worker {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Row(#[serde(with = "Worker")] Worker, Extensions<WorkerExtensions>);

        let Row(mut worker, extensions) = Row::deserialize(deserializer)?;
        if !extensions.is_empty() {
            worker.edit_rare_fields(|rare| rare.extensions = extensions);
        }
        Ok(worker)
    }
}
