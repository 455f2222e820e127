//! Describes what a run will do, in terms that the parts which execute it and those which check it both need.
//!
//! A run starts from its [`options`]. Its [`seed`] determines a [`schedule`] of [`faults`]. Its clients use the
//! [`pools`], and may also go through the health [`scenarios`], the lifecycle [`scripts`] and the [`handover`] cases.
//!
//! This part only names these things. Many of the names are also command-line values and appear in stored runs, so
//! they must not change.

pub(crate) mod faults;
pub(crate) mod handover;
pub(crate) mod options;
pub(crate) mod pools;
pub(crate) mod scenarios;
pub(crate) mod schedule;
pub(crate) mod scripts;
pub(crate) mod seed;

use std::time::Duration;

/// The time in which a healthy worker must be back in service once faults have stopped.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the name of an enum value as it appears on the command line and in stored files.
pub(crate) fn value_name(choice: impl clap::ValueEnum) -> String {
    choice.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
