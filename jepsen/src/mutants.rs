//! The kill matrix: bugs planted on purpose, one short run each, and which judge found them. That is a quick run, or one of the
//! faults that a bug needs. Those that no run has found have up to five longer runs with faults of all families, and the clean
//! build has as many.
//!
//! The build of `.ci/mutants bugs` holds all of them, and its environment chooses one. Each run is a process of its own in a
//! sandbox of its own, so that one that ends badly ends alone. A row is stored as its run ends, and a run that has a row is
//! not done again: a matrix can be begun, left and gone on with.
//!
//! Invariants
//! * A bug counts as caught only if a process said that it acted and a judge found something wrong.
//! * The clean build has rows with the same seeds; whatever is found wrong there is a false alarm, and so is what is found in a run
//!   whose bug never acted.
//!
//! Never here: how a bug is planted, see `bugs.toml`; judging.

mod bugs;

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::checker::Results;
use crate::child;
use crate::cluster::{executable, binary_contains};
use crate::verdict::Validity;
use bugs::{BUGS, Bug, CLEAN};

/// Longer runs for a bug that none has found.
const FULL_RUNS: u64 = 5;
/// What they are: a minute of faults, drawn from all families.
const FULL: &str = "--faults-for=60";
/// A run of a bug's own faults: each once.
const SHORT: &str = "--faults-for=1";

/// What to run.
pub(crate) struct Options {
    /// The executable with planted bugs.
    pub(crate) remuda: Option<PathBuf>,
    /// The folder of runs.
    pub(crate) store: PathBuf,
    /// The file of rows.
    pub(crate) rows: PathBuf,
    /// The runs' seed, or the first one's.
    pub(crate) seed: u64,
    /// Longer runs for what no run has found.
    pub(crate) full: bool,
    /// Only these, if any.
    pub(crate) only: Vec<String>,
}

/// What came of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Detection {
    /// The bug acted, and was found.
    Caught,
    /// It acted, and nothing was found.
    Missed,
    /// It never acted, and nothing was found.
    Dormant,
    /// The clean build, and nothing was found.
    Clean,
    /// Something was found where no bug acted.
    FalseAlarm,
    /// The run ended without a verdict.
    Failed,
}

/// A row of the matrix.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    bug: String,
    seed: u64,
    /// Whether it was a longer run, with faults of all families.
    #[serde(default)]
    full: bool,
    detection: Detection,
    /// The judges that found something wrong.
    found_by: Vec<String>,
    seconds: f64,
    /// The version that the executable tells of itself.
    version: String,
}

/// Runs what has no row yet, and shows the matrix.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let remuda = executable(options.remuda.clone())?;
    ensure!(binary_contains(&remuda, "REMUDA_MUTANT")?, "{} has no planted bugs; `make bugs` builds them", remuda.display());
    for name in &options.only {
        ensure!(BUGS.iter().any(|bug| bug.name == *name), "there is no mutant {name}");
    }
    std::fs::create_dir_all(&options.store)?;
    let file = &options.rows;
    let mut rows = read(file)?;
    let version = version(&remuda)?;
    for bug in BUGS.iter().filter(|bug| options.only.is_empty() || options.only.contains(&bug.name)) {
        for seed in options.seed..options.seed + if options.full { FULL_RUNS } else { 1 } {
            let found = rows.iter().any(|row| row.bug == bug.name && row.detection == Detection::Caught);
            let same = |row: &Row| row.bug == bug.name && row.seed == seed && row.full == options.full;
            if (options.full && found) || rows.iter().any(same) {
                continue;
            }
            eprintln!("{}, seed {seed}", bug.name);
            let row = one(bug, seed, &remuda, options, &version)?;
            eprintln!("  {:?} in {:.0} s {}", row.detection, row.seconds, row.found_by.join(", "));
            let mut out = OpenOptions::new().create(true).append(true).open(file)?;
            out.write_all(format!("{}\n", serde_json::to_string(&row)?).as_bytes())?;
            rows.push(row);
        }
    }
    print!("{}", matrix(&rows));
    Ok(verdict(&rows))
}

