//! A runner's software: where it is, its way to a worker, and the command that starts it there.
//!
//! It travels as a project does, into the job's working folder: a worker that keeps caches gets only what has changed, or what an
//! earlier job has touched. Runners work in `$HOME/runner`, which no cache keeps, since they write credentials beside themselves.
//!
//! Never here: the flags of any one runner.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use remuda_client::{Client, Lease};
use remuda_daemon::files;

use super::source::{Launch, Program};
use crate::failure::Failure;
use crate::project::Project;
use crate::run;

/// Sets `$program` to the first of the script's arguments that is there, and goes to a folder of the runner's own.
const PRELUDE: &str = r#"unset RUNNER_SCRIPT
for program; do program=$(command -v "$program") && break; done
[ -n "$program" ] || { echo "the worker has no $1: install it there, or send it along with --software"; exit 127; }
case $program in /*) ;; *) program=$PWD/${program#./} ;; esac
mkdir -p "$HOME/runner" && cd "$HOME/runner" || exit
"#;

#[derive(Debug)]
pub(super) struct Software {
    /// The file or folder that is sent.
    path: Option<PathBuf>,
    in_folder: &'static [&'static str],
    installed: Vec<String>,
}

impl Software {
    /// Finds all that can be wrong with it here.
    pub(super) fn find(named: Option<&Path>, program: &Program) -> Result<Self, Failure> {
        let path = named.map(files::locate).transpose().map_err(Failure::usage)?;
        let software = Self { path, in_folder: program.in_folder, installed: program.installed.clone() };
        software.look().map(|_| software)
    }

    /// What is to be sent, and the program's path in it. It is looked for each time, so that an upgrade needs no restart.
    fn look(&self) -> Result<Option<(Project, Option<PathBuf>)>, Failure> {
        let Some(named) = &self.path else { return Ok(None) };
        let wrong = |why: &dyn std::fmt::Display| Failure::usage(format!("--software {}: {why}", named.display()));
        let path = fs::canonicalize(named).map_err(|error| wrong(&error))?;
        let (top, entries, program) = match (path.is_dir(), path.parent(), path.file_name()) {
            (false, Some(top), Some(name)) => (top.to_owned(), vec![name.to_owned()], Some(PathBuf::from(name))),
            _ => {
                Project::refuse_home(&path).map_err(|why| wrong(&why))?;
                let mut entries = names_in(&path).map_err(|error| wrong(&error))?;
                // A runner that has worked in this folder has left its credentials and its jobs' files there.
                entries.retain(|name| !name.to_string_lossy().starts_with(['.', '_']));
                let program = self.in_folder.iter().find_map(|wanted| newest(&path, Path::new(wanted)));
                (path, entries, program)
            }
        };
        if let Some(wanted) = self.in_folder.first() {
            let file = top.join(program.as_ref().ok_or_else(|| wrong(&format_args!("the folder has no {wanted}")))?);
            if wanted.contains('/') && !named.is_dir() {
                return Err(wrong(&format_args!("unpack it, and name the folder that has {wanted}")));
            }
            if !is_program(&file) {
                return Err(wrong(&format_args!("{} is no program: unpack it, or `chmod +x` it", file.display())));
            }
            if !fs::canonicalize(&file).is_ok_and(|file| file.starts_with(&top)) {
                return Err(wrong(&format_args!(
                    "{} is a link out of the folder: name what it leads to",
                    file.display()
                )));
            }
        }
        Ok(Some((Project::from_entries(top, entries), program)))
    }

    pub(super) async fn send(&self, client: &Client, lease: &Lease) -> Result<(), Failure> {
        let Some((project, _)) = self.look()? else { return Ok(()) };
        let listed = tokio::task::spawn_blocking(move || project.source()).await;
        run::send_project(client, lease, listed.map_err(|error| Failure::other(error.to_string()))??).await
    }

    /// The command of a launch, and its variables with those that were typed.
    pub(super) fn command(
        &self,
        launch: Launch,
        typed: &HashMap<String, String>,
    ) -> (Vec<String>, HashMap<String, String>) {
        let mut env = typed.clone();
        env.extend(launch.env);
        if !launch.command.is_empty() {
            return (launch.command, env);
        }
        // In a variable, so that lists of jobs and processes have one short line.
        env.insert("RUNNER_SCRIPT".to_owned(), format!("{PRELUDE}{}", launch.script));
        let sent = self.look().ok().flatten().and_then(|(_, program)| program).filter(|_| !self.in_folder.is_empty());
        let programs = sent.map_or_else(|| self.installed.clone(), |program| vec![format!("./{}", program.display())]);
        (
            ["sh", "-c", r#"eval "$RUNNER_SCRIPT""#, "runner"].map(str::to_owned).into_iter().chain(programs).collect(),
            env,
        )
    }
}

fn names_in(folder: &Path) -> std::io::Result<Vec<OsString>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect()
}

fn is_program(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o100 != 0)
}

/// The file of this name; else the newest whose name begins so, as downloads are called, and a program before its checksum.
fn newest(folder: &Path, wanted: &Path) -> Option<PathBuf> {
    if folder.join(wanted).is_file() {
        return Some(wanted.to_owned());
    }
    let begins = |name: &OsString| name.to_string_lossy().starts_with(&*wanted.to_string_lossy());
    let names = names_in(folder).ok()?.into_iter().filter(begins).map(PathBuf::from);
    names.max_by_key(|name| {
        (is_program(&folder.join(name)), fs::metadata(folder.join(name)).and_then(|found| found.modified()).ok())
    })
}
