//! A run in a process of its own, in a sandbox of its own: one that ends badly ends alone.
//!
//! Never here: what is run, and what it means.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::checker::Results;

/// A quick run that has not ended by then never will: it takes 90 s, up to four minutes more on a slow
/// machine, and two more for a cluster that does not recover.
pub(crate) const QUICK_MAX: Duration = Duration::from_secs(450);
/// Between two looks whether a run has ended.
const LOOK: Duration = Duration::from_millis(100);

/// What came of a run.
pub(crate) struct RunOutcome {
    /// Its folder, if it got as far.
    pub(crate) folder: Option<PathBuf>,
    /// Its verdict, if it got as far.
    pub(crate) results: Option<Results>,
    /// How long it took.
    pub(crate) seconds: f64,
}

/// Runs this executable with these words, which end in a run, into a folder that is emptied first, with a bug planted or
/// none, for as long as `limit`.
pub(crate) fn run(words: &[&str], store: &Path, mutant: &str, limit: Duration) -> Result<RunOutcome> {
    // What an earlier, unfinished run left.
    if store.exists() {
        std::fs::remove_dir_all(store)?;
    }
    std::fs::create_dir_all(store)?;
    let out = std::fs::File::create(store.join("output"))?;
    let began = Instant::now();
    // The run dies with this process, and its sandbox with it.
    let mut child = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "--"])
        .arg(std::env::current_exe()?)
        .args(words)
        .arg("--store")
        .arg(store)
        .env("REMUDA_MUTANT", mutant)
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .spawn()
        .context("cannot run setpriv, of util-linux")?;
    while child.try_wait()?.is_none() {
        if began.elapsed() > limit {
            child.kill()?;
        }
        std::thread::sleep(LOOK);
    }
    let seconds = began.elapsed().as_secs_f64();
    let folder = folder(store)?;
    let results = folder.as_deref().map(results).transpose()?.flatten();
    Ok(RunOutcome { folder, results, seconds })
}

/// The one run below a folder.
fn folder(store: &Path) -> Result<Option<PathBuf>> {
    for entry in std::fs::read_dir(store)? {
        let path = entry?.path();
        if path.join("test.json").is_file() {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn results(run: &Path) -> Result<Option<Results>> {
    let file = run.join("results.json");
    if !file.is_file() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(&std::fs::read(&file)?).with_context(|| file.display().to_string())?))
}
