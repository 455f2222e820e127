//! The `mutants` command, which tests the harness by enabling planted bugs and recording which checkers catch them.
//!
//! Each bug gets a quick run, or a short run with the faults that it needs. With `--full`, bugs that are still uncaught
//! get up to five longer runs with faults of all families, and so does the clean build.
//!
//! The executable from `.ci/mutants bugs` contains all bugs in `bugs.toml`, and an environment variable enables one.
//! Each run has its own process and sandbox. Results are stored as runs finish, so an interrupted series can be
//! resumed.
//!
//! # Invariants
//! * A bug counts as caught only if a process logged that it triggered and a checker found a violation.
//! * The clean build runs with the same seeds. A violation there, or in a run whose bug never triggered, is a false
//!   alarm.

mod bugs;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::build_id::BuildId;
use super::{child_run, run_summaries};
use crate::checker::Results;
use crate::checker::verdict::Validity;
use crate::cluster::{binary_contains, executable};
use crate::plan::value_name;
use bugs::{BUGS, Bug, NO_BUG};

/// The maximum number of longer runs for a bug that has not been caught.
const FULL_RUNS: u64 = 5;
/// The flag for a longer run, which has one minute of faults.
const FULL_RUN_FLAG: &str = "--faults-for=60";
/// The flag for a run that injects each of a bug's required faults once.
const SHORT_RUN_FLAG: &str = "--faults-for=1";

/// The options of the `mutants` command.
pub(crate) struct Options {
    /// The executable with planted bugs.
    pub(crate) remuda: Option<PathBuf>,
    /// The directory in which runs are stored.
    pub(crate) store: PathBuf,
    /// A results file whose rows count whichever executable they are from, or `None` to use the store's own file.
    pub(crate) rows: Option<PathBuf>,
    /// The seed of the runs, or of each bug's first run if `full` is set.
    pub(crate) seed: u64,
    /// Whether to do longer runs for the bugs that have not been caught.
    pub(crate) full: bool,
    /// The bugs to test, or empty for all.
    pub(crate) only: Vec<String>,
}

/// The outcome of a run with a planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Detection {
    /// The bug triggered and a checker found a violation.
    Caught,
    /// The bug triggered, but no checker found a violation.
    Missed,
    /// The bug never triggered and no checker found a violation.
    Dormant,
    /// No bug was enabled and no checker found a violation.
    Clean,
    /// A checker found a violation although no bug triggered.
    FalseAlarm,
    /// The run ended without a verdict.
    Failed,
}

/// The stored result of one run with a planted bug.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    bug: String,
    seed: u64,
    /// Whether this was a longer run, with faults of all families.
    #[serde(default)]
    full: bool,
    detection: Detection,
    /// The checkers that found a violation.
    found_by: Vec<String>,
    seconds: f64,
    /// The executable that was tested.
    #[serde(flatten)]
    build: BuildId,
}

/// Performs the runs that have no result yet, and prints all results.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let remuda = executable(options.remuda.clone())?;
    ensure!(
        binary_contains(&remuda, "REMUDA_MUTANT")?,
        "{} has no planted bugs; `make chaos-bugs` builds them",
        remuda.display()
    );
    for name in &options.only {
        ensure!(BUGS.iter().any(|bug| bug.name == *name), "unknown bug {name}; jepsen/bugs.toml lists the bugs");
    }

    std::fs::create_dir_all(&options.store)?;
    let build = BuildId::of(&remuda)?;
    let mut rows = stored_rows(options, &build)?;

    for bug in BUGS.iter().filter(|bug| options.only.is_empty() || options.only.contains(&bug.name)) {
        for seed in options.seed..options.seed + if options.full { FULL_RUNS } else { 1 } {
            let found = rows.iter().any(|row| row.bug == bug.name && row.detection == Detection::Caught);
            let same = |row: &Row| row.bug == bug.name && row.seed == seed && row.full == options.full;
            if (options.full && found) || rows.iter().any(same) {
                continue;
            }

            eprintln!("{}, seed {seed}", bug.name);
            let row = look_for_bug(bug, seed, &remuda, options, &build)?;
            eprintln!("  {:?} in {:.0} s {}", row.detection, row.seconds, row.found_by.join(", "));
            run_summaries::add(&results_file(options), &row)?;
            rows.push(row);
        }
    }

    print!("{}", matrix(&rows));
    let foreign = rows.iter().filter(|row| row.build != build).count();
    if foreign > 0 {
        println!("{foreign} of these results are from other executables; omit --rows to test this one");
    }
    Ok(verdict(&rows))
}

fn results_file(options: &Options) -> PathBuf {
    options.rows.clone().unwrap_or_else(|| options.store.join("rows.jsonl"))
}

