//! Identifies the build under test, so that a series of runs resumes only from results of the same build.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

/// The number of hexadecimal digits that are kept of a file's SHA-256 hash.
const DIGEST_LENGTH: usize = 12;

/// The identity of a `remuda` executable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BuildId {
    /// The output of `--version`, which many builds share.
    pub(crate) version: String,
    /// The start of the executable's SHA-256 hash. It is empty in old results, which therefore match no build.
    #[serde(default)]
    pub(crate) digest: String,
}

impl BuildId {
    /// Identifies the executable at `remuda`.
    pub(crate) fn of(remuda: &Path) -> Result<Self> {
        let output = Command::new(remuda).arg("--version").output().with_context(|| remuda.display().to_string())?;
        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Ok(Self { version, digest: digest(remuda)? })
    }
}

fn digest(file: &Path) -> Result<String> {
    let contents = std::fs::File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
    let output = Command::new("sha256sum").stdin(contents).output().context("cannot run sha256sum")?;
    ensure!(output.status.success(), "sha256sum failed on {}: {}", file.display(), output.status);
    Ok(String::from_utf8_lossy(&output.stdout).chars().take(DIGEST_LENGTH).collect())
}

#[cfg(test)]
impl BuildId {
    /// Returns the identity of an imaginary build. All of them have the same version.
    pub(crate) fn sample(digest: &str) -> Self {
        Self { version: "v".into(), digest: digest.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_follows_the_contents_of_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("remuda");
        std::fs::write(&file, "abc").unwrap();
        assert_eq!(digest(&file).unwrap(), "ba7816bf8f01");
        std::fs::write(&file, "abd").unwrap();
        assert_ne!(digest(&file).unwrap(), "ba7816bf8f01");
    }
}
