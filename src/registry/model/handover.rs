//! The records of former lease holders that may still be using a worker's resource, and therefore delay its cleaning.
//! `apply/handover.rs` explains when they are created and removed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{JobId, Token, WorkerId};
use crate::time::LogTime;

/// A holder that has lost its lease of a lease-only worker, and may still be using the resource that the worker stands
/// for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerHolder {
    /// The epoch (fencing token) of the holder's ended lease, or `None` if the holder is not known. By giving the
    /// worker back with this epoch, the holder confirms that it has stopped, so cleaning can start early.
    pub(crate) epoch: Option<Token>,
    /// The time by which the holder must have stopped.
    pub(crate) stops_by: LogTime,
}

/// Tracks external resources, such as databases, that were in use when their agent changed its list of workers. A
/// different worker may now stand for such a resource, and must not be cleaned until the resource's user has stopped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MovedResources {
    /// The time by which each lease holder must have stopped using its resource, keyed by the epoch (fencing token) of
    /// its lease. The key `None` stands for unknown holders.
    pub(crate) holders: BTreeMap<Option<Token>, LogTime>,
    /// The workers that may now stand for an external resource that was leased through another worker. None of them is
    /// cleaned until all the clients in `holders` have stopped using their resources.
    pub(crate) successors: BTreeSet<WorkerId>,
    /// The workers that the agent no longer listed when it opened its latest session. If it lists them again, they are
    /// treated as new workers.
    pub(crate) omitted: BTreeSet<WorkerId>,
}

impl MovedResources {
    /// Records that cleaning must wait until `holder` has stopped using its leased resource. If the holder is already
    /// recorded, keeps the later of the two deadlines.
    pub(crate) fn add_holder(&mut self, holder: FormerHolder) {
        let stops_by = self.holders.entry(holder.epoch).or_default();
        *stops_by = holder.stops_by.max(*stops_by);
    }

    /// Removes the lease holders whose deadline for stopping has passed. If none remains, also clears the list of
    /// workers that were waiting for them.
    pub(crate) fn forget_stopped_holders(&mut self, now: LogTime) {
        self.holders.retain(|_, stops_by| *stops_by > now);
        if self.holders.is_empty() {
            self.successors.clear();
        }
    }
}

/// A delay of a worker's cleaning, which gives its former lease holders time to stop using it. Only workers that run no
/// commands need one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    /// The time at which cleaning may start even if no holder has confirmed that it stopped.
    pub deadline: LogTime,
    /// The job and epoch of the worker's last lease, if the worker waits for that lease's holder.
    pub lease: Option<(JobId, Token)>,
}
