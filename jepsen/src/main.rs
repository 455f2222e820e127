//! `remuda-jepsen`: breaks a cluster of real processes on purpose and judges everything that it answered.
//!
//! ```text
//!   generator (seed) ──> clients ──> fabric ──> replicas, agents      while the nemesis breaks what it may
//!                           └──> history.jsonl      └──> log-N.jsonl ──┐
//!                                     └───────────── checker ──────────┴──> results.json, exit code
//! ```
//!
//! Exit codes: 0 valid, 1 a promise is broken, 2 unknown, or the harness itself failed: never "valid" by default.
//!
//! ```text
//!   environment   sandbox, kernel, fabric, cluster         judging       trial, model, witness, wgl, dump, checker, verdict
//!   one run       seed, generator, client, details,        its proof     synthetic, lies, agreement, bench, answers
//!                 traffic, watcher, nemesis, run, child,   many runs     rows, families, soak, mutants, shrink
//!                 probe, scenario                                      hours
//!   its folder    history, edn, store                      for people    report
//! ```
//!
//! Never here: anything but the words of the command line.

mod agreement;
#[cfg(test)]
mod answers;
mod bench;
mod checker;
mod child;
mod client;
mod cluster;
mod details;
mod dump;
mod edn;
mod fabric;
mod families;
mod generator;
mod history;
mod hours;
mod kernel;
#[cfg(test)]
mod lies;
mod model;
mod mutants;
mod names;
mod nemesis;
mod probe;
mod report;
mod rows;
mod run;
mod sandbox;
mod scenario;
mod seed;
mod shrink;
mod soak;
mod store;
mod synthetic;
mod traffic;
mod trial;
mod verdict;
mod watcher;
mod wgl;
mod witness;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand, ValueEnum as _};

use generator::{Family, Fault, Workload};
use run::Options;
use store::Store;
use verdict::Validity;

/// Seconds of faults that a quick run asks for: every kind has its turn once, however long that takes, which is less
/// than a minute.
const QUICK_FAULT_SECONDS: u64 = 1;
/// The most seconds of faults that a run can have: replicas keep a million events, and a run is judged by all of them.
const FAULTS_MAX: u64 = 1_200;
/// Clients of a run that is alone on its machine.
const CLIENTS: u64 = 40;

