//! Executes a run in a child process with its own sandbox, so that a crash or hang does not affect other runs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_testbed::child::wait_at_most;

use crate::checker::Results;

/// The time after which a quick run is considered hung. It normally takes 90 s, plus up to four minutes on a slow
/// machine and two more if the cluster does not recover. The remaining time is for downloading and checking the logs.
pub(crate) const QUICK_RUN_TIMEOUT: Duration = Duration::from_secs(720);

/// The outcome of a run in a child process.
pub(crate) struct RunOutcome {
    /// The run's directory, or `None` if the run failed before creating it.
    pub(crate) directory: Option<PathBuf>,
    /// The checkers' results, or `None` if the run failed before producing them.
    pub(crate) results: Option<Results>,
    /// The duration of the run, in seconds.
    pub(crate) seconds: f64,
}

/// Runs this executable with `args`, and kills it after `limit`.
///
/// The directory `store` is emptied first and receives the run. `mutant` names the planted bug to enable, and is empty
/// for none.
pub(crate) fn run(args: &[&str], store: &Path, mutant: &str, limit: Duration) -> Result<RunOutcome> {
    // Remove the leftovers of an earlier, unfinished run.
    if store.exists() {
        std::fs::remove_dir_all(store)?;
    }
    std::fs::create_dir_all(store)?;
    let out = std::fs::File::create(store.join("output"))?;

    let began = Instant::now();
    // The parent-death signal kills the run, and with it the sandbox, if this process dies.
    let mut child = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "--"])
        .arg(std::env::current_exe()?)
        .args(args)
        .arg("--store")
        .arg(store)
        .env("REMUDA_MUTANT", mutant)
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .spawn()
        .context("cannot run setpriv; install util-linux")?;

    if wait_at_most(&mut child, limit)?.is_none() {
        child.kill()?;
        child.wait()?;
    }
    let seconds = began.elapsed().as_secs_f64();

    let directory = find_run_directory(store)?;
    let results = directory.as_deref().map(results).transpose()?.flatten();
    Ok(RunOutcome { directory, results, seconds })
}

/// Finds the directory of the only run in `store`.
fn find_run_directory(store: &Path) -> Result<Option<PathBuf>> {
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
