//! The tests that run the simulation.
//!
//! Each seed gets its own process, because Tokio derives its random numbers from a counter that the whole process
//! shares. The process prints its timeline, which is shown if it fails.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fmt};

use parking_lot::Mutex;
use tempfile::TempDir;
use tracing_subscriber::fmt::format::Writer;

use super::cluster::{Cluster, DATA_DIR, WAIT_TIMEOUT};
use super::damage::copy_directory;
use super::disk::JOURNAL_BYTES;
use super::network::with_network;
use super::scenarios::{LONG_SCENARIOS, SCENARIOS};
use super::system;
use crate::raft::data_dir::DataDir;
use crate::raft::log::{LogOptions, LogStore};

/// The variable that tells a child process where to keep its files.
const DIRECTORY_VARIABLE: &str = "REMUDA_SIMULATION_DIRECTORY";
/// The number of consecutive seeds that it takes to run every scenario once with three replicas and once with five.
const SEEDS_PER_ROUND: u64 = 2 * SCENARIOS.len() as u64;

/// The share of the runs that end with the loss of all replicas, and a recovery from one of them.
const RECOVERY_PROBABILITY: f64 = 0.25;

fn number_from(variable: &str) -> Option<u64> {
    env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}

/// Runs simulations, each with its own random seed and in its own child process.
struct Runner {
    /// Empty data directories with small journals. Copying them is much faster than creating them.
    template: TempDir,
}

impl Runner {
    fn new() -> Runner {
        let template = TempDir::new().unwrap();
        for id in 1..=5 {
            let data_dir = DataDir::open(&template.path().join(id.to_string()), Some(id)).unwrap();
            LogStore::open(&data_dir.log(), &LogOptions { journal: JOURNAL_BYTES, ..LogOptions::default() }).unwrap();
        }
        Runner { template }
    }

    /// Runs the simulation for `seed` and returns its log, as `Err` if a check failed. If `scenario` is `None`, the
    /// seed selects the scenario.
    fn run(&self, seed: u64, scenario: Option<&str>) -> Result<String, String> {
        let directory = TempDir::new().unwrap();
        for id in (1..=replica_count(seed)).map(|id| id.to_string()) {
            copy_directory(&self.template.path().join(&id), &directory.path().join(&id).join(DATA_DIR));
        }

        let output = Command::new(env::current_exe().unwrap())
            .args(["--exact", "raft::simulation::runner::every_property_holds", "--nocapture", "--quiet"])
            .env(DIRECTORY_VARIABLE, directory.path())
            .env("REMUDA_SEED", seed.to_string())
            .envs(scenario.map(|name| ("REMUDA_SCENARIO", name)))
            .output()
            .unwrap();
        let timeline = String::from_utf8_lossy(&output.stderr).replace(directory.path().to_str().unwrap(), "");
        if output.status.success() && timeline.contains("PASSED") { Ok(timeline) } else { Err(timeline) }
    }
}

fn replica_count(seed: u64) -> u64 {
    if seed.is_multiple_of(2) { 3 } else { 5 }
}

/// Runs one simulation with the random seed `seed` on this thread, keeping the replicas' data in `directory`. Then
/// exits the process, with status 1 if a check failed.
fn simulate(seed: u64, directory: &Path) {
    let named = env::var("REMUDA_SCENARIO").ok().map(|wanted| {
        *SCENARIOS.iter().chain(LONG_SCENARIOS).find(|(name, _)| *name == wanted).expect("the scenario exists")
    });
    let (name, scenario) = named.unwrap_or(SCENARIOS[(seed % SEEDS_PER_ROUND / 2) as usize]);
    let replicas = replica_count(seed);

    // Tokio would catch the panic of a task.
    std::panic::set_hook(Box::new(move |panic| {
        let message = panic.to_string().replace('\n', " ");
        eprintln!("REMUDA_SEED={seed} ({name}, {replicas} replicas) failed at {:?}: {message}", system::now());
        system::exit(1);
    }));

    system::begin(seed);
    let mut cluster = Cluster::new(directory, replicas);
    scenario(&mut cluster);
    if cluster.clients.are_running() {
        cluster.converge(WAIT_TIMEOUT);
        cluster.check_lease();
        cluster.check_files();
        if rand::random_bool(RECOVERY_PROBABILITY) {
            cluster.end_with_recovery();
        }
    }

    eprintln!("PASSED {name} at {:?} with trace {:x}", system::now(), with_network(|network| network.trace_hash()));
    system::exit(0);
}