/// Breaks a Remuda cluster on purpose, and judges everything that it answered.
#[derive(Parser)]
#[command(name = "remuda-jepsen", version)]
struct Args {
    #[command(subcommand)]
    word: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a cluster under faults and judges it. Exit 0: valid, 1: a promise is broken, 2: unknown.
    Test {
        /// The seed of everything; the same seed gives the same schedule.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// The executable under test; by default the `remuda` beside this one.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// An earlier release's `remuda`, for the family `upgrade`.
        #[arg(long, env = "REMUDA_EARLIER")]
        earlier: Option<PathBuf>,
        /// Where runs are stored.
        #[arg(long, default_value = "store")]
        store: PathBuf,
        /// Each kind of fault once, in less than a minute.
        #[arg(long)]
        quick: bool,
        /// How long faults go on, in seconds, where it is not the quick run; for longer, run several seeds.
        #[arg(long, default_value_t = 300, conflicts_with = "quick")]
        #[arg(value_parser = clap::value_parser!(u64).range(..=FAULTS_MAX))]
        faults_for: u64,
        /// Client workers.
        #[arg(long, default_value_t = CLIENTS)]
        clients: u64,
        /// Replicas: with five, one can be lost for good and the run goes on.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
        replicas: u64,
        /// What clients are there for.
        #[arg(long, value_enum, default_value_t, conflicts_with = "quick")]
        workload: Workload,
        /// Only faults of these families, with commas between.
        #[arg(long, value_enum, value_delimiter = ',', conflicts_with = "quick")]
        family: Vec<Family>,
        /// Only these faults, with commas between.
        #[arg(long, value_enum, value_delimiter = ',', conflicts_with_all = ["quick", "family"])]
        fault: Vec<Fault>,
    },
    /// Runs each family of faults by itself. Goes on where it was left.
    TestAll {
        /// The executable under test; by default the `remuda` beside this one.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Where rows and runs are stored.
        #[arg(long, default_value = "store/families")]
        store: PathBuf,
        /// The seed of the runs.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Replicas.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
        replicas: u64,
        /// What clients are there for.
        #[arg(long, value_enum, default_value_t)]
        workload: Workload,
        /// Seconds of faults for each family.
        #[arg(long = "for", default_value_t = 600, value_parser = clap::value_parser!(u64).range(..=FAULTS_MAX))]
        faults_for: u64,
        /// Only these families, with commas between.
        #[arg(long, value_enum, value_delimiter = ',')]
        family: Vec<Family>,
    },
    /// Runs all faults for hours, in epochs that are judged one by one, and stops at the first that is not valid. Exit 0:
    /// all were, 1: one is broken and kept, 2: some showed too little.
    Soak {
        /// The executable under test; by default the `remuda` beside this one.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Where rows and the last run are stored.
        #[arg(long, default_value = "store/soak")]
        store: PathBuf,
        /// The table that gets a line per epoch.
        #[arg(long, default_value = "SOAK.md")]
        table: PathBuf,
        /// The first epoch's seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Seconds of all epochs together.
        #[arg(long = "for", default_value_t = 7_200)]
        lasts: u64,
        /// Seconds of faults of one epoch.
        #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(..=FAULTS_MAX))]
        epoch: u64,
    },
    /// Has several runs at a time until there were so many hours of faults of each family. Goes on where it was left. Exit 0: all
    /// were valid, 1: some are broken and kept, 2: too little was shown.
    Hours {
        /// A family and its hours, such as `member=2`; with commas between, several whose faults strike the same clusters.
        #[arg(required = true, value_name = "FAMILY=HOURS")]
        goals: Vec<hours::Goal>,
        /// The executable under test; by default the `remuda` beside this one.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Where the table, and runs that are not valid, are stored.
        #[arg(long, default_value = "store/hours")]
        store: PathBuf,
        /// The first seed of each family.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Runs at a time.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=16))]
        side_by_side: u64,
    },
    /// Tries whether this machine can carry the harness. Exit 0: it can, 2: it cannot.
    Probe,
    /// Runs a stored run's schedule again, with the same clients and the same executable.
    Replay {
        /// The run's folder.
        run: PathBuf,
        /// Another schedule than the run's own, as JSON.
        #[arg(long)]
        schedule: Option<PathBuf>,
        /// Where runs are stored.
        #[arg(long, default_value = "store")]
        store: PathBuf,
    },
    /// Finds the fewest faults of a broken run that still break it. Exit 0: found, 2: it does not break again.
    Shrink {
        /// The run's folder.
        run: PathBuf,
        /// Where runs of shorter schedules go, and the shortest one.
        #[arg(long, default_value = "store/shrink")]
        store: PathBuf,
        /// Runs of a schedule before it is taken for one that breaks nothing.
        #[arg(long, default_value_t = 3)]
        tries: u32,
    },
    /// Plants known bugs, one per quick run, and shows which were found. Goes on where it was left.
    Mutants {
        /// The executable with planted bugs, which `.ci/mutants bugs` builds; by default the `remuda` beside this one.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Where rows and runs are stored.
        #[arg(long, default_value = "store/mutants")]
        store: PathBuf,
        /// The file of rows that is gone on with; by default `rows.jsonl` in the store.
        #[arg(long)]
        rows: Option<PathBuf>,
        /// The seed of the runs; of several runs for a bug, the first one's.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// For each bug that no run has found yet up to five runs with faults of all families, until one finds it.
        #[arg(long)]
        full: bool,
        /// Only these bugs, with commas between.
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
    },
    /// Judges a stored run again. Exit 0: valid, 1: a promise is broken, 2: unknown.
    Check {
        /// The run's folder.
        run: PathBuf,
    },
    /// Writes the reports of stored runs anew, and the longest times without a write by kind of fault.
    Report {
        /// The runs' folders.
        #[arg(required = true)]
        runs: Vec<PathBuf>,
    },
    /// Compares the two judges on small random histories.
    Agree {
        /// How many.
        #[arg(long, default_value_t = 100_000)]
        histories: u64,
        /// The first seed.
        #[arg(long, default_value_t = 0)]
        seed: u64,
    },
    /// Measures how many calls the judges judge per second, on one core.
    Bench {
        /// Calls in the history.
        #[arg(long, default_value_t = 1_000_000)]
        calls: usize,
        /// Its seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
}

fn main() -> ExitCode {
    match obey(Args::parse().word) {
        Ok(validity) => ExitCode::from(validity.exit_code()),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(Validity::Unknown.exit_code())
        }
    }
}

