//! The `hours` command, which accumulates a given number of hours of faults per family over many parallel runs.
//!
//! Each run has its own seed and sandbox, and at most twenty minutes of faults. Runs share only CPUs, memory and the
//! kernel.
//!
//! ```text
//!   goals: member=2 upgrade=1 ──> next run: family, seed, seconds ──> N runs at a time ──> rows.jsonl, table.md
//!                                       └── runs with a stored row are not repeated ───────────┘
//! ```
//!
//! # Invariants
//! * Only runs with a definite verdict count toward a goal. An unknown run is replaced by one with another seed.
//! * A store holds the results of one executable, so that another build cannot reach a goal without running.
//! * All files of a run that was not valid are kept.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueEnum as _;

use super::MAX_FAULT_SECONDS;
use super::build_id::BuildId;
use super::run_summaries::{self, Row, RunOptions};
use super::series::{self, MAX_INCONCLUSIVE_RUNS, Preset, Series};
use crate::checker::verdict::Validity;
use crate::plan::faults::Family;
use crate::plan::options::Workload;
use crate::plan::{schedule, value_name};

/// The options of the `hours` command.
pub(crate) struct Options {
    /// The executable under test.
    pub(crate) remuda: Option<PathBuf>,
    /// The directory for the results, the table and the files of runs that were not valid.
    pub(crate) store: PathBuf,
    /// The seed of each family's first run.
    pub(crate) seed: u64,
    /// The number of concurrent runs.
    pub(crate) side_by_side: u64,
    /// The fault time to accumulate for each family.
    pub(crate) goals: Vec<Goal>,
}

/// The amount of fault time to accumulate for a family, or for several families combined in the same runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Goal {
    /// The family names, separated by commas.
    family: String,
    /// The fault time to accumulate, in seconds.
    seconds: u64,
}

impl FromStr for Goal {
    type Err = anyhow::Error;

    /// Parses a goal such as `member=2` or `member,kill=0.5`, in hours.
    fn from_str(text: &str) -> Result<Self> {
        let (family, hours) = text.split_once('=').context("expected FAMILY=HOURS, such as member=2")?;
        let families = family.split(',').map(|name| Family::from_str(name, false)).collect::<Result<Vec<_>, _>>();
        let families =
            families.map_err(|_| anyhow!("unknown fault family {family}; jepsen/README.md lists the families"))?;
        schedule::kinds(&families, &[], |_| None)?;
        let hours: f64 = hours.parse().with_context(|| format!("invalid number of hours: {hours}"))?;
        ensure!(
            hours > 0.0 && hours <= 1_000.0,
            "the number of hours must be above 0 and at most 1000, but is {hours}"
        );
        Ok(Self { family: family.to_owned(), seconds: (hours * 3_600.0).round().max(1.0) as u64 })
    }
}

/// Returns the options of a run that counts toward a goal.
fn planned_run(family: &str, seed: u64, faults_for: u64) -> RunOptions {
    let name = format!("{}-{seed}", family.replace(',', "+"));
    RunOptions { name, family: family.to_owned(), seed, replicas: 3, workload: Workload::Mixed, faults_for }
}

/// The goals, along with the finished and in-progress runs.
struct Plan {
    goals: Vec<Goal>,
    seed: u64,
    rows: Vec<Row>,
    in_progress: Vec<RunOptions>,
    /// The number of consecutive runs without a verdict, by family.
    failures: BTreeMap<String, usize>,
}

/// Performs the missing runs and prints all results. The verdict is invalid if any run was invalid.
pub(crate) fn run(options: &Options) -> Result<Validity> {
    let upgrades = |goal: &Goal| goal.family.split(',').any(|name| name == value_name(Family::Upgrade));
    let earlier = std::env::var_os("REMUDA_EARLIER").is_some();
    ensure!(earlier || !options.goals.iter().any(upgrades), "set REMUDA_EARLIER to the `remuda` of an earlier release");

    let series = Series::open(options.remuda.clone(), &options.store)?;
    let plan = Plan::new(options, stored_rows(&series.store, &series.build)?);
    let plan = series.run(plan, options.side_by_side)?;

    print!("{}", plan.table());
    Ok(plan.verdict())
}

/// Reads the results in `store`. Fails if any of them is from another executable.
fn stored_rows(store: &Path, build: &BuildId) -> Result<Vec<Row>> {
    let rows = series::stored_rows(store)?;
    ensure!(
        rows.iter().all(|row| row.build == *build),
        "{} has results of another executable; use a separate --store for each build",
        store.display()
    );
    Ok(rows)
}

