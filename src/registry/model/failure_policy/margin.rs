//! The recovery margin: a worker that missed a threshold must clear it by the pool's margin before it counts as healthy
//! again.
//!
//! Without this hysteresis, a worker near a threshold would move in and out of Maintenance with every retry, and each
//! round trip would cost the pool a worker for minutes.
//!
//! ```text
//!   threshold     margin
//!   ────┤missed│ still missed, if it was │ met ──>        (for a minimum; mirrored for a maximum)
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::health::{Measure, Thresholds};

/// The thresholds that a worker missed at its last health check, stored as a four-byte bit set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MissedThresholds(u32);

impl MissedThresholds {
    /// Returns `true` if no threshold was missed.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns `true` if the threshold for `measure` was missed.
    pub const fn has(self, measure: Measure) -> bool {
        self.0 & measure.bit() != 0
    }

    /// Returns the measurements whose thresholds were missed, in evaluation order.
    pub fn measures(self) -> impl Iterator<Item = Measure> {
        Measure::ALL.into_iter().filter(move |measure| self.has(*measure))
    }

    pub(crate) fn set(&mut self, measure: Measure, missed: bool) {
        if missed {
            self.0 |= measure.bit();
        } else {
            self.0 &= !measure.bit();
        }
    }
}

impl fmt::Display for MissedThresholds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.measures().map(Measure::name).collect();
        f.write_str(&names.join(", "))
    }
}

impl Thresholds {
    /// Returns the health threshold that a worker must meet for `measure`, if the pool sets one. `missed` holds the
    /// thresholds that the worker failed earlier, which are made stricter by the pool's recovery margin.
    pub(crate) fn effective_threshold(&self, measure: Measure, missed: MissedThresholds) -> Option<u64> {
        let bound = self.of(measure)?;
        let was_missed = missed.has(measure);
        Some(if was_missed {
            measure.threshold_kind().apply_recovery_margin(bound, self.recovery_margin_permille)
        } else {
            bound
        })
    }
}
