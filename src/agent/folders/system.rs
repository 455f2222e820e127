//! Recognizes this host's system directories under any of their paths.
//!
//! `/bin` may be a link to `/usr/bin`, `/home` may link to another disk, and `/srv/root` may be a bind mount of the
//! whole host. A directory is therefore compared with the list in `remuda_wire::convert::folders` by its own path,
//! against the real paths of the list's entries, and by any other paths at which it is mounted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_wire::convert::folders::{Protection, SYSTEM, conflict};

use crate::os::mounts;

/// The protected directories of one host, each listed by its usual path and, if different, its real path.
pub(super) struct SystemFolders(Vec<(PathBuf, Protection)>);

impl SystemFolders {
    /// Builds the list for the host whose root directory is `root`.
    pub(super) fn below(root: &Path) -> Self {
        let mut listed = Vec::with_capacity(SYSTEM.len());
        for (name, kept) in SYSTEM {
            let path = root.join(name.trim_start_matches('/'));
            // A directory that cannot be resolved is still protected under its usual path.
            let real = fs::canonicalize(&path).ok().filter(|real| *real != path);
            listed.extend([Some(path), real].into_iter().flatten().map(|path| (path, kept)));
        }
        Self(listed)
    }

    /// Also protects `directory` and all of its contents. The path must not contain symlinks.
    pub(super) fn and(mut self, folder: &Path) -> Self {
        self.0.push((folder.to_owned(), Protection::Whole));
        self
    }

    /// Returns the system directory that `directory` overlaps in a way that pools may not, if any. The path must not
    /// contain symlinks.
    pub(super) fn conflict(&self, folder: &Path) -> io::Result<Option<&Path>> {
        let among = |folder: &Path| conflict(folder, self.0.iter().map(|(listed, kept)| (listed.as_path(), *kept)));
        match among(folder) {
            Some(listed) => Ok(Some(listed)),
            None => {
                let others = mounts::elsewhere(folder)?;
                Ok(others.iter().filter(|other| !is_var_of_ostree(other)).find_map(|other| among(other)))
            }
        }
    }
}

/// Returns `true` if `path` is under `/sysroot/ostree/deploy/<system>/var`. On ostree hosts that is a second path to
/// `/var`, including its user data, so being under `/sysroot` does not make it a system directory.
fn is_var_of_ostree(path: &Path) -> bool {
    let within = path.strip_prefix("/sysroot/ostree/deploy").ok();
    within.and_then(|within| within.components().nth(1)).is_some_and(|part| part.as_os_str() == "var")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    // This test uses a temporary tree and never refers to the test host's own directories.
    #[test]
    fn a_system_folder_is_known_by_every_name() {
        let place = tempfile::tempdir().unwrap();
        let root = &fs::canonicalize(place.path()).unwrap();
        for folder in ["usr/bin", "usr/lib", "etc/ssh", "data/home/ci", "data/remuda", "srv/ci", "var/lib/dpkg", "run"]
        {
            fs::create_dir_all(root.join(folder)).unwrap();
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
        let system = SystemFolders::below(root);
        let wrong =
            ["", "bin", "usr/bin", "usr/lib", "usr/lib/x", "etc/ssh", "data", "data/home", "var/lib/dpkg", "run"];
        for folder in wrong.into_iter().chain(["var/lib/remuda/uids", "data/remuda/replica"]) {
            assert!(system.conflict(&root.join(folder)).unwrap().is_some(), "{folder}");
        }
        for folder in ["data/home/ci", "data/other", "srv", "srv/ci", "run/ci", "var/lib/ci", "usr/local/ci"] {
            assert_eq!(system.conflict(&root.join(folder)).unwrap(), None, "{folder}");
        }
    }

    #[test]
    fn another_mount_of_a_system_folder_is_one() {
        let place = tempfile::tempdir().unwrap();
        let root = &fs::canonicalize(place.path()).unwrap();
        for folder in ["usr/bin", "srv/tools", "srv/ci", "disk/home", "home"] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        let bind = |from: &str, to: &str| rustix::mount::mount_bind(root.join(from), root.join(to));
        if let Err(error) = bind("usr/bin", "srv/tools") {
            return crate::host::trial::skip(&format!("no right to mount: {error}"));
        }
        bind("disk/home", "home").unwrap();
        let system = SystemFolders::below(root).and(&root.join("home/agent"));
        let folders = ["srv/tools", "srv/tools/x", "srv/ci", "disk", "disk/home/agent/uids"];
        let found = folders.map(|folder| system.conflict(&root.join(folder)));
        for point in ["srv/tools", "home"] {
            rustix::mount::unmount(root.join(point), rustix::mount::UnmountFlags::DETACH).unwrap();
        }
        let [usr, home, agent] = ["usr", "home", "home/agent"].map(|folder| root.join(folder));
        assert_eq!(found.map(Result::unwrap), [Some(usr.as_path()), Some(&usr), None, Some(&home), Some(&agent)]);
    }

    #[test]
    fn what_people_keep_on_hosts_of_ostrees_is_no_system_folder() {
        assert!(is_var_of_ostree(Path::new("/sysroot/ostree/deploy/fedora-coreos/var/cache/ci")));
        for system in ["/sysroot/ostree/deploy/fedora-coreos/deploy/1.0/var", "/sysroot/ostree/repo", "/var/cache/ci"] {
            assert!(!is_var_of_ostree(Path::new(system)), "{system}");
        }
    }
}
