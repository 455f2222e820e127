//! Queries git about a project. This runs the `git` program, because nothing else honors all of its settings, its index
//! and its ignore patterns.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use remuda_transfer::project::GitRules;
use remuda_transfer::{as_path, shown};

use crate::error::Failure;

/// The variables that git sets to tell a hook its repository. They are removed because they would also apply to
/// submodules.
const HOOK_ENV_VARS: [&str; 5] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_PREFIX", "GIT_COMMON_DIR"];

/// Runs git commands in one directory.
#[derive(Debug, Clone)]
pub(super) struct Git {
    pub(super) directory: PathBuf,
    env: Vec<(&'static str, OsString)>,
}

impl Git {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), env: Vec::new() }
    }

    /// Returns a copy that sets an environment variable for its commands.
    pub(super) fn with_env(&self, name: &'static str, value: impl Into<OsString>) -> Self {
        let mut git = self.clone();
        git.env.push((name, value.into()));
        git
    }

    /// When running in a git hook, makes the commands use the index in `GIT_INDEX_FILE`, if it belongs to this
    /// repository. During `git commit -a`, only that temporary index has the changes that are being committed.
    pub(super) fn with_index_of_hook(self) -> Self {
        let Some(index) = std::env::var_os("GIT_INDEX_FILE").and_then(|index| std::fs::canonicalize(index).ok()) else {
            return self;
        };
        let git_directory = self.stdout(&["rev-parse", "--absolute-git-dir"], b"").map(parse_path_line);
        let is_ours = git_directory.is_ok_and(|directory| index.parent() == Some(&directory));
        if is_ours { self.with_env("GIT_INDEX_FILE", index) } else { self }
    }

    fn run(&self, args: &[&str], input: &[u8]) -> Result<Output, Failure> {
        let mut command = Command::new("git");
        for name in HOOK_ENV_VARS {
            command.env_remove(name);
        }
        command.args(args).envs(self.env.iter().cloned()).current_dir(&self.directory);
        command.stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() });
        let output = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().and_then(|mut child| {
            std::thread::scope(|scope| {
                if let Some(mut stdin) = child.stdin.take() {
                    // If git stops reading, its exit status reports the reason.
                    scope.spawn(move || stdin.write_all(input).is_ok());
                }
                child.wait_with_output()
            })
        });
        output.map_err(|error| {
            Failure::other(format!(
                "{} is in a git repository, but git cannot be run to find out which files are ignored: {error}",
                shown(&self.directory)
            ))
        })
    }

    /// Runs a command that must succeed, with `input` as its stdin, and returns its stdout.
    pub(super) fn stdout(&self, args: &[&str], input: &[u8]) -> Result<Vec<u8>, Failure> {
        let output = self.run(args, input)?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let why = String::from_utf8_lossy(&output.stderr);
        Err(Failure::other(format!("git failed to read the repository in {}:\n{why}", shown(&self.directory))))
    }

    /// Runs a command like [`Self::stdout`], and returns the lines of its output.
    pub(super) fn lines(&self, args: &[&str], input: &[u8]) -> Result<Vec<String>, Failure> {
        Ok(String::from_utf8_lossy(&self.stdout(args, input)?).lines().map(str::to_owned).collect())
    }

    /// Returns the first line that a command prints, or `None` if it fails.
    pub(super) fn value(&self, args: &[&str]) -> Option<String> {
        self.lines(args, b"").ok()?.into_iter().next()
    }
}

fn run_git(directory: &Path, args: &[&str]) -> Result<Output, Failure> {
    Git::new(directory).run(args, b"")
}

fn git_stdout(directory: &Path, args: &[&str]) -> Result<Vec<u8>, Failure> {
    Git::new(directory).stdout(args, b"")
}

pub(super) fn parse_path_line(mut line: Vec<u8>) -> PathBuf {
    line.pop_if(|end| *end == b'\n');
    OsString::from_vec(line).into()
}

/// Returns `true` if a directory or one of its ancestors has a `.git`.
pub(super) fn is_below_repository(directory: &Path) -> bool {
    directory.ancestors().any(|above| above.join(".git").exists())
}

/// Returns the root of the work tree that contains a directory, or `None` if there is none or git ignores the
/// directory.
pub(super) fn find_work_tree(directory: &Path) -> Result<Option<PathBuf>, Failure> {
    if !is_below_repository(directory) {
        return Ok(None);
    }
    let top = parse_path_line(git_stdout(directory, &["rev-parse", "--show-toplevel"])?);

    // Name the directory without a trailing slash. Git expands `.` to `dir/`, which patterns such as `dir/*` match.
    let is_ignored = top != directory
        && Git::new(&top)
            .run(&["check-ignore", "--stdin", "-z"], directory.as_os_str().as_encoded_bytes())?
            .status
            .success();
    Ok((!is_ignored).then_some(top))
}

/// The files that git sees in a work tree.
#[derive(Debug, Default)]
pub(super) struct WorkTreeFiles {
    pub(super) paths: Vec<Vec<u8>>,
    /// The paths of the git repositories that contain the files. The top-level repository has an empty path, and the
    /// path of each nested one ends in `/`.
    pub(super) repositories: Vec<Vec<u8>>,
    /// The submodules that are not checked out.
    pub(super) empty_submodules: Vec<Vec<u8>>,
}

/// Lists the tracked files and the untracked, unignored files of the repository at `prefix` below `top`, including those
/// of submodules and nested repositories. `prefix` is empty or ends in `/`.
pub(super) fn list_files(top: &Path, prefix: Vec<u8>) -> Result<WorkTreeFiles, Failure> {
    let mut found = Vec::new();
    let mut repositories = Vec::new();
    let mut empty_submodules = Vec::new();
    let mut pending = vec![prefix];

    while let Some(repository) = pending.pop() {
        let args = ["ls-files", "-z", "-t", "--stage", "--cached", "--others", "--exclude-standard"];
        let listed = git_stdout(&top.join(as_path(&repository)), &args)?;
        for (name, is_repository) in listed.split(|byte| *byte == 0).filter_map(parse_ls_files_line) {
            let path = [&repository[..], name].concat();
            let full_path = || top.join(as_path(&path));
            if !is_repository {
                found.push(path);
            } else if is_checked_out(&full_path()) {
                pending.push([&path[..], b"/"].concat());
            } else {
                empty_submodules.extend(full_path().is_dir().then(|| path.clone()));
                found.push(path);
            }
        }

        repositories.push(repository);
    }
    Ok(WorkTreeFiles { paths: found, repositories, empty_submodules })
}

/// One entry of `git status`: the two letters that give a file's status in the index and in the work tree, and its
/// path.
pub(super) type Change = ([u8; 2], Vec<u8>);

/// Lists the tracked files that differ from `HEAD`.
pub(super) fn list_changes(git: &Git) -> Result<Vec<Change>, Failure> {
    let args = ["--no-optional-locks", "status", "--porcelain", "-z", "-uno", "--no-renames", "--ignore-submodules"];
    let listed = git.stdout(&args, b"")?;
    let parse = |line: &[u8]| Some((*line.first_chunk()?, line.get(3..)?.to_vec()));
    Ok(listed.split(|byte| *byte == 0).filter_map(parse).collect())
}

pub(super) fn is_checked_out(repository: &Path) -> bool {
    !repository.is_symlink() && repository.join(".git").exists()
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
    let own = if set.status.success() { Some(parse_path_line(set.stdout)) } else { GitRules::global_file() };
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
