//! Keeps a job from writing to its host: by read-only mounts, or by Landlock if the job has no mount namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use landlock::{ABI, AccessFs, CompatLevel, Compatible as _, Ruleset, RulesetAttr as _, RulesetCreatedAttr as _};
use rustix::fs::{Mode, OFlags, StatVfsMountFlags};

use super::{PRIVATE_DIRECTORIES, attach_mount, clone_path, make_read_only, path_error};
use crate::os::{mounts, syscalls};

/// The kernel's file systems through which a job uses devices and terminals. Their permissions protect them.
const KERNEL_DIRECTORIES: [&str; 2] = ["/dev/pts", "/sys"];

/// Makes every mount of this namespace read-only, except the kernel's. Devices and sockets still accept writes.
pub(super) fn protect_host() -> io::Result<()> {
    // Copies of these mounts would be simpler, but Java warns on its standard output if a cgroup is mounted twice.
    let is_writable =
        |mount: &_| rustix::fs::fstatvfs(mount).is_ok_and(|it| !it.f_flag.contains(StatVfsMountFlags::RDONLY));
    let kernels = mounts::at_or_below(&KERNEL_DIRECTORIES.map(PathBuf::from))?.into_iter();
    let kernels =
        kernels.filter_map(|it| rustix::fs::open(it.point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok());
    let kernels: Vec<_> = kernels.filter(is_writable).collect();

    make_read_only(&File::open("/")?.into(), Path::new("/"))?;
    kernels.iter().try_for_each(|mount| syscalls::make_mount_writable(mount.as_fd()))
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

/// Lets this thread and its children write only to these paths, to the kernel's files and to the temporary directories
/// that cleaning searches. Does nothing without the Landlock of Linux 5.19, because earlier ones forbid most renames.
pub(in crate::sandbox) fn restrict_writes(paths: &[PathBuf]) -> io::Result<()> {
    let system = ["/dev", "/proc", "/sys"].into_iter().chain(PRIVATE_DIRECTORIES.map(|(path, _)| path)).map(Path::new);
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
