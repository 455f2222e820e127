//! Checks an agent's settings against its host, without starting the agent.

use anyhow::Context as _;

use crate::config::{AgentConfig, CgroupMode};
use crate::host::capability::{Capabilities, Switches};
use crate::host::isolation::{NOBODY, Shortfall};
use crate::sandbox::private_network::NetworkSpec;
use crate::sandbox::{self, HIDDEN, JobDefaults, Launcher, trial};

/// Checks that an agent could start with `config`, and returns what would keep its workers out of service. Leaves no
/// file and opens no port, so an agent may be running.
///
/// # Errors
///
/// Returns an error if the supervisor, the CA, an endpoint, or a path or group for jobs cannot be used.
pub fn check(config: &AgentConfig) -> anyhow::Result<Option<Shortfall>> {
    let launcher = checked_launcher(config)?;
    let switches = switches(config)?;
    config.client_builder().build()?;
    if !config.commands {
        return Ok(None);
    }

    if let Some(path) = switches.job_defaults().missing_shared_path() {
        anyhow::bail!("shared_paths: {} does not exist", path.display());
    }

    let scratch = tempfile::tempdir_in("/tmp").context("cannot test the isolation of jobs")?;
    sandbox::make_traversable(scratch.path())?;
    let directory = scratch.path().canonicalize()?;
    let contain = |own_uid: bool, namespaces| {
        trial::try_containment(&launcher, &directory, own_uid.then_some(NOBODY), namespaces)
    };
    let try_network = |ports: &[u16]| NetworkSpec::new(NOBODY, ports).start(&launcher).map(drop);
    Ok(Shortfall::find(&switches, &Capabilities::detect(&switches, &contain), &config.state_dir, try_network))
}

/// Returns the options with which to open the agent's host.
pub(super) fn switches(config: &AgentConfig) -> anyhow::Result<Switches> {
    let without = std::env::var("REMUDA_WITHOUT").unwrap_or_default();
    let names = without.split(',').map(str::trim).filter(|name| !name.is_empty());
    let names = names.chain(config.containment.without().iter().copied());
    let names = names.chain((config.cgroup == CgroupMode::Off).then_some("cgroup"));
    let switches = Switches::without(names).map_err(|error| anyhow::anyhow!("REMUDA_WITHOUT: {error}"))?;
    let job_defaults = JobDefaults::from_config(config).context("cannot apply the settings for jobs")?;
    Ok(switches.with_uids_from(config.uids_from).with_job_defaults(job_defaults))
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
