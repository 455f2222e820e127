//! Implements the `Frontend` trait of `remuda_runners`, so that CI runners use the same uploads, lease files and exit
//! statuses as `remuda run`.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{Client, Lease, LeaseKey};
use remuda_runners::{Error, Frontend, SoftwareFiles};
use remuda_wire::agent::v1::ExitStatus;

use crate::commands::copy::send_project;
use crate::commands::remote::exit_status;
use crate::commands::remote::forward::wait_until_lost;
use crate::error::Failure;
use crate::project::Project;
use crate::signals;
use crate::state::lease_file::{self, LeaseFileContent, LeaseFileGuard};

pub(super) struct CliFrontend;

impl Frontend for CliFrontend {
    const CANCEL_GRACE_PERIOD: Duration = signals::CANCEL_GRACE_PERIOD;

    type StoredLease = LeaseFileContent;

    fn default_state_directory() -> Result<PathBuf, Error> {
        // This only fails if there is no home directory, which is a usage error.
        let leases = lease_file::default_directory().map_err(|failure| Error::Usage(failure.message()))?;
        Ok(leases.with_file_name("runners"))
    }

    fn owns_default_state_directory() -> bool {
        // The packaged unit gives each of its instances such a directory.
        let home = remuda_wire::variables::read("XDG_STATE_HOME").map(PathBuf::from).unwrap_or_default();
        std::env::var_os("STATE_DIRECTORY").is_some_and(|directory| home.as_os_str() == directory)
            && home.file_name().is_some_and(|name| name.as_bytes().starts_with(b"remuda-runners-"))
    }

    fn encode_lease(key: &LeaseKey) -> LeaseFileContent {
        LeaseFileContent::from_key(key)
    }

    fn decode_lease(stored: LeaseFileContent, path: &Path) -> Option<LeaseKey> {
        stored.key(path).ok()
    }

    fn publish_lease(key: &LeaseKey) -> impl Sized {
        LeaseFileGuard::new(key)
    }

    async fn upload(client: &Client, lease: &Lease, files: SoftwareFiles) -> Result<(), String> {
        upload_software(client, lease, files).await.map_err(|failure| failure.message())
    }

    async fn wait_until_lost(lease: &mut Lease) -> String {
        wait_until_lost(lease).await.message()
    }

    fn shell_status(exit: &ExitStatus) -> u8 {
        exit_status::shell_status(exit)
    }
}

/// Uploads a CI runner's program files to a worker, in the same way that `remuda run` uploads a project.
pub(super) async fn upload_software(client: &Client, lease: &Lease, files: SoftwareFiles) -> Result<(), Failure> {
    let project = Project::from_entries(files.top, files.entries);
    let listed = tokio::task::spawn_blocking(move || project.list_files()).await;
    send_project(client, lease, listed.map_err(|error| Failure::other(error.to_string()))??).await
}
