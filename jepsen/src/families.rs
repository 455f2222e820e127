//! The `test-all` command, which does one run for each fault family and prints a table of the results.
//!
//! Families that already have a result are skipped, so the table can be filled in over several invocations.

use std::path::PathBuf;

use anyhow::Result;

use crate::cluster::executable;
use crate::generator::{Family, Workload, value_name};
use crate::rows::{self, Row, RunOptions};
use crate::verdict::Validity;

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

/// Runs the families that have no result yet, prints all results, and returns the worst verdict.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let remuda = executable(options.remuda.clone())?;
    let store = std::path::absolute(&options.store)?;
    std::fs::create_dir_all(&store)?;
    let file = store.join("rows.jsonl");
    let version = rows::version(&remuda)?;
    let mut rows: Vec<Row> = rows::read(&file)?;
    for family in options.families.iter().map(|family| value_name(*family)) {
        let same = |row: &&Row| {
            row.validity.is_some()
                && row.family == family
                && row.seed == options.seed
                && row.replicas == options.replicas
        };
        if rows.iter().any(|row| same(&row)) {
            continue;
        }
        eprintln!("{family}, seed {}, {} replicas, {} s", options.seed, options.replicas, options.faults_for);
        let run_options = RunOptions {
            remuda: Some(&remuda),
            family: family.clone(),
            seed: options.seed,
            replicas: options.replicas,
            workload: options.workload,
            faults_for: options.faults_for,
            at_a_time: 1,
        };
        let directory = store.join(format!("{family}-{}-{}", options.replicas, options.seed));
        let row = rows::run(&run_options, &directory, &version)?;
        eprintln!("  {} in {:.0} s {}", row.verdict(), row.seconds, row.because.join("; "));
        rows::add(&file, &row)?;
        rows.push(row);
    }
    print!("{}", rows::table(&rows));
    Ok(rows.iter().map(|row| row.validity.unwrap_or(Validity::Unknown)).max().unwrap_or(Validity::Unknown))
}
