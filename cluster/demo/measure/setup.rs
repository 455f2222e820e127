//! Starts the clusters that are measured, and describes the machine.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use remuda_client::Client;
use tokio::runtime::Runtime;

use crate::cluster::{Cluster, beside_me};

/// Creates a temporary directory next to the executable.
///
/// The system's temporary directory would skew the results. Jobs get a private `/tmp`, so an agent that lives there
/// must be made reachable again for every job, which does not happen on a production host.
pub(crate) fn temp_dir() -> Result<tempfile::TempDir> {
    let here = std::env::current_exe()?;
    Ok(tempfile::Builder::new().prefix("figures-").tempdir_in(here.parent().context("a file is in a folder")?)?)
}

/// Starts a cluster in `directory` and returns it with a Tokio runtime and a client that uses that runtime.
pub(crate) fn start_cluster(directory: &Path, workers: u32) -> Result<(Cluster, Runtime, Client)> {
    start_cluster_with(beside_me("remuda")?, directory, workers)
}

/// Starts a cluster like [`start_cluster`], from the given `remuda` executable.
pub(crate) fn start_cluster_with(
    remuda: PathBuf,
    directory: &Path,
    workers: u32,
) -> Result<(Cluster, Runtime, Client)> {
    let cluster = Cluster::start_executable(remuda, directory, workers, &[])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let client = {
        let _entered = runtime.enter();
        Client::new(cluster.cli.endpoints.split(','))?
    };
    Ok((cluster, runtime, client))
}

/// Returns the number of available CPU cores.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
