//! Runs each file in `tests/cli/scripts` as a test. `tests/cli/README.md` describes the format of these files.

mod run;
mod script;
mod self_tests;
mod transcript;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use libtest_mimic::{Arguments, Trial};
use remuda_tests::support::program;

use crate::script::Script;

fn main() -> Result<ExitCode> {
    let directory = program::repository().join("tests/cli/scripts");

    let mut tests = self_tests::all();
    for path in script_files(&directory)? {
        let name = path.strip_prefix(&directory)?.display().to_string();
        let script = Script::parse(&std::fs::read_to_string(&path)?);
        let is_slow = script.as_ref().is_ok_and(|script| script.is_slow);

        let test = move || {
            let outcome = script.and_then(|script| run::run(&script, &path));
            outcome.map_err(|error| format!("{}: {error:#}", path.display()).into())
        };
        tests.push(Trial::ignorable_test(name, test).with_ignored_flag(is_slow));
    }

    Ok(libtest_mimic::run(&Arguments::from_args(), tests).exit_code())
}

/// Lists the scripts in `directory` and its subdirectories, sorted by path.
fn script_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(script_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "sh") {
            files.push(path);
        } else {
            // Editors leave hidden files and backups. Anything else may be a test that would never run.
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            ensure!(name.starts_with(['.', '#']) || name.ends_with('~'), "{} must end with .sh", path.display());
        }
    }

    files.sort();
    Ok(files)
}
