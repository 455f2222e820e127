//! Records that a command is being ended by a shutdown of its host or agent, rather than by the lease's holder.
//!
//! A host that shuts down sends SIGTERM to every process, and a job that handles it may exit with status 0 although its
//! work is unfinished. A command that was running at that moment therefore counts as lost, whatever its exit status.
//!
//! # Invariants
//!
//! * The marker is on disk before the command's exit status is.
//! * A command that had already ended keeps its result.

use std::fs::File;
use std::io;
use std::path::Path;

use super::executions::list_executions;
use super::{ExecutionState, commands, execution_state, reserve_marker_file};
use crate::host::LeasePaths;

const INTERRUPTED_MARKER: &str = "interrupted";

/// Marks the command whose records are in `directory` as interrupted. The marker is a hard link, so it needs no space.
pub(super) fn mark_interrupted(directory: &Path) -> io::Result<()> {
    reserve_marker_file(&directory.join(INTERRUPTED_MARKER), &directory.join("supervisor.log"))?;
    File::open(directory)?.sync_all()
}

/// Returns `true` if the command whose records are in `directory` was ended by a shutdown of its host or agent, rather
/// than by the lease's holder.
pub(super) fn was_interrupted(directory: &Path) -> bool {
    directory.join(INTERRUPTED_MARKER).exists()
}

/// Marks the running commands of a lease as interrupted, before an agent that is shutting down ends them. The command
/// that collects a detached job's results is left to finish.
pub(crate) fn mark_running_commands_interrupted(lease: &LeasePaths) -> io::Result<()> {
    for execution in list_executions(lease) {
        let collects_results = execution.execution_id() == Some(commands::RESULTS_EXECUTION_ID);
        if !collects_results && matches!(execution_state(&execution)?, ExecutionState::Running { .. }) {
            mark_interrupted(&execution.records())?;
        }
    }
    Ok(())
}
