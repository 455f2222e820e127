//! Measures what one team's mistakes cost the replicas and another team, optionally next to an earlier release.
//!
//! Each scenario starts three fresh replicas for each release in turn. The noisy team is an ordinary client account
//! with its own pool, and sends everything to the leader.

mod churn;
mod noisy_team;
mod quiet_team;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use remuda_client::{AccessToken, Client, Secret};
use remuda_wire::v1;
use tokio::task::JoinSet;

use crate::fleet::{Figures, add_rows, median_and_range, samples};
use crate::processor::{CpuMeter, MeasuredProcesses};
use crate::replicas::Replicas;
use crate::{machine, process};
use noisy_team::NoisyTeam;
use quiet_team::QuietTeam;

/// The numbers of leaked watchers or waiters whose costs are compared.
const LEAKS: [u32; 3] = [0, 1_000, 10_000];
/// The number of the other team's concurrent calls while their cost is measured.
const CLIENTS: usize = 8;
/// How long a flood lasts.
const FLOOD_TIME: Duration = Duration::from_secs(40);
/// The size of a replica at which a flood is ended early, to protect the machine.
const MAX_MEMORY_BYTES: u64 = 2 << 30;

/// Arguments of the `neighbor` subcommand.
#[derive(Debug, Args)]
pub(crate) struct NeighborArgs {
    /// Measure only these scenarios
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Scenario>,
    /// Duration of the `churn` scenario, in minutes
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=1_440))]
    minutes: u64,
}

/// A group of measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// 32 loops list a queue of 10,000 waiters
    Lists,
    /// 256 loops each renew 1,000 leases that do not exist
    Renewals,
    /// Waiters with 1,000 distinct selectors leak into a shared pool
    Selectors,
    /// The cost of an acquire while watchers leak in another pool
    Watchers,
    /// The cost of listing an empty queue while waiters leak in another pool
    Waiters,
    /// Pools, accounts, agents and labels are created and deleted at a steady rate
    Churn,
}

/// Measures each release and prints a table.
pub(crate) fn measure(
    args: &NeighborArgs,
    releases: &[(String, PathBuf)],
    data: &Path,
    out: &Path,
    seconds: u64,
) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("remuda-neighbor-").tempdir_in(data)?;
    let runtime = tokio::runtime::Runtime::new()?;
    process::install_signal_handlers(&runtime, directory.path())?;

    let names: Vec<&str> = releases.iter().map(|(name, _)| name.as_str()).collect();
    let run = machine::run(seconds, 0);
    let mut table = format!("`remuda-bench neighbor --seconds {seconds}`, {} build, {}.\n\n", run.build, run.machine);
    table += &format!("| | {} |\n|---|{}\n", names.join(" | "), "---|".repeat(names.len()));

    for scenario in Scenario::value_variants().iter().filter(|it| args.only.is_empty() || args.only.contains(it)) {
        add_rows(&mut table, releases, |program| {
            let directory = tempfile::tempdir_in(directory.path())?;
            let mut replicas = Replicas::start(program, directory.path(), false)?;

            // The quiet team has a runtime of its own, so that the flood does not delay it within this process.
            let own_runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let figures = own_runtime.block_on(async {
                let noisy = NoisyTeam::new(&mut replicas, runtime.handle().clone()).await?;
                match scenario {
                    Scenario::Watchers => acquire_costs(&replicas, noisy, seconds),
                    Scenario::Waiters => list_costs(&mut replicas, noisy, seconds).await,
                    Scenario::Churn => churn::measure(&replicas, args.minutes).await,
                    Scenario::Lists | Scenario::Renewals | Scenario::Selectors => {
                        flood(&mut replicas, noisy, *scenario).await
                    }
                }
            });
            figures.with_context(|| format!("{scenario:?}"))
        })?;
    }

    std::fs::write(out.join("neighbor.md"), &table)?;
    println!("{table}\nkept in {}: neighbor.md", out.display());
    Ok(())
}

/// Creates a client account for all pools, and returns its token.
async fn create_account(admin: &Client, name: &str) -> Result<AccessToken> {
    let token = AccessToken::new(name.into(), *Secret::random().bytes());
    let request = v1::CreateAccountRequest {
        name: name.into(),
        role: v1::Role::Client.into(),
        pools: vec!["*".into()],
        secret_sha256: token.hash().0.into(),
        ..Default::default()
    };

    admin.request(request).await?;
    Ok(token)
}

