//! Circuit breakers for probes and cleaning steps. A check that sends much of a pool to Maintenance is more likely to
//! be faulty than the workers are.
//!
//! A suspended probe still runs and appears in receipts, but its result is ignored until an operator resumes or changes
//! it. Workers that are in Maintenance only because of it are retried immediately. A step is never ignored, however few
//! workers remain, because it may be detecting real leftovers.
//!
//! # Invariants
//!
//! * Strikes are stored in the workers' rows. The index holds only their counts per [`BREAKER_SLOT`].

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::bounds::BREAKER_SLOT;
use crate::model::plan::CleaningPlan;
use crate::time::LogTime;

/// The probe or cleaning step that a worker failed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Culprit {
    /// A probe that did not pass.
    Probe(Arc<str>),
    /// A step whose post-condition was not observed.
    Step(Arc<str>),
}

/// The state of a pool's circuit breaker for one probe or step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breaker {
    /// The time at which the circuit breaker opened, if it is open. Opening suspends a health probe, or reports a
    /// cleaning step as possibly faulty.
    pub open_since: Option<LogTime>,
    /// The time before which the circuit breaker ignores failures. Failures are counted in fixed-length intervals, and
    /// this is always the start of one.
    pub counts_from: LogTime,
}

/// The circuit breakers of a pool, by probe or step.
pub type Breakers = BTreeMap<Culprit, Breaker>;

impl Culprit {
    /// Returns `true` if this probe or step is identical in both cleaning plans, or missing from both.
    pub(crate) fn is_same_in_plans(&self, one: &CleaningPlan, other: &CleaningPlan) -> bool {
        match self {
            Self::Probe(name) => {
                let of = |plan: &CleaningPlan| plan.probes.iter().find(|probe| probe.name == *name).cloned();
                of(one) == of(other)
            }
            Self::Step(name) => {
                let of = |plan: &CleaningPlan| plan.steps.iter().find(|step| step.name == *name).cloned();
                of(one) == of(other)
            }
        }
    }
}

/// Returns `true` if the probe's circuit breaker is open.
pub(crate) fn is_suspended(breakers: &Breakers, probe: &Arc<str>) -> bool {
    // This runs for every probe of every receipt, so skip the lookup in the common case of no breakers.
    let breaker = || breakers.get(&Culprit::Probe(probe.clone()));
    !breakers.is_empty() && breaker().is_some_and(|breaker| breaker.open_since.is_some())
}

/// Returns the number of the fixed-length interval that contains `at`. Circuit breakers count failures per interval.
pub(crate) const fn breaker_time_slot(at: LogTime) -> u64 {
    at.0 / BREAKER_SLOT.0
}

/// Returns the start of the next counting interval, from which a circuit breaker that was reset counts failures again.
pub(crate) const fn next_time_slot_start(now: LogTime) -> LogTime {
    LogTime((breaker_time_slot(now) + 1).saturating_mul(BREAKER_SLOT.0))
}
