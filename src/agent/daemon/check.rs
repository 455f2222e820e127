//! Checks the files, programs and groups that an agent's settings refer to, without starting the agent.

use anyhow::Context as _;

use crate::config::AgentConfig;
use crate::sandbox::{HIDDEN, JobDefaults, Launcher};

/// Checks that an agent could start with `config`. Changes no file and opens no port, so an agent may be running.
///
/// # Errors
///
/// Returns an error if the supervisor, the CA, an endpoint, or a tool or group for jobs cannot be used.
pub fn check(config: &AgentConfig) -> anyhow::Result<()> {
    checked_launcher(config)?;
    JobDefaults::from_config(config).context("cannot apply the settings for jobs")?;
    config.client_builder().build()?;
    Ok(())
}

/// Returns the launcher for the configured supervisor. Fails if that program is needed and cannot run.
pub(super) fn checked_launcher(config: &AgentConfig) -> anyhow::Result<Launcher> {
    let Some(program) = &config.supervisor else { return Ok(Launcher::own()) };
    let launcher = Launcher::new(program, [HIDDEN]);

    // An agent whose workers are only leased may never need the program.
    if config.commands {
        launcher.check_program().with_context(|| {
            format!("cannot run {} (set `supervisor` to the path of remuda-supervisor, or omit it)", program.display())
        })?;
    }
    Ok(launcher)
}
