//! Prepares the git repositories that a project sync has written on the worker for use, by refreshing their indexes.
//!
//! The client sends a git index without `stat` data. Until it is refreshed, commands such as `git diff-index` report
//! every file as changed.

use std::io::ErrorKind;
use std::process::{Command, Stdio};

use remuda_daemon::escape;

use super::files::ProjectTree;
use super::index::{FileStatSnapshot, HashedFiles};
use crate::dates::TIMESTAMP_RESOLUTION;
use crate::{Report, as_path};

/// Refreshes the git index of each repository, and warns if git cannot use one. Does nothing if git is not installed.
///
/// A refreshed index keeps the hash of the one that was sent in `files`. It is therefore not sent again, and git does
/// not read all files again, until the client or a job changes it.
pub(super) fn refresh_indexes(
    tree: &mut ProjectTree,
    files: &mut HashedFiles,
    repositories: &[Vec<u8>],
    report: &mut Report,
) {
    let mut has_new_stamp = false;
    for repository in repositories {
        let separator: &[u8] = if repository.is_empty() { b"" } else { b"/" };
        let directory = [repository, separator, b".git"].concat();

        let mut git = Command::new("git");
        git.args(["update-index", "-q", "--unmerged", "--ignore-submodules", "--refresh"]);
        let failure = match git.current_dir(tree.path(repository)).stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => None,
            Ok(output) => Some(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned()),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => Some(error.to_string()),
        };
        if let Some(why) = failure {
            report.warn(as_path(&directory), format_args!("git cannot refresh the index: {}", escape::line(&why)));
        }

        let index = [&directory[..], b"/index"].concat();
        if let Some(known) = files.get_mut(&index) {
            let stamp = tree.metadata(&index).ok().flatten().map(|found| FileStatSnapshot::of(&found));
            has_new_stamp |= std::mem::replace(&mut known.stamp, stamp) != stamp;
        }
    }

    if has_new_stamp {
        // A stamp is only kept once a further change would be certain to alter it.
        std::thread::sleep(TIMESTAMP_RESOLUTION);
    }
}
