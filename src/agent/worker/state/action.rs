//! The actions that a worker's state machine requests, and its verdicts on requests to start jobs. `worker::task`
//! performs the actions.

use std::sync::Arc;

use remuda_wire::v1;

use super::Millis;
use super::assignment::{AssignedLease, CleaningRun};
use super::facts::Facts;

/// An action that the state machine requests. Actions must be performed in the order returned.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Write the worker's persistent state and sync it to disk before performing the next action.
    Persist(Facts),
    /// Send [`Input::TimerFired`](super::Input::TimerFired) at this time. This replaces any earlier timer.
    SetTimer(Millis),
    /// Wait until the limit on concurrent cleaning runs allows another one, then send
    /// [`Input::SlotGranted`](super::Input::SlotGranted).
    Queue {
        /// The fencing token of the cleaning run.
        run: u64,
    },
    /// Stop waiting for permission to start a cleaning run.
    Dequeue {
        /// The fencing token of the cleaning run.
        run: u64,
    },
    /// Perform the cleaning run, then send [`Input::RunEnded`](super::Input::RunEnded).
    Start(CleaningRun),
    /// Cancel the cleaning run. [`Input::RunEnded`](super::Input::RunEnded) must still be sent when it has stopped.
    Cancel {
        /// The fencing token of the cleaning run.
        run: u64,
    },
    /// Report the cleaning run until there is a response, then send
    /// [`Input::ReportAnswered`](super::Input::ReportAnswered).
    Report {
        /// The session in which the run was assigned.
        session: u64,
        /// The fencing token of the cleaning run.
        run: u64,
        /// The receipt that reports the results of the cleaning run.
        receipt: Arc<v1::CleaningReceipt>,
    },
    /// Stop retrying the report of a cleaning run.
    DropReport {
        /// The fencing token of the cleaning run.
        run: u64,
    },
    /// Allow the holder of this lease to run commands and attach to them. Repeated whenever the lease changes.
    OpenLease(AssignedLease),
    /// Reject any further commands, input and signals under this lease, which has ended.
    CloseLease {
        /// The lease's epoch.
        epoch: u64,
    },
    /// Respond to an [`Input::JobRequested`](super::Input::JobRequested) or
    /// [`Input::ExecutionRequested`](super::Input::ExecutionRequested).
    Job {
        /// The lease's epoch.
        epoch: u64,
        /// Whether the command may start.
        verdict: JobVerdict,
    },
}

/// The state machine's decision on a request to start a lease's main job or an additional command with an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobVerdict {
    /// The job has been recorded and may start.
    Admitted,
    /// The same job was already allowed to start, possibly before a reboot. The caller must look for the existing job
    /// and never start it twice.
    ///
    /// For a named execution, this means that some were admitted during this boot. The lease's directory shows whether
    /// this one was.
    Begun,
    /// A different main job was already started under this lease, and a lease can have only one.
    Another,
    /// The job under this lease is known to have been lost.
    Interrupted,
    /// The lease has ended, because the worker has since had a lease or cleaning run with a higher fencing token.
    Stale {
        /// The highest fencing token seen for the worker.
        seen: u64,
    },
    /// The agent has not seen the lease yet, or the previous cleaning run has not ended.
    NotYet,
}
