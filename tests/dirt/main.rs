//! The zoo of dirty jobs: kinds of dirt, made by real jobs, cleaned by real agents, and looked at from outside.
//!
//! ```text
//!   zoo/ ── the kinds: a script, what it looks like, how its return must end          kind.rs
//!   farm.rs ── three replicas; an agent as root and one as a user, each also with       isolation.rs: namespaces of their own
//!              containment switched off; one with fresh roots
//!   trial.rs ── before ─> job ─> dirt is seen ─> return ─> after                      observer.rs: eyes of their own
//! ```
//!
//! A kind passes if its worker is Available and the observer sees the host as it was before the job, or if the worker is
//! in Maintenance for the right reason and its receipt names what is left. Available with a rest is what must never be.
//!
//! ```text
//!   make test                                                      a sample of the kinds, as root
//!   make dirt                                                      every kind, on every agent
//!   make dirt KIND=symlink                                         those whose names have this in them
//!   make dirt AGENT=fresh                                          on that agent alone
//! ```
//!
//! Never here: the agent's insides.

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

/// Least number of kinds that must be in the zoo, and that must end cleaned on the agent that runs as root.
mod limits {
    pub(crate) const KINDS: usize = 40;
    pub(crate) const CLEANED: usize = 32;
}

#[test]
fn a_sample_ends_as_it_must() {
    isolation::inside("a_sample_ends_as_it_must", || {
        let sample = |home| {
            zoo::all()
                .into_iter()
                .filter(move |kind| kind.sample && (kind.is_for(home) || kind.homes != [Home::Fresh]))
                .map(move |kind| (home, kind))
        };
        // Fresh roots first: their agent tries one at its start, which a trial on another would take for a job's.
        let trials = [Home::Fresh, Home::Strong].into_iter().flat_map(sample);
        run(&trials.collect::<Vec<_>>()).map(drop)
    });
}

#[test]
#[ignore = "takes minutes; `make dirt`"]
fn every_kind_ends_as_it_must_on_every_agent() {
    isolation::inside("every_kind_ends_as_it_must_on_every_agent", || {
        let wanted = std::env::var("KIND").unwrap_or_default();
        let (only, mut trials) = (std::env::var("AGENT").unwrap_or_default(), Vec::new());
        for home in Home::ALL {
            let kinds = zoo::all().into_iter().filter(|_| only.is_empty() || only == home.name());
            let kinds = kinds.filter(|kind| kind.is_for(home) && kind.name.contains(&wanted));
            trials.extend(kinds.map(|kind| (home, kind)));
        }
        // As in the sample.
        trials.sort_by_key(|(home, _)| *home != Home::Fresh);
        let cleaned = run(&trials)?;
        anyhow::ensure!(
            !wanted.is_empty() || !only.is_empty() || cleaned >= limits::CLEANED,
            "{cleaned} kinds were cleaned by the agent that runs as root, of {} at least",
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
    assert!(kinds.iter().all(|kind| !kind.seen.is_empty()), "each says what the observer must see");
    let silent = |end| matches!(end, kind::End::Maintenance { why: "", .. });
    let silent = |kind: &&Kind| silent(kind.end) || kind.loose.is_some_and(silent);
    let silent: Vec<_> = kinds.iter().filter(silent).map(|kind| kind.name).collect();
    assert_eq!(silent, [""; 0], "each that is not cleaned says why no agent could");
}

/// Tries kinds one after the other, so that whatever is left is known to be this one's. Says how many ended cleaned on
/// the agent that runs as root.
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
                    farm.renew(*home).await.context("making the home anew")?;
                }
            }
        }
        anyhow::ensure!(failed.is_empty(), "{} of {} went wrong:\n{}", failed.len(), trials.len(), failed.join("\n"));
        farm.close().await?;
        Ok(cleaned)
    })
}
