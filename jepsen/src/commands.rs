//! The command line, and the commands that combine the other parts.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`run`], [`requirements`] | Execute one run for `test` or `replay`, and decide what it must cover. |
//! | [`test_all`], [`soak`], [`long_runs`] (the `hours` command), [`mutants`], [`shrink`] | Execute a series of runs. |
//! | [`child_run`], [`run_summaries`], [`build_id`] | Let a series isolate its runs and resume if interrupted. |
//! | [`agree`](mod@agree), [`bench`](mod@bench) | Test and time the checkers on synthetic histories. |
//! | [`probe`](mod@probe) | Checks the machine's requirements. |

mod agree;
mod bench;
mod build_id;
mod child_run;
mod long_runs;
mod mutants;
mod probe;
mod requirements;
mod run;
mod run_summaries;
mod series;
mod shrink;
mod soak;
mod test_all;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum as _};

use crate::checker::verdict::Validity;
use crate::cluster::{self, sandbox};
use crate::history::store::Store;
use crate::plan::faults::{Family, Fault, QUICK_FAULTS, QUICK_HANDOVER_FAULTS};
use crate::plan::options::{Options, Workload};
use crate::plan::schedule;
use crate::plan::seed::Seed;
use crate::{checker, report};

/// The requested fault duration of a quick run, in seconds. The schedule still includes every quick fault once, which
/// takes less than a minute.
const QUICK_FAULT_SECONDS: u64 = 1;
/// The maximum fault duration of a run, in seconds. The checkers need every event, and replicas retain only a million.
const MAX_FAULT_SECONDS: u64 = 1_200;
/// The number of clients in a run that has the machine to itself.
const DEFAULT_CLIENTS: u64 = 40;

