//! Locates a runner's software, selects the files to upload to a worker, and builds the command that starts it there.
//!
//! The software is uploaded like a project, into the job's working directory. A worker with caches therefore only
//! receives the files that changed or that an earlier job modified. Runners work in `$HOME/runner`, which is never
//! cached, because they write credentials into their working directory.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::files;
use remuda_transfer::project::reject_if_too_broad;

use crate::error::Error;
use crate::source::RunnerProgram;

/// The start of every launch script. It sets `$program` to the first argument that exists on the worker, and changes to
/// the runner's directory.
const LAUNCH_SCRIPT_PRELUDE: &str = r#"unset RUNNER_SCRIPT
for program; do program=$(command -v "$program") && break; done
[ -n "$program" ] || { echo "the worker has no $1: install it there, or upload it with --software, which skips top-level names that start with a dot"; exit 127; }
case $program in /*) ;; *) program=$PWD/${program#./} ;; esac
mkdir -p "$HOME/runner" && cd "$HOME/runner" || exit
"#;

/// The part of every runner's launch script that sets up the CA certificates and directory permissions that CI jobs
/// expect.
///
/// Node.js, which runs most actions, ignores the system's CAs unless it is pointed to them. In a fresh root, which is
/// recognized by its paths, steps that switch to another user must be able to reach the checkout and the tools below
/// root's home directory.
pub(crate) const JOB_ENVIRONMENT_SCRIPT: &str = r#"for bundle in "${SSL_CERT_FILE-}" /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem /etc/ssl/cert.pem; do
  [ ! -r "$bundle" ] || { export NODE_EXTRA_CA_CERTS="${NODE_EXTRA_CA_CERTS-$bundle}"; break; }
done
[ "$REMUDA_FOLDER:$HOME" != /work:/root ] || { mkdir -p /root/.cache && chmod go+x /root /root/.cache; }
"#;

/// The local files that make up a runner's software.
#[derive(Debug)]
pub struct SoftwareFiles {
    /// The directory that contains the files.
    pub top: PathBuf,
    /// The files and subdirectories that belong to the software, relative to `top`.
    pub entries: Vec<OsString>,
}

/// The location of a runner's software, which is either on this machine or installed on the workers.
#[derive(Debug)]
pub struct RunnerSoftware {
    /// The local file or directory to upload, or `None` if the runner is installed on the workers.
    path: Option<PathBuf>,
    program: RunnerProgram,
    /// The files and directories in which this process keeps credentials.
    private_paths: Vec<PathBuf>,
}

impl RunnerSoftware {
    /// Resolves the `--software` path and checks that it contains a usable runner. The `private_paths` are never
    /// uploaded, even if they are in the software's directory.
    pub fn find(given_path: Option<&Path>, program: RunnerProgram, private_paths: Vec<PathBuf>) -> Result<Self, Error> {
        let path = given_path.map(files::locate).transpose().map_err(Error::usage)?;
        let software = Self { path, program, private_paths };
        software.resolve().map(|_| software)
    }

    /// Returns the private paths that are in the software's directory, relative to it.
    pub fn excluded_paths(&self) -> Vec<PathBuf> {
        let Some(Ok(top)) = self.path.as_ref().map(fs::canonicalize) else { return Vec::new() };
        let private = self.private_paths.iter().filter_map(|private| files::locate(private).ok()?.canonicalize().ok());
        private.filter_map(|private| Some(private.strip_prefix(&top).ok()?.to_owned())).collect()
    }

    /// Returns the files to upload and the program's path among them. This is resolved on every use, so that upgrading
    /// needs no restart.
    fn resolve(&self) -> Result<Option<(SoftwareFiles, Option<PathBuf>)>, Error> {
        let Some(given_path) = &self.path else { return Ok(None) };
        let invalid = |why: &dyn std::fmt::Display| Error::usage(format!("--software {}: {why}", given_path.display()));
        let path = fs::canonicalize(given_path).map_err(|error| invalid(&error))?;

        let RunnerProgram { relative_paths, settings_files, .. } = self.program;
        let excluded = self.excluded_paths();
        if excluded.contains(&PathBuf::new()) {
            return Err(invalid(&"this command keeps its credentials there: give the software its own directory"));
        }

        let (top, entries, program) = match (path.is_dir(), path.parent(), path.file_name()) {
            (false, Some(top), Some(name)) => (top.to_owned(), vec![name.to_owned()], Some(PathBuf::from(name))),
            _ => {
                reject_if_too_broad(&path).map_err(|why| invalid(&why))?;
                let mut entries = list_file_names(&path).map_err(|error| invalid(&error))?;
                // Skip the credentials and job files that a runner leaves behind if it has been used in this directory.
                entries.retain(|name| {
                    let name = name.to_string_lossy();
                    // A user's own runner may need names such as `_internal`.
                    let is_leftover = if relative_paths.is_empty() {
                        matches!(&*name, "_work" | "_diag")
                    } else {
                        name.starts_with('_')
                    };
                    !(is_leftover || name.starts_with('.')) || settings_files.contains(&&*name)
                });
                let entries = remove_excluded(&path, entries, &excluded).map_err(|error| invalid(&error))?;

                let program = relative_paths.iter().find_map(|wanted| find_program(&path, Path::new(wanted)));
                (path, entries, program)
            }
        };

        if let Some(wanted) = relative_paths.first() {
            let file = top.join(
                program.as_ref().ok_or_else(|| invalid(&format_args!("the directory does not contain {wanted}")))?,
            );
            if wanted.contains('/') && !given_path.is_dir() {
                return Err(invalid(&format_args!("unpack it, and give the directory that contains {wanted}")));
            }
            if !is_executable(&file) {
                return Err(invalid(&format_args!(
                    "{} is not executable: unpack it, or `chmod +x` it",
                    file.display()
                )));
            }
            if !fs::canonicalize(&file).is_ok_and(|file| file.starts_with(&top)) {
                return Err(invalid(&format_args!(
                    "{} is a symlink that points outside the directory: give its target instead",
                    file.display()
                )));
            }
        }

        Ok(Some((SoftwareFiles { top, entries }, program)))
    }

    /// Returns the files to upload to a worker, or `None` if the runner is installed there.
    pub fn files(&self) -> Result<Option<SoftwareFiles>, Error> {
        Ok(self.resolve()?.map(|(files, _)| files))
    }

    /// Returns the command line that runs a shell script on a worker, and adds what that needs to `env`. The script
    /// finds the runner's path in `$program`.
    pub fn script_command(&self, script: &str, env: &mut HashMap<String, String>) -> Vec<String> {
        // Pass the script in a variable, to keep the command short in job and process listings.
        env.insert("RUNNER_SCRIPT".to_owned(), format!("{LAUNCH_SCRIPT_PRELUDE}{JOB_ENVIRONMENT_SCRIPT}{script}"));
        let RunnerProgram { relative_paths, installed, .. } = &self.program;
        let sent = self.resolve().ok().flatten().and_then(|(_, sent)| sent).filter(|_| !relative_paths.is_empty());
        let programs = sent.map_or_else(|| installed.clone(), |program| vec![format!("./{}", program.display())]);
        ["sh", "-c", r#"eval "$RUNNER_SCRIPT""#, "runner"].map(str::to_owned).into_iter().chain(programs).collect()
    }
}

fn list_file_names(directory: &Path) -> std::io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Removes the `excluded` paths from `entries`. A directory that contains one is replaced by its other entries.
fn remove_excluded(top: &Path, mut entries: Vec<OsString>, excluded: &[PathBuf]) -> std::io::Result<Vec<OsString>> {
    let mut kept = Vec::new();
    while let Some(entry) = entries.pop().map(PathBuf::from) {
        if !excluded.iter().any(|path| path.starts_with(&entry)) {
            kept.push(entry.into_os_string());
        } else if !excluded.contains(&entry) {
            entries.extend(list_file_names(&top.join(&entry))?.iter().map(|name| entry.join(name).into_os_string()));
        }
    }
    Ok(kept)
}

fn is_executable(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o100 != 0)
}

/// Finds the file named `wanted`, or else the newest one whose name starts with it, as versioned downloads do.
/// Executables are preferred over files such as checksums.
fn find_program(directory: &Path, wanted: &Path) -> Option<PathBuf> {
    if directory.join(wanted).is_file() {
        return Some(wanted.to_owned());
    }
    let begins = |name: &OsString| name.to_string_lossy().starts_with(&*wanted.to_string_lossy());
    let names = list_file_names(directory).ok()?.into_iter().filter(begins).map(PathBuf::from);
    names.max_by_key(|name| {
        (
            is_executable(&directory.join(name)),
            fs::metadata(directory.join(name)).and_then(|found| found.modified()).ok(),
        )
    })
}
