//! Configures the package managers that hard-link packages from a cache in `HOME` into the project.
//!
//! In a job with its own mounts, `HOME` and the working directory are separate mounts, and hard links between them
//! fail. Left alone, uv then prints a warning, and pnpm moves its store into the project, where it is not cached.

use std::path::Path;

/// The files that mark a project as using pnpm.
const PNPM_PROJECT_FILES: [&str; 2] = ["pnpm-lock.yaml", "pnpm-workspace.yaml"];

/// Returns the environment variables that make uv and pnpm keep their package caches in `home`, and copy packages into
/// the project instead of hard-linking them.
///
/// `project` is the path on the host of the job's working directory, and `subdirectory` the one in which `command`
/// starts.
pub(super) fn variables(home: &str, project: &Path, subdirectory: &str, command: &[String]) -> Vec<(String, String)> {
    let has_pnpm_files = |directory: &Path| {
        PNPM_PROJECT_FILES.iter().any(|name| project.join(directory).join(name).symlink_metadata().is_ok())
    };
    let uses_pnpm =
        command.iter().any(|word| word.contains("pnpm")) || Path::new(subdirectory).ancestors().any(has_pnpm_files);
    // Before version 11, pnpm reads only npm's variables. npm warns about those that it does not know, so projects that
    // do not use pnpm must not get them.
    let prefixes = ["pnpm_config"].into_iter().chain(uses_pnpm.then_some("npm_config"));
    let pnpm = prefixes.flat_map(|prefix| {
        [
            (format!("{prefix}_store_dir"), format!("{home}/.cache/pnpm/store")),
            (format!("{prefix}_package_import_method"), "clone-or-copy".to_owned()),
        ]
    });
    pnpm.chain([("UV_LINK_MODE".to_owned(), "copy".to_owned())]).collect()
}
