//! The per-worker state that must survive an agent crash. `worker::state_folder` stores it.

/// The persistent state of one worker. [`Action::Persist`](super::Action::Persist) writes it before anything acts on
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Facts {
    /// The highest fencing token of any lease or cleaning run seen for this worker.
    pub seen: u64,
    /// The fencing token of the latest cleaning run that ended with a receipt.
    pub finished: u64,
    /// The epoch of the most recent lease, or zero if a cleaning run has been assigned since.
    pub epoch: u64,
    /// The main job that was started under `epoch`, if any.
    pub job: Option<JobFact>,
    /// The record that additional commands with IDs were started under the lease `epoch`, if any were.
    #[serde(default)]
    pub executions: Option<ExecutionsFact>,
    /// The reason code with which the worker was retired, if it was. `LOST` (the agent stopped responding) is never
    /// stored. The next agent process may register the worker again only after `DEPARTED` (the agent retired it
    /// itself).
    pub retired: Option<String>,
}

/// The record of a lease's main job. It is written before the job's supervisor is started.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct JobFact {
    /// The lease's epoch.
    pub epoch: u64,
    /// The host's boot ID when the job was started.
    pub boot_id: String,
    /// A digest of the start request, used to recognize retries of the same request.
    #[serde(rename = "asked")]
    pub digest: String,
}

/// The record that additional commands with IDs were started under a lease. It is written before the first one starts.
///
/// The executions themselves are listed in the lease's directory, which cannot be trusted after a reboot.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ExecutionsFact {
    /// The lease's epoch.
    pub epoch: u64,
    /// The host's boot ID when the executions were started.
    pub boot_id: String,
}
