//! The operations that the engine shares with other commands, and that the `remuda` command therefore supplies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{Client, Lease, LeaseKey};
use remuda_wire::agent::v1::ExitStatus;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::software::SoftwareFiles;

/// The program that runs the engine. It uploads files, stores leases and interprets the end of a job.
pub trait Frontend {
    /// How long the engine waits at shutdown, so that abandoned acquires can be cancelled in the background.
    const CANCEL_GRACE_PERIOD: Duration;

    /// The form in which a lease is written to a runner's state file.
    type StoredLease: Serialize + DeserializeOwned;

    /// A guard that keeps a lease available to the user's other commands until it is dropped.
    type LeaseGuard;

    /// Returns the directory under which an engine keeps its state if its settings name no directory.
    fn default_state_directory() -> Result<PathBuf, Error>;

    /// Converts a lease to its stored form.
    fn encode_lease(key: &LeaseKey) -> Self::StoredLease;

    /// Restores a lease that was read from the file at `path`. Returns `None` if the lease is invalid.
    fn decode_lease(stored: Self::StoredLease, path: &Path) -> Option<LeaseKey>;

    /// Makes a lease available to commands such as `remuda logs`. Returns `None` if that fails, which is harmless.
    fn publish_lease(key: &LeaseKey) -> Option<Self::LeaseGuard>;

    /// Uploads a runner's software into the job's working directory. The error is a message for the log.
    fn upload(client: &Client, lease: &Lease, files: SoftwareFiles) -> impl Future<Output = Result<(), String>>;

    /// Waits until the lease ends or its job is known to be gone, and returns a message that says why.
    fn wait_until_lost(lease: &mut Lease) -> impl Future<Output = String>;

    /// Returns the exit status that a shell would report for a command that ended in this way.
    fn shell_status(exit: &ExitStatus) -> u8;
}
