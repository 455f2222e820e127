//! The events that drive a worker's state machine.

use std::sync::Arc;

use remuda_wire::v1;

use super::Millis;
use super::assignment::Assignment;

/// An event for a worker's state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// A session that includes this worker was opened. This may be repeated for the same session.
    SessionOpened {
        /// The session's ID.
        session: u64,
        /// The log revision at which the session was opened.
        revision: u64,
    },
    /// The registry's stream of assignments delivered new work for this worker.
    Assigned {
        /// The ID of the agent session whose stream delivered the assignment.
        session: u64,
        /// The latest log revision that the stream of assignments has reached.
        revision: u64,
        /// The worker's assignment.
        assignment: Assignment,
    },
    /// An assignment has listed the reasons why the worker is out of service, or none.
    ObligationsListed {
        /// The ID of the agent session whose stream delivered the assignment.
        session: u64,
        /// The latest log revision that the stream of assignments has reached.
        revision: u64,
        /// The worker's obligations.
        obligations: Vec<v1::Obligation>,
    },
    /// The cluster has removed this agent, so no lease or cleaning run is valid any more.
    AgentRemoved,
    /// A timer requested by [`Action::SetTimer`](super::Action::SetTimer) has fired. Spurious timer inputs are
    /// harmless.
    TimerFired,
    /// The limit on concurrent cleaning runs allows this run to start.
    SlotGranted {
        /// The fencing token of the cleaning run.
        run: u64,
    },
    /// A cleaning run has ended, including all its deletions, hooks and probes.
    RunEnded {
        /// The fencing token of the cleaning run.
        run: u64,
        /// The receipt with the run's results, or `None` if it was cancelled or could not run.
        receipt: Option<Arc<v1::CleaningReceipt>>,
    },
    /// The registry has accepted or refused a report, so there is no point in resending it.
    ReportAnswered {
        /// The fencing token of the reported cleaning run.
        run: u64,
    },
    /// The registry has refused a cleaning report because the required delay before the run has not passed. The
    /// registry measures that delay with the clock of the replicated log, which pauses while the cluster has no leader.
    ReportTooEarly {
        /// The fencing token of the reported cleaning run.
        run: u64,
        /// The time that must still pass before the cleaning run may start.
        remaining: Millis,
    },
    /// The holder of a lease wants to start its main job.
    JobRequested {
        /// The lease's epoch.
        epoch: u64,
        /// The host's current boot ID.
        boot_id: String,
        /// A digest of the request.
        digest: String,
    },
    /// The holder of a lease wants to start an additional command with an ID.
    ExecutionRequested {
        /// The lease's epoch.
        epoch: u64,
        /// The host's current boot ID.
        boot_id: String,
    },
}
