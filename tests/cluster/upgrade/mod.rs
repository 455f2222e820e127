//! Upgrades from earlier releases: what they stored, and their executables beside the present ones.
//!
//! The executables are where `.ci/releases` finds them. Where they are missing, the tests that need them say so and try
//! nothing; with `CI` set they fail.
//!
//! Never here: what a feature level changes; the registry's golden logs hold that.

mod clients;
mod data_folder;
pub(crate) mod releases;
mod rolling;
