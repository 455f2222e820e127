//! Tests cleanup after dirty jobs. Real jobs leave things behind, real agents clean up, and an independent observer
//! checks the host.
//!
//! ```text
//!   kind.rs       describes a kind of job: its script, its leftovers and the expected result
//!   zoo/          the catalog of kinds
//!   farm.rs       three replicas, and agents as root and as a user, with and without containment, and with fresh roots
//!   isolation.rs  the namespaces in which the tests run
//!   trial.rs      snapshot ─> job ─> leftovers are observed ─> return ─> snapshot
//!   observer.rs   takes the snapshots of the host, without using the agent's code
//! ```
//!
//! A kind passes if its worker is Available and the host looks as it did before the job, or if the worker is in
//! Maintenance for the expected reason and its receipt names the leftovers. A worker must never be Available while
//! leftovers remain.
//!
//! ```text
//!   make test                 a sample of the kinds, as root
//!   make dirt                 every kind, on every agent
//!   make dirt KIND=symlink    only the kinds whose name contains "symlink"
//!   make dirt AGENT=fresh     only on that agent
//! ```

mod farm;
mod isolation;
mod kind;
mod observer;
#[path = "../cluster/program.rs"]
mod program;
mod trial;
mod zoo;

use anyhow::{Context as _, Result};

use crate::farm::Farm;
use crate::kind::{Home, Kind};

/// The minimum number of kinds in the catalog, and the minimum number that the root agent must clean up completely.
mod limits {
    pub(crate) const KINDS: usize = 40;
    pub(crate) const CLEANED: usize = 32;
}

#[test]
fn a_sample_ends_as_it_must() {
    isolation::inside("sample_of_dirty_jobs_has_the_expected_results", || {
        let sample = |home| {
            zoo::all()
                .into_iter()
                .filter(move |kind| kind.sample && (kind.is_for(home) || kind.homes != [Home::Fresh]))
                .map(move |kind| (home, kind))
        };
        // Test fresh roots first. Their agent builds a trial root at startup, which a trial on another setup would
        // mistake for a leftover.
        let trials = [Home::Fresh, Home::Strong].into_iter().flat_map(sample);
        run(&trials.collect::<Vec<_>>()).map(drop)
    });
}

#[test]
#[ignore = "takes minutes; `make dirt`"]
fn every_kind_ends_as_it_must_on_every_agent() {
    isolation::inside("every_dirty_job_has_the_expected_result_on_every_agent", || {
        let wanted = std::env::var("KIND").unwrap_or_default();
        let (only, mut trials) = (std::env::var("AGENT").unwrap_or_default(), Vec::new());
        for home in Home::ALL {
            let kinds = zoo::all().into_iter().filter(|_| only.is_empty() || only == home.name());
            let kinds = kinds.filter(|kind| kind.is_for(home) && kind.name.contains(&wanted));
            trials.extend(kinds.map(|kind| (home, kind)));
        }
        // Test fresh roots first, for the same reason as in the sample test.
        trials.sort_by_key(|(home, _)| *home != Home::Fresh);
        let cleaned = run(&trials)?;
        anyhow::ensure!(
            !wanted.is_empty() || !only.is_empty() || cleaned >= limits::CLEANED,
            "the root agent cleaned only {cleaned} kinds; expected at least {}",
            limits::CLEANED
        );
        Ok(())
    });
}

#[test]
fn the_zoo_is_large_enough_and_no_name_stands_for_two_kinds() {
    let kinds = zoo::all();
    let as_root = kinds.iter().filter(|kind| kind.homes.contains(&Home::Strong) && kind.needs == kind::Needs::Nothing);
    assert!(as_root.count() >= limits::KINDS);
    let names: std::collections::BTreeSet<_> = kinds.iter().map(|kind| kind.name).collect();
    assert_eq!(names.len(), kinds.len());
    assert!(kinds.iter().all(|kind| !kind.seen.is_empty()), "every kind must say what the observer should see");
    let silent = |end| matches!(end, kind::End::Maintenance { why: "", .. });
    let silent = |kind: &&Kind| silent(kind.end) || kind.loose.is_some_and(silent);
    let silent: Vec<_> = kinds.iter().filter(silent).map(|kind| kind.name).collect();
    assert_eq!(silent, [""; 0], "every kind that ends in Maintenance must explain why");
}

/// Runs the trials one at a time, so that any leftover can be attributed to one kind. Returns the number of kinds that
/// the root agent with full containment cleaned up.
fn run(trials: &[(Home, Kind)]) -> Result<usize> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let clocked = trials.iter().filter(|(_, kind)| kind.clocked).map(|(home, _)| *home);
        let mut farm = Farm::start(trials.iter().map(|(home, _)| *home), clocked.collect()).await?;
        let mut failed = Vec::new();
        let mut cleaned = 0;
        for (home, kind) in trials {
            let begun = std::time::Instant::now();
            let tried = trial::trial(&mut farm, *home, kind).await;
            let took = begun.elapsed().as_millis();
            match &tried {
                Ok(verdict) => eprintln!("{:>9} {:>6} ms  {}: {verdict}", home.name(), took, kind.name),
                Err(error) => eprintln!("{:>9} {:>6} ms  {}: WRONG: {error:#}", home.name(), took, kind.name),
            }
            match tried {
                Ok(verdict) => cleaned += usize::from(*home == Home::Strong && verdict == trial::Verdict::Cleaned),
                Err(error) => {
                    failed.push(format!("{} on {}: {error:#}", kind.name, home.name()));
                    farm.renew(*home).await.context("recreating the agent setup")?;
                }
            }
        }
        anyhow::ensure!(failed.is_empty(), "{} of {} went wrong:\n{}", failed.len(), trials.len(), failed.join("\n"));
        farm.close().await?;
        Ok(cleaned)
    })
}
