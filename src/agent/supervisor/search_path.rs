//! Derives a job's `PATH` from the agent's.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Returns the `PATH` value `path` without the directories that a job cannot enter when it runs as a separate user.
/// Searching them would fail with a permission error, so a missing command would be reported as not executable.
///
/// `mounted` lists the directories that are mounted into the job, whose parents' permissions do not matter.
pub(crate) fn accessible_search_path(path: &str, mounted: &[PathBuf]) -> String {
    let is_closed = |part: &Path| fs::metadata(part).is_ok_and(|found| found.is_dir() && found.mode() & 0o001 == 0);
    let is_accessible = |directory: &Path| {
        let mount = mounted.iter().filter(|mount| directory.starts_with(mount)).max();
        let top = mount.map_or(Path::new(""), PathBuf::as_path);
        !directory.ancestors().take_while(|part| part.starts_with(top)).any(is_closed)
    };
    path.split(':').filter(|directory| is_accessible(Path::new(directory))).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn omits_directories_that_other_users_cannot_enter_unless_they_are_mounted() {
        let temp_dir = tempfile::tempdir().unwrap();
        let [open, closed] = ["open", "closed"].map(|name| temp_dir.path().join(name).join("bin"));
        let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        for directory in [&open, &closed] {
            fs::create_dir_all(directory).unwrap();
            directory.ancestors().take(3).for_each(|part| set_mode(part, 0o755));
        }
        let closed_parent = closed.parent().unwrap().to_owned();
        set_mode(&closed_parent, 0o700);
        let reachable = format!("{}:/usr/bin:/not/there", open.display());
        let path = format!("{}:{reachable}", closed.display());
        assert_eq!(accessible_search_path(&path, &[]), reachable);
        assert_eq!(accessible_search_path(&path, &[closed]), path);
        assert_eq!(accessible_search_path(&path, &[closed_parent]), reachable, "the mount itself is inaccessible");
    }
}