/// Reads the results to resume from. Those of other executables count only in a file that the user named.
fn stored_rows(options: &Options, build: &BuildId) -> Result<Vec<Row>> {
    let mut rows: Vec<Row> = run_summaries::read(&results_file(options))?;
    rows.retain(|row| options.rows.is_some() || row.build == *build);
    Ok(rows)
}

/// Looks for `bug` with one seed. A quick run first goes through its faults only once, because that finds most bugs.
fn look_for_bug(bug: &Bug, seed: u64, remuda: &Path, options: &Options, build: &BuildId) -> Result<Row> {
    let run = |flags: &[&str]| run_with_bug(bug, seed, flags, remuda, options, build);
    match (options.full, bug.faults.as_str()) {
        (false, "") => {
            let row = run(&["--quick", "--no-repeat"])?;
            if matches!(row.detection, Detection::Caught | Detection::FalseAlarm) {
                Ok(row)
            } else {
                run(&["--quick", "--minimum-calls"])
            }
        }
        (true, "") => run(&[FULL_RUN_FLAG]),
        (full, faults) => run(&[if full { FULL_RUN_FLAG } else { SHORT_RUN_FLAG }, "--fault", faults]),
    }
}

/// Performs one run with `bug` enabled, and with the faults that `flags` select.
fn run_with_bug(
    bug: &Bug,
    seed: u64,
    flags: &[&str],
    remuda: &Path,
    options: &Options,
    build: &BuildId,
) -> Result<Row> {
    let store = options.store.join(format!("{}-{seed}", bug.name));
    let mutant = if bug.name == NO_BUG { "" } else { &bug.name };
    let remuda = remuda.to_str().with_context(|| format!("the path {} is not valid UTF-8", remuda.display()))?;
    let seed_arg = seed.to_string();
    let workload = value_name(bug.workload);
    let replicas = bug.replicas.map(|count| format!("--replicas={count}"));

    let mut args = vec!["test", "--workload", &workload];
    args.extend(replicas.as_deref());
    args.extend(flags);
    args.extend(["--seed", &seed_arg, "--remuda", remuda]);

    // Allow more time for these runs, because leases may last ten minutes after a restore.
    let limit = if options.full || !bug.faults.is_empty() {
        child_run::QUICK_RUN_TIMEOUT * 4
    } else {
        child_run::QUICK_RUN_TIMEOUT
    };
    let outcome = child_run::run(&args, &store, mutant, limit)?;

    let triggered = outcome.directory.as_deref().map_or(Ok(false), |run| has_triggered(run, &bug.name))?;
    let results = outcome.results;
    let seconds = outcome.seconds;
    let found_by = found_by(results.as_ref());
    let detection = detection(bug, triggered, results.map(|results| results.validity));
    let bug = bug.name.clone();
    Ok(Row { bug, seed, full: options.full, detection, found_by, seconds, build: build.clone() })
}

fn found_by(results: Option<&Results>) -> Vec<String> {
    let findings = results.iter().flat_map(|results| &results.findings);
    findings.filter(|finding| finding.validity == Validity::Invalid).map(|finding| finding.checker.clone()).collect()
}

fn detection(bug: &Bug, triggered: bool, validity: Option<Validity>) -> Detection {
    match validity {
        None => Detection::Failed,
        Some(Validity::Invalid) if triggered => Detection::Caught,
        Some(Validity::Invalid) => Detection::FalseAlarm,
        Some(Validity::Valid | Validity::Unknown) if bug.name == NO_BUG => Detection::Clean,
        Some(Validity::Valid | Validity::Unknown) if triggered => Detection::Missed,
        Some(Validity::Valid | Validity::Unknown) => Detection::Dormant,
    }
}

