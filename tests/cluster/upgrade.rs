//! Tests upgrades from earlier releases, using both their stored data and their executables.
//!
//! `.ci/releases` locates the executables. If they are missing, the tests that need them are skipped, or fail if `CI`
//! is set.

mod clients;
mod pool_settings;
pub(crate) mod releases;
mod rolling;
mod root_status;
mod stored_data;
