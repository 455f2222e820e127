//! The records of the holders that a lease-only worker must wait for before it is cleaned. `apply/handover.rs` has the
//! rule.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{JobId, Token, WorkerId};
use crate::time::LogTime;

/// A holder that has lost its lease of a lease-only worker, and may still be using the resource that the worker stands
/// for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerHolder {
    /// The epoch of the lease whose return ends the wait early. It is `None` if the holder is not known.
    pub(crate) epoch: Option<Token>,
    /// The time by which the holder must have stopped.
    pub(crate) stops_by: LogTime,
}

/// The resources in use that an agent may have moved to other workers, when its list of workers changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MovedResources {
    /// The time by which the holder of each resource must have stopped, by its epoch. `None` stands for unknown
    /// holders.
    pub(crate) holders: BTreeMap<Option<Token>, LogTime>,
    /// The workers that may now stand for one of the resources. Each waits for all of the holders.
    pub(crate) successors: BTreeSet<WorkerId>,
    /// The workers that the agent's latest session left out. They count as new when they are listed again.
    pub(crate) omitted: BTreeSet<WorkerId>,
}

impl MovedResources {
    /// Adds a holder, or extends its time.
    pub(crate) fn add_holder(&mut self, holder: FormerHolder) {
        let stops_by = self.holders.entry(holder.epoch).or_default();
        *stops_by = holder.stops_by.max(*stops_by);
    }

    /// Forgets the holders whose time has passed, and the successors if no holder remains.
    pub(crate) fn forget_stopped_holders(&mut self, now: LogTime) {
        self.holders.retain(|_, stops_by| *stops_by > now);
        if self.holders.is_empty() {
            self.successors.clear();
        }
    }
}

/// The wait of a lease-only worker for its former holders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    /// The time at which the wait ends by itself.
    pub deadline: LogTime,
    /// The job and epoch of the worker's last lease, if the worker waits for that lease's holder.
    pub lease: Option<(JobId, Token)>,
}
