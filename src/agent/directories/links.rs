//! Resolves a pool's extra directories to their real paths, since an operator may have configured them through
//! symlinks.
//!
//! For example, `/srv/ci` may link to a larger disk. Cleaning steps never follow links, because a job could have
//! created them. Links are therefore resolved once, here, and all other code uses the real path. A job with the same
//! permissions as the agent could replace a directory with a link and make cleaning empty a different one. To prevent
//! that, the real paths are recorded before each job and stay fixed until the directories have been emptied.
//!
//! ```text
//!   kept/ways   maps each configured path to its real path, while a job's files may remain
//! ```
//!
//! # Invariants
//!
//! * A link that a job may have created or changed is never followed.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::{ignore_not_found, with_context};
use remuda_wire::v1::CleaningPlan;
use remuda_wire::v1::step::Kind;
use serde::Deserialize;

use crate::host::{WorkerPaths, job_access};
use crate::os::{mounts, record};

/// The maximum number of symlinks to follow in one path, which matches the kernel's limit.
const MAX_SYMLINKS: u32 = 40;

/// A map from each configured path to its real path.
type RealPaths = BTreeMap<PathBuf, PathBuf>;

/// Returns the real paths of these directories, in the same order.
pub(crate) fn resolve_real_paths(configured: &[PathBuf], worker_paths: &WorkerPaths) -> io::Result<Vec<PathBuf>> {
    if configured.is_empty() {
        return Ok(Vec::new());
    }

    let recorded = record::read::<RealPaths>(&record_path(worker_paths))?;
    // Computed only when a link belongs to another user, because an agent resolves the paths of each of its many
    // workers.
    let job_users = LazyCell::new(|| -> io::Result<Vec<u32>> {
        let others = worker_paths.host().other_workers(worker_paths.worker())?;
        Ok(others.iter().chain([worker_paths]).filter_map(WorkerPaths::uid).collect())
    });
    let is_job_user = |user: u32| match &*job_users {
        Ok(job_users) => Ok(job_users.contains(&user)),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    };

    let real = |directory: &PathBuf| -> io::Result<PathBuf> {
        let previous = match &recorded {
            Some(recorded) => recorded.get(directory).cloned(),
            // Release 0.1.0 does not record real paths, and never gives a job a directory behind a link.
            None => (job_access::has_access_record(worker_paths)? && was_given_to_job(worker_paths, directory)?)
                .then(|| directory.clone()),
        };
        match previous {
            Some(previous) if previous == *directory => Ok(previous),
            Some(previous) if resolve_links(directory, is_job_user)? != previous => {
                Err(link_changed_error(directory, &previous))
            }
            Some(previous) => Ok(previous),
            None => resolve_links(directory, is_job_user),
        }
    };
    configured.iter().map(real).collect()
}

/// Returns `true` if one of the worker's jobs has had access to `directory`, an extra directory that the pool
/// configures. This is looked up in the worker's `baseline.json`.
fn was_given_to_job(worker_paths: &WorkerPaths, directory: &Path) -> io::Result<bool> {
    #[derive(Deserialize)]
    struct Baseline {
        #[serde(default)]
        covered: BTreeSet<String>,
    }
    let stored = record::read::<Baseline>(&worker_paths.folder().join("baseline.json"))?;
    Ok(stored.is_some_and(|stored| stored.covered.contains(&mounts::shown(directory))))
}

/// Records the real paths of the pool's extra directories, with symlinks resolved, before a job starts.
pub(crate) fn record_real_paths(
    worker_paths: &WorkerPaths,
    configured: &[String],
    directories: &[PathBuf],
) -> io::Result<()> {
    if configured.is_empty() {
        return Ok(());
    }
    let real_paths: RealPaths =
        configured.iter().map(|name| worker_paths.extra_directory(name)).zip(directories.iter().cloned()).collect();
    record::write_unsynced(&record_path(worker_paths), &real_paths)
}

