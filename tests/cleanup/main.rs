//! Tests cleanup after dirty jobs. Real jobs leave things behind, real agents clean up, and an independent observer
//! checks the host.
//!
//! ```text
//!   kind.rs       describes a kind of job: its script, its leftovers and the expected result
//!   catalog/      the catalog of kinds
//!   cluster.rs    three replicas, and agents as root and as a user, with and without containment, and with fresh roots
//!   isolation.rs  the namespaces in which the tests run
//!   trial.rs      snapshot ─> job ─> leftovers are observed ─> return ─> snapshot
//!   bystanders.rs runs other processes next to dirty jobs, and checks that they get no signal
//!   neighbors.rs  runs pairs of realistic jobs, and checks that they affect neither each other nor the host
//!   observer.rs   takes the snapshots of the host, without using the agent's code
//! ```
//!
//! A kind passes if its worker is Available and the host looks as it did before the job, or if the worker is in
//! Maintenance for the expected reason and its receipt names the leftovers. A worker must never be Available while
//! leftovers remain, except for an uncontained job's temporary files, which its receipt must name.
//!
//! ```text
//!   make test-integration             a sample of the kinds, as root and as a user without namespaces
//!   make test-cleanup                 every kind, on every agent
//!   make test-cleanup KIND=symlink    only the kinds whose name contains "symlink"
//!   make test-cleanup AGENT=fresh     only on that agent
//!   make test-cleanup SEED=200        other bystanders
//! ```

mod bystanders;
mod catalog;
mod cluster;
mod isolation;
mod kind;
mod neighbors;
mod observer;
mod trial;

use anyhow::{Context as _, Result};

use crate::cluster::TestCluster;
use crate::kind::{AgentSetup, Kind};

/// The minimum number of kinds in the catalog, and the minimum number that the root agent must clean up completely.
mod limits {
    pub(crate) const MIN_KINDS: usize = 40;
    pub(crate) const MIN_CLEANED: usize = 32;
}

#[test]
fn sample_of_dirty_jobs_has_the_expected_results() {
    isolation::run_isolated("sample_of_dirty_jobs_has_the_expected_results", || {
        let sample_trials = |setup| {
            catalog::all()
                .into_iter()
                .filter(move |kind| kind.in_sample && kind.runs_on(setup))
                .map(move |kind| (setup, kind))
        };
        // Test fresh roots first. Their agent builds a trial root at startup, which a trial on another setup would
        // mistake for a leftover.
        let trials = [AgentSetup::Fresh, AgentSetup::Strong, AgentSetup::BareUser].into_iter().flat_map(sample_trials);
        run(&trials.collect::<Vec<_>>()).map(drop)
    });
}

#[test]
#[ignore = "takes minutes; `make test-cleanup`"]
fn every_dirty_job_has_the_expected_result_on_every_agent() {
    isolation::run_isolated("every_dirty_job_has_the_expected_result_on_every_agent", || {
        let wanted = std::env::var("KIND").unwrap_or_default();
        let only = std::env::var("AGENT").unwrap_or_default();
        let mut trials = Vec::new();
        for setup in AgentSetup::ALL {
            let kinds = catalog::all().into_iter().filter(|_| only.is_empty() || only == setup.name());
            let kinds = kinds.filter(|kind| kind.runs_on(setup) && kind.name.contains(&wanted));
            trials.extend(kinds.map(|kind| (setup, kind)));
        }
        // Test fresh roots first, for the same reason as in the sample test.
        trials.sort_by_key(|(setup, _)| *setup != AgentSetup::Fresh);
        let cleaned = run(&trials)?;
        anyhow::ensure!(
            !wanted.is_empty() || !only.is_empty() || cleaned >= limits::MIN_CLEANED,
            "the root agent cleaned only {cleaned} kinds; expected at least {}",
            limits::MIN_CLEANED
        );
        Ok(())
    });
}

#[test]
fn bystanders_of_a_few_jobs_get_no_signal() {
    isolation::run_isolated("bystanders_of_a_few_jobs_get_no_signal", || bystanders::run(0..20));
}

#[test]
#[ignore = "takes a minute; `make test-cleanup`"]
fn bystanders_of_200_jobs_get_no_signal() {
    isolation::run_isolated("bystanders_of_200_jobs_get_no_signal", || {
        let first = std::env::var("SEED").map_or(Ok(0), |seed| seed.parse())?;
        bystanders::run(first..first + 200)
    });
}

#[test]
fn catalog_is_large_enough_and_has_unique_names() {
    let kinds = catalog::all();
    let as_root =
        kinds.iter().filter(|kind| kind.setups.contains(&AgentSetup::Strong) && kind.needs == kind::Needs::Nothing);
    assert!(as_root.count() >= limits::MIN_KINDS);
    let names: std::collections::BTreeSet<_> = kinds.iter().map(|kind| kind.name).collect();
    assert_eq!(names.len(), kinds.len());
    assert!(kinds.iter().all(|kind| !kind.observed_as.is_empty()), "every kind must say what the observer should see");
    let unexplained = |expected| matches!(expected, kind::Expected::Maintenance { why: "", .. });
    let unexplained = |kind: &&Kind| unexplained(kind.expected) || kind.expected_uncontained.is_some_and(unexplained);
    let unexplained: Vec<_> = kinds.iter().filter(unexplained).map(|kind| kind.name).collect();
    assert_eq!(unexplained, [""; 0], "every kind that ends in Maintenance must explain why");
}

/// Runs the trials one at a time, so that any leftover can be attributed to one kind. Returns the number of kinds that
/// the root agent with full containment cleaned up.
fn run(trials: &[(AgentSetup, Kind)]) -> Result<usize> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let fake_clock = trials.iter().filter(|(_, kind)| kind.fake_clock).map(|(setup, _)| *setup);
        let mut cluster = TestCluster::start(trials.iter().map(|(setup, _)| *setup), fake_clock.collect()).await?;
        let mut failed = Vec::new();
        let mut cleaned = 0;
        for (setup, kind) in trials {
            let begun = std::time::Instant::now();
            let result = trial::trial(&mut cluster, *setup, kind).await;
            let took = begun.elapsed().as_millis();
            match &result {
                Ok(verdict) => eprintln!("{:>9} {:>6} ms  {}: {verdict}", setup.name(), took, kind.name),
                Err(error) => eprintln!("{:>9} {:>6} ms  {}: WRONG: {error:#}", setup.name(), took, kind.name),
            }
            match result {
                Ok(verdict) => {
                    cleaned += usize::from(*setup == AgentSetup::Strong && verdict == trial::Verdict::Cleaned)
                }
                Err(error) => {
                    failed.push(format!("{} on {}: {error:#}", kind.name, setup.name()));
                    cluster.recreate_setup(*setup).await.context("recreating the agent setup")?;
                }
            }
        }
        anyhow::ensure!(failed.is_empty(), "{} of {} went wrong:\n{}", failed.len(), trials.len(), failed.join("\n"));
        cluster.close().await?;
        Ok(cleaned)
    })
}