impl Preset for Plan {
    /// Plans the next run, for the goal with the most time left. Returns `None` if no reachable goal needs one.
    fn next_run(&mut self) -> Option<RunOptions> {
        let given_up =
            |goal: &&Goal| self.failures.get(&goal.family).is_some_and(|failures| *failures >= MAX_INCONCLUSIVE_RUNS);
        let goals = self.goals.iter().filter(|goal| !given_up(goal));
        let (left, goal) = goals.map(|goal| (self.remaining_seconds(goal), goal)).max_by_key(|(left, _)| *left)?;
        if left == 0 {
            return None;
        }
        let family = goal.family.clone();
        let had = self.rows.iter().filter(|row| row.family == family).map(|row| row.seed);
        let has = self.in_progress.iter().filter(|part| part.family == family).map(|part| part.seed);
        let taken: Vec<u64> = had.chain(has).collect();
        let seed = (self.seed..).find(|seed| !taken.contains(seed))?;
        let part = planned_run(&family, seed, left.min(MAX_FAULT_SECONDS));
        self.in_progress.push(part.clone());
        Some(part)
    }

    fn record(&mut self, row: Row, directory: &Path) -> Result<()> {
        if row.validity == Some(Validity::Valid) {
            std::fs::remove_dir_all(directory)?;
        } else {
            eprintln!("kept in {}", directory.display());
        }

        let failures = self.failures.entry(row.family.clone()).or_default();
        let has_verdict = matches!(row.validity, Some(Validity::Valid | Validity::Invalid));
        *failures = if has_verdict { 0 } else { *failures + 1 };

        self.in_progress.retain(|run| run.family != row.family || run.seed != row.seed);
        self.rows.push(row);
        Ok(std::fs::write(directory.with_file_name("table.md"), self.table())?)
    }
}

impl Plan {
    fn new(options: &Options, rows: Vec<Row>) -> Self {
        let goals = options.goals.clone();
        let seed = options.seed;
        Self { goals, seed, rows, in_progress: Vec::new(), failures: BTreeMap::new() }
    }

    /// Returns the seconds of fault time in a family's runs that reached a verdict.
    fn completed_seconds(&self, family: &str) -> u64 {
        let rows = self.rows.iter().filter(|row| row.family == family);
        rows.filter(|row| matches!(row.validity, Some(Validity::Valid | Validity::Invalid)))
            .map(|row| row.faults_for)
            .sum()
    }

    /// Returns the seconds of a goal that no finished or in-progress run covers.
    fn remaining_seconds(&self, goal: &Goal) -> u64 {
        let in_progress = self.in_progress.iter().filter(|part| part.family == goal.family);
        goal.seconds
            .saturating_sub(self.completed_seconds(&goal.family) + in_progress.map(|part| part.faults_for).sum::<u64>())
    }

    /// Returns the overall verdict: invalid if any run was, otherwise unknown until every goal is reached.
    fn verdict(&self) -> Validity {
        let wanted = |row: &&Row| self.goals.iter().any(|goal| goal.family == row.family);
        if self.rows.iter().filter(wanted).any(|row| row.validity == Some(Validity::Invalid)) {
            return Validity::Invalid;
        }
        let reached = self.goals.iter().all(|goal| self.completed_seconds(&goal.family) >= goal.seconds);
        if reached { Validity::Valid } else { Validity::Unknown }
    }

