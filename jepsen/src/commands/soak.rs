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

use super::run_summaries::{Row, RunOptions};
use super::series::{self, MAX_INCONCLUSIVE_RUNS, Preset, Series};
use crate::checker::verdict::Validity;
use crate::plan::options::Workload;
use crate::plan::value_name;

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
    let series = Series::open(options.remuda.clone(), &options.store)?;

    // Continue numbering after the epochs that are already in this store.
    let number = series::stored_rows(&series.store)?.len() as u64;
    let epochs = Epochs { options, began: Instant::now(), number, worst: Validity::Valid, inconclusive: 0 };
    Ok(series.run(epochs, 1)?.worst)
}

struct Epochs<'a> {
    options: &'a Options,
    began: Instant,
    /// The number of the next epoch.
    number: u64,
    worst: Validity,
    /// The number of consecutive epochs without a verdict.
    inconclusive: usize,
}

impl Preset for Epochs<'_> {
    fn next_run(&mut self) -> Option<RunOptions> {
        let has_time = self.began.elapsed() < Duration::from_secs(self.options.lasts);
        (has_time && self.worst != Validity::Invalid).then(|| epoch_options(self.options, self.number))
    }

    fn record(&mut self, row: Row, directory: &Path) -> Result<()> {
        append_table_row(&self.options.table, &row)?;
        self.number += 1;
        self.worst = self.worst.max(row.validity.unwrap_or(Validity::Unknown));

        if row.validity == Some(Validity::Invalid) {
            let kept = directory.with_file_name(format!("broken-{}", row.seed));
            std::fs::rename(directory, &kept)?;
            eprintln!("kept in {}", kept.display());
        }

        self.inconclusive = if row.validity.is_none() { self.inconclusive + 1 } else { 0 };
        ensure!(
            self.inconclusive < MAX_INCONCLUSIVE_RUNS,
            "{MAX_INCONCLUSIVE_RUNS} epochs in a row had no verdict; {} has their output",
            directory.display()
        );
        Ok(())
    }
}

/// Returns the parameters of the epoch with the given number.
fn epoch_options(options: &Options, number: u64) -> RunOptions {
    let workloads = Workload::value_variants();
    RunOptions {
        name: "epoch".to_owned(),
        family: String::new(),
        seed: options.seed + number,
        replicas: if number.is_multiple_of(2) { 3 } else { 5 },
        // Use each workload for two epochs, so that it runs with both cluster sizes.
        workload: workloads[usize::try_from(number / 2).unwrap_or(0) % workloads.len()],
        faults_for: options.epoch,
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
    use crate::commands::build_id::BuildId;
    use crate::commands::run_summaries;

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
        let asked: Vec<_> = (0..epochs as u64).map(|number| epoch_options(&options, number)).collect();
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
