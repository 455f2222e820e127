//! Stops a replica whose data is damaged or differs from the cluster's, before the replica serves or copies it.

use super::node::Node;
use super::view::StopReason;
use crate::raft_runtime::run_blocking;

const REPLACEMENT_ADVICE: &str = "To replace this replica, move the directory `replica` out of `data_dir` and restart \
    it while a majority of the replicas is running. Otherwise, use `remuda recover` or restore a backup";

impl Node {
    /// Stops this replica because one of its files is damaged. The next start verifies the files again.
    pub(super) fn stop_as_damaged(&self, damage: &str) {
        if !self.is_stopping() {
            tracing::error!(damage, "stopping this replica so that the damage cannot spread");
            self.stop(StopReason::Fatal(format!("{damage}. {REPLACEMENT_ADVICE}")));
        }
    }

    /// Stops this replica because its history or state differs from the cluster's. Its files look intact, so the reason
    /// is stored to keep it from starting again.
    pub(crate) fn stop_as_diverged(&self, reason: &str) {
        run_blocking(|| self.inner.folder.mark_as_diverged(reason));
        self.stop(StopReason::Diverged(format!("{reason}. {REPLACEMENT_ADVICE}")));
    }
}
