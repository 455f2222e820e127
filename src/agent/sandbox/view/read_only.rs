//! Keeps a job from writing to its host: by read-only mounts, or by Landlock if the job has no mount namespace.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use landlock::{ABI, AccessFs, CompatLevel, Compatible as _, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _};
use rustix::fs::{Mode, OFlags, StatVfsMountFlags};

use super::{attach_mount, clone_path, make_read_only, path_error};
use crate::os::{mounts, syscalls};

/// The kernel's file systems through which a job uses devices and terminals. Their permissions protect them.
const KERNEL_DIRECTORIES: [&str; 2] = ["/dev/pts", "/sys"];
/// The directories that a job without a mount namespace may write to: the kernel's, and those that cleaning searches.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/sys", "/tmp", "/var/tmp"];
/// The number of files after which [`find_unprotected_path`] gives up.
const MAX_SEARCHED_FILES: usize = 1_000_000;

/// Makes every mount of this namespace read-only, except the kernel's. Devices and sockets still accept writes.
pub(super) fn protect_host() -> io::Result<()> {
    // Copies of these mounts would be simpler, but Java warns on its standard output if a cgroup is mounted twice.
    let kernels = mounts::at_or_below(&KERNEL_DIRECTORIES.map(PathBuf::from))?;
    let kernels: Vec<_> = kernels.iter().filter_map(|mount| open_if_writable(&mount.point)).collect();

    make_read_only(&File::open("/")?.into(), Path::new("/"))?;
    kernels.iter().try_for_each(|mount| syscalls::set_read_only(mount.as_fd(), false))
}

/// Makes the mounts read-only that are not at or below one of the `writable` paths.
pub(super) fn protect_new_mounts(writable: &[PathBuf]) -> io::Result<()> {
    let new = mounts::writable_points()?.into_iter().filter(|point| !writable.iter().any(|it| point.starts_with(it)));
    let opened = new.filter_map(|point| open_if_writable(&point));
    opened.map(|mount| syscalls::set_read_only(mount.as_fd(), true)).fold(Ok(()), Result::and)
}

fn open_if_writable(point: &Path) -> Option<OwnedFd> {
    let mount = rustix::fs::open(point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    (!rustix::fs::fstatvfs(&mount).ok()?.f_flag.contains(StatVfsMountFlags::RDONLY)).then_some(mount)
}

/// Makes these paths read-only in this namespace. A symlink is protected together with its target.
pub(super) fn guard(paths: &[PathBuf]) -> io::Result<()> {
    for path in paths {
        let target = fs::canonicalize(path).map_err(|error| path_error("guard", path, error))?;
        for point in [&target].into_iter().chain(path.is_symlink().then_some(path)) {
            let tree = clone_path(point)?;
            make_read_only(&tree, point).and_then(|()| attach_mount(&tree, point))?;
        }
    }
    Ok(())
}

/// Lets this thread and its children write only to these paths and to the [`SYSTEM_DIRECTORIES`]. Does nothing without
/// the Landlock of Linux 5.19, because earlier ones forbid most renames.
pub(in crate::sandbox) fn restrict_writes(paths: &[PathBuf]) -> io::Result<()> {
    let system = SYSTEM_DIRECTORIES.into_iter().map(Path::new);
    let writes = AccessFs::from_write(ABI::V3);
    let rules = landlock::path_beneath_rules(system.chain(paths.iter().map(PathBuf::as_path)), writes);
    let restrict = || {
        let ruleset =
            Ruleset::default().set_compatibility(CompatLevel::SoftRequirement).handle_access(AccessFs::Refer)?;
        ruleset
            .set_compatibility(CompatLevel::BestEffort)
            .handle_access(writes)?
            .create()?
            .add_rules(rules)?
            .restrict_self()
    };
    restrict().map(drop).map_err(io::Error::other)
}

/// Returns a path that every user may write to, if [`restrict_writes`] has no effect on this kernel. Paths at or below
/// the `allowed` ones do not count. If there are too many files to tell, returns the root directory.
pub(crate) fn find_unprotected_path<'a>(allowed: impl Iterator<Item = &'a Path>) -> io::Result<Option<PathBuf>> {
    if Ruleset::default().set_compatibility(CompatLevel::HardRequirement).handle_access(AccessFs::Refer).is_ok() {
        return Ok(None);
    }
    let allowed: Vec<_> = allowed.chain(SYSTEM_DIRECTORIES.map(Path::new)).flat_map(fs::canonicalize).collect();
    let points: HashSet<_> = mounts::read()?.into_iter().map(|mount| mount.point).collect();

    let mut pending = mounts::writable_points()?;
    for _ in 0..MAX_SEARCHED_FILES {
        let Some(path) = pending.pop() else { return Ok(None) };
        let Ok(status) = fs::symlink_metadata(&path) else { continue };
        let is_usable = status.is_file() || (status.is_dir() && status.mode() & 0o001 != 0);
        if is_usable && !allowed.iter().any(|it| path.starts_with(it)) {
            if status.mode() & 0o002 != 0 {
                return Ok(Some(path));
            }
            let entries = status.is_dir().then(|| fs::read_dir(&path).ok()).flatten().into_iter().flatten();
            pending.extend(entries.flatten().map(|entry| entry.path()).filter(|path| !points.contains(path)));
        }
    }
    Ok(Some("/".into()))
}
