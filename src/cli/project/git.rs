//! Queries git about a project. This runs the `git` program, because nothing else honors all of its settings, its index
//! and its ignore patterns.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use remuda_transfer::shown;

use super::as_path;
use crate::error::Failure;
use crate::output::streams::print_note;

/// The variables that git sets to tell a hook its repository. They are removed because they would also apply to
/// submodules.
const HOOK_ENV_VARS: [&str; 5] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_PREFIX", "GIT_COMMON_DIR"];

fn run_git(directory: &Path, args: &[&str]) -> Result<Output, Failure> {
    let mut command = Command::new("git");
    for name in HOOK_ENV_VARS {
        command.env_remove(name);
    }
    command.args(args).current_dir(directory).stdin(Stdio::null()).output().map_err(|error| {
        Failure::other(format!(
            "{} is in a git repository, but git cannot be run to find out which files are ignored: {error}",
            shown(directory)
        ))
    })
}

/// Runs a git command that must succeed, and returns its stdout.
fn git_stdout(directory: &Path, args: &[&str]) -> Result<Vec<u8>, Failure> {
    let output = run_git(directory, args)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(Failure::other(format!("git failed to list the files in {}:\n{why}", shown(directory))))
}

fn parse_path_line(mut line: Vec<u8>) -> PathBuf {
    line.pop_if(|end| *end == b'\n');
    OsString::from_vec(line).into()
}

/// Returns the root of the work tree that contains a directory, or `None` if there is none or git ignores the
/// directory.
pub(super) fn find_work_tree(directory: &Path) -> Result<Option<PathBuf>, Failure> {
    if !directory.ancestors().any(|above| above.join(".git").exists()) {
        return Ok(None);
    }
    let top = parse_path_line(git_stdout(directory, &["rev-parse", "--show-toplevel"])?);
    let is_ignored = top != directory && run_git(directory, &["check-ignore", "--quiet", "."])?.status.success();
    Ok(Some(top).filter(|_| !is_ignored))
}

/// Lists the tracked files and the untracked, unignored files under `top`, including those of submodules and nested
/// repositories.
pub(super) fn list_files(top: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    let mut found = Vec::new();
    let mut pending = vec![Vec::new()];
    while let Some(repository) = pending.pop() {
        let args = ["ls-files", "-z", "-t", "--stage", "--cached", "--others", "--exclude-standard"];
        let listed = git_stdout(&top.join(as_path(&repository)), &args)?;
        for (name, is_repository) in listed.split(|byte| *byte == 0).filter_map(parse_ls_files_line) {
            let path = [&repository[..], name].concat();
            let full_path = || top.join(as_path(&path));
            if !is_repository {
                found.push(path);
            } else if !full_path().is_symlink() && full_path().join(".git").exists() {
                pending.push([&path[..], b"/"].concat());
            } else {
                if full_path().is_dir() {
                    print_note(format_args!(
                        "remuda: submodule {} is not checked out, so it will be empty on the worker",
                        shown(as_path(&path))
                    ));
                }
                found.push(path);
            }
        }
    }
    Ok(found)
}

/// Parses a line of `ls-files`, either `? PATH` or `H MODE OBJECT STAGE\tPATH`. Returns the path and whether it is a
/// repository.
fn parse_ls_files_line(line: &[u8]) -> Option<(&[u8], bool)> {
    if let Some(new) = line.strip_prefix(b"? ") {
        return Some(new.strip_suffix(b"/").map_or((new, false), |repository| (repository, true)));
    }
    let tab = line.iter().position(|byte| *byte == b'\t')?;
    Some((&line[tab + 1..], line.get(2..)?.starts_with(b"160000")))
}

/// Returns the URL of the `origin` remote, or else of the first remote.
pub(super) fn remote_url(top: &Path) -> Result<Option<String>, Failure> {
    let output = run_git(top, &["config", "--get-regexp", r"^remote\..*\.url$"])?.stdout;
    let output = String::from_utf8_lossy(&output);
    let mut remotes = output.lines().filter_map(|line| line.split_once(' '));
    let origin = remotes.clone().find(|(name, _)| *name == "remote.origin.url");
    Ok(origin.or_else(|| remotes.next()).map(|(_, address)| address.to_owned()))
}

/// Returns git's ignore patterns that are stored outside the project: the user's global ones, followed by this clone's.
pub(super) fn exclude_patterns(top: &Path) -> Result<String, Failure> {
    let set = run_git(top, &["config", "--path", "core.excludesFile"])?;
    let config = std::env::var_os("XDG_CONFIG_HOME").filter(|config| !config.is_empty()).map(PathBuf::from);
    let default_file =
        config.or_else(|| Some(std::env::home_dir()?.join(".config"))).map(|config| config.join("git/ignore"));
    let own = if set.status.success() { Some(parse_path_line(set.stdout)) } else { default_file };
    let clone_excludes = parse_path_line(git_stdout(top, &["rev-parse", "--git-path", "info/exclude"])?);
    let texts = own.into_iter().chain([clone_excludes]).filter_map(|file| std::fs::read(top.join(file)).ok());
    Ok(texts.map(|text| String::from_utf8_lossy(&text).into_owned()).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_files_and_repositories_from_ls_files() {
        assert_eq!(parse_ls_files_line(b"H 100644 e69de29 0\ta b\tc"), Some((&b"a b\tc"[..], false)));
        assert_eq!(parse_ls_files_line(b"H 160000 e69de29 0\tlib"), Some((&b"lib"[..], true)));
        assert_eq!(parse_ls_files_line(b"? new\tone"), Some((&b"new\tone"[..], false)));
        assert_eq!(parse_ls_files_line(b"? clone/"), Some((&b"clone"[..], true)));
        assert_eq!(parse_ls_files_line(b""), None);
    }
}
