//! Executes one run: starts a cluster, runs the clients and the nemesis concurrently, collects the logs and checks the
//! results.
//!
//! ```text
//!   start ─> workers free ─> warm-up ─> scheduled faults ─> heal ─> cool-down ─> stop clients ─> settle ─> logs ─> check
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use remuda_tests::guarantees::history::Ending;
use remuda_wire::v1;
use serde_json::json;
use tokio::task::JoinSet;

use crate::checker::verdict::Validity;
use crate::checker::{self, Results};
use crate::cluster::fabric::Fabric;
use crate::cluster::{Cluster, ClusterConfig, Security, executable, has_failpoints, is_in_main_pool};
use crate::history::Recorder;
use crate::history::replica_log::condition;
use crate::history::store::{Endings, Store, Test};
use crate::nemesis::{Nemesis, record_stuck};
use crate::plan::faults::{Family, Fault};
use crate::plan::handover::Revocation;
use crate::plan::options::{Options, StoredOptions, Workload};
use crate::plan::pools::short_name;
use crate::plan::scenarios::{Criterion, Scenario};
use crate::plan::schedule::PlannedFault;
use crate::plan::scripts::Script;
use crate::plan::seed::Seed;
use crate::plan::value_name;
use crate::report;
use crate::workload::Traffic;

/// The durations of a run's phases.
mod limits {
    use std::time::Duration;

    /// How long the clients run before the first fault.
    pub(super) const WARM_UP: Duration = Duration::from_secs(3);
    /// How long a quick run may keep repeating its faults if a slow machine has not reached the minimums yet.
    pub(super) const MAX_EXTENSION: Duration = Duration::from_secs(240);
    /// How long the clients keep running after the last fault.
    pub(super) const COOL_DOWN: Duration = Duration::from_secs(5);
}

/// The minimum activity that a run needs in order to be called valid.
mod minimums {
    /// The minimum number of successes of each kind of call.
    pub(super) const OK: u64 = 500;
    /// The minimum number of calls.
    pub(super) const CALLS: u64 = 20_000;
    /// The minimum number of acknowledged changes.
    pub(super) const CHANGES: u64 = 8_000;
    /// The minimum number of leader changes.
    pub(super) const FAILOVERS: u64 = 6;
    /// The fraction of these minimums that other runs need per scheduled minute, capped at the full amount. It is low
    /// because some families leave the cluster leaderless half of the time.
    pub(super) const PER_MINUTE: f64 = 0.2;
    /// How many of every ten faults of one kind must have a measured effect. At least one always must.
    pub(super) const EFFECTIVE: u64 = 9;
    /// A run other than the quick one must exercise the acceptance criteria if its schedule lasts this many milliseconds. Unlike the
    /// quick run, it cannot continue until it has done so.
    pub(super) const CRITERIA_FROM_MS: u64 = 300_000;
}

/// The number of agents. With two, one keeps running while the other is killed.
const AGENTS: u64 = 2;
/// The number of spare machines, enough to grow three replicas to five.
const SPARES: u64 = 2;
/// The number of workers per agent. A quick run needs thousands of leases, each of which occupies a worker for up to
/// half a second, and some for longer.
const WORKERS: u64 = 18;

/// Executes and checks a run. Returns the results and the run's directory.
pub(crate) fn test(options: &Options) -> Result<(Results, PathBuf)> {
    for family in options.schedule.iter().map(|planned| planned.fault.family()) {
        let workload = value_name(options.workload);
        ensure!(
            options.workload.supports(family),
            "the {workload} workload cannot run with {} faults",
            value_name(family)
        );
    }
    let remuda = executable(options.remuda.clone())?;
    let since =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).context("the system clock is before 1970")?.as_secs();
    let directory = std::path::absolute(&options.store)?.join(format!("{}-{}-{since}", options.name, options.seed));
    std::fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let test = required(options, &remuda)?;
    std::fs::write(directory.join("test.json"), serde_json::to_vec_pretty(&test)?)?;
    let store = Store::open(&directory)?;
    let changes = options.schedule.iter().any(|planned| planned.fault.changes_members());
    let config = ClusterConfig {
        replicas: options.replicas,
        spares: if changes { SPARES } else { 0 },
        agents: AGENTS,
        workers: WORKERS,
        failpoints: options.full && has_failpoints(&remuda)?,
        scenarios: options.has_scenarios(),
        handover: options.workload == Workload::Handover,
        security: options.has(Family::Access).then(|| Security::make(&remuda, options.replicas)).transpose()?,
        remuda,
        earlier: options.earlier.clone(),
        logs: store.file("nodes"),
        full: options.full,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run(options, config, &store) => outcome,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        }
    });
    // Check whatever was recorded, even after an error. An incomplete run is unknown at best.
    let results = checker::check(&store);
    report::write_best_effort(&store);
    let results = results?;
    runtime.shutdown_timeout(Duration::from_secs(1));
    let outcome = outcome.with_context(|| format!("the run in {} did not finish", directory.display()));
    match outcome {
        Err(error) if results.validity == Validity::Invalid => eprintln!("{error:#}"),
        outcome => outcome?,
    }
    Ok((results, directory))
}

