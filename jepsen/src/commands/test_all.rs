//! The `test-all` command, which does one run for each fault family and prints a table of the results.
//!
//! A family is skipped if it has a result for the same options and executable, so the table can be filled in over
//! several invocations. Other results in the store affect neither the table nor the verdict.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::build_id::BuildId;
use super::run_summaries::{self, Row, RunOptions};
use super::series::{self, Preset, Series};
use crate::checker::verdict::Validity;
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
    let series = Series::open(options.remuda.clone(), &options.store)?;
    let rows = series.run(EachFamily::resume(options, &series.build)?, 1)?.rows;

    print!("{}", run_summaries::table(&rows));
    Ok(rows.iter().map(|row| row.validity.unwrap_or(Validity::Unknown)).max().unwrap_or(Validity::Unknown))
}

/// Collects one result for each family, from the store if possible.
struct EachFamily<'a> {
    options: &'a Options,
    build: &'a BuildId,
    stored: Vec<Row>,
    rows: Vec<Row>,
}

impl<'a> EachFamily<'a> {
    fn resume(options: &'a Options, build: &'a BuildId) -> Result<Self> {
        Ok(Self { options, build, stored: series::stored_rows(&options.store)?, rows: Vec::new() })
    }
}

impl Preset for EachFamily<'_> {
    fn next_run(&mut self) -> Option<RunOptions> {
        let Options { seed, replicas, workload, faults_for, .. } = *self.options;
        loop {
            let family = value_name(*self.options.families.get(self.rows.len())?);
            let name =
                format!("{family}-{}-{replicas}-{seed}-{faults_for}s-{}", value_name(workload), self.build.digest);
            let run = RunOptions { name, family, seed, replicas, workload, faults_for };

            match self.stored.iter().find(|row| row.validity.is_some() && row.is_of(&run, self.build)) {
                Some(row) => self.rows.push(row.clone()),
                None => return Some(run),
            }
        }
    }

    fn record(&mut self, row: Row, _directory: &Path) -> Result<()> {
        self.rows.push(row);
        Ok(())
    }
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
        let preset = EachFamily::resume(options, &build).unwrap();
        let finished = series::drive(preset, 1, &options.store, |run_options, _| {
            Ok(Row { validity, ..Row::new(run_options, &build) })
        });
        finished.unwrap().rows.iter().map(|row| row.validity).collect()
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
