//! Locates the executable under test: this build's `remuda`, which includes failpoints.
//!
//! Cargo does not build another package's executables for a test, so this module builds them on first use, with the
//! same profile and target directory. Set `REMUDA_TEST_TARGET` to a directory with up-to-date executables to skip the
//! build.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The file name of the main executable.
const NAME: &str = "remuda";
/// The file name of the executable that agents start to supervise each job.
const SUPERVISOR: &str = "remuda-supervisor";

/// Returns the path of the `remuda` executable, building it first if necessary.
pub fn path() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| match std::env::var_os("REMUDA_TEST_TARGET") {
        Some(directory) => Path::new(&directory).join(NAME),
        None => build(),
    })
}

/// Returns the root directory of the checkout. It is read at run time, because clones may share a target directory.
pub fn repository() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("CARGO_MANIFEST_DIR is set by cargo or .ci/test");
    Path::new(&package).parent().expect("the package is a directory of the workspace").to_owned()
}

fn build() -> PathBuf {
    let test_executable = std::env::current_exe().expect("a test knows its executable");
    let profile = test_executable.parent().and_then(Path::parent).expect("the executable is in TARGET/PROFILE/deps");
    let target = profile.parent().expect("the profile's directory is in the target directory");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--workspace", "--bin", NAME, "--bin", SUPERVISOR]).current_dir(repository());
    if profile.ends_with("release") {
        command.arg("--release");
    }

    // Cargo sets these variables for the test. Build scripts watch them, so passing them on would rebuild dependencies.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }

    let built = command.env("CARGO_TARGET_DIR", target).output().expect("cargo can be run");
    assert!(built.status.success(), "{NAME} cannot be built: {}", String::from_utf8_lossy(&built.stderr));
    profile.join(NAME)
}