/// Computes the minimums that the run must reach to be valid.
fn required(options: &Options, remuda: &Path) -> Result<Test> {
    let mut planned: BTreeMap<Fault, u64> = BTreeMap::new();
    for PlannedFault { fault, .. } in &options.schedule {
        *planned.entry(*fault).or_default() += 1;
    }
    // Require only one effect from a fault that may lose a replica, because later ones may have to be skipped.
    let shown =
        |fault: Fault, n: u64| if fault.may_lose_a_replica() { 1 } else { (n * minimums::EFFECTIVE / 10).max(1) };
    let millis: u64 = options.schedule.iter().map(|planned| planned.lasts + planned.quiet).sum();
    let share = if options.full { (millis as f64 / 60_000.0 * minimums::PER_MINUTE).min(1.0) } else { 1.0 };
    let least = |floor: u64| (floor as f64 * share) as u64;
    let failovers = if options.full {
        let deposing = options.schedule.iter().filter(|planned| planned.fault.forces_failover()).count() as u64;
        (deposing * minimums::EFFECTIVE / 10).min(minimums::FAILOVERS)
    } else {
        minimums::FAILOVERS
    };
    let requires_criteria = options.has_scenarios() && (!options.full || millis >= minimums::CRITERIA_FROM_MS);
    let is_required = |criterion: &Criterion| {
        requires_criteria && (*criterion != Criterion::AtomicUpdate || failovers == minimums::FAILOVERS)
    };
    Ok(Test {
        name: options.name.clone(),
        seed: options.seed,
        replicas: options.replicas,
        required_ok: ["acquire", "renew", "return", "read"].map(|f| (f.to_owned(), least(minimums::OK))).into(),
        required_calls: least(minimums::CALLS),
        required_changes: least(minimums::CHANGES),
        required_faults: planned.into_iter().map(|(fault, n)| (fault.name(), shown(fault, n))).collect(),
        required_failovers: failovers,
        required_criteria: Criterion::all().filter(is_required).map(|criterion| (criterion, 1)).collect(),
        required_scripts: Script::all().filter(|_| !options.full).collect(),
        options: serde_json::to_value(StoredOptions::new(options, remuda))?,
    })
}

