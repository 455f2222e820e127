//! Remembers that a machine has run a cluster, so that it does not create an empty one after it has lost its data.
//!
//! ```text
//!   <data_dir>/cluster-id           outlasts the directory `replica`, which operators set aside
//!   <data_dir>.history/cluster-id   outlasts a data disk that is replaced, or is not mounted
//! ```
//!
//! A replica that may not write next to its data directory, as in a container, keeps only the first file.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use remuda_daemon::atomic_file::{AtomicFile, Durability};
use remuda_daemon::files;

const FILE_NAME: &str = "cluster-id";
const PACKAGED_DATA_DIR: &str = "/var/lib/remuda/replica";
/// The directory that the packaged unit creates for this purpose. It is outside `/var/lib/remuda`, where the manual
/// mounts the data disk.
const PACKAGED_HISTORY_DIR: &str = "/var/lib/remuda-history";

fn directories(data_dir: &Path) -> [PathBuf; 2] {
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let is_packaged = data_dir == Path::new(PACKAGED_DATA_DIR);
    [if is_packaged { PACKAGED_HISTORY_DIR.into() } else { data_dir.with_added_extension("history") }, data_dir]
}

/// Returns the files that show that a replica with this data directory has run a cluster.
pub fn existing_files(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    directories(data_dir).into_iter().map(|directory| directory.join(FILE_NAME)).filter(|file| file.exists())
}

/// Returns the ID of the cluster that a replica with this data directory has run last.
pub(crate) fn last_cluster(data_dir: &Path) -> Option<String> {
    existing_files(data_dir).find_map(|file| fs::read_to_string(file).ok()).map(|id| id.trim().to_owned())
}

/// Records that the replica with this data directory runs `cluster`. A failure does not stop the replica.
pub(crate) fn record(data_dir: &Path, cluster: &str) {
    let text = format!("{cluster}\n");
    let write = |directory: &Path| -> io::Result<()> {
        let file = directory.join(FILE_NAME);
        if fs::read_to_string(&file).is_ok_and(|recorded| recorded == text) {
            return Ok(());
        }
        files::make_private_folder(directory)?;
        let temporary = file.with_extension("new");
        AtomicFile { path: &file, temporary: &temporary, mode: 0o600, synced: Durability::ContentAndName }
            .write(text.as_bytes())
    };

    for directory in directories(data_dir) {
        if let Err(error) = write(&directory) {
            tracing::info!(folder = %directory.display(), %error, "cannot record that this machine has run a cluster");
        }
    }
}