/// Inject faults into a Remuda cluster and check every response that it gives.
#[derive(Parser)]
#[command(name = "remuda-jepsen", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a cluster under faults and check the results. Exits with 0 if valid, 1 if a guarantee was violated, 2 if
    /// unknown.
    Test {
        /// Random seed; the same seed gives the same fault schedule.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// The `remuda` executable to test; defaults to the one next to this program.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// The `remuda` executable of an earlier release, required by the `upgrade` family.
        #[arg(long, env = "REMUDA_EARLIER")]
        earlier: Option<PathBuf>,
        /// Directory in which to store runs.
        #[arg(long, default_value = "store")]
        store: PathBuf,
        /// Inject each of the twelve basic faults once, which takes about a minute. With `--workload handover`, inject
        /// four of them.
        #[arg(long)]
        quick: bool,
        /// Require 20,000 calls of a quick run, and repeat its faults for up to four minutes to reach them. Without
        /// this, it is enough that every checker has something to check.
        #[arg(long, requires = "quick")]
        minimum_calls: bool,
        /// End a quick run after one round of faults, even if it has not met its requirements. Its verdict is then
        /// unknown, unless it found a violation.
        #[arg(long, requires = "quick")]
        no_repeat: bool,
        /// Duration of the fault phase in seconds; to test for longer, run several seeds.
        #[arg(long, default_value_t = 300, conflicts_with = "quick")]
        #[arg(value_parser = clap::value_parser!(u64).range(..=MAX_FAULT_SECONDS))]
        faults_for: u64,
        /// Number of concurrent clients.
        #[arg(long, default_value_t = DEFAULT_CLIENTS)]
        clients: u64,
        /// Number of replicas; with five, the run can continue after permanently losing one.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
        replicas: u64,
        /// The mix of clients to run.
        #[arg(long, value_enum, default_value_t)]
        workload: Workload,
        /// Inject only faults of these families (comma-separated).
        #[arg(long, value_enum, value_delimiter = ',', conflicts_with = "quick")]
        family: Vec<Family>,
        /// Inject only these faults (comma-separated).
        #[arg(long, value_enum, value_delimiter = ',', conflicts_with_all = ["quick", "family"])]
        fault: Vec<Fault>,
    },
    /// Do one run per fault family, skipping families that have a result for the same options and executable.
    TestAll {
        /// The `remuda` executable to test; defaults to the one next to this program.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Directory in which to store results and runs.
        #[arg(long, default_value = "store/families")]
        store: PathBuf,
        /// Random seed for all runs.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of replicas.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
        replicas: u64,
        /// The mix of clients to run.
        #[arg(long, value_enum, default_value_t)]
        workload: Workload,
        /// Duration of each family's fault phase, in seconds.
        #[arg(long = "for", default_value_t = 600, value_parser = clap::value_parser!(u64).range(..=MAX_FAULT_SECONDS))]
        faults_for: u64,
        /// Run only these families (comma-separated).
        #[arg(long, value_enum, value_delimiter = ',')]
        family: Vec<Family>,
    },
    /// Run all faults for hours, in separately checked epochs, and stop at the first invalid one. Exits with 0 if all
    /// were valid, 1 if one was invalid (its files are kept), 2 if some were inconclusive.
    Soak {
        /// The `remuda` executable to test; defaults to the one next to this program.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Directory in which to store results and the last run.
        #[arg(long, default_value = "store/soak")]
        store: PathBuf,
        /// Markdown file to which a table row is appended for each epoch.
        #[arg(long, default_value = "SOAK.md")]
        table: PathBuf,
        /// Random seed for the first epoch.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Total duration of all epochs, in seconds.
        #[arg(long = "for", default_value_t = 7_200, value_parser = clap::value_parser!(u64).range(1..))]
        lasts: u64,
        /// Duration of each epoch's fault phase, in seconds.
        #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(..=MAX_FAULT_SECONDS))]
        epoch: u64,
    },
    /// Accumulate hours of faults per family in parallel runs, resuming from earlier results. Exits with 0 if all runs
    /// were valid, 1 if some were invalid (their files are kept), 2 if a goal was not reached.
    Hours {
        /// A family and its hours of faults, such as `member=2`; separate several families with commas to combine them
        /// in the same runs.
        #[arg(required = true, value_name = "FAMILY=HOURS")]
        goals: Vec<long_runs::Goal>,
        /// The `remuda` executable to test; defaults to the one next to this program.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Directory in which to store the results table and the runs that were not valid.
        #[arg(long, default_value = "store/hours")]
        store: PathBuf,
        /// Random seed for the first run of each family.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of runs to execute concurrently.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=16))]
        side_by_side: u64,
    },
    /// Check whether this machine can run the harness. Exits with 0 if it can, 2 if it cannot.
    Probe,
    /// Repeat a stored run with the same schedule, clients and executable.
    Replay {
        /// Directory of the stored run.
        run: PathBuf,
        /// JSON file with a schedule to use instead of the run's own.
        #[arg(long)]
        schedule: Option<PathBuf>,
        /// Directory in which to store runs.
        #[arg(long, default_value = "store")]
        store: PathBuf,
    },
    /// Find the smallest set of faults that reproduces an invalid run. Exits with 0 if found, 2 if the failure does not
    /// reproduce.
    Shrink {
        /// Directory of the stored run.
        run: PathBuf,
        /// Directory in which to store the trial runs and the shortest schedule.
        #[arg(long, default_value = "store/shrink")]
        store: PathBuf,
        /// Number of times to run a schedule before concluding that it does not reproduce the failure.
        #[arg(long, default_value_t = 3)]
        tries: u32,
    },
    /// Enable each planted bug in a run of its own and report which ones the checkers catch, resuming from earlier
    /// results.
    Mutants {
        /// The executable with planted bugs, built by `.ci/mutants bugs`; defaults to the `remuda` next to this
        /// program.
        #[arg(long)]
        remuda: Option<PathBuf>,
        /// Directory in which to store results and runs.
        #[arg(long, default_value = "store/mutants")]
        store: PathBuf,
        /// Results file to resume from and append to, whichever executables its results are from. By default, results
        /// go to `rows.jsonl` in the store and count only for the same executable.
        #[arg(long)]
        rows: Option<PathBuf>,
        /// Random seed; with --full, the seed of each bug's first run.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Try each bug that has not been caught yet in up to five longer runs with faults of all families.
        #[arg(long)]
        full: bool,
        /// Test only these bugs (comma-separated).
        #[arg(long, value_delimiter = ',')]
        only: Vec<String>,
    },
    /// Check a stored run again. Exits with 0 if valid, 1 if a guarantee was violated, 2 if unknown.
    Check {
        /// Directory of the stored run.
        run: PathBuf,
    },
    /// Regenerate the reports of stored runs, and print the longest write outage for each kind of fault.
    Report {
        /// Directories of the stored runs.
        #[arg(required = true)]
        runs: Vec<PathBuf>,
    },
    /// Compare the two linearizability checkers on small random histories.
    Agree {
        /// Number of histories to generate.
        #[arg(long, default_value_t = 100_000)]
        histories: u64,
        /// Random seed for the first history.
        #[arg(long, default_value_t = 0)]
        seed: u64,
    },
    /// Measure how many calls per second the checkers process on one core.
    Bench {
        /// Number of calls in the generated history.
        #[arg(long, default_value_t = 1_000_000)]
        calls: usize,
        /// Random seed for the generated history.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
}