    /// Formats all runs and the progress toward each goal.
    fn table(&self) -> String {
        let mut text = run_summaries::table(&self.rows);
        for goal in &self.goals {
            let runs = self.rows.iter().filter(|row| row.family == goal.family);
            let broken = runs.filter(|row| row.validity == Some(Validity::Invalid)).count();
            let judged = self.completed_seconds(&goal.family) as f64 / 3_600.0;
            let wanted = goal.seconds as f64 / 3_600.0;
            text.push_str(&format!(
                "\n{}: {judged:.2} of {wanted:.2} hours were judged, {broken} run(s) broken\n",
                goal.family
            ));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    fn options(goals: &[&str]) -> Options {
        let goals = goals.iter().map(|goal| goal.parse().unwrap()).collect();
        Options { remuda: None, store: PathBuf::new(), seed: 5, side_by_side: 3, goals }
    }

    fn row(part: &RunOptions, validity: Option<Validity>) -> Row {
        Row {
            family: part.family.clone(),
            seed: part.seed,
            replicas: 3,
            workload: Workload::Mixed,
            faults_for: part.faults_for,
            validity,
            because: vec![],
            calls: 9,
            changes: 8,
            failovers: 7,
            faults: [("wipe".to_owned(), 2)].into(),
            seconds: 1_300.0,
            build: BuildId::sample("a"),
        }
    }

    /// Creates a fake run directory and returns the run's row.
    fn ended(part: &RunOptions, directory: &Path, validity: Option<Validity>) -> Result<Row> {
        std::fs::create_dir_all(directory)?;
        std::fs::write(directory.join("history.jsonl"), "")?;
        Ok(row(part, validity))
    }

    #[test]
    fn parses_goals() {
        let goal = |text: &str| text.parse::<Goal>();
        assert_eq!(goal("member=2").unwrap(), Goal { family: "member".into(), seconds: 7_200 });
        assert_eq!(goal("member,kill=0.5").unwrap(), Goal { family: "member,kill".into(), seconds: 1_800 });
        for wrong in ["member", "members=1", "member=soon", "member=0", "member=-1", "member=NaN", "restore,kill=1"] {
            assert!(goal(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn runs_in_parallel_until_goals_are_reached_and_keeps_failed_runs() {
        let store = tempfile::tempdir().unwrap();
        let now = AtomicUsize::new(0);
        let most = AtomicUsize::new(0);
        let run = |part: &RunOptions, directory: &Path| {
            most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            // Wait for the other runs to start, with a timeout.
            for _ in 0..500 {
                if most.load(Ordering::SeqCst) >= 3 {
                    break;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            now.fetch_sub(1, Ordering::SeqCst);

            let validity = match (part.family.as_str(), part.seed) {
                ("member", 6) => None,
                ("restore", 5) => Some(Validity::Invalid),
                _ => Some(Validity::Valid),
            };
            ended(part, directory, validity)
        };

        let plan =
            series::drive(Plan::new(&options(&["member=2", "restore=0.5"]), vec![]), 3, store.path(), run).unwrap();
        assert_eq!(most.into_inner(), 3);

        let seeds = |family: &str| {
            let mut seeds: Vec<_> =
                plan.rows.iter().filter(|row| row.family == family).map(|row| (row.seed, row.faults_for)).collect();
            seeds.sort_unstable();
            seeds
        };
        assert_eq!(
            seeds("member"),
            (5..12).map(|seed| (seed, 1_200)).collect::<Vec<_>>(),
            "six runs already have a verdict"
        );
        assert_eq!(seeds("restore"), [(5, 1_200), (6, 600)]);
        assert_eq!(plan.verdict(), Validity::Invalid);

        let mut left: Vec<_> =
            std::fs::read_dir(store.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort_unstable();
        assert_eq!(left, ["member-6", "restore-5", "rows.jsonl", "table.md"]);

        let table = std::fs::read_to_string(store.path().join("table.md")).unwrap();
        assert!(table.contains("| member | 3 | 6 | wipe 2 | 7 | 9 | not run to its end | 1300 |"), "{table}");
        assert!(table.contains("member: 2.00 of 2.00 hours were judged, 0 run(s) broken"), "{table}");
    }

    #[test]
    fn resumes_with_missing_seeds() {
        let store = tempfile::tempdir().unwrap();
        let file = store.path().join("rows.jsonl");
        let part = |seed| planned_run("member", seed, 1_200);
        for seed in [5, 7] {
            run_summaries::add(&file, &row(&part(seed), Some(Validity::Valid))).unwrap();
        }
        let options = options(&["member=1.2"]);
        let mut plan = Plan::new(&options, run_summaries::read(&file).unwrap());
        assert_eq!(plan.verdict(), Validity::Unknown, "the plan is not finished");
        assert_eq!(plan.next_run(), Some(part(6)));
        assert_eq!(plan.next_run(), Some(RunOptions { faults_for: 720, ..part(8) }));
        assert_eq!(plan.next_run(), None);
        // Simulate another interruption before either run has finished.
        let again = Plan::new(&options, run_summaries::read(&file).unwrap());
        let run = |part: &RunOptions, directory: &Path| ended(part, directory, Some(Validity::Valid));
        let plan = series::drive(again, 1, store.path(), run).unwrap();
        assert_eq!(plan.rows.iter().map(|row| row.seed).collect::<Vec<_>>(), [5, 7, 6, 8]);
        assert_eq!((plan.verdict(), run_summaries::read::<Row>(&file).unwrap()), (Validity::Valid, plan.rows));
    }

    #[test]
    fn does_not_resume_from_another_executable() {
        let store = tempfile::tempdir().unwrap();
        let part = planned_run("member", 5, 1_200);
        run_summaries::add(&store.path().join("rows.jsonl"), &row(&part, Some(Validity::Valid))).unwrap();
        assert_eq!(stored_rows(store.path(), &BuildId::sample("a")).unwrap().len(), 1);
        assert!(stored_rows(store.path(), &BuildId::sample("b")).is_err());
    }

    #[test]
    fn abandons_family_after_repeated_inconclusive_runs() {
        let store = tempfile::tempdir().unwrap();
        let run = |part: &RunOptions, directory: &Path| {
            let validity = if part.family == "member" { Validity::Unknown } else { Validity::Valid };
            ended(part, directory, Some(validity))
        };
        let plan = Plan::new(&options(&["member=1", "restore=1"]), vec![]);
        let plan = series::drive(plan, 1, store.path(), run).unwrap();
        let runs = |family: &str| plan.rows.iter().filter(|row| row.family == family).count();
        assert_eq!((runs("member"), runs("restore")), (MAX_INCONCLUSIVE_RUNS, 3));
        assert_eq!(plan.verdict(), Validity::Unknown);
    }
}