/// Records where the extra directories of a lease-only worker lead after a successful cleaning, so that a job's
/// symlinks are not followed. Its job can begin before the agent hears of the lease, so this is the last safe moment.
pub(crate) fn record_clean_paths(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> io::Result<()> {
    if !plan.steps.iter().any(|step| step.kind() == Kind::Temp) {
        return Ok(());
    }
    let configured: Vec<_> = plan.folders.iter().map(|name| worker_paths.extra_directory(name)).collect();
    record_real_paths(worker_paths, &plan.folders, &resolve_real_paths(&configured, worker_paths)?)
}

/// Forgets where one extra directory led, because an operator has changed that.
pub(crate) fn forget_real_path(worker_paths: &WorkerPaths, configured: &Path) -> io::Result<()> {
    let Some(mut real_paths) = record::read::<RealPaths>(&record_path(worker_paths))? else { return Ok(()) };
    real_paths.remove(configured);
    record::write_unsynced(&record_path(worker_paths), &real_paths)
}

/// Forgets where the symlinks to the pool's extra directories pointed before the last job, so that cleaning accepts
/// their current targets. Called when an operator puts the worker back into service. A new symlink in a path that had
/// none is still an error.
pub(crate) fn accept_link_targets(worker_paths: &WorkerPaths) -> io::Result<()> {
    let Some(mut real_paths) = record::read::<RealPaths>(&record_path(worker_paths))? else { return Ok(()) };
    real_paths.retain(|name, real| name == real);
    record::write_unsynced(&record_path(worker_paths), &real_paths)
}

/// Deletes the record of what the paths of the pool's extra directories resolved to before the job. Does nothing unless
/// `plan` has a step that empties those directories.
pub(crate) fn clear_real_paths(worker_paths: &WorkerPaths, plan: &CleaningPlan) -> io::Result<()> {
    if plan.folders.is_empty() || !plan.steps.iter().any(|step| step.kind() == Kind::Temp) {
        return Ok(());
    }
    ignore_not_found(fs::remove_file(record_path(worker_paths)))
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("ways")
}

/// Builds the error for a symlink whose target changed during a job, which could make cleaning empty an arbitrary
/// directory. The paths come last in the message, because cleaning receipts cut off the end of long messages.
fn link_changed_error(directory: &Path, previous: &Path) -> io::Error {
    let directory = directory.display();
    let previous = previous.display();
    let message =
        format!("link changed during the job, put it back or resume the worker: {directory} led to {previous}");
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

/// Resolves the symlinks in a path. Links owned by a job's user are not followed, so that cleaning steps find and
/// remove them. Components that do not exist yet are kept as they are.
fn resolve_links(configured_path: &Path, is_job_user: impl Fn(u32) -> io::Result<bool>) -> io::Result<PathBuf> {
    let me = rustix::process::geteuid().as_raw();
    let is_ours = |user: u32| user == 0 || user == me;

    let mut remaining = reversed_components(configured_path);
    let mut real = PathBuf::from("/");
    let mut links = 0;
    while let Some(part) = remaining.pop() {
        if part == ".." {
            real.pop();
            continue;
        }

        let next = real.join(part);
        let refused = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
        match fs::symlink_metadata(&next) {
            Ok(found) if found.is_symlink() && (is_ours(found.uid()) || !is_job_user(found.uid())?) => {
                links += 1;
                if links > MAX_SYMLINKS {
                    return Err(refused(format!("too many symlinks in the path {}", configured_path.display())));
                }
                if !is_ours(found.uid()) {
                    let link = next.display();
                    let owner = found.uid();
                    return Err(refused(format!("{link} is a symlink owned by user {owner}; not followed")));
                }

                let target = fs::read_link(&next)?;
                if target.is_absolute() {
                    real = PathBuf::from("/");
                }
                remaining.extend(reversed_components(&target));
            }
            Ok(_) => real = next,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => real = next,
            Err(error) => return Err(with_context(next.display(), error)),
        }
    }
    Ok(real)
}

/// Returns the components of a path in reverse order.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let part = |part: Component<'_>| match part {
        Component::Normal(_) | Component::ParentDir => Some(part.as_os_str().to_owned()),
        Component::RootDir | Component::CurDir | Component::Prefix(_) => None,
    };
    path.components().rev().filter_map(part).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn resolves_links_even_if_the_target_is_missing() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = &fs::canonicalize(temp_dir.path()).unwrap();
        fs::create_dir_all(root.join("disk/ci")).unwrap();
        for (link, target) in [("srv", "./disk"), ("disk/up", "../srv/ci"), ("disk/round", "round")] {
            symlink(target, root.join(link)).unwrap();
        }
        symlink(root.join("disk"), root.join("whole")).unwrap();
        let resolve_links = |directory: &str| super::resolve_links(&root.join(directory), |_| Ok(false));
        for (directory, expected) in [
            ("disk/ci", "disk/ci"),
            ("srv/ci", "disk/ci"),
            ("whole/new/x", "disk/new/x"),
            ("srv/up/x", "disk/ci/x"),
            ("none/x", "none/x"),
        ] {
            assert_eq!(resolve_links(directory).unwrap(), root.join(expected), "{directory}");
        }
        assert!(resolve_links("srv/round").unwrap_err().to_string().contains("too many symlinks"));
    }

    #[test]
    fn does_not_follow_links_owned_by_other_users() {
        let temp_dir = tempfile::tempdir().unwrap();
        let link = fs::canonicalize(temp_dir.path()).unwrap().join("link");
        symlink("/", &link).unwrap();
        if std::os::unix::fs::lchown(&link, Some(4711), None).is_err() {
            return crate::host::fixtures::skip("no right to give a link away");
        }
        assert!(resolve_links(&link.join("x"), |_| Ok(false)).unwrap_err().to_string().contains("user 4711"));
        assert_eq!(resolve_links(&link, |user| Ok(user == 4711)).unwrap(), link, "a job's link must not be followed");
    }
}