/// Runs the command that the arguments name, and returns the exit code of its verdict.
pub(crate) fn main() -> ExitCode {
    match run_command(Args::parse().command) {
        Ok(validity) => ExitCode::from(validity.exit_code()),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(Validity::Unknown.exit_code())
        }
    }
}

fn run_command(command: Command) -> Result<Validity> {
    match command {
        Command::Test {
            seed,
            remuda,
            earlier,
            store,
            quick,
            minimum_calls,
            no_repeat,
            faults_for,
            clients,
            replicas,
            workload,
            family,
            fault,
        } => {
            let is_handover = workload == Workload::Handover;
            ensure!(
                !quick || is_handover || workload == Workload::Mixed,
                "--quick supports only the workloads mixed and handover"
            );
            sandbox::enter(!quick)?;

            let (name, kinds) = if quick && is_handover {
                ("handover".to_owned(), QUICK_HANDOVER_FAULTS.to_vec())
            } else if quick {
                ("quick".to_owned(), QUICK_FAULTS.to_vec())
            } else {
                let unsupported =
                    unsupported_faults(&cluster::executable(remuda.clone())?, earlier.is_some(), replicas)?;
                (schedule::name(&family, &fault), schedule::kinds(&family, &fault, unsupported)?)
            };
            let faults_for = if quick { QUICK_FAULT_SECONDS } else { faults_for };
            // Explicitly selected faults must all occur. Without a selection, the run has as many as fit.
            let every_fault = quick || !family.is_empty() || !fault.is_empty();
            let schedule = schedule::schedule(Seed(seed), faults_for * 1_000, &kinds, every_fault);

            // Only upgrade runs start with the earlier release.
            let upgrades = schedule.iter().any(|planned| planned.fault.family() == Family::Upgrade);
            let earlier = earlier.filter(|_| upgrades).map(std::path::absolute).transpose()?;
            // The fixed minimums of a quick run assume the mixed workload and all twelve faults.
            let full = !quick || is_handover;
            let extends = !full && !no_repeat;
            let minimum_calls = full || minimum_calls;

            test(&Options {
                name,
                full,
                extends,
                minimum_calls,
                seed,
                remuda,
                earlier,
                store,
                schedule,
                clients,
                replicas,
                workload,
            })
        }
        Command::TestAll { remuda, store, seed, replicas, workload, faults_for, family } => {
            let supported = Family::value_variants().iter().copied().filter(|family| workload.supports(*family));
            let families = if family.is_empty() { supported.collect() } else { family };
            test_all::run(&test_all::Options { remuda, store, seed, replicas, workload, faults_for, families })
        }
        Command::Soak { remuda, store, table, seed, lasts, epoch } => {
            soak::run(&soak::Options { remuda, store, table, seed, lasts, epoch })
        }
        Command::Hours { goals, remuda, store, seed, side_by_side } => {
            long_runs::run(&long_runs::Options { remuda, store, seed, side_by_side, goals })
        }
        Command::Replay { run, schedule, store } => {
            sandbox::enter(true)?;
            let original = Store::open(&run)?.test()?;
            let mut stored = original.stored_options()?;
            if let Some(file) = schedule {
                stored.schedule = serde_json::from_slice(&std::fs::read(&file)?)
                    .context("the --schedule file is not a valid schedule")?;
            }
            test(&stored.again(store, original.required_calls > 0)?)
        }
        Command::Shrink { run, store, tries } => shrink::run(&shrink::Options { run, store, tries }),
        Command::Mutants { remuda, store, rows, seed, full, only } => {
            mutants::run(&mutants::Options { remuda, store, rows, seed, full, only })
        }
        Command::Probe => {
            sandbox::enter(false)?;
            Ok(probe())
        }
        Command::Check { run } => {
            let store = Store::open(&run)?;
            let results =
                checker::check(&store).with_context(|| format!("cannot check the run in {}", run.display()))?;
            report::write_best_effort(&store);
            print!("{}", checker::show(&results));
            Ok(results.validity)
        }
        Command::Report { runs } => report::regenerate(&runs).map(|()| Validity::Valid),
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

/// Returns a function that gives the reason why a fault is unsupported in this setup, or `None` if it is supported.
fn unsupported_faults(
    remuda: &Path,
    earlier: bool,
    replicas: u64,
) -> Result<impl Fn(Fault) -> Option<&'static str> + use<>> {
    let failpoints = cluster::has_failpoints(remuda)?;
    let throttle = cluster::throttle().is_some();
    let clocks = remuda_tests::wall::library().is_some();
    let curl = cluster::has_curl();
    Ok(move |fault: Fault| match fault {
        _ if fault.needs_failpoints() && !failpoints => Some("it needs a debug build of remuda"),
        _ if fault.min_replicas() > replicas => Some("it needs five replicas"),
        _ if fault.family() == Family::Clock && !clocks => Some("it needs libfaketime"),
        _ if fault.family() == Family::Access && !curl => Some("it needs curl"),
        _ if fault.family() == Family::Upgrade && !earlier => Some("it needs an earlier release; pass --earlier"),
        _ if fault.changes_members() && replicas > 5 => Some("adding replicas would exceed the limit of seven voters"),
        Fault::DiskSlow if !throttle => Some("it needs the blkio cgroup; slow-sync is a similar fault"),
        _ => None,
    })
}

fn test(options: &Options) -> Result<Validity> {
    let (results, directory) = run::test(options)?;
    println!("{}{}", checker::show(&results), directory.display());
    Ok(results.validity)
}

fn probe() -> Validity {
    let mut validity = Validity::Valid;
    for tried in probe::run() {
        match tried.outcome {
            Ok(outcome) => println!("yes  {:<26} {outcome}", tried.what),
            Err(error) if !tried.required => {
                println!("no   {:<26} {error:#}; faults that need it will be skipped", tried.what)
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
    let found = agree::compare(seed, histories);
    println!("accepted by both {}, rejected by both {}", found.accepted, found.rejected);
    match found.differs {
        Some(seed) => {
            println!(
                "the checkers disagree on seed {seed}; reproduce it with: remuda-jepsen agree --seed {seed} \
                 --histories 1"
            );
            Validity::Invalid
        }
        None => Validity::Valid,
    }
}