async fn run(options: &Options, config: ClusterConfig, store: &Store) -> Result<()> {
    let began = Instant::now();
    let log_progress = |what: &str| eprintln!("{:>6.1} s  {what}", began.elapsed().as_secs_f64());
    let recorder = Arc::new(Recorder::create(&store.file("history.jsonl"))?);
    let mut fabric = Fabric::new(Seed(options.seed));
    let mut cluster = Cluster::start(config, &mut fabric)?;
    cluster.ready().await?;
    log_progress("every worker is free");
    let mut traffic = Traffic::begin(options, &mut cluster, &recorder, store).await?;
    let mut sampler_tasks = JoinSet::new();
    if !cluster.spares.is_empty() {
        sampler_tasks.spawn(
            cluster.membership_sampler().take(Arc::clone(&recorder), File::create(store.file("members.jsonl"))?),
        );
    }
    tokio::time::sleep(limits::WARM_UP).await;
    let cuts = Vec::new();
    let gaps = Vec::new();
    let successions = Vec::new();
    let recorded = Arc::clone(&recorder);
    let mut nemesis =
        Nemesis { cluster: &mut cluster, fabric: &fabric, recorder: recorded, cuts, gaps, store, successions };
    traffic.scenarios().set_active(true);
    let mut until = None;
    for (turn, planned) in options.schedule.iter().cycle().enumerate() {
        if turn >= options.schedule.len() {
            let until = *until.get_or_insert_with(|| Instant::now() + limits::MAX_EXTENSION);
            if !options.repeats || has_seen_enough(&recorder, &traffic) || Instant::now() > until {
                break;
            }
        }
        log_progress(&planned.fault.name());
        if let Err(error) = nemesis.run_fault(planned).await {
            nemesis.record_failure(&error)?;
            fabric.heal();
            if let Err(error) = collect_logs_after_failure(&cluster, traffic, &recorder, store).await {
                eprintln!("cannot collect the logs: {error:#}");
            }
            return Err(error);
        }
    }
    nemesis.end()?;
    traffic.scenarios().set_active(false);
    let cuts = std::mem::take(&mut nemesis.cuts);
    let gaps = std::mem::take(&mut nemesis.gaps);
    log_progress("healed");
    tokio::time::sleep(limits::COOL_DOWN).await;
    traffic.end_clients().await?;
    let settled = settle(nemesis.cluster).await;
    match &settled {
        Ok(()) => log_progress("at rest"),
        Err(error) => record_stuck(&recorder, error)?,
    }
    let workers = nemesis.cluster.all_workers().await?;
    // A cluster that started on an earlier release has not recorded all ended jobs.
    if options.earlier.is_none() {
        store.write("jobs.json", &nemesis.cluster.ended_jobs().await?)?;
    }
    let revision = nemesis.cluster.revision().await?;
    nemesis.save_final_logs(revision).await?;
    let wiped: Vec<u64> = cluster.replicas.iter().filter(|replica| replica.lost).map(|replica| replica.id).collect();
    traffic.end().await;
    sampler_tasks.shutdown().await;
    recorder.flush()?;
    let revision = Some(revision);
    let places = cluster.places().into_iter().collect();
    store.write("endings.json", &Endings { wiped, revision, places, ..endings(&workers, cuts) })?;
    let links: Vec<_> =
        fabric.all().into_iter().map(|(from, to, did)| json!({ "from": from, "to": to, "did": did })).collect();
    store.write("links.json", &links)?;
    store.write("gaps.json", &gaps)?;
    log_progress("logs read");
    settled
}

/// Saves the logs of the running replicas after a fault has failed, so that the calls until then can be checked. Fails if the
/// cluster has no leader, because the logs may then be incomplete.
async fn collect_logs_after_failure(
    cluster: &Cluster,
    mut traffic: Traffic,
    recorder: &Recorder,
    store: &Store,
) -> Result<()> {
    traffic.scenarios().set_active(false);
    let ended = traffic.end_clients().await;
    traffic.end().await;
    recorder.flush()?;
    ended?;
    let revision = cluster.revision().await?;
    for replica in &cluster.replicas {
        if cluster.metric(replica.id, "raft_has_leader").await == Some(1.0) {
            cluster.dump(replica.id, revision, &store.file(&format!("log-{}.jsonl", replica.id))).await?;
        }
    }
    Ok(())
}

/// Returns `true` once a quick run has reached the minimums that depend on the machine's speed.
fn has_seen_enough(recorder: &Recorder, traffic: &Traffic) -> bool {
    let seen = recorder.progress();
    seen.calls >= minimums::CALLS && seen.changes >= minimums::CHANGES && traffic.is_complete()
}

/// Undoes all operator actions and waits until every worker is free.
async fn settle(cluster: &Cluster) -> Result<()> {
    cluster.undo_operator_actions(true).await?;
    cluster.wait_until_settled().await?;
    // The checker `recovers` reports the workers that do not come back.
    cluster.await_scenario_workers().await;
    Ok(())
}

fn endings(workers: &[v1::Worker], cuts: Vec<remuda_tests::guarantees::history::Cut>) -> Endings {
    let ending = |worker: &v1::Worker| Ending {
        worker: short_name(&worker.name),
        state: condition(worker.state().as_str_name()),
        cordoned: worker.cordon.is_some(),
        // The fake agent stops together with the clients.
        agent_alive: is_in_main_pool(worker)
            || Scenario::of_worker(&worker.name).is_some()
            || Revocation::of_worker(&worker.name).is_some(),
        holder_alive: false,
    };
    Endings {
        workers: workers.iter().map(ending).collect(),
        agents: workers.iter().map(|worker| (short_name(&worker.name), worker.agent.clone())).collect(),
        cuts,
        ..Endings::default()
    }
}
