//! Accepts what an operator changes about a worker's extra directories between two cleaning runs.
//!
//! Once a run has stopped the job, it records the state of the directories. If the worker has not been leased since,
//! the next run treats every later change, such as a new disk or owner, as the operator's and adds it to the baseline.
//! The job's own changes precede the record, so cleaning still undoes them, even after an inspection.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::baseline;
use crate::directories::attributes::{self, DirectoryAttributes};
use crate::directories::{lease_folders, links};
use crate::host::WorkerPaths;
use crate::os::{mounts, record};
use crate::processes::Target;

/// The state in which a cleaning run left the worker's extra directories.
#[derive(Default, Serialize, Deserialize)]
struct LeftState {
    /// The fencing token of that run.
    run: u64,
    /// The directories by their configured paths.
    directories: BTreeMap<PathBuf, Directory>,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Directory {
    /// The path without symlinks.
    real: PathBuf,
    /// The metadata, or `None` if the directory does not exist.
    attributes: Option<DirectoryAttributes>,
    /// The device and the source directory of the mounts at each mount point at or below the directory.
    mounts: BTreeMap<String, Vec<String>>,
}

/// Records the state of the extra directories at the end of a run after which no job is running.
pub(crate) fn record_state(Target { roots, run, .. }: &Target) -> io::Result<()> {
    let directories = read_directories(roots)?;
    if directories.is_empty() {
        return Ok(());
    }
    record::write_unsynced(&record_path(roots), &LeftState { run: *run, directories })
}

/// Adds the changes since the last run to the baseline, unless a job may have made them. Without a record, as after an
/// upgrade, everything is accepted if `was_out_of_service` is `true` and the worker has had no job since it was clean.
pub(crate) fn accept(Target { roots, epoch, .. }: &Target, was_out_of_service: bool) -> io::Result<()> {
    let left = match record::read::<LeftState>(&record_path(roots)).ok().flatten() {
        Some(left) if left.run > *epoch && roots.epochs()?.last() <= Some(&left.run) => left,
        None if was_out_of_service && *epoch == 0 && roots.epochs()?.is_empty() => LeftState::default(),
        _ => return Ok(()),
    };

    let unknown = Directory::default();
    for (configured, now) in read_directories(roots)? {
        let before = left.directories.get(&configured).unwrap_or(&unknown);
        if *before == now {
            continue;
        }
        if before.real != now.real {
            links::forget_real_path(roots, &configured)?;
        }

        let key = mounts::shown(&now.real);
        let is_same_directory = before.real == now.real && before.mounts.get(&key) == now.mounts.get(&key);
        let points: BTreeSet<_> = before.mounts.keys().chain(now.mounts.keys()).collect();
        baseline::edit_directories(roots, |mounted, tops| {
            for point in points.into_iter().filter(|point| before.mounts.get(*point) != now.mounts.get(*point)) {
                mounted.remove(point);
                mounted.extend(
                    now.mounts.get(point).and_then(|stack| Some((point.clone(), stack.len().try_into().ok()?))),
                );
            }

            match (tops.get_mut(&key), &before.attributes, &now.attributes) {
                (Some(recorded), Some(before), Some(now)) if is_same_directory => recorded.adopt_changes(before, now),
                (_, _, Some(now)) => drop(tops.insert(key, now.clone())),
                // The job has removed the directory, which cleaning must create again.
                (_, None, None) if is_same_directory => {}
                (_, _, None) => drop(tops.remove(&key)),
            }
        })?;
    }
    Ok(())
}

/// Reads the current state of the directories with which the worker was last offered.
fn read_directories(worker_paths: &WorkerPaths) -> io::Result<BTreeMap<PathBuf, Directory>> {
    let configured = lease_folders::read(worker_paths).into_iter().map(|folder| worker_paths.extra_directory(&folder));
    configured.map(|path| Ok((path.clone(), read_directory(&path)?))).collect()
}

fn read_directory(configured: &Path) -> io::Result<Directory> {
    let in_parent = || Some(fs::canonicalize(configured.parent()?).ok()?.join(configured.file_name()?));
    let real = fs::canonicalize(configured).ok().or_else(in_parent).unwrap_or_else(|| configured.to_owned());

    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for mount in mounts::at_or_below(std::slice::from_ref(&real))? {
        let source = format!("{} {}", mount.device.escape_ascii(), mounts::shown(&mount.root));
        found.entry(mounts::shown(&mount.point)).or_default().push(source);
    }
    Ok(Directory { attributes: attributes::read_attributes(&real).ok().flatten(), mounts: found, real })
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("left-directories")
}
