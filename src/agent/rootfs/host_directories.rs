//! Checks the host directories that a fresh root mounts, and detects when their paths lead somewhere else.
//!
//! A mount keeps showing the directory that its path named when the root was created. A root that was created in
//! advance is therefore outdated once a link is switched, a directory is recreated, or a file system is mounted or
//! unmounted in it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use serde::{Deserialize, Serialize};

use super::builder::run_blocking;
use super::source;
use crate::host::Host;
use crate::os::{mounts, record};
use crate::sandbox::RootSpec;

/// The file in a root's directory that lists the identities of its host directories.
const IDENTITIES_FILE: &str = "host-directories.json";
/// How often an agent checks that a pool's shown directories exist. A check takes a few system calls for each.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The identity of a host path's target. The numbers cannot be reused while a root has the directory mounted.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    path: String,
    /// The major and minor device numbers, or `None` if the agent may not inspect the path.
    device: Option<(u32, u32)>,
    inode: Option<u64>,
}

impl Identity {
    fn of(path: &Path) -> Self {
        // These flags avoid waiting for a file server.
        let flags = AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
        let found = rustix::fs::statx(CWD, path, flags, StatxFlags::INO).ok();
        Self {
            path: mounts::shown(path),
            device: found.map(|found| (found.stx_dev_major, found.stx_dev_minor)),
            inode: found.map(|found| found.stx_ino),
        }
    }
}

/// Checks that this host can show the directories of `root.show` to a job.
pub(super) fn check_shown(host: &Host, show: &[String]) -> io::Result<()> {
    for directory in show {
        let with_context = |error: io::Error| io::Error::new(error.kind(), format!("root.show: {directory}: {error}"));
        let resolved = fs::canonicalize(Path::new(directory).join(".")).map_err(with_context)?;
        source::reject_overlap_with_state_dir("root.show", &resolved, host)?;
    }
    Ok(())
}

/// Waits until this host can no longer show one of the directories of `root.show`.
pub(super) async fn wait_until_unusable(host: &Arc<Host>, show: &[String]) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let host = Arc::clone(host);
        let show = show.to_vec();
        if run_blocking(move || Ok(check_shown(&host, &show)?)).await.is_err() {
            return;
        }
    }
}

/// Records what the host directories of `spec` are now. Call this before the root in `root_directory` mounts them.
pub(super) fn record_identities(root_directory: &Path, spec: &RootSpec) -> io::Result<()> {
    let identities = identities(spec)?;
    if identities.is_empty() {
        return Ok(());
    }
    record::write_unsynced(&root_directory.join(IDENTITIES_FILE), &identities)
}

/// Returns `true` if the root in `root_directory` has the same host directories as a new root would get.
pub(super) fn are_unchanged(root_directory: &Path, spec: &RootSpec) -> bool {
    let recorded = || record::read::<Vec<Identity>>(&root_directory.join(IDENTITIES_FILE)).ok().flatten();
    identities(spec).is_ok_and(|now| now.is_empty() || recorded() == Some(now))
}

/// Identifies the host directories of `spec` and the mounts in them.
fn identities(spec: &RootSpec) -> io::Result<Vec<Identity>> {
    // A missing directory is reported when the root is created.
    let resolve = |path: &PathBuf| fs::canonicalize(path).unwrap_or_else(|_| path.clone());
    let directories: Vec<PathBuf> = spec.show.iter().chain(&spec.further).map(resolve).collect();
    let mounts = mounts::at_or_below(&directories)?;

    let paths = directories.iter().chain(mounts.iter().map(|mount| &mount.point));
    Ok(paths.map(|path| Identity::of(path)).collect())
}
