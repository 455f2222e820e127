//! Recognizes this host's system directories under any of their paths.
//!
//! `/bin` may be a link to `/usr/bin`, `/home` may link to another disk, and `/srv/root` may be a bind mount of the
//! whole host. A directory is therefore compared with the list in `remuda_wire::convert::folders` by its own path,
//! against the real paths of the list's entries, and by any other paths at which it is mounted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_wire::convert::folders::{Protection, SYSTEM, conflicting_system_directory};

use crate::os::mounts;

/// The system directories of one host, which cleaning must never empty, each listed by its usual path and, if
/// different, its real path.
pub(super) struct SystemDirectories(Vec<(PathBuf, Protection)>);

impl SystemDirectories {
    /// Builds the list for the host whose root directory is `root`.
    pub(super) fn for_root(root: &Path) -> Self {
        let mut listed = Vec::with_capacity(SYSTEM.len());
        for (name, protection) in SYSTEM {
            let path = root.join(name.trim_start_matches('/'));
            // A directory that cannot be resolved is still protected under its usual path.
            let real = fs::canonicalize(&path).ok().filter(|real| *real != path);
            listed.extend([Some(path), real].into_iter().flatten().map(|path| (path, protection)));
        }
        Self(listed)
    }

    /// Also protects `directory` and all of its contents. The path must not contain symlinks.
    pub(super) fn with_protected(mut self, directory: &Path) -> Self {
        self.0.push((directory.to_owned(), Protection::Whole));
        self
    }

    /// Returns the system directory that `directory` overlaps in a way that pools may not, if any. The path must not
    /// contain symlinks.
    pub(super) fn find_conflict(&self, directory: &Path) -> io::Result<Option<&Path>> {
        let find_conflict = |directory: &Path| {
            conflicting_system_directory(
                directory,
                self.0.iter().map(|(listed, protection)| (listed.as_path(), *protection)),
            )
        };
        match find_conflict(directory) {
            Some(listed) => Ok(Some(listed)),
            None => {
                let others = mounts::elsewhere(directory)?;
                Ok(others.iter().filter(|other| !is_ostree_var(other)).find_map(|other| find_conflict(other)))
            }
        }
    }
}

/// Returns `true` if `path` is under `/sysroot/ostree/deploy/<system>/var`. On ostree hosts that is a second path to
/// `/var`, including its user data, so being under `/sysroot` does not make it a system directory.
fn is_ostree_var(path: &Path) -> bool {
    let within = path.strip_prefix("/sysroot/ostree/deploy").ok();
    within.and_then(|within| within.components().nth(1)).is_some_and(|part| part.as_os_str() == "var")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    // This test uses a temporary tree and never refers to the test host's own directories.
    #[test]
    fn recognizes_system_directories_behind_symlinks() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = &fs::canonicalize(temp_dir.path()).unwrap();
        for directory in
            ["usr/bin", "usr/lib", "etc/ssh", "data/home/ci", "data/remuda", "srv/ci", "var/lib/dpkg", "run"]
        {
            fs::create_dir_all(root.join(directory)).unwrap();
        }

        let links = [
            ("bin", "usr/bin"),
            ("lib", "usr/lib"),
            ("home", "data/home"),
            ("var/run", "../run"),
            ("var/lib/remuda", "../../data/remuda"),
        ];
        for (link, target) in links {
            symlink(target, root.join(link)).unwrap();
        }

        let system = SystemDirectories::for_root(root);
        let wrong =
            ["", "bin", "usr/bin", "usr/lib", "usr/lib/x", "etc/ssh", "data", "data/home", "var/lib/dpkg", "run"];
        for directory in wrong.into_iter().chain(["var/lib/remuda/uids", "data/remuda/replica"]) {
            assert!(system.find_conflict(&root.join(directory)).unwrap().is_some(), "{directory}");
        }
        for directory in ["data/home/ci", "data/other", "srv", "srv/ci", "run/ci", "var/lib/ci", "usr/local/ci"] {
            assert_eq!(system.find_conflict(&root.join(directory)).unwrap(), None, "{directory}");
        }
    }

    #[test]
    fn recognizes_bind_mounts_of_system_directories() {
        let temp_dir = tempfile::tempdir().unwrap();
        let root = &fs::canonicalize(temp_dir.path()).unwrap();
        for directory in ["usr/bin", "srv/tools", "srv/ci", "disk/home", "home"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        let bind = |from: &str, to: &str| rustix::mount::mount_bind(root.join(from), root.join(to));
        if let Err(error) = bind("usr/bin", "srv/tools") {
            return crate::host::fixtures::skip(&format!("no right to mount: {error}"));
        }
        bind("disk/home", "home").unwrap();
        let system = SystemDirectories::for_root(root).with_protected(&root.join("home/agent"));
        let directories = ["srv/tools", "srv/tools/x", "srv/ci", "disk", "disk/home/agent/uids"];
        let found = directories.map(|directory| system.find_conflict(&root.join(directory)));
        for point in ["srv/tools", "home"] {
            rustix::mount::unmount(root.join(point), rustix::mount::UnmountFlags::DETACH).unwrap();
        }
        let [usr, home, agent] = ["usr", "home", "home/agent"].map(|directory| root.join(directory));
        assert_eq!(found.map(Result::unwrap), [Some(usr.as_path()), Some(&usr), None, Some(&home), Some(&agent)]);
    }

    #[test]
    fn ostree_var_is_not_a_system_directory() {
        assert!(is_ostree_var(Path::new("/sysroot/ostree/deploy/fedora-coreos/var/cache/ci")));
        for system in ["/sysroot/ostree/deploy/fedora-coreos/deploy/1.0/var", "/sysroot/ostree/repo", "/var/cache/ci"] {
            assert!(!is_ostree_var(Path::new(system)), "{system}");
        }
    }
}
