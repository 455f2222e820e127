//! The `test-all` command, which does one run for each fault family and prints a table of the results.
//!
//! A family is skipped if it has a result for the same options and executable, so the table can be filled in over
//! several invocations. Other results in the store affect neither the table nor the verdict.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::build_id::BuildId;
use super::run_summaries::{self, Row, RunOptions};
use crate::checker::verdict::Validity;
use crate::cluster::executable;
use crate::plan::faults::Family;
use crate::plan::options::Workload;
use crate::plan::value_name;

/// The options of the `test-all` command.
pub(crate) struct Options {
    /// The executable under test.
    pub(crate) remuda: Option<PathBuf>,
    /// The directory in which results and runs are stored.
    pub(crate) store: PathBuf,
    /// The seed of the runs.
    pub(crate) seed: u64,
    /// The number of replicas.
    pub(crate) replicas: u64,
    /// The client workload.
    pub(crate) workload: Workload,
    /// The duration of the fault phase of each run, in seconds.
    pub(crate) faults_for: u64,
    /// The fault families to run.
    pub(crate) families: Vec<Family>,
}

/// Runs the families that have no result yet, prints the result of each family, and returns the worst verdict.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let remuda = executable(options.remuda.clone())?;
    let build = BuildId::of(&remuda)?;
    let rows = resume(options, &build, |run_options, directory| {
        run_summaries::run(&RunOptions { remuda: Some(&remuda), ..run_options.clone() }, directory, &build)
    })?;
    print!("{}", run_summaries::table(&rows));
    Ok(rows.iter().map(|row| row.validity.unwrap_or(Validity::Unknown)).max().unwrap_or(Validity::Unknown))
}

/// Returns one row per family. It comes from the store if possible, and otherwise from `run`, which is given the run's
/// directory.
fn resume(
    options: &Options,
    build: &BuildId,
    mut run: impl FnMut(&RunOptions<'_>, &Path) -> Result<Row>,
) -> Result<Vec<Row>> {
    let Options { seed, replicas, workload, faults_for, .. } = *options;
    let store = std::path::absolute(&options.store)?;
    std::fs::create_dir_all(&store)?;
    let file = store.join("rows.jsonl");
    let stored: Vec<Row> = run_summaries::read(&file)?;

    let mut rows = Vec::new();
    for family in options.families.iter().map(|family| value_name(*family)) {
        let name = format!("{family}-{}-{replicas}-{seed}-{faults_for}s-{}", value_name(workload), build.digest);
        let run_options = RunOptions { remuda: None, family, seed, replicas, workload, faults_for, at_a_time: 1 };
        if let Some(row) = stored.iter().find(|row| row.validity.is_some() && row.is_of(&run_options, build)) {
            rows.push(row.clone());
            continue;
        }

        eprintln!("{}, seed {seed}, {replicas} replicas, {faults_for} s", run_options.family);
        let row = run(&run_options, &store.join(name))?;
        eprintln!("  {} in {:.0} s {}", row.verdict(), row.seconds, row.because.join("; "));
        run_summaries::add(&file, &row)?;
        rows.push(row);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: Option<Validity> = Some(Validity::Valid);
    const INVALID: Option<Validity> = Some(Validity::Invalid);

    fn options(store: &Path) -> Options {
        Options {
            remuda: None,
            store: store.to_owned(),
            seed: 1,
            replicas: 3,
            workload: Workload::Mixed,
            faults_for: 600,
            families: vec![Family::Kill],
        }
    }

    /// Returns the verdicts of an invocation in which every new run ends with `validity`.
    fn verdicts(options: &Options, digest: &str, validity: Option<Validity>) -> Vec<Option<Validity>> {
        let build = BuildId::sample(digest);
        let rows = resume(options, &build, |run_options, _| Ok(Row { validity, ..Row::new(run_options, &build) }));
        rows.unwrap().iter().map(|row| row.validity).collect()
    }

    #[test]
    fn a_result_is_reused_only_for_the_same_options_and_executable() {
        let store = tempfile::tempdir().unwrap();
        let same = || options(store.path());
        assert_eq!(verdicts(&same(), "a", VALID), [VALID]);
        assert_eq!(verdicts(&same(), "b", INVALID), [INVALID]);
        for changed in [
            Options { workload: Workload::Share, ..same() },
            Options { faults_for: 60, ..same() },
            Options { seed: 2, ..same() },
            Options { replicas: 5, ..same() },
        ] {
            assert_eq!(verdicts(&changed, "a", INVALID), [INVALID]);
        }
        let more = Options { families: vec![Family::Kill, Family::Pause], ..same() };
        assert_eq!(verdicts(&more, "a", INVALID), [VALID, INVALID]);
    }

    #[test]
    fn a_run_without_a_verdict_is_replaced() {
        let store = tempfile::tempdir().unwrap();
        assert_eq!(verdicts(&options(store.path()), "a", None), [None]);
        assert_eq!(verdicts(&options(store.path()), "a", VALID), [VALID]);
    }
}
