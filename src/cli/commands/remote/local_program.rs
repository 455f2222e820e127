//! Explains why a program that is installed on the user's machine was not found on the worker.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Returns a hint that says where this machine has `program` and how to give it to jobs, or `None` if it is not in the
/// caller's `PATH` either.
pub(crate) fn missing_on_worker_hint(program: &str) -> Option<String> {
    if program.contains('/') {
        return None;
    }
    let is_program =
        |path: &Path| path.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0);
    let path = std::env::var_os("PATH")?;
    let directory = std::env::split_paths(&path).find(|directory| is_program(&directory.join(program)))?;
    Some(format!(
        "you have {program} in {}, but jobs do not: start `remuda dev --tools auto` from this shell, or add the \
         directory to the agent's `tools` setting and PATH",
        directory.display()
    ))
}
