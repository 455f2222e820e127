//! The [`Frontend`] trait, through which the `remuda` command supplies this crate with the file uploads and lease
//! storage that its other subcommands also use.

use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{Client, Lease, LeaseKey};
use remuda_wire::agent::v1::ExitStatus;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::software::SoftwareFiles;

/// The services that the calling program provides for running CI runners: uploading files, storing leases and
/// interpreting how a job ended.
pub trait Frontend {
    /// How long to wait at shutdown, so that pending requests for workers can be cancelled in the background.
    const CANCEL_GRACE_PERIOD: Duration;

    /// The form in which a lease is written to a runner's state file.
    type StoredLease: Serialize + DeserializeOwned;

    /// Returns the directory under which the runners' state files are kept if the settings name no directory.
    fn default_state_directory() -> Result<PathBuf, Error>;

    /// Returns `true` if no other service uses the default state directory, so that all runners in it are this one's.
    fn owns_default_state_directory() -> bool;

    /// Converts a lease to its stored form.
    fn encode_lease(key: &LeaseKey) -> Self::StoredLease;

    /// Restores a lease that was read from the file at `path`. Returns `None` if the lease is invalid.
    fn decode_lease(stored: Self::StoredLease, path: &Path) -> Option<LeaseKey>;

    /// Makes a lease available to commands such as `remuda logs`, until the result is dropped.
    fn publish_lease(key: &LeaseKey) -> impl Sized;

    /// Uploads a runner's software into the job's working directory. The error is a message for the log.
    fn upload(client: &Client, lease: &Lease, files: SoftwareFiles) -> impl Future<Output = Result<(), String>>;

    /// Waits until the lease ends or its job is known to be gone, and returns a message that says why.
    fn wait_until_lost(lease: &mut Lease) -> impl Future<Output = String>;

    /// Returns the exit status that a shell would report for a command that ended in this way.
    fn shell_status(exit: &ExitStatus) -> u8;
}
