//! Provides access to the earlier releases listed in `tests/releases`.

use std::path::{Path, PathBuf};
use std::process::Command;

use remuda_tests::support::program::repository;
use remuda_tests::support::tools;

/// An earlier release of Remuda.
#[derive(Debug)]
pub(super) struct Release {
    commit: String,
    /// The release's version, or its commit if another release has the same version.
    pub(super) name: String,
}

/// Returns all earlier releases, oldest first.
pub(super) fn all() -> Vec<Release> {
    let list = std::fs::read_to_string(repository().join("tests/releases")).expect("the list of releases can be read");
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let releases = lines.filter_map(|line| {
        let (commit, name) = line.split_once(' ')?;
        Some(Release { commit: commit.to_owned(), name: name.to_owned() })
    });
    releases.collect()
}

/// Returns the releases that are older than the one with this name, the oldest first.
pub(super) fn before(name: &str) -> Vec<Release> {
    let mut releases = all();
    let position = releases.iter().position(|release| release.name == name).expect("the release is listed");
    releases.truncate(position);
    releases
}

/// Returns the `remuda` executable of the release with this name, if it is on this machine.
pub(crate) fn program_of(name: &str) -> Option<&'static Path> {
    all().iter().find(|release| release.name == name).expect("the release is listed").program()
}

impl Release {
    /// Returns the release's `remuda` executable, or `None` if it is not on this machine. In CI, a missing executable
    /// is a panic.
    pub(super) fn program(&self) -> Option<&'static Path> {
        let found = Command::new(repository().join(".ci/releases")).args(["find", &self.commit]).output();
        let found = found.expect("the script can be run");
        if !found.status.success() {
            tools::skip(&String::from_utf8_lossy(&found.stderr));
            return None;
        }
        let directory = String::from_utf8(found.stdout).expect("the directory's name is valid UTF-8");
        Some(Box::leak(Path::new(directory.trim()).join("remuda").into_boxed_path()))
    }

    /// Returns the path of the archive with the data directories that this release wrote.
    pub(super) fn data(&self) -> PathBuf {
        repository().join(format!("src/registry/tests/golden/{}.tar.gz", self.name))
    }
}