/// Measures the replicas' memory and the quiet team's jobs while the noisy team misbehaves.
async fn flood(replicas: &mut Replicas, mut noisy: NoisyTeam, scenario: Scenario) -> Result<Figures> {
    let mut quiet = QuietTeam::start(replicas).await?;
    match scenario {
        Scenario::Lists => {
            noisy.leak_waiters(replicas, "noisy", 10_000, |_| String::new()).await?;
            noisy.flood_with_lists();
        }
        Scenario::Renewals => noisy.flood_with_renewals(),
        _ => noisy.leak_waiters(replicas, "quiet", 1_000, |number| format!("build={number}")).await?,
    }

    let began = Instant::now();
    let watch_memory = async {
        while began.elapsed() < FLOOD_TIME && replicas.memory()?.0 < MAX_MEMORY_BYTES {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        result = watch_memory => result?,
        never = quiet.run_jobs() => match never {},
    }

    let memory = format!("{} after {} s", replicas.memory()?.1 >> 20, began.elapsed().as_secs());
    Ok(vec![
        (format!("{scenario:?}: peak memory of a replica, MiB"), memory),
        (format!("{scenario:?}: the noisy team's calls"), noisy.summary()),
        (format!("{scenario:?}: the other team"), quiet.summary()),
    ])
}

/// Measures the leader's CPU time per acquire with each number of leaked watchers.
fn acquire_costs(replicas: &Replicas, mut noisy: NoisyTeam, seconds: u64) -> Result<Figures> {
    // The first of the four measurements is a warm-up.
    let clients = [CLIENTS; 4].map(|clients| clients.to_string()).join(",");
    let duration = format!("{seconds}s");

    let mut figures = Vec::new();
    for watchers in LEAKS {
        noisy.leak_watchers(replicas, watchers)?;
        let report =
            replicas.run_cli(&["bench", "acquire", "--clients", &clients, "--duration", &duration, "--keep"])?;
        let costs = samples(&report, "acquire", |leg| leg["processor"]["leaderUs"].as_f64())?;
        figures.push((format!("Leader's CPU per acquire with {watchers} watchers, µs"), median_and_range(costs, 0)));
    }
    Ok(figures)
}

/// Measures the leader's CPU time per list of an empty queue with each number of leaked waiters.
async fn list_costs(replicas: &mut Replicas, mut noisy: NoisyTeam, seconds: u64) -> Result<Figures> {
    replicas.run_cli(&["pool", "create", "quiet"])?;
    let leader = replicas.wait_for_leader()?;
    let client = Client::fixed([replicas.client_url(leader)?])?;
    let processes =
        MeasuredProcesses { leader: replicas.processes()[leader], followers: Vec::new(), clients: std::process::id() };
    let time = Duration::from_secs(seconds);

    let mut figures = Vec::new();
    for waiters in LEAKS {
        noisy.leak_waiters(replicas, "noisy", waiters, |_| String::new()).await?;

        let mut costs = Vec::new();
        for _ in 0..3 {
            let meter = CpuMeter::begin(processes.clone(), time);
            let loops: JoinSet<_> = (0..CLIENTS).map(|_| list_empty_queue(client.clone(), time)).collect();
            let per_second = loops.join_all().await.into_iter().sum::<Result<f64>>()?;
            costs.push(meter.end(per_second)?.leader_us);
        }
        figures.push((format!("Leader's CPU per empty list with {waiters} waiters, µs"), median_and_range(costs, 0)));
    }
    Ok(figures)
}

/// Lists the quiet team's queue for `time`, and returns the calls per second.
async fn list_empty_queue(client: Client, time: Duration) -> Result<f64> {
    let began = Instant::now();
    let mut calls = 0.0;
    while began.elapsed() < time {
        let request = v1::ListWaitersRequest { pool: "pools/quiet".into(), ..Default::default() };
        client.request_with(remuda_client::CallOptions::once(FLOOD_TIME), request).await?;
        calls += 1.0;
    }
    Ok(calls / began.elapsed().as_secs_f64())
}