fn read(file: &Path) -> Result<Vec<Row>> {
    let text = if file.is_file() { std::fs::read_to_string(file)? } else { String::new() };
    text.lines().map(|line| serde_json::from_str(line).with_context(|| file.display().to_string())).collect()
}

fn version(remuda: &Path) -> Result<String> {
    let output = Command::new(remuda).arg("--version").output().with_context(|| remuda.display().to_string())?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// One run with one bug.
fn one(bug: &Bug, seed: u64, remuda: &Path, options: &Options, version: &str) -> Result<Row> {
    let store = options.store.join(format!("{}-{seed}", bug.name));
    let mutant = if bug.name == CLEAN { "" } else { &bug.name };
    let remuda = remuda.to_str().with_context(|| format!("{} is no text", remuda.display()))?;
    let (seed_word, mut words) = (seed.to_string(), vec!["test"]);
    words.extend(match (options.full, bug.faults.as_str()) {
        (false, "") => vec!["--quick"],
        (true, "") => vec![FULL],
        (full, faults) => vec![if full { FULL } else { SHORT }, "--fault", faults],
    });
    words.extend(["--seed", &seed_word, "--remuda", remuda]);
    // After a restore leases may last ten minutes.
    let limit = if options.full || !bug.faults.is_empty() { child::QUICK_RUN_TIMEOUT * 4 } else { child::QUICK_RUN_TIMEOUT };
    let ran = child::run(&words, &store, mutant, limit)?;
    let acted = ran.folder.as_deref().map_or(Ok(false), |run| acted(run, &bug.name))?;
    let (results, seconds) = (ran.results, ran.seconds);
    let found_by = found_by(results.as_ref());
    let detection = detection(bug, acted, results.map(|results| results.validity));
    let bug = bug.name.clone();
    Ok(Row { bug, seed, full: options.full, detection, found_by, seconds, version: version.to_owned() })
}

fn found_by(results: Option<&Results>) -> Vec<String> {
    let findings = results.iter().flat_map(|results| &results.findings);
    findings.filter(|finding| finding.validity == Validity::Invalid).map(|finding| finding.checker.clone()).collect()
}

fn detection(bug: &Bug, acted: bool, validity: Option<Validity>) -> Detection {
    match validity {
        None => Detection::Failed,
        Some(Validity::Invalid) if acted => Detection::Caught,
        Some(Validity::Invalid) => Detection::FalseAlarm,
        Some(Validity::Valid | Validity::Unknown) if bug.name == CLEAN => Detection::Clean,
        Some(Validity::Valid | Validity::Unknown) if acted => Detection::Missed,
        Some(Validity::Valid | Validity::Unknown) => Detection::Dormant,
    }
}

/// Whether some process of the run said that the bug acted.
fn acted(run: &Path, name: &str) -> Result<bool> {
    let said = format!("the planted bug {name} acts");
    for entry in std::fs::read_dir(run.join("nodes"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "log") {
            let text = std::fs::read(&path)?;
            if String::from_utf8_lossy(&text).contains(&said) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The matrix as a table for people.
fn matrix(rows: &[Row]) -> String {
    let mut text =
        String::from("| bug | what it breaks | run | outcome | found by | seconds |\n|---|---|---|---|---|---|\n");
    for bug in BUGS.iter() {
        for row in rows.iter().filter(|row| row.bug == bug.name) {
            let detection =
                serde_json::to_value(row.detection).ok().and_then(|detection| detection.as_str().map(str::to_owned));
            let found =
                if row.found_by.is_empty() { bug.missed.as_deref().unwrap_or("") } else { &row.found_by.join(", ") };
            let (detection, seconds, kind) =
                (detection.unwrap_or_default(), row.seconds, if row.full { "full" } else { "quick" });
            text.push_str(&format!(
                "| `{}` | {} | {kind} {} | {detection} | {found} | {seconds:.0} |\n",
                bug.name, bug.breaks, row.seed
            ));
        }
    }
    let names = |rows: &mut dyn Iterator<Item = &Row>| rows.map(|row| row.bug.clone()).collect::<BTreeSet<_>>();
    let planted = names(&mut rows.iter().filter(|row| row.bug != CLEAN)).len();
    let caught = names(&mut rows.iter().filter(|row| row.detection == Detection::Caught)).len();
    let quickly = names(&mut rows.iter().filter(|row| row.detection == Detection::Caught && !row.full)).len();
    let alarms = rows.iter().filter(|row| row.detection == Detection::FalseAlarm).count();
    text.push_str(&format!(
        "{caught} of {planted} caught, {quickly} of them by quick runs, {} not run, {alarms} false alarms\n",
        BUGS.len() - 1 - planted
    ));
    text
}

/// Invalid where a judge has failed: a false alarm, or a bug that acted, that a quick run should find, and that none did.
fn verdict(rows: &[Row]) -> Validity {
    let known = |row: &Row| {
        let hidden = BUGS.iter().find(|bug| bug.name == row.bug).is_some_and(|bug| bug.missed.is_some());
        hidden || rows.iter().any(|other| other.bug == row.bug && other.detection == Detection::Caught)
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
            version: String::new(),
        }
    }

    #[test]
    fn only_a_bug_that_acted_can_be_caught() {
        let bug = BUGS.iter().find(|bug| bug.name == "drop-event").unwrap();
        let clean = BUGS.iter().find(|bug| bug.name == CLEAN).unwrap();
        assert_eq!(detection(bug, true, Some(Validity::Invalid)), Detection::Caught);
        assert_eq!(detection(bug, false, Some(Validity::Invalid)), Detection::FalseAlarm);
        assert_eq!(detection(bug, true, Some(Validity::Unknown)), Detection::Missed);
        assert_eq!(detection(bug, false, Some(Validity::Valid)), Detection::Dormant);
        assert_eq!(detection(bug, true, None), Detection::Failed);
        assert_eq!(detection(clean, false, Some(Validity::Invalid)), Detection::FalseAlarm);
        assert_eq!(detection(clean, false, Some(Validity::Valid)), Detection::Clean);
    }

    #[test]
    fn a_miss_and_a_false_alarm_fail_the_matrix_and_a_known_miss_does_not() {
        let known = &BUGS.iter().find(|bug| bug.missed.is_some()).unwrap().name;
        assert_eq!(verdict(&[row("drop-event", Detection::Caught), row(known, Detection::Missed)]), Validity::Valid);
        assert_eq!(verdict(&[row("drop-event", Detection::Missed)]), Validity::Invalid);
        let later = Row { full: true, ..row("drop-event", Detection::Caught) };
        assert_eq!(
            verdict(&[row("drop-event", Detection::Missed), later]),
            Validity::Valid,
            "a longer run has found it"
        );
        assert_eq!(verdict(&[row(CLEAN, Detection::FalseAlarm)]), Validity::Invalid);
        assert_eq!(verdict(&[row("drop-event", Detection::Failed)]), Validity::Unknown);
        assert_eq!(verdict(&[]), Validity::Unknown);
    }

    #[test]
    fn rows_come_back_from_their_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("rows.jsonl");
        assert!(read(&file).unwrap().is_empty());
        let rows = [row("drop-event", Detection::Caught), row(CLEAN, Detection::Clean)];
        let lines: String = rows.iter().map(|row| serde_json::to_string(row).unwrap() + "\n").collect();
        std::fs::write(&file, lines).unwrap();
        assert_eq!(read(&file).unwrap(), rows);
        assert!(matrix(&rows).contains("1 of 1 caught"), "{}", matrix(&rows));
    }
}
