//! Kills the hooks and probes that were running when the previous agent process died.
//!
//! Normally, a worker's next cleaning kills them. But a worker that was removed from the settings is not cleaned again.
//! A resource may also have moved to another worker, and a surviving hook could then reset it during a lease.

use std::sync::Arc;

use anyhow::Context as _;

use crate::config::AgentConfig;
use crate::host::Host;
use crate::processes::ProcessSearchScope;
use crate::processes::command::kill_pool_commands;
use crate::worker::state_folder::StateFolder;

/// Kills the processes left by interrupted cleanings of lease-only workers and of removed workers. The registry relies
/// on this being done before the agent opens a session.
pub(super) async fn kill_surviving_hooks(
    config: &AgentConfig,
    state_dir: &StateFolder,
    host: &Arc<Host>,
) -> anyhow::Result<()> {
    for name in state_dir.worker_names()? {
        if config.commands && config.workers.iter().any(|worker| worker.name == name) {
            continue;
        }
        // A damaged record is reported when the workers are loaded.
        let Ok(Some(record)) = state_dir.worker(&name) else { continue };
        let facts = &record.facts;
        if facts.retired.is_some() || facts.epoch != 0 || facts.seen <= facts.finished {
            continue;
        }

        let worker = format!("pools/{}/workers/{name}", record.pool);
        let roots = host.internal_worker_paths(&worker);
        let roots = roots.with_context(|| format!("cannot search for the surviving hooks of {worker}"))?;
        let scope = ProcessSearchScope { roots, tokens: facts.finished + 1..=facts.seen };
        let tally = kill_pool_commands(scope, None).await;
        if tally.removed > 0 {
            tracing::warn!(worker, processes = tally.removed, "killed the processes of an interrupted cleaning");
        }
    }
    Ok(())
}
