//! The `soak` command, which executes runs, called epochs, one after another until the time is up or one is invalid.
//!
//! Each epoch has its own process and seed, so memory use stays bounded and a failure can be replayed by itself. Epochs
//! alternate between three and five replicas and cycle through the workloads. Only the last run and invalid runs are
//! kept; every epoch adds a row to a table.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum as _;

use super::build_id::BuildId;
use super::run_summaries::{self, Row, RunOptions};
use crate::checker::verdict::Validity;
use crate::cluster::executable;
use crate::plan::options::Workload;
use crate::plan::value_name;

/// The number of consecutive epochs without a verdict after which the soak is aborted.
const MAX_INCONCLUSIVE_EPOCHS: usize = 3;

/// The options of the `soak` command.
pub(crate) struct Options {
    /// The executable under test.
    pub(crate) remuda: Option<PathBuf>,
    /// The directory in which results and runs are stored.
    pub(crate) store: PathBuf,
    /// The Markdown file that gets one table row per epoch.
    pub(crate) table: PathBuf,
    /// The first epoch's seed.
    pub(crate) seed: u64,
    /// The total duration of all epochs, in seconds.
    pub(crate) lasts: u64,
    /// The duration of each epoch's fault phase, in seconds.
    pub(crate) epoch: u64,
}

/// Runs the epochs and returns the worst verdict. Stops at the first invalid epoch and keeps its files.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let remuda = executable(options.remuda.clone())?;
    let store = std::path::absolute(&options.store)?;
    std::fs::create_dir_all(&store)?;
    let file = store.join("rows.jsonl");
    let build = BuildId::of(&remuda)?;

    let began = Instant::now();
    let mut worst = Validity::Valid;
    let mut failures = 0;
    while began.elapsed() < Duration::from_secs(options.lasts) {
        // Continue numbering after the epochs that are already in this store.
        let number = run_summaries::read::<Row>(&file)?.len() as u64;
        let asked = asked(options, &remuda, number);
        eprintln!("epoch {number}: seed {}, {} replicas, {}", asked.seed, asked.replicas, value_name(asked.workload));

        let directory = store.join("epoch");
        let row = run_summaries::run(&asked, &directory, &build)?;
        eprintln!("  {} in {:.0} s {}", row.verdict(), row.seconds, row.because.join("; "));

        run_summaries::add(&file, &row)?;
        append_table_row(&options.table, &row)?;
        worst = worst.max(row.validity.unwrap_or(Validity::Unknown));
        if row.validity == Some(Validity::Invalid) {
            let kept = store.join(format!("broken-{}", row.seed));
            std::fs::rename(&directory, &kept)?;
            eprintln!("kept in {}", kept.display());
            break;
        }

        failures = if row.validity.is_none() { failures + 1 } else { 0 };
        ensure!(
            failures < MAX_INCONCLUSIVE_EPOCHS,
            "{failures} epochs in a row had no verdict; {} has their output",
            directory.display()
        );
    }
    Ok(worst)
}

/// Returns the parameters of the epoch with the given number.
fn asked<'a>(options: &Options, remuda: &'a Path, number: u64) -> RunOptions<'a> {
    let workloads = Workload::value_variants();
    RunOptions {
        remuda: Some(remuda),
        family: String::new(),
        seed: options.seed + number,
        replicas: if number.is_multiple_of(2) { 3 } else { 5 },
        // Use each workload for two epochs, so that it runs with both cluster sizes.
        workload: workloads[usize::try_from(number / 2).unwrap_or(0) % workloads.len()],
        faults_for: options.epoch,
        at_a_time: 1,
    }
}

/// Appends a row to the Markdown table, creating the file with a header if necessary.
fn append_table_row(table: &Path, row: &Row) -> Result<()> {
    let mut text = String::new();
    if !table.exists() {
        text.push_str(
            "# Soak\n\nOne line per epoch, as `remuda-jepsen soak` adds them.\n\n\
             | seed | replicas | workload | faults | power cuts of all | failovers | calls | changes | verdict | \
             minutes | version |\n\
             |---|---|---|---|---|---|---|---|---|---|---|\n",
        );
    }

    let cuts = row.faults.get("power-all").copied().unwrap_or(0);
    text.push_str(&format!(
        "| {} | {} | {} | {} | {cuts} | {} | {} | {} | {} | {:.1} | {} |\n",
        row.seed,
        row.replicas,
        value_name(row.workload),
        row.effective(),
        row.failovers,
        row.calls,
        row.changes,
        row.verdict(),
        row.seconds / 60.0,
        row.build.version
    ));
    Ok(OpenOptions::new().create(true).append(true).open(table)?.write_all(text.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser as _;

    use super::*;

    #[test]
    fn a_soak_without_time_for_an_epoch_is_rejected() {
        let parse = |seconds| crate::commands::Args::try_parse_from(["remuda-jepsen", "soak", "--for", seconds]);
        assert!(parse("0").is_err());
        assert!(parse("1").is_ok());
    }

    #[test]
    fn epochs_cover_every_workload_with_three_and_with_five_replicas() {
        let options =
            Options { remuda: None, store: PathBuf::new(), table: PathBuf::new(), seed: 10, lasts: 1, epoch: 60 };
        let epochs = 2 * Workload::value_variants().len();
        let asked: Vec<_> = (0..epochs as u64).map(|number| asked(&options, Path::new("remuda"), number)).collect();
        let kinds: BTreeSet<(u64, String)> =
            asked.iter().map(|asked| (asked.replicas, value_name(asked.workload))).collect();
        assert_eq!(kinds.len(), epochs);
        assert_eq!((asked[0].seed, asked[15].seed), (10, 25));
    }

    #[test]
    fn a_table_grows_by_a_line_per_epoch_below_one_head() {
        let directory = tempfile::tempdir().unwrap();
        let table = directory.path().join("SOAK.md");
        let file = directory.path().join("rows.jsonl");
        let row = Row {
            family: String::new(),
            seed: 3,
            replicas: 5,
            workload: Workload::Drain,
            faults_for: 60,
            validity: Some(Validity::Valid),
            because: vec![],
            calls: 9,
            changes: 8,
            failovers: 7,
            faults: [("power-all".to_owned(), 2), ("kill-leader".to_owned(), 3)].into(),
            seconds: 90.0,
            build: BuildId::sample("a"),
        };

        for _ in 0..2 {
            append_table_row(&table, &row).unwrap();
            run_summaries::add(&file, &row).unwrap();
        }

        let text = std::fs::read_to_string(&table).unwrap();
        assert!(text.ends_with(&"| 3 | 5 | drain | 5 | 2 | 7 | 9 | 8 | valid | 1.5 | v |\n".repeat(2)), "{text}");
        assert_eq!(text.matches("| seed |").count(), 1);
        assert_eq!(run_summaries::read::<Row>(&file).unwrap(), [row.clone(), row]);
    }
}
