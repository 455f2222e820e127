//! Measures the checkers' speed on a valid synthetic history, on one core. Preprocessing is timed too.

use std::time::Instant;

use crate::checker::interned_history::InternedHistory;
use crate::checker::synthetic::{Shape, make};
use crate::checker::verdict::Validity;
use crate::checker::{wgl, witness};

/// The size of a history and the time taken to check it.
#[derive(Debug)]
pub(crate) struct CheckerTimings {
    /// The number of calls in the history.
    pub(crate) calls: usize,
    /// The number of facts in the history's log.
    pub(crate) facts: usize,
    /// The seconds spent interning names and sorting.
    pub(crate) reading: f64,
    /// The seconds spent in the witness checker.
    pub(crate) witness: f64,
    /// The seconds spent in the per-worker linearizability search.
    pub(crate) search: f64,
}

/// Generates and checks a history of `calls` calls, and returns the timings.
pub(crate) fn run(seed: u64, calls: usize) -> Result<CheckerTimings, String> {
    let history = make(seed, Shape { workers: 200, clients: 48, calls, stale: 50, lost: 5 });
    let began = Instant::now();
    let interned = InternedHistory::new(&history.events, &history.ops, &[]);
    let reading = began.elapsed().as_secs_f64();
    let began = Instant::now();
    let found = witness::run_checker(&interned);
    let witness = began.elapsed().as_secs_f64();
    let began = Instant::now();
    let searched = wgl::lease::run_checker(&interned);
    let search = began.elapsed().as_secs_f64();
    for found in [found, searched] {
        if found.validity != Validity::Valid {
            return Err(format!(
                "a valid history got the verdict {:?}: {:?} {:?}",
                found.validity, found.violations, found.missing
            ));
        }
    }
    Ok(CheckerTimings { calls: interned.calls.len(), facts: interned.facts.len(), reading, witness, search })
}
