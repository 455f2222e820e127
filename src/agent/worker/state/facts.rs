//! The per-worker state that must survive an agent crash. `worker::state_folder` stores it.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use remuda_wire::v1;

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
    /// The reasons why the worker is out of service, if it is. A restored cluster learns them from the agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obligations: Option<ObligationsFact>,
}

/// The obligations that a worker's latest assignment has listed.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ObligationsFact {
    /// The session in which the assignment arrived.
    pub session: u64,
    /// The obligations, each encoded as a `remuda.v1.Obligation` in Base64.
    pub encoded: Vec<String>,
}

impl ObligationsFact {
    /// Returns the record of the obligations that arrived in `session`, or `None` if there are none.
    pub(super) fn new(session: u64, obligations: &[v1::Obligation]) -> Option<Self> {
        let encoded: Vec<_> =
            obligations.iter().map(|obligation| BASE64_STANDARD.encode(obligation.encode_to_vec())).collect();
        (!encoded.is_empty()).then_some(Self { session, encoded })
    }

    /// Returns the obligations as they were received.
    pub(crate) fn decode(&self) -> Vec<v1::Obligation> {
        self.encoded
            .iter()
            .filter_map(|text| v1::Obligation::decode(&*BASE64_STANDARD.decode(text).ok()?).ok())
            .collect()
    }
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
