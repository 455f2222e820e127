//! Queries the host's package manager (dpkg or rpm) for installed packages and their files.
//!
//! The `system` parameter is the system's root directory. This module never takes the package manager's lock, since
//! that would make an operator's `apt-get` fail.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Flock, FlockType};

use super::orphans;

const DPKG_STATUS_FILE: &str = "var/lib/dpkg/status";
/// The package database files, which change with every installation.
const DATABASE_FILES: [&str; 4] =
    [DPKG_STATUS_FILE, "var/lib/rpm/rpmdb.sqlite", "var/lib/rpm/Packages", "usr/lib/sysimage/rpm/rpmdb.sqlite"];
const LOCK_FILES: [&str; 3] = ["var/lib/dpkg/lock-frontend", "var/lib/dpkg/lock", "var/lib/rpm/.rpm.lock"];

/// Returns a fingerprint that changes whenever the installed packages do.
pub(crate) fn database_fingerprint(system_root: &Path) -> String {
    let found = DATABASE_FILES.iter().filter_map(|database| fs::metadata(system_root.join(database)).ok());
    found.map(|found| format!("{} {}.{};", found.len(), found.mtime(), found.mtime_nsec())).collect()
}

/// Returns `true` if a package manager currently holds its lock.
pub(crate) fn is_package_manager_running(system_root: &Path) -> bool {
    let is_held =
        |lock: File| matches!(rustix::process::fcntl_getlk(lock, &Flock::from(FlockType::ReadLock)), Ok(Some(_)));
    LOCK_FILES.iter().any(|lock| File::open(system_root.join(lock)).is_ok_and(is_held))
}

/// The set of files and directories that belong to installed packages.
#[derive(Debug, Default)]
pub(crate) struct PackageFiles(HashSet<PathBuf>);

impl PackageFiles {
    pub(crate) fn read(system_root: &Path) -> Self {
        let info = fs::read_dir(system_root.join("var/lib/dpkg/info")).into_iter().flatten().flatten();
        let lists = info.map(|entry| entry.path()).filter(|file| file.extension() == Some(OsStr::new("list")));
        let mut owned = HashSet::new();
        for list in lists.filter_map(|list| fs::read(list).ok()).chain([run_rpm(system_root, &["-qal"])]) {
            let paths = list.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"/"));
            owned.extend(paths.map(|path| strip_usr_prefix(Path::new(OsStr::from_bytes(path))).to_owned()));
        }
        Self(owned)
    }

    /// Returns `true` if a package owns `path`, which must be given without its leading `/`.
    pub(crate) fn has(&self, path: &Path) -> bool {
        self.0.contains(strip_usr_prefix(path))
    }
}

/// Strips a leading `usr`, because packages may list `/bin/sh` for a file that is in `/usr/bin`.
fn strip_usr_prefix(path: &Path) -> &Path {
    path.strip_prefix("usr").unwrap_or(path)
}

/// Runs `rpm` and returns its standard output, which is empty if the system has no rpm database.
fn run_rpm(system_root: &Path, arguments: &[&str]) -> Vec<u8> {
    if !DATABASE_FILES[1..].iter().any(|database| system_root.join(database).exists()) {
        return Vec::new();
    }
    let mut command = Command::new("rpm");
    command
        .arg("--root")
        .arg(system_root)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let output = orphans::spawn_tracked_child(|| command.spawn(), |child| Some(child.id()))
        .and_then(|rpm| rpm.wait_with_output());
    output.map(|output| output.stdout).unwrap_or_default()
}