/// Prints the replicas' logs with the simulated time and the host.
fn print_timeline() {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result =
        |writer| write!(writer, "{:7.3} host {}", system::now().as_secs_f64(), system::current_host());
    tracing_subscriber::fmt()
        .with_env_filter(env::var("REMUDA_LOG").as_deref().unwrap_or("remuda_server=info"))
        .with_timer(prefix)
        .with_target(false)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
}

#[test]
fn every_property_holds() {
    let only_seed = number_from("REMUDA_SEED");
    if let Some(directory) = env::var_os(DIRECTORY_VARIABLE).map(PathBuf::from) {
        print_timeline();
        let thread = std::thread::Builder::new().stack_size(16 << 20);
        return thread.spawn(move || simulate(only_seed.unwrap(), &directory)).unwrap().join().unwrap();
    }

    let runner = Runner::new();
    if let Some(seed) = only_seed {
        return println!("{}", runner.run(seed, None).unwrap_or_else(|timeline| panic!("{timeline}")));
    }

    let first_seed = number_from("REMUDA_FIRST_SEED").unwrap_or(0);
    let seeds = Mutex::new(first_seed..first_seed + number_from("REMUDA_SEEDS").unwrap_or(SEEDS_PER_ROUND));
    let failures = Mutex::new(Vec::new());
    let run_seeds = || {
        for seed in std::iter::from_fn(|| seeds.lock().next()) {
            if let Err(timeline) = runner.run(seed, None) {
                println!("seed {seed}: {}", timeline.lines().last().unwrap_or_default());
                failures.lock().push(timeline);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().unwrap().get() {
            scope.spawn(run_seeds);
        }
    });

    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{} seeds failed. This is the first timeline:\n{}", failures.len(), failures[0]);
}

/// Defines a test for each of the named scenarios, which runs it with the given seeds, or with `REMUDA_SEEDS` of them.
macro_rules! scenario_tests {
    ($($name:ident: $seeds:expr,)*) => {$(
        #[test]
        fn $name() {
            let runner = Runner::new();
            for seed in 0..number_from("REMUDA_SEEDS").unwrap_or($seeds) {
                runner.run(seed, Some(stringify!($name))).unwrap_or_else(|timeline| panic!("{timeline}"));
            }
        }
    )*};
}

// The exhaustive scenarios need one seed. The others are about safety, and have more branches than two seeds can take.
scenario_tests! {
    power_failures_while_joining: 1,
    power_failures_while_serving: 1,
    power_failures_while_recovering: 1,
    power_failures_while_restoring: 1,
    damage_to_each_file: 1,
    loss_of_each_file: 1,
    each_contradiction: 1,
    writes_in_flight: 1,
    deposed_leader: 4,
    reverted_follower: 4,
    reverted_majority: 4,
    damaged_leader: 4,
    uncommitted_removal: 1,
    overlapping_faults: 2,
    changing_machines: 2,
    power_fails_at_any_sync: 3,
}

#[test]
fn one_seed_gives_one_trace() {
    let runner = Runner::new();
    let mut previous = None;
    for seed in 0..number_from("REMUDA_SEEDS").unwrap_or(2) {
        let timeline = runner.run(seed, Some("overlapping_faults"));
        assert_eq!(timeline, runner.run(seed, Some("overlapping_faults")), "seed {seed}");
        assert_ne!(previous.replace(timeline.clone()), Some(timeline), "the seed has no effect");
    }
}

#[test]
#[ignore = "writing 300,000 entries takes minutes"]
fn failover_does_not_depend_on_the_length_of_the_log() {
    println!("{}", Runner::new().run(0, Some("mature_log")).unwrap_or_else(|timeline| panic!("{timeline}")));
}
