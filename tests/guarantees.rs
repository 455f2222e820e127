//! Checkers for Remuda's guarantees. Each guarantee has a module of the same name, with a pure function that checks a
//! recorded history.
//!
//! Each `judge` function reads a [`History`] and returns a [`Verdict`] with the number of checks made and the
//! violations found. The simulation, the cluster tests and the chaos harness all call the same functions, so they agree
//! on what a guarantee means. The checkers import nothing from the product, and use neither a clock nor I/O.
//!
//! # Invariants
//! * A checker that had nothing to check reports `judged` as 0, because such a verdict proves nothing.
//! * Each checker is tested with a valid history that it accepts and with invalid histories that it rejects.

pub mod access_ends;
pub mod acked_is_durable;
pub mod exactly_once;
pub mod faithful_events;
pub mod fenced;
pub mod history;
pub mod honest_answer;
pub mod in_turn;
pub mod linearizable;
pub mod no_lost_worker;
pub mod observed_clean;
pub mod one_door;
pub mod recovers;
pub mod resumed_return;
pub mod same_state;
pub mod single_holder;

#[cfg(test)]
mod sample;

use history::History;

/// The result of checking one guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The name of the guarantee.
    pub promise: &'static str,
    /// The number of individual checks that were made.
    pub judged: u64,
    /// A description of each violation, with the revisions, tokens and ops involved.
    pub violations: Vec<String>,
}

impl Verdict {
    fn new(promise: &'static str) -> Self {
        Self { promise, judged: 0, violations: Vec::new() }
    }

    /// Counts one check. If `holds` is `false`, records a violation with the message that `describe` returns.
    fn require(&mut self, holds: bool, describe: impl FnOnce() -> String) {
        self.judged += 1;
        if !holds {
            self.violations.push(describe());
        }
    }

    /// Returns `true` if no violation was found.
    pub fn holds(&self) -> bool {
        self.violations.is_empty()
    }
}

/// A function that checks one guarantee against a history.
pub type Judge = fn(&History) -> Verdict;

/// The checkers that apply to every history. `in_turn` needs a shared pool, and `recovers` needs a period without
/// faults.
pub const ALL: [Judge; 13] = [
    single_holder::judge,
    one_door::judge,
    fenced::judge,
    acked_is_durable::judge,
    exactly_once::judge,
    no_lost_worker::judge,
    linearizable::judge,
    faithful_events::judge,
    honest_answer::judge,
    same_state::judge,
    resumed_return::judge,
    observed_clean::judge,
    access_ends::judge,
];

/// Checks a history against every guarantee in [`ALL`].
pub fn judge(history: &History) -> Vec<Verdict> {
    ALL.iter().map(|judge| judge(history)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_checker_accepts_the_valid_sample_history() {
        for verdict in judge(&sample::valid_history()) {
            assert!(verdict.judged > 0, "{} checked nothing", verdict.promise);
            assert!(verdict.holds(), "{}: {:#?}", verdict.promise, verdict.violations);
        }
    }
}