/// Returns `true` if any process of the run logged that the bug triggered.
fn has_triggered(run: &Path, name: &str) -> Result<bool> {
    let marker = format!("the planted bug {name} acts");
    for entry in std::fs::read_dir(run.join("nodes"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "log") {
            let text = std::fs::read(&path)?;
            if String::from_utf8_lossy(&text).contains(&marker) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Formats the results as a Markdown table with a summary line.
fn matrix(rows: &[Row]) -> String {
    let mut text =
        String::from("| bug | what it breaks | run | outcome | found by | seconds |\n|---|---|---|---|---|---|\n");
    for bug in BUGS.iter() {
        for row in rows.iter().filter(|row| row.bug == bug.name) {
            let detection =
                serde_json::to_value(row.detection).ok().and_then(|detection| detection.as_str().map(str::to_owned));
            let found =
                if row.found_by.is_empty() { bug.missed.as_deref().unwrap_or("") } else { &row.found_by.join(", ") };
            let detection = detection.unwrap_or_default();
            let seconds = row.seconds;
            let kind = if row.full { "full" } else { "quick" };
            text.push_str(&format!(
                "| `{}` | {} | {kind} {} | {detection} | {found} | {seconds:.0} |\n",
                bug.name, bug.breaks, row.seed
            ));
        }
    }

    let names = |rows: &mut dyn Iterator<Item = &Row>| rows.map(|row| row.bug.clone()).collect::<BTreeSet<_>>();
    let planted = names(&mut rows.iter().filter(|row| row.bug != NO_BUG)).len();
    let caught = names(&mut rows.iter().filter(|row| row.detection == Detection::Caught)).len();
    let quickly = names(&mut rows.iter().filter(|row| row.detection == Detection::Caught && !row.full)).len();
    let alarms = rows.iter().filter(|row| row.detection == Detection::FalseAlarm).count();
    text.push_str(&format!(
        "{caught} of {planted} caught, {quickly} of them by quick runs, {} not run, {alarms} false alarms\n",
        BUGS.len() - 1 - planted
    ));
    text
}

/// Returns the overall verdict. It is invalid if there was a false alarm, or if a bug triggered but was never caught
/// and is not a known miss.
fn verdict(rows: &[Row]) -> Validity {
    let known = |row: &Row| {
        let is_known_miss = BUGS.iter().find(|bug| bug.name == row.bug).is_some_and(|bug| bug.missed.is_some());
        is_known_miss || rows.iter().any(|other| other.bug == row.bug && other.detection == Detection::Caught)
    };
    let worst = rows.iter().map(|row| match row.detection {
        Detection::Caught | Detection::Clean => Validity::Valid,
        Detection::Missed | Detection::Dormant if known(row) => Validity::Valid,
        Detection::Dormant | Detection::Failed => Validity::Unknown,
        Detection::Missed | Detection::FalseAlarm => Validity::Invalid,
    });
    worst.max().unwrap_or(Validity::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(bug: &str, detection: Detection) -> Row {
        Row {
            bug: bug.into(),
            seed: 1,
            full: false,
            detection,
            found_by: vec![],
            seconds: 60.0,
            build: BuildId::sample("a"),
        }
    }

    #[test]
    fn only_a_triggered_bug_counts_as_caught() {
        let bug = BUGS.iter().find(|bug| bug.name == "drop-event").unwrap();
        let clean = BUGS.iter().find(|bug| bug.name == NO_BUG).unwrap();
        assert_eq!(detection(bug, true, Some(Validity::Invalid)), Detection::Caught);
        assert_eq!(detection(bug, false, Some(Validity::Invalid)), Detection::FalseAlarm);
        assert_eq!(detection(bug, true, Some(Validity::Unknown)), Detection::Missed);
        assert_eq!(detection(bug, false, Some(Validity::Valid)), Detection::Dormant);
        assert_eq!(detection(bug, true, None), Detection::Failed);
        assert_eq!(detection(clean, false, Some(Validity::Invalid)), Detection::FalseAlarm);
        assert_eq!(detection(clean, false, Some(Validity::Valid)), Detection::Clean);
    }

    #[test]
    fn unexpected_misses_and_false_alarms_are_invalid() {
        let known = &BUGS.iter().find(|bug| bug.missed.is_some()).unwrap().name;
        assert_eq!(verdict(&[row("drop-event", Detection::Caught), row(known, Detection::Missed)]), Validity::Valid);
        assert_eq!(verdict(&[row("drop-event", Detection::Missed)]), Validity::Invalid);
        let later = Row { full: true, ..row("drop-event", Detection::Caught) };
        assert_eq!(
            verdict(&[row("drop-event", Detection::Missed), later]),
            Validity::Valid,
            "a longer run has found it"
        );
        assert_eq!(verdict(&[row(NO_BUG, Detection::FalseAlarm)]), Validity::Invalid);
        assert_eq!(verdict(&[row("drop-event", Detection::Failed)]), Validity::Unknown);
        assert_eq!(verdict(&[]), Validity::Unknown);
    }

    #[test]
    fn results_of_another_executable_count_only_in_a_named_file() {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().to_owned();
        let options = Options { remuda: None, store, rows: None, seed: 1, full: false, only: vec![] };
        let file = results_file(&options);
        let rows = [row("drop-event", Detection::Caught), row(NO_BUG, Detection::Clean)];
        for row in &rows {
            run_summaries::add(&file, row).unwrap();
        }
        assert_eq!(stored_rows(&options, &BuildId::sample("a")).unwrap(), rows);
        assert_eq!(stored_rows(&options, &BuildId::sample("b")).unwrap(), []);
        let named = Options { rows: Some(file), ..options };
        assert_eq!(stored_rows(&named, &BuildId::sample("b")).unwrap(), rows);
        assert!(matrix(&rows).contains("1 of 1 caught"), "{}", matrix(&rows));
    }

    #[test]
    fn the_recorded_results_are_readable() {
        for line in include_str!("../../mutants.jsonl").lines() {
            serde_json::from_str::<Row>(line).unwrap();
        }
    }
}
