//! Validates the extra directories that a pool asks the agent to empty during cleaning.
//!
//! A pool's owner configures these directories as strings. One wrong entry (`/`, or a parent of the agent's state
//! directory) would destroy the host, so a cleaning step validates all of them before it acts on any.
//!
//! # Invariants
//!
//! * An allowed directory never overlaps a directory of the system or the agent, under any of its paths. Two
//!   directories overlap if they are the same or one contains the other.
//! * An allowed directory never overlaps a directory of another worker of this agent, whether that worker got it from
//!   its pool or from an open lease.

use std::io;
use std::path::{Component, Path, PathBuf};

use super::links;
use super::system::SystemDirectories;
use crate::host::WorkerPaths;
use crate::supervisor;

/// Expands `{worker}` in a pool's extra directories and returns their real paths for this worker. Fails if any of them
/// is not allowed.
pub(crate) fn resolve_extra_directories(
    configured_paths: &[String],
    worker_paths: &WorkerPaths,
) -> io::Result<Vec<PathBuf>> {
    if configured_paths.is_empty() {
        return Ok(Vec::new());
    }

    let own = |worker_paths: &WorkerPaths| {
        configured_paths.iter().map(|name| worker_paths.extra_directory(name)).collect::<Vec<_>>()
    };
    let names = own(worker_paths);
    names.iter().try_for_each(|name| check_absolute(name))?;
    let directories = links::resolve_real_paths(&names, worker_paths)?;

    let system = SystemDirectories::for_root(Path::new("/")).with_protected(worker_paths.host().state());
    for (name, directory) in names.iter().zip(&directories) {
        check_no_system_overlap(name, directory, &system)?;
    }

    for other in worker_paths.host().other_workers(worker_paths.worker())? {
        let mut theirs = if other.pool() == worker_paths.pool() { own(&other) } else { Vec::new() };
        // If the other worker's paths cannot be resolved, its own cleaning steps report that.
        theirs = links::resolve_real_paths(&theirs, &other).unwrap_or(theirs);
        for epoch in other.epochs().unwrap_or_default() {
            theirs.extend(supervisor::extra_directories(&other.lease(epoch)));
        }

        for directory in &directories {
            if let Some(shared) =
                theirs.iter().find(|theirs| theirs.starts_with(directory) || directory.starts_with(theirs))
            {
                // Put the path last, because long evidence is truncated at the end.
                let other = other.worker();
                let directory = directory.display();
                let message =
                    format!("shared with {other}, use {{worker}} in its path: {directory} ({})", shared.display());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
        }
    }

    Ok(directories)
}

/// Rejects a path that is relative or contains `..`.
fn check_absolute(name: &Path) -> io::Result<()> {
    let is_normal = name.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    if name.is_absolute() && is_normal { Ok(()) } else { rejection_error(name, "is not an absolute path without `..`") }
}

/// Rejects a directory that overlaps one that the host or the agent needs. `name` is the configured path and
/// `directory` is its real path.
fn check_no_system_overlap(name: &Path, directory: &Path, system: &SystemDirectories) -> io::Result<()> {
    let Some(listed) = system.find_conflict(directory)? else { return Ok(()) };
    let at = if name == directory { String::new() } else { format!("leads to {}, which ", directory.display()) };
    rejection_error(name, &format!("{at}overlaps {}, a directory that the system or the agent needs", listed.display()))
}

fn rejection_error(name: &Path, why: &str) -> io::Result<()> {
    Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} {why}; not touched", name.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::fixtures::TestHost;

    // This test calls only the check. These paths must never reach a real cleaning step.
    #[test]
    fn rejects_system_and_agent_directories() {
        let bench = TestHost::without(&["cgroup"]);
        let state = bench.roots.host().state();
        let wrong = [
            "/",
            "/usr",
            "/usr/bin",
            "/usr/lib/systemd",
            "/etc/ssh",
            "/var/lib/dpkg",
            "/var/lib/remuda/replica",
            "/var/lib/remuda/uids",
            "/var",
            "/dev",
            "/dev/shm",
            "/home",
            "/proc/1",
            "/sys/fs/cgroup",
            "relative",
            "",
            "/tmp/../etc",
        ];

        let system = SystemDirectories::for_root(Path::new("/")).with_protected(state);
        let check = |directory: &Path| {
            check_absolute(directory).and_then(|()| check_no_system_overlap(directory, directory, &system))
        };

        let own = ["", "workers", "workers/ci.w-1/tmp", "workers/ci.w-2", "uids"].map(|part| state.join(part));
        let above = state.parent().unwrap();
        for directory in wrong.iter().map(Path::new).chain(own.iter().map(PathBuf::as_path)).chain([above]) {
            assert!(check(directory).is_err(), "{}", directory.display());
        }
        for directory in ["/var/cache/ci", "/home/ci/cache", "/opt/ci", "/dev/shm/ci", "/usr/local/ci", "/tmp/ci"] {
            assert!(check(Path::new(directory)).is_ok(), "{directory}");
        }
    }

    #[test]
    fn rejects_directories_shared_between_workers() {
        let bench = TestHost::without(&["cgroup"]);
        let host = bench.roots.host();
        let other = host.roots("pools/ci/workers/w-10").unwrap();
        let elsewhere = host.roots("pools/gpu/workers/g-1").unwrap();
        let allowed = |names: &[&str], roots: &WorkerPaths| {
            super::resolve_extra_directories(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(), roots)
        };
        for wrong in
            [&["/var/tmp/ci-scratch"][..], &["/scratch/{worker}", "/scratch"], &["/scratch/w-10", "/scratch/{worker}"]]
        {
            let refused = allowed(wrong, &bench.roots).unwrap_err().to_string();
            assert!(refused.contains("pools/ci/workers/w-10") && refused.contains("{worker}"), "{refused}");
        }
        for right in ["/scratch/{worker}", "/scratch-{worker}", "/scratch/{worker}/x"] {
            assert_eq!(allowed(&[right], &bench.roots).unwrap(), [bench.roots.extra_directory(right)]);
        }
        // A worker that is alone in its pool may use the directory, until a lease in another pool gets an overlapping
        // one.
        let shared = ["/scratch"].as_slice();
        assert!(allowed(shared, &elsewhere).is_ok());
        supervisor::write_spec_for_test(&other.lease(7), &["/scratch/deep"]);
        assert!(allowed(shared, &elsewhere).unwrap_err().to_string().contains("w-10"));
    }
}