fn obey(word: Command) -> Result<Validity> {
    match word {
        Command::Test {
            seed,
            remuda,
            earlier,
            store,
            quick,
            faults_for,
            clients,
            replicas,
            workload,
            family,
            fault,
        } => {
            sandbox::enter(!quick)?;
            let (name, kinds) = if quick {
                ("quick".to_owned(), generator::QUICK_FAULTS.to_vec())
            } else {
                let lacks = lacks(&cluster::executable(remuda.clone())?, earlier.is_some(), replicas)?;
                (generator::name(&family, &fault), generator::kinds(&family, &fault, lacks)?)
            };
            let faults_for = if quick { QUICK_FAULT_SECONDS } else { faults_for };
            // Who names faults wants them all; of everything there is a run has as many as fit.
            let whole = quick || !family.is_empty() || !fault.is_empty();
            let schedule = generator::schedule(seed::Seed(seed), faults_for * 1_000, &kinds, whole);
            // Only an upgrade begins with it.
            let upgrades = schedule.iter().any(|planned| planned.fault.family() == Family::Upgrade);
            let earlier = earlier.filter(|_| upgrades).map(std::path::absolute).transpose()?;
            test(&Options { name, full: !quick, seed, remuda, earlier, store, schedule, clients, replicas, workload })
        }
        Command::TestAll { remuda, store, seed, replicas, workload, faults_for, family } => {
            let families = if family.is_empty() { Family::value_variants().to_vec() } else { family };
            families::run(&families::Options { remuda, store, seed, replicas, workload, faults_for, families })
        }
        Command::Soak { remuda, store, table, seed, lasts, epoch } => {
            soak::run(&soak::Options { remuda, store, table, seed, lasts, epoch })
        }
        Command::Hours { goals, remuda, store, seed, side_by_side } => {
            hours::run(&hours::Options { remuda, store, seed, side_by_side, goals })
        }
        Command::Replay { run, schedule, store } => {
            sandbox::enter(true)?;
            let mut kept = run::StoredOptions::of(&Store::open(&run)?.test()?)?;
            if let Some(file) = schedule {
                kept.schedule = serde_json::from_slice(&std::fs::read(&file)?).context("this is no schedule")?;
            }
            test(&kept.again(store)?)
        }
        Command::Shrink { run, store, tries } => shrink::run(&shrink::Options { run, store, tries }),
        Command::Mutants { remuda, store, rows, seed, full, only } => {
            let rows = rows.unwrap_or_else(|| store.join("rows.jsonl"));
            mutants::run(&mutants::Options { remuda, store, rows, seed, full, only })
        }
        Command::Probe => {
            sandbox::enter(false)?;
            Ok(probe())
        }
        Command::Check { run } => {
            let store = Store::open(&run)?;
            let results = checker::check(&store).with_context(|| format!("judging {}", run.display()))?;
            report::beside(&store);
            print!("{}", checker::show(&results));
            Ok(results.validity)
        }
        Command::Report { runs } => report::anew(&runs).map(|()| Validity::Valid),
        Command::Agree { histories, seed } => Ok(agree(seed, histories)),
        Command::Bench { calls, seed } => {
            let speed = bench::run(seed, calls).map_err(anyhow::Error::msg)?;
            let rate = |seconds: f64| speed.calls as f64 / seconds;
            println!("{} calls, {} events", speed.calls, speed.facts);
            println!("reading  {:>7.2} s", speed.reading);
            println!("witness  {:>7.2} s  {:>10.0} calls/s", speed.witness, rate(speed.witness));
            println!("wgl      {:>7.2} s  {:>10.0} calls/s", speed.search, rate(speed.search));
            Ok(Validity::Valid)
        }
    }
}

/// Why a fault cannot be done here, where it cannot.
fn lacks(remuda: &Path, earlier: bool, replicas: u64) -> Result<impl Fn(Fault) -> Option<&'static str> + use<>> {
    let (failpoints, throttle) = (cluster::has_failpoints(remuda)?, cluster::throttle().is_some());
    let (clocks, curl) = (remuda_tests::wall::library().is_some(), cluster::has_curl());
    Ok(move |fault: Fault| match fault {
        _ if fault.needs_failpoints() && !failpoints => Some("it needs a debug build of remuda"),
        _ if fault.min_replicas() > replicas => Some("it needs five replicas"),
        _ if fault.family() == Family::Clock && !clocks => Some("it needs libfaketime"),
        _ if fault.family() == Family::Access && !curl => Some("it needs curl"),
        _ if fault.family() == Family::Upgrade && !earlier => Some("it needs an earlier release: --earlier"),
        _ if fault.changes_members() && replicas > 5 => Some("a cluster has seven voters at most"),
        Fault::DiskSlow if !throttle => Some("it needs the blkio cgroup; slow-sync is near it"),
        _ => None,
    })
}

fn test(options: &Options) -> Result<Validity> {
    let (results, folder) = run::test(options)?;
    println!("{}{}", checker::show(&results), folder.display());
    Ok(results.validity)
}

fn probe() -> Validity {
    let mut validity = Validity::Valid;
    for tried in probe::run() {
        match tried.showed {
            Ok(showed) => println!("yes  {:<26} {showed}", tried.what),
            Err(error) if !tried.needed => {
                println!("no   {:<26} {error:#}; faults that need it are left out", tried.what)
            }
            Err(error) => {
                println!("NO   {:<26} {error:#}", tried.what);
                validity = Validity::Unknown;
            }
        }
    }
    validity
}

fn agree(seed: u64, histories: u64) -> Validity {
    let found = agreement::compare(seed, histories);
    println!("accepted by both {}, rejected by both {}", found.accepted, found.rejected);
    match found.differs {
        Some(seed) => {
            println!("the judges differ on seed {seed}: remuda-jepsen agree --seed {seed} --histories 1");
            Validity::Invalid
        }
        None => Validity::Valid,
    }
}
