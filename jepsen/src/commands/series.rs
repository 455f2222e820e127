//! Drives a series of runs, and stores each result so that the series can be resumed.
//!
//! The commands `hours`, `soak` and `test-all` are presets, which only choose the runs and report their results.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, anyhow};

use super::build_id::BuildId;
use super::run_summaries::{self, Row, RunOptions};
use crate::cluster::executable;

/// The number of consecutive runs without a verdict after which a preset gives up, because the machine evidently cannot
/// handle them.
pub(super) const MAX_INCONCLUSIVE_RUNS: usize = 3;
const RESULTS_FILE: &str = "rows.jsonl";

/// Chooses the runs of a series.
pub(super) trait Preset: Send {
    /// Returns the next run, or `None` if no further one is needed.
    fn next_run(&mut self) -> Option<RunOptions>;

    /// Takes the result of a run, whose files are in `directory`. An error ends the series.
    fn record(&mut self, row: Row, directory: &Path) -> Result<()>;
}

/// The executable under test, and the directory that stores its runs and results.
pub(super) struct Series {
    remuda: PathBuf,
    pub(super) build: BuildId,
    pub(super) store: PathBuf,
}

impl Series {
    /// Identifies the executable, and creates the store if necessary.
    pub(super) fn open(remuda: Option<PathBuf>, store: &Path) -> Result<Self> {
        let remuda = executable(remuda)?;
        std::fs::create_dir_all(store)?;
        Ok(Self { build: BuildId::of(&remuda)?, remuda, store: std::path::absolute(store)? })
    }

    /// Executes the preset's runs, `at_a_time` at once, and returns the preset with their results.
    pub(super) fn run<P: Preset>(&self, preset: P, at_a_time: u64) -> Result<P> {
        drive(preset, at_a_time, &self.store, |options, directory| {
            run_summaries::run(options, &self.remuda, at_a_time, directory, &self.build)
        })
    }
}

/// Reads the results that earlier invocations have left in `store`.
pub(super) fn stored_rows(store: &Path) -> Result<Vec<Row>> {
    run_summaries::read(&store.join(RESULTS_FILE))
}

/// Calls `execute` with each of the preset's runs and its directory, on `at_a_time` threads.
pub(super) fn drive<P: Preset>(
    preset: P,
    at_a_time: u64,
    store: &Path,
    execute: impl Fn(&RunOptions, &Path) -> Result<Row> + Sync,
) -> Result<P> {
    let preset = Mutex::new(preset);
    let lock = || preset.lock().unwrap_or_else(PoisonError::into_inner);

    let work = || -> Result<()> {
        loop {
            let Some(options) = lock().next_run() else { return Ok(()) };
            let RunOptions { name, seed, replicas, faults_for, .. } = &options;
            eprintln!("{name}: {faults_for} s of faults, seed {seed}, {replicas} replicas");

            // This thread must outlive the run, because the parent-death signal is tied to the spawning thread.
            let directory = store.join(name);
            let row = execute(&options, &directory)?;
            eprintln!("{name}: {} in {:.0} s {}", row.verdict(), row.seconds, row.because.join("; "));

            let mut preset = lock();
            run_summaries::add(&store.join(RESULTS_FILE), &row)?;
            preset.record(row, &directory)?;
        }
    };

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..at_a_time).map(|_| scope.spawn(work)).collect();

        // Wait for all threads, even if one fails.
        let ends: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
        ends.into_iter().try_for_each(|end| end.map_err(|_| anyhow!("a thread that supervised a run panicked"))?)
    })?;
    Ok(preset.into_inner().unwrap_or_else(PoisonError::into_inner))
}
