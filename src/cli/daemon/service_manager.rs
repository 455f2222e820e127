//! Connects a daemon to systemd, and keeps systemd from killing one that is still waiting for its jobs.

use std::path::PathBuf;
use std::time::Duration;

use remuda_daemon::notify;
use tokio_util::sync::CancellationToken;

use crate::args::Command;
use crate::error::Failure;

/// The interval at which a stopping daemon asks systemd to extend its stop timeout.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// The extra time that a stopping daemon requests from systemd. It is several times [`EXTENSION_INTERVAL`], because an
/// overloaded host may delay the next request.
const EXTENSION: Duration = Duration::from_secs(60);

/// Connects to the service manager if there is one and `command` is a daemon. Call this before any thread starts.
///
/// The socket's variable is removed, because child processes such as `podman` would report on the daemon's behalf.
pub(crate) fn connect(command: &Command) -> Result<(), Failure> {
    if !super::is_daemon(command) {
        return Ok(());
    }

    let variable = notify::SOCKET_VARIABLE;
    let Some(address) = crate::os::take_variable_at_startup(variable).filter(|it| !it.is_empty()) else {
        return Ok(());
    };
    notify::connect(&address).map_err(|error| Failure::other(format!("cannot use {variable}: {error}")))
}

/// Returns the directory that the unit's `StateDirectory=` names, if `command` is a daemon and systemd has started it.
pub(crate) fn state_directory(command: &Command) -> Option<PathBuf> {
    let directories = std::env::var_os("STATE_DIRECTORY").filter(|_| super::is_daemon(command))?;
    std::env::split_paths(&directories).find(|directory| directory.is_absolute())
}

/// Spawns a task that keeps asking systemd for more time to stop, once `shutdown` is cancelled. The daemon must enforce
/// its own shutdown deadline, because systemd then kills it only if its async runtime stalls.
pub(crate) fn extend_stop_timeout(shutdown: &CancellationToken) {
    let shutdown = shutdown.clone();
    tokio::spawn(async move {
        shutdown.cancelled().await;
        loop {
            notify::extend_timeout(EXTENSION);
            tokio::time::sleep(EXTENSION_INTERVAL).await;
        }
    });
}
